//! Carries out the actions of the session.

use std::{pin::pin, time::Duration};

use bytes::Bytes;
use opamp::{
    client::{Action, ClientSession, ConnectionFailure, MESSAGE_LIMIT, ServerSettings, Transport},
    messages::AgentToServer,
};
use prost::Message as _;
use tokio::sync::mpsc;

use crate::{client::SharedSession, polling, request::SetupError, websocket};

/// How long the goodbye and the closing handshake may take.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// One message is on its way at a time, and the goodbye may follow it. More pile up only if the server sends without
/// reading.
const OUTGOING_LIMIT: usize = 8;

/// What a transport sends. It closes the connection when the channel ends.
pub(crate) type Outgoing = mpsc::Receiver<Box<AgentToServer>>;

pub(crate) async fn run(shared: &SharedSession) {
    loop {
        match next_action(shared).await {
            Action::Connect(settings) => serve(shared, &settings).await,
            // These belong to a connection that has failed.
            Action::Send(_) | Action::Close => {}
            Action::Finish => return,
        }
    }
}

async fn next_action(shared: &SharedSession) -> Action {
    shared.wait_for(ClientSession::poll_action, ClientSession::action_deadline).await
}

/// Serves one connection until it fails or the session closes it.
async fn serve(shared: &SharedSession, settings: &ServerSettings) {
    let fail = |failure| shared.change(|session, now| session.connection_failed(failure, now));
    let (sender, outgoing) = mpsc::channel(OUTGOING_LIMIT);
    let receive = |payload| shared.change(|session, now| session.receive(payload, now));
    // The state of a connection is large, and an agent that waits for the next one does not need it.
    let mut connection = pin!(Box::pin(connect(settings, outgoing, receive)));
    loop {
        let action = tokio::select! {
            // A flood of messages must not delay the session's decisions.
            biased;
            action = next_action(shared) => action,
            result = &mut connection => {
                let closed = || ConnectionFailure::Broken("the server has closed the connection".into());
                return fail(result.err().unwrap_or_else(closed));
            }
        };
        let Action::Send(message) = action else { break };
        if message.encoded_len() > MESSAGE_LIMIT {
            return fail(ConnectionFailure::Broken(format!("the agent's status exceeds {MESSAGE_LIMIT} bytes")));
        }
        if sender.try_send(message).is_err() {
            return fail(ConnectionFailure::Broken("the server does not read the agent's messages".into()));
        }
    }
    drop(sender);
    if !matches!(tokio::time::timeout(CLOSE_TIMEOUT, connection).await, Ok(Ok(()))) {
        tracing::debug!("The connection has not closed in good order");
    }
}

async fn connect(
    settings: &ServerSettings,
    outgoing: Outgoing,
    receive: impl Fn(Bytes),
) -> Result<(), ConnectionFailure> {
    match settings.transport().map_err(SetupError::from)? {
        Transport::WebSocket => websocket::run(settings, outgoing, receive).await,
        Transport::Http => polling::run(settings, outgoing, receive).await,
    }
}
