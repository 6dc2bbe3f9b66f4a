//! Reads a collector's counters from the text format of Prometheus. A series that is absent counts as 0.

use std::collections::BTreeMap;

use opamp::data_flow::{
    Signal,
    meter::{ExporterReading, Reading, SignalReading},
};

use super::routes::{Route, Routes};

/// One line of the page.
struct Sample<'a> {
    /// Without the prefix `otelcol_`.
    name: &'a str,
    labels: &'a str,
    value: u64,
}

/// Returns the counters of the pipelines. Those of exporters that the routes do not name are added, because the
/// collector may have got further files on its command line.
pub fn reading(page: &str, routes: &Routes) -> Reading {
    let mut reading = Reading::new();
    let mut accepted = BTreeMap::<_, u64>::new();
    for (signal, of_signal) in routes {
        let exporters = of_signal.exporters.iter().map(|(name, route)| (name.clone(), without_items(route))).collect();
        reading.insert(*signal, SignalReading { intake: of_signal.intake, exporters, ..SignalReading::default() });
    }
    for sample in page.lines().filter_map(Sample::parse) {
        let Some((counter, signal)) = sample.counter() else { continue };
        let add = |total: &mut u64| *total = total.saturating_add(sample.value);
        match counter {
            "receiver_accepted" => {
                add(&mut reading.entry(signal).or_default().accepted);
                add(accepted.entry((signal, sample.label("receiver"))).or_default());
            }
            "receiver_refused" => add(&mut reading.entry(signal).or_default().refused),
            "exporter_sent" => add(&mut sample.exporter(signal, &mut reading).sent),
            "exporter_send_failed" | "exporter_enqueue_failed" => {
                add(&mut sample.exporter(signal, &mut reading).failed);
            }
            "exporter_queue_size" => add(sample.exporter(signal, &mut reading).queue.get_or_insert_default()),
            _ => {}
        }
    }
    for (signal, counters) in &mut reading {
        for (name, exporter) in &mut counters.exporters {
            let Some(route) = routes.get(signal).and_then(|routes| routes.exporters.get(name)) else { continue };
            let of_receivers = route.receivers.iter().filter_map(|receiver| accepted.get(&(*signal, &**receiver)));
            exporter.received = of_receivers.copied().fold(0, u64::saturating_add);
        }
    }
    reading
}

fn without_items(route: &Route) -> ExporterReading {
    let Route { delay_seconds, queue_delay_seconds, .. } = *route;
    ExporterReading { delay_seconds, queue_delay_seconds, ..ExporterReading::default() }
}

impl<'a> Sample<'a> {
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the cast saturates")]
    fn parse(line: &'a str) -> Option<Self> {
        let (name, rest) = line.strip_prefix("otelcol_")?.split_once('{')?;
        let (labels, value) = rest.rsplit_once('}')?;
        // Large counters are written as 1.2e+06.
        let value = value.split_whitespace().next()?.parse::<f64>().ok()? as u64;
        Some(Self { name: name.strip_suffix("_total").unwrap_or(name), labels, value })
    }

    /// Returns the name without its signal, and the signal.
    fn counter(&self) -> Option<(&'a str, Signal)> {
        match self.label("data_type") {
            "traces" => return Some((self.name, Signal::Spans)),
            "metrics" => return Some((self.name, Signal::MetricPoints)),
            "logs" => return Some((self.name, Signal::LogRecords)),
            _ => {}
        }
        let without = |signal: Signal| self.name.strip_suffix(signal.counter_suffix())?.strip_suffix('_');
        Signal::ALL.into_iter().find_map(|signal| Some((without(signal)?, signal)))
    }

    /// Returns the value of a label, or an empty text. The collector allows no quotes in the ID of a component.
    fn label(&self, name: &str) -> &'a str {
        let mut pairs = self.labels.trim_end_matches('"').split("\",").filter_map(|pair| pair.split_once("=\""));
        pairs.find(|(key, _)| *key == name).map_or("", |(_, value)| value)
    }

    fn exporter<'r>(&self, signal: Signal, reading: &'r mut Reading) -> &'r mut ExporterReading {
        reading.entry(signal).or_default().exporters.entry(self.label("exporter").into()).or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::collector::routes::SignalRoutes;

    #[test]
    fn series_of_one_component_are_added_up() {
        let page = r#"
# TYPE otelcol_exporter_queue_size gauge
otelcol_exporter_queue_capacity{data_type="traces",exporter="otlp/a,b"} 1000
otelcol_exporter_queue_size{data_type="traces",exporter="otlp/a,b"} 4
otelcol_exporter_sent_spans{exporter="otlp/a,b",server_address="one"} 1.2e+06
otelcol_exporter_sent_spans{exporter="otlp/a,b",server_address="two"} 34
otelcol_exporter_send_failed_spans_total{error_type="Unauthenticated",exporter="otlp/a,b"} 5
otelcol_exporter_enqueue_failed_spans{exporter="otlp/a,b"} 2
otelcol_exporter_sent_log_records{exporter="file"} 9
otelcol_process_uptime 8.011317037
otelcol_receiver_accepted_spans{receiver="otlp",transport="grpc"} 10
otelcol_receiver_accepted_spans{receiver="otlp",transport=""} 20
otelcol_receiver_accepted_spans{receiver="zipkin",transport="http"} 400
otelcol_receiver_refused_spans{receiver="otlp",transport="http"} 1
"#;
        let route = || Route { receivers: ["otlp".into()].into(), delay_seconds: 3, queue_delay_seconds: 1 };
        let exporters = [("otlp/a,b".into(), route()), ("nop".into(), route())].into();

        let reading = reading(page, &[(Signal::Spans, SignalRoutes { intake: 7, exporters })].into());

        let nop = ExporterReading { received: 30, ..without_items(&route()) };
        let otlp = ExporterReading { sent: 1_200_034, failed: 7, queue: Some(4), ..nop };
        let exporters = [("otlp/a,b".into(), otlp), ("nop".into(), nop)].into();
        assert_eq!(reading[&Signal::Spans], SignalReading { intake: 7, accepted: 430, refused: 1, exporters });
        assert_eq!(reading[&Signal::LogRecords].exporters["file"].sent, 9);
    }
}
