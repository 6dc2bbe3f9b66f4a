//! Messages that an agent gets once. They wait in one queue, which a push or the next replies drain.

use std::collections::VecDeque;

use crate::InstanceUid;

/// A message that an agent gets once, without other content.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum OneTimeMessage {
    /// A new instance UID, because another agent has the same one (DUP-03, S2A-04). It ends the session.
    NewUid,
    /// This new instance UID, because a user has requested it (AMB-13). It ends the session.
    Reidentify(InstanceUid),
    /// The refusal of a certificate request, with a reason for users that contains no secrets (CSR-07, AMB-29).
    CertificateRefusal(String),
}

/// The one-time messages of one agent.
#[derive(Debug, Default)]
pub(super) struct OneTimeQueue {
    pub(super) waiting: VecDeque<OneTimeMessage>,
    /// The message in the last reply. A retransmission gets it again (RTY-02).
    pub(super) last_reply: Option<OneTimeMessage>,
}

/// The caller's decision about a certificate request.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum CertificateAnswer {
    /// A later offer will contain the certificate, unless a refusal follows (AMB-29).
    Pending,
    /// The current offer contains the certificate. The session repeats it unless the agent reports its hash (CSR-08).
    Offered,
    /// The agent gets no certificate, for this reason.
    Refused(String),
}
