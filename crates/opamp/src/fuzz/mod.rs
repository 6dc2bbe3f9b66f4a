//! Fuzz targets for messages and sessions. Each takes any bytes, and panics if it finds a bug. See `fuzz/README.md`.

#![allow(clippy::unwrap_used, clippy::missing_panics_doc, reason = "a fuzz target reports a bug with a panic")]

mod session;

use std::time::Instant;

use bytes::Bytes;
use prost::{Message as _, encoding::decode_varint};

pub use self::session::session;
use crate::{
    InstanceUid,
    capabilities::CapabilitySet,
    client::{Action, AgentStatus, ClientSession, Event, ServerSettings},
    frame::strip_header,
    heartbeat::Heartbeat,
    inbound::decode,
    messages::AgentToServer,
    reports,
    text::ERROR_LIMIT,
};

/// Decodes a WebSocket message. The parsers of headers and heartbeats must agree with prost, and reports must fit into
/// a status.
pub fn message(input: &[u8]) {
    let mut payload = input;
    let has_header = decode_varint(&mut payload) == Ok(0);
    assert_eq!(strip_header(Bytes::copy_from_slice(input)).ok().as_deref(), has_header.then_some(payload));
    let decoded = decode(Bytes::copy_from_slice(payload));
    if let Some(heartbeat) = Heartbeat::read(payload) {
        let inbound = decoded.as_ref().unwrap();
        let AgentToServer { instance_uid, sequence_num, capabilities, .. } = inbound.message.clone();
        assert_eq!(inbound.message, AgentToServer { instance_uid, sequence_num, capabilities, ..Default::default() });
        let capabilities = (capabilities != 0).then(|| CapabilitySet::from_bits(capabilities));
        assert_eq!(heartbeat, Heartbeat { uid: inbound.uid, sequence_num, capabilities, digest: inbound.digest });
    }
    let Ok(inbound) = decoded else { return };
    let health = reports::health(&inbound.message.health.unwrap_or_default());
    assert!(health.last_error.len() <= ERROR_LIMIT && health.unhealthy_components.len() <= 10);
    let attributes = reports::attributes(&inbound.message.agent_description.unwrap_or_default());
    for map in [attributes.identifying.to_map(), attributes.non_identifying.to_map()] {
        assert!(map.len() <= 64 && map.values().all(|value| value.len() <= 256));
    }
}

/// Gives a client a message of its server. Whatever the client sends next must be valid for our server.
pub fn client(input: &[u8]) {
    let (now, settings) = (Instant::now(), ServerSettings::new("ws://server"));
    let status = AgentStatus { capabilities: CapabilitySet::from_bits(0xffff), ..AgentStatus::default() };
    let mut session = ClientSession::new(InstanceUid::NIL, status, settings, 0, now);
    for _ in 0..2 {
        while let Some(action) = session.poll_action(now) {
            if let Action::Send(message) = action {
                decode(message.encode_to_vec().into()).unwrap();
            }
        }
        session.receive(Bytes::copy_from_slice(input), now);
        while let Some(event) = session.poll_event(now) {
            if let Event::ConnectionSettings(offer) = event
                && let Ok(settings) = session.settings().with_offer(&offer.opamp.unwrap_or_default())
            {
                session.try_settings(settings, now);
            }
        }
        assert!(session.action_deadline().is_some());
    }
}

#[cfg(test)]
mod tests {
    use input_cost::run_corpus;

    use super::*;

    #[test]
    fn message_decoders_handle_the_mutated_corpus() {
        run_corpus("message", message);
    }

    #[test]
    fn client_handles_the_mutated_corpus() {
        run_corpus("client", client);
    }

    #[test]
    fn session_handles_the_mutated_corpus() {
        run_corpus("session", session);
    }
}
