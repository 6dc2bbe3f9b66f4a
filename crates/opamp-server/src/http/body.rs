//! Reads the body of a request within limits of size, time and memory.

use http_body_util::BodyExt;
use hyper::body::{Body, Incoming};
use tokio::time::timeout;

use crate::{
    listener_state::ListenerState,
    message_memory::{MessageBuffer, StoreError},
};

/// Why the server could not read a body.
#[derive(Debug, thiserror::Error)]
pub enum BodyError {
    /// The body is too large, or newer messages needed its memory.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The body did not arrive in time.
    #[error("the body did not arrive in time")]
    TooSlow,
    /// The connection ended before the body was complete, or the framing is wrong.
    #[error("the body is incomplete")]
    Broken(#[source] hyper::Error),
}

/// Reads the whole body.
pub async fn read(body: Incoming, shared: &ListenerState) -> Result<MessageBuffer, BodyError> {
    timeout(shared.limits.body_timeout, collect(body, shared)).await.unwrap_or(Err(BodyError::TooSlow))
}

async fn collect(mut body: Incoming, shared: &ListenerState) -> Result<MessageBuffer, BodyError> {
    let limit = shared.limits.message_bytes;
    if body.size_hint().lower() > limit as u64 {
        return Err(StoreError::TooLarge(limit).into());
    }
    let mut stored = shared.new_message();
    while let Some(frame) = body.frame().await {
        let Ok(data) = frame.map_err(BodyError::Broken)?.into_data() else { continue };
        stored.append(&data)?;
    }
    Ok(stored)
}
