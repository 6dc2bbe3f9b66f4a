//! Finds the agents that a step or a rollback affects, without looking at their state. A step for one agent would
//! otherwise cost each replica as much as a step for all.

use std::sync::Arc;

use opamp::InstanceUid;

use super::{
    FleetEntry, FleetSnapshot,
    fleet::{Offering, Revisions, RolloutAttempt},
};
use crate::rollout::order::AgentOrder;

/// The threshold or the canaries of one fleet have changed, and nothing else.
#[derive(Debug)]
pub struct ThresholdChange {
    before: Revisions,
    after: Revisions,
}

impl ThresholdChange {
    /// Returns the change between two snapshots. `None` if any agent may get something else.
    #[must_use]
    pub fn between(before: &FleetSnapshot, after: &FleetSnapshot) -> Option<Self> {
        // Agents may have been assigned with a snapshot in between.
        if after.generation() != before.generation() + 1 {
            return None;
        }
        if after.contact() != before.contact() || after.iter().count() != before.iter().count() {
            return None;
        }
        let changed: Vec<_> = before.iter().zip(after.iter()).filter(|(before, after)| before != after).collect();
        let [(before, after)] = changed[..] else { return None };
        Self::of_fleet(before, after)
    }

    fn of_fleet(before: &FleetEntry, after: &FleetEntry) -> Option<Self> {
        let (Offering::Revisions(old), Offering::Revisions(new)) = (&before.offering, &after.offering) else {
            return None;
        };
        let (old_attempt, new_attempt) = (old.attempt.as_ref()?, new.attempt.as_ref()?);
        // With a selector, the order of the agents depends on their attributes.
        if old_attempt.order.selector.is_some() {
            return None;
        }
        let order = AgentOrder { canaries: new_attempt.order.canaries.clone(), selector: None };
        let moved = Revisions {
            threshold: new.threshold,
            rollout_epoch: new.rollout_epoch,
            attempt: Some(Arc::new(RolloutAttempt { step: new_attempt.step, order, ..**old_attempt })),
            ..old.clone()
        };
        if *after != (FleetEntry { offering: Offering::Revisions(moved), ..before.clone() }) {
            return None;
        }
        Some(Self { before: old.clone(), after: new.clone() })
    }

    /// Returns whether this agent gets or loses the update, if it is a member of the fleet.
    #[must_use]
    pub fn affects(&self, uid: &InstanceUid) -> bool {
        let hash_in = |revisions: &Revisions| Some(revisions.for_agent(uid, |_| None, |it| it.hash().short())?.hash());
        hash_in(&self.before) != hash_in(&self.after)
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use opamp_operator_api::{remote_config::TemplateMode, selector::AttributeSelector};

    use super::*;
    use crate::{
        fixtures::{fleet, revision},
        fleets::{Contact, LoadedRevision, Policy},
        revisions::revision::ContentOrigin,
        rollout::order::Threshold,
    };

    const HALF: Threshold = Threshold::Below(1 << 63);

    fn loaded(body: &'static str) -> Arc<LoadedRevision> {
        let content = revision(body, ContentOrigin::Inline, TemplateMode::Disabled);
        Arc::new(LoadedRevision::new(content.hash(), content))
    }

    fn attempt(rollout_epoch: i64, step: usize, selector: Option<AttributeSelector>) -> Arc<RolloutAttempt> {
        let order = AgentOrder { canaries: Vec::new(), selector };
        Arc::new(RolloutAttempt { rollout_epoch, started_at: Timestamp::UNIX_EPOCH, step, order, is_stopped: false })
    }

    fn in_step(step: u8, threshold: Threshold) -> Revisions {
        Revisions {
            current: Some(loaded("current")),
            update: Some(loaded("update")),
            threshold,
            rollout_epoch: 1 + i64::from(step),
            attempt: Some(attempt(1, step.into(), None)),
        }
    }

    fn edge(revisions: Revisions) -> FleetEntry {
        FleetEntry { uid: "edge-uid".into(), offering: Offering::Revisions(revisions), ..fleet("telemetry", "edge") }
    }

    fn snapshot(generation: u64, fleets: Vec<FleetEntry>) -> FleetSnapshot {
        FleetSnapshot::new(fleets.into_iter().map(Arc::new).collect(), Policy::default(), generation)
    }

    #[test]
    fn step_and_rollback_affect_exactly_the_agents_whose_revision_changes() {
        let quarter = Threshold::Below(1 << 62);
        for (before, after) in [(quarter, HALF), (HALF, Threshold::All), (HALF, Threshold::NONE)] {
            let (before, after) = (in_step(1, before), in_step(2, after));
            let snapshots = [(1, &before), (2, &after)].map(|(number, it)| snapshot(number, vec![edge(it.clone())]));
            let change = ThresholdChange::between(&snapshots[0], &snapshots[1]).expect("a change of the threshold");
            for uid in (1..=100).filter_map(|byte| InstanceUid::from_wire(&[byte; 16])) {
                let [had, gets] = [&before, &after].map(|it| it.for_agent(&uid, |_| None, |it| it.hash().short()));
                assert_eq!(change.affects(&uid), had != gets);
            }
        }
    }

    #[test]
    fn any_other_change_may_affect_all_agents() {
        let before = snapshot(1, vec![edge(in_step(1, HALF))]);
        let next = || in_step(2, Threshold::All);
        for (case, after) in [
            ("a snapshot was skipped", snapshot(3, vec![edge(next())])),
            ("the replica is cut off", snapshot(2, vec![edge(next())]).with_contact(Contact::CutOff)),
            ("a new fleet", snapshot(2, vec![edge(next()), fleet("telemetry", "other")])),
            ("a new priority", snapshot(2, vec![FleetEntry { priority: 7, ..edge(next()) }])),
            ("a new update", snapshot(2, vec![edge(Revisions { update: Some(loaded("other")), ..next() })])),
            ("the end", snapshot(2, vec![edge(Revisions { current: Some(loaded("update")), ..next() })])),
            ("a retry", snapshot(2, vec![edge(Revisions { attempt: Some(attempt(3, 1, None)), ..next() })])),
        ] {
            assert!(ThresholdChange::between(&before, &after).is_none(), "{case}");
        }
    }

    #[test]
    fn step_after_a_selector_may_affect_all_agents() {
        let [before, after] = [(1, HALF), (2, Threshold::All)].map(|(step, threshold)| {
            let attempt = Some(attempt(1, step.into(), Some(AttributeSelector::default())));
            snapshot(step.into(), vec![edge(Revisions { attempt, ..in_step(step, threshold) })])
        });
        assert!(ThresholdChange::between(&before, &after).is_none());
    }
}
