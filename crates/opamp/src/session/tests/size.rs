//! The memory use of a session. Each replica has ten thousand sessions, so the size of each one has a limit.

use super::*;
use crate::{messages::KeyValue, reports::AttributeMap};

/// What the allocator adds to a string, in bytes.
const OVERHEAD: usize = 16;

fn map(map: &AttributeMap) -> usize {
    let pairs: usize = map.pairs().map(|(key, value)| key.len() + value.len() + size_of::<[usize; 2]>()).sum();
    // Two reference counts, a string and a vector.
    size_of::<[usize; 8]>() + 3 * OVERHEAD + pairs
}

/// Returns the heap memory of a session, including the overhead of the allocator.
fn heap(session: &Session) -> usize {
    let record = session.record();
    let description = record.description.as_ref().unwrap();
    let health = record.health.as_deref().unwrap();
    let report = record.offers[OfferKind::RemoteConfig].report.as_deref().unwrap();
    let texts = [health.status.len(), health.last_error.capacity(), report.hash.capacity(), report.error.capacity()];
    let texts: usize = texts.into_iter().filter(|capacity| *capacity > 0).map(|capacity| capacity + OVERHEAD).sum();
    map(&description.identifying)
        + map(&description.non_identifying)
        + texts
        + size_of_val(report)
        + size_of_val(health)
        + 2 * OVERHEAD
}

#[test]
fn typical_session_uses_at_most_1500_bytes() {
    let attribute = |key: &str, value: &str| KeyValue {
        key: key.into(),
        value: Some(AnyValue { value: Some(Value::StringValue(value.into())) }),
    };
    let mut report = full(1).status("a", RemoteConfigStatuses::Applied);
    report.0.agent_description = Some(AgentDescription {
        identifying_attributes: vec![
            attribute("service.name", "io.opentelemetry.collector"),
            attribute("service.version", "0.140.0"),
            attribute("service.namespace", "telemetry"),
            attribute("service.instance.id", "0190c3f2-7d1e-7c3b-9f61-2a4d5e6f7081"),
        ],
        non_identifying_attributes: vec![
            attribute("host.name", "ip-10-0-112-37.eu-central-1.compute.internal"),
            attribute("host.arch", "amd64"),
            attribute("os.type", "linux"),
            attribute("os.description", "Ubuntu 24.04.1 LTS"),
            attribute("deployment.environment", "production"),
            attribute("cloud.region", "eu-central-1"),
        ],
    });
    let mut harness = SessionHarness::new();
    let _ = harness.receive(socket(1), report);
    let (own, heap) = (size_of::<Session>(), heap(&harness.session));
    assert!(own + heap <= 1500, "{own} + {heap} bytes");
}

#[test]
fn session_takes_at_most_560_bytes_and_allocates_only_for_the_offers_that_it_gets() {
    let mut harness = SessionHarness::known(socket(1));
    harness.offer = offering("a");
    harness.session.enqueue(OneTimeMessage::CertificateRefusal("no".into()));
    assert_eq!(harness.pushes().len(), 2);
    let session = harness.session;
    assert!(session.queue.is_none() && session.offers[OfferKind::ConnectionSettings].is_none());
    let sizes = (size_of::<Session>(), size_of::<OfferHistory>());
    assert!(sizes.0 <= 560 && sizes.1 <= 120, "{sizes:?}");
}

#[test]
fn disconnect_frees_the_queue_of_the_connection() {
    let mut session = SessionHarness::known(socket(1)).session;
    assert!(session.set_custom_capabilities(["com.example"].into_iter()));
    let _ = session.disconnect(Now { instant: Instant::now(), wall: Timestamp::UNIX_EPOCH });
    assert!(session.queue.is_none());
}
