//! When connection settings are offered: CON, AMB-24, AMB-25, AMB-32.

use ConnectionSettingsStatuses::{Applied, Applying, Failed, Unset};

use super::*;
use crate::offers::{FailedOffer, OfferState};

fn offered(harness: &mut SessionHarness, channel: Channel, say: MessageBuilder) -> Option<String> {
    host_in(&harness.receive(channel, say))
}

/// Creates a harness with an agent that has these capabilities and has reported in full with sequence number 1. The
/// server offers it settings with this host.
fn member(channel: Channel, capabilities: u64, host: &str) -> SessionHarness {
    let mut harness = SessionHarness::new();
    let _ = harness.receive(channel, full(1).capable(capabilities));
    harness.offer = offering_settings(host);
    harness
}

fn returning(remembered: RestoredState) -> SessionHarness {
    let mut harness = SessionHarness::with(Session::new(uid(), Some(remembered)));
    harness.offer = offering_settings("new");
    harness
}

#[test]
fn offers_connection_settings_only_to_agents_that_accept_them() {
    // CON-02, CON-04: other agents drop the offer or log an error
    for (capabilities, expected) in [
        (0x1, None),
        (CAPABLE, None),
        (!0x3e0, None), // the bits of all five sections
        (0x101, Some("new")),
        (ACCEPTS_SETTINGS, Some("new")),
        (REPORTS_SETTINGS, Some("new")),
    ] {
        for channel in [socket(1), HTTP] {
            let mut harness = SessionHarness::new();
            harness.offer = offering_settings("new");
            let reply = harness.receive(channel, full(1).capable(capabilities));
            assert_eq!(host_in(&reply).as_deref(), expected, "{capabilities:#x}");
            assert_eq!(
                host_in(&harness.receive(channel, full(2).capable(ACCEPTS_SETTINGS))).is_none(),
                expected.is_some()
            );
        }
    }
}

#[test]
fn an_equal_hash_is_never_offered_whatever_the_status() {
    // CON-06
    for status in [Unset, Applied, Applying, Failed] {
        for channel in [socket(1), HTTP] {
            let mut harness = member(channel, REPORTS_SETTINGS, "new");
            for number in 2..22 {
                assert_eq!(offered(&mut harness, channel, say(number).settings("new", status)), None, "{status:?}");
                assert_eq!(harness.pushes(), [], "{status:?}");
                harness.later(30);
            }
        }
    }
}

#[test]
fn every_reported_status_with_another_hash_is_answered_with_the_offer() {
    // CON-06
    let mut harness = member(HTTP, REPORTS_SETTINGS, "new");
    for (number, echo) in [(2, ""), (3, "old"), (4, "other")] {
        let reply = offered(&mut harness, HTTP, say(number).settings(echo, Applied));
        assert_eq!(reply.as_deref(), Some("new"), "{echo:?}");
    }
}

#[test]
fn missing_connection_settings_status_repeats_the_offer_with_growing_delays() {
    // CON-06, AMB-24: the agent has reported its settings, or is able to
    for (case, first) in [("it named others", full(1).settings("old", Applied)), ("it named none", full(1))] {
        let mut harness = SessionHarness::new();
        harness.offer = offering_settings("new");
        assert!(offered(&mut harness, HTTP, first.capable(REPORTS_SETTINGS)).is_some());
        let mut offers = Vec::new();
        for poll in 1..120_u64 {
            harness.later(30);
            if offered(&mut harness, HTTP, say(poll + 1)).is_some() {
                offers.push(poll * 30);
            }
        }
        assert_eq!(offers, [30, 90, 210, 450, 930], "{case}: seconds");
    }
}

#[test]
fn agent_without_settings_status_gets_each_hash_once() {
    // AMB-25: no new offer because the agent reconnects, which is how it applies new settings
    for (case, number_after) in [("a new process", 0), ("the sequence continues", 4)] {
        for channels in [[socket(1), socket(2)], [HTTP, HTTP], [socket(1), HTTP]] {
            let mut harness = member(channels[0], ACCEPTS_SETTINGS, "new");
            assert_eq!(offered(&mut harness, channels[0], say(2)).as_deref(), Some("new"));
            assert_eq!(offered(&mut harness, channels[0], say(3)), None, "its next message confirms them");
            let _ = harness.closes(1);
            for number in number_after..number_after + 20 {
                harness.later(600);
                let message = full(number).capable(ACCEPTS_SETTINGS);
                assert_eq!(offered(&mut harness, channels[1], message), None, "{case}, {channels:?}");
                assert_eq!(harness.pushes(), []);
            }
            harness.offer = offering_settings("newer");
            let reply = offered(&mut harness, channels[1], say(number_after + 20));
            assert_eq!(reply.as_deref(), Some("newer"), "on change");
        }
    }
}

#[test]
fn http_restart_after_an_offer_does_not_repeat_connection_settings() {
    let mut harness = member(HTTP, ACCEPTS_SETTINGS, "new");
    assert!(offered(&mut harness, HTTP, say(2)).is_some());
    assert_eq!(offered(&mut harness, HTTP, full(0).capable(ACCEPTS_SETTINGS)), None);
    assert_eq!(offered(&mut harness, HTTP, say(1)), None);
}

#[test]
fn settings_offer_lost_with_its_websocket_is_sent_at_most_three_times() {
    // The WebSocket closes without another message. Clients that apply settings in this way must not end up in a loop.
    let mut harness = member(socket(1), ACCEPTS_SETTINGS, "new");
    let mut offers = harness.pushes().len();
    for number in 2..12 {
        let _ = harness.closes(number - 1);
        offers += usize::from(offered(&mut harness, socket(number), say(number).capable(ACCEPTS_SETTINGS)).is_some());
    }
    assert_eq!(offers, 3);
}

#[test]
fn agent_disconnect_confirms_delivery_of_connection_settings() {
    let mut harness = member(socket(1), ACCEPTS_SETTINGS, "new");
    assert_eq!(harness.pushes().len(), 1);
    assert_eq!(harness.session.delivered(OfferKind::ConnectionSettings), None, "not confirmed yet");
    let _ = harness.receive(socket(1), say(2).goodbye());
    assert_eq!(harness.session.delivered(OfferKind::ConnectionSettings), Some(settings("new").hash));
    assert_eq!(offered(&mut harness, socket(2), full(0).capable(ACCEPTS_SETTINGS)), None);
}

#[test]
fn agent_repeating_an_old_settings_status_on_restart_gets_three_offers() {
    // CON-06 within a session; across sessions with delays, because the agent reconnects after each offer
    let mut harness = member(HTTP, REPORTS_SETTINGS, "new");
    let mut offers = 0;
    for _ in 0..100 {
        for message in [full(0).capable(REPORTS_SETTINGS).settings("", Unset), say(1)] {
            offers += usize::from(offered(&mut harness, HTTP, message).is_some());
        }
        harness.later(1);
    }
    assert_eq!(offers, 3);
}

#[test]
fn a_copy_is_offered_again_what_its_lost_reply_offered() {
    // RTY-02: also to an agent that reports no status
    for capabilities in [ACCEPTS_SETTINGS, REPORTS_SETTINGS] {
        let mut harness = member(HTTP, capabilities, "new");
        for _ in 0..3 {
            assert_eq!(offered(&mut harness, HTTP, say(2)).as_deref(), Some("new"));
        }
        assert_eq!(offered(&mut harness, HTTP, say(3)), None);
        assert_eq!(offered(&mut harness, HTTP, say(3)), None, "that one was answered without");
    }
}

#[test]
fn change_is_pushed_once_over_websocket_and_waits_for_the_next_http_poll() {
    // S2A-01, WS-06, HTTP-02
    let mut harness = member(socket(1), REPORTS_SETTINGS, "new");
    let pushed = harness.pushes();
    assert_eq!(pushed.iter().map(|(_, message)| host_in(message)).collect::<Vec<_>>(), [Some("new".into())]);
    harness.later(3600);
    assert_eq!(harness.pushes(), [], "an unrelated wake-up repeats nothing");

    let mut harness = member(HTTP, REPORTS_SETTINGS, "new");
    for host in ["a", "b", "c"] {
        harness.offer = offering_settings(host);
        assert_eq!(harness.pushes(), []);
    }
    assert_eq!(offered(&mut harness, HTTP, say(2)).as_deref(), Some("c"), "only the last");
}

#[test]
fn push_contains_connection_settings_and_shares_remote_config_bytes() {
    let mut harness = member(socket(1), ACCEPTS_SETTINGS, "new");
    harness.offer.remote_config = offering("config").remote_config;
    let effects = harness.session.push(&harness.offer, harness.now);
    let [(_, outbound)] = &effects.send[..] else { panic!("one push") };
    let message = harness.decoded(outbound);
    assert_eq!((content_of(&message).as_deref(), host_in(&message).as_deref()), (Some("config"), Some("new")));
    let encoded = &harness.offer.remote_config.as_ref().unwrap().encoded;
    assert_eq!(outbound.tail[0].as_ptr(), encoded.as_ptr());
}

#[test]
fn failed_connection_settings_are_reoffered_only_on_change_or_request() {
    // CON-07, CON-11: the agent rolls back to its old settings and reports that
    for channel in [socket(1), HTTP] {
        let mut harness = member(channel, REPORTS_SETTINGS, "bad");
        let _ = harness.pushes();
        assert_eq!(offered(&mut harness, channel, say(2).settings("bad", Failed)), None);
        assert_eq!(harness.effects.changed, Changed::Failure);
        assert_eq!(offered(&mut harness, channel, say(3).settings("old", Applied)), None, "it went back");
        let failed = harness.session.record().offers[OfferKind::ConnectionSettings].failed.clone().unwrap();
        assert_eq!((failed.hash, failed.error.as_str()), (settings_hash("bad"), "no route to host"));
        assert_eq!(offered(&mut harness, channel, full(4).capable(REPORTS_SETTINGS).settings("", Unset)), None);

        harness.session.reoffer();
        let pushed = harness.pushes();
        let reply = offered(&mut harness, channel, say(5));
        assert_eq!(pushed.len() + usize::from(reply.is_some()), 1, "once more");
        assert_eq!(offered(&mut harness, channel, say(6).settings("bad", Failed)), None, "it failed again");
        assert_eq!(harness.pushes(), []);

        harness.offer = offering_settings("better");
        let pushed = harness.pushes();
        let reply = offered(&mut harness, channel, say(7));
        assert_eq!(pushed.len() + usize::from(reply.is_some()), 1, "a new hash");
        let _ = harness.receive(channel, say(8).settings("better", Applied));
        assert!(
            harness.session.record().offers[OfferKind::ConnectionSettings].failed.is_some(),
            "only APPLIED of that hash clears it"
        );
        harness.offer = offering_settings("bad");
        let _ = harness.receive(channel, say(9).settings("bad", Applied));
        assert_eq!(harness.session.record().offers[OfferKind::ConnectionSettings].failed, None);
    }
}

#[test]
fn rollback_after_receiving_connection_settings_counts_as_failure() {
    // CON-11: the FAILED report of the agent is lost
    for channel in [socket(1), HTTP] {
        let mut harness = member(channel, REPORTS_SETTINGS, "bad");
        let pushed = harness.pushes().len();
        assert_eq!(pushed + usize::from(offered(&mut harness, channel, say(2)).is_some()), 1);
        assert_eq!(offered(&mut harness, channel, say(3).settings("bad", Applying)), None);
        for number in 4..200 {
            assert_eq!(offered(&mut harness, channel, say(number).settings("old", Applied)), None);
            harness.later(60);
        }
        let failed = harness.session.record().offers[OfferKind::ConnectionSettings].failed.clone().unwrap();
        assert_eq!(failed.hash, settings_hash("bad"));
        assert!(failed.error.ends_with(" without reporting an error"), "{}", failed.error);
    }
}

#[test]
fn connection_settings_status_keeps_truncated_error_and_start_time() {
    // CON-07
    let mut harness = SessionHarness::known(HTTP);
    assert_eq!(harness.session.record().offers[OfferKind::ConnectionSettings].report, None, "unknown");
    for (number, status, state, changed) in [
        (2, 0, OfferState::Unset, Changed::Configuration),
        (3, 2, OfferState::Applying, Changed::Configuration),
        (4, 1, OfferState::Applied, Changed::Configuration),
        (5, 3, OfferState::Failed, Changed::Failure),
        (6, 9, OfferState::Unknown(9), Changed::Configuration),
    ] {
        harness.later(10);
        let mut message = say(number);
        message.0.connection_settings_status = Some(ConnectionSettingsStatus {
            last_connection_settings_hash: vec![7; 100].into(),
            status,
            error_message: "x".repeat(10_000),
        });
        let _ = harness.receive(HTTP, message);
        assert_eq!(harness.effects.changed, changed, "{state:?}");
        let report = harness.session.record().offers[OfferKind::ConnectionSettings].report.clone().unwrap();
        assert_eq!((report.state, report.since), (state, harness.now.wall));
        assert_eq!((report.hash.len(), report.error.len()), (64, 1_000));
    }
    let _ = harness.receive(HTTP, say(7).settings("a", Applied));
    let since = harness.now.wall;
    harness.later(10);
    let _ = harness.receive(HTTP, say(8).settings("a", Applied));
    assert_eq!(harness.session.record().offers[OfferKind::ConnectionSettings].report.as_ref().unwrap().since, since);
    assert_eq!(harness.effects.changed, Changed::Nothing, "a repeated status");
}

#[test]
fn restored_state_prevents_repeated_connection_settings_offers() {
    // CON-06
    let reported = |host| RestoredState {
        reported: only(OfferKind::ConnectionSettings, settings_hash(host)),
        ..RestoredState::default()
    };
    let offered_before = |host| RestoredState {
        delivered: only(OfferKind::ConnectionSettings, settings(host).hash),
        ..RestoredState::default()
    };
    let failed = |host| RestoredState {
        failed: only(
            OfferKind::ConnectionSettings,
            FailedOffer { hash: settings_hash(host), error: String::new(), at: Timestamp::UNIX_EPOCH },
        ),
        ..RestoredState::default()
    };
    for (case, remembered, capabilities, expected) in [
        ("it reported them", reported("new"), REPORTS_SETTINGS, None),
        ("it reported others", reported("old"), REPORTS_SETTINGS, Some("new")),
        ("it was offered them and reports nothing", offered_before("new"), ACCEPTS_SETTINGS, None),
        ("it was offered others", offered_before("old"), ACCEPTS_SETTINGS, Some("new")),
        ("it would have reported them", offered_before("new"), REPORTS_SETTINGS, Some("new")),
        ("they failed", failed("new"), REPORTS_SETTINGS, None),
        ("others failed", failed("old"), REPORTS_SETTINGS, Some("new")),
        ("nothing", RestoredState::default(), ACCEPTS_SETTINGS, Some("new")),
    ] {
        let reply = offered(&mut returning(remembered), socket(1), say(6).capable(capabilities));
        assert_eq!(reply.as_deref(), expected, "{case}");
    }
    let mut harness = returning(reported("new"));
    let reply = offered(&mut harness, socket(1), full(0).capable(REPORTS_SETTINGS).settings("old", Applied));
    assert_eq!(reply.as_deref(), Some("new"), "its own report is newer");
}

#[test]
fn reported_connection_settings_override_state_restored_later() {
    let failed = FailedOffer { hash: settings_hash("new"), error: "no".into(), at: Timestamp::UNIX_EPOCH };
    for (case, status, host, expected) in
        [("it went back", Applied, "old", 1), ("it works now", Applied, "new", 0), ("it failed", Failed, "new", 1)]
    {
        let mut harness = SessionHarness::new();
        harness.later(10);
        let _ = harness.receive(socket(1), full(1).capable(REPORTS_SETTINGS).settings(host, status));
        harness.session.restore(RestoredState {
            failed: only(OfferKind::ConnectionSettings, failed.clone()),
            reported: only(OfferKind::ConnectionSettings, settings_hash("other")),
            ..RestoredState::default()
        });
        harness.offer = offering_settings("new");
        assert_eq!(harness.pushes(), [], "{case}");
        let kept = harness.session.record().offers[OfferKind::ConnectionSettings].failed.as_ref();
        assert_eq!(kept.iter().filter(|kept| kept.at == failed.at).count(), expected, "{case}");
    }
}

#[test]
fn new_message_confirms_delivery_of_connection_settings() {
    let mut harness = member(HTTP, ACCEPTS_SETTINGS, "new");
    assert_eq!(harness.session.delivered(OfferKind::ConnectionSettings), None);
    let _ = harness.receive(HTTP, say(2));
    let _ = harness.receive(HTTP, say(2));
    assert_eq!(harness.session.delivered(OfferKind::ConnectionSettings), None, "a copy: the reply was lost");
    let _ = harness.receive(HTTP, say(3));
    assert_eq!(harness.effects.changed, Changed::Configuration);
    assert_eq!(harness.session.delivered(OfferKind::ConnectionSettings), Some(settings("new").hash));
    let _ = harness.receive(HTTP, say(4));
    assert_eq!(harness.effects.changed, Changed::Nothing);
    let _ = harness.receive(HTTP, say(5).capable(REPORTS_SETTINGS));
    assert_eq!(harness.session.delivered(OfferKind::ConnectionSettings), None, "its own report decides");
}

#[test]
fn sends_no_connection_settings_if_none_are_configured() {
    // AMB-25
    let mut harness = SessionHarness::known(socket(1));
    for (number, echo) in [(2, ""), (3, "old")] {
        let message = say(number).capable(REPORTS_SETTINGS).settings(echo, Applied);
        assert_eq!(offered(&mut harness, socket(1), message), None);
    }
    assert_eq!(harness.pushes(), []);
}

#[test]
fn requests_full_state_if_a_previously_reported_settings_status_is_missing() {
    // CMP-11: the message would be complete without the status of the settings
    let first = || full(6).capable(REPORTS_SETTINGS);
    let remembered = || RestoredState {
        reported: only(OfferKind::ConnectionSettings, settings_hash("new")),
        ..RestoredState::default()
    };
    for (case, remembered, message, flags) in [
        ("it leaves it out", remembered(), first(), FULL_STATE),
        ("it reports it", remembered(), first().settings("new", Applied), 0),
        ("it never did", RestoredState::default(), first(), 0),
    ] {
        let mut harness = SessionHarness::with(Session::new(uid(), Some(remembered)));
        assert_eq!(harness.receive(socket(1), message).flags, flags, "{case}");
        let _ = harness.receive(socket(1), full(7).capable(REPORTS_SETTINGS));
        harness.later(3600);
        assert_eq!(harness.receive(socket(1), say(8)).flags, 0, "{case}: once");
    }
}

#[test]
fn replaced_connection_settings_no_longer_count_as_delivered() {
    // A, then B, then A again before the server knows whether B has arrived
    let mut harness = member(socket(1), ACCEPTS_SETTINGS, "a");
    assert_eq!(harness.pushes().len(), 1);
    let _ = harness.receive(socket(1), say(2));
    harness.offer = offering_settings("b");
    assert_eq!(harness.pushes().len(), 1);
    assert_eq!(harness.effects.changed, Changed::Configuration);
    assert_eq!(harness.session.delivered(OfferKind::ConnectionSettings), None);
    harness.offer = offering_settings("a");
    assert_eq!(harness.pushes().len(), 1);
}

#[test]
fn identical_restart_messages_get_at_most_three_settings_offers() {
    // Over HTTP, the first message looks like a retransmission.
    let mut harness = SessionHarness::new();
    harness.offer = offering_settings("new");
    let offers = (0..50).filter(|_| offered(&mut harness, HTTP, full(0).capable(ACCEPTS_SETTINGS)).is_some()).count();
    assert_eq!(offers, 3);
}
