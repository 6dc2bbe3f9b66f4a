//! Combines the connection settings of a revision with the current credentials.
//!
//! If a value is missing, the operator offers no settings, because an agent replaces all its settings with the offered
//! ones (CON-18).

use std::sync::Arc;

use opamp::{
    capabilities::CapabilitySet,
    offers::connection_settings::{
        Certificate, Confidential, Destination, HttpHeader, OpampSettings, OpampTlsSettings, Proxy, SystemAuthorities,
        Verification,
    },
};
use opamp_operator_api::connection_settings::SystemCas;

use crate::revisions::{
    connection_settings::{
        CA_CERTIFICATE_KEY, CERTIFICATE_KEY, CredentialUse, HeaderValue, PRIVATE_KEY_KEY, RevisionCertificate,
        RevisionConnectionSettings, RevisionHeader, RevisionProxy, RevisionTls, RevisionVerification, SourceKind,
        SourceReference,
    },
    credentials::{Credentials, ValuesTooLarge},
    revision::SecretContent,
};

/// The connection settings for an agent, with the credentials that are currently known.
#[derive(Clone, Debug, PartialEq)]
pub struct MemberConnectionSettings {
    /// The settings from the agent's revision.
    pub settings: Arc<RevisionConnectionSettings>,
    /// The credentials that the settings refer to. `None` if this replica has not read them yet.
    pub credentials: Option<Arc<Credentials>>,
    /// Whether the operator may offer values that come from Secrets.
    pub secrets: SecretContent,
}

/// Error returned when settings cannot be offered for now. The agent keeps its current settings.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum SettingsUnavailable {
    /// A referenced value cannot be offered.
    #[error("ConnectionSettings {settings}: {reference} {problem}")]
    Value {
        /// The name of the `ConnectionSettings` object.
        settings: String,
        /// The reference to the value.
        reference: SourceReference,
        /// What is wrong with the value.
        problem: &'static str,
    },
    /// The referenced values are too large.
    #[error("ConnectionSettings {0}: {1}")]
    TooLarge(String, ValuesTooLarge),
    /// The agent does not have its own certificate yet.
    #[error("the certificate is being issued")]
    CertificatePending,
}

impl MemberConnectionSettings {
    /// Returns the section for OpAMP, if there is one. `issued` is the agent's own certificate. An agent with such a
    /// certificate no longer needs its enrollment token, so headers with the token are omitted.
    pub fn opamp(&self, issued: Option<&Certificate>) -> Result<Option<OpampSettings>, SettingsUnavailable> {
        let Some(connection) = &self.settings.opamp else { return Ok(None) };
        self.check_size(connection.credential_uses())?;
        Ok(Some(OpampSettings {
            endpoint: connection.endpoint.clone(),
            headers: self.headers(&connection.headers)?,
            tls: connection.tls.as_ref().map(|tls| self.tls(tls)).transpose()?,
            proxy: connection.proxy.as_ref().map(|proxy| self.proxy(proxy)).transpose()?,
            certificate: self.certificate(&connection.certificate, issued)?,
            heartbeat_seconds: self.settings.heartbeat_seconds,
        }))
    }

    /// Returns all destinations that the agent can use, or an error. A partial list would do harm, because the
    /// collector's supervisor turns off the signals that an offer of own telemetry omits.
    pub fn destinations(
        &self,
        capabilities: CapabilitySet,
        issued: Option<&Certificate>,
    ) -> Result<Vec<Destination>, SettingsUnavailable> {
        self.check_size(self.settings.credential_uses())?;
        let usable = self.settings.destinations().filter(|(kind, connection)| {
            capabilities.has(kind.capability())
                && (issued.is_some() || connection.certificate != RevisionCertificate::Issued)
        });
        let resolved = usable.map(|(kind, connection)| {
            Ok(Destination {
                kind,
                endpoint: connection.endpoint.clone(),
                headers: self.headers(&connection.headers)?,
                tls: connection.tls.as_ref().map(|tls| self.tls(tls)).transpose()?,
                proxy: connection.proxy.as_ref().map(|proxy| self.proxy(proxy)).transpose()?,
                certificate: self.certificate(&connection.certificate, issued)?,
            })
        });
        resolved.collect()
    }

    fn check_size<'a>(&self, uses: impl Iterator<Item = CredentialUse<'a>>) -> Result<(), SettingsUnavailable> {
        let Some(credentials) = &self.credentials else { return Ok(()) };
        credentials.check_size(uses).map_err(|error| SettingsUnavailable::TooLarge(self.settings.name.clone(), error))
    }

    fn headers(&self, headers: &[RevisionHeader]) -> Result<Vec<HttpHeader>, SettingsUnavailable> {
        let mut found = Vec::new();
        for RevisionHeader { name, value, copy } in headers {
            let value = match (value, copy) {
                (HeaderValue::Literal(value), _) => value.as_str(),
                // Check this before reading the value, because a token that is no longer needed may have been deleted.
                (HeaderValue::Reference(reference), _) if self.is_unneeded_token(reference) => continue,
                (HeaderValue::Reference(reference), Some(copy)) => {
                    self.check_tls(reference)?;
                    &copy.text
                }
                (HeaderValue::Reference(reference), None) => self.text(reference)?,
            };
            found.push(HttpHeader { name: name.clone(), value: Confidential::new(value) });
        }
        Ok(found)
    }

    fn is_unneeded_token(&self, reference: &SourceReference) -> bool {
        self.settings.issues_certificates()
            && self.credentials.as_ref().is_some_and(|credentials| credentials.is_enrollment_token(reference))
    }

    fn certificate(
        &self,
        source: &RevisionCertificate,
        issued: Option<&Certificate>,
    ) -> Result<Option<Certificate>, SettingsUnavailable> {
        match source {
            RevisionCertificate::None => Ok(None),
            RevisionCertificate::Issued => issued.cloned().map(Some).ok_or(SettingsUnavailable::CertificatePending),
            RevisionCertificate::Secret(secret) => self.shared_certificate(secret).map(Some),
        }
    }

    fn shared_certificate(&self, secret: &str) -> Result<Certificate, SettingsUnavailable> {
        let reference = |key| SourceReference::secret(secret, key);
        Ok(Certificate {
            certificate: self.text(&reference(CERTIFICATE_KEY))?.into(),
            private_key: Some(Confidential::new(self.text(&reference(PRIVATE_KEY_KEY))?)),
            authority: self.text(&reference(CA_CERTIFICATE_KEY)).ok().map(ToOwned::to_owned),
        })
    }

    fn tls(&self, tls: &RevisionTls) -> Result<OpampTlsSettings, SettingsUnavailable> {
        let authorities = tls.authorities.as_ref().map(|reference| self.text(reference)).transpose()?;
        Ok(OpampTlsSettings {
            authorities: authorities.unwrap_or_default().into(),
            system_authorities: match tls.system_authorities {
                SystemCas::Ignored => SystemAuthorities::Ignored,
                SystemCas::Trusted => SystemAuthorities::Trusted,
            },
            verification: match tls.verification {
                RevisionVerification::Required => Verification::Required,
                RevisionVerification::Skipped => Verification::Skipped,
            },
            min_version: tls.min_version.clone().unwrap_or_default(),
            max_version: tls.max_version.clone().unwrap_or_default(),
            cipher_suites: tls.cipher_suites.clone(),
        })
    }

    fn proxy(&self, proxy: &RevisionProxy) -> Result<Proxy, SettingsUnavailable> {
        Ok(Proxy { url: Confidential::new(proxy.url.as_str()), connect_headers: self.headers(&proxy.connect_headers)? })
    }

    fn check_tls(&self, reference: &SourceReference) -> Result<(), SettingsUnavailable> {
        if self.secrets == SecretContent::Withheld && reference.kind == SourceKind::Secret {
            return Err(self.unavailable(reference.clone(), "must not be sent, because agents connect without TLS"));
        }
        Ok(())
    }

    fn text(&self, reference: &SourceReference) -> Result<&str, SettingsUnavailable> {
        self.check_tls(reference)?;
        let value = self.credentials.as_ref().and_then(|credentials| credentials.get(reference));
        value
            .and_then(|value| std::str::from_utf8(value).ok())
            .ok_or_else(|| self.unavailable(reference.clone(), "is missing or invalid"))
    }

    fn unavailable(&self, reference: SourceReference, problem: &'static str) -> SettingsUnavailable {
        SettingsUnavailable::Value { settings: self.settings.name.clone(), reference, problem }
    }
}

#[cfg(test)]
mod tests;
