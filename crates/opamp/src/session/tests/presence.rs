//! Connecting and disconnecting: A2S-07, CONN, HB, AMB-12, AMB-23.

use super::*;

#[test]
fn disconnect_message_is_processed_and_marks_the_agent_disconnected() {
    // A2S-07
    for channel in [socket(1), HTTP] {
        let mut harness = SessionHarness::known(channel);
        harness.later(5);
        let reply = harness.receive(channel, say(2).health("stopping").goodbye());
        assert!(is_acknowledgement(&reply));
        let since = harness.now.wall;
        assert_eq!(harness.session.presence().unwrap().end, Some((since, SessionEnd::Goodbye)));
        assert_eq!(harness.session.record().health.as_ref().unwrap().last_error, "stopping");
    }
}

#[test]
fn agent_disconnect_gets_only_an_acknowledgement() {
    let mut harness = SessionHarness::known(socket(1));
    harness.offer = offering("a");
    assert!(is_acknowledgement(&harness.receive(socket(1), say(9).goodbye())));
}

#[test]
fn closed_websocket_marks_its_agent_disconnected() {
    // CONN-04
    let mut harness = SessionHarness::known(socket(1));
    let _ = harness.closes(2);
    assert!(harness.is_connected(), "another socket");
    let _ = harness.closes(1);
    let since = harness.now.wall;
    assert_eq!(harness.session.presence().unwrap().end, Some((since, SessionEnd::SocketClosed)));
    assert_eq!(harness.effects.changed, Changed::Connection);
    let _ = harness.closes(1);
    assert_eq!(harness.effects.changed, Changed::Nothing, "once is enough");
}

#[test]
fn websocket_close_after_agent_disconnect_changes_nothing() {
    let mut harness = SessionHarness::known(socket(1));
    let _ = harness.receive(socket(1), say(2).goodbye());
    let _ = harness.closes(1);
    assert!(matches!(harness.session.presence().unwrap().end, Some((_, SessionEnd::Goodbye))));
    assert_eq!(harness.effects.changed, Changed::Nothing);
}

#[test]
fn retransmission_after_agent_disconnect_does_not_reconnect_the_agent() {
    // AMB-23: a disconnect message, a heartbeat with a repeated number, another disconnect message
    let mut harness = SessionHarness::known(HTTP);
    let _ = harness.receive(HTTP, say(2).capable(CAPABLE).goodbye());
    harness.later(1);
    for echo in
        [say(2).capable(CAPABLE), say(1).capable(CAPABLE), say(0), say(2).capable(CAPABLE).goodbye(), say(3).goodbye()]
    {
        assert!(is_acknowledgement(&harness.receive(HTTP, echo)), "every message has a reply");
        assert!(!harness.is_connected());
        assert_eq!(harness.effects.changed, Changed::Nothing);
    }
}

#[test]
fn new_message_after_agent_disconnect_starts_a_new_session() {
    // AMB-23
    for (case, seconds, channel, next) in [
        ("the sequence continues", 1, HTTP, say(3)),
        ("30 s later", 30, HTTP, say(1).capable(CAPABLE)),
        ("a poll 30 s later", 30, HTTP, say(0)),
        ("a new process reports itself", 1, HTTP, full(0)),
        ("over a new socket", 1, socket(2), say(1).capable(CAPABLE)),
    ] {
        let mut harness = SessionHarness::known(HTTP);
        let _ = harness.receive(HTTP, say(2).goodbye());
        harness.later(seconds);
        let _ = harness.receive(channel, next);
        assert!(harness.is_connected(), "{case}");
        assert_eq!(harness.effects.changed, Changed::Connection, "{case}");
    }
}

#[test]
fn reconnect_after_agent_disconnect_needs_no_full_report() {
    // DUP-01, STS-02
    let mut harness = SessionHarness::known(socket(1));
    let _ = harness.receive(socket(1), say(2).goodbye());
    let reply = harness.receive(socket(2), say(3).capable(CAPABLE));
    assert!(is_acknowledgement(&reply));
    assert_eq!(reply.capabilities, SERVER_CAPABILITIES);
    assert_eq!(harness.effects.ping, None);
}

#[test]
fn http_agent_is_disconnected_after_the_silence_limit_until_its_next_poll() {
    // CONN-07, AMB-12
    for (limit, session) in
        [(300, Session::new(uid(), None)), (90, Session::new(uid(), None).with_silence_limit(Duration::from_secs(90)))]
    {
        let mut harness = SessionHarness::with(session);
        let _ = harness.receive(HTTP, full(1));
        harness.later(10);
        let _ = harness.receive(HTTP, say(2));
        assert_eq!(harness.session.deadline(), Some(harness.now.instant + Duration::from_secs(limit)));
        harness.later(limit - 1);
        let _ = harness.expires();
        assert!(harness.is_connected(), "too early it does nothing");
        harness.later(1);
        let _ = harness.expires();
        assert!(matches!(harness.session.presence().unwrap().end, Some((_, SessionEnd::Silent))));
        assert_eq!((harness.effects.changed, harness.session.deadline()), (Changed::Connection, None));
        assert_eq!(harness.receive(HTTP, say(3)).flags, 0, "the record was kept");
        assert!(harness.is_connected());
    }
}

#[test]
fn silent_websocket_agent_without_heartbeats_stays_connected() {
    // HB-05, AMB-12
    let mut harness = SessionHarness::known(socket(1));
    harness.later(86_400);
    assert_eq!(harness.session.deadline(), None);
    let _ = harness.expires();
    assert!(harness.is_connected());
}

#[test]
fn agent_is_disconnected_after_three_missing_heartbeats() {
    // HB-03, HB-04, HB-05, AMB-12
    const BEATS: u64 = Capability::ReportsHeartbeat as u64;
    for (case, capabilities, interval, seconds) in [
        ("it has reported the interval", REPORTS_SETTINGS | BEATS, 10, Some(30)),
        ("it reports nothing, and may have forgotten", ACCEPTS_SETTINGS | BEATS, 10, Some(90)),
        ("it reports nothing, and is slow", ACCEPTS_SETTINGS | BEATS, 60, Some(180)),
        ("heartbeats are off", REPORTS_SETTINGS | BEATS, 0, None),
        ("it got no interval", CAPABLE | BEATS, 10, Some(300)),
        ("it promises none", CAPABLE, 10, None),
    ] {
        let mut harness = SessionHarness::new();
        harness.offer.connection_settings = Some(settings_with("new", capabilities, interval));
        let hash = settings_with("new", capabilities, interval).hash.as_bytes().to_vec();
        let _ = harness.receive(socket(1), full(1).capable(capabilities));
        let mut word = say(2).settings("", ConnectionSettingsStatuses::Applied);
        word.0.connection_settings_status.as_mut().unwrap().last_connection_settings_hash = hash.into();
        let _ =
            harness.receive(socket(1), if capabilities & REPORTS_SETTINGS == REPORTS_SETTINGS { word } else { say(2) });
        (3..6).for_each(|number| drop(harness.receive(socket(1), say(number))));
        let limit = seconds.map(|seconds| harness.now.instant + Duration::from_secs(seconds));
        assert_eq!(harness.session.deadline(), limit, "{case}");
        let Some(seconds) = seconds else { continue };
        harness.later(seconds);
        let _ = harness.expires();
        assert!(matches!(harness.session.presence().unwrap().end, Some((_, SessionEnd::Silent))), "{case}");
        let _ = harness.receive(socket(1), say(6));
        assert!(harness.is_connected(), "{case}: one heartbeat brings it back");
    }
}

#[test]
fn restored_session_is_not_seen_before_the_first_message() {
    let session = Session::new(uid(), Some(RestoredState::default()));
    assert_eq!(session.presence().map(|presence| presence.channel), None);
    assert_eq!(session.deadline(), None);
}
