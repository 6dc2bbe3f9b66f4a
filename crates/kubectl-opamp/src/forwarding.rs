//! Forwards the port of the live page with kubectl. The API server then checks that the user may list Agents.

use std::{
    net::{Ipv4Addr, TcpListener},
    process::Stdio,
};

use anyhow::{Context as _, Result, ensure};
use k8s_openapi::api::core::v1::Pod;
use kube::{Api, ResourceExt as _, api::ListParams};
use tokio::{
    io::AsyncReadExt as _,
    process::{Child, Command},
};

/// Returns the wanted port if it is free, or any free one for `None`.
pub(crate) fn free_port(wanted: Option<u16>) -> std::io::Result<u16> {
    Ok(TcpListener::bind((Ipv4Addr::LOCALHOST, wanted.unwrap_or(0)))?.local_addr()?.port())
}

/// The port of the page in one pod.
#[derive(Debug)]
pub(crate) struct PagePort {
    namespace: String,
    pub pod: String,
    port: String,
}

impl PagePort {
    /// Starts kubectl, and waits until it listens on the `local` port.
    pub async fn forward(&self, local: u16, flags: &[(&str, String)]) -> Result<Child> {
        let Self { namespace, pod, port } = self;
        let mut kubectl = Command::new("kubectl");
        kubectl.args(flags.iter().map(|(name, value)| format!("--{name}={value}")));
        kubectl.args(["port-forward", "--address=127.0.0.1", "-n", namespace, pod, &format!("{local}:{port}")]);
        let mut child = kubectl.stdout(Stdio::piped()).kill_on_drop(true).spawn().context("cannot run kubectl")?;
        let first_output = child.stdout.as_mut().context("kubectl has no output")?.read_u8().await.ok();
        first_output.with_context(|| {
            format!("cannot forward the port; you need create on pods/portforward in {namespace}, and list on agents")
        })?;
        Ok(child)
    }
}

/// Forwards the port of any replica that serves the page.
pub(crate) async fn forward(pods: &Api<Pod>, local: u16, flags: &[(&str, String)]) -> Result<Child> {
    page_ports(pods).await?.first().context("no replica serves the page")?.forward(local, flags).await
}

/// Returns the ports of all ready replicas. Fails if there is none.
pub(crate) async fn page_ports(pods: &Api<Pod>) -> Result<Vec<PagePort>> {
    let namespace = pods.namespace().unwrap_or_default();
    let replicas = pods.list(&ListParams::default().labels("app.kubernetes.io/name=opamp-operator")).await?;
    choose(&replicas.items).with_context(|| format!("cannot reach the operator in {namespace}"))
}

fn choose(replicas: &[Pod]) -> Result<Vec<PagePort>> {
    let is_ready = |pod: &&Pod| {
        let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
        pod.metadata.deletion_timestamp.is_none() && conditions.any(|it| it.type_ == "Ready" && it.status == "True")
    };
    let mut ready = replicas.iter().filter(is_ready).peekable();
    ready
        .peek()
        .context("no pod of the operator is ready; if it runs in another namespace, add --operator-namespace")?;
    let ports: Vec<_> = ready.filter_map(page_port).collect();
    ensure!(!ports.is_empty(), "the page is turned off; set the chart value ui.enabled to true");
    Ok(ports)
}

fn page_port(pod: &Pod) -> Option<PagePort> {
    let mut arguments = pod.spec.as_ref()?.containers.iter().flat_map(|container| container.args.iter().flatten());
    let port = arguments.find_map(|argument| argument.strip_prefix("--ui-port="))?;
    Some(PagePort { namespace: pod.namespace().unwrap_or_default(), pod: pod.name_any(), port: port.into() })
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
        assert!(choose(&pods[..1]).unwrap_err().to_string().contains("add --operator-namespace"));
        assert!(choose(&pods[..2]).unwrap_err().to_string().contains("ui.enabled"));
        let chosen: Vec<_> = choose(&pods).unwrap().into_iter().map(|it| [it.pod, it.port]).collect();
        assert_eq!(chosen, [["c", "3"]]);
    }
}
