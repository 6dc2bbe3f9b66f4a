//! Custom capabilities and custom messages for the agent.

use super::*;
use crate::{messages::CustomMessage, session::custom::CustomMessageError};

fn support(harness: &mut SessionHarness, names: &[&str]) {
    harness.session.set_custom_capabilities(names.iter().copied());
}

/// Returns a session in which both sides support the capabilities `a` and `b`.
fn supporting(channel: Channel) -> SessionHarness {
    let mut harness = SessionHarness::known(channel);
    support(&mut harness, &["a", "b"]);
    assert_eq!(list_in(harness.receive(channel, say(2).custom(&["a", "b"]))).as_deref(), Some("a b"));
    harness
}

fn list_in(message: ServerToAgent) -> Option<String> {
    message.custom_capabilities.map(|list| list.capabilities.join(" "))
}

fn message(capability: &str, size: usize) -> CustomMessage {
    CustomMessage { capability: capability.into(), r#type: "pause".into(), data: vec![0xff; size].into() }
}

#[test]
fn websocket_gets_the_custom_capabilities_once_and_after_each_change() {
    // CUS-01, CUS-02, AMB-38
    let mut harness = supporting(socket(1));
    for (names, expected) in [(&["a", "b"][..], &[][..]), (&["b"], &["b"]), (&[], &[""]), (&[], &[])] {
        support(&mut harness, names);
        let lists: Vec<_> = harness.pushes().into_iter().filter_map(|(_, message)| list_in(message)).collect();
        assert_eq!(lists, expected, "{names:?}");
    }
    assert!(is_acknowledgement(&harness.receive(socket(1), say(3))));
}

#[test]
fn every_http_reply_contains_the_custom_capabilities_unless_there_are_none() {
    // CUS-01, AMB-38
    assert_eq!(list_in(supporting(HTTP).receive(HTTP, say(3))).as_deref(), Some("a b"));
    let mut harness = SessionHarness::known(HTTP);
    support(&mut harness, &[]);
    assert_eq!(list_in(harness.receive(HTTP, say(2))), None);
}

#[test]
fn custom_messages_arrive_once_and_in_order_on_both_transports() {
    // CUS-06, HTTP-02, RTY-02
    let messages = [message("a", 0), message("a", 0), message("b", 1 << 20)];
    let (mut pushed, mut polled) = (supporting(socket(1)), supporting(HTTP));
    for message in &messages {
        pushed.session.send_custom_message(message.clone()).unwrap();
        polled.session.send_custom_message(message.clone()).unwrap();
    }
    assert!(pushed.pushes().into_iter().filter_map(|(_, it)| it.custom_message).eq(messages.clone()));
    assert_eq!(pushed.pushes(), []);
    polled.offer = offering("new");
    assert_eq!(content_of(&polled.receive(HTTP, say(3))).as_deref(), Some("new"), "offers do not wait");
    let sizes = [3, 4, 5, 5, 6].map(|number| polled.receive(HTTP, say(number)).custom_message.map(|it| it.data.len()));
    assert_eq!(sizes, [Some(0), Some(0), Some(1 << 20), Some(1 << 20), None]);
}

#[test]
fn custom_message_requires_the_capability_on_both_sides() {
    // CUS-02, CUS-03
    let mut harness = supporting(HTTP);
    harness.session.send_custom_message(message("a", 1)).unwrap();
    assert_eq!(harness.receive(HTTP, say(3).custom(&["b", "b/v2"])).custom_message, None, "withdrawn while it waited");
    assert_eq!(harness.session.send_custom_message(message("a", 1)), Err(CustomMessageError::UnknownToAgent));
    assert_eq!(harness.session.send_custom_message(message("b/v2", 1)), Err(CustomMessageError::UnknownToServer));
}

#[test]
fn at_most_16_custom_messages_wait_until_the_agent_disconnects() {
    let mut harness = supporting(socket(1));
    (0..16).for_each(|size| harness.session.send_custom_message(message("a", size)).unwrap());
    assert_eq!(harness.session.send_custom_message(message("a", 1)), Err(CustomMessageError::QueueFull));
    let _ = harness.closes(1);
    assert_eq!(harness.session.send_custom_message(message("a", 1)), Err(CustomMessageError::AgentOffline));
    assert_eq!(harness.receive(socket(2), say(3)).custom_message, None);
}
