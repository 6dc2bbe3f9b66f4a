//! When a remote configuration is offered: CFG, AMB-24.

use RemoteConfigStatuses::{Applied, Applying, Failed, Unset};

use super::*;
use crate::offers::FailedOffer;

/// The agent accepts configurations but does not promise to report their status or anything else.
const MUTE: u64 = 0x3;

fn offered(harness: &mut SessionHarness, channel: Channel, say: MessageBuilder) -> Option<String> {
    content_of(&harness.receive(channel, say))
}

#[test]
fn first_reply_offers_the_assigned_remote_config() {
    // CFG-01, CFG-05
    for channel in [socket(1), HTTP] {
        let mut harness = SessionHarness::new();
        harness.offer = offering("a");
        assert_eq!(offered(&mut harness, channel, full(0)).as_deref(), Some("a"));
    }
}

#[test]
fn an_equal_hash_is_never_offered_whatever_the_status() {
    // CFG-04, CFG-06
    for status in [Unset, Applied, Applying, Failed] {
        let mut harness = SessionHarness::known(HTTP);
        harness.offer = offering("a");
        for number in 2..22 {
            assert_eq!(offered(&mut harness, HTTP, say(number).status("a", status)), None, "{status:?}");
            harness.later(30);
        }
    }
}

#[test]
fn unanswered_offer_is_taken_back_once_although_the_agent_reports_the_previous_hash() {
    let mut harness = SessionHarness::known(HTTP);
    harness.offer = offering("good");
    assert_eq!(offered(&mut harness, HTTP, say(2).status("good", Applied)), None);
    harness.offer = offering("bad");
    assert_eq!(offered(&mut harness, HTTP, say(3)).as_deref(), Some("bad"));
    harness.offer = offering("good");
    assert_eq!(offered(&mut harness, HTTP, say(4)).as_deref(), Some("good"));
    assert_eq!(offered(&mut harness, HTTP, say(5).status("good", Applied)), None);
}

#[test]
fn offer_is_not_taken_back_while_the_agent_may_have_answered_to_another_server() {
    let mut harness = SessionHarness::known(HTTP);
    harness.offer = offering("good");
    harness.receive(HTTP, say(2).status("good", Applied));
    harness.offer = offering("update");
    assert_eq!(offered(&mut harness, HTTP, say(3)).as_deref(), Some("update"));
    harness.offer = offering("good");
    assert_eq!(offered(&mut harness, HTTP, say(5)), None);
}

#[test]
fn every_reported_status_with_another_hash_is_answered_with_the_offer() {
    // CFG-05
    let mut harness = SessionHarness::known(HTTP);
    harness.offer = offering("new");
    for (number, echo) in [(2, ""), (3, "old"), (4, "random")] {
        let reply = offered(&mut harness, HTTP, say(number).status(echo, Applied));
        assert_eq!(reply.as_deref(), Some("new"), "{echo:?}");
    }
}

#[test]
fn progress_report_does_not_repeat_the_remote_config_offer() {
    // S2A-02, STS-03
    let mut harness = SessionHarness::new();
    harness.offer = offering("a");
    assert!(offered(&mut harness, socket(1), full(1)).is_some());
    for (number, status) in [(2, Applying), (3, Applying), (4, Applied)] {
        assert_eq!(offered(&mut harness, socket(1), say(number).status("a", status)), None);
    }
}

#[test]
fn missing_config_status_repeats_the_offer_with_growing_delays() {
    // CFG-05, CFG-11, AMB-24
    let mut harness = SessionHarness::known(HTTP);
    harness.offer = offering("a");
    let mut offers = Vec::new();
    for poll in 0..120_u64 {
        if offered(&mut harness, HTTP, say(poll + 2)).is_some() {
            offers.push(poll * 30);
        }
        harness.later(30);
    }
    assert_eq!(offers, [0, 30, 90, 210, 450, 930], "seconds");
}

#[test]
fn agent_without_config_status_gets_each_hash_once_per_session() {
    // CFG-11, AMB-24: without 0x1000
    let mut harness = SessionHarness::new();
    harness.offer = offering("a");
    assert!(offered(&mut harness, socket(1), say(1).capable(MUTE).named("x")).is_some());
    for number in 2..30 {
        harness.later(60);
        assert_eq!(offered(&mut harness, socket(1), say(number)), None);
    }
    harness.offer = offering("b");
    assert_eq!(offered(&mut harness, socket(1), say(30)).as_deref(), Some("b"), "on change");
    let _ = harness.closes(1);
    assert_eq!(offered(&mut harness, socket(2), say(31)).as_deref(), Some("b"), "a new session");
    assert_eq!(offered(&mut harness, socket(2), say(32)), None);
}

#[test]
fn sequence_number_reset_starts_a_new_http_session() {
    // AMB-24
    let mut harness = SessionHarness::new();
    harness.offer = offering("a");
    let mut offers = Vec::new();
    for number in [7, 8, 9, 0, 1, 2] {
        if offered(&mut harness, HTTP, say(number).capable(MUTE).named("x")).is_some() {
            offers.push(number);
        }
        // A restarted agent is accepted after its previous process has missed a poll (AMB-14).
        harness.later(if number == 9 { 33 } else { 1 });
    }
    assert_eq!(offers, [7, 0]);
}

#[test]
fn offers_no_remote_config_to_agents_that_do_not_accept_it() {
    // CFG-02, A2S-05, SEC-02, INT-02
    for capabilities in [0x1, 0x1001, 0xfffd] {
        for channel in [socket(1), HTTP] {
            let mut harness = SessionHarness::new();
            harness.offer = offering("a");
            let reply = harness.receive(channel, full(1).capable(capabilities));
            assert_eq!(content_of(&reply), None, "{capabilities:#x}");
            assert_eq!(content_of(&harness.receive(channel, full(9))).as_deref(), Some("a"), "it changed its mind");
            let _ = harness.receive(channel, say(10).capable(0x1001));
            harness.offer = offering("b");
            assert_eq!(harness.pushes(), []);
            assert_eq!(content_of(&harness.receive(channel, say(11).status("a", Applied))), None);
        }
    }
}

#[test]
fn offers_no_remote_config_before_capabilities_are_known() {
    // CFG-02: a bare poll of an unknown uid
    let mut harness = SessionHarness::new();
    harness.offer = offering("a");
    assert_eq!(offered(&mut harness, HTTP, say(0)), None);
}

#[test]
fn sends_no_remote_config_if_none_is_assigned() {
    // AMB-24
    let mut harness = SessionHarness::known(socket(1));
    for (number, echo) in [(2, ""), (3, "old")] {
        assert!(is_acknowledgement(&harness.receive(socket(1), say(number).status(echo, Applied))));
    }
    assert_eq!(harness.pushes(), []);
}

#[test]
fn change_is_pushed_once_over_websocket_and_waits_for_the_next_http_poll() {
    // CFG-03, WS-06, HTTP-02, RTY-04
    let mut harness = SessionHarness::known(socket(1));
    harness.offer = offering("a");
    let pushed = harness.pushes();
    assert_eq!(pushed.iter().map(|(channel, _)| *channel).collect::<Vec<_>>(), [socket(1)]);
    assert_eq!(content_of(&pushed[0].1).as_deref(), Some("a"));
    harness.later(3600);
    assert_eq!(harness.pushes(), [], "an unrelated wake-up repeats nothing");

    let mut harness = SessionHarness::known(HTTP);
    for content in ["a", "b", "c", "d", "e"] {
        harness.offer = offering(content);
        assert_eq!(harness.pushes(), []);
    }
    assert_eq!(offered(&mut harness, HTTP, say(2)).as_deref(), Some("e"), "only the last");
}

#[test]
fn two_servers_that_disagree_do_not_undo_each_other_at_every_poll() {
    let mut harness = SessionHarness::new();
    harness.offer = offering("a");
    assert_eq!(offered(&mut harness, HTTP, full(0)).as_deref(), Some("a"));
    // The missing messages went to a server that offers "b".
    assert_eq!(offered(&mut harness, HTTP, full(3).status("b", Applied)), None);
    harness.later(15);
    assert_eq!(offered(&mut harness, HTTP, say(4)).as_deref(), Some("a"));
    harness.later(15);
    assert_eq!(offered(&mut harness, HTTP, full(7).status("b", Applied)), None);
}

#[test]
fn pushes_no_remote_config_before_the_first_message_or_after_disconnect() {
    // STS-01
    let mut harness = SessionHarness::new();
    harness.offer = offering("a");
    assert_eq!(harness.pushes(), []);
    let _ = harness.receive(socket(1), full(1));
    let _ = harness.receive(socket(1), say(2).goodbye());
    harness.offer = offering("b");
    assert_eq!(harness.pushes(), []);
}

#[test]
fn failed_remote_config_is_not_offered_again_until_it_changes() {
    // CFG-06, AMB-24: also if the agent rolls back by itself and reports the previous hash as applied
    let mut harness = SessionHarness::new();
    harness.offer = offering("good");
    assert!(offered(&mut harness, socket(1), full(1)).is_some());
    harness.offer = offering("bad");
    assert_eq!(harness.pushes().len(), 1);
    assert_eq!(offered(&mut harness, socket(1), say(2).status("bad", Failed)), None);
    assert_eq!(offered(&mut harness, socket(1), say(3).status("good", Applied)), None, "it went back");
    let failed = harness.session.record().offers[OfferKind::RemoteConfig].failed.clone().unwrap();
    assert_eq!((failed.hash, failed.error.as_str()), (hash_of("bad"), "no such exporter"));
    for number in 4..20 {
        harness.later(60);
        assert_eq!(offered(&mut harness, socket(1), say(number)), None);
        assert_eq!(harness.pushes(), []);
    }
    let _ = harness.closes(1);
    assert_eq!(offered(&mut harness, socket(2), full(20).status("good", Applied)), None, "nor after a reconnect");
    harness.offer = offering("better");
    assert_eq!(harness.pushes().len(), 1, "a new hash");
    assert_eq!(offered(&mut harness, socket(2), say(21).status("better", Applied)), None);
    assert!(
        harness.session.record().offers[OfferKind::RemoteConfig].failed.is_some(),
        "only APPLIED of that hash clears it"
    );
    harness.offer = offering("bad");
    let _ = harness.receive(socket(2), say(22).status("bad", Applied));
    assert_eq!(harness.session.record().offers[OfferKind::RemoteConfig].failed, None);
}

#[test]
fn rollback_after_receiving_a_remote_config_counts_as_failure() {
    // AMB-24: a supervisor rolls back by itself, and its FAILED report is lost
    for channel in [socket(1), HTTP] {
        let mut harness = SessionHarness::known(channel);
        let _ = harness.receive(channel, say(2).status("good", Applied));
        harness.offer = offering("bad");
        let pushed = harness.pushes().len();
        assert_eq!(pushed + usize::from(offered(&mut harness, channel, say(3)).is_some()), 1);
        assert_eq!(offered(&mut harness, channel, say(4).status("bad", Applying)), None);
        assert_eq!(offered(&mut harness, channel, say(5).status("good", Applied)), None);
        assert_eq!(harness.effects.changed, Changed::Failure, "it is shown at once");
        let failed = harness.session.record().offers[OfferKind::RemoteConfig].failed.clone().unwrap();
        let expected = "the agent received the offer but rolled back to 770e607624 without reporting an error";
        assert_eq!((failed.hash, failed.error.as_str()), (hash_of("bad"), expected));
        harness.later(3600);
        assert_eq!(offered(&mut harness, channel, full(6).status("good", Applied)), None);
        harness.session.reoffer();
        let pushed = harness.pushes().len();
        assert_eq!(pushed + usize::from(offered(&mut harness, channel, say(7)).is_some()), 1, "a person asks");
        assert_eq!(offered(&mut harness, channel, say(8).status("bad", Applied)), None);
        assert_eq!(harness.session.record().offers[OfferKind::RemoteConfig].failed, None, "this time it works");
    }
}

#[test]
fn report_of_the_previous_config_in_flight_is_not_a_failure() {
    // The agent reports its previous configuration when it has just been offered a new one. Then it applies the new
    // one.
    let mut harness = SessionHarness::known(socket(1));
    harness.offer = offering("new");
    assert_eq!(harness.pushes().len(), 1);
    for (number, content, status) in [(2, "old", Applying), (3, "old", Applied), (4, "new", Applying)] {
        let _ = harness.receive(socket(1), say(number).status(content, status));
        assert_eq!(harness.session.record().offers[OfferKind::RemoteConfig].failed, None, "{content}, {status:?}");
    }
    assert_eq!(offered(&mut harness, socket(1), say(5).status("new", Applied)), None);
}

#[test]
fn offers_the_same_remote_config_at_most_six_times() {
    // CFG-11, STS-07: each offer may restart a collector
    type Behaviour = fn(&mut SessionHarness, u64) -> Option<String>;
    let behaviours: [(&str, usize, Behaviour); 5] = [
        ("it names its old one", 3, |harness, number| offered(harness, socket(1), say(number).status("old", Applied))),
        ("it names others", 3, |harness, number| {
            offered(harness, HTTP, say(number).status(["old", "older"][usize::from(number % 2 == 0)], Failed))
        }),
        ("it sends nothing more", 6, |harness, number| offered(harness, HTTP, say(number))),
        ("it restarts with its old one", 6, |harness, number| {
            let _ = harness.closes(number - 1);
            offered(harness, socket(number), full(0).status("old", Applied))
        }),
        ("it restarts with the same bytes", 6, |harness, _| offered(harness, HTTP, full(0).status("old", Applied))),
    ];
    for (case, expected, behaviour) in behaviours {
        let mut harness = SessionHarness::new();
        let _ = harness.receive(socket(1), full(1).status("old", Applied));
        if case != "it names its old one" {
            let _ = harness.closes(1);
        }
        harness.offer = offering("new");
        let mut offers = 0;
        for number in 2..2000 {
            offers += usize::from(behaviour(&mut harness, number).is_some());
            harness.later(5);
        }
        assert_eq!(offers, expected, "{case}");
        let failed = harness.session.record().offers[OfferKind::RemoteConfig].failed.clone().expect(case);
        let expected = format!("the offer was sent {expected} times, but the agent still reports ");
        assert!(failed.error.starts_with(&expected), "{case}: {}", failed.error);
    }
}

#[test]
fn agent_that_does_not_store_its_config_gets_it_at_each_start() {
    // CFG-05
    let mut harness = SessionHarness::new();
    harness.offer = offering("a");
    for start in 1..20 {
        assert_eq!(offered(&mut harness, socket(start), full(0)).as_deref(), Some("a"), "start {start}");
        assert_eq!(offered(&mut harness, socket(start), say(1).status("a", Applied)), None);
        let _ = harness.closes(start);
    }
}

#[test]
fn failed_remote_config_is_offered_once_per_reoffer_request() {
    // AMB-24
    for (case, reports) in [("it still has the failed one", &["bad"][..]), ("it went back", &["bad", "good"])] {
        for channel in [socket(1), HTTP] {
            let mut harness = SessionHarness::known(channel);
            harness.offer = offering("bad");
            let _ = harness.receive(channel, say(2).status("bad", Failed));
            for (index, echo) in reports.iter().enumerate().skip(1) {
                assert_eq!(offered(&mut harness, channel, say(index as u64 + 2).status(echo, Applied)), None);
            }
            let next = reports.len() as u64 + 2;
            harness.session.reoffer();
            let pushed = harness.pushes();
            let reply = offered(&mut harness, channel, say(next));
            let times = pushed.len() + usize::from(reply.is_some());
            assert_eq!(times, 1, "{case}, {channel:?}");
            assert_eq!(offered(&mut harness, channel, say(next + 1).status("bad", Failed)), None, "it failed again");
            assert_eq!(harness.pushes(), [], "{case}");
        }
    }
}

#[test]
fn repeated_failure_report_does_not_cancel_a_reoffer() {
    let mut harness = SessionHarness::known(HTTP);
    harness.offer = offering("bad");
    let _ = harness.receive(HTTP, say(2).status("bad", Failed));
    harness.session.reoffer();
    assert_eq!(offered(&mut harness, HTTP, say(3).status("bad", Failed)).as_deref(), Some("bad"));
    assert_eq!(offered(&mut harness, HTTP, say(4).status("bad", Failed)), None);
}

#[test]
fn reoffer_repeats_an_applied_configuration_once() {
    let mut harness = SessionHarness::known(socket(1));
    harness.offer = offering("a");
    let _ = harness.receive(socket(1), say(2).status("a", Applied));
    harness.session.reoffer();
    assert_eq!(harness.pushes().len(), 1);
    assert_eq!(offered(&mut harness, socket(1), say(3).status("a", Applied)), None);
}

#[test]
fn restored_config_hash_prevents_a_repeated_offer() {
    // CFG-06
    let returning = |content: &str| {
        let last_reported = Some(hash_of(content));
        let mut harness = SessionHarness::with(Session::new(
            uid(),
            Some(RestoredState {
                reported: PerKind::default().with(OfferKind::RemoteConfig, last_reported.map(Vec::into_boxed_slice)),
                ..RestoredState::default()
            }),
        ));
        harness.offer = offering("a");
        harness
    };
    for (case, content, expected) in [("the same", "a", None), ("an older one", "old", Some("a"))] {
        let reply = offered(&mut returning(content), socket(1), say(6).capable(CAPABLE));
        assert_eq!(reply.as_deref(), expected, "{case}");
    }
    let reply = offered(&mut returning("a"), socket(1), full(0));
    assert_eq!(reply.as_deref(), Some("a"), "its own report is newer: it has lost it");
}

#[test]
fn restored_failure_prevents_a_remote_config_offer() {
    let failed = FailedOffer { hash: hash_of("bad"), error: "no".into(), at: Timestamp::UNIX_EPOCH };
    let remembered = RestoredState { failed: only(OfferKind::RemoteConfig, failed), ..RestoredState::default() };
    let mut harness = SessionHarness::new();
    let _ = harness.receive(HTTP, say(4).capable(CAPABLE));
    harness.session.restore(remembered);
    harness.offer = offering("bad");
    assert_eq!(offered(&mut harness, HTTP, say(5)), None);
    assert_eq!(offered(&mut harness, HTTP, full(6).status("good", Applied)), None);
    harness.session.reoffer();
    assert_eq!(offered(&mut harness, HTTP, say(7)).as_deref(), Some("bad"));
}

#[test]
fn remote_config_push_does_not_copy_the_encoded_offer() {
    let mut harness = SessionHarness::known(socket(1));
    harness.offer = offering("a");
    let effects = harness.session.push(&harness.offer, harness.now);
    let [(_, outbound)] = &effects.send[..] else { panic!("one push") };
    let encoded = &harness.offer.remote_config.as_ref().unwrap().encoded;
    assert_eq!(outbound.tail[0].as_ptr(), encoded.as_ptr());
}

#[test]
fn restored_failure_applies_after_the_first_report_unless_the_config_works() {
    // AMB-24: the agent rolled back by itself; the server loads the remembered failure after the agent's first report
    for (case, content, status) in
        [("it went back", "good", Applied), ("it has none yet", "", Unset), ("it works now", "bad", Applied)]
    {
        let mut harness = SessionHarness::new();
        let _ = harness.receive(socket(1), full(1).status(content, status));
        let failed = FailedOffer { hash: hash_of("bad"), error: String::new(), at: harness.now.wall };
        harness
            .session
            .restore(RestoredState { failed: only(OfferKind::RemoteConfig, failed), ..RestoredState::default() });
        harness.offer = offering("bad");
        assert_eq!(harness.pushes(), [], "{case}");
        assert_eq!(
            harness.session.record().offers[OfferKind::RemoteConfig].failed.is_some(),
            content != "bad",
            "{case}"
        );
    }
}
