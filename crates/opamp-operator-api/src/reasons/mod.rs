//! The reasons of all conditions. Each is declared once, with its condition, its meaning and what to do about it.
//!
//! `docs/reference.md` is generated from these tables. The doc comment of a reason says when it applies. The text after
//! the arrow says what a user must do.

use crate::condition::{ConditionStatus, ConditionType, DesiredCondition};

/// The properties of a reason.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct ReasonDeclaration {
    /// The `reason` of the condition, and the label of metrics and events.
    pub name: &'static str,
    /// When the reason applies.
    pub meaning: &'static str,
    /// What to do about it. Empty if no action is needed.
    pub remedy: &'static str,
}

/// The readiness of a fleet, a `RemoteConfig` or `ConnectionSettings`, as [kstatus] defines it.
///
/// [kstatus]: https://github.com/kubernetes-sigs/cli-utils/tree/master/pkg/kstatus
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ResourceReadiness {
    /// `Ready=True`.
    Ready,
    /// `Ready=False` and `Reconciling=True`: the problem may resolve itself.
    Reconciling,
    /// `Ready=False` and `Stalled=True`: the author of the object must act.
    Stalled,
    /// Only `Ready=False`: someone other than the author must act, and the operator has processed the spec.
    NotReady,
    /// Only `Ready=Unknown`: the operator lacks the news that would decide it.
    Unknown,
}

/// A reason for the readiness of a kind that users write.
pub trait ReadinessReason: Copy {
    /// Returns the properties of the reason.
    fn declaration(self) -> ReasonDeclaration;
    /// Returns the effect of the reason on `Ready`, `Reconciling` and `Stalled`.
    fn readiness(self) -> ResourceReadiness;
}

macro_rules! reasons {
    ($(#[$about:meta])* $name:ident { $( $(#[doc = $meaning:literal])+ $reason:ident => $remedy:literal, )+ }) => {
        $(#[$about])*
        #[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
        pub enum $name { $( $(#[doc = $meaning])+ $reason, )+ }

        impl $name {
            /// All reasons in the order of their declaration.
            pub const ALL: &'static [Self] = &[$( Self::$reason ),+];

            /// Parses the `reason` of a condition. Returns `None` if this version does not know it.
            #[must_use]
            pub fn from_name(name: &str) -> Option<Self> {
                match name {
                    $( stringify!($reason) => Some(Self::$reason), )+
                    _ => None,
                }
            }
            const DECLARATIONS: &'static [ReasonDeclaration] = &[$( ReasonDeclaration {
                name: stringify!($reason),
                meaning: concat!($( $meaning ),+).trim_ascii(),
                remedy: $remedy,
            } ),+];
        }
    };
}

macro_rules! readiness_reasons {
    ($(#[$about:meta])* $name:ident { $( $(#[doc = $meaning:literal])+ $reason:ident is $readiness:ident => $remedy:literal, )+ }) => {
        reasons! { $(#[$about])* $name { $( $(#[doc = $meaning])+ $reason => $remedy, )+ } }

        impl ReadinessReason for $name {
            fn declaration(self) -> ReasonDeclaration {
                Self::DECLARATIONS[self as usize]
            }

            fn readiness(self) -> ResourceReadiness {
                match self { $( Self::$reason => ResourceReadiness::$readiness, )+ }
            }
        }
    };
}

readiness_reasons! {
    /// Why an `AgentFleet` is ready or not.
    ///
    /// If there is a problem, the last valid revision is still offered.
    FleetReason {
        /// All members are offered the revision that the spec asks for, and its
        /// rollout is completed. At most `spec.rollout.maxFailures` of the
        /// connected members refuse it. Their health no longer matters.
        Completed is Ready => "",
        /// No agent has run the revision that the spec asks for, because the
        /// fleet has no member that could. New members get the last revision
        /// that has run, and then the steps begin. If none has run, or you
        /// have promoted this one, they get it at once.
        Untried is Ready => "",
        /// The rollout is completed, but more connected members refuse the
        /// revision than `spec.rollout.maxFailures` allows. Or no member has
        /// ever been healthy with it. The message quotes one of them.
        AgentsFailed is Stalled => "Correct the configuration; `status.failures` names more agents with their errors.",
        /// The revision has files for members that accept no remote
        /// configuration, and they are more than `spec.rollout.maxFailures`
        /// allows.
        ConfigUnsupported is Stalled => "Enable the capability AcceptsRemoteConfig in these agents, or exclude them with a selector.",
        /// The revision has packages for members that accept none, and they are
        /// more than `spec.rollout.maxFailures` allows.
        PackagesNotAccepted is Stalled => "Enable the capability AcceptsPackages in these agents, or exclude them with a selector.",
        /// The operator determines which members a new revision affects.
        Progressing is Reconciling => "Wait; this takes seconds.",
        /// Members get a new revision step by step.
        RollingOut is Reconciling => "Wait; the message shows the progress.",
        /// No member that the change affects is connected, or most of them
        /// have lost their connection within the last 10 minutes.
        WaitingForAgents is Reconciling => "Wait for the agents. If they will not return, promote the revision with the command in the message.",
        /// Five other fleets are trying the same edit of a shared object, and
        /// it has not passed its first step in any of them yet.
        WaitingForOtherFleets is Reconciling => "Wait, or start this fleet with the command in the message.",
        /// The same edit of a shared object has failed in five other fleets, and
        /// has succeeded in none.
        FailedInOtherFleets is Stalled => "Correct the edit, or start this fleet with the command in the message.",
        /// The leader has no news from a replica that serves members of the
        /// fleet, or the operator lacks memory for them. A step that includes
        /// one of them waits.
        AgentsUnknown is Unknown => "Wait; the agents of a replica that has failed connect to another one. If it lasts, check that the replicas can reach each other, and that they have enough memory.",
        /// A change waits because `spec.rollout.paused` is true.
        Paused is NotReady => "Set `spec.rollout.paused` to false.",
        /// A change waits until the time in the annotation
        /// `opamp.dev/freeze-until`, or because its value is not a time.
        Frozen is NotReady => "Wait; the rollout begins by itself. Or correct or remove the annotation.",
        /// A Secret has a new value, but `spec.revision` keeps it from the
        /// members.
        SecretWaiting is NotReady => "Roll out only the new values with the command in the message, or remove `spec.revision`.",
        /// The agents of a step with `soak: Manual` have succeeded.
        AwaitingContinue is NotReady => "Check the agents, then continue with the command in the message.",
        /// With the update, much less data arrives at an agent or leaves it: a
        /// new filter, another port, a removed pipeline. The message has the
        /// numbers.
        DataChanged is NotReady => "If that is intended, continue with the command in the message. Otherwise correct the edit, or abort the rollout.",
        /// An agent with the update cannot deliver its data, but nothing shows
        /// that the update is the cause: most other agents have the same problem.
        BackendDown is NotReady => "Repair the backend; the rollout then goes on by itself. To go on without it, continue with the command in the message.",
        /// One of `spec.rollout.queries` has no answer, or an empty one. The
        /// message has the cause.
        WaitingForMetrics is NotReady => "Correct the query, or repair Prometheus; the rollout then goes on by itself. To pass the step without it, continue with the command in the message.",
        /// The update has failed, and all agents return to the current revision.
        RolledBack is Stalled => "Correct the configuration, or retry with the command in the message. `status.failures` names the agents.",
        /// The update has failed, and all agents keep the revision that they have.
        RolloutHalted is Stalled => "Correct the configuration, or retry, continue or abort the rollout. `status.failures` names the agents.",
        /// A user has aborted the rollout.
        RolloutAborted is Stalled => "Correct the configuration, or retry with the command in the message.",
        /// `spec.revision` names a revision that is not kept.
        RevisionNotFound is Stalled => "Choose a revision from `status.revisions`, or remove `spec.revision`.",
        /// The Secret of a revision that members must get was deleted, and the
        /// operator no longer has its content. Members keep what they have, but
        /// new ones may get nothing.
        RevisionLost is Stalled => "Restore the Secret from a backup, or roll out another revision.",
        /// The fleet refers to a RemoteConfig that does not exist in its
        /// namespace.
        RemoteConfigNotFound is Reconciling => "Create the RemoteConfig, or remove its name from `spec.remoteConfigs`.",
        /// The fleet refers to a RemoteConfig that is not Ready.
        RemoteConfigNotReady is Reconciling => "See the conditions of that RemoteConfig.",
        /// The fleet refers to ConnectionSettings that do not exist in its
        /// namespace.
        ConnectionSettingsNotFound is Reconciling => "Create the ConnectionSettings, or remove `spec.connectionSettings`.",
        /// The fleet refers to ConnectionSettings that are not Ready.
        ConnectionSettingsNotReady is Reconciling => "See the conditions of those ConnectionSettings.",
        /// The fleet refers to an AgentPackage that does not exist in its
        /// namespace.
        PackageNotFound is Reconciling => "Create the AgentPackage, or remove its name from `spec.packages`.",
        /// The fleet refers to an AgentPackage that is not Ready.
        PackageNotReady is Reconciling => "See the conditions of that AgentPackage.",
        /// Two AgentPackages of the fleet have the same package name, or both
        /// have the type TopLevel.
        PackageClash is Stalled => "Remove one of them from `spec.packages`, or change its `packageName` or `type`.",
        /// A member could get two files with the same name: two entries of
        /// `spec.remoteConfigs` contain such a file, and their selectors do not
        /// exclude each other on a key.
        FileNameClash is Stalled => "Rename one of the files, or give both entries selectors that exclude each other.",
        /// The compressed revision has more than 1,000,000 bytes, which is more
        /// than a Secret can hold.
        TooLarge is Stalled => "Split the fleet, or shorten its files.",
        /// The fleet lists the method Anonymous, but the operator does not
        /// permit it in this namespace. The fleet's other methods still work.
        AnonymousNotAllowed is Stalled => "Remove Anonymous from `spec.enrollment.methods`, or add the namespace to the operator's `--anonymous-namespaces`.",
        /// The fleet is in the operator's own namespace, which contains the key
        /// of its CA. No agent can join the fleet.
        NamespaceNotServed is Stalled => "Move the fleet to another namespace, or start the operator with `--serve-own-namespace`.",
        /// `spec.enrollment.certificates.issuerRef` names an issuer that may
        /// serve other namespaces, too. The operator requests nothing from it.
        IssuerNotAllowed is Stalled => "Use an Issuer of the fleet's namespace, or add the issuer to the operator's `--allowed-issuers`.",
        /// The revisions of the namespace need more than its share of the
        /// operator's memory. Members keep their configuration.
        OverBudget is Reconciling => "Delete fleets or shorten their files, or raise the memory limit of the operator.",
        /// A Secret in `spec.enrollment.clientCAs` does not exist, contains no
        /// CA certificate under `ca.crt`, or contains a CA that another
        /// namespace named first. Agents can still join with other credentials.
        ClientCaNotUsable is Reconciling => "Create the Secret with the CA certificate in PEM under `ca.crt`, or correct the reference. An admin can reassign a CA in the ConfigMap `opamp-client-cas`.",
        /// The issuer in `spec.enrollment.certificates` cannot issue
        /// certificates: the cluster does not serve its kind, or the issuer
        /// rejects requests. Members keep their certificates.
        IssuerNotUsable is Reconciling => "See the message; install cert-manager or correct `issuerRef`, or use the issuer Internal.",
        /// The API server does not store a Secret with a new revision or with
        /// credentials: a quota or a policy forbids it, the operator lacks a
        /// permission, or another Secret has this name.
        StorageFailed is Reconciling => "Remove the cause in the message. The operator tries again every 30 seconds.",
        /// A file or a header comes from a Secret, but the operator serves
        /// agents without TLS.
        SecretsNeedTls is Stalled => "Enable TLS, or start the operator with `--plaintext-secrets` if the network is trusted.",
    }
}

readiness_reasons! {
    /// Why a `RemoteConfig` is ready or not.
    ///
    /// If there is a problem, fleets still offer their last valid revision.
    RemoteConfigReason {
        /// All files exist and match their format, and every fleet in
        /// `status.fleets` has rolled them out.
        Valid is Ready => "",
        /// Too many members of a fleet have rejected a revision with these
        /// files. The message names the fleet and quotes one agent.
        AgentsFailed is Stalled => "Correct the files; `status.failures` of the fleet names more agents with their errors.",
        /// A fleet in `status.fleets` has not rolled out these files yet. The
        /// message says what it is waiting for.
        RollingOut is Reconciling => "Wait; the conditions of the fleet show the progress.",
        /// A fleet in `status.fleets` rolls out these files after its freeze.
        Frozen is NotReady => "Wait, or remove the annotation `opamp.dev/freeze-until` from the fleet.",
        /// A file or value refers to a ConfigMap, a Secret or a key that does
        /// not exist.
        ReferenceNotFound is Reconciling => "Create the missing object or key, or correct the reference. The operator notices the change by itself.",
        /// A file or value refers to a ConfigMap or Secret that exists, but the
        /// operator cannot read it. The message gives the cause and the missing
        /// permission.
        ReferenceNotReadable is Reconciling => "Grant the permission in the message to the operator. It retries every 5 seconds.",
        /// A file is not valid YAML, or does not match its format. The message
        /// gives the position.
        InvalidYaml is Stalled => "Correct the file at that line and column.",
        /// A template does not compile, or uses a value that `values` does not
        /// define. The message gives the position or the name.
        InvalidTemplate is Stalled => "Correct the template at that position.",
        /// A value or a file is not valid UTF-8, but `template` or `format`
        /// requires text.
        NotText is Stalled => "Put text into the referenced key, or set `format: Opaque` and `template: Disabled`.",
        /// The files and values together have more than 900,000 bytes.
        TooLarge is Stalled => "Shorten the files, or distribute them over several fleets.",
    }
}

readiness_reasons! {
    /// Why `ConnectionSettings` are ready or not.
    ///
    /// If there is a problem, agents keep their current connection.
    ConnectionSettingsReason {
        /// Everything that the settings refer to exists.
        Valid is Ready => "",
        /// The settings refer to a Secret, a ConfigMap or a key that does not
        /// exist. While a value is missing, agents are offered none of these
        /// settings, except for `opamp` if it is complete and issues
        /// certificates.
        ReferenceNotFound is Reconciling => "Create the missing object or key, or correct the reference. The operator notices the change by itself.",
        /// The settings refer to a ConfigMap or Secret that exists, but the
        /// operator cannot read it. The message gives the cause and the missing
        /// permission. Agents keep the last value that the operator read.
        ReferenceNotReadable is Reconciling => "Grant the permission in the message to the operator. It retries every 5 seconds.",
        /// The settings refer to an invalid value: a header with control
        /// characters, a certificate that is not in PEM format, or a key that
        /// does not belong to its certificate. The message says which.
        InvalidReference is Reconciling => "Correct the value. The operator notices the change by itself.",
    }
}

readiness_reasons! {
    /// Why an `AgentPackage` is ready or not.
    ///
    /// If there is a problem, fleets still offer their last valid revision.
    PackageReason {
        /// Everything that the package refers to exists. The fleets show whether
        /// their members have installed it.
        Valid is Ready => "",
        /// A header or signature refers to a value that is missing, unreadable
        /// or invalid. The message says which.
        ReferenceNotUsable is Reconciling => "Create or correct the value. The operator notices the change by itself.",
        /// The hash or the signature of an artifact cannot be decoded.
        InvalidArtifact is Stalled => "Correct the field in the message.",
    }
}

/// Returns the conditions for these reasons, which are ordered by importance: `Ready`, and `Reconciling` and `Stalled`
/// if a reason causes them. The first fault decides `Ready`; without one, missing news does. Without any
/// reason, there are no conditions.
#[must_use]
pub fn readiness_conditions<R: ReadinessReason>(reasons: &[(R, String)]) -> Vec<DesiredCondition> {
    let first = |wanted: &[ResourceReadiness]| reasons.iter().find(|(reason, _)| wanted.contains(&reason.readiness()));
    let fault = first(&[ResourceReadiness::Reconciling, ResourceReadiness::Stalled, ResourceReadiness::NotReady]);
    let ready = fault
        .map(|found| (found, ConditionStatus::False))
        .or_else(|| first(&[ResourceReadiness::Unknown]).map(|found| (found, ConditionStatus::Unknown)))
        .or_else(|| first(&[ResourceReadiness::Ready]).map(|found| (found, ConditionStatus::True)));
    let reconciling = first(&[ResourceReadiness::Reconciling]).map(|found| (found, ConditionStatus::True));
    let stalled = first(&[ResourceReadiness::Stalled]).map(|found| (found, ConditionStatus::True));
    [(ConditionType::Ready, ready), (ConditionType::Reconciling, reconciling), (ConditionType::Stalled, stalled)]
        .into_iter()
        .filter_map(|(condition, found)| {
            found.map(|((reason, message), verdict)| DesiredCondition {
                condition,
                status: verdict,
                reason: reason.declaration().name,
                message: message.clone(),
            })
        })
        .collect()
}

macro_rules! agent_reasons {
    ($(#[$about:meta])* $name:ident { $( $(#[doc = $meaning:literal])+ $reason:ident is $condition:ident $verdict:ident => $remedy:literal, )+ }) => {
        reasons! { $(#[$about])* $name { $( $(#[doc = $meaning])+ $reason => $remedy, )+ } }

        impl $name {
            /// Returns the properties of the reason.
            #[must_use]
            pub const fn declaration(self) -> ReasonDeclaration {
                Self::DECLARATIONS[self as usize]
            }

            /// Returns the condition to which the reason belongs.
            #[must_use]
            pub const fn condition(self) -> ConditionType {
                match self { $( Self::$reason => ConditionType::$condition, )+ }
            }

            /// Returns the status of the condition for this reason.
            #[must_use]
            pub const fn verdict(self) -> ConditionStatus {
                match self { $( Self::$reason => ConditionStatus::$verdict, )+ }
            }
        }
    };
}

agent_reasons! {
    /// The reasons of an `Agent`'s conditions.
    AgentReason {
        /// The agent is connected, reports neither bad health nor lost data, and
        /// runs the configuration that its fleet offers.
        AsDesired is Ready True => "",
        /// A fleet selects the agent: `status.fleet`.
        FleetSelects is Matched True => "",
        /// No fleet that admits the agent selects its attributes. The agent
        /// stays connected and keeps its configuration, but gets no new offers.
        NoFleetSelects is Matched False => "Compare `status.attributes` with the selectors of the fleets.",
        /// The agent has not sent its description within 10 seconds, and no
        /// earlier description is known.
        DescriptionMissing is Matched False => "Make sure that the agent sends its description (`agent_description`).",
        /// The agent is admitted, by its credential alone or by a user's
        /// approval.
        Admitted is Accepted True => "",
        /// The fleet requires a user's approval, which is still missing. The
        /// agent gets no offers.
        PendingApproval is Accepted False => "Approve the agent with the command in the message, or deny it.",
        /// A user has denied the agent: `spec.access`.
        Denied is Accepted False => "To admit the agent again, set `spec.access` to Approved.",
        /// A user has revoked the agent: `spec.access`. Its certificates are no
        /// longer valid.
        Revoked is Accepted False => "To admit the agent again, set `spec.access` to Approved. It must then enroll again.",
        /// The agent has an open session.
        SessionOpen is Connected True => "",
        /// The agent has announced that it disconnects.
        AgentDisconnected is Connected False => "",
        /// The connection was closed, and the agent has not connected again.
        ConnectionClosed is Connected False => "Check that the agent is running and can reach the operator.",
        /// The agent has sent nothing for longer than allowed.
        HeartbeatMissing is Connected False => "Check that the agent is running and can reach the operator.",
        /// The replica that had the session is gone, and the agent has not
        /// connected to another one.
        ReplicaGone is Connected Unknown => "Check that the agent can reach the operator. It reconnects by itself.",
        /// The agent reports that it is healthy.
        ReportedHealthy is Healthy True => "",
        /// The agent reports that it is unhealthy: `status.health`.
        ReportedUnhealthy is Healthy False => "See `status.health` for the errors of the agent and its components.",
        /// The agent can report its health, but has not done so yet.
        HealthPending is Healthy Unknown => "",
        /// The agent does not report its health.
        HealthUnsupported is Healthy Unknown => "",
        /// The agent has applied exactly the configuration that it was offered.
        Applied is ConfigApplied True => "",
        /// The fleet's revision contains no file for this agent.
        NothingToApply is ConfigApplied True => "",
        /// The configuration is offered, and the agent has not reported on it
        /// yet.
        Pending is ConfigApplied False => "",
        /// The agent is applying the configuration that it was offered.
        Applying is ConfigApplied False => "",
        /// The agent failed to apply the configuration that it was offered. The
        /// operator does not offer the same configuration again by itself.
        /// For an OpAMP bridge, this reason can also mean that the operator
        /// withholds a configuration that would delete a collector.
        ConfigFailed is ConfigApplied False => "Correct the configuration. If it was not the cause, set `spec.reoffer.requestedAt` to the current time.",
        /// The agent reports that it has applied the configuration, but its
        /// effective configuration is another one. The operator repeats the
        /// offer once after each start of the agent.
        NotRunning is ConfigApplied False => "See the log of the agent. To repeat the offer, set `spec.reoffer.requestedAt` to the current time.",
        /// A template failed for this agent's attributes. The agent keeps its
        /// configuration; other members are not affected.
        TemplateFailed is ConfigApplied False => "Correct the template, or make the agent report the attribute in the message.",
        /// The agent's offer does not fit into its credential's share of the
        /// operator's memory. The operator tries again every 30 s. A rollout
        /// waits for the agent until its deadline.
        OfferOverBudget is ConfigApplied False => "Make the files smaller or the same for all agents, or raise the memory limit of the operator.",
        /// The configuration needs a component that the agent does not have.
        /// The operator does not send it, and the agent keeps its configuration.
        ComponentMissing is ConfigApplied False => "Correct the name of the component, or install a collector that contains it.",
        /// The agent gets the configuration after it has installed its packages.
        WaitingForPackages is ConfigApplied False => "See the condition `PackagesInstalled`.",
        /// The agent waits for a user's approval, so it gets no offers.
        NotAccepted is ConfigApplied Unknown => "",
        /// The fleet has no revision yet, or the rollout of its first revision
        /// has not reached this agent.
        NoRevision is ConfigApplied Unknown => "See the conditions of the fleet.",
        /// No fleet selects the agent, so there is no configuration to apply.
        NotMatched is ConfigApplied Unknown => "",
        /// The fleet has files for the agent, but the agent does not accept
        /// remote configuration.
        Unsupported is ConfigApplied False => "Enable the capability AcceptsRemoteConfig in the agent, or exclude it with a selector.",
        /// The agent accepts remote configuration, but does not report the
        /// result.
        ReportUnsupported is ConfigApplied Unknown => "If it can, enable the capability ReportsRemoteConfig in the agent.",
        /// An exporter has sent data within the last hour, and none fails or
        /// stalls.
        Flowing is DataFlowing True => "",
        /// An exporter has given up more than a fifth of its latest data.
        ExporterFailing is DataFlowing False => "Check the exporter's credentials and its backend. The collector's log has the error.",
        /// Data waits at an exporter, and none leaves.
        ExporterStalled is DataFlowing False => "Check the exporter's endpoint, and that its backend runs. The collector's log has the error.",
        /// The receivers refuse more than a fifth of the latest data.
        ReceiverRefusing is DataFlowing False => "Check the limits of the processor `memory_limiter`, and the collector's log.",
        /// Data arrives, and the collector has only the exporter `nop`.
        NothingExported is DataFlowing False => "Add an exporter to the pipelines.",
        /// No exporter has sent anything for an hour, in the first five
        /// minutes, or since a fault has ended.
        NoTraffic is DataFlowing Unknown => "",
        /// The agent cannot read the counters of its collector.
        NoCounters is DataFlowing Unknown => "See the supervisor's log. Set `service.telemetry.metrics` in a file, not on the collector's command line.",
        /// The agent has all packages of its revision.
        Installed is PackagesInstalled True => "",
        /// The agent has not started to install a package.
        InstallPending is PackagesInstalled False => "",
        /// The agent is downloading a package: `status.packages`.
        Downloading is PackagesInstalled False => "",
        /// The agent is installing a package.
        Installing is PackagesInstalled False => "",
        /// The agent failed to install a package. The operator does not offer
        /// the same packages again by itself.
        InstallFailed is PackagesInstalled False => "Correct the AgentPackage. If it was not the cause, set `spec.reoffer.requestedAt` to the current time.",
        /// No artifact of a package selects the agent. It gets no packages,
        /// because it would delete the missing one.
        NoArtifact is PackagesInstalled False => "Add an artifact whose selector matches `status.attributes`.",
        /// The agent returns to an older revision. It gets the packages after
        /// it has applied the configuration.
        WaitingForConfig is PackagesInstalled False => "See the condition `ConfigApplied`.",
        /// The agent does not accept packages, or does not report the result.
        /// It gets its configuration at once.
        PackagesUnsupported is PackagesInstalled Unknown => "If it can, enable the capabilities AcceptsPackages and ReportsPackageStatuses in the agent.",
        /// The agent has a valid certificate: `status.certificate`.
        CertificateValid is CertificateIssued True => "",
        /// The certificate is being issued, or waits for the issuer.
        CertificatePending is CertificateIssued False => "Wait; see the fleet's conditions if it takes longer than a minute.",
        /// The agent's request for a certificate was refused. The message gives
        /// the reason.
        CertificateRefused is CertificateIssued False => "Correct the agent. It can send another request with a new key.",
        /// The certificate expired before it was renewed. The agent must enroll
        /// again, with a credential that its fleet accepts.
        CertificateExpired is CertificateIssued False => "Check that the agent is running and renews its certificate. Give it an enrollment token if it has none.",
        /// The operator has granted `spec.restart`. An
        /// agent that polls gets the command with its next request.
        CommandGranted is CommandSent True => "",
        /// The command is due at the time in the message.
        CommandScheduled is CommandSent False => "",
        /// The command waits until the agent connects.
        AgentOffline is CommandSent False => "Wait, or remove the request from the spec.",
        /// The agent does not accept restart commands.
        RestartUnsupported is CommandSent False => "Enable the capability AcceptsRestartCommand in the agent, or remove `spec.restart`.",
    }
}

impl AgentReason {
    /// Returns the condition for this reason, with a message for this agent.
    #[must_use]
    pub fn condition_with(self, message: impl Into<String>) -> DesiredCondition {
        DesiredCondition {
            condition: self.condition(),
            status: self.verdict(),
            reason: self.declaration().name,
            message: message.into(),
        }
    }
}

/// Returns the condition `Ready` of an agent. `findings` are its other conditions, ordered by importance. The first
/// problem determines the reason and the message. An unknown health is not a problem, nor is an agent that does not
/// report on its configuration. An agent that is not connected or not matched is.
#[must_use]
pub fn agent_ready(findings: &[(AgentReason, String)]) -> DesiredCondition {
    let obstacle = findings.iter().find(|(reason, _)| match reason.verdict() {
        ConditionStatus::True => false,
        ConditionStatus::False => true,
        ConditionStatus::Unknown => {
            matches!(reason.condition(), ConditionType::Connected | ConditionType::Matched)
                || *reason == AgentReason::NoRevision
        }
    });
    match obstacle {
        None => AgentReason::AsDesired.condition_with(""),
        Some((reason, message)) => {
            DesiredCondition { condition: ConditionType::Ready, ..reason.condition_with(message.as_str()) }
        }
    }
}

#[cfg(test)]
mod tests;
