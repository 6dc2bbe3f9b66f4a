//! An operator that is killed around each of its writes, and the checks that must hold afterwards.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use kube::{
    ResourceExt as _,
    api::{Api, ListParams},
};

use crate::{
    enrollment::{TOKEN, renewed},
    harness::{
        Kind, Operator, Scenario,
        api_proxy::ApiProxy,
        swarm::{AgentIdentity, Agents, Swarm, agents},
        wait_for,
    },
};

/// Each write means two restarts, and the agent backs off in the meantime. Each new leader waits 30 s for a CSR.
pub(super) const TIMEOUT: Duration = Duration::from_secs(240);
/// A Secret keeps the previous certificate under this key until the agent has used the new one.
const PREVIOUS: &str = "previous.crt";

/// A scenario whose operator reaches the API server through a proxy that kills it.
pub(super) struct KillEnvironment {
    pub(super) scenario: Scenario,
    proxy: ApiProxy,
}

impl KillEnvironment {
    /// Runs `test` with the endpoint of an operator that restarts after each kill.
    pub(super) async fn run(scenario: Scenario, test: impl AsyncFnOnce(&Self, &str)) {
        let proxy = scenario.api_proxy().await;
        let operator = scenario.tls_replica_behind(&proxy, "replica-0");
        proxy.follow(operator.pid());
        let (environment, endpoint) = (Self { scenario, proxy }, operator.websocket());
        tokio::select! {
            () = test(&environment, &endpoint) => println!("killed around: {:#?}", environment.proxy.writes()),
            () = environment.revive(operator) => unreachable!("it never ends"),
        }
    }

    /// How many of the writes that killed the operator contain this text.
    pub(super) fn count_writes(&self, text: &str) -> usize {
        self.proxy.writes().iter().filter(|write| write.contains(text)).count()
    }

    async fn revive(&self, mut operator: Operator) {
        loop {
            operator.killed().await;
            operator = operator.relaunch();
            self.proxy.follow(operator.pid());
        }
    }

    /// An agent that joins by the fleet's token.
    pub(super) async fn enrol(&self, endpoint: &str, kind: impl FnOnce(Agents) -> Agents) -> Swarm {
        let ca = wait_for("the CA is published", TIMEOUT, async || self.scenario.try_ca()).await;
        let agents = agents(1, "edge").trusting(&ca).header("Authorization", &format!("Bearer {TOKEN}"));
        kind(agents).start(endpoint)
    }

    /// Waits until the agent uses a certificate.
    pub(super) async fn certified(&self, swarm: &Swarm) -> AgentIdentity {
        self.another_in_use(swarm, "").await
    }

    /// Waits until the agent uses another certificate. The previous one must be valid until then.
    pub(super) async fn renewed_in_time(&self, swarm: &Swarm, previous: &AgentIdentity) -> AgentIdentity {
        let renewed = self.another_in_use(swarm, &previous.serial).await;
        let end: Timestamp = previous.not_after.parse().expect("a time");
        let left = end - Timestamp::now();
        assert!(left.is_positive(), "the previous certificate expired before another was in use: {left}");
        renewed
    }

    async fn another_in_use(&self, swarm: &Swarm, previous: &str) -> AgentIdentity {
        let uid = swarm.uids().await.remove(0);
        renewed(&self.scenario, swarm, &uid, previous, TIMEOUT).await;
        swarm.identity(0).await
    }

    /// All Secrets in the namespace of the fleet, or those of one type.
    async fn secrets(&self, parameters: &ListParams) -> Vec<Secret> {
        let secrets: Api<Secret> = Api::namespaced(self.scenario.client.clone(), &self.scenario.namespace);
        secrets.list(parameters).await.expect("the API server lists").items
    }

    /// The Secrets of the certificates of agents.
    pub(super) async fn certificates(&self) -> Vec<Secret> {
        self.secrets(&ListParams::default().fields("type=opamp.dev/agent-certificate")).await
    }

    /// Waits until only the certificate in use is stored for the agent, and checks for unneeded Secrets.
    pub(super) async fn assert_one_certificate(&self, swarm: &Swarm) {
        let AgentIdentity { serial, new_uid, .. } = swarm.identity(0).await;
        assert_eq!(new_uid, "", "the agent kept its uid");
        wait_for("there is one Secret for the one certificate", TIMEOUT, async || {
            let found = self.certificates().await;
            let describe = |secret: &Secret| {
                let keys: Vec<_> = secret.data.iter().flat_map(|data| data.keys()).cloned().collect();
                (secret.annotations().get("opamp.dev/serial").cloned(), keys)
            };
            let stored: Vec<_> = found.iter().map(describe).collect();
            match &stored[..] {
                [(Some(only), keys)] if *only == serial && !keys.iter().any(|key| key == PREVIOUS) => Ok(()),
                _ => Err(format!("{serial} is in use, {stored:?} are stored")),
            }
        })
        .await;
        self.assert_no_orphan().await;
        let uid = swarm.uids().await.remove(0);
        self.scenario.condition((Kind::Agent, &uid), ("Connected", "True", "SessionOpen"), TIMEOUT).await;
        assert_eq!(self.scenario.list(Kind::Agent).await.len(), 1, "one Agent");
    }

    /// Checks that users or the fleet need every Secret.
    pub(super) async fn assert_no_orphan(&self) {
        for secret in self.secrets(&ListParams::default()).await {
            let (name, kind) = (secret.name_any(), secret.type_.unwrap_or_default());
            let known = [
                "opamp.dev/agent-certificate",
                "opamp.dev/enrollment-token",
                "opamp.dev/revision",
                "opamp.dev/credentials",
                "opamp.dev/history",
                // The CA of an issuer that people have set up.
                "kubernetes.io/tls",
            ];
            assert!(known.contains(&kind.as_str()), "{name} of type {kind} is not needed");
        }
    }
}
