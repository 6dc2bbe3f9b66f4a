//! Defines and validates the command line.

use std::{env, net::SocketAddr};

use clap::{
    Arg, Args, CommandFactory as _, FromArgMatches as _, Parser, Subcommand, ValueEnum, builder::BoolishValueParser,
    error::ErrorKind,
};
use opamp_operator_api::ObjectKey;
use opamp_server::Cidr;

use crate::{
    certificates::server_names::parse_server_name, custom_messages::sink_hosts::HostPattern, log_filter::LogFilter,
    prometheus::query_url,
};

/// `AgentFleet` is to telemetry agents what `Deployment` is to pods.
#[derive(Debug, Parser)]
#[command(name = "opamp-operator", disable_version_flag = true, max_term_width = 100)]
pub struct CommandLine {
    /// The subcommand to run.
    #[command(subcommand)]
    pub command: Command,
}

impl CommandLine {
    /// Parses the arguments and the environment of this process. Exits if they are invalid.
    #[must_use]
    pub fn from_process() -> Self {
        let command = Self::command().mut_subcommands(|subcommand| subcommand.mut_args(ignore_empty_variable));
        let line = Self::from_arg_matches(&command.get_matches()).unwrap_or_else(|error| error.exit());
        if let Command::Run(run) = &line.command
            && let Some(contradiction) = run.contradiction()
        {
            Self::command().error(ErrorKind::ArgumentConflict, contradiction).exit();
        }
        line
    }
}

/// Treats an empty environment variable as not set, because templates of manifests leave unused variables empty.
fn ignore_empty_variable(argument: Arg) -> Arg {
    let is_empty = argument.get_env().and_then(env::var_os).is_some_and(|value| value.is_empty());
    if is_empty { argument.env(None::<&str>) } else { argument }
}

/// The subcommands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run the operator: the OpAMP server and the controllers
    #[command(
        long_about = "Run the operator: the OpAMP server and the controllers.\n\nThe operator uses the cluster in KUBECONFIG, or that of the pod's service account. Every flag can also be set as an environment variable. SIGTERM and SIGINT close all connections and exit with 0. An invalid argument exits with 2, a failure at run time with 1."
    )]
    Run(Box<RunArguments>),
    /// Print the custom resource definitions as YAML
    Crds,
    /// Check that an OpAMP server answers
    Probe(crate::probe::ProbeArguments),
    /// Print the version
    Version,
}

/// The arguments of `opamp-operator run`.
#[derive(Args, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag of its own")]
pub struct RunArguments {
    /// Address and port of the OpAMP server, for WebSocket and HTTP
    #[arg(long, env = "OPAMP_OPERATOR_LISTEN", default_value = "0.0.0.0:4320", value_name = "ADDRESS")]
    pub listen: SocketAddr,

    /// URL path of the OpAMP server
    #[arg(long, env = "OPAMP_OPERATOR_PATH", default_value = "/v1/opamp", value_parser = url_path)]
    pub path: String,

    /// Secret of type kubernetes.io/tls with the server certificate [default: opamp-server-tls in --namespace]
    #[arg(long, env = "OPAMP_OPERATOR_TLS_SECRET", value_name = "NAMESPACE/NAME", value_parser = secret_name)]
    pub tls_secret: Option<ObjectKey>,

    /// Serve agents without TLS: anyone on the network path can read and change messages
    #[arg(long, env = "OPAMP_OPERATOR_PLAINTEXT", value_parser = BoolishValueParser::new())]
    pub plaintext: bool,

    /// Offer content from Secrets without TLS, even if the server listens beyond loopback
    #[arg(long, env = "OPAMP_OPERATOR_PLAINTEXT_SECRETS", value_parser = BoolishValueParser::new())]
    pub plaintext_secrets: bool,

    /// Namespaces whose fleets may admit agents without credentials, `*` for all [default: none]
    #[arg(
        long, env = "OPAMP_OPERATOR_ANONYMOUS_NAMESPACES", value_delimiter = ',', value_name = "A,B",
        value_parser = namespace_or_all
    )]
    pub anonymous_namespaces: Vec<String>,

    /// Serve fleets in the operator's own namespace, too. Their authors can then read most of its Secrets
    #[arg(long, env = "OPAMP_OPERATOR_SERVE_OWN_NAMESPACE", value_parser = BoolishValueParser::new())]
    pub serve_own_namespace: bool,

    /// Issuers that fleets may name besides the Issuers of their namespace, such as ClusterIssuer/agents [default: none]
    #[arg(long, env = "OPAMP_OPERATOR_ALLOWED_ISSUERS", value_delimiter = ',', value_name = "KIND/NAME", value_parser = issuer_name)]
    pub allowed_issuers: Vec<String>,

    /// Name of the cluster in agent certificates [default: generated and stored with the CA]
    #[arg(long, env = "OPAMP_OPERATOR_CLUSTER_NAME", value_name = "NAME", value_parser = dns_label)]
    pub cluster_name: Option<String>,

    /// Additional names and addresses in the server certificate that the operator issues; ignored with --tls-secret
    #[arg(
        long, env = "OPAMP_OPERATOR_SERVER_NAMES", value_delimiter = ',', value_name = "A,B",
        value_parser = parse_server_name
    )]
    pub server_names: Vec<String>,

    /// Port of the live page, on 127.0.0.1 [default: none]
    #[arg(long, env = "OPAMP_OPERATOR_UI_PORT", value_name = "PORT")]
    pub ui_port: Option<u16>,

    /// Address and port of /healthz, /readyz, /metrics and /crl
    #[arg(long, env = "OPAMP_OPERATOR_ADMIN_LISTEN", default_value = "0.0.0.0:8080", value_name = "ADDRESS")]
    pub admin_listen: SocketAddr,

    /// Add metrics with the namespace and name of each fleet. Anyone who reaches --admin-listen can read them
    #[arg(long, env = "OPAMP_OPERATOR_FLEET_METRICS", value_parser = BoolishValueParser::new())]
    pub fleet_metrics: bool,

    /// Address and port for clients that send custom messages to agents [default: none]
    #[arg(long, env = "OPAMP_OPERATOR_MESSAGES_LISTEN", value_name = "ADDRESS")]
    pub messages_listen: Option<SocketAddr>,

    /// Address and port for the other replicas. The default takes a free port, and works for replicas on one machine
    #[arg(long, env = "OPAMP_OPERATOR_REPLICA_LISTEN", default_value = "127.0.0.1:0", value_name = "ADDRESS")]
    pub replica_listen: SocketAddr,
    /// Address and port at which the other replicas reach this one [default: --replica-listen, with `POD_IP` for 0.0.0.0]
    #[arg(long, env = "OPAMP_OPERATOR_REPLICA_ADDRESS", value_name = "ADDRESS")]
    pub replica_address: Option<SocketAddr>,
    /// Hosts that fleets may name as sinks of custom messages [default: none]
    #[arg(long, env = "OPAMP_OPERATOR_SINK_HOSTS", value_delimiter = ',', value_name = "A,B")]
    pub sink_hosts: Vec<HostPattern>,

    /// Prometheus for the queries of rollouts. Each author of a fleet can ask it anything [default: none]
    #[arg(long, env = "OPAMP_OPERATOR_PROMETHEUS_URL", value_name = "URL", value_parser = query_url)]
    pub prometheus_url: Option<http::Uri>,
    /// Secret in --namespace with headers for Prometheus, such as Authorization, and its CAs under ca.crt [default: none]
    #[arg(long, env = "OPAMP_OPERATOR_PROMETHEUS_SECRET", value_name = "NAME", requires = "prometheus_url")]
    pub prometheus_secret: Option<String>,

    /// The operator's own namespace, for Leases and unmatched agents [default: `POD_NAMESPACE`, then the kubeconfig's]
    #[arg(long, env = "OPAMP_OPERATOR_NAMESPACE", value_name = "NAME", value_parser = dns_label)]
    pub namespace: Option<String>,

    /// Watch only these namespaces [default: all]
    #[arg(
        long, env = "OPAMP_OPERATOR_NAMESPACES", value_delimiter = ',', value_name = "A,B",
        value_parser = dns_label
    )]
    pub namespaces: Vec<String>,

    /// Name of this replica [default: `POD_NAME`, then the host name]
    #[arg(long, env = "OPAMP_OPERATOR_REPLICA_NAME", value_name = "NAME", value_parser = replica_name)]
    pub replica_name: Option<String>,

    /// Format of log lines
    #[arg(long, env = "OPAMP_OPERATOR_LOG_FORMAT", value_enum, ignore_case = true, default_value = "text")]
    pub log_format: LogFormat,

    /// Log level, or a filter such as `info,opamp_server=debug`
    #[arg(long, env = "OPAMP_OPERATOR_LOG_LEVEL", default_value = "info", value_name = "FILTER")]
    pub log_level: LogFilter,

    /// Proxies in front of the OpAMP server.
    #[command(flatten)]
    pub proxies: ProxyArguments,

    /// Limits and rates.
    #[command(flatten)]
    pub limits: LimitArguments,
}

/// Proxies in front of the OpAMP server, and what the operator trusts them with.
#[derive(Args, Debug)]
#[command(next_help_heading = "Proxies")]
pub struct ProxyArguments {
    /// Addresses of trusted proxies, such as `10.0.0.0/8`; requires at least one of the next two flags
    #[arg(long, env = "OPAMP_OPERATOR_TRUSTED_PROXIES", value_delimiter = ',', value_name = "CIDR,CIDR")]
    pub trusted_proxies: Vec<Cidr>,

    /// Require a PROXY protocol header, version 2, on each connection from a trusted proxy
    #[arg(long, env = "OPAMP_OPERATOR_PROXY_PROTOCOL", value_parser = BoolishValueParser::new())]
    pub proxy_protocol: bool,

    /// Read client certificates from the header Client-Cert of trusted proxies
    #[arg(long, env = "OPAMP_OPERATOR_CLIENT_CERTIFICATE_HEADER", value_parser = BoolishValueParser::new())]
    pub client_certificate_header: bool,
}

/// Limits and rates. `docs/operations.md` explains each value.
#[derive(Args, Debug)]
#[command(next_help_heading = "Limits and rates")]
pub struct LimitArguments {
    /// Maximum number of open WebSockets; more are refused with 503
    #[arg(long, env = "OPAMP_OPERATOR_MAX_CONNECTIONS", default_value_t = 15_000, value_parser = at_least_one)]
    pub max_connections: usize,

    /// Maximum number of Agent objects; further agents are served and counted without one
    #[arg(long, env = "OPAMP_OPERATOR_MAX_AGENTS", default_value_t = 12_000, value_parser = at_least_one)]
    pub max_agents: usize,

    /// Maximum number of Agent objects of agents that no fleet ever selected
    #[arg(long, env = "OPAMP_OPERATOR_MAX_UNMATCHED_AGENTS", default_value_t = 500)]
    pub max_unmatched_agents: usize,

    /// Maximum number of agents that wait for approval in one namespace; more are refused
    #[arg(long, env = "OPAMP_OPERATOR_MAX_PENDING_AGENTS", default_value_t = 500)]
    pub max_pending_agents: usize,

    /// Maximum size of a message from an agent, in bytes after decompression
    #[arg(long, env = "OPAMP_OPERATOR_MAX_MESSAGE_SIZE", default_value_t = 4 << 20, value_parser = at_least_one)]
    pub max_message_size: usize,

    /// WebSocket handshakes per second; more wait in a queue
    #[arg(long, env = "OPAMP_OPERATOR_HANDSHAKE_RATE", default_value_t = 1_000, value_parser = at_least_one)]
    pub handshake_rate: usize,

    /// Maximum number of handshakes in the queue; more are refused with 503
    #[arg(long, env = "OPAMP_OPERATOR_HANDSHAKE_QUEUE", default_value_t = 10_000)]
    pub handshake_queue: usize,

    /// Messages per second from one connection; the rest waits in its socket
    #[arg(long, env = "OPAMP_OPERATOR_MESSAGE_RATE", default_value_t = 500, value_parser = at_least_one)]
    pub message_rate: usize,

    /// Messages that one connection may send in a burst above its rate
    #[arg(long, env = "OPAMP_OPERATOR_MESSAGE_BURST", default_value_t = 2_000, value_parser = at_least_one)]
    pub message_burst: usize,

    /// Memory of this replica in bytes, at least 256 MiB [default: the limit of its container, or 1 GiB]
    #[arg(long, env = "OPAMP_OPERATOR_MEMORY_LIMIT", value_name = "BYTES", value_parser = memory_limit)]
    pub memory_limit: Option<usize>,

    /// WebSockets closed per second when the operator stops
    #[arg(long, env = "OPAMP_OPERATOR_DRAIN_RATE", default_value_t = 500, value_parser = at_least_one)]
    pub drain_rate: usize,

    /// Maximum number of WebSockets whose agent has not reported yet
    #[arg(long, env = "OPAMP_OPERATOR_MAX_SILENT_CONNECTIONS", default_value_t = 2_000, value_parser = at_least_one)]
    pub max_silent_connections: usize,

    /// Writes to the API server per second
    #[arg(long, env = "OPAMP_OPERATOR_WRITE_RATE", default_value_t = 50, value_parser = at_least_one)]
    pub write_rate: usize,

    /// Writes to the API server in a burst above this rate
    #[arg(long, env = "OPAMP_OPERATOR_WRITE_BURST", default_value_t = 2_000, value_parser = at_least_one)]
    pub write_burst: usize,

    /// Maximum number of concurrent writes of Agent objects; each uses its own connection
    #[arg(long, env = "OPAMP_OPERATOR_MAX_WRITES_IN_FLIGHT", default_value_t = 16, value_parser = at_least_one)]
    pub max_writes_in_flight: usize,

    /// Seconds without a message after which an agent that polls or sends heartbeats is shown as disconnected
    #[arg(long, env = "OPAMP_OPERATOR_HTTP_SILENCE_SECONDS", default_value_t = 300, value_parser = at_least_one)]
    pub http_silence_seconds: usize,
}

impl RunArguments {
    /// Returns a message if arguments contradict each other. This is not left to clap, which would treat a switch that
    /// an environment variable sets to `false` as given.
    #[must_use]
    pub fn contradiction(&self) -> Option<&'static str> {
        let ProxyArguments { trusted_proxies, proxy_protocol, client_certificate_header } = &self.proxies;
        let asks_for_proxies = *proxy_protocol || *client_certificate_header;
        let receives_tokens = self.messages_listen.is_some_and(|address| !address.ip().is_loopback());
        if self.plaintext && self.tls_secret.is_some() {
            Some("--tls-secret and --plaintext cannot be used together")
        } else if receives_tokens && self.plaintext && !self.plaintext_secrets {
            Some("--messages-listen receives bearer tokens; with --plaintext it requires --plaintext-secrets")
        } else if asks_for_proxies && trusted_proxies.is_empty() {
            Some("--proxy-protocol and --client-certificate-header require --trusted-proxies")
        } else if !asks_for_proxies && !trusted_proxies.is_empty() {
            Some("--trusted-proxies does nothing without --proxy-protocol or --client-certificate-header")
        } else {
            None
        }
    }
}

/// The format of log lines.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

/// Parses the name of an issuer of cert-manager.
fn issuer_name(text: &str) -> Result<String, String> {
    match text.split_once('/') {
        Some((kind, name)) if !kind.is_empty() && !name.is_empty() => Ok(text.into()),
        Some(_) | None => Err("must be KIND/NAME, or KIND.GROUP/NAME for another group than cert-manager.io".into()),
    }
}

/// Parses an RFC 1123 label: the name of a namespace, or that of a cluster, which becomes a part of URIs.
fn dns_label(text: &str) -> Result<String, String> {
    if text.len() <= 63 && is_label(text) {
        Ok(text.to_owned())
    } else {
        Err("must be at most 63 lowercase letters, digits and '-', and must not start or end with '-'".into())
    }
}

fn namespace_or_all(text: &str) -> Result<String, String> {
    if text == "*" { Ok(text.to_owned()) } else { dns_label(text) }
}

/// Parses the namespace and name of a Secret.
fn secret_name(text: &str) -> Result<ObjectKey, String> {
    let is_name = |name: &str| name.len() <= 253 && name.split('.').all(is_label);
    match text.split_once('/') {
        Some((namespace, name)) if namespace.len() <= 63 && is_label(namespace) && is_name(name) => {
            Ok(ObjectKey::new(namespace, name))
        }
        _ => Err("expected the namespace and the name of a Secret, such as opamp-system/opamp-tls".into()),
    }
}

/// Maximum length of a replica name. With a prefix it is the name of a Lease, which has at most 253 characters.
const REPLICA_NAME_LIMIT: usize = 200;

/// Parses the name of a replica. It becomes part of a Lease's name, which is an RFC 1123 subdomain.
pub fn replica_name(text: &str) -> Result<String, String> {
    if text.len() <= REPLICA_NAME_LIMIT && text.split('.').all(is_label) {
        Ok(text.to_owned())
    } else {
        Err(format!("must be at most {REPLICA_NAME_LIMIT} lowercase letters, digits, '-' and '.'"))
    }
}

fn is_label(text: &str) -> bool {
    let inner = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    let ends_well = |byte: Option<&u8>| byte.is_some_and(|byte| *byte != b'-');
    text.bytes().all(inner) && ends_well(text.as_bytes().first()) && ends_well(text.as_bytes().last())
}

fn url_path(text: &str) -> Result<String, String> {
    let path = text.trim_end_matches('/');
    if path.starts_with('/') && !path.contains(['?', '#', ' ']) {
        Ok(path.to_owned())
    } else {
        Err("must be a path such as /v1/opamp, without a query".into())
    }
}

fn at_least_one(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(0) | Err(_) => Err("must be a whole number of at least 1".into()),
        Ok(number) => Ok(number),
    }
}

fn memory_limit(text: &str) -> Result<usize, String> {
    const MIN_BYTES: usize = 256 << 20;
    text.parse().ok().filter(|bytes| *bytes >= MIN_BYTES).ok_or_else(|| format!("must be at least {MIN_BYTES} bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_line_definition_is_valid() {
        CommandLine::command().debug_assert();
    }

    #[test]
    fn every_flag_of_run_has_an_environment_variable_and_help() {
        let command = CommandLine::command();
        let run = command.find_subcommand("run").unwrap();
        for argument in run.get_arguments().filter(|argument| argument.get_id() != "help") {
            let name = argument.get_id().as_str();
            let expected = format!("OPAMP_OPERATOR_{}", name.to_uppercase());
            assert_eq!(argument.get_env().and_then(|env| env.to_str()), Some(expected.as_str()), "{name}");
            assert!(argument.get_help().is_some(), "{name} has help");
            let is_switch = matches!(argument.get_action(), clap::ArgAction::SetTrue);
            let mut values = argument.get_value_parser().possible_values().into_iter().flatten();
            assert_eq!(values.any(|value| value.get_name() == "1"), is_switch, "{name} can be set to 1");
        }
    }

    #[test]
    fn ignores_empty_environment_variables() {
        // Cargo sets both variables for tests. The second is empty, because the version is no pre-release.
        for (variable, expected) in [("CARGO_PKG_NAME", true), ("CARGO_PKG_VERSION_PRE", false)] {
            let argument = ignore_empty_variable(Arg::new("argument").env(variable));
            assert_eq!(argument.get_env().is_some(), expected, "{variable}");
        }
    }

    #[test]
    fn default_port_and_path_match_the_opamp_specification() {
        // TRN-02, TRN-03
        let Command::Run(run) = CommandLine::try_parse_from(["opamp-operator", "run"]).unwrap().command else {
            panic!("run is run");
        };
        assert_eq!((run.listen.port(), run.path.as_str()), (4320, "/v1/opamp"));
    }

    #[test]
    fn operations_page_documents_every_flag_and_its_default() {
        let page = include_str!("../docs/operations.md");
        let command = CommandLine::command();
        let run = command.find_subcommand("run").unwrap();
        for argument in run.get_arguments().filter(|argument| argument.get_id() != "help") {
            let flag = format!("| `--{}` |", argument.get_long().unwrap());
            let line = page.lines().find(|line| line.starts_with(&flag)).unwrap_or_else(|| panic!("{flag}"));
            for default in argument.get_default_values().iter().map(|default| default.to_str().unwrap()) {
                let told = ["true", "false"].contains(&default) || line.contains(&format!("| `{default}` |"));
                assert!(told, "{line}: {default}");
            }
        }
    }

    #[test]
    fn rejects_invalid_flag_values() {
        for arguments in [
            ["opamp-operator", "run", "--listen=nowhere"],
            ["opamp-operator", "run", "--path=v1"],
            ["opamp-operator", "run", "--sink-hosts=https://example.com"],
            ["opamp-operator", "run", "--path=//"],
            ["opamp-operator", "run", "--max-agents=0"],
            ["opamp-operator", "run", "--log-format=xml"],
            ["opamp-operator", "run", "--log-level=opamp_server=loud"],
            ["opamp-operator", "run", "--namespace=Tele_metry"],
            ["opamp-operator", "run", "--namespaces="],
            ["opamp-operator", "run", "--namespaces=shop,*"],
            ["opamp-operator", "run", "--anonymous-namespaces=-shop"],
            ["opamp-operator", "run", "--replica-name=host_1"],
            ["opamp-operator", "run", "--tls-secret=opamp-tls"],
            ["opamp-operator", "run", "--tls-secret=opamp-system/"],
            ["opamp-operator", "run", "--trusted-proxies=10.0.0.0/8,proxy"],
        ] {
            let error = CommandLine::try_parse_from(arguments).unwrap_err();
            assert_eq!(error.exit_code(), 2, "{arguments:?}");
        }
    }

    #[test]
    fn rejects_conflicting_flags() {
        for (flags, expected) in [
            (&[][..], None),
            (&["--plaintext"], None),
            (&["--plaintext", "--messages-listen=127.0.0.1:4321"], None),
            (&["--plaintext", "--messages-listen=0.0.0.0:4321"], Some("--plaintext-secrets")),
            (&["--tls-secret=opamp-system/opamp-tls"], None),
            (&["--trusted-proxies=10.0.0.0/8,::1", "--proxy-protocol"], None),
            (&["--plaintext", "--trusted-proxies=10.0.0.0/8", "--client-certificate-header"], None),
            (&["--plaintext", "--tls-secret=opamp-system/opamp-tls"], Some("--tls-secret")),
            (&["--proxy-protocol"], Some("--trusted-proxies")),
            (&["--client-certificate-header"], Some("--trusted-proxies")),
            (&["--trusted-proxies=10.0.0.0/8"], Some("does nothing")),
        ] {
            let line = CommandLine::try_parse_from([&["opamp-operator", "run"], flags].concat()).unwrap();
            let Command::Run(run) = line.command else { panic!("run is run") };
            let contradiction = run.contradiction().unwrap_or_default();
            assert_eq!(contradiction.is_empty(), expected.is_none(), "{flags:?}: {contradiction}");
            assert!(contradiction.contains(expected.unwrap_or_default()), "{flags:?}: {contradiction}");
        }
    }

    #[test]
    fn defaults_open_nothing() {
        let Command::Run(run) = CommandLine::parse_from(["opamp-operator", "run"]).command else { panic!() };
        assert!(run.anonymous_namespaces.is_empty() && run.sink_hosts.is_empty() && run.allowed_issuers.is_empty());
        assert!(!run.serve_own_namespace && !run.fleet_metrics);
    }

    #[test]
    fn accepts_valid_kubernetes_names() {
        for arguments in [
            ["opamp-operator", "run", "--namespaces=shop,bank-2"],
            ["opamp-operator", "run", "--anonymous-namespaces=*"],
            ["opamp-operator", "run", "--replica-name=node-1.example.com"],
        ] {
            assert!(CommandLine::try_parse_from(arguments).is_ok(), "{arguments:?}");
        }
    }
}
