//! The admission policies and the roles in `config/` on a real API server: above all, who may approve, deny and revoke.

use std::time::Duration;

use crate::harness::{ControlPlane, wait_for};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
const OPERATOR: &str = "--as=system:serviceaccount:opamp-system:opamp-operator";
const EDITOR: &str = "--as=editor";
const APPROVER: &str = "--as=approver";

/// People who may write Agents, with and without the verb `approve`.
const PEOPLE: &str = r"
{apiVersion: v1, kind: Namespace, metadata: {name: telemetry}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: agent-editor}
rules: [{apiGroups: [opamp.dev], resources: [agents, agents/status], verbs: [get, list, watch, create, update, patch, delete]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: agent-approver}
rules: [{apiGroups: [opamp.dev], resources: [agents], verbs: [get, create, update, patch, delete, approve]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: agent-editor}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: agent-editor}
subjects: [{kind: User, name: editor, apiGroup: rbac.authorization.k8s.io}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: agent-approver}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: agent-approver}
subjects: [{kind: User, name: approver, apiGroup: rbac.authorization.k8s.io}]
---
# kubectl reads a status before it patches it. The operator does not.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: status-reader}
rules: [{apiGroups: [opamp.dev], resources: [agents/status], verbs: [get]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: status-reader}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: status-reader}
subjects: [{kind: ServiceAccount, name: opamp-operator, namespace: opamp-system}]
";

fn agent(number: usize, access: Option<&str>) -> String {
    let spec = access.map_or_else(|| "{}".to_owned(), |access| format!("{{access: {access}}}"));
    format!(
        "{{apiVersion: opamp.dev/v1alpha1, kind: Agent, metadata: {{name: {}, namespace: telemetry}}, spec: {spec}}}",
        name(number)
    )
}

fn name(number: usize) -> String {
    format!("0190f2a4-7c1e-7b3d-9f6a-{number:012}")
}

struct Cluster(std::sync::Arc<ControlPlane>);

impl Cluster {
    async fn with_roles(roles: &str) -> Self {
        let cluster = ControlPlane::private();
        cluster.kubectl(&["apply", "-f", "-"], PEOPLE);
        cluster.kubectl(&["apply", "-f", &format!("{ROOT}/config/rbac/{roles}")], "");
        cluster.kubectl(&["apply", "-f", &format!("{ROOT}/config/policy")], "");
        let cluster = Self(cluster);
        wait_for("the policy holds", Duration::from_secs(30), async || {
            let tried = cluster.create(EDITOR, 0, Some("Approved"), &["--dry-run=server"]);
            if tried.is_err_and(|refusal| refusal.contains("approve")) { Ok(()) } else { Err("not yet".to_owned()) }
        })
        .await;
        cluster
    }

    fn create(&self, who: &str, number: usize, access: Option<&str>, more: &[&str]) -> Result<String, String> {
        self.0.try_kubectl(&[&["create", "-f", "-", who][..], more].concat(), &agent(number, access))
    }

    fn patch(&self, who: &str, number: usize, change: &str) -> Result<String, String> {
        let name = name(number);
        self.0.try_kubectl(&["-n", "telemetry", "patch", "agent", &name, "--type=merge", "-p", change, who], "")
    }

    fn patch_status(&self, who: &str, number: usize, change: &str) -> Result<String, String> {
        let name = name(number);
        let patch =
            ["-n", "telemetry", "patch", "agent", &name, "--subresource=status", "--type=merge", "-p", change, who];
        self.0.try_kubectl(&patch, "")
    }

    fn delete(&self, who: &str, number: usize) -> Result<String, String> {
        self.0.try_kubectl(&["-n", "telemetry", "delete", "agent", &name(number), who], "")
    }
}

/// What only holders of `approve` may do is refused in words that name the verb.
fn assert_refused(what: &str, tried: Result<String, String>) {
    let refusal = tried.expect_err(what);
    assert!(refusal.contains("holders of the verb approve on agents.opamp.dev"), "{what}: {refusal}");
}

#[tokio::test]
async fn only_users_with_the_approve_verb_can_change_agent_access() {
    for roles in ["cluster-wide.yaml", "namespaced.yaml"] {
        let cluster = Cluster::with_roles(roles).await;
        for (first, who) in [(10, OPERATOR), (20, EDITOR)] {
            let case = |what: &str| format!("{what}, {who}, {roles}");
            assert_refused(&case("create approved"), cluster.create(who, first, Some("Approved"), &[]));
            cluster.create(who, first, None, &[]).unwrap_or_else(|error| panic!("{}: {error}", case("create")));
            assert_refused(&case("approve"), cluster.patch(who, first, r#"{"spec": {"access": "Approved"}}"#));
            let labels =
                r#"{"metadata": {"labels": {"opamp.dev/fleet": "edge"}, "finalizers": ["opamp.dev/revocation"]}}"#;
            cluster.patch(who, first, labels).unwrap_or_else(|error| panic!("{}: {error}", case("label")));

            let revoke = r#"{"spec": {"access": "Revoked"}}"#;
            cluster.patch(APPROVER, first, revoke).expect("an approver may revoke");
            assert_refused(&case("restore"), cluster.patch(who, first, r#"{"spec": {"access": "Approved"}}"#));
            assert_refused(&case("forget"), cluster.patch(who, first, r#"{"spec": {"access": null}}"#));
            assert_refused(&case("delete a revoked agent"), cluster.delete(who, first));
            cluster
                .patch(who, first, r#"{"metadata": {"finalizers": []}}"#)
                .unwrap_or_else(|error| panic!("{}: {error}", case("release")));
            cluster.delete(APPROVER, first).expect("an approver may delete");
            cluster.create(who, first + 1, None, &[]).expect("as before");
            cluster.delete(who, first + 1).unwrap_or_else(|error| panic!("{}: {error}", case("delete")));
        }
        cluster.create(OPERATOR, 30, None, &[]).expect("as before");
        let label = r#"{"metadata": {"labels": {"opamp.dev/predecessor": "another"}}}"#;
        assert_refused("link an agent to a revoked one", cluster.patch(EDITOR, 30, label));
        cluster.patch(OPERATOR, 30, label).expect("the operator records predecessors");
        let removal = r#"{"metadata": {"labels": {"opamp.dev/predecessor": null}}}"#;
        assert_refused("escape a revocation", cluster.patch(EDITOR, 30, removal));
        assert_refused("escape by deletion", cluster.delete(EDITOR, 30));
        cluster.patch(APPROVER, 30, removal).expect("an approver may remove the label");
        let identity = r#"{"metadata": {"labels": {"opamp.dev/identity": "another"}}}"#;
        assert_refused("move an approval to another identity", cluster.patch(EDITOR, 30, identity));
        cluster.patch(OPERATOR, 30, identity).expect("the operator records the identity");
        cluster.patch_status(EDITOR, 30, r#"{"status": {"fleet": "edge"}}"#).expect("another field");
    }
}

#[tokio::test]
async fn editor_cannot_undo_a_denial_with_a_deletion_that_began_earlier() {
    let cluster = Cluster::with_roles("cluster-wide.yaml").await;
    cluster.create(EDITOR, 1, None, &[]).expect("an editor may create");
    cluster.patch(EDITOR, 1, r#"{"metadata": {"finalizers": ["example.com/a"]}}"#).expect("and add a finalizer");
    cluster.0.kubectl(&["-n", "telemetry", "delete", "agent", &name(1), "--wait=false", EDITOR], "");
    let refusal = cluster.patch(APPROVER, 1, r#"{"spec": {"access": "Denied"}}"#).expect_err("it would not last");
    assert!(refusal.contains("remove its metadata.finalizers"), "{refusal}");
}

#[tokio::test]
async fn foreground_deletion_of_a_denied_agent_can_finish() {
    let cluster = Cluster::with_roles("cluster-wide.yaml").await;
    cluster.create(APPROVER, 1, Some("Denied"), &[]).expect("an approver may deny");
    let delete = ["-n", "telemetry", "delete", "agent", &name(1), "--cascade=foreground", "--wait=false", APPROVER];
    cluster.0.kubectl(&delete, "");
    // Like the garbage collector, the editor lacks the verb `approve`.
    let released = cluster.patch(EDITOR, 1, r#"{"metadata": {"finalizers": null}}"#);
    let is_gone = cluster.0.try_kubectl(&["-n", "telemetry", "get", "agent", &name(1)], "").is_err();
    assert!(is_gone, "{released:?}");
}

/// A Secret of this type, for the token of an account that may approve.
fn secret(name: &str, kind: &str) -> String {
    let annotations = "{kubernetes.io/service-account.name: approver}";
    format!(
        "{{apiVersion: v1, kind: Secret, type: {kind}, \
         metadata: {{name: {name}, namespace: telemetry, annotations: {annotations}}}}}"
    )
}

#[tokio::test]
async fn the_operator_cannot_get_the_token_of_an_approver() {
    let cluster = Cluster::with_roles("cluster-wide.yaml").await;
    let token = "kubernetes.io/service-account-token";
    cluster.0.kubectl(&["-n", "telemetry", "create", "serviceaccount", "approver"], "");
    cluster.0.kubectl(&["create", "-f", "-"], &secret("made-by-others", token));
    let asks = |what: &[&str], body: &str| cluster.0.try_kubectl(&[what, &[OPERATOR]].concat(), body);
    wait_for("the policy holds", Duration::from_secs(30), async || {
        let tried = asks(&["create", "--dry-run=server", "-f", "-"], &secret("minted", token));
        if tried.is_err_and(|refusal| refusal.contains("must not create")) { Ok(()) } else { Err("not yet".to_owned()) }
    })
    .await;
    let another = r#"{"metadata": {"annotations": {"kubernetes.io/service-account.name": "default"}}}"#;
    let patch = ["-n", "telemetry", "patch", "secret", "made-by-others", "--type=merge", "-p", another];
    assert!(asks(&patch, "").expect_err("it would get another token").contains("must not create or change"));
    asks(&["create", "-f", "-"], &secret("revision", "opamp.dev/revision")).expect("its own Secrets");
}

#[tokio::test]
async fn a_namespace_with_a_denied_agent_can_be_deleted() {
    let cluster = Cluster::with_roles("cluster-wide.yaml").await;
    cluster.create(APPROVER, 1, Some("Denied"), &[]).expect("an approver may deny");
    cluster.0.kubectl(&["delete", "namespace", "telemetry", "--timeout=60s"], "");
}

/// A merge patch that sets managed fields with this number of levels.
fn managed_fields(levels: usize) -> String {
    let fields = format!("{}{{}}{}", r#"{"f:a":"#.repeat(levels), "}".repeat(levels));
    let entry =
        r#""manager": "a", "operation": "Update", "apiVersion": "opamp.dev/v1alpha1", "fieldsType": "FieldsV1""#;
    format!(r#"{{"metadata": {{"managedFields": [{{{entry}, "fieldsV1": {fields}}}]}}}}"#)
}

#[tokio::test]
async fn managed_fields_with_more_than_12_levels_are_refused() {
    let cluster = Cluster::with_roles("cluster-wide.yaml").await;
    cluster.create(EDITOR, 1, None, &[]).expect("an editor may create it");
    wait_for("the policy holds", Duration::from_secs(30), async || {
        let tried = cluster.patch(EDITOR, 1, &managed_fields(13));
        if tried.is_err_and(|refusal| refusal.contains("12 levels")) { Ok(()) } else { Err("not yet".to_owned()) }
    })
    .await;

    cluster.patch(EDITOR, 1, &managed_fields(12)).expect("the limit is 12");
    // The policy does not apply to the status, where the API server ignores the metadata.
    cluster.patch_status(EDITOR, 1, &managed_fields(13)).expect("it changes nothing");
    let stored = cluster.0.kubectl(&["get", "agents", "-n", "telemetry", "--show-managed-fields", "-o", "yaml"], "");
    assert!(stored.matches("f:a:").count() <= 12, "{stored}");
    cluster
        .0
        .kubectl(&["apply", "--server-side", "-n", "telemetry", "-f", &format!("{ROOT}/config/quickstart.yaml")], "");
}

#[tokio::test]
async fn only_users_who_may_list_agents_can_forward_a_port_of_the_operator() {
    let cluster = Cluster::with_roles("cluster-wide.yaml").await;
    let kubectl = |arguments: &str| cluster.0.try_kubectl(&arguments.split(' ').collect::<Vec<_>>(), "");
    kubectl("-n opamp-system create role forwarder --verb=create --resource=pods/portforward").unwrap();
    kubectl("-n opamp-system create rolebinding forwarder --role=forwarder --user=editor --user=approver").unwrap();
    let forward = |who: &str, pod: &str| {
        let path = format!("/api/v1/namespaces/opamp-system/pods/{pod}/portforward");
        kubectl(&format!("create --raw {path} -f - {who}")).unwrap_err()
    };

    wait_for("the approver, who cannot list Agents, is refused", Duration::from_secs(30), async || {
        let refusal = forward(APPROVER, "opamp-operator-1");
        if refusal.contains("right to list agents.opamp.dev in all namespaces") { Ok(()) } else { Err(refusal) }
    })
    .await;
    // The API server looks for the pod after admission.
    for (who, pod) in [(EDITOR, "opamp-operator-1"), (APPROVER, "other-1")] {
        let error = forward(who, pod);
        assert!(error.contains("NotFound"), "{who}, {pod}: {error}");
    }
}
