//! Agents inside the cluster that authenticate with ServiceAccount tokens.

use std::{fs, path::PathBuf, time::Duration};

use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD};
use serde_json::{Value, json};

use crate::harness::{
    Condition, Kind, Scenario,
    caller::{BOTH, Caller},
    remote_config,
    scripted::{full_report, new_uid, uid_text},
    swarm::agents,
    wait_for,
};

const SOON: Duration = Duration::from_secs(20);

/// A fleet that accepts the ServiceAccounts of its namespace and the named ones.
fn fleet(name: &str, named: &Value) -> Value {
    json!({
        "apiVersion": "opamp.dev/v1alpha1", "kind": "AgentFleet", "metadata": {"name": name},
        "spec": {
            "selector": {"matchAttributes": {"service.name": name}},
            "rollout": crate::harness::resources::all_at_once(),
            "enrollment": {"methods": ["ServiceAccount"], "serviceAccounts": named},
        },
    })
}

struct Cluster {
    scenario: Scenario,
    shop: String,
}

impl Cluster {
    async fn begin() -> Self {
        let scenario = Scenario::begin("accounts").await;
        let shop = format!("{}-shop", scenario.namespace);
        scenario.cluster.kubectl(&["create", "namespace", &shop], "");
        for (namespace, account) in
            [(&scenario.namespace, "collector"), (&shop, "collector"), (&shop, "till"), (&scenario.system, "till")]
        {
            scenario.cluster.kubectl(&["-n", namespace, "create", "serviceaccount", account], "");
        }
        scenario
            .apply(&[fleet("home", &json!([])), fleet("guests", &json!([{"namespace": shop, "name": "collector"}]))]);
        Self { scenario, shop }
    }

    /// A token for one audience; the least that the API server grants is ten minutes.
    fn token(&self, (namespace, account): (&str, &str), audience: &str) -> String {
        let audience = format!("--audience={audience}");
        let token = ["-n", namespace, "create", "token", account, &audience, "--duration=10m"];
        self.scenario.cluster.kubectl(&token, "").trim().to_owned()
    }

    /// A token for the API server itself.
    fn token_for_the_cluster(&self) -> String {
        let token = ["-n", &self.scenario.namespace, "create", "token", "collector"];
        self.scenario.cluster.kubectl(&token, "").trim().to_owned()
    }

    /// The token with other claims: once with the old signature, and once signed with the cluster's key if available.
    fn with_claims(&self, token: &str, change: impl FnOnce(&mut Value)) -> (String, Option<String>) {
        let parts: Vec<_> = token.split('.').collect();
        let claims = BASE64_URL_SAFE_NO_PAD.decode(parts[1]).expect("a JWT");
        let mut claims: Value = serde_json::from_slice(&claims).expect("claims are JSON");
        change(&mut claims);
        let signed = format!("{}.{}", parts[0], BASE64_URL_SAFE_NO_PAD.encode(claims.to_string()));
        let genuine = self.signing_key().map(|key| {
            let signature = self.sign(&key, &signed);
            format!("{signed}.{signature}")
        });
        (format!("{signed}.{}", parts[2]), genuine)
    }

    /// The key by which a local control plane signs the tokens of ServiceAccounts (RS256).
    fn signing_key(&self) -> Option<PathBuf> {
        let folder = self.scenario.cluster.kubeconfig.parent()?;
        ["pki/sa.key", "sa.key"].iter().map(|name| folder.join(name)).find(|path| path.exists())
    }

    fn sign(&self, key: &std::path::Path, signed: &str) -> String {
        let (input, output) = (self.scenario.folder.join("signed"), self.scenario.folder.join("signature"));
        fs::write(&input, signed).expect("a file");
        let mut openssl = std::process::Command::new("openssl");
        openssl.args(["dgst", "-sha256", "-sign"]).arg(key).arg("-out").arg(&output).arg(&input);
        crate::harness::system::run(openssl, "").expect("openssl signs");
        BASE64_URL_SAFE_NO_PAD.encode(fs::read(output).expect("the signature"))
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // Does not wait, because the deletion of a namespace takes seconds.
        let _ = self.scenario.cluster.try_kubectl(&["delete", "namespace", "--wait=false", &self.shop], "");
    }
}

/// A description, a token, the agent's `service.name`, and the expected answer.
type TokenCase = (&'static str, String, &'static str, &'static str);

/// Returns tokens that the API server has issued.
fn issued_tokens(cluster: &Cluster, good: &str) -> Vec<TokenCase> {
    let scenario = &cluster.scenario;
    let (home, shop) = (scenario.namespace.as_str(), cluster.shop.as_str());
    let for_home = format!("opamp.dev/{home}");
    vec![
        ("of its own namespace", good.to_owned(), "home", "served"),
        (
            "of another namespace, named, for this one",
            cluster.token((shop, "collector"), &for_home),
            "guests",
            "served",
        ),
        ("of another namespace, not named", cluster.token((shop, "till"), &for_home), "guests", "401"),
        ("of another namespace, for its own", cluster.token((shop, "collector"), "opamp.dev"), "guests", "401"),
        ("of the operator's namespace", cluster.token((&scenario.system, "till"), "opamp.dev"), "home", "401"),
        ("for another audience", cluster.token((home, "collector"), "vault"), "home", "401"),
        ("for another namespace", cluster.token((home, "collector"), &format!("opamp.dev/{shop}")), "home", "401"),
        ("with half the audience", cluster.token((home, "collector"), "opamp"), "home", "401"),
        ("for the API server", cluster.token_for_the_cluster(), "home", "401"),
        ("of the operator itself", cluster.token((&scenario.system, "opamp-operator"), "opamp.dev"), "home", "401"),
    ]
}

/// Returns copies of a valid token with other claims.
fn altered_tokens(cluster: &Cluster, good: &str) -> Vec<TokenCase> {
    let scenario = &cluster.scenario;
    let now = jiff::Timestamp::now().as_second();
    let (forged_end, expired) = cluster.with_claims(good, |claims| {
        claims["iat"] = json!(now - 7_200);
        claims["nbf"] = json!(now - 7_200);
        claims["exp"] = json!(now - 60);
    });
    let (forged_audience, genuine_audience) = cluster.with_claims(good, |claims| claims["aud"] = json!(["vault"]));
    let (later, _) = cluster.with_claims(good, |claims| claims["exp"] = json!(now + 1_000_000));
    let (other_account, _) = cluster.with_claims(good, |claims| {
        claims["sub"] = json!(format!("system:serviceaccount:{}:opamp-operator", scenario.system));
    });
    let (_, resigned) = cluster.with_claims(good, |_| {});
    let mut cases = vec![
        ("with a longer life, not signed again", later, "home", "401"),
        ("of another account, not signed again", other_account, "home", "401"),
        ("expired, not signed again", forged_end, "home", "401"),
        ("with another audience, not signed again", forged_audience, "home", "401"),
    ];
    if scenario.cluster.is_local() {
        let signed = "the key of the local control plane";
        cases.push(("signed again", resigned.expect(signed), "home", "served"));
        cases.push(("expired, and signed by the cluster", expired.expect(signed), "home", "401"));
        cases.push(("for another audience, and signed by the cluster", genuine_audience.expect(signed), "home", "401"));
    }
    cases
}

#[tokio::test(flavor = "multi_thread")]
async fn accepts_service_account_tokens_only_with_allowed_account_and_audience() {
    let cluster = Cluster::begin().await;
    let scenario = &cluster.scenario;
    let operator = scenario.tls_replica("replica-0", &[]).await;
    let ca = scenario.ca().await;
    let good = cluster.token((&scenario.namespace, "collector"), "opamp.dev");
    wait_for("the first account joins", SOON, async || {
        let word =
            Caller::new(operator.listen, &ca).bearer(&good).says(&full_report(&new_uid(), "home"), BOTH[1]).await;
        if word.word() == "served" { Ok(()) } else { Err(word.word()) }
    })
    .await;

    for (case, token, service, expected) in [issued_tokens(&cluster, &good), altered_tokens(&cluster, &good)].concat() {
        for transport in BOTH {
            let caller = Caller::new(operator.listen, &ca).bearer(&token);
            let word = caller.says(&full_report(&new_uid(), service), transport).await.word();
            assert_eq!(word, expected, "{case}, {transport:?}");
            println!("{case}, {transport:?}: {word}");
        }
        assert!(!operator.log().contains(&token), "{case}: no token is in the log");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn service_account_limits_the_fleets_that_agent_attributes_can_select() {
    let cluster = Cluster::begin().await;
    let scenario = &cluster.scenario;
    let operator = scenario.tls_replica("replica-0", &[]).await;
    let ca = scenario.ca().await;
    let guest = cluster.token((&cluster.shop, "collector"), &format!("opamp.dev/{}", scenario.namespace));
    let uid = new_uid();
    wait_for("the guest is known", SOON, async || {
        let word = Caller::new(operator.listen, &ca).bearer(&guest).says(&full_report(&uid, "guests"), BOTH[0]).await;
        if word.word() == "served" { Ok(()) } else { Err(word.word()) }
    })
    .await;

    // The selector of home matches these attributes, but home does not admit the guest. An agent without a fleet has
    // its object in the operator's namespace, so the test looks in all namespaces.
    scenario.fleet_counts("home", &[("matched", 0)], SOON).await;
    let liar = new_uid();
    let mut socket = Caller::new(operator.listen, &ca).bearer(&guest).websocket().await.expect("the guest connects");
    socket.exchange(&full_report(&liar, "home")).await;
    let name = format!("--field-selector=metadata.name={}", uid_text(&liar));
    let shown = wait_for("the operator has written the status of the guest", SOON, async || {
        let list = scenario.cluster.kubectl(&["get", "agents.opamp.dev", "-A", "-o", "json", &name], "");
        let shown = serde_json::from_str::<Value>(&list).expect("a list")["items"][0].clone();
        if Condition::of(&shown, "Matched").status.is_empty() { Err(list) } else { Ok(shown) }
    })
    .await;
    assert!(Condition::of(&shown, "Matched").is("False", "NoFleetSelects"), "{shown}");
    assert_eq!(shown["metadata"]["namespace"], scenario.system, "{shown}");

    let member = new_uid();
    let caller = Caller::new(operator.listen, &ca).bearer(&guest);
    assert_eq!(caller.says(&full_report(&member, "guests"), BOTH[0]).await.word(), "served");
    wait_for("it is shown with who it is", SOON, async || {
        let shown = scenario.get(Kind::Agent, &uid_text(&member)).await.unwrap_or_default();
        let identity = &shown["status"]["connection"]["identity"];
        let expected = format!("serviceaccount:{}/collector", cluster.shop);
        if *identity == expected && shown["status"]["fleet"] == "guests" {
            Ok(())
        } else {
            Err(shown["status"].to_string())
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn refusal_of_an_agent_appears_in_the_description_of_its_pod() {
    let scenario = Scenario::begin("pod-events").await;
    let kubectl = |line: &str| {
        scenario
            .cluster
            .kubectl(&["-n", &scenario.namespace].into_iter().chain(line.split(' ')).collect::<Vec<_>>(), "")
    };
    kubectl("create serviceaccount collector");
    kubectl(r#"run collector-0 --image=none --overrides={"spec":{"serviceAccountName":"collector"}}"#);
    let token =
        kubectl("create token collector --audience=opamp.dev --bound-object-kind=Pod --bound-object-name=collector-0");
    let mut home = fleet("home", &json!([]));
    home["spec"]["remoteConfigs"] = json!([{"name": "base"}]);
    scenario.apply(&[remote_config("base").file("a.yaml", "level: wrong\n").build(), home]);
    let operator = scenario.tls_replica("replica-0", &[]).await;
    scenario.fleet_counts("home", &[("matched", 0)], 3 * SOON).await;
    let agent = agents(1, "home").trusting(&scenario.ca().await).with("-refuse", "wrong");
    let _swarm = agent.header("Authorization", &format!("Bearer {}", token.trim())).start(&operator.websocket());
    wait_for("the pod has the Event", 3 * SOON, async || {
        let text = kubectl("describe pod collector-0");
        if text.contains("ConfigFailed") && text.contains("cannot run revision") { Ok(()) } else { Err(text) }
    })
    .await;
}
