//! The CA in the namespaces of fleets, and namespaces that the operator may not read.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use fake_api_server::{Reaction, Request};
use serde_json::{Value, json};

use super::{FLEET, World, fleet};
use crate::{
    certificates::{config_maps::TrustedAuthorities, tests::authority},
    controllers::certificate_context::SigningCa,
};

const COPY: &str = "/api/v1/namespaces/telemetry/configmaps/opamp-ca";
const SECOND: Duration = Duration::from_secs(1);

/// Replaces the CA, and returns its certificate.
fn replace_ca(world: &World) -> String {
    let authority = authority();
    let (pem, bundle) = (authority.chain(), vec![authority.certificate().clone()]);
    let trusted = TrustedAuthorities { cluster: "c".into(), bundle, issuers: BTreeSet::new() };
    world.context.certificates.ca.send_replace(Some(Arc::new(SigningCa { authority, trusted })));
    pem
}

async fn published(world: &World) -> Value {
    world.run_for(SECOND).await;
    world.object(COPY)["data"]["ca.crt"].clone()
}

#[tokio::test(start_paused = true)]
async fn namespace_with_a_fleet_has_the_current_ca() {
    let world = World::start();
    let first = replace_ca(&world);
    assert_eq!(published(&world).await, Value::Null, "no fleet");
    world.apply(FLEET, fleet(1, None));
    assert_eq!(published(&world).await, first);
    world.delete(COPY);
    assert_eq!(published(&world).await, first, "deleted");
    let second = replace_ca(&world);
    assert_eq!(published(&world).await, second);
    let writes = world.run_for(600 * SECOND).await;
    assert!(!writes.concat().contains("configmaps"), "{writes:?}");
}

#[tokio::test(start_paused = true)]
async fn config_map_of_a_user_or_another_operator_is_not_overwritten() {
    for annotations in [json!({}), json!({"opamp.dev/copied-from": "other-system"})] {
        let world = World::start();
        let metadata = json!({"name": "opamp-ca", "namespace": "telemetry", "annotations": annotations});
        world.apply(COPY, json!({"metadata": metadata, "data": {"ca.crt": "corporate"}}));
        world.apply(FLEET, fleet(1, None));
        replace_ca(&world);
        assert_eq!(published(&world).await, "corporate");
    }
}

#[tokio::test(start_paused = true)]
async fn new_leader_skips_a_deleted_namespace_until_it_returns() {
    let world = World::start_follower();
    let (other_path, mut other) = (FLEET.replace("telemetry", "opamp-system"), fleet(1, None));
    other["metadata"]["namespace"] = json!("opamp-system");
    world.apply(&other_path, other);
    world.run_for(SECOND).await;
    let is_in_telemetry = |request: &Request| request.namespace == "telemetry";
    let forbidden = world.server.whenever(is_in_telemetry, Reaction::fail(403));
    world.lead();
    world.run_for(20 * SECOND).await;
    assert_eq!(world.status(&other_path)["observedGeneration"], 1);

    forbidden.remove();
    world.apply(FLEET, fleet(1, None));
    world.run_for(20 * SECOND).await;
    assert_eq!(world.status(FLEET)["observedGeneration"], 1);
}
