//! One tenant or one token tries to stop a replica. After each attack, a new fleet gets its configuration to an agent.

use std::io::Write as _;

use flate2::{Compression, write::GzEncoder};
use futures::future::join_all;
use opamp::messages::{AgentToServer, ComponentHealth};
use prost::{Message as _, encoding::bytes::encode};
use serde_json::json;

use super::{super::enrollment::enrollment_token, OTHER_TOKEN, SOON, TOKEN, World};
use crate::harness::{
    Kind, Load, Scenario,
    caller::{BOTH, Caller, Outcome},
    fleet, remote_config,
    scripted::{Received, Socket, attribute, full_report, new_uid, uid_text},
    system::{peak_memory, processor_seconds},
    wait_for,
};

/// The memory limit of the replica. It is a quarter of the default, so that the attacks reach it sooner.
const LIMIT: u64 = 256 << 20;
const LIMIT_FLAG: &str = "--memory-limit=268435456";

const LATE: &str = "9999-12-31T23:59:59Z";

impl World {
    async fn assert_unharmed(&self) {
        let mut bystander = fleet("bystander").offering(&["bystander"]).build();
        bystander["spec"]["enrollment"] = json!({"methods": ["EnrollmentToken"]});
        let token = "the-token-of-a-bystander";
        let config = remote_config("bystander").file("a", "a: 1").build();
        self.scenario.apply(&[enrollment_token("bystander", token, Some("bystander")), config, bystander]);
        wait_for("the agent of a new fleet gets its configuration", SOON, async || {
            match self.caller().bearer(token).says(&full_report(&new_uid(), "bystander"), BOTH[0]).await {
                Outcome::Answered(answer) if answer.remote_config.is_some() => Ok(()),
                other => Err(other.word()),
            }
        })
        .await;
        let peak = peak_memory(self.operator.pid());
        assert!(peak < LIMIT, "a peak of {} MiB", peak >> 20);
    }

    /// Connects large agents with the token until the replica refuses them.
    async fn fill_share(&self) -> Vec<Socket> {
        let attributes = |count| (0..count).map(|number| attribute(&format!("{number:0256}"), &"v".repeat(256)));
        let mut large = full_report(&new_uid(), "edge");
        large.agent_description.as_mut().unwrap().non_identifying_attributes.extend(attributes(63));
        let part = ComponentHealth { last_error: "e".repeat(256), ..ComponentHealth::default() };
        let parts = (0..128).map(|number| (format!("n/{number:0315}"), part.clone()));
        large.health = Some(ComponentHealth { component_health_map: parts.collect(), ..ComponentHealth::default() });
        let fill = async || {
            let mut socket = self.caller().bearer(TOKEN).websocket().await.ok()?;
            for _ in 0..1_000 {
                let sent = socket.send(&AgentToServer { instance_uid: new_uid(), ..large.clone() }).await;
                let is_served = matches!(socket.receive().await, Received::Message(it) if it.error_response.is_none());
                if sent.is_err() || !is_served {
                    break;
                }
            }
            Some(socket)
        };
        join_all((0..12).map(|_| fill())).await.into_iter().flatten().collect()
    }

    async fn post_zipped(&self, message: &[u8]) {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(message).unwrap();
        let caller = self.caller().bearer(TOKEN).header("Content-Encoding", "gzip");
        caller.post(&encoder.finish().unwrap()).await.expect("an answer");
    }
}

fn field(number: u32, content: &[u8]) -> Vec<u8> {
    let mut encoded = Vec::new();
    encode(number, &content.to_vec(), &mut encoded);
    encoded
}

/// Returns a `ComponentHealth` with this many entries in its map, each with this value.
fn health_map(entries: usize, value: &[u8]) -> Vec<u8> {
    let entry = |number: usize| [field(1, format!("{number:02x}").as_bytes()), field(2, value)].concat();
    (0..entries).flat_map(|number| field(6, &entry(number))).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn nested_health_fits_into_memory() {
    let world = World::begin_with("nested-health", &[LIMIT_FLAG]).await;
    let chain = (0..30).fold(field(6, &[]), |inner, _| field(6, &field(2, &inner)));
    let health = health_map(200, &health_map(130, &chain));
    assert!(health.len() < 4 << 20, "the message is within the size limit");
    world.post_zipped(&[full_report(&new_uid(), "edge").encode_to_vec(), field(5, &health)].concat()).await;
    world.assert_unharmed().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sessions_of_one_token_fit_into_memory() {
    let world = World::begin_with("large-sessions", &[LIMIT_FLAG]).await;
    let _sockets = world.fill_share().await;
    // The share runs out for a session, or for the message that would begin it. Only the former is in the log.
    let refusals = world.operator.metric("opamp_operator_memory_refusals_total").await;
    assert!(refusals > 0.0, "the attack has reached the limit");
    world.assert_unharmed().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn token_that_has_filled_the_leader_gets_no_further_agents_at_another_replica() {
    let world = World::begin_with("full-leader", &[LIMIT_FLAG]).await;
    let follower = world.scenario.tls_replica("replica-1", &[LIMIT_FLAG]).await;
    let join = async |token, service| {
        Caller::new(follower.listen, &world.ca).bearer(token).says(&full_report(&new_uid(), service), BOTH[0]).await
    };
    let _sockets = world.fill_share().await;
    wait_for("the follower refuses the token", SOON, async || {
        let outcome = join(TOKEN, "edge").await;
        if follower.log().contains("refused agents of a credential") { Ok(()) } else { Err(outcome.word()) }
    })
    .await;
    assert_eq!(join(OTHER_TOKEN, "other").await.word(), "served");
}

#[tokio::test(flavor = "multi_thread")]
async fn large_fleets_of_one_tenant_fit_into_memory() {
    let world = World::within(Scenario::begin_alone("large-fleets", Load::Heavy).await, &[LIMIT_FLAG]).await;
    let values: Vec<_> = (0..64).map(|number| format!("{number:016}")).collect();
    let requirements = vec![json!({"key": "a", "operator": "In", "values": values}); 32];
    // Each version replaces the previous one, often on another thread.
    for priority in 0..3 {
        let large = |number| {
            let spec = json!({"selector": {"matchExpressions": requirements}, "priority": priority});
            let metadata = json!({"name": format!("large-{number}")});
            json!({"apiVersion": "opamp.dev/v1alpha1", "kind": "AgentFleet", "metadata": metadata, "spec": spec})
        };
        world.scenario.apply(&(0..160).map(large).collect::<Vec<_>>());
    }
    wait_for("the attack has reached the limit", SOON, async || {
        let is_refused = world.operator.log().contains("does not fit into its namespace");
        if is_refused { Ok(()) } else { Err("all fleets fit".to_owned()) }
    })
    .await;
    world.served("the fleets have used up their share").await;
    let peak = peak_memory(world.operator.pid());
    assert!(peak < LIMIT, "a peak of {} MiB", peak >> 20);
}

#[tokio::test(flavor = "multi_thread")]
async fn templates_that_are_programs_are_refused() {
    let world = World::begin_with("programs", &[LIMIT_FLAG]).await;
    let (open, close) = ("[".repeat(60), "]".repeat(60));
    let programs = [
        format!("{{{{ {}a }}}}", "-".repeat(200_000)),
        "{% set n=namespace() %}{% set n.x=n %}{{ n }}".into(),
        format!("{{% set n=namespace(x=[]) %}}{{% for i in range(1500) %}}{{% set n.x={open}n.x{close} %}}{{% endfor %}}{{{{ n.x }}}}"),
        "{{ [[1]]|tojson(3000000000) }}".into(),
        "{% set n=namespace(x=[],y=[]) %}{% for i in range(50) %}{% set n.x=[n.x,n.x] %}{% set n.y=[n.y,n.y] %}{% endfor %}{{ n.x==n.y }}".into(),
    ];
    for (number, program) in programs.iter().enumerate() {
        let name = format!("program-{number}");
        world.scenario.apply(&[remote_config(&name).file("a", program).templated().build()]);
        world.scenario.condition((Kind::RemoteConfig, &name), ("Ready", "False", "InvalidTemplate"), SOON).await;
    }
    world.assert_unharmed().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn long_error_text_costs_little_and_confirms_no_secret_of_another_fleet() {
    let world = World::begin_with("long-error", &[LIMIT_FLAG]).await;
    for number in 0..20 {
        let name = format!("vault-{number}");
        world.scenario.apply_secret(&name, "value", &format!("Winter-{number:04}"));
        let mut vault = fleet(&name).offering(&[&name]).build();
        vault["spec"]["enrollment"] = json!({"methods": ["EnrollmentToken"]});
        world.scenario.apply(&[remote_config(&name).file_from_secret("a", &name, "value").build(), vault]);
    }
    world.scenario.fleet_is_ready("vault-19", SOON).await;
    let unhealthy = |uid: &_, last_error| {
        let health = Some(ComponentHealth { last_error, ..ComponentHealth::default() });
        AgentToServer { health, ..full_report(uid, "edge") }.encode_to_vec()
    };
    // The process also works on the new fleets, so the least of three measurements counts.
    let mut least = f64::MAX;
    for _ in 0..3 {
        let before = processor_seconds(world.operator.pid());
        world.post_zipped(&unhealthy(&new_uid(), "a".repeat(4_190_000))).await;
        least = least.min(processor_seconds(world.operator.pid()) - before);
    }
    assert!(least < 0.5, "{least} s");

    let (guessing, guesses) = (new_uid(), "Summer-0007 Winter-0007");
    world.post_zipped(&unhealthy(&guessing, guesses.into())).await;
    world.settled(&guessing).await;
    assert_eq!(world.agent(&guessing).await["status"]["health"]["lastError"], guesses);
}

#[tokio::test(flavor = "multi_thread")]
async fn objects_that_cannot_be_decoded_fail_alone() {
    let mut world = World::begin_with("undecodable", &[LIMIT_FLAG]).await;
    let (scenario, uid) = (&world.scenario, new_uid());
    let kubectl =
        |arguments: &[&str]| scenario.cluster.kubectl(&[&["-n", &scenario.namespace], arguments].concat(), "");
    scenario.apply_secret("any", "a", "b");
    scenario.apply_config_map("any", "a", "b");
    let late_field = json!([
        {"op": "replace", "path": "/metadata/managedFields/0/time", "value": LATE},
        {"op": "add", "path": "/metadata/annotations", "value": {"a": "b"}},
    ]);
    for object in [
        "secret/any",
        "configmap/any",
        "secret/edge-token",
        "remoteconfig/base",
        "agentfleet/edge",
        "connectionsettings/edge",
    ] {
        kubectl(&["patch", object, "--type=json", "-p", &late_field.to_string()]);
    }
    scenario.apply(&[json!({"apiVersion": "opamp.dev/v1alpha1", "kind": "Agent", "metadata": {"name": uid_text(&uid)}, "spec": {"access": "Approved"}})]);
    let late_status = json!({"status": {"restart": {"requestedAt": LATE, "incarnation": "1"}}});
    kubectl(&[
        "patch",
        "agent",
        &uid_text(&uid),
        "--subresource=status",
        "--type=merge",
        "-p",
        &late_status.to_string(),
    ]);

    world.operator = world.operator.kill_and_restart().await;
    world.served("objects with late fields are still served").await;
    let outcome = world.caller().bearer(TOKEN).says(&full_report(&uid, "edge"), BOTH[0]).await;
    assert_eq!(outcome.word(), "error 2", "an unreadable Agent may contain a denial");
    assert!(
        world
            .operator
            .log()
            .lines()
            .any(|line| line.contains(&uid_text(&uid)) && line.contains("cannot decode the field"))
    );
    world.assert_unharmed().await;
}
