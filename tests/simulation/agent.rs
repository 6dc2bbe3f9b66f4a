//! An agent that behaves like the real clients. Its fields are the truth that the status is compared with.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use bytes::Bytes;
use opamp::{
    InstanceUid,
    data_flow::CAPABILITY,
    messages::{
        AgentCapabilities as Capability, AgentConfigFile, AgentConfigMap, AgentDescription, AgentDisconnect,
        AgentRemoteConfig, AgentToServer, AnyValue, ComponentHealth, CustomCapabilities, EffectiveConfig, KeyValue,
        RemoteConfigStatus, RemoteConfigStatuses as State, ServerToAgent, ServerToAgentFlags, any_value,
    },
};
use opamp_server::ConnectionTransport;
use prost::Message as _;
use rand::RngExt as _;

use crate::{
    Moment, Random,
    content::{Content, Harm, Harms},
    data_flow::{DataFlow, Workload},
    network::{self, Socket, SocketEnd},
    replica::SILENCE_LIMIT,
    scenario::{AgentEvent, between},
    seconds, story, wall,
};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_secs(8);
/// Three intervals, as one of three replicas sees them if seven polls in a row go to the others.
const MISSED_POLLS: Duration = Duration::from_secs(200);
/// How long a bad configuration seems to work. Less than the soak of the first step.
const ONSET: Duration = Duration::from_secs(3);
/// A collector in a crash loop is down for the first second of this period.
const CRASH_PERIOD_SECONDS: u64 = 4;

/// What the supervisor runs without a configuration.
const NOTHING: &str = "{receivers: {nop: {}}, exporters: {nop: {}}, service: {pipelines: {}}}";

/// What is special about a client.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Habit {
    Ordinary,
    Polls,
    /// Its collector needs eight seconds to start.
    StartsSlowly,
    /// Reports the time of each health event as its start time (opentelemetry-collector-contrib#50197).
    RepeatsHealth,
    /// After `FAILED`, it reports `APPLIED` for the configuration that it has kept.
    RollsBackItself,
    /// Keeps nothing over a restart.
    HasNoDisk,
    /// The first message of its process does not arrive.
    LosesFirstMessage,
}

impl Habit {
    pub const ALL: [Self; 8] = [
        Self::Ordinary,
        Self::Ordinary,
        Self::Polls,
        Self::StartsSlowly,
        Self::RepeatsHealth,
        Self::RollsBackItself,
        Self::HasNoDisk,
        Self::LosesFirstMessage,
    ];
}

/// What survives a restart.
#[derive(Clone, Default)]
struct Disk {
    /// The hash of the last offer that it has applied.
    hash: Bytes,
    files: Option<(Content, Bytes)>,
}

struct Process {
    address: SocketAddr,
    sequence: u64,
    collector_started_at: Moment,
    /// From then on, the collector runs the files on the disk.
    applied_at: Moment,
    status: Option<RemoteConfigStatus>,
    /// What it has last told a server.
    reported: AgentToServer,
    next_message_at: Moment,
    link: Link,
    data_flow: DataFlow,
}

enum Link {
    /// It connects or polls at this moment, or when it has news.
    Idle(Moment),
    Open(Socket),
}

pub struct Agent {
    pub name: String,
    /// The number of the fleet that selects it.
    pub fleet: usize,
    pub uid: InstanceUid,
    pub habit: Habit,
    /// `None` if it reports no counters.
    pub workload: Option<Workload>,
    host: IpAddr,
    disk: Disk,
    snapshot: Disk,
    process: Option<Process>,
    starts_at: Moment,
    unhealthy_until: Moment,
    flaps_until: Moment,
    /// When a server has last answered it.
    answered_at: Option<Moment>,
    /// When it last went away without closing a connection.
    vanished_at: Option<Moment>,
    /// How many instance UIDs it and its predecessors have had.
    pub identities: i64,
}

/// What an agent has done in a tick.
#[derive(Default)]
pub struct Activity {
    /// A connection that needs a replica.
    pub opened: Option<Socket>,
    /// A configuration that it did not have.
    pub received: Option<Content>,
    /// The configuration that has made it exit.
    pub killed_by: Option<Content>,
    /// Whether it has got a new instance UID. To the operator, the agent with the old one never returns.
    pub is_renamed: bool,
}

impl Agent {
    pub fn new(number: usize, fleet: usize, habit: Habit, starts_at: Moment, random: &mut Random) -> Self {
        Self {
            name: format!("agent-{number}"),
            fleet,
            uid: InstanceUid::from_wire(&random.random::<[u8; 16]>()).unwrap(),
            habit,
            workload: None,
            host: IpAddr::from([192, 0, 2, u8::try_from(number).unwrap()]),
            disk: Disk::default(),
            snapshot: Disk::default(),
            process: None,
            starts_at,
            unhealthy_until: Moment::ZERO,
            flaps_until: Moment::ZERO,
            answered_at: None,
            vanished_at: None,
            identities: 1,
        }
    }

    /// Returns what its collector runs.
    pub fn runs(&self, now: Moment) -> Option<Content> {
        let (content, _) = self.disk.files.as_ref()?;
        (self.process.as_ref()?.applied_at <= now).then_some(*content)
    }

    pub fn stored(&self) -> Option<Content> {
        self.disk.files.as_ref().map(|(content, _)| *content)
    }

    /// Returns whether it has gone silent so shortly before this time that no server can know.
    pub fn is_not_missed_yet(&self, time: Moment) -> bool {
        if self.habit != Habit::Polls {
            return self.vanished_at.is_some_and(|vanished_at| time < vanished_at + SILENCE_LIMIT);
        }
        // Its requests may go to a replica that hangs.
        let unanswered_since = if self.is_connected(time) { None } else { self.answered_at };
        self.vanished_at.max(unanswered_since).is_some_and(|silent_since| time < silent_since + MISSED_POLLS)
    }

    /// Returns whether it polls, and has restarted since this time. A server takes it for a duplicate at first.
    pub fn may_seem_duplicate_since(&self, time: Moment) -> bool {
        self.habit == Habit::Polls && self.starts_at > time
    }

    pub fn is_connected(&self, now: Moment) -> bool {
        let Some(process) = &self.process else { return false };
        let Some(answered_at) = self.answered_at else { return false };
        match (self.habit, &process.link) {
            (Habit::Polls, _) => now < answered_at + POLL_INTERVAL + seconds(1),
            (_, Link::Open(_)) => true,
            (_, Link::Idle(_)) => false,
        }
    }

    pub fn is_healthy(&self, harms: &Harms, now: Moment) -> bool {
        self.process.is_some()
            && !self.is_ill(now)
            && !self.is_crashed(harms, now)
            && self.harm(harms, now) != Some(Harm::Unhealthy)
    }

    /// Returns whether it is unhealthy for a reason of its own.
    pub fn is_ill(&self, now: Moment) -> bool {
        now < self.unhealthy_until || now < self.flaps_until && (now.as_secs() / 3).is_multiple_of(2)
    }

    pub fn lies(&self) -> bool {
        self.workload.is_some_and(|workload| workload.lie.is_some())
    }

    /// Returns whether it reports counters, and a backend has got anything since its collector started.
    pub fn has_delivered(&self) -> bool {
        self.has_delivered_before(Moment::MAX)
    }

    pub fn has_delivered_before(&self, time: Moment) -> bool {
        self.process.as_ref().and_then(|process| process.data_flow.delivered_at()).is_some_and(|first| first < time)
    }

    /// Returns whether its replica knows what it delivers with a good configuration.
    pub fn has_known_baseline(&self) -> bool {
        let Some(Process { data_flow, .. }) = &self.process else { return false };
        // The next poll may go to another replica.
        data_flow.repeats_baseline() || self.habit != Habit::Polls && data_flow.has_sent_baseline()
    }

    /// Returns the harm that its configuration does now.
    fn harm(&self, harms: &Harms, now: Moment) -> Option<Harm> {
        harms.of(self.runs(now.checked_sub(ONSET)?)?)
    }

    fn is_crashed(&self, harms: &Harms, now: Moment) -> bool {
        self.harm(harms, now) == Some(Harm::CrashLoop) && now.as_secs().is_multiple_of(CRASH_PERIOD_SECONDS)
    }

    pub fn suffer(&mut self, event: AgentEvent, now: Moment) {
        match event {
            AgentEvent::Reconnect => self.disconnect(SocketEnd::Closed, now),
            AgentEvent::Crash(down) => self.stop(SocketEnd::Closed, now, down),
            AgentEvent::Reboot => self.stop(SocketEnd::HalfOpen(now), now, seconds(5)),
            AgentEvent::LoseState => self.restart_with(Disk::default(), now),
            AgentEvent::ReturnToSnapshot => self.restart_with(self.snapshot.clone(), now),
            AgentEvent::LoseFiles => self.restart_with(Disk { hash: self.disk.hash.clone(), files: None }, now),
            AgentEvent::Unhealthy(time) => self.unhealthy_until = now + time,
            AgentEvent::Flap(time) => self.flaps_until = now + time,
            AgentEvent::DeleteObject => {}
        }
    }

    /// Says goodbye. A new agent takes its place after some time.
    pub fn be_replaced(&mut self, after: Duration, now: Moment, random: &mut Random) {
        if let Some(Process { link: Link::Open(socket), sequence, .. }) = &self.process {
            let goodbye = AgentToServer { agent_disconnect: Some(AgentDisconnect {}), ..self.header(*sequence) };
            socket.borrow_mut().to_server.push_back(goodbye.encode_to_vec().into());
        }
        self.stop(SocketEnd::Closed, now, after);
        self.uid = InstanceUid::from_wire(&random.random::<[u8; 16]>()).unwrap();
        self.identities += 1;
        self.disk = Disk::default();
        self.snapshot = Disk::default();
    }

    fn restart_with(&mut self, disk: Disk, now: Moment) {
        self.stop(SocketEnd::Closed, now, seconds(1));
        self.disk = disk;
    }

    fn stop(&mut self, end: SocketEnd, now: Moment, down: Duration) {
        if self.habit == Habit::Polls || end != SocketEnd::Closed {
            self.vanished_at = Some(now);
        }
        self.disconnect(end, now);
        self.process = None;
        self.answered_at = None;
        self.starts_at = self.starts_at.max(now + down);
        if self.habit == Habit::HasNoDisk {
            self.disk = Disk::default();
        }
    }

    fn disconnect(&mut self, end: SocketEnd, now: Moment) {
        let Some(process) = &mut self.process else { return };
        if let Link::Open(socket) = &process.link {
            socket.borrow_mut().end = Some(end);
            process.link = Link::Idle(now + seconds(1));
        }
    }

    pub fn tick(&mut self, harms: &Harms, now: Moment, random: &mut Random) -> Activity {
        let mut activity = Activity::default();
        if self.process.is_none() && self.starts_at <= now {
            self.start(now);
        }
        if self.harm(harms, now) == Some(Harm::Exit) {
            story::tell(format!("{} exits because of its configuration", self.name));
            activity.killed_by = self.runs(now);
            self.stop(SocketEnd::Closed, now, between(50, 70, random));
        }
        if self.process.is_none() {
            return activity;
        }
        for message in self.read(now, random) {
            tracing::trace!("{:?}: {} receives {message:?}", now, self.name);
            activity.is_renamed |= message.agent_identification.is_some();
            self.follow_flags(&message);
            if let Some(offer) = &message.remote_config {
                activity.received = self.take_offer(offer, harms, now).or(activity.received);
            }
        }
        self.follow_collector(harms, now);
        self.follow_data(harms, now);
        activity.opened = self.report(harms, now);
        activity
    }

    fn start(&mut self, now: Moment) {
        let status = (!self.disk.hash.is_empty()).then(|| status(&self.disk.hash, State::Applied));
        self.process = Some(Process {
            address: SocketAddr::new(self.host, 1_024 + u16::try_from(now.as_secs()).unwrap()),
            sequence: 0,
            collector_started_at: now,
            applied_at: now,
            status,
            reported: AgentToServer::default(),
            next_message_at: now,
            link: Link::Idle(now),
            data_flow: DataFlow::default(),
        });
    }

    /// Returns the messages that have arrived, and notices the end of the connection.
    fn read(&mut self, now: Moment, random: &mut Random) -> Vec<ServerToAgent> {
        let process = self.process.as_mut().unwrap();
        let Link::Open(socket) = &process.link else { return Vec::new() };
        let messages: Vec<_> = socket.borrow_mut().to_agent.drain(..).collect();
        let has_ended = socket.borrow().end.is_some();
        if !messages.is_empty() {
            self.answered_at = Some(now);
        }
        if !has_ended {
            return messages;
        }
        let is_answered_poll = self.habit == Habit::Polls && !messages.is_empty();
        process.link = Link::Idle(if is_answered_poll { now } else { now + between(0, 3, random) });
        if !is_answered_poll {
            // The replica that has answered its last poll does not know of this one.
            if self.habit == Habit::Polls && self.answered_at.is_some() {
                self.vanished_at = Some(now);
            }
            self.answered_at = None;
            process.next_message_at = now;
        }
        messages
    }

    fn follow_flags(&mut self, message: &ServerToAgent) {
        if let Some(identification) = &message.agent_identification {
            self.uid = InstanceUid::from_wire(&identification.new_instance_uid).unwrap();
            self.identities += 1;
            story::tell(format!("{} is given a new instance UID", self.name));
        }
        if let Some(announced) = &message.custom_capabilities {
            self.process.as_mut().unwrap().data_flow.is_wanted =
                announced.capabilities.iter().any(|it| it == CAPABILITY);
        }
        if message.flags & ServerToAgentFlags::ReportFullState as u64 != 0 {
            self.process.as_mut().unwrap().reported = AgentToServer::default();
        }
    }

    /// Returns the content, if it is new to the agent.
    fn take_offer(&mut self, offer: &AgentRemoteConfig, harms: &Harms, now: Moment) -> Option<Content> {
        let process = self.process.as_mut().unwrap();
        let body = offer.config.as_ref().unwrap().config_map.values().next().unwrap().body.clone();
        let content = Content::parse(str::from_utf8(&body).unwrap());
        process.reported.remote_config_status = None;
        if self.disk.hash == offer.config_hash && self.disk.files.is_some() {
            let state = if process.applied_at <= now { State::Applied } else { State::Applying };
            process.status = Some(status(&offer.config_hash, state));
            return None;
        }
        if harms.of(content) == Some(Harm::Refused) {
            process.status = Some(status(&offer.config_hash, State::Failed));
            return Some(content);
        }
        let applied = Disk { hash: offer.config_hash.clone(), files: Some((content, body)) };
        self.snapshot = std::mem::replace(&mut self.disk, applied);
        process.status = Some(status(&offer.config_hash, State::Applying));
        process.collector_started_at = now;
        process.applied_at = now + if self.habit == Habit::StartsSlowly { seconds(8) } else { seconds(1) };
        Some(content)
    }

    fn follow_collector(&mut self, harms: &Harms, now: Moment) {
        let is_crashed = self.is_crashed(harms, now);
        let process = self.process.as_mut().unwrap();
        if is_crashed {
            process.collector_started_at = now;
        }
        let state = process.status.as_ref().map(RemoteConfigStatus::status);
        let has_applied = state == Some(State::Applying) && process.applied_at <= now;
        let has_reported_failure =
            state == Some(State::Failed) && process.reported.remote_config_status == process.status;
        let rolls_back = has_reported_failure && self.habit == Habit::RollsBackItself && self.disk.files.is_some();
        if has_applied || rolls_back {
            process.status = Some(status(&self.disk.hash, State::Applied));
        }
    }

    fn follow_data(&mut self, harms: &Harms, now: Moment) {
        let Some(workload) = self.workload else { return };
        let content = if self.is_crashed(harms, now) { None } else { self.runs(now) };
        self.process.as_mut().unwrap().data_flow.follow(content, workload, harms, now);
    }

    /// Sends what has changed, or a heartbeat. Returns the socket if it needs a new one.
    fn report(&mut self, harms: &Harms, now: Moment) -> Option<Socket> {
        let polls = self.habit == Habit::Polls;
        match &self.process.as_ref().unwrap().link {
            Link::Idle(until) if now < *until => return None,
            Link::Open(_) if polls => return None,
            Link::Idle(_) | Link::Open(_) => {}
        }
        let news = self.news(harms, now);
        let process = self.process.as_mut().unwrap();
        let must_connect = !polls && matches!(process.link, Link::Idle(_));
        if news.is_none() && !must_connect && now < process.next_message_at {
            return None;
        }
        let mut opened = None;
        if let Link::Idle(_) = process.link {
            let transport = if polls { ConnectionTransport::Http } else { ConnectionTransport::WebSocket };
            let socket = network::socket(transport, process.address);
            process.link = Link::Open(Socket::clone(&socket));
            opened = Some(socket);
            if !polls || self.answered_at.is_none() {
                process.data_flow.repeat_report();
            }
        }
        self.send(news.unwrap_or_default(), now);
        opened
    }

    fn send(&mut self, news: AgentToServer, now: Moment) {
        let AgentToServer { instance_uid, capabilities, .. } = self.header(0);
        let process = self.process.as_mut().unwrap();
        let message = AgentToServer { instance_uid, capabilities, sequence_num: process.sequence, ..news };
        process.sequence += 1;
        process.next_message_at = now + if self.habit == Habit::Polls { POLL_INTERVAL } else { HEARTBEAT_INTERVAL };
        if self.habit == Habit::LosesFirstMessage && message.sequence_num == 0 {
            process.next_message_at = now;
            return;
        }
        tracing::trace!("{:?}: {} sends {message:?}", now, self.name);
        let Link::Open(socket) = &process.link else { unreachable!() };
        socket.borrow_mut().to_server.push_back(message.encode_to_vec().into());
    }

    fn header(&self, sequence_num: u64) -> AgentToServer {
        use Capability::{
            AcceptsRemoteConfig, ReportsEffectiveConfig, ReportsHealth, ReportsRemoteConfig, ReportsStatus,
        };
        let capabilities =
            [ReportsStatus, AcceptsRemoteConfig, ReportsRemoteConfig, ReportsHealth, ReportsEffectiveConfig];
        AgentToServer {
            instance_uid: Bytes::copy_from_slice(self.uid.as_bytes()),
            capabilities: capabilities.iter().map(|capability| *capability as u64).sum(),
            sequence_num,
            ..AgentToServer::default()
        }
    }

    /// Returns the parts of its state that it has not reported yet, and takes them as reported.
    fn news(&mut self, harms: &Harms, now: Moment) -> Option<AgentToServer> {
        /// Returns the value if it differs from the reported one.
        fn changed<T: Clone + PartialEq>(reported: &mut Option<T>, value: Option<T>) -> Option<T> {
            let value = value?;
            (reported.replace(value.clone()).as_ref() != Some(&value)).then_some(value)
        }
        let health = self.health(harms, now);
        let is_applying = self.disk.files.is_some() && self.runs(now).is_none();
        let files = self.disk.files.as_ref().map_or(Bytes::from_static(NOTHING.as_bytes()), |(_, body)| body.clone());
        let process = self.process.as_mut().unwrap();
        // The first message of a connection may go nowhere, and a report is sent only once.
        let is_open = self.habit == Habit::Polls || matches!(process.link, Link::Open(_));
        let report = if is_open && self.answered_at.is_some() { process.data_flow.take_report() } else { None };
        let custom_capabilities = self.workload.map(|_| CustomCapabilities { capabilities: vec![CAPABILITY.into()] });
        let reported = &mut process.reported;
        let needs_description = reported.agent_description.replace(AgentDescription::default()).is_none();
        let news = AgentToServer {
            agent_description: needs_description.then(|| description(&self.name, self.fleet)),
            health: changed(&mut reported.health, Some(health)),
            remote_config_status: changed(&mut reported.remote_config_status, process.status.clone()),
            effective_config: changed(&mut reported.effective_config, (!is_applying).then(|| effective_config(files))),
            custom_capabilities: changed(&mut reported.custom_capabilities, custom_capabilities),
            custom_message: report,
            ..AgentToServer::default()
        };
        (news != AgentToServer::default()).then_some(news)
    }

    fn health(&self, harms: &Harms, now: Moment) -> ComponentHealth {
        let nanoseconds = |moment| u64::try_from(wall(moment).as_nanosecond()).unwrap();
        if self.is_crashed(harms, now) {
            return ComponentHealth { last_error: "the collector has exited".into(), ..ComponentHealth::default() };
        }
        let healthy = self.is_healthy(harms, now);
        let mut started_at = self.process.as_ref().unwrap().collector_started_at;
        if self.habit == Habit::RepeatsHealth {
            started_at = started_at.max(seconds(now.as_secs() / 5 * 5));
        }
        ComponentHealth {
            healthy,
            start_time_unix_nano: nanoseconds(started_at),
            last_error: if healthy { String::new() } else { "the backend refuses the data".into() },
            ..ComponentHealth::default()
        }
    }
}

fn status(hash: &Bytes, state: State) -> RemoteConfigStatus {
    let error_message = if state == State::Failed { "unknown exporter".into() } else { String::new() };
    RemoteConfigStatus { last_remote_config_hash: hash.clone(), status: state.into(), error_message }
}

fn description(name: &str, fleet: usize) -> AgentDescription {
    let attribute = |key: &str, value: String| KeyValue {
        key: key.into(),
        value: Some(AnyValue { value: Some(any_value::Value::StringValue(value)) }),
    };
    AgentDescription {
        identifying_attributes: vec![attribute("service.name", "otelcol".into())],
        non_identifying_attributes: vec![attribute("host.name", name.into()), attribute("group", fleet.to_string())],
    }
}

/// A collector reports the result of merging its files, so the bytes are not those of the offer.
fn effective_config(body: Bytes) -> EffectiveConfig {
    let file = AgentConfigFile { body, ..AgentConfigFile::default() };
    EffectiveConfig { config_map: Some(AgentConfigMap { config_map: [(String::new(), file)].into() }) }
}
