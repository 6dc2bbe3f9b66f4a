//! Everything about a rollout. The fleet's status contains all state, so the next leader makes the same plan.
//!
//! | question | module |
//! |---|---|
//! | Whose offer changes? | [`affected_agents`] |
//! | In which order do they get the update, and who has it now? | [`order`] |
//! | Since when does an agent have its revision, and how often has it restarted? | [`offered_revision`] |
//! | What has the agent done with its offers? | [`progress`], [`offer_kinds`] |
//! | Has the update succeeded or failed on this agent? | [`verdict`] |
//! | Does the step pass, wait or stop? What do the commands of users do? | [`planner`] |
//! | Who is in the next step, and in its next wave? | [`steps`]; [`preview`] lists all steps in advance |
//! | Which revisions are kept? | [`history`] |
//! | What do users read about it? | [`readiness`] |
//!
//! The leader calls [`planner::advance`] through [`crate::fleets::plan`], and writes the threshold into the fleet's
//! status. Each replica compares its agents with the threshold in [`FleetSnapshot::assign`](crate::fleets::FleetSnapshot::assign),
//! and sends their results to the leader as [`AgentFacts`](crate::agent_facts::AgentFacts).

pub mod affected_agents;
pub mod history;
pub mod offer_kinds;
pub mod offered_revision;
pub mod order;
pub mod planner;
pub mod preview;
pub mod progress;
pub mod readiness;
mod steps;
#[cfg(test)]
mod tests;
mod verdict;
