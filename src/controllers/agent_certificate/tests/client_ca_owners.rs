//! Tests that the leader records the owners of client CAs.

use std::{collections::BTreeSet, time::Duration};

use tokio::{sync::watch, time::sleep};

use super::api_server;
use crate::{
    certificates::key::KeyId,
    controllers::{certificate_authority, certificate_context::CertificateContext},
};

#[tokio::test(start_paused = true)]
async fn first_owner_of_a_client_ca_is_recorded_and_restored_after_deletion() {
    let (server, ca, (named, named_cas)) = (api_server(), KeyId([7; 32]), watch::channel(BTreeSet::new()));
    let context = CertificateContext { named_cas, ..CertificateContext::empty(server.client()) };
    tokio::spawn(context.trust.clone().run(server.client().into(), "opamp-system".into()));
    tokio::spawn(async move { certificate_authority::run(&context).await });
    for namespace in ["telemetry", "bank"] {
        sleep(Duration::from_secs(1)).await;
        named.send_modify(|named| named.extend([(ca, namespace.into())]));
    }
    server.delete("configmaps", "opamp-system", "opamp-client-cas");
    sleep(Duration::from_secs(1)).await;
    let stored = server.get("configmaps", "opamp-system", "opamp-client-cas").unwrap();
    assert_eq!(stored["data"].as_object().unwrap().keys().collect::<Vec<_>>(), [&format!("{ca}.telemetry")]);
}
