//! Finds Secrets that no Agent references any more. The leader deletes them.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use opamp_operator_api::ObjectKey;

use super::secret::EffectiveConfigSecret;

/// How long an unreferenced Secret is kept. The status update that references it may be delayed, and an agent may
/// return to its previous configuration.
const GRACE: Duration = Duration::from_secs(600);

/// Tracks since when each Secret has been unreferenced.
#[derive(Debug, Default)]
pub struct UnusedEffectiveConfigs {
    since: BTreeMap<ObjectKey, Instant>,
}

impl UnusedEffectiveConfigs {
    /// Returns the Secrets that have been unreferenced for at least [`GRACE`].
    pub fn due(
        &mut self,
        secrets: Vec<EffectiveConfigSecret>,
        is_referenced: impl Fn(&ObjectKey) -> bool,
        now: Instant,
    ) -> Vec<EffectiveConfigSecret> {
        let previous = std::mem::take(&mut self.since);
        let mut due = Vec::new();
        for secret in secrets.into_iter().filter(|secret| !is_referenced(&secret.key)) {
            let since = previous.get(&secret.key).copied().unwrap_or(now);
            self.since.insert(secret.key.clone(), since);
            if now.saturating_duration_since(since) >= GRACE {
                due.push(secret);
            }
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kept(name: &str) -> EffectiveConfigSecret {
        let key = ObjectKey::new("telemetry", name);
        EffectiveConfigSecret { key, version: "1".into(), hash: "hash".into() }
    }

    #[test]
    fn secret_is_due_for_deletion_after_10_minutes_without_references() {
        let start = Instant::now();
        let mut unused = UnusedEffectiveConfigs::default();
        for (minute, named, expected) in [
            (0, &["one"][..], &[][..]),
            (5, &["one", "two"], &[]),
            (9, &[], &[]),
            (18, &[], &[]),
            (19, &[], &["one", "two"]),
            (20, &["one"], &["two"]),
            (21, &[], &["two"]),
        ] {
            let is_named = |key: &ObjectKey| named.contains(&key.name.as_str());
            let now = start + Duration::from_secs(60 * minute);
            let due = unused.due(vec![kept("one"), kept("two")], is_named, now);
            let names: Vec<&str> = due.iter().map(|kept| kept.key.name.as_str()).collect();
            assert_eq!(names, expected, "minute {minute}");
        }
        assert_eq!(unused.due(Vec::new(), |_| false, start), []);
        assert!(unused.since.is_empty(), "what is gone is forgotten");
    }
}
