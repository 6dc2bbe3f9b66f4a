//! `ui`: forwards the port of the live page with kubectl, and opens the page.

use std::{
    net::{Ipv4Addr, TcpListener},
    process::{ExitCode, Stdio},
    time::Duration,
};

use anyhow::{Context as _, Result};
use k8s_openapi::api::core::v1::Pod;
use kube::{Api, ResourceExt as _, api::ListParams};
use tokio::{
    io::{self, AsyncReadExt as _},
    process::{Child, Command},
    signal::unix::{SignalKind, signal},
    time::sleep,
};

use crate::{
    cluster::Cluster,
    terminal::{note, report, say},
};

const RETRY_DELAY: Duration = Duration::from_secs(2);

#[derive(clap::Args)]
pub(crate) struct UiArguments {
    /// The port on this machine. Default: a free one.
    #[arg(long)]
    port: Option<u16>,
    /// Only print the address.
    #[arg(long)]
    no_browser: bool,
}

pub(crate) async fn run(arguments: &UiArguments, cluster: &Cluster<'_>) -> Result<ExitCode> {
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    // Dropping the future also ends kubectl, so that the port does not stay open.
    tokio::select! {
        result = serve(arguments, cluster) => result?,
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    Ok(ExitCode::SUCCESS)
}

async fn serve(arguments: &UiArguments, cluster: &Cluster<'_>) -> Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, arguments.port.unwrap_or(0)));
    let port = listener.context("cannot listen on the port; choose another --port")?.local_addr()?.port();
    let (pods, flags) = (cluster.of_operator(), cluster.flags());
    let mut forwarding = Ok(forward(&pods, port, &flags).await?);
    let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(&flags).finish();
    let url = format!("http://127.0.0.1:{port}/?{query}");
    say(&url)?;
    note("The page is available until you press Ctrl-C.");
    let opener = if cfg!(target_os = "macos") { "open" } else { "xdg-open" };
    if !arguments.no_browser && Command::new(opener).arg(&url).process_group(0).spawn().is_err() {
        note("Cannot start a browser. Open the address yourself.");
    }
    loop {
        match forwarding {
            Ok(mut kubectl) => {
                io::copy(&mut kubectl.stdout.take().context("kubectl has no output")?, &mut io::sink()).await?;
                note("Lost the connection to the replica; connecting again.");
            }
            Err(error) => report(&error),
        }
        sleep(RETRY_DELAY).await;
        forwarding = forward(&pods, port, &flags).await;
    }
}

/// Starts kubectl, and waits until it listens.
async fn forward(pods: &Api<Pod>, port: u16, flags: &[(&str, String)]) -> Result<Child> {
    let namespace = pods.namespace().unwrap_or_default();
    let replicas = pods.list(&ListParams::default().labels("app.kubernetes.io/name=opamp-operator")).await?;
    let (pod, remote) = choose(&replicas.items).with_context(|| format!("cannot open the page in {namespace}"))?;
    let mut kubectl = Command::new("kubectl");
    kubectl.args(flags.iter().map(|(name, value)| format!("--{name}={value}")));
    kubectl.args(["port-forward", "--address=127.0.0.1", "-n", namespace, &pod, &format!("{port}:{remote}")]);
    let mut child = kubectl.stdout(Stdio::piped()).kill_on_drop(true).spawn().context("cannot run kubectl")?;
    let first_output = child.stdout.as_mut().context("kubectl has no output")?.read_u8().await.ok();
    first_output.with_context(|| {
        format!("cannot forward the port; you need create on pods/portforward in {namespace}, and list on agents")
    })?;
    Ok(child)
}

/// Returns a replica that serves the page, and its port.
fn choose(replicas: &[Pod]) -> Result<(String, &str)> {
    let is_ready = |pod: &&Pod| {
        let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
        pod.metadata.deletion_timestamp.is_none() && conditions.any(|it| it.type_ == "Ready" && it.status == "True")
    };
    let mut ready = replicas.iter().filter(is_ready).peekable();
    ready.peek().context("no pod of the operator is ready; if it runs in another namespace, add -n")?;
    let serving = ready.find_map(|pod| {
        let mut arguments = pod.spec.as_ref()?.containers.iter().flat_map(|container| container.args.iter().flatten());
        Some((pod.name_any(), arguments.find_map(|argument| argument.strip_prefix("--ui-port="))?))
    });
    serving.context("the page is turned off; set the chart value ui.enabled to true")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(name: &str, ready: &str, argument: &str) -> Pod {
        let pod = json!({"metadata": {"name": name}, "spec": {"containers": [{"name": "operator", "args": [argument]}]},
            "status": {"conditions": [{"type": "Ready", "status": ready}]}});
        serde_json::from_value(pod).unwrap()
    }

    #[test]
    fn chooses_a_ready_replica_with_the_page_or_says_what_is_missing() {
        let pods = [pod("a", "False", "--ui-port=1"), pod("b", "True", "run"), pod("c", "True", "--ui-port=3")];
        assert!(choose(&pods[..1]).unwrap_err().to_string().contains("add -n"));
        assert!(choose(&pods[..2]).unwrap_err().to_string().contains("ui.enabled"));
        assert_eq!(choose(&pods).unwrap(), ("c".into(), "3"));
    }
}
