//! Tests of the restart command: CMD.

use super::*;

/// The agent reports its status, and accepts configurations and restart commands.
const RESTARTABLE: u64 = 0x403;

fn told_to_restart(channel: Channel, capabilities: u64) -> SessionHarness {
    let mut harness = SessionHarness::new();
    harness.receive(channel, full(0).capable(capabilities));
    harness.session.enqueue(OneTimeMessage::Restart);
    harness
}

#[test]
fn restart_is_an_empty_command_that_follows_the_offers() {
    // CMD-01, CMD-02, AMB-07
    let mut harness = told_to_restart(socket(1), RESTARTABLE);
    harness.offer = offering("new");
    let [(_, offer), (_, command)] = &harness.pushes()[..] else { panic!("two messages") };
    assert_eq!((content_of(offer).as_deref(), offer.command), (Some("new"), None));
    assert_eq!(command.encode_to_vec(), [&[0x0a, 16][..], uid().as_bytes(), &[0x4a, 0]].concat());
    assert_eq!(harness.pushes(), []);
}

#[test]
fn polling_agent_gets_one_restart_even_if_it_repeats_its_message() {
    // CMD-04, AMB-07
    let mut harness = told_to_restart(Channel::Http, RESTARTABLE);
    harness.offer = offering("new");
    let replies = [1, 2, 2, 3].map(|number| harness.receive(Channel::Http, say(number).capable(RESTARTABLE)));
    let contents = replies.map(|reply| (reply.remote_config.is_some(), reply.command.is_some()));
    assert_eq!(contents, [(true, false), (false, true), (false, false), (false, false)]);
}

#[test]
fn agent_without_the_capability_gets_no_restart() {
    // CMD-03
    assert_eq!(told_to_restart(socket(1), 0x3).pushes(), []);
}
