use opamp_operator_api::{agent_fleet::AgentFleet, identity::Audience};
use opamp_operator_core::fleets::{AnonymousNamespaces, Policy, fleet::Offering};
use serde_json::{Value, json};

use super::*;
use crate::{agents::cache::AgentCache, authentication::principal::Proof};

const OWN: &str = "opamp-system";
/// The agent whose instance UID all clients use.
const VICTIM: &str = "01900000-0000-7000-8000-000000000001";
/// Another agent, which has its own certificate.
const OTHER: &str = "01900000-0000-7000-8000-000000000002";
/// One minute after [`MADE`].
const NOW: Timestamp = Timestamp::constant(1_795_953_660, 0);
const MADE: &str = "2026-11-29T12:00:00Z";
const LONG_AGO: &str = "2026-11-28T12:00:00Z";

fn uid(name: &str) -> InstanceUid {
    InstanceUid::from_name(name).expect("a uid")
}

fn fleet(namespace: &str, name: &str, enrollment: &Value) -> Arc<FleetEntry> {
    let spec = json!({"selector": {}, "enrollment": enrollment});
    let mut fleet = AgentFleet::new(name, serde_json::from_value(spec).expect("a spec"));
    (fleet.metadata.namespace, fleet.metadata.uid) = (Some(namespace.into()), Some(format!("{namespace}-{name}")));
    FleetEntry::new(&fleet, Offering::NoRevision).expect("a fleet").into()
}

/// Returns the fleets `edge` and `core` in `telemetry`, `edge` in `shop`, and `open` in `plain`, which accepts clients
/// without credentials.
fn snapshot() -> FleetSnapshot {
    let gateways = json!({"gateways": [{"identity": format!("certificate:telemetry/core/{OTHER}")}]});
    let fleets = vec![
        fleet("telemetry", "edge", &json!({})),
        fleet("telemetry", "core", &gateways),
        fleet("shop", "edge", &json!({})),
        fleet("plain", "open", &json!({"methods": ["Anonymous"]})),
    ];
    FleetSnapshot::new(fleets, Policy { anonymous: AnonymousNamespaces::All, ..Policy::default() }, 1)
}

fn principal(identity: &str) -> Principal {
    let identity = Identity::parse(identity).unwrap_or_else(|| panic!("{identity}"));
    let audiences = [Audience::OwnNamespace, Audience::Namespace("telemetry".into())].into();
    Principal { identity, audiences, proof: Proof::None, expires: None }
}

/// An object of the victim in the API server.
#[derive(Clone)]
struct Object(Value);

impl Object {
    fn in_namespace(namespace: &str) -> Self {
        Self(json!({
            "metadata": {"name": VICTIM, "namespace": namespace, "resourceVersion": "1", "creationTimestamp": LONG_AGO,
                "labels": {"opamp.dev/fleet": "edge"}},
            "spec": {},
            "status": {},
        }))
    }

    fn access(mut self, access: &str) -> Self {
        self.0["spec"]["access"] = access.into();
        self
    }

    fn used_by_identity(mut self, identity: &str) -> Self {
        self.0["status"]["connection"] = json!({"transport": "WebSocket", "method": "Anonymous", "remoteAddress": "10.0.0.9:1",
                "replica": "replica-0", "incarnation": "1", "epoch": 3, "since": MADE, "identity": identity});
        self
    }

    fn written_by(mut self, replica: &str) -> Self {
        self.0["status"]["connection"]["replica"] = replica.into();
        self
    }

    fn with_certificate(mut self, not_after: &str, in_use_since: Option<&str>) -> Self {
        self.0["status"]["certificate"] = json!({"serial": "0a", "notAfter": not_after});
        if let Some(since) = in_use_since {
            self.0["status"]["certificate"]["inUseSince"] = since.into();
        }
        self
    }

    fn made(mut self, at: &str) -> Self {
        self.0["metadata"]["creationTimestamp"] = at.into();
        self
    }
}

const TOMORROW: &str = "2026-11-30T12:00:00Z";
const YESTERDAY: &str = "2026-11-28T12:00:00Z";

fn summaries(objects: &[Object]) -> Vec<Arc<AgentSummary>> {
    AgentCache::with_agents(objects.iter().map(|object| object.0.clone())).all()
}

/// Returns the decision about a message from this identity with the victim's instance UID.
fn decision_for(identity: &str, objects: &[Object]) -> Result<(), AuthorizationError> {
    decision_with(identity, objects, None, None)
}

fn decision_with(
    identity: &str,
    objects: &[Object],
    live: Option<&Principal>,
    previous_uid: Option<InstanceUid>,
) -> Result<(), AuthorizationError> {
    let request = AuthorizationRequest {
        uid: uid(VICTIM),
        principal: &principal(identity),
        objects: &summaries(objects),
        current_principal: live,
        is_certificate_valid: true,
        previous_uid,
        owner: &owner(),
        own_namespace: OWN,
        fleets: &snapshot(),
        now: NOW,
    };
    request.decide()
}

/// Returns another replica than the one that wrote the objects of these tests.
fn owner() -> HolderIdentity {
    HolderIdentity::new("replica-1", "1")
}

fn own_certificate() -> String {
    format!("certificate:telemetry/edge/{VICTIM}")
}

fn enrolled() -> Object {
    Object::in_namespace("telemetry").used_by_identity(&own_certificate())
}

fn with_token() -> Object {
    Object::in_namespace("telemetry").used_by_identity("token:telemetry/edge")
}

const ADMITTED: Result<(), AuthorizationError> = Ok(());
const NOT_ADMITTED: Result<(), AuthorizationError> = Err(AuthorizationError::NoAccess(DisconnectReason::NotAdmitted));
const DENIED: Result<(), AuthorizationError> =
    Err(AuthorizationError::NoAccess(DisconnectReason::AccessDenied(AccessDenial::Denied)));
const REVOKED: Result<(), AuthorizationError> =
    Err(AuthorizationError::NoAccess(DisconnectReason::AccessDenied(AccessDenial::Revoked)));
const OTHERS: Result<(), AuthorizationError> = Err(AuthorizationError::UidTaken(UidConflict::OtherIdentity));
const CERTIFIED: Result<(), AuthorizationError> = Err(AuthorizationError::UidTaken(UidConflict::CertificateInUse));

#[test]
fn new_agent_is_admitted_if_a_fleet_accepts_its_identity() {
    for (identity, expected) in [
        ("token:telemetry/edge", ADMITTED),
        ("token:telemetry/*", ADMITTED),
        ("serviceaccount:telemetry/collector", ADMITTED),
        ("anonymous", ADMITTED),
        (&own_certificate(), ADMITTED),
        (&format!("ca:telemetry/edge/{}", "5e".repeat(32)), ADMITTED),
        ("token:elsewhere/edge", NOT_ADMITTED),
        ("token:telemetry/gone", NOT_ADMITTED),
        ("basic:telemetry/edge/user", NOT_ADMITTED),
        ("serviceaccount:elsewhere/collector", NOT_ADMITTED),
    ] {
        assert_eq!(decision_for(identity, &[]), expected, "{identity}");
    }
}

#[test]
fn client_with_another_identity_gets_a_new_uid() {
    let key = "5e".repeat(32);
    for recorded in [
        "token:telemetry/edge",
        "token:telemetry/*",
        "serviceaccount:telemetry/collector",
        "anonymous",
        &format!("ca:telemetry/edge/{key}"),
    ] {
        for speaker in [
            "token:telemetry/edge",
            "token:telemetry/*",
            "token:shop/edge",
            "serviceaccount:telemetry/collector",
            "serviceaccount:telemetry/other",
            "anonymous",
            &format!("ca:telemetry/edge/{key}"),
            &format!("ca:telemetry/edge/{}", "5f".repeat(32)),
        ] {
            let expected = if speaker == recorded { ADMITTED } else { OTHERS };
            let object = Object::in_namespace("telemetry").used_by_identity(recorded);
            assert_eq!(decision_for(speaker, &[object]), expected, "{recorded}, then {speaker}");
        }
    }
    let of_the_future = Object::in_namespace("telemetry").used_by_identity("passkey:telemetry/edge");
    assert_eq!(decision_for("token:telemetry/edge", &[of_the_future]), OTHERS);
}

#[test]
fn own_certificate_replaces_the_recorded_identity() {
    for (case, identity, objects, expected) in [
        ("from a token", own_certificate(), vec![with_token()], ADMITTED),
        (
            "from a ServiceAccount",
            own_certificate(),
            vec![Object::in_namespace("telemetry").used_by_identity("serviceaccount:shop/collector")],
            ADMITTED,
        ),
        ("by itself", own_certificate(), vec![enrolled()], ADMITTED),
        ("of another fleet there", format!("certificate:telemetry/core/{VICTIM}"), vec![enrolled()], ADMITTED),
        (
            "an agent that no fleet took yet",
            own_certificate(),
            vec![Object::in_namespace(OWN).used_by_identity("token:telemetry/*")],
            ADMITTED,
        ),
        ("of another namespace", format!("certificate:shop/edge/{VICTIM}"), vec![with_token()], OTHERS),
        (
            "of another namespace, an agent that no fleet took yet",
            format!("certificate:shop/edge/{VICTIM}"),
            vec![Object::in_namespace(OWN).used_by_identity("token:telemetry/*")],
            OTHERS,
        ),
        (
            "of another namespace, against one in use",
            format!("certificate:shop/edge/{VICTIM}"),
            vec![enrolled().with_certificate(TOMORROW, Some(MADE))],
            CERTIFIED,
        ),
    ] {
        assert_eq!(decision_for(&identity, &objects), expected, "{case}");
    }
}

#[test]
fn certificate_in_use_blocks_other_identities_until_it_expires() {
    // AMB-28
    let in_use = |object: Object| object.with_certificate(TOMORROW, Some(MADE));
    let ended = |object: Object| object.with_certificate(YESTERDAY, Some(LONG_AGO));
    for (case, identity, object, expected) in [
        ("the token that it enrolled with", "token:telemetry/edge", in_use(enrolled()), CERTIFIED),
        ("a token that is recorded all the same", "token:telemetry/edge", in_use(with_token()), CERTIFIED),
        ("another token", "token:telemetry/*", in_use(enrolled()), CERTIFIED),
        ("nothing", "anonymous", in_use(enrolled()), CERTIFIED),
        ("itself", &own_certificate(), in_use(enrolled()), ADMITTED),
        (
            "the token, one issued and not used yet",
            "token:telemetry/edge",
            with_token().with_certificate(TOMORROW, None),
            ADMITTED,
        ),
        (
            "another, one issued and not used yet",
            "token:telemetry/*",
            with_token().with_certificate(TOMORROW, None),
            OTHERS,
        ),
        ("a certificate that no status shows", "token:telemetry/edge", enrolled(), OTHERS),
        ("expired: the token of its fleet", "token:telemetry/edge", ended(enrolled()), ADMITTED),
        ("expired: another that its fleet admits", "serviceaccount:telemetry/any", ended(enrolled()), ADMITTED),
        ("expired: one of another fleet", "token:telemetry/core", ended(enrolled()), OTHERS),
        ("expired: one of another namespace", "token:shop/edge", ended(enrolled()), OTHERS),
        ("expired: nothing", "anonymous", ended(enrolled()), OTHERS),
        ("expired and enrolled again", "token:telemetry/*", ended(with_token()), OTHERS),
    ] {
        assert_eq!(decision_for(identity, &[object]), expected, "{case}");
    }
}

#[test]
fn agent_can_enroll_again_after_its_ca_is_replaced() {
    let in_use = || enrolled().with_certificate(TOMORROW, Some(MADE));
    for (case, identity, is_certificate_valid, expected) in [
        ("it is valid", "token:telemetry/edge", true, CERTIFIED),
        ("its CA was replaced: the token of its fleet", "token:telemetry/edge", false, ADMITTED),
        ("its CA was replaced: one of another fleet", "token:telemetry/core", false, OTHERS),
        ("its CA was replaced: nothing", "anonymous", false, OTHERS),
    ] {
        let request = AuthorizationRequest {
            uid: uid(VICTIM),
            principal: &principal(identity),
            objects: &summaries(&[in_use()]),
            current_principal: None,
            is_certificate_valid,
            previous_uid: None,
            owner: &owner(),
            own_namespace: OWN,
            fleets: &snapshot(),
            now: NOW,
        };
        assert_eq!(request.decide(), expected, "{case}");
    }
}

#[test]
fn denied_agent_stays_denied_after_its_certificate_expires() {
    let ended = enrolled().with_certificate(YESTERDAY, Some(LONG_AGO));
    let access = |access| ended.clone().access(access);
    assert_eq!(decision_for("token:telemetry/edge", &[access("Approved")]), ADMITTED);
    assert_eq!(decision_for("token:telemetry/edge", &[access("Denied")]), DENIED);
}

#[test]
fn certificate_authorizes_only_its_own_agent() {
    // CSR-10, CSR-11
    let thief = format!("certificate:telemetry/edge/{OTHER}");
    let stolen = Err(AuthorizationError::UidTaken(UidConflict::IssuedTo(uid(OTHER))));
    let of_the_thief = |object: Object| object.used_by_identity(&thief);
    for (case, objects, previous_uid, expected) in [
        ("an agent of a token", vec![with_token()], None, stolen),
        ("an agent of a certificate", vec![enrolled().with_certificate(TOMORROW, Some(MADE))], None, stolen),
        ("an agent without an object", vec![], None, stolen),
        ("a uid that it was given", vec![], Some(uid(OTHER)), ADMITTED),
        ("a uid that another was given", vec![], Some(uid(VICTIM)), stolen),
        (
            "a uid that another replica gave it",
            vec![of_the_thief(Object::in_namespace("telemetry")).made(MADE)],
            None,
            ADMITTED,
        ),
        (
            "a uid that it used here, as a gateway perhaps",
            vec![of_the_thief(Object::in_namespace("telemetry")).made(MADE).written_by("replica-1")],
            None,
            stolen,
        ),
        (
            "one that it should have a certificate for by now",
            vec![of_the_thief(Object::in_namespace("telemetry"))],
            None,
            stolen,
        ),
        ("a uid that it was given and that belongs to another agent", vec![with_token()], Some(uid(OTHER)), OTHERS),
    ] {
        assert_eq!(decision_with(&thief, &objects, None, previous_uid), expected, "{case}");
    }
}

#[test]
fn gateway_certificate_authorizes_other_agents_of_its_fleet() {
    let gateway = format!("certificate:telemetry/core/{OTHER}");
    let unlisted = format!("certificate:telemetry/edge/{OTHER}");
    let recorded = |identity: &str| Object::in_namespace("telemetry").used_by_identity(identity);
    for (case, identity, objects, expected) in [
        ("an unknown agent", &gateway, vec![], ADMITTED),
        ("one of its own", &gateway, vec![recorded(&gateway)], ADMITTED),
        ("one that uses a token", &gateway, vec![with_token()], OTHERS),
        ("one with a certificate", &gateway, vec![enrolled().with_certificate(TOMORROW, Some(MADE))], CERTIFIED),
        ("a denied one", &gateway, vec![recorded(&gateway).access("Denied")], DENIED),
        (
            "listed in another fleet than its own",
            &unlisted,
            vec![],
            Err(AuthorizationError::UidTaken(UidConflict::IssuedTo(uid(OTHER)))),
        ),
    ] {
        assert_eq!(decision_for(identity, &objects), expected, "{case}");
    }
}

#[test]
fn access_denial_applies_in_the_agents_and_the_operators_namespace() {
    let unclaimed = |namespace: &str, access: &str| Object::in_namespace(namespace).access(access);
    for (case, identity, objects, expected) in [
        ("where it is", "token:telemetry/edge", vec![with_token().access("Denied")], DENIED),
        ("revoked, under a shared token", "token:telemetry/edge", vec![with_token().access("Revoked")], REVOKED),
        ("revoked, with its certificate", &own_certificate(), vec![enrolled().access("Revoked")], REVOKED),
        ("revoked, never a new uid", "token:shop/edge", vec![with_token().access("Revoked")], REVOKED),
        ("by the operator's people", "token:telemetry/edge", vec![with_token(), unclaimed(OWN, "Denied")], DENIED),
        ("by them, before it was ever there", "token:shop/edge", vec![unclaimed(OWN, "Revoked")], REVOKED),
        ("both", "token:telemetry/edge", vec![with_token().access("Denied"), unclaimed(OWN, "Revoked")], REVOKED),
        ("before it was ever there", "token:telemetry/edge", vec![unclaimed("telemetry", "Denied")], DENIED),
        (
            "in an unrelated namespace",
            "token:telemetry/edge",
            vec![with_token(), unclaimed("shop", "Denied")],
            ADMITTED,
        ),
        ("by such, of an agent that may join there", "token:shop/edge", vec![unclaimed("shop", "Denied")], DENIED),
        (
            "approved here and denied there",
            "token:telemetry/edge",
            vec![with_token().access("Approved"), unclaimed(OWN, "Denied")],
            DENIED,
        ),
    ] {
        assert_eq!(decision_for(identity, &objects), expected, "{case}");
    }
}

#[test]
fn agent_object_without_a_connection_does_not_decide_ownership() {
    // Users of another namespace create an object with the victim's name, to take over the agent.
    let bait = Object::in_namespace("shop").access("Approved").made(MADE);
    assert_eq!(decision_for("token:shop/edge", &[bait.clone(), with_token()]), OTHERS);
    let forged = Object::in_namespace("shop").with_certificate(TOMORROW, Some(MADE));
    assert_eq!(decision_for("token:telemetry/edge", &[forged, with_token()]), ADMITTED);
    assert_eq!(decision_for("token:telemetry/edge", &[bait, with_token()]), ADMITTED);
}

#[test]
fn live_identity_takes_precedence_over_the_recorded_one() {
    let live = |identity: &str, expires: Option<&str>| Principal {
        expires: expires.map(|time| time.parse().expect("a time")),
        ..principal(identity)
    };
    let token = "token:telemetry/edge";
    for (case, speaker, identity, objects, expected) in [
        ("another, nothing written", live(token, None), "token:telemetry/*", vec![], OTHERS),
        ("the same, nothing written", live(token, None), token, vec![], ADMITTED),
        (
            "its certificate, the token written",
            live(&own_certificate(), Some(TOMORROW)),
            token,
            vec![with_token()],
            CERTIFIED,
        ),
        ("its expired certificate", live(&own_certificate(), Some(YESTERDAY)), token, vec![with_token()], ADMITTED),
        ("a token, the certificate comes", live(token, None), &own_certificate(), vec![with_token()], ADMITTED),
        (
            "a token, a certificate of another namespace comes",
            live(token, None),
            &format!("certificate:shop/edge/{VICTIM}"),
            vec![],
            OTHERS,
        ),
    ] {
        assert_eq!(decision_with(identity, &objects, Some(&speaker), None), expected, "{case}");
    }
}

#[test]
fn approval_is_valid_only_in_its_own_namespace() {
    let manual = fleet("telemetry", "edge", &json!({"approval": "Manual"}));
    let automatic = fleet("telemetry", "edge", &json!({}));
    for (fleet, approved_in, expected) in [
        (&automatic, vec![], Acceptance::Admitted),
        (&manual, vec![], Acceptance::Pending),
        (&manual, vec!["shop"], Acceptance::Pending),
        (&manual, vec!["shop", "telemetry"], Acceptance::Admitted),
    ] {
        let approved = summaries(&[enrolled().access("Approved")]).remove(0);
        let object =
            |namespace: &&str| Arc::new(AgentSummary { namespace: (*namespace).into(), ..(*approved).clone() });
        let objects: Vec<_> = approved_in.iter().map(object).collect();
        assert_eq!(acceptance(fleet, &objects), expected, "{approved_in:?}");
    }
}
