use jiff::{SignedDuration, Timestamp};
use opamp::data_flow::Period;
use opamp_operator_api::reasons::AgentReason::{
    ExporterFailing, Flowing, NoCounters, NoTraffic, NothingExported, ReceiverRefusing,
};
use serde_json::{Value, json};

use super::{
    comparison::{Comparison, Symptom},
    condition::next_reason,
};

/// Returns a period in which all spans of the exporters have arrived at one receiver.
fn period(age: u32, exporters: &Value) -> Period {
    let accepted = exporters[0]["received"].as_u64().unwrap_or_default();
    let spans = json!({"signal": "spans", "accepted": accepted, "perMinute": accepted / 5, "exporters": exporters});
    serde_json::from_value(json!({"ageSeconds": age, "signals": [spans]})).unwrap()
}

fn exporter(received: u64, due: u64, sent: u64) -> Value {
    json!({"name": "otlp", "received": received, "due": due, "sent": sent, "hasSent": sent > 0})
}

fn with(mut exporter: Value, key: &str, value: impl Into<Value>) -> Value {
    exporter[key] = value.into();
    exporter
}

#[test]
fn share_counts_only_if_neither_a_delay_nor_chance_explains_it() {
    let (all, sampled) = (exporter(9_000, 9_000, 9_000), exporter(90_000, 90_000, 900));
    let (open, fine) = ((None, true), (None, false));
    let less = (Some(Symptom::LessLeaves), false);
    for (case, before, age, now, expected) in [
        ("half is enough", &all, 5, exporter(1_000, 0, 500), fine),
        ("a young run", &all, 19, exporter(1_000, 700, 100), open),
        ("a tenth", &all, 20, exporter(1_000, 700, 100), less),
        ("nothing", &all, 20, exporter(1_000, 700, 0), (Some(Symptom::NothingSent), false)),
        ("a sampler holds them", &all, 49, with(exporter(1_000, 300, 0), "delaySeconds", 30), open),
        ("most are not due", &all, 50, with(exporter(1_000, 300, 300), "delaySeconds", 30), fine),
        ("the queue drains", &all, 90, with(exporter(1_000, 900, 100), "trouble", "recovered"), open),
        ("a late burst has just failed", &all, 40, with(exporter(100, 0, 0), "failed", 100), open),
        ("too few so far", &all, 20, exporter(19, 19, 0), open),
        ("too few to tell", &all, 60, exporter(19, 19, 0), fine),
        ("no traffic so far", &all, 59, exporter(0, 0, 0), open),
        ("chance behind a sampler", &sampled, 60, exporter(19_000, 19_000, 0), fine),
        ("a sampler that keeps nothing", &sampled, 60, exporter(20_000, 20_000, 0), less),
        ("a connector has added items", &exporter(100, 100, 9_000), 60, exporter(1_000, 1_000, 1_000), fine),
    ] {
        let found = Comparison::of(&period(age, &json!([now])), Some(&period(300, &json!([before]))), Timestamp::MIN);
        assert_eq!((found.findings.first().map(|it| it.symptom), found.needs_time), expected, "{case}");
    }
}

#[test]
fn each_exporter_is_judged_alone() {
    let working = exporter(1_000, 1_000, 1_000);
    let debug = with(working.clone(), "name", "debug");
    let added = with(exporter(1_000, 1_000, 0), "name", "otlp/new");
    for (case, age, now, expected) in [
        ("debug is removed", 60, json!([working]), (None, false)),
        ("debug hides nothing", 60, json!([debug, exporter(1_000, 1_000, 0)]), (Some(Symptom::NothingSent), false)),
        ("a new one has not sent yet", 5, json!([working, added]), (None, true)),
        (
            "a new one stalls",
            15,
            json!([working, with(added.clone(), "trouble", "stalled")]),
            (Some(Symptom::Stalled), false),
        ),
        ("only a connector is left", 60, json!([]), (Some(Symptom::ExporterRemoved), false)),
    ] {
        let found = Comparison::of(&period(age, &now), Some(&period(300, &json!([debug, working]))), Timestamp::MIN);
        assert_eq!((found.findings.first().map(|it| it.symptom), found.needs_time), expected, "{case}");
    }
}

#[test]
fn largest_numbers_overflow_nothing() {
    let most = with(exporter(u64::MAX, u64::MAX, u64::MAX), "failed", u64::MAX);
    let mut before = period(u32::MAX, &json!([most]));
    before.signals[0].floor = serde_json::from_value(json!({"seconds": 1, "items": u64::MAX})).unwrap();
    before.signals[0].intake = 1;
    for age in [0, u32::MAX] {
        let found = Comparison::of(&period(age, &json!([most])), Some(&before), Timestamp::MIN);
        assert_eq!(found, Comparison { findings: Vec::new(), needs_time: age == 0 });
    }
}

#[test]
fn condition_outlasts_a_restart_but_a_fault_does_not() {
    let idle = json!([exporter(0, 0, 0)]);
    let mut refusing = period(20, &idle);
    refusing.signals[0].trouble = Some(opamp::data_flow::Trouble::Failing);
    let nop = json!([with(exporter(9, 0, 0), "name", "nop")]);
    for (case, period, previous, quiet_minutes, expected) in [
        ("items leave", Some(period(3, &json!([exporter(9, 0, 9)]))), Some(NoTraffic), 0, Some(Flowing)),
        ("the first run", Some(period(299, &idle)), None, 4, None),
        ("an idle first run", Some(period(300, &idle)), None, 5, Some(NoTraffic)),
        ("a new run", Some(period(3, &idle)), Some(Flowing), 0, Some(Flowing)),
        ("a new run after a fault", Some(period(3, &idle)), Some(ExporterFailing), 0, Some(NoTraffic)),
        ("a pause", Some(period(9_000, &idle)), Some(Flowing), 59, Some(Flowing)),
        ("a quiet hour", Some(period(9_000, &idle)), Some(Flowing), 60, Some(NoTraffic)),
        ("nop", Some(period(3, &nop)), None, 0, Some(NothingExported)),
        ("refusals", Some(refusing), Some(Flowing), 0, Some(ReceiverRefusing)),
        ("no counters", None, Some(Flowing), 0, Some(NoCounters)),
    ] {
        assert_eq!(
            next_reason(period.as_ref(), previous, SignedDuration::from_mins(quiet_minutes)),
            expected,
            "{case}"
        );
    }
}

#[test]
fn silence_counts_only_if_the_update_has_changed_the_receivers() {
    let mut before = period(300, &json!([exporter(900, 900, 900), with(exporter(900, 900, 900), "name", "other")]));
    let one_is_idle = json!([with(exporter(900, 900, 900), "name", "other"), exporter(0, 0, 0)]);
    let both_are_idle = json!([with(exporter(0, 0, 0), "name", "other"), exporter(0, 0, 0)]);
    for (case, intake, now, expected) in [
        ("one receiver is quiet", 0, period(60, &one_is_idle), (None, false)),
        ("a pipeline has lost it", 1, period(60, &one_is_idle), (Some(Symptom::ExporterRemoved), false)),
        ("the senders have stopped", 0, period(300, &both_are_idle), (None, false)),
        ("irregular traffic may still come", 1, period(299, &both_are_idle), (None, true)),
        ("it has not", 1, period(300, &both_are_idle), (Some(Symptom::LessArrives), false)),
    ] {
        before.signals[0].intake = intake;
        let found = Comparison::of(&now, Some(&before), Timestamp::MIN);
        assert_eq!((found.findings.first().map(|it| it.symptom), found.needs_time), expected, "{case}");
    }
}
