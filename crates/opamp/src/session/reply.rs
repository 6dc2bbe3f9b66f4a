//! The only module that creates `ServerToAgent` messages: replies, pushes and refusals, for WebSocket and HTTP.

use std::{io::IoSlice, iter, time::Duration};

use bytes::{Buf, Bytes};
use prost::Message;

use crate::{
    InstanceUid,
    messages::{
        AgentIdentification, RetryInfo, ServerCapabilities, ServerErrorResponse, ServerErrorResponseType,
        ServerToAgent, server_error_response::Details,
    },
    offers::{CertificateRequests, OfferKind, PerKind},
    violation::Violation,
};

/// Returns the server capabilities for one agent (S2A-06, S2A-08, S2A-09, CSR-12).
pub(super) fn server_capabilities(requests: CertificateRequests) -> u64 {
    let offers = OfferKind::ALL.into_iter().flat_map(|kind| kind.rules().announced_with).copied();
    let is_served = requests == CertificateRequests::Served;
    let requests = is_served.then_some(ServerCapabilities::AcceptsConnectionSettingsRequest);
    offers.chain(requests).fold(ServerCapabilities::AcceptsStatus as u64, |all, capability| all | capability as u64)
}

/// An encoded `ServerToAgent`. One part is for this agent, the other is shared by all agents that get the same. It does
/// not include the header: the WebSocket adds [`crate::frame::HEADER`].
#[derive(Clone)]
pub struct Outbound {
    /// The instance UID and everything else that is only for this agent.
    pub head: Bytes,
    /// Encoded fields that many agents share. Protobuf messages can be concatenated.
    pub tail: Vec<Bytes>,
}

impl Outbound {
    /// Returns the message that contains only the instance UID (S2A-01).
    #[must_use]
    pub fn acknowledgement(uid: InstanceUid) -> Self {
        Bytes::from([&[0x0a, 16], &uid.as_bytes()[..]].concat()).into()
    }

    /// Returns the size of the whole message in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        self.head.len() + self.tail.iter().map(Bytes::len).sum::<usize>()
    }

    /// Returns the parts of the message in their order.
    pub fn parts(&self) -> impl Iterator<Item = &[u8]> {
        iter::once(&self.head).chain(&self.tail).map(AsRef::as_ref)
    }

    /// Returns a copy of the whole message.
    #[must_use]
    pub fn to_vec(&self) -> Vec<u8> {
        self.parts().collect::<Vec<_>>().concat()
    }

    /// Returns whether the message contains only the instance UID, which takes 18 bytes (S2A-01).
    #[must_use]
    pub fn is_acknowledgement(&self) -> bool {
        self.head.starts_with(&[0x0a, 16]) && self.size() == 18
    }
}

impl From<Bytes> for Outbound {
    fn from(head: Bytes) -> Self {
        Self { head, tail: Vec::new() }
    }
}

/// Reads the message without copying the shared parts.
impl Buf for Outbound {
    fn remaining(&self) -> usize {
        self.size()
    }

    fn chunk(&self) -> &[u8] {
        self.parts().find(|part| !part.is_empty()).unwrap_or_default()
    }

    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let mut filled = 0;
        for (slice, part) in slices.iter_mut().zip(self.parts().filter(|part| !part.is_empty())) {
            *slice = IoSlice::new(part);
            filled += 1;
        }
        filled
    }

    fn advance(&mut self, mut count: usize) {
        for part in iter::once(&mut self.head).chain(&mut self.tail) {
            let taken = count.min(part.len());
            part.advance(taken);
            count -= taken;
        }
    }
}

impl std::fmt::Debug for Outbound {
    /// Omits the content, because it may come from a Secret.
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Outbound").field("size", &self.size()).finish_non_exhaustive()
    }
}

/// Why the server refuses a message or the request in it.
#[derive(Clone, Debug, PartialEq)]
pub enum MessageRefusal<'a> {
    /// The message violates a rule. The agent must not send it again (ERR-02, ERR-04).
    BadRequest(&'a Violation),
    /// The agent requested a certificate, now or earlier, and gets none (CSR-07). The session has processed the rest of
    /// the message (AMB-29).
    Certificate {
        /// A text for users, without secrets.
        reason: &'a str,
    },
    /// The server is unavailable. The agent may send the message again later (THR-01, THR-02, ERR-05).
    Unavailable {
        /// A text for users, without secrets.
        reason: &'a str,
        /// How long the agent must wait: at least 30 s, with jitter (AMB-44).
        retry_after: Option<Duration>,
    },
}

/// Creates the reply to a message that reached no session or whose request is refused. `uid` is `None` if the sender is
/// unknown (AMB-17).
#[must_use]
pub fn refuse(uid: Option<InstanceUid>, refusal: &MessageRefusal<'_>) -> Outbound {
    let (kind, error_message, details) = match refusal {
        MessageRefusal::BadRequest(violation) => (ServerErrorResponseType::BadRequest, violation.to_string(), None),
        MessageRefusal::Certificate { reason } => {
            let text = format!("the certificate request (CSR) was refused: {reason}");
            (ServerErrorResponseType::BadRequest, text, None)
        }
        MessageRefusal::Unavailable { reason, retry_after } => {
            let details = retry_after.map(|after| {
                let retry_after_nanoseconds = u64::try_from(after.as_nanos()).unwrap_or(u64::MAX);
                Details::RetryInfo(RetryInfo { retry_after_nanoseconds })
            });
            (ServerErrorResponseType::Unavailable, (*reason).into(), details)
        }
    };
    // An error has no other content beside it (S2A-05, AMB-06).
    let message = ServerToAgent {
        instance_uid: uid.map_or_else(Bytes::new, |uid| Bytes::copy_from_slice(uid.as_bytes())),
        error_response: Some(ServerErrorResponse { r#type: kind.into(), error_message, details }),
        ..ServerToAgent::default()
    };
    Bytes::from(message.encode_to_vec()).into()
}

/// Creates the reply to a message that reached no session, because another agent has its instance UID. The sender must
/// use the instance UID `to` from now on (DUP-03, S2A-04).
#[must_use]
pub fn assign_new_uid(uid: InstanceUid, to: InstanceUid) -> Outbound {
    let capabilities = server_capabilities(CertificateRequests::NotServed);
    ServerMessageFields { capabilities, new_uid: Some(to), ..ServerMessageFields::default() }.encode(uid)
}

/// What the last reply contained. A retransmission of the message gets the same again (AMB-03, RTY-02).
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LastReply {
    /// The specification defines two flags and seven capabilities of a server, so each set fits into a byte.
    pub(super) flags: u8,
    pub(super) capabilities: u8,
    pub(super) has_offer: PerKind<bool>,
    /// It answered a retransmission, so it may lack an offer that is due in the next reply.
    pub(super) is_repeated: bool,
    /// It was an error or an urgent one-time message, which excludes all other content.
    pub(super) is_exclusive: bool,
}

/// The content of a message besides the instance UID. The default is a plain acknowledgement (S2A-01).
#[derive(Debug, Default)]
pub(super) struct ServerMessageFields {
    pub(super) offers: PerKind<Option<Bytes>>,
    pub(super) flags: u64,
    pub(super) capabilities: u64,
    pub(super) new_uid: Option<InstanceUid>,
    /// Fields from the queue of one-time messages.
    pub(super) one_time: Option<Box<ServerToAgent>>,
}

impl ServerMessageFields {
    pub(super) fn encode(self, uid: InstanceUid) -> Outbound {
        let Self { offers, flags, capabilities, new_uid, one_time } = self;
        let message = ServerToAgent {
            instance_uid: Bytes::copy_from_slice(uid.as_bytes()),
            flags,
            capabilities,
            agent_identification: new_uid
                .map(|uid| AgentIdentification { new_instance_uid: Bytes::copy_from_slice(uid.as_bytes()) }),
            ..ServerToAgent::default()
        };
        let mut head = message.encode_to_vec();
        head.extend(one_time.as_ref().map(Message::encode_to_vec).unwrap_or_default());
        let tail = offers.0.into_iter().flatten().collect();
        let head = match one_time {
            Some(fields) => Bytes::from_owner(EncodedOneTimeMessage { head, _fields: fields }),
            None => head.into(),
        };
        Outbound { head, tail }
    }
}

/// Keeps the data of a one-time message until it is sent. The caller's limit for such data then also covers the
/// messages that wait for a slow reader.
struct EncodedOneTimeMessage {
    head: Vec<u8>,
    _fields: Box<ServerToAgent>,
}

impl AsRef<[u8]> for EncodedOneTimeMessage {
    fn as_ref(&self) -> &[u8] {
        &self.head
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::CustomMessage;

    const UID: [u8; 16] = [7; 16];

    fn uid() -> InstanceUid {
        InstanceUid::from_wire(&UID).unwrap()
    }

    #[test]
    fn plain_acknowledgement_contains_only_the_instance_uid() {
        // S2A-01: 0A 10 and 16 bytes
        let outbound = ServerMessageFields::default().encode(uid());
        assert_eq!(outbound.head, [&[0x0a, 0x10][..], &UID].concat());
        assert_eq!((outbound.tail, outbound.head.len()), (Vec::new(), 18));
    }

    #[test]
    fn error_reply_contains_only_the_error_and_names_the_violation() {
        // S2A-05, ERR-02, ERR-03, AMB-17
        let violation = Violation::UidLength { length: 15 };
        let message = ServerToAgent::decode(refuse(None, &MessageRefusal::BadRequest(&violation)).head).unwrap();
        let error_response = Some(ServerErrorResponse {
            r#type: 1,
            error_message: "instance_uid has 15 bytes, it must have exactly 16".into(),
            details: None,
        });
        assert_eq!(message, ServerToAgent { error_response, ..ServerToAgent::default() });
    }

    #[test]
    fn unavailable_error_contains_retry_delay_in_nanoseconds() {
        // ERR-05, THR-02
        let refusal = MessageRefusal::Unavailable { reason: "full", retry_after: Some(Duration::from_secs(30)) };
        let message = ServerToAgent::decode(refuse(Some(uid()), &refusal).head).unwrap();
        let error = message.error_response.unwrap();
        assert_eq!((error.r#type, error.error_message.as_str()), (2, "full"));
        assert_eq!(error.details, Some(Details::RetryInfo(RetryInfo { retry_after_nanoseconds: 30_000_000_000 })));
    }

    #[test]
    fn server_announces_exactly_the_supported_capabilities() {
        // S2A-06, S2A-08, S2A-09
        assert_eq!(server_capabilities(CertificateRequests::NotServed), 0x3f);
        assert_eq!(server_capabilities(CertificateRequests::Served), 0x7f, "CSR-12");
    }

    #[test]
    fn the_content_of_an_offer_is_never_shown() {
        let fields = ServerMessageFields {
            offers: PerKind::default().with(OfferKind::RemoteConfig, Some(Bytes::from_static(b"secret"))),
            ..ServerMessageFields::default()
        };
        assert_eq!(format!("{:?}", fields.encode(uid())), "Outbound { size: 24, .. }");
    }

    #[test]
    fn data_of_a_custom_message_is_released_only_with_the_encoded_message() {
        let data = Bytes::from(vec![1; 100]);
        let custom_message = Some(CustomMessage { data: data.clone(), ..CustomMessage::default() });
        let one_time = Some(Box::new(ServerToAgent { custom_message, ..ServerToAgent::default() }));
        let outbound = ServerMessageFields { one_time, ..ServerMessageFields::default() }.encode(uid());
        assert!(!data.is_unique());
        drop(outbound);
        assert!(data.is_unique());
    }
}
