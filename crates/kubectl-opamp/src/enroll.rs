//! `enroll`: prints what a collector needs to join a fleet. The output is the quick start with other names and
//! credentials, because the tests run the quick start in real pods.

use std::{path::PathBuf, process::ExitCode};

use anyhow::{Context as _, Result, ensure};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::{Resource as _, ResourceExt as _, api::PostParams};
use opamp_operator_api::{
    FLEET_LABEL,
    agent_fleet::AgentFleet,
    connection_settings::ConnectionSettings,
    enrollment::{ENROLLMENT_TOKEN_TYPE, EnrollmentMethod},
};
use serde_json::{Value, json};

use crate::{
    cluster::{Cluster, as_arguments, get, get_opt},
    terminal::{Page, note},
};

const QUICK_START: &str = include_str!("../../../config/quickstart.yaml");
/// Prefixes of attributes that are facts about a collector. Its configuration must not override them.
const DETECTED_ATTRIBUTES: [&str; 4] = ["host.", "os.", "service.version", "service.instance.id"];

#[derive(clap::Args)]
pub(crate) struct EnrollArguments {
    /// The name of the fleet.
    fleet: String,
    /// What to print.
    #[arg(short, long, default_value = "supervisor")]
    output: EnrollFormat,
    /// The URL at which the collector reaches the operator. Default: the one in the fleet's ConnectionSettings.
    #[arg(long, value_name = "URL")]
    endpoint: Option<String>,
    /// The CA of the operator's server certificate. Default: the ConfigMap opamp-ca.
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Trust the CAs of the collector's system, if a public CA has signed the server certificate.
    #[arg(long, conflicts_with = "ca_file")]
    system_cas: bool,
    /// How long the token is valid, such as 24h. Default: until you delete its Secret.
    #[arg(long, value_name = "DURATION")]
    expires_in: Option<SignedDuration>,
}

#[derive(Clone, Copy, PartialEq, clap::ValueEnum)]
enum EnrollFormat {
    /// A supervisor.yaml with a new enrollment token, which this command stores in a Secret.
    Supervisor,
    /// Manifests for a collector on each node, which joins with its ServiceAccount.
    Daemonset,
}

pub(crate) async fn run(arguments: &EnrollArguments, cluster: &Cluster<'_>) -> Result<ExitCode> {
    let fleet: AgentFleet = get(&cluster.writable()?, &arguments.fleet).await?;
    let method = match arguments.output {
        EnrollFormat::Supervisor => EnrollmentMethod::EnrollmentToken,
        EnrollFormat::Daemonset => EnrollmentMethod::ServiceAccount,
    };
    let is_accepted = fleet.spec.enrollment.methods().contains(&method);
    ensure!(is_accepted, "fleet {} does not accept {method:?}; add it to spec.enrollment.methods", arguments.fleet);
    let mut config = supervisor_config(&fleet)?;
    set_server(&mut config["server"], arguments, &fleet, cluster).await?;
    let documents = match arguments.output {
        EnrollFormat::Supervisor => {
            let token = create_token(&fleet, arguments.expires_in, cluster).await?;
            config["server"]["headers"]["Authorization"] = json!(format!("Bearer {token}"));
            config["agent"]["executable"] = json!("./otelcol-contrib");
            config["storage"]["directory"] = json!("./state");
            vec![config]
        }
        EnrollFormat::Daemonset => {
            ensure!(arguments.expires_in.is_none(), "a DaemonSet uses no enrollment token; remove --expires-in");
            manifests(&fleet, &config)?
        }
    };
    if !fleet.spec.selector.match_expressions.is_empty() {
        note("The fleet's selector has matchExpressions. Add the attributes that they need to agent.description.");
    }
    let documents = documents.iter().map(serde_saphyr::to_string).collect::<Result<Vec<_>, _>>()?;
    documents.join("---\n").lines().collect::<Page>().print()?;
    Ok(ExitCode::SUCCESS)
}

async fn set_server(
    server: &mut Value,
    arguments: &EnrollArguments,
    fleet: &AgentFleet,
    cluster: &Cluster<'_>,
) -> Result<()> {
    let endpoint = match (&arguments.endpoint, &fleet.spec.connection_settings) {
        (None, Some(settings)) => get::<ConnectionSettings>(&cluster.beside(fleet), &settings.name)
            .await?
            .spec
            .opamp
            .map(|opamp| opamp.endpoint),
        (endpoint, _) => endpoint.clone(),
    };
    let endpoint = endpoint.context("the fleet names no endpoint; add --endpoint wss://HOST:4320/v1/opamp")?;
    let scheme = endpoint.split_once("://").map(|(scheme, _)| scheme);
    ensure!(
        matches!(scheme, Some("ws" | "wss" | "http" | "https")),
        "the endpoint must be a URL such as wss://HOST:4320/v1/opamp"
    );
    if matches!(scheme, Some("ws" | "http")) {
        note("The endpoint has no TLS, so the credential is readable on the network.");
        server["tls"] = json!({"insecure": true});
    } else if arguments.system_cas {
        server["tls"] = json!({"include_system_ca_certs_pool": true});
    } else if let Some(file) = &arguments.ca_file {
        let pem = std::fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?;
        server["tls"] = json!({"ca_pem": pem});
    } else if arguments.output == EnrollFormat::Supervisor {
        let published = get_opt(&cluster.beside::<ConfigMap>(fleet), "opamp-ca").await?;
        let pem = published.and_then(|config_map| config_map.data?.remove("ca.crt"));
        server["tls"] =
            json!({"ca_pem": pem.context("the namespace has no ConfigMap opamp-ca; add --ca-file or --system-cas")?});
    }
    server["endpoint"] = json!(endpoint);
    Ok(())
}

async fn create_token(fleet: &AgentFleet, validity: Option<SignedDuration>, cluster: &Cluster<'_>) -> Result<String> {
    let token = URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>());
    let mut secret = json!({
        "metadata": {
            "generateName": format!("{}-token-", fleet.name_any()),
            "labels": {FLEET_LABEL: fleet.name_any()},
            "ownerReferences": [fleet.owner_ref(&())],
        },
        "type": ENROLLMENT_TOKEN_TYPE,
        "stringData": {"token": token},
    });
    if let Some(validity) = validity {
        ensure!(validity.is_positive(), "--expires-in must be positive");
        secret["stringData"]["expiresAt"] = json!(format!("{:.0}", Timestamp::now().checked_add(validity)?));
    }
    let secret: Secret = cluster.beside(fleet).create(&PostParams::default(), &serde_json::from_value(secret)?).await?;
    note(&format!("The output contains a new token. To revoke it: kubectl delete secret {}", as_arguments(&secret)));
    Ok(token)
}

fn quick_start(kind: &str) -> Result<Value> {
    let objects: Vec<Value> = serde_saphyr::from_str_multiple(QUICK_START)?;
    objects.into_iter().find(|object| object["kind"] == kind).with_context(|| format!("the quick start has no {kind}"))
}

/// Returns a configuration with the attributes that the fleet selects.
pub(crate) fn supervisor_config(fleet: &AgentFleet) -> Result<Value> {
    let mut config: Value =
        serde_saphyr::from_str(quick_start("ConfigMap")?["data"]["supervisor.yaml"].as_str().unwrap_or_default())?;
    for (key, value) in &fleet.spec.selector.match_attributes {
        if !DETECTED_ATTRIBUTES.iter().any(|prefix| key.starts_with(prefix)) {
            let list =
                if key.starts_with("service.") { "identifying_attributes" } else { "non_identifying_attributes" };
            // The supervisor would expand `${…}`.
            config["agent"]["description"][list][key] = json!(value.replace('$', "$$"));
        }
    }
    Ok(config)
}

pub(crate) fn manifests(fleet: &AgentFleet, config: &Value) -> Result<Vec<Value>> {
    let name = format!("{}-collector", fleet.name_any());
    let (listed, namespace) = (&fleet.spec.enrollment.service_accounts, fleet.namespace().unwrap_or_default());
    if !listed.iter().any(|account| account.namespace == namespace && account.name == name) {
        let effect = if listed.is_empty() { "every pod of the namespace can" } else { "these collectors cannot" };
        note(&format!(
            "Add {{namespace: {namespace}, name: {name}}} to spec.enrollment.serviceAccounts. Until then, {effect} join."
        ));
    }
    let labels = json!({"app.kubernetes.io/name": "opamp-collector", "app.kubernetes.io/instance": fleet.name_any()});
    let (mut config_map, mut daemon_set) = (quick_start("ConfigMap")?, quick_start("DaemonSet")?);
    config_map["data"]["supervisor.yaml"] = json!(serde_saphyr::to_string(config)?);
    daemon_set["spec"]["selector"]["matchLabels"] = labels.clone();
    daemon_set["spec"]["template"]["metadata"]["labels"] = labels;
    let pod = &mut daemon_set["spec"]["template"]["spec"];
    pod["serviceAccountName"] = json!(name);
    for volume in pod["volumes"].as_array_mut().into_iter().flatten().filter(|volume| volume["name"] == "opamp") {
        volume["projected"]["sources"][0]["configMap"]["name"] = json!(name);
    }
    // The probe needs a port that only the quick start's configuration opens.
    if let Some(container) = pod["containers"][0].as_object_mut() {
        container.remove("readinessProbe");
    }
    let mut objects = vec![quick_start("ServiceAccount")?, config_map, daemon_set];
    objects.iter_mut().for_each(|object| object["metadata"] = json!({"name": name, "namespace": fleet.namespace()}));
    Ok(objects)
}
