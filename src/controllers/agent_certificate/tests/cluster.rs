//! A cluster in memory, with the objects that plans change.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use jiff::Timestamp;
use k8s_openapi::{
    api::core::v1::{ConfigMap, Secret},
    apimachinery::pkg::apis::meta::v1::Time,
};
use kube::ResourceExt as _;
use opamp_operator_core::fleets::Policy;
use serde_json::Value;

use super::{
    Eligibility, Member, Resources, agent_key, at,
    certificate_secret::{holder, patched, request},
    member, resources_of, uid,
};
use crate::{
    agents::cache::deleted_revoked_agents::DeletedRevokedAgents,
    certificates::{
        certificate_secret::{AgentCertificate, KeyOrigin},
        config_maps::{PublishedRevocations, TrustedAuthorities},
        serial::Serial,
    },
    controllers::{
        agent_certificate::{
            actions::{self, CsrAction},
            observe::{NamespacedAgent, ObservedCertificates},
            plan::{CertificateStep, LeaderTimes, plan},
            revocation::RevocationPlanner,
        },
        certificate_authority::plan::plan_revocation_list,
        certificate_context::SigningCa,
    },
    fleet_cache::FleetCache,
};

pub(super) struct World {
    pub(super) secrets: BTreeMap<String, Secret>,
    pub(super) published: Option<ConfigMap>,
    pub(super) resources: Resources,
    pub(super) deleted: DeletedRevokedAgents,
    pub(super) ca: SigningCa,
    pub(super) now: Timestamp,
    /// The state that the leader keeps in memory.
    pub(super) leader: RefCell<LeaderTimes>,
    /// The number of writes so far.
    pub(super) writes: usize,
}

impl World {
    /// Creates a cluster with one fleet that issues certificates and has no agents.
    pub(super) fn new() -> Self {
        let authority = super::authority();
        let trusted =
            TrustedAuthorities { cluster: "c".into(), bundle: Vec::new(), issuers: [authority.fields().key].into() };
        let mut world = Self {
            secrets: BTreeMap::new(),
            published: None,
            resources: resources_of([]),
            deleted: DeletedRevokedAgents::default(),
            ca: SigningCa { authority, trusted },
            now: at(0),
            leader: RefCell::new(LeaderTimes::new(Timestamp::UNIX_EPOCH)),
            writes: 0,
        };
        world.settle();
        world
    }

    pub(super) fn join(&mut self, number: u8, eligibility: Eligibility, key_origin: KeyOrigin) -> &mut Member {
        let (key, member) = member(number, eligibility, key_origin);
        self.resources.members.entry(key).insert_entry(member).into_mut()
    }

    pub(super) fn member(&mut self, number: u8) -> &mut Member {
        self.resources.members.get_mut(&agent_key("telemetry", &uid(number))).unwrap()
    }

    /// Connects the agent with its newest certificate, if it has one.
    pub(super) fn connect(&mut self, number: u8) {
        let bundles = self.of(number).into_iter().filter_map(|it| it.issued.clone());
        let newest = bundles.max_by_key(|bundle| bundle.certificate.not_after);
        let member = self.resources.members.get_mut(&agent_key("telemetry", &uid(number)));
        if let (Some(bundle), Some(member)) = (newest, member) {
            let (serial, not_after) = (bundle.certificate.serial.clone(), bundle.certificate.not_after);
            if member.current_serial.as_ref() != Some(&serial) {
                member.in_use_since = Some(self.now);
            }
            (member.current_serial, member.current_not_after) = (Some(serial), Some(not_after));
        }
    }

    /// Submits a CSR of this agent, as a replica does.
    pub(super) fn submit_csr(&mut self, number: u8) -> String {
        let secret = holder(number).request_secret(&request(number));
        let name = secret.name_any();
        self.create(secret);
        name
    }

    pub(super) fn create(&mut self, mut secret: Secret) {
        self.writes += 1;
        secret.metadata.resource_version = Some(self.writes.to_string());
        secret.metadata.creation_timestamp = Some(Time(self.now));
        self.secrets.entry(secret.name_any()).or_insert(secret);
    }

    pub(super) fn certificates(&self) -> Vec<Arc<AgentCertificate>> {
        self.secrets.values().map(|secret| Arc::new(AgentCertificate::read(secret).unwrap())).collect()
    }

    pub(super) fn of(&self, number: u8) -> Vec<Arc<AgentCertificate>> {
        self.certificates().into_iter().filter(|it| it.agent == uid(number)).collect()
    }

    pub(super) fn revocations(&self) -> Option<PublishedRevocations> {
        self.published.as_ref().map(|config_map| PublishedRevocations::read(config_map).unwrap())
    }

    pub(super) fn is_revoked(&self, serial: &Serial) -> bool {
        self.revocations().is_some_and(|list| list.revocations.contains(&self.ca.authority.fields().key, serial))
    }

    pub(super) fn observe(&self) -> Vec<ObservedCertificates> {
        let objects: Vec<_> =
            self.resources.members.iter().map(|(key, member)| member.summary(&key.namespace)).collect();
        let secrets = self.certificates();
        let agents = objects.iter().map(|it| (&*it.namespace, it.uid));
        let agents: BTreeSet<_> = agents.chain(secrets.iter().map(|it| (&*it.key.namespace, it.agent))).collect();
        let observe = |(namespace, uid): (&str, _)| {
            let objects = objects.iter().filter(|it| it.uid == uid).cloned().collect();
            let secrets =
                secrets.iter().filter(|it| it.agent == uid && it.key.namespace == namespace).cloned().collect();
            let agent = NamespacedAgent { namespace: namespace.into(), uid };
            ObservedCertificates::new(&agent, objects, secrets, &self.deleted, "opamp-system")
        };
        agents.into_iter().map(observe).collect()
    }

    /// Returns the steps of both plans for all agents.
    pub(super) fn planned(&self) -> Vec<(NamespacedAgent, CertificateStep)> {
        let snapshot = FleetCache::fixed(self.resources.fleets.clone(), Policy::default()).load();
        let list = self.revocations().map(|it| it.revocations).unwrap_or_default();
        let (ca, now, mut steps) = (&self.ca, self.now, Vec::new());
        for observed in self.observe() {
            let issuance = plan(&observed, &mut self.leader.borrow_mut(), &snapshot, ca, now);
            let revocation = RevocationPlanner { list: &list, ca, now }.plan(&observed);
            steps.extend(revocation.steps.into_iter().chain(issuance.steps).map(|step| (observed.agent.clone(), step)));
        }
        steps
    }

    pub(super) fn steps(&self) -> Vec<CertificateStep> {
        self.planned().into_iter().map(|(_, step)| step).collect()
    }

    pub(super) fn apply(&mut self, (agent, step): (NamespacedAgent, CertificateStep)) {
        self.writes += 1;
        match &step {
            CertificateStep::UpdateRevocationList => self.publish(),
            CertificateStep::AddFinalizer | CertificateStep::RemoveFinalizer => {
                let member = self.resources.members.get_mut(&agent_key(&agent.namespace, &agent.uid)).unwrap();
                member.has_finalizer = step == CertificateStep::AddFinalizer;
            }
            CertificateStep::DeleteSecret(secret) => {
                if self.unchanged(secret).is_some() {
                    self.secrets.remove(&secret.key.name);
                }
            }
            CertificateStep::Refuse(secret, why) => self.patch(secret, &secret.refusal_patch(why, self.now)),
            CertificateStep::RemovePreviousCertificate(secret) => self.patch(secret, &secret.remove_previous_patch()),
            CertificateStep::GenerateKey(holder, settings) => {
                self.create(actions::generate_key(holder, settings, &self.ca, self.now).unwrap());
            }
            CertificateStep::Answer(secret, settings) => {
                match actions::answer(secret, settings, |_| false, &self.ca, self.now).unwrap() {
                    CsrAction::Patch(patch) => self.patch(secret, &patch),
                    CsrAction::Forward(..) => panic!("the fleets have no external issuer"),
                }
            }
        }
    }

    /// Updates the revocation list, as the CA's controller does.
    fn publish(&mut self) {
        let (ca, now) = (&self.ca, self.now);
        let missing = |list: &_| {
            self.observe().iter().flat_map(|agent| RevocationPlanner { list, ca, now }.missing_entries(agent)).collect()
        };
        let list = plan_revocation_list(self.revocations(), missing, &ca.authority, &[], now).unwrap();
        self.published = Some(list.to_config_map("opamp-system"));
    }

    fn patch(&mut self, certificate: &AgentCertificate, patch: &Value) {
        self.writes += 1;
        if let Some(secret) = self.unchanged(certificate) {
            let mut secret = patched(secret, patch);
            secret.metadata.resource_version = Some(self.writes.to_string());
            self.secrets.insert(certificate.key.name.clone(), secret);
        }
    }

    fn unchanged(&self, certificate: &AgentCertificate) -> Option<&Secret> {
        let secret = self.secrets.get(&certificate.key.name)?;
        (secret.resource_version().as_deref() == Some(certificate.resource_version.as_str())).then_some(secret)
    }

    /// Carries out plans until there is nothing left to do.
    pub(super) fn settle(&mut self) {
        for _ in 0..20 {
            let writes = self.planned();
            if writes.is_empty() {
                return self.publish();
            }
            writes.into_iter().for_each(|write| self.apply(write));
        }
        panic!("there is always something to do: {:?}", self.steps());
    }

    pub(super) fn pass(&mut self, seconds: i64) {
        self.now = at(self.now.as_second() - at(0).as_second() + seconds);
    }
}
