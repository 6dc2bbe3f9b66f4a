#![doc = include_str!("../README.md")]

mod client;
mod driver;
mod key;
mod polling;
mod request;
#[cfg(test)]
mod tests;
mod tls;
mod websocket;

pub use opamp::{
    InstanceUid,
    client::{AgentStatus, ConnectionFailure, CustomMessageError, Event, Outcome, ServerSettings},
    messages,
};

pub use self::{
    client::Client,
    key::{KeyError, PrivateKey},
    request::{SetupError, check_settings, describe_error, describe_request_error, http_client},
};
