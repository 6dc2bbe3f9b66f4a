//! Creates the connection settings for one agent from the settings of its fleet and the agent's certificate.

use std::{error::Error, sync::Arc};

use opamp::{
    memory::MemoryAccount,
    messages::AgentCapabilities as Capability,
    offers::{
        EncodedOffer,
        connection_settings::{
            Certificate, Confidential, OpampSettings, OpampTlsSettings, Recipient, Verification, encode_offer,
        },
    },
};
use opamp_operator_core::{
    fleets::offers::{
        SharedOffers,
        connection_settings::{MemberConnectionSettings, SettingsUnavailable},
    },
    revisions::revision::SecretContent,
};

use crate::certificates::certificate_secret::{AgentCertificate, IssuedCertificateBundle};

/// The connection settings that an agent is offered.
#[derive(Clone, Debug)]
pub enum SettingsOffer {
    /// None: the fleet has none, the agent does not accept any, or the agent is not admitted.
    Nothing,
    /// These settings.
    Offered(Arc<EncodedOffer>),
    /// Only the section for OpAMP. The agent keeps its current destinations, for this reason.
    Partial(Arc<EncodedOffer>, Box<SettingsUnavailable>),
    /// None for now, for this reason. The agent keeps its current settings.
    Withheld(Box<str>),
    /// None for now, because the agent's client has too much memory already.
    OverBudget,
}

impl SettingsOffer {
    /// Shares the offer with other agents. All agents without their own certificate get the same one.
    pub fn paid_by(self, account: &MemoryAccount, shared: &SharedOffers) -> Self {
        let share = |offer: Arc<EncodedOffer>| {
            shared.share(Arc::unwrap_or_clone(offer), |bytes| account.reserve_in_transit(bytes))
        };
        match self {
            Self::Offered(offer) => share(offer).map_or(Self::OverBudget, Self::Offered),
            Self::Partial(offer, missing) => {
                share(offer).map_or(Self::OverBudget, |offer| Self::Partial(offer, missing))
            }
            Self::Nothing | Self::Withheld(_) | Self::OverBudget => self,
        }
    }
}

/// Creates the offer for one agent. Each section is complete, because it replaces that of the agent (CON-18,
/// AMB-26). `issued` is the agent's valid certificate from this fleet. `authorities_of` returns the CAs of the server
/// at an endpoint, if they are known.
pub fn create_offer(
    connection: &MemberConnectionSettings,
    issued: Option<(&AgentCertificate, &IssuedCertificateBundle)>,
    recipient: Recipient,
    authorities_of: impl FnOnce(&str) -> Option<String>,
) -> SettingsOffer {
    let issued = match issued {
        Some((certificate, bundle)) if connection.settings.issues_certificates() => {
            Some(certificate_of(certificate, bundle))
        }
        Some(_) | None => None,
    };
    offer_sections(connection, issued.as_ref(), recipient, authorities_of)
        .unwrap_or_else(|why| SettingsOffer::Withheld(why.to_string().into()))
}

/// Offers the sections that the agent accepts. An error is a message for the status.
fn offer_sections(
    connection: &MemberConnectionSettings,
    issued: Option<&Certificate>,
    recipient: Recipient,
    authorities_of: impl FnOnce(&str) -> Option<String>,
) -> Result<SettingsOffer, Box<dyn Error>> {
    if issued.is_some_and(|issued| issued.private_key.is_some()) && connection.secrets == SecretContent::Withheld {
        let settings = &connection.settings.name;
        let why = "which cannot be sent because the operator serves agents without TLS";
        return Err(format!("ConnectionSettings {settings} contains a private key, {why}").into());
    }
    // An agent that has requested a certificate accepts the settings that contain it, whatever capabilities it reports
    // (AMB-32).
    let accepts_opamp = issued.is_some() || recipient.capabilities.has(Capability::AcceptsOpAmpConnectionSettings);
    let opamp = if accepts_opamp { connection.opamp(issued)? } else { None };
    let opamp = opamp.map(|opamp| with_authorities(opamp, authorities_of));
    let (destinations, missing) = match connection.destinations(recipient.capabilities, issued) {
        // A missing value must not delay the renewal of a certificate. The agent keeps its destinations (CON-20).
        Err(missing) if issued.is_some() => (Vec::new(), Some(missing)),
        destinations => (destinations?, None),
    };
    if opamp.is_none() && destinations.is_empty() {
        return Ok(SettingsOffer::Nothing);
    }
    let offer = Arc::new(encode_offer(opamp.as_ref(), &destinations, recipient)?);
    Ok(match missing {
        Some(missing) => SettingsOffer::Partial(offer, Box::new(missing)),
        None => SettingsOffer::Offered(offer),
    })
}

/// Adds the CAs of the server if they are known and the settings do not contain any.
fn with_authorities(mut settings: OpampSettings, authorities_of: impl FnOnce(&str) -> Option<String>) -> OpampSettings {
    let names_none = |tls: &OpampTlsSettings| tls.authorities.is_empty() && tls.verification == Verification::Required;
    if settings.uses_tls()
        && settings.tls.as_ref().is_none_or(names_none)
        && let Some(authorities) = authorities_of(&settings.endpoint)
    {
        settings.tls.get_or_insert_with(OpampTlsSettings::with_system_authorities).authorities = authorities;
    }
    settings
}

/// Returns the certificate for the agent. It contains the private key only if the operator generated the key (AMB-30).
fn certificate_of(certificate: &AgentCertificate, bundle: &IssuedCertificateBundle) -> Certificate {
    Certificate {
        certificate: (*bundle.chain).into(),
        private_key: certificate.private_key.as_ref().map(|key| Confidential::new(key.expose())),
        authority: (!bundle.ca.is_empty()).then(|| (*bundle.ca).into()),
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use opamp::{
        InstanceUid,
        capabilities::CapabilitySet,
        messages::{OpAmpConnectionSettings, ServerToAgent},
        offers::connection_settings::Transport,
    };
    use opamp_operator_api::ObjectKey;
    use opamp_operator_core::revisions::connection_settings::{
        HeaderValue, RevisionCertificate, RevisionConnection, RevisionConnectionSettings, RevisionHeader,
        SourceReference,
    };
    use prost::Message as _;

    use super::*;
    use crate::certificates::{
        certificate_secret::{KeyOrigin, Signer, StoredCertificate},
        key::{KeyId, PrivateKey},
        serial::Serial,
    };

    const TAKES: u64 =
        Capability::AcceptsOpAmpConnectionSettings as u64 | Capability::ReportsConnectionSettingsStatus as u64;

    fn connection(certificate: RevisionCertificate, secrets: SecretContent) -> MemberConnectionSettings {
        let settings = RevisionConnectionSettings {
            name: "edge".into(),
            opamp: Some(RevisionConnection {
                endpoint: "wss://opamp.example.com/v1/opamp".into(),
                headers: Vec::new(),
                certificate,
                tls: None,
                proxy: None,
            }),
            heartbeat_seconds: 30,
            ..RevisionConnectionSettings::default()
        };
        MemberConnectionSettings { settings: Arc::new(settings), credentials: None, secrets }
    }

    fn issued(private_key: Option<&str>) -> AgentCertificate {
        let held = StoredCertificate {
            digest: [1; 32],
            signer: Signer::Operator,
            issuer: KeyId([2; 32]),
            serial: Serial::random(),
            not_before: Timestamp::MIN,
            not_after: Timestamp::MAX,
        };
        let bundle = IssuedCertificateBundle {
            chain: "the chain".into(),
            ca: "the CA".into(),
            certificate: held,
            previous: None,
        };
        AgentCertificate {
            key: ObjectKey::new("telemetry", "opamp-cert-1"),
            object_uid: String::new(),
            resource_version: String::new(),
            created_at: Timestamp::UNIX_EPOCH,
            agent: InstanceUid::generate(),
            fleet: "edge".into(),
            origin: if private_key.is_some() { KeyOrigin::Operator } else { KeyOrigin::Agent },
            request: None,
            private_key: private_key.map(|key| PrivateKey::from_pem(key.into())),
            issued: Some(Arc::new(bundle)),
            refusal: None,
            renew_serial: None,
            attempt: 0,
        }
    }

    fn joined(
        connection: &MemberConnectionSettings,
        issued: Option<&AgentCertificate>,
        capabilities: u64,
    ) -> SettingsOffer {
        let issued = issued.and_then(|certificate| Some((certificate, &**certificate.issued.as_ref()?)));
        let capabilities = CapabilitySet::from_bits(capabilities);
        create_offer(connection, issued, Recipient { capabilities, transport: Transport::WebSocket }, |_| None)
    }

    fn offered(joined: SettingsOffer) -> OpAmpConnectionSettings {
        let SettingsOffer::Offered(offer) = joined else { panic!("{joined:?}") };
        let message = ServerToAgent::decode(offer.encoded.clone()).expect("a message");
        message.connection_settings.and_then(|settings| settings.opamp).expect("settings")
    }

    #[test]
    fn offer_contains_issued_certificate_and_operator_generated_key() {
        // AMB-30, CON-18, CSR-06
        let (asked, none) = (RevisionCertificate::Issued, RevisionCertificate::None);
        for (case, certificate, key, expected) in [
            ("the agent's own key", &asked, None, Some(("the chain", "", "the CA"))),
            ("the operator's", &asked, Some("the key"), Some(("the chain", "the key", "the CA"))),
            ("a fleet that wants none", &none, Some("the key"), None),
        ] {
            let connection = connection(certificate.clone(), SecretContent::Offered);
            let certificate = offered(joined(&connection, Some(&issued(key)), TAKES)).certificate;
            let expected = expected.map(|(cert, private_key, ca_cert)| opamp::messages::TlsCertificate {
                cert: cert.into(),
                private_key: private_key.into(),
                ca_cert: ca_cert.into(),
            });
            assert_eq!(certificate, expected, "{case}");
        }
    }

    #[test]
    fn destination_gets_the_issued_certificate_and_never_delays_it() {
        // CON-15, CON-20
        let shared = RevisionCertificate::Secret("missing".into());
        for (certificate, expected) in [(RevisionCertificate::Issued, Some("the chain")), (shared, None)] {
            let mut connection = connection(RevisionCertificate::Issued, SecretContent::Offered);
            let settings = Arc::make_mut(&mut connection.settings);
            settings.own_logs = settings.opamp.clone().map(|opamp| RevisionConnection { certificate, ..opamp });
            let joined = joined(&connection, Some(&issued(None)), TAKES | Capability::ReportsOwnLogs as u64);
            let offer = match (joined, expected) {
                (SettingsOffer::Offered(offer), Some(_)) => offer,
                (SettingsOffer::Partial(offer, why), None) if why.to_string().contains("Secret missing") => offer,
                other => panic!("{other:?}"),
            };
            let offer = ServerToAgent::decode(offer.encoded.clone()).unwrap().connection_settings.unwrap();
            assert_eq!(offer.opamp.unwrap().certificate.unwrap().cert, "the chain");
            assert_eq!(offer.own_logs.map(|logs| logs.certificate.unwrap().cert), expected.map(bytes::Bytes::from));
        }
    }

    #[test]
    fn incomplete_settings_are_withheld_with_a_reason() {
        let asked = |secrets| connection(RevisionCertificate::Issued, secrets);
        let mut token = connection(RevisionCertificate::None, SecretContent::Offered);
        let reference = SourceReference::secret("token", "header");
        let header =
            RevisionHeader { name: "Authorization".into(), value: HeaderValue::Reference(reference), copy: None };
        Arc::make_mut(&mut token.settings).opamp.as_mut().expect("settings").headers = vec![header];
        let missing = "ConnectionSettings edge: key header of Secret token is missing or invalid";
        let plain = "ConnectionSettings edge contains a private key, which cannot be sent because the operator serves \
            agents without TLS";
        for (connection, issued, expected) in [
            (asked(SecretContent::Offered), None, "the certificate is being issued"),
            (asked(SecretContent::Withheld), Some(issued(Some("the key"))), plain),
            (token, None, missing),
        ] {
            let joined = joined(&connection, issued.as_ref(), TAKES);
            assert!(matches!(&joined, SettingsOffer::Withheld(why) if **why == *expected), "{joined:?}");
        }
        let own_key = joined(&asked(SecretContent::Withheld), Some(&issued(None)), TAKES);
        assert!(matches!(own_key, SettingsOffer::Offered(_)), "a certificate is no secret");
    }

    #[test]
    fn agent_without_the_capability_gets_settings_only_on_request() {
        // CON-04, AMB-32
        let connection = |certificate| connection(certificate, SecretContent::Offered);
        assert!(matches!(joined(&connection(RevisionCertificate::None), None, 0), SettingsOffer::Nothing));
        assert!(matches!(joined(&connection(RevisionCertificate::Issued), None, 0), SettingsOffer::Nothing));
        assert!(matches!(
            joined(&connection(RevisionCertificate::Issued), Some(&issued(None)), 0),
            SettingsOffer::Offered(_)
        ));
    }
}
