//! Replays the counters of real collectors through the supervisor's meter and the operator's comparison.
//!
//! Each line of a file in `testdata/` is one run of the same collector. `make good-edits RECORD=folder` and
//! `make e2e TEST=data_flow::losses RECORD=folder` write such files.

use std::{collections::BTreeMap, fmt::Write as _, hash::RandomState, path::Path, time::Duration};

use jiff::Timestamp;
use opamp::data_flow::{Period, meter::Meter};
use opamp_operator_core::data_flow::comparison::{Comparison, Past, Symptom};
use serde::Deserialize;
use serde_json::Value;

use super::{counters::reading, routes::routes};

#[derive(Deserialize)]
struct Run {
    config: Value,
    ages: Vec<u64>,
    /// The values of each series, since it has appeared.
    series: BTreeMap<String, Vec<u64>>,
}

impl Run {
    /// Returns the period after each reading.
    fn periods(&self, hasher: &RandomState) -> Vec<Period> {
        let routes = routes(&self.config, Path::new("otelcol"), hasher);
        let mut meter = Meter::new(0);
        let record = |(number, age): (usize, &u64)| {
            meter.record(&reading(&self.page(number), &routes), Duration::from_secs(*age));
            meter.period()
        };
        self.ages.iter().enumerate().map(record).collect()
    }

    fn page(&self, number: usize) -> String {
        let mut page = String::new();
        for (series, values) in &self.series {
            if let Some(place) = (number + values.len()).checked_sub(self.ages.len()) {
                writeln!(page, "{series} {}", values[place]).unwrap();
            }
        }
        page
    }
}

/// Compares each run with the one before. Returns for each the first symptom that is the update's doing.
fn symptoms(recording: &str) -> Vec<Option<Symptom>> {
    let hasher = RandomState::new();
    let runs = recording.lines().map(|line| serde_json::from_str::<Run>(line).unwrap());
    let runs: Vec<_> = runs.map(|run| run.periods(&hasher)).collect();
    let first_symptom = |pair: &[Vec<Period>]| {
        let comparisons = pair[1].iter().map(|period| Comparison::of(period, pair[0].last(), Timestamp::MIN));
        let mut findings = comparisons.flat_map(|comparison| comparison.findings);
        findings.find(|finding| finding.past == Past::Better).map(|finding| finding.symptom)
    };
    runs.windows(2).map(first_symptom).collect()
}

#[test]
fn good_edits_of_real_collectors_show_no_symptom() {
    for (traffic, recording) in [
        ("steady", include_str!("../../testdata/steady.jsonl")),
        ("bursty", include_str!("../../testdata/bursty.jsonl")),
        ("irregular", include_str!("../../testdata/irregular.jsonl")),
        ("idle", include_str!("../../testdata/idle.jsonl")),
    ] {
        assert_eq!(symptoms(recording), [None; 10], "{traffic}");
    }
}

#[test]
fn bad_edits_of_real_collectors_show_their_symptom() {
    for (recording, expected) in [
        (include_str!("../../testdata/dead-endpoint.jsonl"), Symptom::Stalled),
        (include_str!("../../testdata/wrong-token.jsonl"), Symptom::Failing),
        (include_str!("../../testdata/nop.jsonl"), Symptom::Discarded),
        (include_str!("../../testdata/memory-limit.jsonl"), Symptom::Refusing),
        (include_str!("../../testdata/filter.jsonl"), Symptom::LessLeaves),
    ] {
        assert_eq!(symptoms(recording), [Some(expected)]);
    }
}
