//! Finds in a configuration which receivers feed each exporter, and how long the way may take. Without that, a batch
//! that waits would look like a loss.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{BuildHasher, Hash as _, Hasher as _},
    path::Path,
};

use jiff::SignedDuration;
use opamp::data_flow::{DELAY_LIMIT, EXPORTERS_LIMIT, Signal, component_type};
use serde_json::Value;

/// The components that hold items back: their type, the setting, and its default in seconds.
const DELAYS: [(&str, &str, u32); 10] = [
    ("batch", "timeout", 1),
    ("tail_sampling", "decision_wait", 30),
    ("groupbytrace", "wait_duration", 1),
    ("interval", "interval", 60),
    ("logdedup", "interval", 10),
    ("log_dedup", "interval", 10),
    ("spanmetrics", "metrics_flush_interval", 60),
    ("span_metrics", "metrics_flush_interval", 60),
    ("servicegraph", "metrics_flush_interval", 60),
    ("service_graph", "metrics_flush_interval", 60),
];

/// Stands for a duration that is a reference, in seconds.
const UNKNOWN_DELAY: u32 = 60;

/// The ways of each signal that has a pipeline.
pub type Routes = BTreeMap<Signal, SignalRoutes>;

#[derive(Debug, Default, PartialEq)]
pub struct SignalRoutes {
    /// See [`SignalFlow::intake`](opamp::data_flow::SignalFlow::intake).
    pub intake: u32,
    pub exporters: BTreeMap<String, Route>,
}

/// The way to one exporter.
#[derive(Debug, Default, PartialEq)]
pub struct Route {
    /// The receivers whose items reach it as items of the same signal.
    pub receivers: BTreeSet<String>,
    pub delay_seconds: u32,
    pub queue_delay_seconds: u32,
}

struct Pipeline<'a> {
    signal: Signal,
    receivers: Vec<&'a str>,
    delay_seconds: u32,
}

/// The pipelines of a configuration.
struct Graph<'a> {
    config: &'a Value,
    pipelines: Vec<Pipeline<'a>>,
    /// The numbers of the pipelines that end in each exporter or connector.
    sources: BTreeMap<&'a str, Vec<usize>>,
}

/// Returns the routes of a collector. The hasher must have a secret key, because receivers can have passwords.
pub fn routes(config: &Value, executable: &Path, hasher: &impl BuildHasher) -> Routes {
    let graph = Graph::of(config);
    let signals: BTreeSet<_> = graph.pipelines.iter().map(|pipeline| pipeline.signal).collect();
    let routes_of = |signal| {
        let exporters = graph.exporters(signal).take(EXPORTERS_LIMIT);
        let exporters = exporters.map(|name| (name.into(), graph.route(signal, name))).collect();
        SignalRoutes { intake: graph.intake(signal, &exporters, executable, hasher), exporters }
    };
    signals.into_iter().map(|signal| (signal, routes_of(signal))).collect()
}

impl<'a> Graph<'a> {
    fn of(config: &'a Value) -> Self {
        let mut graph = Self { config, pipelines: Vec::new(), sources: BTreeMap::new() };
        for (name, pipeline) in config["service"]["pipelines"].as_object().into_iter().flatten() {
            let signal = match component_type(name) {
                "traces" => Signal::Spans,
                "metrics" => Signal::MetricPoints,
                "logs" => Signal::LogRecords,
                _ => continue,
            };
            let names = |key: &str| pipeline[key].as_array().into_iter().flatten().filter_map(Value::as_str);
            for exporter in names("exporters") {
                graph.sources.entry(exporter).or_default().push(graph.pipelines.len());
            }
            let delays = names("processors").map(|processor| delay(processor, &config["processors"][processor]));
            let delay_seconds = delays.fold(0, u32::saturating_add);
            graph.pipelines.push(Pipeline { signal, receivers: names("receivers").collect(), delay_seconds });
        }
        graph
    }

    fn exporters(&self, signal: Signal) -> impl Iterator<Item = &'a str> {
        let has_signal = move |numbers: &[usize]| numbers.iter().any(|number| self.pipelines[*number].signal == signal);
        let sources =
            self.sources.iter().filter(move |(name, numbers)| !self.is_connector(name) && has_signal(numbers));
        sources.map(|(name, _)| *name)
    }

    fn is_connector(&self, name: &str) -> bool {
        self.config["connectors"].get(name).is_some()
    }

    /// Walks from an exporter towards the receivers, one layer of pipelines at a time.
    fn route(&self, signal: Signal, exporter: &'a str) -> Route {
        let flush_timeout = &self.config["exporters"][exporter]["sending_queue"]["batch"]["flush_timeout"];
        let queue_delay_seconds = seconds(flush_timeout, 0);
        let mut route = Route { queue_delay_seconds, delay_seconds: queue_delay_seconds, ..Route::default() };
        let mut layer: Vec<_> = self.pipelines_into(exporter).filter(|pipeline| pipeline.signal == signal).collect();
        let mut passed = BTreeSet::new();
        while !layer.is_empty() {
            let mut longest = 0;
            for pipeline in std::mem::take(&mut layer) {
                longest = longest.max(pipeline.delay_seconds);
                for &receiver in &pipeline.receivers {
                    if !self.is_connector(receiver) {
                        route.receivers.extend((pipeline.signal == signal).then(|| receiver.to_owned()));
                    } else if passed.insert(receiver) {
                        let of_connector = delay(receiver, &self.config["connectors"][receiver]);
                        longest = longest.max(pipeline.delay_seconds.saturating_add(of_connector));
                        layer.extend(self.pipelines_into(receiver));
                    }
                }
            }
            route.delay_seconds = route.delay_seconds.saturating_add(longest).min(DELAY_LIMIT);
        }
        route
    }

    fn pipelines_into(&self, exporter: &str) -> impl Iterator<Item = &Pipeline<'a>> {
        self.sources.get(exporter).into_iter().flatten().map(|number| &self.pipelines[*number])
    }

    fn intake(
        &self,
        signal: Signal,
        exporters: &BTreeMap<String, Route>,
        executable: &Path,
        hasher: &impl BuildHasher,
    ) -> u32 {
        let pipelines = self.pipelines.iter().filter(|pipeline| pipeline.signal == signal);
        let receivers: BTreeSet<_> = pipelines.flat_map(|pipeline| &pipeline.receivers).collect();
        let mut state = hasher.build_hasher();
        for name in receivers.into_iter().filter(|name| !self.is_connector(name)) {
            (name, &self.config["receivers"][name]).hash(&mut state);
        }
        // A pipeline can lose a receiver that another one keeps. The names of the exporters do not matter.
        exporters.values().map(|route| &route.receivers).collect::<BTreeSet<_>>().hash(&mut state);
        // Receivers use extensions to authenticate clients, and to find what they scrape.
        (&self.config["extensions"], &self.config["service"]["extensions"], executable).hash(&mut state);
        u32::try_from(state.finish() >> 32).unwrap_or_default()
    }
}

/// Returns how long a processor or a connector may hold an item, in seconds.
fn delay(name: &str, settings: &Value) -> u32 {
    let known = DELAYS.iter().find(|(kind, ..)| *kind == component_type(name));
    known.map_or(0, |(_, key, default)| seconds(&settings[key], *default))
}

fn seconds(duration: &Value, default: u32) -> u32 {
    let Some(text) = duration.as_str() else { return default };
    let Ok(duration) = text.parse::<SignedDuration>() else { return UNKNOWN_DELAY };
    u32::try_from(duration.unsigned_abs().as_millis().div_ceil(1_000)).unwrap_or(DELAY_LIMIT)
}

#[cfg(test)]
mod tests {
    use std::hash::RandomState;

    use super::*;
    use crate::yaml;

    const CONFIG: &str = "
receivers: {otlp: {port: 1}, zipkin: {}, hostmetrics: {}}
processors: {batch: {timeout: 10s}, batch/late: {timeout: '${env:TIMEOUT}'}, tail_sampling: {}}
connectors: {forward: {}, spanmetrics: {metrics_flush_interval: 15s}}
exporters: {otlp/sampled: {sending_queue: {batch: {flush_timeout: 1500ms}}}}
service:
  pipelines:
    traces/in: {receivers: [otlp], processors: [batch], exporters: [forward, spanmetrics]}
    traces/sampled: {receivers: [forward], processors: [tail_sampling], exporters: [otlp/sampled, forward]}
    traces/old: {receivers: [zipkin], processors: [batch/late], exporters: [zipkin]}
    metrics: {receivers: [spanmetrics, hostmetrics], exporters: [prometheus]}
    profiles: {receivers: [otlp], exporters: [debug]}
";

    #[test]
    fn route_follows_connectors_and_adds_up_the_delays() {
        let routes = routes(&yaml::read(CONFIG).unwrap(), Path::new("otelcol"), &RandomState::new());
        let route = |receiver: &str, delay_seconds, queue_delay_seconds| Route {
            receivers: [receiver.into()].into(),
            delay_seconds,
            queue_delay_seconds,
        };
        // The cycle through `forward` is invalid, and counts the sampler twice.
        let spans = [("otlp/sampled".into(), route("otlp", 2 + 30 + 30, 2)), ("zipkin".into(), route("zipkin", 60, 0))];
        assert_eq!(routes[&Signal::Spans].exporters, spans.into());
        assert_eq!(
            routes[&Signal::MetricPoints].exporters,
            [("prometheus".into(), route("hostmetrics", 25, 0))].into()
        );
        assert_eq!(routes.len(), 2);
    }

    #[test]
    fn intake_changes_only_with_what_decides_about_arrivals() {
        let hasher = RandomState::new();
        let intakes = |config: &str, executable: &str| {
            let routes = routes(&yaml::read(config).unwrap(), Path::new(executable), &hasher);
            [Signal::Spans, Signal::MetricPoints].map(|signal| routes[&signal].intake)
        };
        let before = intakes(CONFIG, "otelcol");
        for (case, config, executable, expected) in [
            ("a processor", CONFIG.replace("10s", "5s"), "otelcol", [false, false]),
            ("a port", CONFIG.replace("port: 1", "port: 2"), "otelcol", [true, false]),
            ("a removed receiver", CONFIG.replace(", hostmetrics]", "]"), "otelcol", [false, true]),
            ("another way", CONFIG.replace("exporters: [zipkin]", "exporters: [forward]"), "otelcol", [true, false]),
            ("an extension", format!("{CONFIG}extensions: {{oidc: {{}}}}"), "otelcol", [true, true]),
            ("a package", CONFIG.into(), "newer", [true, true]),
        ] {
            let after = intakes(&config, executable);
            assert_eq!([0, 1].map(|signal| after[signal] != before[signal]), expected, "{case}");
        }
    }
}
