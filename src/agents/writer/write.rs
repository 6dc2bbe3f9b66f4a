//! Writes one agent: reads its object if necessary, and writes what has changed.
//!
//! This is a loop of small steps: create, read, move, write. Each step requests the view again, so the writer always
//! writes the latest state.

use std::{
    mem,
    ops::ControlFlow::{self, Break, Continue},
    sync::Arc,
};

use kube::{
    Api, ResourceExt as _,
    api::{ApiResource, DeleteParams, DynamicObject, Patch, PatchParams, PostParams, Preconditions},
};
use opamp::{
    InstanceUid,
    shares::{ShareKey, ShareUsage},
};
use opamp_operator_api::{
    FIELD_MANAGER, RESERVE_LABEL,
    agent::{Access, Agent},
};
use opamp_operator_core::{
    agent_summary::{Acceptance, AgentSummary},
    merge_patch::difference,
};
use opamp_server::now;
use serde::Deserialize as _;
use serde_json::{Value, json};
use tracing::{debug, warn};

use super::{
    WriterContext,
    acknowledged_agent::{AcknowledgedAgent, AcknowledgedState},
    object_limit::{ObjectOrigin, ObjectUsage},
    queue::{StatusWriteResult, WriteScope},
};
use crate::{
    agents::status::{
        commands::RequestedCommands,
        delay::{awaits_result, reasons_to_write},
        labels::labels,
        minor_change::is_minor_change,
        render::{RenderContext, render},
        view::AgentView,
    },
    kubernetes::RequestError,
};

/// More steps than any normal sequence needs: read, conflict, read, move, write, and some more conflicts.
const MAX_STEPS: usize = 12;

type Result<T, E = RequestError> = std::result::Result<T, E>;

/// Writes one agent. The caller has already taken the first write from the budget.
pub(super) async fn reconcile(
    context: &WriterContext<'_>,
    uid: InstanceUid,
    scope: WriteScope,
    mut object: Box<AcknowledgedAgent>,
) -> (InstanceUid, Box<AcknowledgedAgent>, StatusWriteResult) {
    let mut write = AgentWrite {
        context,
        uid,
        scope,
        object: &mut object,
        has_prepaid_token: true,
        result: StatusWriteResult::Unchanged,
    };
    let result = write.steps().await;
    // A read that the server was too busy for costs the token. Otherwise, it would be repeated at once.
    if write.has_prepaid_token && result != StatusWriteResult::Postponed {
        context.writer.requests.refund();
    }
    (uid, object, result)
}

/// The write of one agent.
struct AgentWrite<'a> {
    context: &'a WriterContext<'a>,
    uid: InstanceUid,
    scope: WriteScope,
    object: &'a mut AcknowledgedAgent,
    has_prepaid_token: bool,
    result: StatusWriteResult,
}

impl AgentWrite<'_> {
    async fn steps(&mut self) -> StatusWriteResult {
        for _ in 0..MAX_STEPS {
            match self.step().await {
                Ok(Continue(())) => {}
                Ok(Break(())) => return self.result,
                Err(RequestError::Conflict) => self.object.mark_stale(),
                Err(RequestError::NotFound) => self.object.state = AcknowledgedState::Deleted,
                Err(failure) => return self.fail(&failure),
            }
        }
        debug!(uid = %self.uid, "the Agent object keeps changing; retrying later");
        StatusWriteResult::Failed
    }

    async fn step(&mut self) -> Result<ControlFlow<()>> {
        let Some(view) = self.context.views.view(&self.uid) else {
            self.forget();
            return Ok(Break(()));
        };
        match self.object.state {
            AcknowledgedState::Unknown | AcknowledgedState::Deleted => self.adopt_or_create(&view).await,
            AcknowledgedState::Stale => self.read().await.map(Continue),
            AcknowledgedState::Current if self.object.lost_claim() == Some(view.claim_number) => Ok(self.finish(&view)),
            AcknowledgedState::Current if *self.object.namespace == *view.namespace => self.write(&view).await,
            AcknowledgedState::Current => self.relocate(&view).await.map(Continue),
        }
    }

    /// Adopts the object of an agent that is new to this process, or creates one. An existing object may know more than
    /// the agent has reported so far.
    async fn adopt_or_create(&mut self, view: &AgentView) -> Result<ControlFlow<()>> {
        if let Some(existing) = self.object_to_adopt(view) {
            *self.object = AcknowledgedAgent::unread(&existing.namespace, self.object.highest_claim_epoch());
            return Ok(Continue(()));
        }
        // The deleted object of a disconnected agent stays deleted.
        if self.object.state == AcknowledgedState::Deleted && !view.is_connected() {
            return Ok(self.finish(view));
        }
        let Some(origin) = self.reserve_object(view) else { return Ok(self.finish(view)) };
        match self.create(view, origin).await {
            Ok(created) => {
                *self.object = created;
                Ok(Continue(()))
            }
            Err(error) => {
                self.context.writer.quota.lock().release(self.uid);
                // A quota or policy may reject the object forever, and the session stays until the write ends.
                if matches!(error, RequestError::Refused(_)) && !view.is_connected() {
                    return Ok(self.finish(view));
                }
                Err(error)
            }
        }
    }

    /// Returns the existing object that knows the most. An interrupted move leaves two objects; then it is the one with
    /// the latest claim.
    fn object_to_adopt(&self, view: &AgentView) -> Option<Arc<AgentSummary>> {
        let is_in_place = |object: &AgentSummary| *object.namespace == *view.namespace;
        let mut objects = self.context.cache.get(&self.uid);
        // The cache may still show the deleted object.
        if self.object.state == AcknowledgedState::Deleted {
            objects.retain(|object| *object.namespace != *self.object.namespace);
        }
        // Any user can create an object of this name in their own namespace. Until a session has claimed it, it says
        // nothing about the agent.
        objects.retain(|object| object.is_claimed() || is_in_place(object));
        objects.into_iter().max_by_key(|object| (object.claim_epoch(), is_in_place(object)))
    }

    fn reserve_object(&self, view: &AgentView) -> Option<ObjectOrigin> {
        let WriterContext { cache, writer, views, .. } = self.context;
        let client = view.connection.identity.client_key(view.connection.remote_address.ip());
        let payer = ShareKey::of(&client, view.connection.identity.namespace());
        // Nobody can approve an agent without an object, and their number is limited.
        let lacks_memory = !views.has_memory_for_object(payer) && view.acceptance != Acceptance::Pending;
        let mut quota = writer.quota.lock();
        // Otherwise a new object would count twice: as a reservation, and in the cache.
        quota.created(|uid| !cache.get(uid).is_empty());
        let share = ShareUsage {
            client: cache.counts_of_client(&client).agents,
            namespace: cache.counts(&view.namespace).agents,
        };
        let unmatched = view.fleet().is_none().then(|| cache.counts(&writer.own_namespace).never_matched);
        if quota.reserve(self.uid, ObjectUsage { agents: cache.total(), unmatched, share, lacks_memory }) {
            return Some(ObjectOrigin::Limit);
        }
        let needs_object = view.has_problem && view.fleet().is_some();
        let taken = cache.counts(&view.namespace).from_reserve;
        (needs_object && quota.take_from_reserve(self.uid, &view.namespace, taken)).then_some(ObjectOrigin::Reserve)
    }

    /// Creates the object in the agent's namespace. If another replica was faster, the next step reads the object.
    async fn create(&mut self, view: &AgentView, origin: ObjectOrigin) -> Result<AcknowledgedAgent> {
        let namespace = &view.namespace;
        let labels = labels(view).into_iter().filter_map(|(label, value)| Some((label.to_owned(), value?)));
        let mut agent = DynamicObject::new(&self.uid.to_string(), &ApiResource::erase::<Agent>(&())).within(namespace);
        agent.metadata.labels = Some(labels.collect());
        if origin == ObjectOrigin::Reserve {
            agent.labels_mut().insert(RESERVE_LABEL.into(), "true".into());
        }
        agent.data = json!({"spec": {}});
        let parameters = PostParams { field_manager: Some(FIELD_MANAGER.into()), ..PostParams::default() };
        let mut created = AcknowledgedAgent::unread(namespace, self.object.highest_claim_epoch());
        match self.send_write("Create", self.api(namespace).create(&parameters, &agent)).await {
            Err(RequestError::AlreadyExists) => {}
            Err(RequestError::NotFound) => {
                return Err(RequestError::Refused(format!("namespace {namespace} does not exist")));
            }
            stored => created.update(stored?, None),
        }
        Ok(created)
    }

    /// Reads the object, because it may differ from the acknowledged state.
    async fn read(&mut self) -> Result<()> {
        let context = self.context;
        let uid = &self.uid;
        let stored = self.send("Get", self.api(&self.object.namespace).get(&uid.to_string())).await?;
        let Some(status) = self.object.update_after_read(stored, &context.writer.owner) else { return Ok(()) };
        if let Some(claim_number) = self.object.lost_claim() {
            debug!(%uid, "another replica has claimed the agent");
            context.writer.metrics.superseded.inc();
            context.views.superseded(uid, claim_number, &status);
        } else {
            context.views.existing_status_found(uid, &self.object.namespace, &status);
        }
        Ok(())
    }

    /// Moves the object to another namespace. This step creates the new object, the next steps claim it and then delete
    /// the old one.
    async fn relocate(&mut self, view: &AgentView) -> Result<()> {
        let origin = self.object.origin();
        if origin == ObjectOrigin::Reserve {
            let taken = self.context.cache.counts(&view.namespace).from_reserve;
            if !self.context.writer.quota.lock().take_from_reserve(self.uid, &view.namespace, taken) {
                return Err(RequestError::Refused(format!(
                    "namespace {} has used up its reserve of Agents",
                    view.namespace
                )));
            }
        }
        let new = self.create(view, origin).await?;
        let mut replaced = mem::replace(self.object, new);
        // The leader deletes the objects of other unfinished moves.
        replaced.replaced = None;
        self.object.replaced = Some(Box::new(replaced));
        Ok(())
    }

    /// Writes the status and the labels that have changed, unless the change may wait. Each patch succeeds only if the
    /// object still has the acknowledged `resourceVersion`.
    async fn write(&mut self, view: &AgentView) -> Result<ControlFlow<()>> {
        let api = self.api(&view.namespace);
        let name = self.uid.to_string();
        let parameters = PatchParams { field_manager: Some(FIELD_MANAGER.into()), ..PatchParams::default() };
        self.context.writer.component_names.add(view);
        let wanted = self.wanted_status(view);
        let current = self.object.status();
        if let Some(status) = difference(&current, &wanted)
            && let Some(changes) = reasons_to_write(&status, &current)
        {
            if view.facts.as_ref().is_some_and(|facts| awaits_result(&changes, facts, now().wall)) {
                self.result = StatusWriteResult::AwaitsResult;
                return Ok(Break(()));
            }
            if self.scope == WriteScope::SkipMinorChange && is_minor_change(&changes, &current, &wanted) {
                self.result = StatusWriteResult::MinorChangeDeferred;
                return Ok(Break(()));
            }
            self.object.record_claim(view.claim_number);
            let patch = json!({"metadata": {"resourceVersion": self.object.resource_version}, "status": status});
            // Each tree has about 10 kB, and the heap keeps the peak of all concurrent writes.
            drop((current, wanted, status, changes));
            let stored = self.send_write("Status", api.patch_status(&name, &parameters, &Patch::Merge(patch))).await?;
            self.object.update(stored, view.record.description.as_ref());
        }
        let labels = self.object.changed_labels(labels(view));
        if !labels.is_empty() {
            let patch = json!({"metadata": {"resourceVersion": self.object.resource_version, "labels": labels}});
            let stored = self.send_write("Labels", api.patch(&name, &parameters, &Patch::Merge(patch))).await?;
            self.object.update(stored, view.record.description.as_ref());
        }
        if let Err(failure) = self.delete_replaced_object(&name).await {
            debug!(uid = %self.uid, %failure, "cannot delete the previous Agent object; leaving it to the leader");
        }
        Ok(self.finish(view))
    }

    /// Returns the status to write. The commands come from the acknowledged spec, so the write fails if a user has
    /// withdrawn a request since.
    fn wanted_status(&self, view: &AgentView) -> Value {
        let context = RenderContext {
            owner: &self.context.writer.owner,
            claim_epoch: self.object.claim_epoch_for(view.claim_number),
            generation: self.object.generation,
            now: now().wall,
        };
        let previous = self.object.previous();
        let mut status = render(view, &previous, context);
        status.max_delay = self.context.writer.max_delay.lock().map(|minutes| format!("{minutes}m"));
        let Some(spec) = &self.object.spec else { return json!(status) };
        let commands = RequestedCommands { uid: self.uid, spec, now: context.now };
        let objects = self.context.cache.get(&self.uid);
        let object = objects.iter().find(|object| *object.namespace == *view.namespace);
        if previous.connection.is_none()
            && let Some(created) = object.and_then(|object| object.created)
        {
            commands.skip_restored(&mut status, created);
        }
        // The view may not show a denial yet. A denied agent would never get the command.
        if !matches!(spec.access, Some(Access::Denied | Access::Revoked)) {
            commands.grant(&mut status);
        }
        commands.set_condition(&mut status, &previous.conditions);
        json!(status)
    }

    /// Deletes the object in the previous namespace, unless it was created again or a user has just denied or revoked
    /// the agent there.
    async fn delete_replaced_object(&mut self, name: &str) -> Result<()> {
        let Some(replaced) = self.object.replaced.take() else { return Ok(()) };
        let api = self.api(&replaced.namespace);
        let DynamicObject { metadata, data, .. } = self.send("Get", api.get(name)).await?;
        let access = Option::<Access>::deserialize(&data["spec"]["access"]);
        // A value that this version does not know may be a denial.
        if !matches!(access, Ok(None | Some(Access::Approved))) {
            return Ok(());
        }
        let preconditions =
            Preconditions { uid: Some(replaced.object_uid.to_string()), resource_version: metadata.resource_version };
        self.send_write("Delete", api.delete(name, &DeleteParams::default().preconditions(preconditions))).await?;
        Ok(())
    }

    /// Ends the write. If the agent is disconnected, the leader owns the object from now on, until the next claim.
    fn finish(&mut self, view: &AgentView) -> ControlFlow<()> {
        if !view.is_connected() {
            self.forget();
            self.context.views.status_finished(&self.uid, view.claim_number);
        }
        Break(())
    }

    fn forget(&mut self) {
        self.object.state = AcknowledgedState::Unknown;
        self.context.writer.quota.lock().release(self.uid);
    }

    fn api(&self, namespace: &str) -> Api<DynamicObject> {
        Api::namespaced_with(self.context.client.clone(), namespace, &ApiResource::erase::<Agent>(&()))
    }

    async fn send_write<T>(&mut self, kind: &'static str, request: impl Future<Output = kube::Result<T>>) -> Result<T> {
        if self.has_prepaid_token {
            self.has_prepaid_token = false;
        } else {
            self.context.writer.requests.acquire().await;
        }
        let response = self.send(kind, request).await?;
        self.result = StatusWriteResult::Written;
        Ok(response)
    }

    async fn send<T>(&self, kind: &'static str, request: impl Future<Output = kube::Result<T>>) -> Result<T> {
        let result = self.context.writer.requests.send(request).await;
        self.context.writer.metrics.count_request(kind, &result);
        result
    }

    fn fail(&mut self, failure: &RequestError) -> StatusWriteResult {
        if let RequestError::Throttled { .. } = failure {
            return StatusWriteResult::Postponed;
        }
        // The server may have processed the request.
        self.object.mark_stale();
        if let RequestError::Unreachable(_) = failure {
            return StatusWriteResult::Postponed;
        }
        if let Some(count) = self.context.writer.log_limiter.record((), &(), now().instant) {
            warn!(uid = %self.uid, %failure, count, "cannot write Agent; retrying");
        }
        StatusWriteResult::Failed
    }
}
