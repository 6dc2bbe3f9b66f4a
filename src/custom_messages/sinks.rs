//! Delivers the messages of agents to the sinks of their fleets, and the replies to the agents.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use http::HeaderMap;
use kube::{Client, runtime::reflector::ObjectRef};
use opamp::{
    InstanceUid,
    memory::{MemoryBudget, OverBudget, Reservation},
    messages::CustomMessage,
    shares::ShareKey,
    time::{Now, retry_delay},
};
use opamp_operator_api::{agent_fleet::AgentFleet, custom_capability::SinkSpec};
use opamp_operator_core::{
    events::{Severity, Transition},
    fleets::FleetEntry,
};
use opamp_server::{
    now,
    work::{Concurrency, FairQueue},
};
use parking_lot::Mutex;
use prometheus_client::{
    metrics::{counter::Counter, family::Family},
    registry::Registry,
};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout},
};

use super::{
    cloud_event,
    quota::{LocalAgents, reserve},
    sink_client::{CLIENT_BYTES, CONNECTION_BYTES, SinkClient, SinkError},
    sink_hosts::HostPattern,
};
use crate::{
    fleet_cache::FleetCache,
    kubernetes::events::Publisher,
    log_limiter::{LogLimiter, MAX_KINDS},
};

/// The number of queues of one sink. An agent always uses the same one, so its messages keep their order.
const QUEUES: usize = 8;
/// Maximum number of messages in one queue. All queues together hold one message from each of 10,000 agents.
const QUEUE_LIMIT: usize = 1_500;
/// After this time, a message gets no further attempt. It limits the backlog after an outage of the sink.
const MAX_AGE: Duration = Duration::from_secs(60);
/// The concurrent requests to sinks. The client is a fleet.
const REQUESTS: Concurrency = Concurrency { client: 2 * QUEUES, namespace: 8 * QUEUES, total: 32 * QUEUES };

/// The concurrent reads of Secrets and ConfigMaps. Each can take a few megabytes.
const LOADS: Concurrency = Concurrency { client: 2, namespace: 4, total: 8 };
/// What a fleet pays for a sink in use, in bytes: its client, and for each queue a task, a channel and a connection.
const SINK_BYTES: usize = CLIENT_BYTES + QUEUES * ((16 << 10) + CONNECTION_BYTES);

const MAX_RETRIES: u32 = 5;
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(250);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the values from Secrets and ConfigMaps are used before they are read again.
const RELOAD_INTERVAL: Duration = Duration::from_secs(30);
/// Minimum time between two warnings about one sink.
const WARNING_INTERVAL: Duration = Duration::from_secs(300);

/// What happened to a message from an agent. The names are the values of a metric label.
#[derive(Clone, Copy, strum::IntoStaticStr)]
enum SinkOutcome {
    Delivered,
    Ignored,
    QueueFull,
    Failed,
    Retried,
    ReplyDropped,
}

/// What the delivery to sinks needs.
pub struct SinkDependencies {
    pub client: Client,
    pub publisher: Publisher,
    pub fleets: Arc<FleetCache>,
    pub hosts: Vec<HostPattern>,
    pub agents: Arc<LocalAgents>,
    pub memory: MemoryBudget,
}

/// The UID of a fleet, and a capability.
type SinkKey = (String, String);

/// The sinks that this replica has sent messages to.
pub struct Sinks {
    parts: SinkDependencies,
    queues: Mutex<HashMap<SinkKey, SinkQueues>>,
    requests: FairQueue,
    loads: FairQueue,
    warnings: LogLimiter<SinkKey, ()>,
    outcomes: Family<[(&'static str, &'static str); 1], Counter>,
}

/// The queues of one sink. When they are dropped, their tasks deliver the remaining messages and end.
struct SinkQueues {
    spec: SinkSpec,
    senders: [mpsc::Sender<QueuedMessage>; QUEUES],
}

struct QueuedMessage {
    fleet: Arc<FleetEntry>,
    uid: InstanceUid,
    message: CustomMessage,
    received: Now,
}

impl Sinks {
    pub fn new(parts: SinkDependencies, registry: &mut Registry) -> Arc<Self> {
        let outcomes = Family::default();
        registry.register("sink_messages", "Custom messages from agents, by outcome", outcomes.clone());
        Arc::new(Self {
            parts,
            queues: Mutex::default(),
            requests: FairQueue::new(REQUESTS),
            loads: FairQueue::new(LOADS),
            warnings: LogLimiter::new(WARNING_INTERVAL, MAX_KINDS),
            outcomes,
        })
    }

    /// Queues a message from a member of this fleet. Never waits. Ignores a message without a sink (CUS-05).
    pub fn publish(self: &Arc<Self>, fleet: Option<&Arc<FleetEntry>>, uid: InstanceUid, message: CustomMessage) {
        let sink = fleet.and_then(|fleet| Some((fleet, sink_of(fleet, &message.capability)?)));
        let Some((fleet, spec)) = sink.filter(|_| message.r#type.len() <= cloud_event::ATTRIBUTE_LIMIT) else {
            return self.count(SinkOutcome::Ignored);
        };
        let capability = message.capability.clone();
        let Ok(queue) = self.queue(fleet, &capability, spec, uid) else {
            self.count(SinkOutcome::QueueFull);
            return self.warn(fleet, &capability, &format!("the namespace uses too many sinks: {OverBudget}"));
        };
        let queued = |message| QueuedMessage { fleet: Arc::clone(fleet), uid, message, received: now() };
        if reserve(&self.parts.memory, share_key(fleet), message).is_none_or(|it| queue.try_send(queued(it)).is_err()) {
            self.count(SinkOutcome::QueueFull);
            self.warn(fleet, &capability, "too many messages wait for delivery");
        }
    }

    fn queue(
        self: &Arc<Self>,
        fleet: &FleetEntry,
        capability: &str,
        spec: &SinkSpec,
        uid: InstanceUid,
    ) -> Result<mpsc::Sender<QueuedMessage>, OverBudget> {
        let (key, index) = ((fleet.uid.clone(), capability.to_owned()), usize::from(uid.as_bytes()[15]) % QUEUES);
        let mut queues = self.queues.lock();
        if let Some(known) = queues.get(&key).filter(|known| known.spec == *spec) {
            return Ok(known.senders[index].clone());
        }
        queues.remove(&key);
        let payer = self.parts.memory.account(ShareKey::of("sinks", Some(&fleet.namespace)));
        let reservation = payer.reserve(SINK_BYTES)?;
        let sink = Sink { all: Arc::clone(self), spec: spec.clone(), client: None.into(), _reservation: reservation };
        let sink = Arc::new(sink);
        let senders: [_; QUEUES] = std::array::from_fn(|_| Arc::clone(&sink).start_queue());
        let sender = senders[index].clone();
        queues.insert(key, SinkQueues { spec: spec.clone(), senders });
        Ok(sender)
    }

    /// Ends the sinks that no fleet declares any more, so that their memory returns to the budget. Never returns.
    pub async fn remove_undeclared_regularly(self: Arc<Self>) {
        loop {
            sleep(RELOAD_INTERVAL).await;
            self.remove_undeclared();
        }
    }

    fn remove_undeclared(&self) {
        let mut declared = HashSet::new();
        let fleets = self.parts.fleets.load();
        for fleet in fleets.iter() {
            let with_sink = fleet.custom_capabilities.iter().filter(|declared| declared.sink.is_some());
            declared.extend(with_sink.map(|declared| (fleet.uid.as_str(), declared.capability.as_str())));
        }
        self.queues.lock().retain(|(fleet, capability), _| declared.contains(&(fleet, capability)));
    }

    fn count(&self, outcome: SinkOutcome) {
        self.outcomes.get_or_create(&[("outcome", outcome.into())]).inc();
    }

    /// Reports a dropped message in the log and in an event on the fleet, at a limited rate.
    fn warn(&self, fleet: &FleetEntry, capability: &str, error: &str) {
        let Some(count) = self.warnings.record((fleet.uid.clone(), capability.into()), &(), now().instant) else {
            return;
        };
        tracing::warn!(
            namespace = fleet.namespace,
            fleet = fleet.name,
            capability,
            error,
            count,
            "dropped custom messages"
        );
        let mut about = ObjectRef::<AgentFleet>::new(&fleet.name).within(&fleet.namespace);
        about.extra.uid = Some(fleet.uid.clone());
        let note = format!("Dropped a message of the capability {capability}: {error}");
        let event = Transition { severity: Severity::Warning, reason: "SinkFailed", note };
        let publisher = self.parts.publisher.clone();
        tokio::spawn(async move { publisher.publish(&about.into(), vec![event]).await });
    }
}

fn share_key(fleet: &FleetEntry) -> ShareKey {
    ShareKey::of(&format!("sinks of {}", fleet.uid), Some(&fleet.namespace))
}

fn sink_of<'a>(fleet: &'a FleetEntry, capability: &str) -> Option<&'a SinkSpec> {
    fleet.custom_capabilities.iter().find(|declared| declared.capability == capability)?.sink.as_ref()
}

type LoadedClient = Result<Arc<SinkClient>, SinkError>;

/// What the queues of one sink share.
struct Sink {
    all: Arc<Sinks>,
    spec: SinkSpec,
    /// The client, and when to load it again.
    client: tokio::sync::Mutex<Option<(LoadedClient, Instant)>>,
    _reservation: Reservation,
}

impl Sink {
    fn start_queue(self: Arc<Self>) -> mpsc::Sender<QueuedMessage> {
        let (sender, mut queue) = mpsc::channel::<QueuedMessage>(QUEUE_LIMIT);
        tokio::spawn(async move {
            while let Some(queued) = queue.recv().await {
                if let Err(error) = self.deliver(&queued).await {
                    self.all.count(SinkOutcome::Failed);
                    self.all.warn(&queued.fleet, &queued.message.capability, &error.to_string());
                }
            }
        });
        sender
    }

    /// Posts a message until the sink accepts it. All attempts have the same ID, so that the sink can detect duplicates.
    async fn deliver(&self, queued: &QueuedMessage) -> Result<(), SinkError> {
        let attributes = cloud_event::headers(&queued.fleet, queued.uid, &queued.message, queued.received.wall);
        let (mut retries, mut result) = (0, Err(SinkError::Unavailable("the message has waited too long".into())));
        while now().instant < queued.received.instant + MAX_AGE {
            result = self.attempt(queued, attributes.clone()).await;
            if retries == MAX_RETRIES || !result.as_ref().is_err_and(SinkError::is_temporary) {
                break;
            }
            self.all.count(SinkOutcome::Retried);
            sleep(retry_delay(FIRST_RETRY_DELAY, retries, MAX_AGE)).await;
            retries += 1;
        }
        result
    }

    async fn attempt(&self, queued: &QueuedMessage, attributes: HeaderMap) -> Result<(), SinkError> {
        let QueuedMessage { fleet, uid, message, .. } = queued;
        let _turn = self.all.requests.turn(share_key(fleet)).await;
        let client = self.client(fleet).await?;
        let response = timeout(REQUEST_TIMEOUT, client.post(attributes, message.data.clone())).await;
        let response = response.map_err(|_| SinkError::Unavailable("the sink did not answer in time".into()))??;
        self.all.count(SinkOutcome::Delivered);
        let (head, body) = response.into_parts();
        // The connection can be used again only after the body is read.
        let data = timeout(REQUEST_TIMEOUT, cloud_event::read_data(body)).await.ok().flatten();
        if head.headers.contains_key(cloud_event::TYPE) {
            let reply = cloud_event::attribute(&head.headers, cloud_event::TYPE).zip(data);
            let reply =
                reply.map(|(r#type, data)| CustomMessage { capability: message.capability.clone(), r#type, data });
            if reply.is_none_or(|reply| self.all.parts.agents.send(&fleet.uid, &fleet.namespace, *uid, reply).is_err())
            {
                self.all.count(SinkOutcome::ReplyDropped);
            }
        }
        Ok(())
    }

    /// Returns the client. Keeps the previous one while the API server is unavailable.
    async fn client(&self, fleet: &FleetEntry) -> LoadedClient {
        let mut cached = self.client.lock().await;
        if let Some((client, _)) = cached.as_ref().filter(|(_, until)| Instant::now() < *until) {
            return client.clone();
        }
        let turn = self.all.loads.turn(share_key(fleet)).await;
        let parts = &self.all.parts;
        let loaded = SinkClient::load(&self.spec, &fleet.namespace, &parts.hosts, &parts.client).await;
        drop(turn);
        let client = match (loaded, cached.take()) {
            (Err(SinkError::Unavailable(_)), Some((Ok(previous), _))) => Ok(previous),
            (loaded, _) => loaded.map(Arc::new),
        };
        let valid_for = if client.is_ok() { RELOAD_INTERVAL } else { RELOAD_INTERVAL / 10 };
        *cached = Some((client.clone(), Instant::now() + valid_for));
        client
    }
}
