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
/// The keys of the quick start that only the official supervisor needs, each with its section.
const OFFICIAL_KEYS: [(&str, &str); 5] = [
    ("capabilities", "reports_remote_config"),
    ("agent", "validate_config"),
    ("agent", "passthrough_logs"),
    ("agent", "config_apply_timeout"),
    ("agent", "bootstrap_timeout"),
];
const OFFICIAL_IMAGE: &str = "docker.io/otel/opentelemetry-collector-opampsupervisor:0.149.0";

#[derive(clap::Args)]
pub(crate) struct EnrollArguments {
    /// The name of the fleet.
    fleet: String,
    /// What to print.
    #[arg(short, long, default_value = "supervisor")]
    output: EnrollFormat,
    /// The program that runs the collector.
    #[arg(long, default_value = "opamp-supervisor")]
    supervisor: SupervisorProgram,
    /// The image from which a DaemonSet copies the supervisor. The operator's image contains opamp-supervisor.
    #[arg(long, value_name = "IMAGE")]
    supervisor_image: Option<String>,
    /// The collector's program, as a path on its machine. Default: ./otelcol-contrib; in a pod, /otelcol-contrib.
    #[arg(long, value_name = "PATH")]
    executable: Option<String>,
    /// Accept packages with a signature of this public key, as a path on the collector's machine. You can repeat it.
    #[arg(long = "package-key", value_name = "PATH")]
    package_keys: Vec<String>,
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

#[derive(Clone, Copy, PartialEq, clap::ValueEnum)]
enum SupervisorProgram {
    /// The supervisor of this project.
    OpampSupervisor,
    /// opampsupervisor 0.149 of the OpenTelemetry Collector.
    Official,
}

impl EnrollArguments {
    /// Refuses flags that would have no effect.
    pub(crate) fn check(&self) -> Result<()> {
        match self.output {
            EnrollFormat::Supervisor => {
                ensure!(self.supervisor_image.is_none(), "only a DaemonSet uses an image; remove --supervisor-image");
            }
            EnrollFormat::Daemonset => {
                ensure!(self.expires_in.is_none(), "a DaemonSet uses no enrollment token; remove --expires-in");
                ensure!(self.package_keys.is_empty(), "a DaemonSet is upgraded by its image; remove --package-key");
            }
        }
        if self.supervisor == SupervisorProgram::Official {
            ensure!(self.package_keys.is_empty(), "the official supervisor installs no packages; remove --package-key");
        }
        Ok(())
    }
}

pub(crate) async fn run(arguments: &EnrollArguments, cluster: &Cluster<'_>) -> Result<ExitCode> {
    arguments.check()?;
    let fleet: AgentFleet = get(&cluster.writable()?, &arguments.fleet).await?;
    let method = match arguments.output {
        EnrollFormat::Supervisor => EnrollmentMethod::EnrollmentToken,
        EnrollFormat::Daemonset => EnrollmentMethod::ServiceAccount,
    };
    let is_accepted = fleet.spec.enrollment.methods().contains(&method);
    ensure!(is_accepted, "fleet {} does not accept {method:?}; add it to spec.enrollment.methods", arguments.fleet);
    let mut config = supervisor_config(&fleet, arguments)?;
    set_server(&mut config["server"], arguments, &fleet, cluster).await?;
    let documents = match arguments.output {
        EnrollFormat::Supervisor => {
            let token = create_token(&fleet, arguments.expires_in, cluster).await?;
            config["server"]["headers"]["Authorization"] = json!(format!("Bearer {token}"));
            vec![config]
        }
        EnrollFormat::Daemonset => manifests(&fleet, &config, arguments)?,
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
        match arguments.supervisor {
            SupervisorProgram::OpampSupervisor => remove(server, "tls"),
            SupervisorProgram::Official => server["tls"] = json!({"insecure": true}),
        }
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

/// Returns a configuration with the attributes that the fleet selects. It lacks the endpoint, and an enrollment token.
pub(crate) fn supervisor_config(fleet: &AgentFleet, arguments: &EnrollArguments) -> Result<Value> {
    let mut config: Value =
        serde_saphyr::from_str(quick_start("ConfigMap")?["data"]["supervisor.yaml"].as_str().unwrap_or_default())?;
    if arguments.output == EnrollFormat::Supervisor {
        remove(&mut config["server"], "token_file");
        config["agent"]["executable"] = json!("./otelcol-contrib");
        config["storage"]["directory"] = json!("./state");
    }
    match arguments.supervisor {
        SupervisorProgram::OpampSupervisor => {
            OFFICIAL_KEYS.iter().for_each(|(section, key)| remove(&mut config[section], key));
        }
        SupervisorProgram::Official => move_token_file_to_header(&mut config["server"]),
    }
    if let Some(executable) = &arguments.executable {
        config["agent"]["executable"] = json!(executable);
    }
    if !arguments.package_keys.is_empty() {
        config["policy"]["package_keys"] = json!(arguments.package_keys);
    }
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

/// The official supervisor has no `token_file`. It expands `${file:…}` when it starts.
fn move_token_file_to_header(server: &mut Value) {
    if let Some(file) = server.get("token_file").and_then(Value::as_str) {
        server["headers"]["Authorization"] = json!(format!("Bearer ${{file:{file}}}"));
        remove(server, "token_file");
    }
}

pub(crate) fn manifests(fleet: &AgentFleet, config: &Value, arguments: &EnrollArguments) -> Result<Vec<Value>> {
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
    remove(&mut pod["containers"][0], "readinessProbe");
    set_supervisor(&mut daemon_set["spec"], arguments);
    let mut objects = vec![quick_start("ServiceAccount")?, config_map, daemon_set];
    objects.iter_mut().for_each(|object| object["metadata"] = json!({"name": name, "namespace": fleet.namespace()}));
    Ok(objects)
}

/// Sets the supervisor that the pods of a DaemonSet copy and run.
fn set_supervisor(spec: &mut Value, arguments: &EnrollArguments) {
    if arguments.supervisor == SupervisorProgram::Official {
        // It reports success after config_apply_timeout.
        spec["minReadySeconds"] = json!(25);
        let pod = &mut spec["template"]["spec"];
        pod["initContainers"][0]["image"] = json!(OFFICIAL_IMAGE);
        pod["initContainers"][0]["command"] = json!(["cp", "/usr/local/bin/opampsupervisor", "/supervisor/"]);
        pod["containers"][0]["command"][0] = json!("/supervisor/opampsupervisor");
    }
    let image = &mut spec["template"]["spec"]["initContainers"][0]["image"];
    if let Some(chosen) = &arguments.supervisor_image {
        *image = json!(chosen);
    } else if arguments.supervisor == SupervisorProgram::OpampSupervisor {
        note(&format!(
            "The pods copy the supervisor from {image}. If the operator has another image, add --supervisor-image."
        ));
    }
}

fn remove(object: &mut Value, key: &str) {
    if let Some(fields) = object.as_object_mut() {
        fields.remove(key);
    }
}
