use std::time::Duration;

use serde_json::json;

use super::{
    meter::{ExporterReading, Meter, Reading, SignalReading},
    *,
};

fn reading(accepted: u64, exporter: ExporterReading) -> Reading {
    let exporters = [("otlp".into(), ExporterReading { received: accepted, ..exporter })].into();
    [(Signal::Spans, SignalReading { accepted, exporters, ..SignalReading::default() })].into()
}

/// Reads the counters every two seconds.
fn meter(seconds: u64, counters: impl Fn(u64) -> Reading) -> Meter {
    let mut meter = Meter::new(1);
    for age in (2..=seconds).step_by(2) {
        meter.record(&counters(age), Duration::from_secs(age));
    }
    meter
}

fn flow(seconds: u64, counters: impl Fn(u64) -> Reading) -> SignalFlow {
    meter(seconds, counters).period().signals.remove(0)
}

fn queued(sent: u64, failed: u64, size: u64) -> ExporterReading {
    ExporterReading { sent, failed, queue: Some(size), ..ExporterReading::default() }
}

#[test]
fn period_covers_the_last_five_minutes() {
    let delayed = |age: u64| reading(10 * age, ExporterReading { delay_seconds: 25, ..queued(10 * age, 0, 0) });
    let young = flow(100, delayed);
    assert_eq!((young.accepted, young.per_minute), (1_000, 600));
    assert_eq!((young.exporters[0].sent, young.exporters[0].due), (1_000, 700));
    let old = flow(2_000, delayed);
    assert_eq!((old.accepted, old.exporters[0].sent, old.exporters[0].due), (3_000, 3_000, 2_700));
}

#[test]
fn items_become_due_behind_any_delay() {
    let held = |age: u64| reading(10 * age, ExporterReading { delay_seconds: 36_000, ..queued(0, 0, 0) });
    // The period of 300 s, without the longest delay and 5 s of transit. The readings are at even ages.
    assert_eq!(flow(400, held).exporters[0].due, 540);
}

#[test]
fn floor_is_as_long_as_the_pause_between_bursts() {
    for (case, every, seconds, expected) in [
        ("steady", 2, 100, Some(Floor { seconds: 4, items: 200 })),
        ("every 10 s", 10, 100, Some(Floor { seconds: 12, items: 100 })),
        ("every minute", 60, 300, Some(Floor { seconds: 64, items: 100 })),
        ("too few bursts to tell", 60, 100, None),
        ("every two minutes", 120, 300, None),
    ] {
        assert_eq!(flow(seconds, |age| reading(age / every * 100, queued(0, 0, 0))).floor, expected, "{case}");
    }
}

#[test]
fn rate_shows_within_20_seconds_that_steady_traffic_has_stopped() {
    let stops = |age: u64| reading(10 * age.min(200), queued(0, 0, 0));
    assert_eq!([200, 210, 220].map(|seconds| flow(seconds, stops).per_minute), [600, 300, 0]);
}

#[test]
fn fault_is_a_trouble_after_ten_seconds_and_is_remembered_for_a_minute() {
    let outage = |age: u64| match age {
        ..=20 | 61.. => reading(age, queued(age, 0, 0)),
        _ => reading(age, queued(20, 0, age - 20)),
    };
    // The first reading without progress is at 22 s, and the last at 60 s.
    let expected = [None, Some(Trouble::Stalled), Some(Trouble::Recovered), Some(Trouble::Recovered), None];
    assert_eq!([30, 32, 62, 118, 120].map(|seconds| flow(seconds, outage).exporters[0].trouble), expected);
}

#[test]
fn exporter_is_in_trouble_only_if_it_loses_or_holds_items() {
    let without_queue = |sent| ExporterReading { sent, ..ExporterReading::default() };
    let cases: [(&str, &dyn Fn(u64) -> ExporterReading, _); 9] = [
        ("a busy queue", &|age| queued(10 * age, 0, 7), None),
        ("a queue that batches", &|_| ExporterReading { queue_delay_seconds: 60, ..queued(0, 0, 7) }, None),
        ("a tenth fails", &|age| queued(9 * age, age, 0), None),
        ("a third fails", &|age| queued(2 * age, age, 0), Some(Trouble::Failing)),
        ("the only burst has failed", &|_| queued(0, 100, 0), Some(Trouble::Failing)),
        ("a filter drops everything", &|_| queued(0, 0, 0), None),
        ("it stops, and has no queue", &|age| without_queue(10 * age.min(20)), Some(Trouble::Stalled)),
        ("a filter has passed the first items", &|_| without_queue(1), None),
        ("a filter has passed little", &|age| without_queue(age.min(20)), None),
    ];
    for (case, exporter, expected) in cases {
        assert_eq!(flow(60, |age| reading(10 * age, exporter(age))).exporters[0].trouble, expected, "{case}");
    }
}

#[test]
fn report_is_due_every_30_seconds_and_at_once_with_a_new_trouble() {
    let mut meter = meter(200, |age| reading(age, queued(age, 0, 0)));
    meter.mark_reported();
    let mut reported = Vec::new();
    for age in (202..=280).step_by(2) {
        meter.record(&reading(age, queued(age.min(234), 0, 1)), Duration::from_secs(age));
        if meter.is_due() {
            meter.mark_reported();
            reported.push(age);
        }
    }
    assert_eq!(reported, [230, 246, 276]);
}

#[test]
fn young_run_reports_often_until_its_data_flows() {
    for (first_sent_at, expected) in
        [(2, &[2, 32, 62][..]), (10, &[2, 8, 14, 44]), (99, &[2, 8, 14, 20, 26, 34, 46, 62])]
    {
        let (mut meter, mut reported) = (Meter::new(1), Vec::new());
        for age in (2..=62).step_by(2) {
            let sent = if age < first_sent_at { 0 } else { age };
            meter.record(&reading(age, queued(sent, 0, 0)), Duration::from_secs(age));
            if meter.is_due() {
                meter.mark_reported();
                reported.push(age);
            }
        }
        assert_eq!(reported, expected, "{first_sent_at}");
    }
}

#[test]
fn lower_counter_belongs_to_another_run() {
    let meter = meter(10, |age| reading(age, queued(age, 0, 0)));
    assert!(!meter.has_restarted(&reading(10, queued(10, 0, 0))));
    assert!(meter.has_restarted(&reading(9, queued(10, 0, 0))));
    assert!(meter.has_restarted(&reading(11, queued(0, 0, 0))));
}

#[test]
fn largest_report_of_a_meter_can_be_decoded() {
    let most = u64::MAX;
    let exporter = ExporterReading { delay_seconds: u32::MAX, received: most, ..queued(most, most, most) };
    let exporters = (0..100).map(|number| (format!("{number:x<200}"), exporter)).collect();
    let signal = SignalReading { intake: u32::MAX, accepted: most, refused: most, exporters };
    let period = meter(20, |_| Signal::ALL.map(|it| (it, signal.clone())).into()).period();
    let report = Report { current: Some(period.clone()), before: Some(period) };
    assert_eq!(Report::decode(&report.encode()), Some(report));
}

#[test]
fn hostile_report_is_cut_to_the_limits() {
    let exporter = |number| json!({"name": format!("a\n{}{number}", "b".repeat(99)), "delaySeconds": 9_999});
    let exporters: Vec<_> = (0..20).map(exporter).collect();
    let signal = json!({"signal": "spans", "floor": {"seconds": 0, "items": 1}, "exporters": exporters});
    let message = |data: String| CustomMessage { data: data.into(), ..Report::default().encode() };

    let mut report = Report::decode(&message(json!({"current": {"signals": [signal, signal]}}).to_string())).unwrap();
    report.rename_exporters(|name| name.into());

    let [flow] = &report.current.clone().unwrap().signals[..] else { panic!("a signal is there twice") };
    assert_eq!((flow.floor, flow.exporters.len(), flow.exporters[0].delay_seconds), (None, 16, 240));
    assert_eq!((flow.exporters[0].name.len(), &flow.exporters[0].name[..3]), (64, "a b"));
    report.rename_exporters(|_| "[redacted]".into());
    assert_eq!(report.current.unwrap().exporters().count(), 1);
    assert_eq!(Report::decode(&message(format!("{{}}{}", " ".repeat(32 << 10)))), None);
}
