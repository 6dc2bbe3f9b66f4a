//! Adds up the counters of the members of a fleet.

use std::{collections::BTreeMap, sync::Arc};

use opamp::data_flow::Signal;

use crate::agent_facts::AgentFacts;

/// The items of one signal in each second, as the average of the last five minutes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Throughput {
    /// What receivers have accepted.
    pub accepted: f64,
    /// What receivers have refused.
    pub refused: f64,
    /// What backends have taken. An item that goes to two exporters counts twice.
    pub sent: f64,
    /// What exporters have given up.
    pub failed: f64,
}

/// Returns the throughput of each signal for which a connected member has a pipeline.
#[must_use]
#[expect(clippy::cast_precision_loss, reason = "an average needs no more than 15 digits")]
pub fn throughput(members: &[Arc<AgentFacts>]) -> BTreeMap<Signal, Throughput> {
    let mut totals = BTreeMap::<_, Throughput>::new();
    let connected = members.iter().filter(|agent| agent.is_connected());
    for period in connected.filter_map(|agent| agent.flow.as_ref()?.period.as_ref()) {
        let per_second = |items: u64| items as f64 / f64::from(period.seconds());
        for flow in &period.signals {
            let total = totals.entry(flow.signal).or_default();
            total.accepted += per_second(flow.accepted);
            total.refused += per_second(flow.refused);
            for exporter in flow.delivering_exporters() {
                total.sent += per_second(exporter.sent);
                total.failed += per_second(exporter.failed);
            }
        }
    }
    totals
}
