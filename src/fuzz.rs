//! Fuzz targets for credentials and configurations. Each takes any bytes, and panics if it finds a bug. See
//! `fuzz/README.md`.

#![allow(clippy::unwrap_used, clippy::missing_panics_doc, reason = "a fuzz target reports a bug with a panic")]

use std::iter;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, header::AUTHORIZATION};
use jiff::Timestamp;
use k8s_openapi::api::{
    coordination::v1::Lease,
    core::v1::{ConfigMap, Secret},
};
use kube::core::PartialObjectMeta;
use opamp::{
    data_flow::{EXPORTERS_LIMIT, Report, Signal},
    messages::CustomMessage,
    reports::Attributes,
};
use opamp_operator_api::{
    agent_fleet::AgentFleet, agent_package::AgentPackage, connection_settings::ConnectionSettings, identity::Identity,
    remote_config::RemoteConfig,
};
use opamp_operator_core::{
    agent_summary::ObservedAgent,
    data_flow::comparison::Comparison,
    revisions::{
        secret_redactor::{REDACTED, SecretRedactor},
        template::{MAX_RENDERED, Template, agent_value, texts_value},
        yaml::{self, Quoting},
    },
};
use serde::de::DeserializeOwned;
use x509_parser::prelude::{FromDer as _, X509Certificate, X509CertificationRequest};

use crate::{
    authentication::{
        authorization_header::{PresentedCredential, read_credential},
        service_account::Claims,
    },
    certificates::{
        agent_name::AgentName,
        csr::CertificateRequest,
        csr_policy::{check_certificate, check_request},
        pem::{read_certificates, write_block, write_certificates},
        x509::CertificateFields,
    },
    effective_configs::redaction::redact,
    kubernetes::{responses::prune, unreadable::RawObject},
};

/// The agent that the corpus names.
const AGENT: &str = "opamp://cluster/telemetry/edge/01900000-0000-7000-8000-000000000001";

/// Checks a certificate request, as PEM and as DER. An accepted request must be signed with its key.
pub fn csr(input: &[u8]) {
    let agent = AgentName::parse(AGENT).unwrap();
    let _ = CertificateRequest::check(input, agent.uid, |_| true);
    let checked = CertificateRequest::check(write_block("CERTIFICATE REQUEST", input).as_bytes(), agent.uid, |_| true);
    let Ok((_, request)) = X509CertificationRequest::from_der(input) else { return assert!(checked.is_err()) };
    assert!(checked.is_err() || request.verify_signature().is_ok());
    // An attacker can sign any request, but the fuzzer cannot.
    let _ = check_request(&request, &agent);
}

/// Reads certificates, as PEM and as DER. The identity in a certificate must be the same after it is stored in a status.
pub fn certificate(input: &[u8]) {
    if let Ok(certificates) = read_certificates(input) {
        assert_eq!(read_certificates(write_certificates(&certificates).as_bytes()), Ok(certificates));
    }
    let Ok(fields) = CertificateFields::read(input) else { return };
    let _ = check_certificate(&X509Certificate::from_der(input).unwrap().1, &AgentName::parse(AGENT).unwrap());
    fields.uris.iter().filter_map(|uri| AgentName::parse(uri)).for_each(|name| check_text_form(&name.identity()));
}

/// Reads an `Authorization` header, and the claims of a token. The identity must be the same after it is stored.
pub fn token(input: &[u8]) {
    let with_claims = format!("Bearer eyJ.{}.c2ln", URL_SAFE_NO_PAD.encode(input));
    for value in [input, with_claims.as_bytes()].into_iter().flat_map(HeaderValue::from_bytes) {
        let headers = HeaderMap::from_iter([(AUTHORIZATION, value)]);
        let Ok(Some(PresentedCredential::Token(token))) = read_credential(&headers) else { continue };
        assert!(!token.is_empty());
        let Ok(claims) = Claims::read(token) else { continue };
        assert!(claims.audiences.iter().all(|audience| audience.split('/').next() == Some("opamp.dev")));
        check_text_form(&claims.account);
    }
}

fn check_text_form(identity: &Identity) {
    assert_eq!(Identity::parse(&identity.to_string()).as_ref(), Some(identity));
}

/// Parses and redacts YAML. Errors must not quote the word `canary`, and the result must not contain it as a password.
pub fn effective_config(input: &[u8]) {
    let Ok(text) = str::from_utf8(input) else { return };
    if let Err(error) = yaml::read(text, Quoting::Forbidden) {
        return assert!(!error.to_string().contains("canary"));
    }
    let Ok(redacted) = redact(text, &[], yaml::MAX_BYTES) else { return };
    let document = yaml::read(&redacted, Quoting::Allowed).unwrap().unwrap_or_default();
    assert!(!document.to_string().contains(r#""password":"canary"#));
}

/// Compiles and renders a template from a Secret. Errors must not quote the word `canary`.
pub fn template(input: &[u8]) {
    let Ok(source) = str::from_utf8(input) else { return };
    let attributes = [("host.name".to_owned(), "web-1".to_owned())].into_iter().collect();
    let attributes = Attributes { identifying: attributes, ..Attributes::default() };
    let agent = agent_value(&AgentName::parse(AGENT).unwrap().uid, &attributes);
    let values = texts_value([("token".into(), "a\"b\n".repeat(100))]);
    let rendered = Template::compile(source, Quoting::Forbidden)
        .and_then(|template| template.render(&agent, &values, Quoting::Forbidden));
    match rendered {
        Ok(text) => assert!(text.len() <= MAX_RENDERED),
        Err(error) => assert!(!error.to_string().contains("canary")),
    }
}

/// Takes the first line as a Secret's value, and redacts the rest. No text that the redactor knows may be left.
pub fn redaction(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    let (secret, text) = text.split_once('\n').unwrap_or_default();
    let redactor = SecretRedactor::of_texts(iter::once(secret.as_bytes()));
    let redacted = redactor.redact(text);
    assert!(redacted.len() <= 2 * text.len());
    let is_left = |pattern: &str| redacted.split(REDACTED).any(|kept| kept.contains(pattern));
    assert!(!redactor.patterns().any(is_left));
}

/// Decodes JSON as each kind that the operator watches. If it is an object at all, it must not stop a watch, and an
/// error must not quote the value `canary!`.
pub fn object(input: &[u8]) {
    fn decode<K: DeserializeOwned>(json: &[u8]) {
        let Ok(object) = serde_json::from_slice::<RawObject<K>>(json) else { return };
        assert!(object.decoded_bytes() >= json.trim_ascii().len());
        assert!(object.decode().err().is_none_or(|error| !error.to_string().contains("\"canary!")));
    }
    let json = &prune(Bytes::copy_from_slice(input));
    decode::<AgentFleet>(json);
    decode::<RemoteConfig>(json);
    decode::<ConnectionSettings>(json);
    decode::<AgentPackage>(json);
    decode::<ObservedAgent>(json);
    decode::<Secret>(json);
    decode::<ConfigMap>(json);
    decode::<PartialObjectMeta<Secret>>(json);
    decode::<Lease>(json);
}

/// Reads a report about data, and compares its periods. What remains must be within the limits.
pub fn report(input: &[u8]) {
    let message = CustomMessage { data: Bytes::copy_from_slice(input), ..Report::default().encode() };
    let Some(mut report) = Report::decode(&message) else { return };
    report.rename_exporters(|name| name.into());
    let Some(current) = &report.current else { return };
    assert!(current.exporters().count() <= Signal::ALL.len() * EXPORTERS_LIMIT);
    for finding in Comparison::of(current, report.before.as_ref(), Timestamp::UNIX_EPOCH).findings {
        assert!(finding.message.len() < 400 && !finding.message.contains(char::is_control), "{:?}", finding.message);
    }
}

#[cfg(test)]
mod tests {
    use input_cost::run_corpus;

    use super::*;

    #[test]
    fn csr_decoder_handles_the_mutated_corpus() {
        run_corpus("csr", csr);
    }

    #[test]
    fn certificate_decoder_handles_the_mutated_corpus() {
        run_corpus("certificate", certificate);
    }

    #[test]
    fn token_decoder_handles_the_mutated_corpus() {
        run_corpus("token", token);
    }

    #[test]
    fn effective_config_decoder_handles_the_mutated_corpus() {
        run_corpus("effective_config", effective_config);
    }

    #[test]
    fn report_decoder_handles_the_mutated_corpus() {
        run_corpus("report", report);
    }

    #[test]
    fn template_engine_handles_the_mutated_corpus() {
        run_corpus("template", template);
    }

    #[test]
    fn redactor_handles_the_mutated_corpus() {
        run_corpus("redaction", redaction);
    }

    #[test]
    fn decoders_of_all_watched_kinds_handle_the_mutated_corpus() {
        run_corpus("object", object);
    }

    #[test]
    fn wide_objects_decode_within_bounds_and_pay_for_their_memory() {
        let many = |item: &dyn Fn(usize) -> String| (0..20_000).map(item).collect::<Vec<_>>().join(",");
        for metadata in [
            format!(r#""labels":{{{}}}"#, many(&|key| format!(r#""{key:x}":"""#))),
            format!(r#""finalizers":[{}]"#, many(&|_| r#""a""#.into())),
            format!(r#""ownerReferences":[{}]"#, many(&|_| "{}".into())),
        ] {
            let json = format!(r#"{{"metadata":{{{metadata}}},"spec":{{"selector":{{}}}}}}"#);
            input_cost::run("object", object, json.as_bytes());
            let raw: RawObject<AgentFleet> = serde_json::from_str(&json).unwrap();
            let (_fleet, kept) = input_cost::kept_memory(|| raw.decode().unwrap());
            assert!(2 * kept <= raw.decoded_bytes(), "keeps {kept} bytes, pays for {}", raw.decoded_bytes());
        }
    }
}
