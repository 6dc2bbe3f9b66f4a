//! Status reports and report requests: A2S, S2A, STS, CMP, CMPN, CUS, RTY.

use super::*;
use crate::{heartbeat::Heartbeat, offers::OfferState, reports::UnhealthyComponent};

fn flags_after(
    harness: &mut SessionHarness,
    channel: Channel,
    says: impl IntoIterator<Item = MessageBuilder>,
) -> Vec<u64> {
    says.into_iter().map(|say| harness.receive(channel, say).flags).collect()
}

#[test]
fn consecutive_sequence_numbers_request_no_full_state() {
    // CMP-04, CMP-02: the message may omit the parts
    for begin in [0, 1, 57] {
        let mut harness = SessionHarness::new();
        assert_eq!(harness.receive(HTTP, full(begin)).flags, 0, "AMB-01, CMP-11: a full first report from {begin}");
        let record = harness.session.record().clone();
        let flags = flags_after(&mut harness, HTTP, (begin + 1..begin + 100).map(|n| say(n).capable(CAPABLE)));
        assert_eq!(flags, [0; 99]);
        assert_eq!(*harness.session.record(), record, "CMP-01: each part is retained");
    }
}

#[test]
fn sequence_gap_requests_full_state_once() {
    // CMP-05, CMP-06, CMP-09, AMB-03
    for (case, numbers, flags) in [
        ("forward", [2, 5, 6, 7], [0, 1, 0, 0]),
        ("back to the beginning", [2, 0, 1, 2], [0, 1, 0, 0]),
        ("the same number, another content", [2, 2, 3, 4], [0, 1, 0, 0]),
        ("two gaps", [2, 5, 9, 10], [0, 1, 1, 0]),
    ] {
        let mut harness = SessionHarness::known(socket(1));
        let says = numbers.iter().enumerate().map(|(index, number)| say(*number).custom(&[&index.to_string()]));
        assert_eq!(flags_after(&mut harness, socket(1), says), flags, "{case}");
    }
}

#[test]
fn full_report_request_is_pushed_or_sent_with_the_next_reply() {
    // S2A-10
    let mut harness = SessionHarness::known(socket(1));
    assert_eq!(harness.pushes(), [], "nothing is wanted");
    harness.session.request_full_report();
    let pushed: Vec<_> = harness.pushes().iter().map(|(channel, message)| (*channel, message.flags)).collect();
    assert_eq!(pushed, [(socket(1), FULL_STATE)]);
    harness.session.request_full_report();
    assert_eq!(harness.pushes(), [], "it was asked for");
    let mut harness = SessionHarness::known(HTTP);
    harness.session.request_full_report();
    assert_eq!(harness.pushes(), [], "an agent that polls is not reached");
    assert_eq!(flags_after(&mut harness, HTTP, [say(3), say(4)]), [FULL_STATE, 0]);
}

#[test]
fn message_after_a_sequence_gap_is_processed() {
    // CMP-09
    let mut harness = SessionHarness::known(HTTP);
    assert_eq!(harness.receive(HTTP, say(5).health("disk full")).flags, FULL_STATE);
    assert_eq!(harness.session.record().health.as_ref().unwrap().last_error, "disk full");
    assert_eq!(harness.receive(HTTP, say(6)).flags, 0);
}

#[test]
fn sequence_gap_requests_full_state_even_after_a_complete_message() {
    // AMB-01, CMP-06
    let mut harness = SessionHarness::known(HTTP);
    assert_eq!(harness.receive(HTTP, full(57)).flags, FULL_STATE);
    assert_eq!(harness.receive(HTTP, full(58)).flags, 0);
    harness.later(3600);
    assert_eq!(harness.receive(HTTP, say(59)).flags, 0, "it is not asked again");
}

#[test]
fn wrong_sequence_numbers_request_a_limited_number_of_full_reports() {
    // STS-07
    for channel in [socket(1), HTTP] {
        let mut harness = SessionHarness::known(channel);
        let flags = flags_after(&mut harness, channel, (5..1_000).map(|index| full(2 * index)));
        assert_eq!(flags.iter().sum::<u64>(), 10);
        harness.later(60);
        let flags = flags_after(&mut harness, channel, (2_000..2_003).map(|index| full(2 * index)));
        assert_eq!(flags[2], FULL_STATE, "but again, once there was some peace");
    }
}

#[test]
fn sequence_number_wraps_to_zero_without_a_report_request() {
    // AMB-04
    let mut harness = SessionHarness::new();
    let says = [full(u64::MAX), say(0).capable(CAPABLE), say(1).capable(CAPABLE)];
    assert_eq!(flags_after(&mut harness, HTTP, says), [0, 0, 0]);
}

#[test]
fn partial_first_message_requests_full_state() {
    // CMP-07, CMP-11, AMB-01
    let (status, health) = (Capability::ReportsStatus as u64, Capability::ReportsHealth as u64);
    for (case, first, flags) in [
        ("uid and capabilities only", say(40).capable(status), FULL_STATE),
        ("a bare poll", say(0), FULL_STATE),
        ("described, nothing promised", say(0).capable(status).named("a"), 0),
        ("health promised and missing", say(0).capable(status | health).named("a"), FULL_STATE),
        ("health promised and there", say(0).capable(status | health).named("a").health(""), 0),
        ("effective configuration missing", say(0).capable(5).named("a"), FULL_STATE),
        ("status of the configuration missing", say(0).capable(0x1001).named("a"), FULL_STATE),
        ("package statuses missing", say(0).capable(0x11).named("a"), FULL_STATE),
        ("everything", full(0), 0),
    ] {
        let mut harness = SessionHarness::new();
        assert_eq!(harness.receive(HTTP, first).flags, flags, "{case}");
    }
}

#[test]
fn restored_state_does_not_replace_a_full_report() {
    // CMP-07: the state was lost with the previous process
    let description = Some(Attributes {
        identifying: [("host.name".into(), "a".into())].into_iter().collect(),
        ..Attributes::default()
    });
    let remembered = RestoredState { description, ..RestoredState::default() };
    let mut harness = SessionHarness::with(Session::new(uid(), Some(remembered)));
    assert_eq!(harness.session.record().description.as_ref().unwrap().get("host.name"), Some("a"));
    assert_eq!(harness.receive(socket(1), say(6).capable(CAPABLE)).flags, FULL_STATE);
    assert_eq!(harness.receive(socket(1), full(7)).flags, 0);
    assert_eq!(harness.session.record().description.as_ref().unwrap().get("host.name"), Some("edge-1"));
}

#[test]
fn full_state_requests_are_repeated_with_growing_delays() {
    // STS-07, HTTP-03: an agent that never describes itself polls every 30 s for an hour
    let mut harness = SessionHarness::new();
    let mut asked = 0;
    for _ in 0..120 {
        asked += harness.receive(HTTP, say(0)).flags;
        harness.later(30);
    }
    assert_eq!(asked, 7, "at once, then after 2, 4, 8, 15, 15 and 15 minutes");
}

#[test]
fn empty_poll_is_acknowledged_and_changes_nothing() {
    // HTTP-03, AMB-02
    let mut harness = SessionHarness::known(HTTP);
    let record = harness.session.record().clone();
    for _ in 0..10 {
        assert!(is_acknowledgement(&harness.receive(HTTP, say(0))));
        assert_eq!(harness.effects.changed, Changed::Nothing);
    }
    assert_eq!(*harness.session.record(), record);
    assert_eq!(harness.receive(HTTP, say(2)).flags, 0, "the baseline is where it was");
}

#[test]
fn reconnect_repeats_an_unanswered_full_state_request() {
    // CMP-05, STS-02
    let mut harness = SessionHarness::known(socket(1));
    assert_eq!(harness.receive(socket(1), say(9)).flags, FULL_STATE);
    let _ = harness.closes(1);
    assert_eq!(harness.receive(socket(2), say(10).capable(CAPABLE)).flags, FULL_STATE);
    assert_eq!(harness.receive(socket(2), full(11)).flags, 0);
    let _ = harness.closes(2);
    assert_eq!(harness.receive(socket(3), say(12).capable(CAPABLE)).flags, 0, "the report has arrived");
}

#[test]
fn reconnect_with_a_minimal_message_requests_no_full_state() {
    // STS-02, CMP-08
    for (previous, next) in [(socket(1), socket(2)), (socket(1), HTTP), (HTTP, socket(2))] {
        let mut harness = SessionHarness::known(previous);
        let record = harness.session.record().clone();
        let _ = harness.closes(1);
        assert_eq!(harness.receive(next, say(2).capable(CAPABLE)).flags, 0, "{previous:?} to {next:?}");
        assert_eq!(*harness.session.record(), record);
    }
}

#[test]
fn retransmission_gets_the_same_reply_and_has_no_effect() {
    // RTY-02, RTY-03, AMB-03
    let mut harness = SessionHarness::known(HTTP);
    harness.offer = offering("a");
    let gap = say(7).health("disk full").status("", RemoteConfigStatuses::Unset);
    let original = harness.receive(HTTP, gap.clone());
    assert_eq!((original.flags, content_of(&original).as_deref()), (FULL_STATE, Some("a")));
    for _ in 0..2 {
        assert_eq!(harness.receive(HTTP, gap.clone()), original);
        assert_eq!(harness.effects.changed, Changed::Nothing);
    }
    let plain = harness.receive(HTTP, full(8).status("a", RemoteConfigStatuses::Applied));
    assert!(is_acknowledgement(&plain));
    assert_eq!(harness.receive(HTTP, full(8).status("a", RemoteConfigStatuses::Applied)), plain, "no flag for a copy");
}

#[test]
fn a_copy_is_offered_again_what_its_lost_reply_offered() {
    // RTY-02: also if the message omits the status and the next offer is not due yet
    let mut harness = SessionHarness::known(HTTP);
    harness.offer = offering("a");
    assert_eq!(content_of(&harness.receive(HTTP, say(2))).as_deref(), Some("a"));
    assert_eq!(content_of(&harness.receive(HTTP, say(2))).as_deref(), Some("a"));
    assert_eq!(content_of(&harness.receive(HTTP, say(3))), None, "AMB-24: not within 30 s");
}

#[test]
fn a_heartbeat_after_a_retransmission_does_not_take_the_fast_path() {
    // RTY-02: the reply to the retransmission may lack an offer that is due in the next reply
    let mut harness = SessionHarness::known(socket(1));
    for (number, expected) in [(2, true), (4, false), (5, true)] {
        let _ = harness.receive(socket(1), say(number));
        if !expected {
            let _ = harness.receive(socket(1), say(number));
        }
        let next = Heartbeat::read(&say(number + 1).bytes()).unwrap();
        let is_taken = harness.session.take_heartbeat(&next, ConnectionId::new(1), harness.now.instant);
        assert_eq!(is_taken, expected, "{number}");
    }
}

#[test]
fn report_replaces_only_the_parts_it_contains() {
    // STS-04, CMP-03
    let mut harness = SessionHarness::known(HTTP);
    let before = harness.session.record().clone();
    let _ = harness.receive(HTTP, say(2).health("x"));
    let _ = harness.receive(HTTP, say(3).health(""));
    assert_eq!(*harness.session.record(), before, "last_error is gone again");
    let _ = harness.receive(HTTP, say(4).named("edge-2"));
    let after = harness.session.record();
    assert_ne!(after.description, before.description);
    assert_eq!((&after.health, &after.effective_config), (&before.health, &before.effective_config));
}

#[test]
fn changed_capabilities_apply_at_once_and_zero_means_unchanged() {
    // A2S-04, A2S-05, AMB-08, INT-05
    let mut harness = SessionHarness::known(socket(1));
    // ReportsPackageStatuses would cause a request for a full report.
    let most = !0x10;
    for (number, sent_bits, kept) in [(2, 0, CAPABLE), (3, most, most), (4, 0, most), (5, 2, 2)] {
        let reply = harness.receive(socket(1), say(number).capable(sent_bits));
        assert_eq!(harness.session.record().capabilities.bits(), kept, "{sent_bits:#x}");
        assert_eq!(reply.capabilities != 0, sent_bits != 0, "AMB-05: sent again after a change");
    }
}

#[test]
fn server_sends_capabilities_once_per_websocket_and_in_every_http_reply() {
    // S2A-07, AMB-05
    let mut harness = SessionHarness::new();
    assert_eq!(harness.receive(socket(1), full(1)).capabilities, SERVER_CAPABILITIES);
    assert_eq!(harness.receive(socket(1), say(2)).capabilities, 0);
    let _ = harness.closes(1);
    assert_eq!(harness.receive(socket(2), say(3)).capabilities, SERVER_CAPABILITIES, "a new connection");
    assert_eq!(harness.receive(socket(2), say(9)).capabilities, 0, "this asks for full state");
    assert_eq!(harness.receive(socket(2), full(10)).capabilities, SERVER_CAPABILITIES, "after a full report");
    let _ = harness.closes(2);
    assert_eq!([11, 12, 13].map(|number| harness.receive(HTTP, say(number)).capabilities), [SERVER_CAPABILITIES; 3]);
}

#[test]
fn heartbeat_gets_a_minimal_acknowledgement_and_changes_nothing() {
    // S2A-01, WS-07, HB-06
    let mut harness = SessionHarness::known(socket(1));
    for number in 2..50 {
        let reply = harness.receive(socket(1), say(number).capable(CAPABLE));
        assert_eq!(reply.encoded_len(), 18, "0A 10 and the uid");
        assert_eq!(harness.effects.changed, Changed::Nothing);
        harness.later(30);
    }
    assert_eq!(harness.session.deadline(), None, "nothing is due on its own");
    assert_eq!(harness.pushes(), []);
}

#[test]
fn session_classifies_changes_by_urgency() {
    let mut harness = SessionHarness::new();
    let mut changed = |say: MessageBuilder| {
        let _ = harness.receive(HTTP, say);
        harness.effects.changed
    };
    assert_eq!(changed(full(1)), Changed::NewAgent);
    assert_eq!(changed(say(2).health("").named("edge-1")), Changed::Nothing, "the same as before");
    assert_eq!(changed(say(3).named("edge-2")), Changed::Details);
    assert_eq!(changed(say(4).health("disk full")), Changed::Failure);
    assert_eq!(changed(say(5).health("disk still full")), Changed::Details);
    assert_eq!(changed(say(6).health("")), Changed::Connection, "it has recovered");
    assert_eq!(changed(say(7).running("exporters: {}")), Changed::Configuration);
    assert_eq!(changed(say(8).status("a", RemoteConfigStatuses::Failed)), Changed::Failure);
    assert_eq!(changed(say(9).status("a", RemoteConfigStatuses::Applied)), Changed::Configuration);
    assert_eq!(changed(say(10).goodbye()), Changed::Connection);
}

#[test]
fn restored_agent_is_not_reported_as_new() {
    let mut harness = SessionHarness::with(Session::new(uid(), Some(RestoredState::default())));
    let _ = harness.receive(socket(1), say(3));
    assert_eq!(harness.effects.changed, Changed::Connection);
}

#[test]
fn effective_config_is_forwarded_once_and_its_summary_is_kept() {
    // CFG-09, CFG-14
    let mut harness = SessionHarness::new();
    let _ = harness.receive(HTTP, full(1));
    let text = harness.effects.effective_config.take().unwrap();
    assert_eq!(text.files[""].body, "receivers: {}");
    assert_eq!(harness.session.record().effective_config.as_ref().unwrap().size, 13);
    let _ = harness.receive(HTTP, full(1));
    assert_eq!(harness.effects.effective_config, None, "a copy");
}

#[test]
fn requests_available_components_once_per_unknown_hash() {
    // CMPN-02, CMPN-03, CMPN-05
    let capable = CAPABLE | Capability::ReportsAvailableComponents as u64;
    let mut harness = SessionHarness::new();
    let mut step = |say: MessageBuilder| {
        let flags = harness.receive(socket(1), say).flags;
        let summary = harness.session.record().available_components.as_ref();
        (flags, summary.and_then(|summary| summary.count))
    };
    assert_eq!(step(full(1).capable(capable).components(b"h1", &[])), (COMPONENTS, None));
    assert_eq!(step(say(2)), (0, None), "not in every reply");
    assert_eq!(step(say(3).components(b"h1", &["otlp", "debug"])), (0, Some(2)));
    assert_eq!(step(say(4).components(b"h1", &[])), (0, Some(2)), "a hash alone wipes nothing");
    assert_eq!(step(say(5).components(b"h2", &[])), (COMPONENTS, None), "a new hash drops the old map");
    assert_eq!(step(say(9).components(b"h3", &[])), (FULL_STATE | COMPONENTS, None), "with a gap: both");
    assert_eq!(step(full(10).capable(capable).components(b"h3", &["otlp"])), (0, Some(1)));
}

#[test]
fn requests_no_components_from_agents_that_do_not_report_them() {
    // CMPN-06, AMB-46
    let mut harness = SessionHarness::known(HTTP);
    assert_eq!(harness.receive(HTTP, say(2).components(b"h", &[])).flags, 0);
    assert_eq!(harness.session.record().available_components.as_ref().unwrap().hash, b"h");
}

#[test]
fn restored_component_count_stays_while_the_server_requests_the_names() {
    // CMPN-04
    let available_components = Some(ComponentsSummary { hash: b"h".to_vec(), count: Some(87), names: None }.into());
    let remembered = RestoredState { available_components, ..RestoredState::default() };
    let mut harness = SessionHarness::with(Session::new(uid(), Some(remembered)));
    let first = full(1).capable(CAPABLE | Capability::ReportsAvailableComponents as u64).components(b"h", &[]);
    assert_eq!(harness.receive(HTTP, first).flags, COMPONENTS);
    assert_eq!(harness.session.record().available_components.as_ref().unwrap().count, Some(87));
}

#[test]
fn component_hashes_of_any_length_are_distinguished() {
    // CMPN-01
    let long = |end: u8| [vec![7; 999], vec![end]].concat();
    let mut harness = SessionHarness::known(HTTP);
    let mut kept = Vec::new();
    for (number, hash) in [vec![1], long(1), long(2)].iter().enumerate() {
        let _ = harness.receive(HTTP, say(number as u64 + 2).components(hash, &["otlp"]));
        kept.push(harness.session.record().available_components.clone().unwrap().hash);
    }
    assert_eq!(kept.iter().map(Vec::len).collect::<Vec<_>>(), [1, 32, 32]);
    assert_ne!(kept[1], kept[2]);
    let _ = harness.receive(HTTP, say(5).components(b"", &["otlp", "debug"]));
    let summary = harness.session.record().available_components.clone().unwrap();
    assert_eq!((summary.hash.len(), summary.count), (0, Some(2)), "without a hash: tolerated");
}

#[test]
fn custom_capabilities_are_replaced_completely_and_limited() {
    // CUS-01, CUS-02, CUS-04
    let mut harness = SessionHarness::known(HTTP);
    let _ = harness.receive(HTTP, say(2).custom(&["io.opentelemetry.pause", "nodots"]));
    assert_eq!(harness.session.record().custom_capabilities[..], ["io.opentelemetry.pause", "nodots"]);
    let _ = harness.receive(HTTP, say(3).custom(&["io.opentelemetry.pause"]));
    assert_eq!(harness.session.record().custom_capabilities[..], ["io.opentelemetry.pause"]);
    let long = "x".repeat(1 << 20);
    let _ = harness.receive(HTTP, say(4).custom(&vec![long.as_str(); 40]));
    let kept = &harness.session.record().custom_capabilities;
    assert_eq!((kept.len(), kept[0].len()), (32, 128));
    let _ = harness.receive(HTTP, say(5).custom(&[]));
    assert_eq!(harness.session.record().custom_capabilities[..], Vec::<String>::new());
}

#[test]
fn unsupported_and_unknown_fields_do_not_affect_other_fields() {
    // A2S-08, CUS-05, INT-03, INT-04
    let mut harness = SessionHarness::known(HTTP);
    let mut message = say(2).health("disk full");
    message.0.custom_message = Some(crate::messages::CustomMessage {
        capability: "unknown".into(),
        r#type: "unknown".into(),
        data: Bytes::from_static(b"\0\xff"),
    });
    message.0.connection_settings_request = Some(crate::messages::ConnectionSettingsRequest::default());
    message.0.connection_settings_status = Some(crate::messages::ConnectionSettingsStatus::default());
    message.0.package_statuses = Some(crate::messages::PackageStatuses::default());
    message.0.flags = 0x8000_0000;
    // Field 100 in each wire type: varint, fixed64, bytes, fixed32.
    let unknown =
        [&[0xa0, 6, 1][..], &[0xa1, 6, 0, 0, 0, 0, 0, 0, 0, 0], &[0xa2, 6, 1, 7], &[0xa5, 6, 0, 0, 0, 0]].concat();
    let bytes = [&message.bytes()[..], &unknown].concat();
    assert!(is_acknowledgement(&harness.receive_bytes(HTTP, bytes.into())));
    assert_eq!(harness.session.record().health.as_ref().unwrap().last_error, "disk full");
}

#[test]
fn unknown_fields_are_skipped_at_any_depth() {
    // INT-04: field 100 in `health`, which is field 5
    let (health, unknown) = ([0x08, 1], [0xa0, 6, 1]);
    let length = u8::try_from(health.len() + unknown.len()).unwrap();
    let bytes = [&say(3).bytes()[..], &[5 << 3 | 2, length], &health, &unknown].concat();
    let mut harness = SessionHarness::known(HTTP);
    let _ = harness.receive(HTTP, say(2).health("disk full"));
    assert!(is_acknowledgement(&harness.receive_bytes(HTTP, bytes.into())));
    assert!(harness.session.record().health.as_ref().unwrap().healthy);
}

#[test]
fn full_report_does_not_repeat_one_time_messages() {
    // CMP-10: a disconnect message and a request for a new instance UID are not part of the state
    let mut harness = SessionHarness::known(socket(1));
    let _ = harness.receive(socket(1), say(2).goodbye());
    assert_eq!(harness.receive(socket(2), say(9)).flags, FULL_STATE);
    let _ = harness.receive(socket(2), full(10));
    assert!(harness.is_connected(), "the goodbye is over");

    let mut harness = SessionHarness::new();
    let new_uid = new_uid_in(&harness.receive(socket(1), full(1).wanting_a_uid())).unwrap();
    harness.session.confirm_new_uid(new_uid);
    assert_eq!(harness.receive(socket(1), say(9)).flags, FULL_STATE);
    assert_eq!(new_uid_in(&harness.receive(socket(1), full(10))), None, "the request is granted");
}

#[test]
fn unknown_remote_config_status_number_is_kept() {
    // CFG-07, INT-06
    for (number, state) in [
        (0, OfferState::Unset),
        (1, OfferState::Applied),
        (2, OfferState::Applying),
        (3, OfferState::Failed),
        (9, OfferState::Unknown(9)),
    ] {
        let mut harness = SessionHarness::known(HTTP);
        let mut message = say(2).status("a", RemoteConfigStatuses::Unset);
        message.0.remote_config_status.as_mut().unwrap().status = number;
        let _ = harness.receive(HTTP, message);
        assert_eq!(harness.session.record().offers[OfferKind::RemoteConfig].report.as_ref().unwrap().state, state);
    }
}

#[test]
fn config_status_time_is_when_the_status_began() {
    let mut harness = SessionHarness::known(HTTP);
    let mut since = Vec::new();
    for (number, status) in
        [(2, RemoteConfigStatuses::Applying), (3, RemoteConfigStatuses::Applying), (4, RemoteConfigStatuses::Applied)]
    {
        harness.later(10);
        let _ = harness.receive(HTTP, say(number).status("a", status));
        since.push(harness.session.record().offers[OfferKind::RemoteConfig].report.as_ref().unwrap().since.as_second());
    }
    assert_eq!(since, [10, 10, 30]);
}

#[test]
fn health_is_accepted_without_the_reports_health_capability() {
    // AMB-46
    let mut harness = SessionHarness::new();
    let mut message = say(1).capable(1).named("a");
    message.0.health = Some(ComponentHealth {
        healthy: true,
        component_health_map: [("exporter:otlp".into(), ComponentHealth::default())].into(),
        ..ComponentHealth::default()
    });
    let _ = harness.receive(HTTP, message);
    let health = harness.session.record().health.as_ref().unwrap();
    let expected = UnhealthyComponent { path: "exporter:otlp".into(), ..UnhealthyComponent::default() };
    assert_eq!(health.unhealthy_components, [expected]);
}
