//! Fuzz targets for messages and sessions. Each takes any bytes, and panics if it finds a bug. See `fuzz/README.md`.

#![allow(clippy::unwrap_used, clippy::missing_panics_doc, reason = "a fuzz target reports a bug with a panic")]

mod session;

use bytes::Bytes;
use prost::encoding::decode_varint;

pub use self::session::session;
use crate::{
    capabilities::CapabilitySet, frame::strip_header, heartbeat::Heartbeat, inbound::decode, messages::AgentToServer,
    reports, text::ERROR_LIMIT,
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

#[cfg(test)]
mod tests {
    use input_cost::run_corpus;

    use super::*;

    #[test]
    fn message_decoders_handle_the_mutated_corpus() {
        run_corpus("message", message);
    }

    #[test]
    fn session_handles_the_mutated_corpus() {
        run_corpus("session", session);
    }
}
