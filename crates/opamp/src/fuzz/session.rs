//! The fuzz target for sequences of messages and other events.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use jiff::Timestamp;
use prost::Message as _;

use crate::{
    InstanceUid,
    inbound::{Inbound, decode},
    messages::{
        AgentCapabilities as Capability, AgentRemoteConfig, ConnectionSettingsOffers, CustomMessage, ServerToAgent,
    },
    offers::{CertificateRequests, EncodedOffer, Offer, OfferHash},
    session::{CertificateAnswer, Channel, ConnectionId, Effects, OneTimeMessage, Session},
    time::Now,
};

const UID: [u8; 16] = [0x0b; 16];

/// Passes events to one session, and checks the rules of the specification after each.
///
/// An event has two bytes: its kind and sender, and an argument. The argument of a message is the length of the protobuf
/// fields that follow.
pub fn session(mut input: &[u8]) {
    let mut session = Session::new(InstanceUid::from_wire(&UID).unwrap(), None);
    let (mut offer, mut now) = (Offer::default(), Now { instant: Instant::now(), wall: Timestamp::UNIX_EPOCH });
    while let Some(&[event, argument]) = input.split_off(..2) {
        let (kind, sender) = (event >> 4, event % 4);
        match kind {
            1 => offer = numbered_offer(argument),
            2 => session.reoffer(),
            3 => session.enqueue(numbered_message(argument)),
            4 => session.answer_certificate_request(CertificateAnswer::Refused("refused".into())),
            _ => {}
        }
        let effects = match kind {
            1..=4 => session.push(&offer, now),
            5 => session.pong(ConnectionId::new(sender.into())),
            6 => session.socket_closed(ConnectionId::new(sender.into()), now),
            7 => session.disconnect(now),
            8 => {
                let time = Duration::from_secs(argument.into());
                now = Now { instant: now.instant + time, wall: now.wall + time };
                session.expire(now)
            }
            _ => {
                receive(&mut session, input.split_off(..usize::from(argument)).unwrap_or_default(), sender, &offer, now)
            }
        };
        let is_reply = !(1..=8).contains(&kind);
        assert!(is_reply || effects.send.iter().all(|(to, _)| *to != Channel::Http), "HTTP-02: no push over HTTP");
        check_messages(effects, &session);
    }
}

fn numbered_message(number: u8) -> OneTimeMessage {
    match number % 3 {
        0 => OneTimeMessage::NewUid,
        1 => OneTimeMessage::Restart,
        _ => OneTimeMessage::Custom(CustomMessage::default()),
    }
}

/// Returns an offer whose hashes repeat one byte, so that an input can report them.
fn numbered_offer(number: u8) -> Offer {
    let hash = Bytes::from(vec![number; 32]);
    let encode = |message: ServerToAgent, heartbeat| {
        let (hash, encoded) = (OfferHash::from_digest([number; 32]), message.encode_to_vec().into());
        Some(Arc::new(EncodedOffer { hash, encoded, heartbeat }))
    };
    let remote_config = Some(AgentRemoteConfig { config: None, config_hash: hash.clone() });
    let connection_settings = Some(ConnectionSettingsOffers { hash, ..Default::default() });
    let heartbeat = Some(Duration::from_secs(number.into()));
    let mut offer = Offer { certificate_requests: CertificateRequests::Served, ..Offer::default() };
    offer.remote_config = encode(ServerToAgent { remote_config, ..Default::default() }, None);
    offer.connection_settings = encode(ServerToAgent { connection_settings, ..Default::default() }, heartbeat);
    offer
}

/// Receives a message. The senders 0 and 1 have WebSockets, and the others poll.
fn receive(session: &mut Session, fields: &[u8], sender: u8, offer: &Offer, now: Now) -> Effects {
    let decoded = decode([&[0x0a, 16], &UID[..], fields].concat().into());
    let Some(inbound) = decoded.ok().filter(|inbound| inbound.uid == session.uid()) else { return Effects::default() };
    let channel = if sender < 2 { Channel::WebSocket(ConnectionId::new(sender.into())) } else { Channel::Http };
    let before = session.record().clone();
    let processed = session.receive(Inbound { remote: Some(([10, 0, 0, sender], 1).into()), ..inbound }, channel, now);
    assert!(processed.is_from_agent() || *session.record() == before, "AMB-14: other senders change nothing");
    let effects = session.answer(processed, offer, now);
    assert_eq!(effects.send.iter().filter(|(to, _)| *to == channel).count(), 1, "STS-05: one reply");
    effects
}

fn check_messages(effects: Effects, session: &Session) {
    for (channel, outbound) in effects.send {
        let message = ServerToAgent::decode(outbound).unwrap();
        assert_eq!(*message.instance_uid, UID, "S2A-03");
        let has_offer = message.remote_config.is_some() || message.connection_settings.is_some();
        assert!(!has_offer || session.channel() == Some(channel), "AMB-14: only the agent gets offers");
        let accepts_config = session.record().capabilities.has(Capability::AcceptsRemoteConfig);
        assert!(message.remote_config.is_none() || accepts_config, "CFG-02");
        if let ServerToAgent { instance_uid, error_response: error_response @ Some(_), .. } = message.clone() {
            assert_eq!(message, ServerToAgent { instance_uid, error_response, ..Default::default() }, "S2A-05");
        }
    }
}
