//! Custom messages as CloudEvents 1.0, in the binary mode of the HTTP binding. The subject is the capability.

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue};
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Body;
use opamp::{InstanceUid, messages::CustomMessage};
use opamp_operator_core::fleets::FleetEntry;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode, utf8_percent_encode};
use tower::BoxError;

pub const TYPE: &str = "ce-type";
pub const SUBJECT: &str = "ce-subject";

/// Maximum length of an attribute in bytes. HTTP servers limit the size of headers.
pub const ATTRIBUTE_LIMIT: usize = 256;
/// Maximum size of the data for an agent in bytes.
pub const DATA_LIMIT: usize = 1 << 20;

/// The ASCII characters that a header must not contain (HTTP binding §3.1.3.2).
const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'%');

/// Returns the headers of a new event for a message from an agent.
pub fn headers(fleet: &FleetEntry, uid: InstanceUid, message: &CustomMessage, time: jiff::Timestamp) -> HeaderMap {
    // OpAMP permits an empty type, but CloudEvents does not.
    let kind = if message.r#type.is_empty() { &message.capability } else { &message.r#type };
    let attributes = [
        ("ce-specversion", "1.0"),
        ("ce-id", &uuid::Uuid::now_v7().to_string()),
        ("ce-time", &time.to_string()),
        ("ce-source", &format!("/apis/opamp.dev/v1alpha1/namespaces/{}/agents/{uid}", fleet.namespace)),
        (SUBJECT, &message.capability),
        (TYPE, kind),
        ("ce-fleet", &fleet.name),
        ("ce-instanceuid", &uid.to_string()),
    ];
    let encode = |value| HeaderValue::try_from(utf8_percent_encode(value, ESCAPED).to_string()).ok();
    attributes.into_iter().filter_map(|(name, value)| Some((HeaderName::from_static(name), encode(value)?))).collect()
}

/// Returns an attribute, unless it is missing, too long or not UTF-8.
pub fn attribute(headers: &HeaderMap, name: &str) -> Option<String> {
    let value = percent_decode(headers.get(name)?.as_bytes()).decode_utf8().ok()?;
    (value.len() <= ATTRIBUTE_LIMIT).then(|| value.into_owned())
}

/// Returns a body, unless it is incomplete or too large.
pub async fn read_data(body: impl Body<Error: Into<BoxError>>) -> Option<Bytes> {
    Some(Limited::new(body, DATA_LIMIT).collect().await.ok()?.to_bytes())
}
