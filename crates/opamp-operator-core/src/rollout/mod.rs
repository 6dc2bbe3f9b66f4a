//! Everything about a rollout. The fleet's status contains all state, so the next leader makes the same plan.
//!
//! | question | module |
//! |---|---|
//! | Whose offer changes? | [`affected_agents`] |
//! | In which order do they get the update, and who has it now? | [`order`] |
//! | Since when does an agent have its revision, and how did it do before? | [`offered_revision`] |
//! | What has the agent done with its offers? | [`progress`], [`offer_kinds`] |
//! | Has the update succeeded or failed on this agent? | [`verdict`]; [`results`] adds them up |
//! | Does it lose data there, and is it to blame? | [`data_check`], [`witnesses`]; [`data_results`] adds them up |
//! | What does Prometheus say? | [`queries`] |
//! | Does the step pass, wait or stop? | [`gate`] |
//! | Who is in the next step, and in its next wave? | [`steps`]; [`preview`] lists all steps in advance |
//! | Must the fleet wait for others with the same edit? | [`shared_edit`] |
//! | What do an edit and a command ask for? | [`requests`] |
//! | How does each decision change the status? | [`transitions`] |
//! | Which revisions are kept, and has an agent run the current one? | [`history`], [`evidence`] |
//! | Does a plan come before all other work? | [`urgency`] |
//! | What do users read about it? | [`readiness`], [`message`] |
//!
//! [`planner::advance`] asks these questions in order. The leader calls it through [`crate::fleets::plan`], and writes
//! the threshold into the fleet's status. Each replica compares its agents with the threshold in
//! [`FleetSnapshot::assign`](crate::fleets::FleetSnapshot::assign), and sends their results to the leader as
//! [`AgentFacts`](crate::agent_facts::AgentFacts).

pub mod affected_agents;
mod data_check;
mod data_results;
mod evidence;
mod gate;
pub mod history;
pub mod message;
pub mod offer_kinds;
pub mod offered_revision;
pub mod order;
pub mod planner;
pub mod preview;
pub mod progress;
pub mod queries;
pub mod readiness;
pub mod requests;
mod results;
pub mod shared_edit;
mod steps;
#[cfg(test)]
mod tests;
mod transitions;
pub mod urgency;
mod verdict;
mod witnesses;
