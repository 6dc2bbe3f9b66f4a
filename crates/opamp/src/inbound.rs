//! Decodes payloads to messages with a known sender.

use std::{
    hash::{DefaultHasher, Hasher},
    net::SocketAddr,
};

use bytes::Bytes;
use prost::Message;

use super::{InstanceUid, messages::AgentToServer, text::truncate, violation::Violation};
use crate::cost;

/// Maximum length of a decoder error in bytes. The error names every message on the path to the fault and can get long.
const DETAIL_LIMIT: usize = 256;

/// Maximum length of a certificate request in bytes. One with an 8192-bit RSA key and a dozen names has 4 KiB.
pub const CERTIFICATE_REQUEST_LIMIT: usize = 16 << 10;

/// A message with a known sender.
///
/// Its byte fields are slices of the payload. Copy what you store; a slice keeps the whole payload in memory.
#[derive(Clone, Debug, PartialEq)]
pub struct Inbound {
    /// The agent that sent the message.
    pub uid: InstanceUid,
    /// The decoded message.
    pub message: AgentToServer,
    /// Digest of the received bytes.
    pub digest: PayloadDigest,
    /// The remote address of the connection, if known. It helps to distinguish agents that share an instance UID.
    pub remote: Option<SocketAddr>,
}

/// Identifies a payload, to detect retransmissions (AMB-03). 64 bits without a secret key are enough, because an agent
/// that creates a collision harms only itself.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct PayloadDigest(u64);

impl PayloadDigest {
    /// Returns the digest of `bytes`.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        let mut hasher = DefaultHasher::new();
        hasher.write(bytes);
        Self(hasher.finish())
    }
}

impl Inbound {
    /// Returns the unparsed certificate request (CSR-01, CSR-02). It is not part of the agent's state, so its absence has
    /// no meaning (CMP-10).
    pub fn certificate_request(&self) -> Result<Option<&[u8]>, Violation> {
        let request = self.message.connection_settings_request.as_ref();
        let Some(opamp) = request.and_then(|request| request.opamp.as_ref()) else { return Ok(None) };
        let csr = &opamp.certificate_request.as_ref().ok_or(Violation::CertificateRequestMissing)?.csr;
        let (length, limit) = (csr.len(), CERTIFICATE_REQUEST_LIMIT);
        if length > limit { Err(Violation::CertificateRequestTooLarge { length, limit }) } else { Ok(Some(csr)) }
    }

    /// Creates the heartbeat that an empty payload stands for. Use it only if a single agent has used the connection
    /// (AMB-17).
    #[must_use]
    pub fn empty_heartbeat(uid: InstanceUid) -> Self {
        let message =
            AgentToServer { instance_uid: Bytes::copy_from_slice(uid.as_bytes()), ..AgentToServer::default() };
        Self { uid, digest: PayloadDigest::of(&[]), message, remote: None }
    }
}

/// Decodes an `AgentToServer` and its sender.
///
/// An empty payload is a [`Violation::EmptyMessage`]. If the connection has exactly one agent, the caller uses
/// [`Inbound::empty_heartbeat`] instead (WS-05, AMB-17).
pub fn decode(payload: Bytes) -> Result<Inbound, Violation> {
    if payload.is_empty() {
        return Err(Violation::EmptyMessage);
    }
    cost::check(&payload)?;
    let digest = PayloadDigest::of(&payload);
    let message = AgentToServer::decode(payload)
        .map_err(|error| Violation::Undecodable { detail: truncate(&error.to_string(), DETAIL_LIMIT).into() })?;
    let uid = InstanceUid::from_wire(&message.instance_uid)
        .ok_or_else(|| Violation::UidLength { length: message.instance_uid.len() })?;
    Ok(Inbound { uid, message, digest, remote: None })
}
