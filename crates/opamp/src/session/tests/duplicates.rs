//! Several agents with the same instance UID, and new instance UIDs: DUP, A2S-03, AMB-13, AMB-14, AMB-15, AMB-17.

use super::*;

/// Creates a harness with the agent on WebSocket 1 and another sender with the same instance UID on another channel.
fn contended(newcomer: Channel) -> SessionHarness {
    let mut harness = SessionHarness::known(socket(1));
    harness.offer = offering("a");
    let _ = harness.pushes();
    let reply = harness.receive(newcomer, full(1).named("clone"));
    assert!(is_acknowledgement(&reply), "at once, without offers");
    assert_eq!(reply.capabilities, SERVER_CAPABILITIES, "S2A-07");
    assert_eq!(harness.effects.ping, Some(ConnectionId::new(1)));
    assert_eq!(harness.effects.changed, Changed::Nothing);
    harness
}

fn host(harness: &SessionHarness) -> String {
    harness.session.record().description.as_ref().unwrap().get("host.name").unwrap().into()
}

#[test]
fn possible_duplicate_is_acknowledged_but_its_report_is_ignored() {
    // AMB-14, CONN-02
    let mut harness = contended(socket(2));
    assert!(is_acknowledgement(&harness.receive(socket(2), say(2).health("broken"))));
    assert_eq!((host(&harness).as_str(), harness.session.record().health.as_ref().unwrap().healthy), ("edge-1", true));
    assert!(is_acknowledgement(&harness.receive(socket(1), say(2))), "the first agent is undisturbed");
    assert_eq!(harness.session.deadline(), Some(harness.now.instant + Duration::from_secs(3)));
}

#[test]
fn duplicate_gets_a_new_uid_if_the_older_websocket_answers_the_ping() {
    // DUP-02, DUP-03, AMB-13, AMB-14
    let mut harness = contended(socket(2));
    let pushed = harness.pongs(1);
    let [(channel, message)] = &pushed[..] else { panic!("one push: {pushed:?}") };
    assert_eq!(*channel, socket(2));
    let new_uid = new_uid_in(message).unwrap();
    let given = Reidentified { channel: socket(2), to: new_uid, reason: ReidentificationReason::Duplicate };
    assert_eq!(harness.effects.reidentified, [given]);
    for number in 2..5 {
        let reply = harness.receive(socket(2), say(number).health("broken"));
        assert_eq!(new_uid_in(&reply), Some(new_uid));
        assert_eq!(content_of(&reply), None);
        assert_eq!(harness.effects.ping, None, "it is known by now");
    }
    assert_eq!(host(&harness), "edge-1");
    assert!(is_acknowledgement(&harness.receive(socket(1), say(2))));
    harness.session.confirm_new_uid(new_uid);
    let _ = harness.receive(socket(2), say(5));
    assert_eq!(harness.effects.ping, Some(ConnectionId::new(1)), "forgotten, so it is a pending candidate again");
}

#[test]
fn duplicate_check_ignores_pongs_from_other_connections() {
    let mut harness = contended(socket(2));
    assert_eq!(harness.pongs(2), []);
    assert_eq!(harness.pongs(7), []);
    assert!(is_acknowledgement(&harness.receive(socket(2), say(2))));
}

#[test]
fn new_connection_replaces_a_silent_websocket_and_sends_full_state() {
    // AMB-14, CONN-08
    let mut harness = contended(socket(2));
    harness.later(2);
    assert_eq!(harness.expires(), [], "too early");
    harness.later(1);
    let pushed = harness.expires();
    assert_eq!(pushed.iter().map(|(channel, message)| (*channel, message.flags)).collect::<Vec<_>>(), [(socket(2), 1)]);
    assert_eq!(harness.effects.dead_socket, Some(ConnectionId::new(1)));
    assert_eq!(harness.effects.changed, Changed::Connection);
    let reply = harness.receive(socket(2), full(2).named("edge-1b"));
    assert_eq!((reply.flags, content_of(&reply).as_deref()), (0, Some("a")), "once; then its offer");
    assert_eq!(host(&harness), "edge-1b");
    let _ = harness.closes(1);
    assert!(harness.is_connected(), "closing the dead socket changes nothing");
}

#[test]
fn new_connection_replaces_a_closed_websocket_at_once() {
    // AMB-14: a Close frame or a disconnect message
    let mut harness = contended(socket(2));
    assert_eq!(harness.closes(1).len(), 1);
    assert_eq!(harness.session.channel(), Some(socket(2)));
    assert_eq!(harness.effects.dead_socket, None, "it has closed already");

    let mut harness = contended(socket(2));
    assert!(is_acknowledgement(&harness.receive(socket(1), say(2).goodbye())));
    assert_eq!(
        harness.pushed.iter().map(|(channel, message)| (*channel, message.flags)).collect::<Vec<_>>(),
        [(socket(2), 1)]
    );
    assert!(harness.is_connected());
}

#[test]
fn duplicate_over_http_is_resolved_at_its_next_poll() {
    // AMB-14
    let mut harness = contended(HTTP);
    assert_eq!(harness.pongs(1), [], "nothing can be pushed");
    let first = new_uid_in(&harness.receive(HTTP, say(2))).unwrap();
    assert_eq!(new_uid_in(&harness.receive(HTTP, say(3))), Some(first));

    let mut harness = contended(HTTP);
    harness.later(3);
    assert_eq!(harness.expires(), []);
    assert_eq!(harness.effects.dead_socket, Some(ConnectionId::new(1)));
    assert_eq!(harness.receive(HTTP, say(2)).flags, FULL_STATE);
    let reply = harness.receive(HTTP, full(3));
    assert_eq!((reply.flags, content_of(&reply).as_deref()), (0, Some("a")));
}

#[test]
fn reconnect_after_disconnect_or_close_is_not_a_duplicate() {
    // AMB-14, AMB-15
    for end in ["goodbye", "close"] {
        let mut harness = SessionHarness::known(socket(1));
        if end == "close" {
            let _ = harness.closes(1);
        } else {
            let _ = harness.receive(socket(1), say(2).goodbye());
        }
        let _ = harness.receive(socket(2), full(0));
        assert_eq!((harness.effects.ping, harness.is_connected()), (None, true), "{end}");
    }
}

#[test]
fn repeated_uid_on_the_same_websocket_is_not_a_duplicate() {
    // AMB-15
    let mut harness = SessionHarness::known(socket(1));
    let _ = harness.receive(socket(1), full(1).named("clone"));
    assert_eq!((harness.effects.ping, harness.session.deadline()), (None, None));
}

#[test]
fn http_duplicate_is_accepted_after_the_older_websocket_closes() {
    // AMB-14: there are no duplicates after the older WebSocket has closed; the agent itself may poll from now on
    let mut harness = contended(HTTP);
    let _ = harness.pongs(1);
    assert!(new_uid_in(&harness.receive(HTTP, say(2))).is_some());
    let _ = harness.closes(1);
    assert_eq!(new_uid_in(&harness.receive(HTTP, say(3))), None);
    assert!(harness.is_connected());
}

#[test]
fn new_connection_does_not_get_cached_replies_of_the_previous_one() {
    let mut harness = SessionHarness::known(socket(1));
    assert_eq!(harness.receive(socket(1), say(9)).flags, FULL_STATE);
    let _ = harness.receive(socket(2), full(1));
    assert_eq!(harness.closes(1).len(), 1, "asked for full state");
    assert_eq!(harness.receive(socket(2), full(1)).flags, 0, "its last message once more");
}

#[test]
fn each_clone_gets_its_own_instance_uid() {
    // DUP-03: a virtual machine that was copied many times
    let mut harness = SessionHarness::known(socket(1));
    for number in 2..12 {
        let _ = harness.receive(socket(number), full(1));
    }
    let pushed = harness.pongs(1);
    let uids: std::collections::BTreeSet<_> = pushed.iter().filter_map(|(_, message)| new_uid_in(message)).collect();
    assert_eq!(uids.len(), 10);
}

#[test]
fn latest_of_several_duplicates_takes_over_and_the_others_are_checked() {
    let mut harness = contended(socket(2));
    harness.later(1);
    let _ = harness.receive(socket(3), full(1));
    harness.later(2);
    let pushed = harness.expires();
    assert_eq!(pushed.iter().map(|(channel, _)| *channel).collect::<Vec<_>>(), [socket(3)]);
    assert_eq!(harness.effects.ping, Some(ConnectionId::new(3)));
    assert_eq!(harness.session.deadline(), Some(harness.now.instant + Duration::from_secs(3)));
    let pushed = harness.pongs(3);
    assert_eq!(pushed.iter().map(|(channel, _)| *channel).collect::<Vec<_>>(), [socket(2)]);
    assert!(new_uid_in(&pushed[0].1).is_some());
}

#[test]
fn duplicate_check_ends_when_the_new_connection_closes() {
    for end in ["goodbye", "close"] {
        let mut harness = contended(socket(2));
        if end == "close" {
            assert_eq!(harness.closes(2), []);
        } else {
            assert!(is_acknowledgement(&harness.receive(socket(2), say(2).goodbye())));
        }
        assert_eq!(harness.session.deadline(), None, "{end}");
        assert_eq!(harness.pongs(1), [], "{end}");
        assert!(harness.is_connected(), "{end}");
    }
}

#[test]
fn session_remembers_at_most_16_possible_duplicates() {
    let mut harness = SessionHarness::known(socket(1));
    for number in 2..2000 {
        let _ = harness.receive(socket(number), full(1));
    }
    assert_eq!(harness.pongs(1).len(), 16);
}

#[test]
fn uid_request_gets_the_same_new_uid_until_the_agent_uses_it() {
    // A2S-03, AMB-13, RTY-03
    for channel in [socket(1), HTTP] {
        let mut harness = SessionHarness::new();
        let request = full(1).wanting_a_uid();
        let new_uid = new_uid_in(&harness.receive(channel, request.clone())).unwrap();
        let given = Reidentified { channel, to: new_uid, reason: ReidentificationReason::Requested };
        assert_eq!(harness.effects.reidentified, [given]);
        assert_eq!(
            harness.session.presence().map(|presence| presence.channel),
            None,
            "the record begins under the new uid"
        );
        assert_eq!(harness.session.record().description, None);
        assert_eq!(new_uid_in(&harness.receive(channel, request)), Some(new_uid), "a copy");
        assert_eq!(harness.effects.reidentified, [], "given once");
        assert_eq!(new_uid_in(&harness.receive(channel, say(2).wanting_a_uid())), Some(new_uid), "the next request");
        assert_eq!(new_uid_in(&harness.receive(channel, say(3))), Some(new_uid), "in flight under the old uid");
        harness.session.confirm_new_uid(new_uid);
        assert_eq!(new_uid_in(&harness.receive(channel, full(4))), None);
        assert!(harness.is_connected());
    }
}

#[test]
fn session_repeats_the_new_uid_for_ten_minutes() {
    // AMB-13
    let mut harness = SessionHarness::new();
    let new_uid = new_uid_in(&harness.receive(HTTP, full(1).wanting_a_uid()));
    harness.later(599);
    assert_eq!(new_uid_in(&harness.receive(HTTP, say(2))), new_uid);
    harness.later(600);
    assert_eq!(new_uid_in(&harness.receive(HTTP, say(3))), None);
}

#[test]
fn session_is_removable_without_connection_and_pending_new_uid() {
    let mut harness = SessionHarness::new();
    assert!(harness.session.is_removable(harness.now), "no agent has sent a message");
    let _ = harness.receive(HTTP, full(1).wanting_a_uid());
    assert!(!harness.session.is_removable(harness.now), "its new uid may have to be repeated");
    harness.later(600);
    assert!(harness.session.is_removable(harness.now));
    let _ = harness.receive(socket(1), full(1));
    assert!(!harness.session.is_removable(harness.now), "it is there");
    let _ = harness.closes(1);
    assert!(harness.session.is_removable(harness.now));
}

#[test]
fn agents_sharing_a_temporary_uid_get_unique_uids() {
    // A2S-03: unique
    let mut harness = SessionHarness::new();
    let mut uids = std::collections::BTreeSet::new();
    for number in 0..100 {
        let name = format!("edge-{number}");
        uids.insert(new_uid_in(&harness.receive(HTTP, full(1).named(&name).wanting_a_uid())).unwrap());
        uids.insert(new_uid_in(&harness.receive(socket(number), full(1).wanting_a_uid())).unwrap());
    }
    assert_eq!(uids.len(), 200);
}

#[test]
fn uid_request_from_a_known_agent_ends_the_old_session() {
    // A2S-03, AMB-13
    let mut harness = SessionHarness::known(socket(1));
    assert!(new_uid_in(&harness.receive(socket(1), say(2).wanting_a_uid())).is_some());
    assert!(matches!(harness.session.presence().unwrap().end, Some((_, SessionEnd::Reidentified))));
    assert_eq!(harness.effects.changed, Changed::Connection);
}

#[test]
fn each_connection_with_the_nil_uid_gets_a_new_uid() {
    // AMB-17
    let nil = InstanceUid::from_wire(&[0; 16]).unwrap();
    let mut harness = SessionHarness::with(Session::new(nil, None));
    harness.offer = offering("a");
    let mut message = full(1);
    message.0.instance_uid = Bytes::from_static(&[0; 16]);
    let mut uids = std::collections::BTreeSet::new();
    for number in 1..5 {
        let reply = harness.receive(socket(number), message.clone());
        uids.insert(new_uid_in(&reply).unwrap());
        assert_eq!((content_of(&reply), reply.flags, reply.capabilities), (None, 0, SERVER_CAPABILITIES));
    }
    assert_eq!((uids.len(), harness.session.presence().map(|presence| presence.channel)), (4, None));
}

/// Creates a harness with an agent that has polled every 30 s from host 1 through one TCP connection. The server then
/// offers it another configuration.
fn polling(polls: u64) -> SessionHarness {
    let mut harness = SessionHarness::new();
    harness.offer = offering("a");
    let _ = harness.receive_poll(1, 1, full(1).status("a", RemoteConfigStatuses::Applied));
    for number in 2..=polls {
        harness.later(30);
        assert!(is_acknowledgement(&harness.receive_poll(1, 1, say(number))));
    }
    harness.offer = offering("b");
    harness
}

#[test]
fn websocket_duplicate_of_a_polling_agent_gets_a_new_uid_and_no_offer() {
    // DUP-02, DUP-03, AMB-14; also if the other agent copies the sequence number
    for number in [0, 1, 11, 500] {
        let mut harness = polling(10);
        harness.later(1);
        assert!(is_acknowledgement(&harness.receive(socket(1), full(number).named("clone"))), "{number}");
        assert!(is_acknowledgement(&harness.receive(socket(1), say(number + 1).health("broken"))));
        assert_eq!((harness.pushes(), harness.effects.ping), (vec![], None));
        harness.later(29);
        assert_eq!(content_of(&harness.receive_poll(1, 1, say(11))).as_deref(), Some("b"), "the agent stays connected");
        let pushed = std::mem::take(&mut harness.pushed);
        let [(channel, answers)] = &pushed[..] else { panic!("{pushed:?}") };
        assert_eq!((*channel, content_of(answers)), (socket(1), None));
        let given = new_uid_in(answers).unwrap();
        assert_eq!(new_uid_in(&harness.receive(socket(1), say(2))), Some(given));
        assert_eq!(
            (host(&harness).as_str(), harness.session.record().health.as_ref().unwrap().healthy),
            ("edge-1", true)
        );
    }
}

#[test]
fn second_agent_polling_with_the_same_uid_gets_a_new_uid() {
    // DUP-02, DUP-03, AMB-14
    for (case, polls, number, (at, port)) in [
        ("from another host", 10, 0, (2, 2)),
        ("from the same host", 10, 0, (1, 2)),
        ("the sequence continues", 10, 500, (1, 2)),
        ("it copies the number, from another host", 10, 11, (2, 2)),
        ("both begin together", 1, 1, (1, 2)),
    ] {
        let mut harness = polling(polls);
        assert!(is_acknowledgement(&harness.receive_poll(at, port, full(number).named("clone"))), "{case}");
        harness.later(30);
        assert!(content_of(&harness.receive_poll(1, 1, say(polls + 1))).is_some(), "{case}: the agent stays connected");
        let reply = harness.receive_poll(at, port, say(number + 1));
        let given = new_uid_in(&reply).expect(case);
        assert_eq!(
            harness.effects.reidentified,
            [Reidentified { channel: HTTP, to: given, reason: ReidentificationReason::Duplicate }]
        );
        assert_eq!(new_uid_in(&harness.receive_poll(at, port, say(number + 2))), Some(given), "{case}");
        assert_eq!(new_uid_in(&harness.receive_poll(1, 1, say(polls + 2))), None, "{case}");
        assert_eq!(host(&harness), "edge-1", "{case}");
    }
}

#[test]
fn restarted_polling_agent_is_accepted_after_one_missed_poll() {
    // AMB-14, AMB-24
    let mut harness = polling(10);
    harness.later(5);
    assert!(is_acknowledgement(&harness.receive_poll(1, 2, full(0))));
    harness.later(28);
    assert_eq!(harness.expires(), []);
    harness.later(2);
    assert_eq!(harness.receive_poll(1, 2, say(1)).flags, FULL_STATE, "the session ignored its earlier reports");
    assert!(content_of(&harness.receive_poll(1, 2, full(2))).is_some());

    let mut harness = polling(10);
    let _ = harness.receive(socket(1), full(0));
    harness.later(33);
    let pushed = harness.expires();
    assert_eq!(pushed.iter().map(|(channel, message)| (*channel, message.flags)).collect::<Vec<_>>(), [(socket(1), 1)]);
    assert!(content_of(&harness.receive(socket(1), full(1))).is_some());

    let mut harness = polling(10);
    harness.later(34);
    assert!(content_of(&harness.receive(socket(1), full(0))).is_some(), "at once where no poll came in time");

    let mut harness = polling(10);
    let _ = harness.receive_poll(1, 1, say(11).goodbye());
    assert!(content_of(&harness.receive(socket(1), full(0))).is_some(), "at once after a goodbye");
}

#[test]
fn agent_with_a_long_poll_interval_keeps_its_uid() {
    // HTTP-04
    let mut harness = polling(2);
    harness.later(120);
    let _ = harness.receive_poll(1, 1, say(3));
    let _ = harness.receive(socket(1), full(0));
    harness.later(119);
    assert_eq!(harness.expires(), []);
    assert_eq!(new_uid_in(&harness.receive_poll(1, 1, say(4))), None);
    assert!(new_uid_in(&harness.pushed[0].1).is_some());
}

#[test]
fn message_gaps_and_address_changes_do_not_indicate_a_duplicate() {
    let mut harness = SessionHarness::new();
    let _ = harness.receive_poll(1, 1, full(1));
    for (number, host, port) in [(2, 2, 1), (4, 3, 2), (4, 1, 3), (9, 2, 4), (25, 1, 5)] {
        let _ = harness.receive_poll(host, port, say(number).health(&format!("fault {port}")));
        assert_eq!(harness.session.record().health.as_ref().unwrap().last_error, format!("fault {port}"));
    }
    assert_eq!(harness.session.deadline(), Some(harness.now.instant + SILENCE_LIMIT), "no candidate is pending");
}

#[test]
fn queued_new_uid_reaches_a_polling_agent_until_it_is_used() {
    // DUP-03, AMB-13
    let mut harness = SessionHarness::known(HTTP);
    harness.session.enqueue(OneTimeMessage::NewUid);
    assert_eq!(harness.pushes(), []);
    let new_uid = new_uid_in(&harness.receive(HTTP, say(2))).expect("a new instance UID");
    for number in [2, 3] {
        assert_eq!(new_uid_in(&harness.receive(HTTP, say(number))), Some(new_uid));
        assert!(!harness.is_connected());
    }
}

#[test]
fn push_sends_one_time_messages_in_order_and_no_offer_after_a_new_uid() {
    let mut harness = SessionHarness::known(socket(1));
    harness.offer = offering("a");
    harness.session.answer_certificate_request(CertificateAnswer::Refused("no".into()));
    harness.session.enqueue(OneTimeMessage::NewUid);
    let [(_, first), (_, second)] = &harness.pushes()[..] else { panic!("two messages") };
    assert!(error_in(first).is_some() && new_uid_in(second).is_some() && content_of(second).is_none());
}

#[test]
fn queued_new_uid_does_not_reach_the_next_connection() {
    let mut harness = SessionHarness::known(socket(1));
    harness.session.enqueue(OneTimeMessage::NewUid);
    harness.closes(1);
    assert_eq!(new_uid_in(&harness.receive(socket(2), say(2))), None);
}

#[test]
fn poll_without_a_number_does_not_take_over_an_agent_that_numbers_its_polls() {
    // AMB-02, AMB-14
    let mut harness = polling(10);
    assert!(is_acknowledgement(&harness.receive_poll(1, 2, say(0))));
    assert!(is_acknowledgement(&harness.receive_poll(1, 2, say(1_000_000))));
    assert_eq!(new_uid_in(&harness.receive_poll(1, 1, say(11))), None);
    assert!(new_uid_in(&harness.receive_poll(1, 2, say(1_000_001))).is_some());
}
