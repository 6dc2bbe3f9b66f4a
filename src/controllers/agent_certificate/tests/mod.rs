//! Tests of both certificate controllers, and the agents and fleets that they share.

mod client_ca_owners;
mod cluster;
mod controller;
mod convergence;
mod external_issuers;
mod invalid_objects;
mod plan;
mod random_events;

use std::{collections::BTreeMap, sync::Arc};

use fake_api_server::{ApiServer, Kind};
use jiff::Timestamp;
use kube::{Client, CustomResourceExt as _};
use opamp::InstanceUid;
use opamp_operator_api::{ObjectKey, agent::Agent};
use opamp_operator_core::{
    agent_summary::AgentSummary,
    fixtures,
    fleets::{
        FleetEntry, LoadedRevision, Policy,
        fleet::{Offering, Revisions},
    },
    revisions::{
        connection_settings::{RevisionCertificate, RevisionConnection, RevisionConnectionSettings},
        revision::Revision,
    },
    rollout::order::Threshold,
};
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::{
    agents::cache::AgentCache,
    certificates::{
        certificate_cache::CertificateCache,
        certificate_secret::KeyOrigin,
        metrics::CertificateMetrics,
        serial::Serial,
        server_names::server_names,
        tests::{at, authority, certificate_secret, name, uid},
        trust_store::TrustStore,
    },
    controllers::certificate_context::CertificateContext,
    fleet_cache::FleetCache,
    kubernetes::Scope,
};

/// What the users and the replicas have decided about an agent.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Eligibility {
    Admitted,
    PendingApproval,
    Denied,
    Revoked,
}

/// The fields of an Agent that matter for certificates. The agent has been connected for a long time.
#[derive(Clone, Debug)]
struct Member {
    agent: InstanceUid,
    fleet: Option<String>,
    eligibility: Eligibility,
    /// An agent can receive a key from the operator only if it accepts connection settings.
    key_origin: KeyOrigin,
    current_serial: Option<Serial>,
    current_not_after: Option<Timestamp>,
    in_use_since: Option<Timestamp>,
    has_finalizer: bool,
}

impl Member {
    /// Returns the Agent object. Its status does not show a denial or revocation yet.
    fn object(&self, namespace: &str) -> Value {
        let (access, accepted, reason) = match self.eligibility {
            Eligibility::Admitted => (None, "True", "Admitted"),
            Eligibility::PendingApproval => (None, "False", "PendingApproval"),
            Eligibility::Denied => (Some("Denied"), "True", "Admitted"),
            Eligibility::Revoked => (Some("Revoked"), "True", "Admitted"),
        };
        let time = |time: Option<Timestamp>| time.unwrap_or_else(|| at(-3_600)).to_string();
        let condition = |kind: &str, status: &str, reason: &str| {
            json!({"type": kind, "status": status, "reason": reason, "message": "",
                "lastTransitionTime": time(None)})
        };
        let certificate = self.current_serial.as_ref().map(|serial| {
            json!({"serial": serial.to_string(), "notAfter": time(self.current_not_after),
                "inUseSince": time(self.in_use_since)})
        });
        let capability = (self.key_origin == KeyOrigin::Operator).then_some("AcceptsOpAMPConnectionSettings");
        let finalizer = self.has_finalizer.then_some("opamp.dev/revocation");
        let hash = fleet(RevisionCertificate::Issued).revisions().next().unwrap().hash().short();
        json!({"apiVersion": "opamp.dev/v1alpha1", "kind": "Agent", "spec": {"access": access},
            "metadata": {"namespace": namespace, "name": self.agent.to_string(), "finalizers": finalizer.as_slice()},
            "status": {"fleet": self.fleet, "capabilities": capability.as_slice(), "certificate": certificate,
                "revision": {"hash": hash, "fleetUID": "fleet-uid", "epoch": 1},
                "conditions": [condition("Accepted", accepted, reason), condition("Connected", "True", "Open")]}})
    }

    fn summary(&self, namespace: &str) -> Arc<AgentSummary> {
        AgentCache::with_agents([self.object(namespace)]).all().remove(0)
    }
}

fn member(number: u8, eligibility: Eligibility, key_origin: KeyOrigin) -> (ObjectKey, Member) {
    let member = Member {
        agent: uid(number),
        fleet: Some("edge".into()),
        eligibility,
        key_origin,
        current_serial: None,
        current_not_after: None,
        in_use_since: None,
        has_finalizer: false,
    };
    (agent_key("telemetry", &uid(number)), member)
}

fn agent_key(namespace: &str, agent: &InstanceUid) -> ObjectKey {
    ObjectKey::new(namespace, agent.to_string())
}

/// Returns the API server of a cluster that has cert-manager.
fn api_server() -> ApiServer {
    ApiServer::with_kinds([Agent::crd().into(), certificate_requests()])
}

fn certificate_requests() -> Kind {
    Kind::custom("cert-manager.io/v1", "CertificateRequest", "certificaterequests")
}

/// The Agents and fleets of a cluster.
struct Resources {
    members: BTreeMap<ObjectKey, Member>,
    fleets: Vec<Arc<FleetEntry>>,
}

impl Resources {
    fn add_fleet(&mut self, namespace: &str, name: &str) {
        self.fleets.push(Arc::new(FleetEntry {
            namespace: namespace.into(),
            name: name.into(),
            ..fleet(RevisionCertificate::Issued)
        }));
    }
}

/// Returns these agents and one fleet that issues certificates.
fn resources_of(members: impl IntoIterator<Item = (ObjectKey, Member)>) -> Resources {
    Resources { members: members.into_iter().collect(), fleets: vec![Arc::new(fleet(RevisionCertificate::Issued))] }
}

/// Returns the fleet `edge` in `telemetry`. Its certificates are valid for ten minutes and renewed from the sixth on.
fn fleet(certificate: RevisionCertificate) -> FleetEntry {
    let settings = RevisionConnectionSettings {
        name: "edge".into(),
        opamp: Some(RevisionConnection {
            endpoint: "wss://opamp.example.com/v1/opamp".into(),
            headers: Vec::new(),
            certificate,
            tls: None,
            proxy: None,
        }),
        heartbeat_seconds: 30,
        ..RevisionConnectionSettings::default()
    };
    let revision = Revision { opamp: Some(settings), ..Revision::default() };
    let loaded = Arc::new(LoadedRevision::new(revision.hash(), revision));
    let revisions =
        Revisions { current: Some(loaded), update: None, threshold: Threshold::All, rollout_epoch: 1, attempt: None };
    FleetEntry {
        uid: "fleet-uid".into(),
        enrollment: serde_json::from_value(json!({"certificates": {"duration": "10m", "renewBefore": "200s"}}))
            .unwrap(),
        offering: Offering::Revisions(revisions),
        ..fixtures::fleet("telemetry", "edge")
    }
}

impl CertificateContext {
    /// Returns a context with empty caches.
    pub(in crate::controllers) fn empty(client: Client) -> Self {
        Self {
            watches: client.clone().into(),
            client,
            namespace: "opamp-system".into(),
            cluster: None,
            server_names: Some(server_names(&[], "opamp-system")),
            agents: AgentCache::new(&Scope::All, "opamp-system"),
            fleet_cache: FleetCache::fixed(
                Vec::new(),
                Policy {
                    issuers: ["ClusterIssuer/corp", "ClusterIssuer/corporate"].map(String::from).into(),
                    ..Policy::default()
                },
            ),
            certificates: CertificateCache::new(&Scope::All),
            trust: TrustStore::new(),
            metrics: CertificateMetrics::default(),
            named_cas: watch::Sender::default().subscribe(),
            ca: watch::Sender::default(),
            crl_update_requested: watch::Sender::default(),
            faults: watch::Sender::default(),
        }
    }
}
