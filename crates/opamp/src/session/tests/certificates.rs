//! Certificate requests: CSR, AMB-05, AMB-29, AMB-32.

use ConnectionSettingsStatuses::Applied;

use super::*;
use crate::{inbound::CERTIFICATE_REQUEST_LIMIT, violation::Violation};

const REQUEST: &[u8] = b"-----BEGIN CERTIFICATE REQUEST-----";
/// The server's capabilities with certificate requests.
const CAN_CERTIFY: u64 = SERVER_CAPABILITIES | 0x40;

/// Creates a harness with an agent that has reported in full with sequence number 1 and may request certificates.
fn served(channel: Channel, capabilities: u64) -> SessionHarness {
    let mut harness = SessionHarness::new();
    harness.offer.certificate_requests = CertificateRequests::Served;
    let _ = harness.receive(channel, full(1).capable(capabilities));
    harness
}

/// Refuses the request before the session answers the message, as a caller can do.
fn refused_at_once(harness: &mut SessionHarness, from: Channel, say: &MessageBuilder, reason: &str) -> ServerToAgent {
    harness.answer = CertificateAnswer::Refused(reason.into());
    harness.receive(from, say)
}

#[test]
fn certificate_request_is_acknowledged_and_forwarded_every_time() {
    // CSR-01, CSR-08, AMB-29
    for channel in [socket(1), HTTP] {
        let mut harness = served(channel, ACCEPTS_SETTINGS);
        for (number, times) in [(2, 3), (3, 1)] {
            for _ in 0..times {
                assert!(is_acknowledgement(&harness.receive(channel, say(number).asking(REQUEST))));
                assert_eq!(harness.request.as_deref(), Some(REQUEST));
            }
        }
        let _ = harness.receive(channel, say(4));
        assert_eq!(harness.request, None, "the session does not store it");
    }
}

#[test]
fn full_report_does_not_repeat_a_certificate_request() {
    // CMP-10
    let mut harness = served(socket(1), ACCEPTS_SETTINGS);
    let _ = harness.receive(socket(1), say(2).asking(REQUEST));
    assert_eq!(harness.receive(socket(1), say(9)).flags, FULL_STATE);
    let _ = harness.receive(socket(1), full(10));
    assert_eq!(harness.request, None);
}

#[test]
fn invalid_certificate_request_gets_an_error_but_its_message_is_processed() {
    // CSR-02, CSR-03, ERR-02
    let mut without = say(2).health("disk full");
    let opamp = Some(OpAmpConnectionSettingsRequest { certificate_request: None });
    without.0.connection_settings_request = Some(ConnectionSettingsRequest { opamp });
    let long = say(2).health("disk full").asking(&vec![b'x'; CERTIFICATE_REQUEST_LIMIT + 1]);
    for (message, expected) in [
        (without, Violation::CertificateRequestMissing),
        (long, Violation::CertificateRequestTooLarge { length: 16_385, limit: 16_384 }),
    ] {
        let mut harness = served(HTTP, ACCEPTS_SETTINGS);
        for _ in 0..2 {
            let reply = harness.receive(HTTP, &message);
            assert_eq!(error_in(&reply), Some(expected.to_string().as_str()));
            assert_eq!(harness.effects.violation.as_ref(), Some(&expected));
            assert_eq!(harness.request, None);
        }
        assert_eq!(harness.session.record().health.as_ref().unwrap().last_error, "disk full");
        assert_eq!(harness.receive(HTTP, say(3)).flags, 0, "the sequence has no gap");

        harness.offer.certificate_requests = CertificateRequests::NotServed;
        let mut ignored = message.clone();
        ignored.0.sequence_num = 4;
        assert!(is_acknowledgement(&harness.receive(HTTP, &ignored)), "AMB-32");
        assert_eq!(harness.effects.violation, None);
    }
    let mut harness = served(HTTP, ACCEPTS_SETTINGS);
    let _ = harness.receive(HTTP, say(2).asking(&vec![b'x'; CERTIFICATE_REQUEST_LIMIT]));
    assert_eq!(harness.request.as_ref().map(Bytes::len), Some(16_384), "the longest");
}

#[test]
fn empty_connection_settings_request_is_only_acknowledged() {
    // CSR-02
    let mut harness = served(socket(1), ACCEPTS_SETTINGS);
    let mut message = say(2);
    message.0.connection_settings_request = Some(ConnectionSettingsRequest::default());
    assert_eq!(harness.receive(socket(1), message).encoded_len(), 18, "0A 10 and the uid");
    assert_eq!(harness.request, None);
}

#[test]
fn unsupported_certificate_request_is_ignored_and_capabilities_are_sent() {
    // AMB-32, CSR-12
    let mut harness = SessionHarness::known(socket(1));
    let reply = harness.receive(socket(1), say(2).asking(REQUEST));
    assert!(is_acknowledgement(&reply));
    assert_eq!(reply.capabilities, SERVER_CAPABILITIES);
    assert_eq!(harness.receive(socket(1), say(3)).capabilities, 0);
}

#[test]
fn server_announces_changes_of_certificate_request_support() {
    // CSR-12, S2A-09, AMB-05
    use CertificateRequests::{NotServed, Served};
    for channel in [socket(1), HTTP] {
        let mut harness = SessionHarness::new();
        let mut answers = Vec::new();
        for (number, requests) in [(1, Served), (2, Served), (3, NotServed), (4, NotServed), (5, Served)] {
            harness.offer.certificate_requests = requests;
            answers.push(harness.receive(channel, full(number)).capabilities);
        }
        let unchanged = |capabilities| if channel == HTTP { capabilities } else { 0 };
        assert_eq!(
            answers,
            [CAN_CERTIFY, unchanged(CAN_CERTIFY), SERVER_CAPABILITIES, unchanged(SERVER_CAPABILITIES), CAN_CERTIFY],
            "{channel:?}"
        );
    }
    let mut harness = SessionHarness::known(socket(1));
    harness.offer = Offer { certificate_requests: Served, ..offering("a") };
    assert_eq!(harness.pushes()[0].1.capabilities, CAN_CERTIFY, "the next message is a push");
    assert_eq!(harness.receive(socket(1), say(2).capable(CAPABLE)).capabilities, 0);
    assert_eq!(harness.receive(socket(1), say(3).capable(CAPABLE).goodbye()).capabilities, 0);
}

#[test]
fn server_pushes_its_new_support_for_certificate_requests_once() {
    // CSR-12, AMB-05
    let mut harness = SessionHarness::known(socket(1));
    harness.offer.certificate_requests = CertificateRequests::Served;

    let announced: Vec<_> = harness.pushes().iter().map(|(_, message)| message.capabilities).collect();
    assert_eq!(announced, [CAN_CERTIFY]);
    assert_eq!(harness.pushes(), []);
}

#[test]
fn rejected_certificate_request_gets_an_error_but_its_message_is_processed() {
    // CSR-07, AMB-29, ERR-02
    for channel in [socket(1), HTTP] {
        let mut harness = served(channel, ACCEPTS_SETTINGS);
        harness.offer.connection_settings = Some(settings("new"));
        let message = say(2).asking(REQUEST).health("disk full");
        for _ in 0..2 {
            let reply = refused_at_once(&mut harness, channel, &message, "the key is too short");
            assert_eq!(
                error_in(&reply),
                Some("the certificate request (CSR) was refused: the key is too short"),
                "also a copy of it"
            );
            assert_eq!(harness.effects.violation, None, "a refusal is not a violation");
        }
        assert_eq!(harness.session.record().health.as_ref().unwrap().last_error, "disk full");
        let next = harness.receive(channel, say(3));
        assert_eq!(next.flags, 0, "the sequence has no gap");
        assert_eq!(host_in(&next).as_deref(), Some("new"), "what the error left out");
    }
}

#[test]
fn error_reply_delays_capabilities_and_report_request() {
    // S2A-05, S2A-07
    let mut harness = SessionHarness::new();
    harness.offer.certificate_requests = CertificateRequests::Served;
    let message = say(7).capable(ACCEPTS_SETTINGS).asking(REQUEST);
    assert!(error_in(&refused_at_once(&mut harness, socket(1), &message, "no")).is_some());
    let next = harness.receive(socket(1), say(8));
    assert_eq!((next.capabilities, next.flags), (CAN_CERTIFY, FULL_STATE));
}

#[test]
fn late_certificate_rejection_is_pushed_over_websocket() {
    // CSR-07, AMB-29
    let mut harness = served(socket(1), ACCEPTS_SETTINGS);
    let _ = harness.receive(socket(1), say(2).asking(REQUEST));
    let pushed = harness.refuses("it is not approved");
    let [(channel, message)] = &pushed[..] else { panic!("one push") };
    assert_eq!(*channel, socket(1));
    assert!(error_in(message).unwrap().contains("CSR) was refused: it is not approved"));
    assert_eq!(harness.receive(socket(1), say(3)).encoded_len(), 18, "it is not repeated");
}

#[test]
fn late_certificate_rejection_waits_for_the_next_http_poll() {
    // AMB-29, RTY-02
    let mut harness = served(HTTP, ACCEPTS_SETTINGS);
    let _ = harness.receive(HTTP, say(2).asking(REQUEST));
    assert_eq!(harness.refuses("it is not approved"), []);
    for _ in 0..2 {
        let reply = harness.receive(HTTP, say(3).health("disk full"));
        assert!(error_in(&reply).is_some_and(|text| text.contains("it is not approved")), "also to a copy");
    }
    assert_eq!(harness.session.record().health.as_ref().unwrap().last_error, "disk full");
    assert!(is_acknowledgement(&harness.receive(HTTP, say(4))), "once");
}

#[test]
fn certificate_rejection_reaches_a_reconnected_agent_unless_it_asked_again() {
    let mut harness = served(socket(1), ACCEPTS_SETTINGS);
    let _ = harness.receive(socket(1), say(2).asking(REQUEST));
    let _ = harness.closes(1);
    assert_eq!(harness.refuses("it is not approved"), []);
    assert!(error_in(&harness.receive(socket(2), say(3))).is_some());

    let mut harness = served(HTTP, ACCEPTS_SETTINGS);
    assert_eq!(harness.refuses("too old"), []);
    let reply = harness.receive(HTTP, say(2).asking(REQUEST));
    assert_eq!(error_in(&reply), None);
    assert_eq!(harness.request.as_deref(), Some(REQUEST));
    assert_eq!(error_in(&harness.receive(HTTP, say(3))), None);
}

#[test]
fn truncates_the_certificate_rejection_reason() {
    let mut harness = served(socket(1), ACCEPTS_SETTINGS);
    let pushed = harness.refuses(&"x".repeat(100_000));
    assert!(error_in(&pushed[0].1).unwrap().len() < 600);
}

#[test]
fn certificate_request_permits_one_connection_settings_offer() {
    // AMB-32: the agent does not declare that it accepts connection settings
    for channel in [socket(1), HTTP] {
        let mut harness = served(channel, CAPABLE);
        let _ = harness.receive(channel, say(2).asking(REQUEST));
        let _ = harness.receive(channel, say(3));
        harness.offer.connection_settings = Some(settings("with-certificate"));
        let pushed = harness.pushes();
        let reply = harness.receive(channel, say(4));
        assert_eq!(pushed.iter().map(|(_, message)| message).chain([&reply]).filter_map(host_in).count(), 1);
        harness.offer.connection_settings = Some(settings("changed"));
        assert_eq!(harness.pushes(), []);
        assert_eq!(host_in(&harness.receive(channel, say(5))), None, "one offer");

        let again = harness.receive(channel, say(6).asking(REQUEST));
        assert_eq!(host_in(&again).as_deref(), Some("changed"), "it is there already: in the reply");
        let copy = harness.receive(channel, say(6).asking(REQUEST));
        assert_eq!(host_in(&copy).as_deref(), Some("changed"), "RTY-02");
    }
}

#[test]
fn certificate_rejection_revokes_the_permission_for_an_offer() {
    for when in ["at once", "later"] {
        let mut harness = served(socket(1), CAPABLE);
        let _ = harness.receive(socket(1), say(2).asking(REQUEST));
        if when == "later" {
            let _ = harness.refuses("no");
        } else {
            let _ = refused_at_once(&mut harness, socket(1), &say(3).asking(REQUEST), "no");
        }
        harness.offer.connection_settings = Some(settings("new"));
        assert_eq!(harness.pushes(), [], "{when}");
    }
}

#[test]
fn renewal_request_does_not_repeat_the_previous_certificate_offer() {
    // CSR-08: the agent has the certificate from its previous request and renews it
    let mut harness = served(socket(1), REPORTS_SETTINGS);
    let _ = harness.receive(socket(1), say(2).asking(REQUEST));
    harness.offer.connection_settings = Some(settings("first"));
    assert_eq!(harness.pushes().len(), 1);
    let _ = harness.receive(socket(1), say(3).settings("first", Applied));
    let reply = harness.receive(socket(1), say(4).asking(REQUEST));
    assert!(is_acknowledgement(&reply));
    harness.offer.connection_settings = Some(settings("second"));
    assert_eq!(host_in(&harness.pushes()[0].1).as_deref(), Some("second"));
}

#[test]
fn repeated_certificate_requests_get_a_limited_number_of_offers() {
    // CSR-08, AMB-29: the agent lost the certificate, or the offer was lost; no loop if the agent asks at every start
    for capabilities in [CAPABLE, ACCEPTS_SETTINGS, REPORTS_SETTINGS] {
        let mut harness = served(HTTP, capabilities);
        harness.offer.connection_settings = Some(settings("with-certificate"));
        let mut offers = 0;
        for number in 2..30 {
            offers += usize::from(host_in(&granted(&mut harness, &say(number).asking(REQUEST))).is_some());
        }
        assert_eq!(offers, 3, "{capabilities:#x}");
        harness.later(120);
        let reply = granted(&mut harness, &say(30).asking(REQUEST));
        assert_eq!(host_in(&reply).as_deref(), Some("with-certificate"), "after the retry delay");
        let named = say(31).capable(REPORTS_SETTINGS).settings("with-certificate", Applied).asking(REQUEST);
        harness.later(3600);
        assert_eq!(host_in(&granted(&mut harness, &named)), None, "it reports the hash");
    }
}

/// Receives a request for a certificate that the offer already contains.
fn granted(harness: &mut SessionHarness, say: &MessageBuilder) -> ServerToAgent {
    harness.answer = CertificateAnswer::Offered;
    harness.receive(HTTP, say)
}

#[test]
fn ignores_certificate_requests_from_possible_duplicates_and_leaving_agents() {
    // AMB-14
    let mut harness = served(socket(1), ACCEPTS_SETTINGS);
    let _ = harness.receive(socket(2), full(0).asking(REQUEST));
    assert_eq!(harness.request, None);
    let mut harness = served(socket(1), ACCEPTS_SETTINGS);
    let _ = harness.receive(socket(1), say(2).asking(REQUEST).goodbye());
    assert_eq!(harness.request, None);
}
