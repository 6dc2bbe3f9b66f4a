//! Combines the connection settings of a revision with the current credentials.
//!
//! If a value is missing, the operator offers no settings, because an agent replaces all its settings with the offered
//! ones (CON-18).

use std::sync::Arc;

use opamp::offers::connection_settings::{
    Certificate, Confidential, HttpHeader, OpampSettings, OpampTlsSettings, Proxy, SystemAuthorities, Verification,
};

use crate::{
    api::connection_settings::SystemCas,
    revisions::{
        connection_settings::{
            CA_CERTIFICATE_KEY, CERTIFICATE_KEY, HeaderValue, PRIVATE_KEY_KEY, RevisionCertificate,
            RevisionConnectionSettings, RevisionHeader, RevisionProxy, RevisionTls, RevisionVerification,
            SourceReference,
        },
        credentials::Credentials,
        revision::SecretContent,
    },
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

/// Connection settings with all references replaced by their values.
#[derive(Clone, Debug, PartialEq)]
pub enum ResolvedConnectionSettings {
    /// Complete settings that can be offered.
    Complete(OpampSettings),
    /// Settings that still need the certificate issued to the agent. They can be offered as soon as it exists.
    NeedsCertificate(SettingsWithoutCertificate),
}

/// Settings that are complete except for the certificate issued to the agent.
#[derive(Clone, Debug, PartialEq)]
pub struct SettingsWithoutCertificate(OpampSettings);

impl SettingsWithoutCertificate {
    /// Adds the agent's certificate and returns the complete settings.
    #[must_use]
    pub fn with(self, certificate: Certificate) -> OpampSettings {
        OpampSettings { certificate: Some(certificate), ..self.0 }
    }
}

/// Error returned when settings cannot be offered for now. The agent keeps its current settings.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("ConnectionSettings {settings}: {reference} {problem}")]
pub struct SettingsUnavailable {
    /// The name of the `ConnectionSettings` object.
    settings: String,
    /// The reference to the value that cannot be offered.
    reference: SourceReference,
    problem: &'static str,
}

impl MemberConnectionSettings {
    /// Returns all settings for the agent. If the operator issues a certificate to each agent, the agent no longer
    /// needs its enrollment token, so headers with such a token are omitted.
    pub fn resolve(&self) -> Result<ResolvedConnectionSettings, SettingsUnavailable> {
        if self.secrets == SecretContent::Withheld
            && let Some(reference) = self.settings.secret_reference()
        {
            return Err(self.unavailable(reference, "must not be sent, because agents connect without TLS"));
        }
        let RevisionConnectionSettings { name: _, endpoint, headers, certificate, tls, proxy, heartbeat_seconds } =
            &*self.settings;
        let settings = OpampSettings {
            endpoint: endpoint.clone(),
            headers: self.headers(headers)?,
            certificate: match certificate {
                RevisionCertificate::None | RevisionCertificate::Issued => None,
                RevisionCertificate::Secret(secret) => Some(self.certificate(secret)?),
            },
            tls: tls.as_ref().map(|tls| self.tls(tls)).transpose()?,
            proxy: proxy.as_ref().map(|proxy| self.proxy(proxy)).transpose()?,
            heartbeat_seconds: *heartbeat_seconds,
        };
        Ok(match certificate {
            RevisionCertificate::None | RevisionCertificate::Secret(_) => {
                ResolvedConnectionSettings::Complete(settings)
            }
            RevisionCertificate::Issued => {
                ResolvedConnectionSettings::NeedsCertificate(SettingsWithoutCertificate(settings))
            }
        })
    }

    fn headers(&self, headers: &[RevisionHeader]) -> Result<Vec<HttpHeader>, SettingsUnavailable> {
        let mut found = Vec::new();
        for RevisionHeader { name, value } in headers {
            let value = match value {
                HeaderValue::Literal(value) => value.as_str(),
                // Check this before reading the value, because a token that is no longer needed may have been deleted.
                HeaderValue::Reference(reference) if self.is_unneeded_token(reference) => continue,
                HeaderValue::Reference(reference) => self.text(reference)?,
            };
            found.push(HttpHeader { name: name.clone(), value: Confidential::new(value) });
        }
        Ok(found)
    }

    fn is_unneeded_token(&self, reference: &SourceReference) -> bool {
        self.settings.certificate == RevisionCertificate::Issued
            && self.credentials.as_ref().is_some_and(|credentials| credentials.is_enrollment_token(reference))
    }

    fn certificate(&self, secret: &str) -> Result<Certificate, SettingsUnavailable> {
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

    fn text(&self, reference: &SourceReference) -> Result<&str, SettingsUnavailable> {
        let value = self.credentials.as_ref().and_then(|credentials| credentials.get(reference));
        value
            .and_then(|value| std::str::from_utf8(value).ok())
            .ok_or_else(|| self.unavailable(reference.clone(), "is missing or invalid"))
    }

    fn unavailable(&self, reference: SourceReference, problem: &'static str) -> SettingsUnavailable {
        SettingsUnavailable { settings: self.settings.name.clone(), reference, problem }
    }
}

#[cfg(test)]
mod tests;
