//! The environment of one test: namespaces, a client, and the processes that it starts.

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use kube::{
    Client,
    api::{Api, DynamicObject, ListParams, Patch, PatchParams},
};
use serde_json::{Value, json};

use super::{
    ControlPlane,
    api_proxy::ApiProxy,
    control_plane::client_config,
    operator::{Operator, OperatorSettings, Protection},
    places::{Load, Places},
    resources::{Condition, Kind},
    roles::{self, Right, Roles},
    wait_for,
};

/// The environment of one test. It begins when a place is free, and no other test uses it.
pub struct Scenario {
    /// The cluster.
    pub cluster: Arc<ControlPlane>,
    /// A cluster administrator's client.
    pub client: Client,
    /// Where the fleets and agents of this test live.
    pub namespace: String,
    /// The operator's own namespace.
    pub system: String,
    /// Logs and other files; removed at the end.
    pub folder: PathBuf,
    roles: Roles,
    places: Places,
}

impl Scenario {
    /// Begins a test with a light load on the cluster that tests share.
    pub async fn begin(name: &str) -> Self {
        Self::begin_with(name, Load::Light).await
    }

    /// Does the same for a test with another load.
    pub async fn begin_with(name: &str, load: Load) -> Self {
        Self::on(name, ControlPlane::shared, Roles::Namespaced, load).await
    }

    /// Begins on a new control plane that the test may disturb or fill. Its operator serves all namespaces.
    pub async fn begin_alone(name: &str, load: Load) -> Self {
        Self::on(name, ControlPlane::private, Roles::ClusterWide, load).await
    }

    /// Creates another environment in the same cluster, for a test that mostly waits. Two operators in a cluster are
    /// possible only if each serves its own namespaces.
    pub async fn beside(&self, name: &str) -> Self {
        Self::new(name, Arc::clone(&self.cluster), Roles::Namespaced, Places::default()).await
    }

    async fn on(name: &str, cluster: fn() -> Arc<ControlPlane>, roles: Roles, load: Load) -> Self {
        let places = Places::take(load).await;
        let cluster = tokio::task::spawn_blocking(cluster).await.expect("there is a control plane");
        let mut scenario = Self::new(name, cluster, roles, places).await;
        if load == Load::Waiting {
            scenario.let_others_run();
        }
        scenario
    }

    async fn new(name: &str, cluster: Arc<ControlPlane>, roles: Roles, places: Places) -> Self {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        // Unique, because namespaces of previous runs may still exist.
        let unique = format!("{:x}-{:x}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
        let folder = std::env::temp_dir().join(format!("opamp-test-{name}-{unique}"));
        std::fs::create_dir_all(&folder).expect("a folder for logs");
        let client = cluster.client().await;
        let (namespace, system) = (format!("{name}-{unique}"), format!("{name}-{unique}-system"));
        let scenario = Self { cluster, client, namespace, system, folder, roles, places };
        scenario.prepare();
        scenario
    }

    /// Gives up the places of this test, because it mostly waits from now on.
    pub fn let_others_run(&mut self) {
        self.places = Places::default();
    }

    /// Lets other tests run while this one waits for a long time. It then continues as [`Load::Measuring`].
    pub async fn aside(&mut self, waiting: impl Future<Output = ()>) {
        self.let_others_run();
        waiting.await;
        self.places = Places::take(Load::Measuring).await;
    }

    fn prepare(&self) {
        let namespace = |name| json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
        self.apply(&[namespace(&self.namespace), namespace(&self.system)]);
        roles::apply(&self.cluster, self.roles.file(), &self.system, &self.namespace);
    }

    /// Gives the operator additional permissions.
    pub fn grant(&self, right: Right) {
        roles::apply(&self.cluster, right.file(), &self.system, &self.namespace);
    }

    /// Starts the operator with exactly its intended permissions, and waits until it is ready.
    pub async fn operator(&self) -> Operator {
        self.operator_with(&[]).await
    }

    /// Does the same with additional flags.
    pub async fn operator_with(&self, flags: &[&str]) -> Operator {
        self.replica("replica-0", flags).await
    }

    /// Starts one of several replicas.
    pub async fn replica(&self, name: &str, flags: &[&str]) -> Operator {
        self.start(name, Protection::Plaintext, flags).await
    }

    /// Starts one of several replicas that serve over TLS, with a certificate of the operator's own CA.
    pub async fn tls_replica(&self, name: &str, flags: &[&str]) -> Operator {
        self.start(name, Protection::Tls, flags).await
    }

    /// Starts a replica that serves over TLS and uses the proxy for the API server. Does not wait until it is ready,
    /// because the proxy may kill it earlier.
    pub fn tls_replica_behind(&self, proxy: &ApiProxy, name: &str) -> Operator {
        let mut settings = self.operator_settings(name, Protection::Tls, &[]);
        settings.kubeconfig = self.folder.join("proxy.kubeconfig");
        let view = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "proxy",
            "clusters": [{"name": "proxy", "cluster": {"server": format!("http://{}", proxy.address)}}],
            "contexts": [{"name": "proxy", "context": {"cluster": "proxy", "user": "proxy"}}],
            "users": [{"name": "proxy", "user": {}}],
        });
        std::fs::write(&settings.kubeconfig, view.to_string()).expect("the kubeconfig is written");
        Operator::launch(settings)
    }

    /// A proxy in front of the API server with the operator's permissions.
    pub async fn api_proxy(&self) -> ApiProxy {
        let mut config = client_config(&self.operator_kubeconfig()).await;
        config.default_retry = false;
        config.read_timeout = None;
        ApiProxy::start(Client::try_from(config).expect("a client")).await
    }

    /// A file with the operator's CA, by which agents verify the server.
    pub async fn ca(&self) -> PathBuf {
        wait_for("the CA is published", Duration::from_secs(30), async || self.try_ca()).await
    }

    /// The same, if it is there.
    pub fn try_ca(&self) -> Result<PathBuf, String> {
        let arguments = ["-n", &self.system, "get", "configmap", "opamp-ca", "-o", r"jsonpath={.data.ca\.crt}"];
        let certificate = self.cluster.try_kubectl(&arguments, "")?;
        if !certificate.contains("BEGIN CERTIFICATE") {
            return Err("no certificate".to_owned());
        }
        let path = self.folder.join("ca.crt");
        std::fs::write(&path, certificate).expect("the CA's certificate is written");
        Ok(path)
    }

    async fn start(&self, name: &str, protection: Protection, flags: &[&str]) -> Operator {
        Operator::start(self.operator_settings(name, protection, flags)).await
    }

    fn operator_settings(&self, name: &str, protection: Protection, flags: &[&str]) -> OperatorSettings {
        OperatorSettings {
            kubeconfig: self.operator_kubeconfig(),
            protection,
            namespace: self.system.clone(),
            fleets: self.namespace.clone(),
            roles: self.roles,
            replica: name.to_owned(),
            log: self.folder.join(format!("{name}.log")),
            flags: flags.iter().map(|&flag| flag.to_owned()).collect(),
        }
    }

    /// A kubeconfig of the operator's service account.
    fn operator_kubeconfig(&self) -> PathBuf {
        let token =
            self.cluster.kubectl(&["-n", &self.system, "create", "token", "opamp-operator", "--duration=3h"], "");
        let view = self.cluster.kubectl(&["config", "view", "--raw", "--minify", "--flatten", "-o", "json"], "");
        let mut view: Value = serde_json::from_str(&view).expect("kubectl prints JSON");
        view["users"][0]["user"] = json!({"token": token.trim()});
        let path = self.folder.join("operator.kubeconfig");
        std::fs::write(&path, view.to_string()).expect("the kubeconfig is written");
        path
    }

    /// Applies objects in this test's namespace.
    pub fn apply(&self, objects: &[Value]) {
        self.cluster.apply(Some(&self.namespace), objects);
    }

    /// Applies `config/samples`, in this test's namespace.
    pub fn apply_samples(&self) {
        let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/config/samples");
        let files = std::fs::read_dir(folder).expect("the samples are there").map(|file| file.expect("a file").path());
        let texts = files.map(|file| std::fs::read_to_string(file).expect("text"));
        let text = texts.filter(|text| !text.contains("kind: Namespace")).collect::<Vec<_>>().join("\n---\n");
        let text = text.replace("namespace: telemetry", &format!("namespace: {}", self.namespace));
        self.cluster.kubectl(&["apply", "--server-side", "-f", "-"], &text);
    }

    /// Applies a ConfigMap with one key.
    pub fn apply_config_map(&self, name: &str, key: &str, body: &str) {
        self.apply(&[
            json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {key: body}}),
        ]);
    }

    /// Applies a Secret with one key.
    pub fn apply_secret(&self, name: &str, key: &str, body: &str) {
        self.apply(&[json!({
            "apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": {key: body},
        })]);
    }

    /// All objects of a kind in this test's namespace.
    pub async fn list(&self, kind: Kind) -> Vec<Value> {
        let listed = self.api(kind).list(&ListParams::default()).await.expect("the API server lists");
        listed.items.into_iter().map(|object| serde_json::to_value(object).expect("an object is JSON")).collect()
    }

    /// One object; `None` if it is not there.
    pub async fn get(&self, kind: Kind, name: &str) -> Option<Value> {
        let found = self.api(kind).get_opt(name).await.expect("the API server answers");
        found.map(|object| serde_json::to_value(object).expect("an object is JSON"))
    }

    /// Changes an object by a merge patch.
    pub async fn patch(&self, kind: Kind, name: &str, change: Value) {
        let api = self.api(kind);
        api.patch(name, &PatchParams::default(), &Patch::Merge(change)).await.expect("the API server takes the change");
    }

    /// Access to a kind in this test's namespace.
    pub fn api(&self, kind: Kind) -> Api<DynamicObject> {
        Api::namespaced_with(self.client.clone(), &self.namespace, &kind.resource())
    }

    /// Waits for a condition of an object and returns it.
    pub async fn condition(&self, object: (Kind, &str), condition: (&str, &str, &str), limit: Duration) -> Condition {
        let ((kind, name), (condition, status, reason)) = (object, condition);
        wait_for(&format!("{kind:?} {name} has {condition}={status}, {reason}"), limit, || async move {
            let object = self.get(kind, name).await.ok_or("no such object")?;
            let found = Condition::of(&object, condition);
            let current = object.pointer("/status/observedGeneration") == object.pointer("/metadata/generation");
            if current && found.is(status, reason) { Ok(found) } else { Err(object["status"].to_string()) }
        })
        .await
    }

    /// Waits until a fleet is ready, whether or not an agent has run its revision.
    pub async fn fleet_is_ready(&self, name: &str, limit: Duration) {
        wait_for(&format!("fleet {name} is ready"), limit, || async move {
            let fleet = self.get(Kind::Fleet, name).await.ok_or("no such fleet")?;
            let is_current = fleet["status"]["observedGeneration"] == fleet["metadata"]["generation"];
            if is_current && Condition::of(&fleet, "Ready").status == "True" {
                Ok(())
            } else {
                Err(fleet["status"].to_string())
            }
        })
        .await;
    }

    /// Waits until there are `count` Agents and each has applied its offer, which has one of these hashes.
    pub async fn agents_applied(&self, count: usize, hashes: &[&str], limit: Duration) {
        wait_for(&format!("{count} Agents say that they applied {hashes:?}"), limit, async || {
            let objects = self.list(Kind::Agent).await;
            let lagging: Vec<&Value> = objects.iter().filter(|agent| !has_applied(agent, hashes)).collect();
            match lagging.first() {
                None if objects.len() == count => Ok(()),
                None => Err(format!("{} Agents", objects.len())),
                Some(agent) => Err(format!("{} do not, one of them: {}", lagging.len(), agent["status"])),
            }
        })
        .await;
    }

    /// Waits until these fields of the fleet's `status.agents` have these values.
    pub async fn fleet_counts(&self, fleet: &str, expected: &[(&str, usize)], limit: Duration) {
        wait_for(&format!("fleet {fleet} counts {expected:?}"), limit, || async move {
            let object = self.get(Kind::Fleet, fleet).await.ok_or("no such fleet")?;
            let agents = &object["status"]["agents"];
            let reached = expected.iter().all(|&(field, count)| agents[field] == json!(count));
            if reached { Ok(()) } else { Err(object["status"].to_string()) }
        })
        .await;
    }
}

impl Drop for Scenario {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("logs are kept in {}", self.folder.display());
        } else {
            let _ = std::fs::remove_dir_all(&self.folder); // a leftover in the folder for temporary files does no harm
        }
        // A local control plane ends with the tests. To empty a namespace would only take its time from the next test.
        if self.cluster.is_local() {
            return;
        }
        // Does not wait, because the deletion of a namespace takes seconds.
        for namespace in [&self.namespace, &self.system] {
            let _ = self.cluster.try_kubectl(&["delete", "namespace", "--wait=false", namespace], "");
        }
        roles::revoke(&self.cluster, &self.system);
    }
}

fn has_applied(agent: &Value, hashes: &[&str]) -> bool {
    let config = &agent["status"]["remoteConfig"];
    let reported = config["lastReported"].as_str().unwrap_or_default();
    hashes.contains(&reported)
        && config["offered"] == reported
        && config["status"] == "Applied"
        && Condition::of(agent, "ConfigApplied").is("True", "Applied")
}
