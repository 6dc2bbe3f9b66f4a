//! Fuzz targets for credentials and configurations. Each takes any bytes, and panics if it finds a bug. See
//! `fuzz/README.md`.

#![allow(clippy::unwrap_used, clippy::missing_panics_doc, reason = "a fuzz target reports a bug with a panic")]

use std::iter;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use http::{HeaderMap, HeaderValue, header::AUTHORIZATION};
use x509_parser::prelude::{FromDer as _, X509Certificate, X509CertificationRequest};

use crate::{
    api::identity::Identity,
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
    revisions::yaml::{self, Quoting},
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
    let Some(redacted) = redact(text, &iter::empty()) else { return };
    let document = yaml::read(&redacted, Quoting::Allowed).unwrap().unwrap_or_default();
    assert!(!document.to_string().contains(r#""password":"canary"#));
}

#[cfg(test)]
#[path = "../fuzz/corpus_runner.rs"]
mod corpus_runner;

#[cfg(test)]
mod tests {
    use super::{corpus_runner::run_corpus, *};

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
}
