//! Reports the refusals of an agent as Events of its pod, where the owners of a workload look first.
//!
//! The pod comes from the review of a ServiceAccount token, never from attributes, so an agent cannot choose it. The
//! text comes from the status, which is already redacted.

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures::{StreamExt as _, future::ready, stream};
use k8s_openapi::api::core::v1::ObjectReference;
use opamp::InstanceUid;
use opamp_operator_core::{
    agent_summary::AgentSummary,
    events::{Severity, Transition},
    rollout::progress::OfferProgress,
};
use tokio::{sync::mpsc, time::sleep};
use tokio_stream::wrappers::BroadcastStream;

use super::context::Context;

/// Minimum time between two Events. If a whole fleet fails, the status of its agents is more urgent.
const EVENT_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum number of waiting Events: those of one minute. The operator drops further ones.
const EVENT_CAPACITY: usize = 300;

/// Publishes Events until the future is dropped.
pub(super) async fn run(context: &Context) {
    let changes = BroadcastStream::new(context.agents.changes());
    let mut reported = ReportedRefusals::default();
    // The previous leader has reported these.
    context.agents.all().iter().for_each(|agent| drop(reported.record(agent)));
    let (sender, mut waiting) = mpsc::channel(EVENT_CAPACITY);
    // A rollback soon removes a refusal from the status, so this part must not wait for the API server.
    let observe = changes.flat_map(stream::iter).for_each(|change| {
        match change.after {
            Some(agent) => drop(reported.record(&agent).map(|event| sender.try_send(event).ok())),
            None => drop(reported.0.remove(&change.uid)),
        }
        ready(())
    });
    let publish = async {
        while let Some((pod, event)) = waiting.recv().await {
            context.requests.acquire().await;
            context.publisher.publish(&pod, vec![event]).await;
            sleep(EVENT_INTERVAL).await;
        }
    };
    tokio::join!(observe, publish);
}

/// The last refusal of each agent: the pod's UID, the revision, and the rollout epoch of its assignment. An agent
/// cannot change any of them, so it cannot cause further Events.
#[derive(Default)]
struct ReportedRefusals(HashMap<InstanceUid, (String, Arc<str>, i64)>);

impl ReportedRefusals {
    /// Returns the pod and the Event if the agent has a new refusal.
    fn record(&mut self, agent: &AgentSummary) -> Option<(ObjectReference, Transition)> {
        let OfferProgress::Refused(refusal) = &agent.facts.progress else { return None };
        let pod = agent.pod()?;
        let revision = agent.facts.revision.as_ref()?;
        let fleet = agent.facts.fleet.as_ref()?;
        let key = (pod.uid.clone(), Arc::clone(&revision.hash), revision.rollout_epoch);
        if self.0.insert(agent.uid, key.clone()) == Some(key) {
            return None;
        }
        let reference = ObjectReference {
            api_version: Some("v1".into()),
            kind: Some("Pod".into()),
            namespace: Some(pod.namespace.clone()),
            name: Some(pod.name.clone()),
            // `kubectl describe` selects Events by the UID.
            uid: Some(pod.uid.clone()),
            ..ObjectReference::default()
        };
        let AgentSummary { uid, namespace, .. } = agent;
        let why = refusal.message.replace(char::is_control, " ");
        let note = format!("agent {uid} cannot run revision {} of fleet {namespace}/{fleet}: {why}", revision.hash);
        Some((reference, Transition { severity: Severity::Warning, reason: refusal.fixed_reason(), note }))
    }
}

#[cfg(test)]
mod tests {
    use opamp_operator_core::fixtures::{member, with};
    use serde_json::json;

    use super::*;
    use crate::agents::cache::AgentCache;

    #[test]
    fn each_refusal_causes_one_event_on_the_proven_pod() {
        let mut reported = ReportedRefusals::default();
        for (case, pod, reason, epoch, expected) in [
            ("only attributes name a pod", None, "ConfigFailed", 2, None),
            ("applying", Some("a"), "Applying", 2, None),
            ("refuses", Some("a"), "ConfigFailed", 2, Some("a")),
            ("tries again by itself", Some("a"), "Applying", 2, None),
            ("refuses again", Some("a"), "ConfigFailed", 2, None),
            ("another attempt", Some("a"), "ConfigFailed", 5, Some("a")),
            ("another pod", Some("b"), "ComponentMissing", 5, Some("b")),
        ] {
            let mut agent = with(member(1), 2, "False", reason);
            agent["status"]["revision"]["epoch"] = json!(epoch);
            agent["status"]["attributes"] = json!({"identifying": {"k8s.pod.name": "victim", "k8s.pod.uid": "c"}});
            agent["status"]["connection"] = json!({
                "transport": "HTTP", "method": "", "remoteAddress": "", "identity": "", "replica": "", "incarnation": "",
                "epoch": 1, "since": "2027-01-01T00:00:00Z",
                "pod": pod.map(|uid| json!({"namespace": "shop", "name": "collector-0", "uid": uid})),
            });
            let event = reported.record(&AgentCache::with_agents([agent]).all()[0]);
            assert_eq!(event.and_then(|(pod, _)| pod.uid).as_deref(), expected, "{case}");
        }
    }
}
