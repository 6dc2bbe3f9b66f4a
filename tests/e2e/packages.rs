//! Agents that install packages with the package syncer of opamp-go.

use std::{
    io::{BufRead as _, BufReader, Write as _},
    net::{SocketAddr, TcpListener},
    sync::mpsc,
    time::Duration,
};

use serde_json::{Value, json};

use crate::harness::{Kind, Reached, Scenario, fleet, remote_config, swarm::agents, wait_for};

const SOON: Duration = Duration::from_secs(40);
const KEY: &str = "canary-71b0c9d2e4";
/// The result of `printf otelcol | sha256sum`.
const SHA256: &str = "757220d831adb0ac71cb92a18d02bb7d2faca3b5f587a80911b363c89955d886";

/// Serves one file to clients with the key. The channel receives one message for each request.
fn file_server() -> (SocketAddr, mpsc::Receiver<()>) {
    let (listener, (sender, requests)) = (TcpListener::bind("127.0.0.1:0").unwrap(), mpsc::channel());
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map(Result::unwrap) {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
            // Go's client may open a connection that it does not use.
            let Some(request) = head.first() else { continue };
            let is_found = request == "GET /otelcol.tar.gz HTTP/1.1" && head.contains(&format!("X-Key: {KEY}"));
            let status = if is_found { "200 OK" } else { "404 Not Found" };
            sender.send(()).unwrap();
            let response = format!("HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: 7\r\n\r\notelcol");
            stream.write_all(response.as_bytes()).unwrap();
        }
    });
    (address, requests)
}

fn package(server: SocketAddr, file_for_arm: &str) -> Value {
    let artifacts = [("amd64", "otelcol.tar.gz"), ("arm64", file_for_arm)].map(|(architecture, file)| {
        json!({
            "selector": {"matchAttributes": {"host.arch": architecture}},
            "url": format!("http://{server}/{file}"), "sha256": SHA256,
            "headers": [{"name": "X-Key", "valueFrom": {"secretKeyRef": {"name": "store", "key": "key"}}}],
        })
    });
    json!({
        "apiVersion": "opamp.dev/v1alpha1", "kind": "AgentPackage", "metadata": {"name": "otelcol"},
        "spec": {"version": "0.150.0", "artifacts": artifacts},
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn package_that_fails_on_60_of_200_agents_is_counted_explained_and_not_retried() {
    let scenario = Scenario::begin("packages").await;
    let (operator, (server, requests)) = (scenario.operator().await, file_server());
    scenario.apply_secret("store", "key", KEY);
    let base = remote_config("base").file("base.yaml", "for: 0.150.0").build();
    scenario.apply(&[package(server, "misspelt.tar.gz"), base, fleet("edge").build()]);
    scenario.condition((Kind::Package, "otelcol"), ("Ready", "True", "Valid"), SOON).await;
    let architectures = [&["arm64"; 3][..], &["amd64"; 7]].concat().join("|");
    let swarm = agents(200, "edge").attribute("host.arch", &architectures).with("-heartbeat", "2s");
    let swarm = swarm.taking_packages().start(&operator.websocket());
    scenario.fleet_counts("edge", &[("upToDate", 200)], SOON).await;

    let upgrade = json!({"spec": {"packages": [{"name": "otelcol"}], "remoteConfigs": [{"name": "base"}]}});
    scenario.patch(Kind::Fleet, "edge", upgrade).await;
    // Failures overtake other reports, so the 140 may still be up to date with the previous revision.
    wait_for("the fleet counts the result of each installation", SOON, async || {
        let edge = scenario.get(Kind::Fleet, "edge").await.ok_or("no such fleet")?;
        let counts = &edge["status"]["agents"]["packages"];
        let is_reached = [&counts["installed"], &counts["installFailed"], &counts["installPending"]] == [140, 60, 0];
        if is_reached { Ok(()) } else { Err(edge["status"].to_string()) }
    })
    .await;
    swarm.at_least(140, Reached::running("for: 0.150.0"), SOON).await;
    scenario.fleet_counts("edge", &[("upToDate", 140), ("failed", 60)], SOON).await;
    let stalled = scenario.condition((Kind::Fleet, "edge"), ("Stalled", "True", "RolloutHalted"), SOON).await;
    assert!(stalled.message.contains("misspelt.tar.gz, HTTP response=404"), "{stalled:?}");
    assert_eq!(swarm.summary().await.offers, 140, "only agents with the package get the files");
    assert_eq!(requests.try_iter().count(), 200, "one download for each agent");

    scenario.apply(&[package(server, "otelcol.tar.gz")]);
    swarm.all(Reached::running("for: 0.150.0"), SOON).await;
    scenario.fleet_counts("edge", &[("upToDate", 200), ("failed", 0)], SOON).await;
    assert_eq!(requests.try_iter().count(), 60, "only the failed agents download again");
    let uid = &swarm.uids().await[0];
    wait_for("the Agent shows the installed version", SOON, async || {
        let status = scenario.get(Kind::Agent, uid).await.ok_or("no Agent")?["status"].take();
        if status["packages"][0]["installedVersion"] == "0.150.0" { Ok(()) } else { Err(status.to_string()) }
    })
    .await;
}
