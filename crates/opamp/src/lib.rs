#![doc = include_str!("../README.md")]

pub mod capabilities;
mod channel;
pub mod client;
mod cost;
pub mod data_flow;
pub mod frame;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
pub mod heartbeat;
pub mod inbound;
pub mod instance_uid;
pub mod memory;
pub mod offers;
pub mod reports;
pub mod session;
pub mod shares;
#[cfg(test)]
mod tests;
pub mod text;
pub mod time;
pub mod violation;

/// The messages generated from `proto/opamp/v1`.
#[allow(
    missing_docs,
    clippy::pedantic,
    clippy::use_self,
    reason = "generated from proto/, where every message and field has its comment"
)]
pub mod messages {
    include!(concat!(env!("OUT_DIR"), "/opamp.proto.v1.rs"));

    impl KeyValue {
        /// Returns an attribute whose value is a text.
        #[must_use]
        pub fn text(key: impl Into<String>, value: impl Into<String>) -> Self {
            let value = Some(any_value::Value::StringValue(value.into()));
            Self { key: key.into(), value: Some(AnyValue { value }) }
        }
    }
}

pub use instance_uid::InstanceUid;
