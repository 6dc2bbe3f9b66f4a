//! Asks the queries of fleets in the background, so that a slow Prometheus delays no reconcile and no rollback.

use std::{collections::BTreeMap, sync::Arc};

use opamp_operator_api::{ObjectKey, agent_fleet::AgentFleet};
use opamp_operator_core::rollout::{
    affected_agents::AffectedAgent,
    queries::{Answer, QUERY_INTERVAL, Question, queries_of, questions},
};
use parking_lot::Mutex;
use tokio::{sync::Mutex as AsyncMutex, task::JoinSet, time::Instant};

use crate::prometheus::Prometheus;

/// The rounds of all fleets whose step has queries.
#[derive(Default)]
pub struct Queries(Mutex<BTreeMap<ObjectKey, Rounds>>);

#[derive(Default)]
struct Rounds {
    answers: Vec<Answer>,
    /// At most one round. Dropping it cancels its requests.
    running: JoinSet<Vec<Answer>>,
    began_at: Option<Instant>,
    /// The fleets of a namespace share it, and ask one query at a time. So slow queries delay no other tenant.
    turn: Arc<AsyncMutex<()>>,
}

impl Queries {
    /// Returns the last answers for a fleet, and begins the next round if it is due.
    pub fn follow(
        &self,
        fleet: &AgentFleet,
        affected: &[AffectedAgent],
        prometheus: Option<&Arc<Prometheus>>,
    ) -> Vec<Answer> {
        if !has_queries(fleet) {
            return Vec::new();
        }
        let mut fleets = self.0.lock();
        let key = ObjectKey::of(fleet);
        let neighbour = fleets.iter().find(|(other, _)| other.namespace == key.namespace);
        let turn = neighbour.map(|(_, rounds)| Arc::clone(&rounds.turn)).unwrap_or_default();
        let rounds = fleets.entry(key).or_insert_with(|| Rounds { turn: Arc::clone(&turn), ..Rounds::default() });
        if let Some(Ok(answers)) = rounds.running.try_join_next() {
            rounds.answers = answers;
        }
        if rounds.running.is_empty() && rounds.began_at.is_none_or(|last| last.elapsed() >= QUERY_INTERVAL) {
            let questions = questions(fleet, affected, opamp_server::now().wall);
            rounds.began_at = Some(Instant::now());
            rounds.running.spawn(ask_all(questions, rounds.answers.clone(), prometheus.cloned(), turn));
        }
        rounds.answers.clone()
    }

    /// Forgets all but these fleets, and those of them whose rollout has ended.
    pub fn retain(&self, fleets: &[Arc<AgentFleet>]) {
        let asking: Vec<_> =
            fleets.iter().filter(|fleet| has_queries(fleet)).map(|fleet| ObjectKey::of(&**fleet)).collect();
        self.0.lock().retain(|key, _| asking.contains(key));
    }
}

/// Returns whether the step of a fleet depends on queries.
pub fn has_queries(fleet: &AgentFleet) -> bool {
    let rollout = fleet.status.as_ref().and_then(|status| status.rollout.as_ref());
    rollout.is_some_and(|rollout| !queries_of(fleet, rollout).is_empty())
}

async fn ask_all(
    questions: Vec<Question>,
    earlier: Vec<Answer>,
    prometheus: Option<Arc<Prometheus>>,
    turn: Arc<AsyncMutex<()>>,
) -> Vec<Answer> {
    let _turn = turn.lock().await;
    let mut answers = Vec::new();
    for question in questions {
        let values = ask(&question, prometheus.as_deref()).await;
        answers.push(question.answer(values, &earlier, opamp_server::now().wall));
    }
    answers
}

async fn ask(question: &Question, prometheus: Option<&Prometheus>) -> Result<Vec<f64>, String> {
    let prometheus = prometheus.ok_or("the operator has no Prometheus; ask its admin to set --prometheus-url")?;
    prometheus.query(question.text.as_ref()?).await.map_err(|error| {
        let for_tenant = error.to_string();
        if let Some(cause) = std::error::Error::source(&error) {
            let causes: Vec<_> = anyhow::Chain::new(cause).map(ToString::to_string).collect();
            tracing::warn!(error = causes.join(": "), "cannot ask Prometheus, so rollouts with queries wait");
        }
        for_tenant
    })
}
