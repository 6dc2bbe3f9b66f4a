//! The handle through which an agent talks to its server.

use std::{pin::pin, sync::Arc, time::Instant};

use bytes::Bytes;
use opamp::{
    InstanceUid,
    client::{AgentStatus, ClientSession, CustomMessageError, Event, Outcome, ServerSettings},
    messages::{CustomMessage, PackageStatuses},
};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::driver;

/// A client that stays connected to its server. Clones share the connection. When the last one is dropped, the client
/// says goodbye in the background.
///
/// Most methods only pass their arguments on; [`ClientSession`] has the details.
#[derive(Clone)]
pub struct Client(Arc<Handle>);

struct Handle {
    shared: Arc<SharedSession>,
    /// Closes when the driver has ended.
    driver: watch::Receiver<()>,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.shared.change(|session, _| session.disconnect());
    }
}

impl Client {
    /// Starts to connect in a task of the current tokio runtime.
    #[must_use]
    pub fn start(uid: InstanceUid, status: AgentStatus, settings: ServerSettings) -> Self {
        let session = ClientSession::new(uid, status, settings, rand::random(), now());
        let shared = Arc::new(SharedSession { session: Mutex::new(session), changed: Notify::new() });
        let (is_running, driver) = watch::channel(());
        let for_driver = Arc::clone(&shared);
        tokio::spawn(async move {
            driver::run(&for_driver).await;
            drop(is_running);
        });
        Self(Arc::new(Handle { shared, driver }))
    }

    /// Waits for the next event. Cancelling the call loses none.
    pub async fn next_event(&self) -> Event {
        self.0.shared.wait_for(ClientSession::poll_event, ClientSession::event_deadline).await
    }

    /// Returns the agent's instance UID. The server can change it.
    #[must_use]
    pub fn instance_uid(&self) -> InstanceUid {
        self.0.shared.session.lock().instance_uid()
    }

    /// Returns the settings in use.
    #[must_use]
    pub fn settings(&self) -> ServerSettings {
        self.0.shared.session.lock().settings().clone()
    }

    /// Changes the agent's status. The function must not call this client.
    pub fn update(&self, change: impl FnOnce(&mut AgentStatus)) {
        self.0.shared.change(|session, _| session.update(change));
    }

    /// Reports how the remote configuration with this hash has ended.
    pub fn report_remote_config(&self, hash: &[u8], outcome: &Outcome) {
        self.0.shared.change(|session, now| session.report_remote_config(hash, outcome, now));
    }

    /// Reports how the connection settings with this hash have ended.
    pub fn report_connection_settings(&self, hash: &[u8], outcome: &Outcome) {
        self.0.shared.change(|session, now| session.report_connection_settings(hash, outcome, now));
    }

    /// Reports all packages that the agent has or is processing.
    pub fn report_packages(&self, statuses: PackageStatuses) {
        self.0.shared.change(|session, now| session.report_packages(statuses, now));
    }

    /// Asks the server for an instance UID. It arrives as [`Event::InstanceUid`].
    pub fn request_instance_uid(&self) {
        self.0.shared.change(|session, _| session.request_instance_uid());
    }

    /// Sends a certificate request in PEM, and repeats it on each connection until it is refused or withdrawn.
    pub fn request_certificate(&self, pem: impl Into<Bytes>) {
        self.0.shared.change(|session, _| session.request_certificate(pem.into()));
    }

    /// Stops repeating the certificate request. Call it when the certificate has arrived.
    pub fn withdraw_certificate_request(&self) {
        self.0.shared.change(|session, _| session.withdraw_certificate_request());
    }

    /// Queues a custom message. It is sent at most once.
    pub fn send_custom_message(&self, message: CustomMessage) -> Result<(), CustomMessageError> {
        self.0.shared.change(|session, _| session.send_custom_message(message))
    }

    /// Forgets the messages of a capability that have not been sent.
    pub fn withdraw_custom_messages(&self, capability: &str) {
        self.0.shared.change(|session, _| session.withdraw_custom_messages(capability));
    }

    /// Connects with other settings, and returns to the current ones if only those work. The result arrives as
    /// [`Event::SettingsTried`]. Store new credentials first: the server may drop the old ones during the trial.
    pub fn try_settings(&self, settings: ServerSettings) {
        self.0.shared.change(|session, now| session.try_settings(settings, now));
    }

    /// Gives settings that keep failing a way back. Returns `false` if the client is not waiting to use them again.
    #[must_use]
    pub fn fall_back_to(&self, way_back: ServerSettings) -> bool {
        self.0.shared.change(|session, _| session.fall_back_to(way_back))
    }

    /// Says goodbye, and waits until the connection is closed, for at most a few seconds.
    pub async fn disconnect(&self) {
        self.0.shared.change(|session, _| session.disconnect());
        let mut driver = self.0.driver.clone();
        while driver.changed().await.is_ok() {}
    }
}

/// The session, between the agent and the driver.
pub(crate) struct SharedSession {
    session: Mutex<ClientSession>,
    changed: Notify,
}

impl SharedSession {
    /// Calls the session, and wakes all who wait for it.
    pub fn change<T>(&self, call: impl FnOnce(&mut ClientSession, Instant) -> T) -> T {
        let result = call(&mut self.session.lock(), now());
        self.changed.notify_waiters();
        result
    }

    /// Waits until `poll` returns something. `deadline` says when it may do so without a change.
    pub async fn wait_for<T>(
        &self,
        poll: fn(&mut ClientSession, Instant) -> Option<T>,
        deadline: fn(&ClientSession) -> Option<Instant>,
    ) -> T {
        loop {
            // It sees each change from here on, even before it is awaited.
            let changed = pin!(self.changed.notified());
            let (polled, deadline) = {
                let mut session = self.session.lock();
                (poll(&mut session, now()), deadline(&session))
            };
            if let Some(value) = polled {
                // A timeout is an action for the driver, and also an event for the agent.
                self.changed.notify_waiters();
                return value;
            }
            match deadline {
                Some(deadline) => drop(tokio::time::timeout_at(deadline.into(), changed).await),
                None => changed.await,
            }
        }
    }
}

/// Reads tokio's clock, which a test can pause.
fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}
