//! Whether an agent is admitted, waits for approval, or is denied.

use std::{sync::Arc, time::Instant};

use opamp_operator_api::ObjectKey;
use opamp_operator_core::{
    agent_summary::{Acceptance, AccessDenial},
    fleets::FleetEntry,
};

use crate::{authentication::audit::AccessOutcome, bridge::pending_approvals::ApprovalTicket};

/// The admission of one agent.
#[derive(Default)]
pub struct Admission {
    state: State,
    /// Whether the agent's client has passed the access check since the last change in the cluster.
    is_access_checked: bool,
    /// The last audit line about the agent's current client.
    last_audited: Option<AuditedDecision>,
}

#[derive(Default)]
enum State {
    /// The agent's fleet admits it, or the agent has no fleet.
    #[default]
    Admitted,
    /// The agent's fleet requires an approval, which is still missing.
    Pending(Ticket),
    /// A user has denied or revoked the agent. What its fleet says has no effect.
    Denied(AccessDenial),
}

/// A user can only approve an agent that has an object. To get one, a pending agent needs an [`ApprovalTicket`].
enum Ticket {
    /// The agent has its object, or has disconnected.
    NotNeeded,
    /// The bridge is about to issue a ticket or to refuse it.
    Requested,
    /// The agent may get an object.
    Held(Arc<ApprovalTicket>),
    /// Too many other agents wait for approval, so the agent gets no object.
    Refused,
}

struct AuditedDecision {
    outcome: AccessOutcome,
    /// The last fleet that the agent had.
    fleet: Option<ObjectKey>,
}

/// How an access decision relates to the audit lines about the same client.
#[derive(Clone, Copy, Eq, PartialEq)]
pub enum AuditNovelty {
    First,
    Changed,
    Repeated,
}

impl State {
    fn in_fleet(acceptance: Acceptance) -> Self {
        if acceptance == Acceptance::Admitted { Self::Admitted } else { Self::Pending(Ticket::NotNeeded) }
    }
}

impl Admission {
    /// Returns what the agent's status shows.
    pub fn acceptance(&self) -> Acceptance {
        match self.state {
            State::Admitted => Acceptance::Admitted,
            State::Pending(_) => Acceptance::Pending,
            State::Denied(denial) => denial.acceptance(),
        }
    }

    pub fn is_admitted(&self) -> bool {
        matches!(self.state, State::Admitted)
    }

    pub fn is_pending(&self) -> bool {
        matches!(self.state, State::Pending(_))
    }

    pub fn denial(&self) -> Option<AccessDenial> {
        match self.state {
            State::Denied(denial) => Some(denial),
            State::Admitted | State::Pending(_) => None,
        }
    }

    pub fn deny(&mut self, denial: AccessDenial) {
        self.state = State::Denied(denial);
    }

    /// Ends a denial. What the agent's fleet says applies again.
    pub fn lift_denial(&mut self, in_fleet: Acceptance) {
        self.state = State::in_fleet(in_fleet);
    }

    /// Applies what the agent's fleet says, unless the agent is denied. Returns whether the admission has changed.
    pub fn follow_fleet(&mut self, in_fleet: Acceptance) -> bool {
        if self.denial().is_some() || self.acceptance() == in_fleet {
            return false;
        }
        self.state = State::in_fleet(in_fleet);
        true
    }

    /// Returns whether the agent is pending and its object does not show that yet.
    pub fn awaits_pending_object(&self) -> bool {
        matches!(self.state, State::Pending(Ticket::Requested | Ticket::Held(_) | Ticket::Refused))
    }

    pub fn is_ticket_requested(&self) -> bool {
        matches!(self.state, State::Pending(Ticket::Requested))
    }

    pub fn is_ticket_refused(&self) -> bool {
        matches!(self.state, State::Pending(Ticket::Refused))
    }

    pub fn holds_ticket_for(&self, namespace: &str) -> bool {
        matches!(&self.state, State::Pending(Ticket::Held(ticket)) if ticket.namespace == namespace)
    }

    pub fn request_ticket(&mut self) {
        self.set_ticket(Ticket::Requested);
    }

    pub fn hold_ticket(&mut self, ticket: Arc<ApprovalTicket>) {
        self.set_ticket(Ticket::Held(ticket));
    }

    pub fn refuse_ticket(&mut self) {
        self.set_ticket(Ticket::Refused);
    }

    /// Gives up the ticket, so that another agent can get one.
    pub fn return_ticket(&mut self) {
        self.set_ticket(Ticket::NotNeeded);
    }

    fn set_ticket(&mut self, next: Ticket) {
        if let State::Pending(ticket) = &mut self.state {
            *ticket = next;
        }
    }

    /// Returns why the agent must retry later, if it has no object that a user could approve.
    pub fn reason_to_retry(&self, now: Instant) -> Option<&'static str> {
        let State::Pending(ticket) = &self.state else { return None };
        match ticket {
            Ticket::Held(ticket) if ticket.is_overdue(now) => {
                Some("the agent needs approval, but its Agent object does not exist yet")
            }
            Ticket::Refused => Some("too many agents are waiting for approval"),
            Ticket::NotNeeded | Ticket::Requested | Ticket::Held(_) => None,
        }
    }

    pub fn is_access_checked(&self) -> bool {
        self.is_access_checked
    }

    pub fn pass_access_check(&mut self) {
        self.is_access_checked = true;
    }

    /// Makes the next message of the agent's client take the full access check.
    pub fn require_access_check(&mut self) {
        self.is_access_checked = false;
    }

    /// Remembers an access decision, and returns whether the audit log has it already.
    pub fn record_audit(&mut self, outcome: AccessOutcome, fleet: Option<&FleetEntry>) -> AuditNovelty {
        let key = |fleet: &FleetEntry| ObjectKey::new(&fleet.namespace, &fleet.name);
        let Some(last) = &mut self.last_audited else {
            self.last_audited = Some(AuditedDecision { outcome, fleet: fleet.map(key) });
            return AuditNovelty::First;
        };
        let mut novelty = AuditNovelty::Repeated;
        if last.outcome != outcome {
            last.outcome = outcome;
            novelty = AuditNovelty::Changed;
        }
        // An agent that loses its fleet keeps its access, so only another fleet is a new decision.
        if let Some(fleet) = fleet
            && !last.is_about(fleet)
        {
            last.fleet = Some(key(fleet));
            novelty = AuditNovelty::Changed;
        }
        novelty
    }

    /// Forgets the last audit line, because the agent has a new client.
    pub fn forget_audit(&mut self) {
        self.last_audited = None;
    }
}

impl AuditedDecision {
    fn is_about(&self, fleet: &FleetEntry) -> bool {
        self.fleet.as_ref().is_some_and(|key| key.namespace == fleet.namespace && key.name == fleet.name)
    }
}
