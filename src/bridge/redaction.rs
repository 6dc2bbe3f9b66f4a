//! Removes secrets from the texts that an agent reports, before its session keeps them.
//!
//! A mark in the status tells its reader that a text is a secret. So the bridge searches only for the secrets of fleets
//! whose files this client could get anyway. Otherwise a tenant could test guesses at the Secrets of another.

use std::sync::Arc;

use opamp::{messages::AgentToServer, reports::for_each_text, text::truncate};
use opamp_operator_core::{
    agent_summary::Acceptance,
    fleets::FleetEntry,
    revisions::{
        credentials::Credentials,
        secret_redactor::{MAX_PATTERN_BYTES, SecretRedactor, redact},
    },
};
use opamp_server::work::without_stalling;

use super::{authorize::acceptance, inputs::AgentInputs};
use crate::authentication::principal::Principal;

/// Only this many bytes at each end of a text are searched and kept. The status shows at most 500 of them.
const END_BYTES: usize = 4 << 10;

/// Maximum size of the searched texts of one message in bytes. The status shows about 10 kB of a usual agent.
const MESSAGE_BYTES: usize = 64 << 10;

/// Replaces the texts above [`MESSAGE_BYTES`], because they were not searched.
const OMITTED: &str = "[omitted]";

/// The secrets that an agent may know.
pub struct KnownSecrets {
    fleets: Vec<Arc<FleetEntry>>,
    /// Those of the agent's last fleet, which may be gone.
    last_fleet: Option<Arc<Credentials>>,
    /// The private keys that the operator has generated for the agent.
    keys: SecretRedactor,
}

impl KnownSecrets {
    /// Returns the secrets for an agent of this client.
    pub fn new(principal: &Principal, last_fleet: Option<Arc<Credentials>>, inputs: &AgentInputs<'_>) -> Self {
        let fleets: Vec<_> = inputs.fleets.iter().filter(|fleet| may_read(principal, fleet, inputs)).cloned().collect();
        let keys = inputs
            .certificates
            .iter()
            .filter(|certificate| fleets.iter().any(|fleet| fleet.namespace == certificate.key.namespace))
            .filter_map(|certificate| certificate.private_key.as_ref());
        let keys = SecretRedactor::of_texts(keys.map(|key| key.expose().as_bytes()));
        Self { fleets, last_fleet, keys }
    }

    /// Returns the redactors that know at least one secret.
    pub fn redactors(&self) -> Vec<&SecretRedactor> {
        let mut redactors: Vec<_> = self.fleets.iter().flat_map(|fleet| fleet.redactors()).collect();
        if let Some(credentials) = &self.last_fleet
            && !credentials.redactor().is_empty()
        {
            redactors.push(credentials.redactor());
        }
        if !self.keys.is_empty() {
            redactors.push(&self.keys);
        }
        redactors
    }
}

/// Returns whether the client could get the secrets of this fleet anyway.
fn may_read(principal: &Principal, fleet: &FleetEntry, inputs: &AgentInputs<'_>) -> bool {
    if !fleet.admits(principal.into(), inputs.fleets.policy()) {
        return false;
    }
    // The credential belongs to the tenant that owns the secrets.
    if principal.identity.namespace() == Some(&fleet.namespace) {
        return true;
    }
    acceptance(fleet, &inputs.objects) == Acceptance::Admitted
}

/// Returns a redactor for the client's enrollment token if the message quotes it. The operator keeps only the digest of
/// a token, so it must test each word.
pub fn quoted_token(message: &mut AgentToServer, principal: &Principal) -> SecretRedactor {
    let mut token = None;
    let mut remaining = MESSAGE_BYTES;
    for_each_text(message, |text| {
        let Some(rest) = remaining.checked_sub(searched_length(text)) else { return };
        remaining = rest;
        let ends = if text.len() <= 2 * END_BYTES {
            [text, ""]
        } else {
            [truncate(text, END_BYTES), last_bytes(text, END_BYTES)]
        };
        let mut words = ends.into_iter().flat_map(words_of);
        if let Some(word) = words.find(|word| principal.has_token(word)) {
            token = Some(word.to_owned());
        }
    });
    SecretRedactor::of_patterns(token.as_deref().into_iter())
}

/// Splits a text in two ways: at everything that RFC 6750 (section 2.1) excludes from a token, and only at spaces,
/// quotes and brackets, because the operator also accepts tokens with other signs.
fn words_of(text: &str) -> impl Iterator<Item = &str> {
    let strictly = |character: char| !character.is_ascii_alphanumeric() && !"-._~+/=".contains(character);
    let loosely = |character: char| !character.is_ascii_graphic() || r#""'[]"#.contains(character);
    text.split(strictly).chain(text.split(loosely))
}

/// Redacts all status texts and errors of a message. The work does not grow with the size of the texts.
pub fn redact_message(message: &mut AgentToServer, secrets: &[&SecretRedactor]) {
    if secrets.is_empty() {
        return;
    }
    let searched = searched_bytes(message);
    let mut remaining = MESSAGE_BYTES;
    let redact_text = |text: &mut String| match remaining.checked_sub(searched_length(text)) {
        Some(rest) => {
            remaining = rest;
            *text = redact_ends(text, secrets);
        }
        None => *text = OMITTED.into(),
    };
    without_stalling(searched * secrets.len(), || for_each_text(message, redact_text));
}

/// Returns the size of the texts that [`redact_message`] searches, in bytes.
pub fn searched_bytes(message: &mut AgentToServer) -> usize {
    let mut bytes = 0;
    for_each_text(message, |text| bytes += searched_length(text));
    bytes.min(MESSAGE_BYTES)
}

/// Returns how many bytes of a text are searched.
fn searched_length(text: &str) -> usize {
    text.len().min(2 * END_BYTES)
}

/// Redacts a text. Of a long one, returns only the ends.
fn redact_ends(text: &str, secrets: &[&SecretRedactor]) -> String {
    if text.len() <= 2 * END_BYTES {
        return redact(secrets, text).into_owned();
    }
    let start = redact(secrets, truncate(text, END_BYTES));
    let end = redact(secrets, last_bytes(text, END_BYTES));
    // A cut may go through a secret, which is then not found. So the bytes next to both cuts go, too.
    let start = truncate(&start, start.len().saturating_sub(MAX_PATTERN_BYTES));
    let end = last_bytes(&end, end.len().saturating_sub(MAX_PATTERN_BYTES));
    format!("{start}…{end}")
}

/// Returns the end of a text, at most `limit` bytes long.
fn last_bytes(text: &str, limit: usize) -> &str {
    (text.len().saturating_sub(limit)..=text.len()).find_map(|start| text.get(start..)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use opamp::messages::ComponentHealth;
    use proptest::prelude::*;

    use super::*;
    use crate::authentication::{authorization_header::PresentedCredential, principal::Proof};

    fn unhealthy(last_error: String) -> ComponentHealth {
        ComponentHealth { last_error, ..ComponentHealth::default() }
    }

    #[test]
    fn token_of_the_client_is_found_in_its_error() {
        for (token, before, after) in [
            ("0123456789-abcdef=", "headers [Bearer ", "] for 0123456789-abcdeg="),
            ("0123456789-abcdef=", "token:", ", refused"),
            ("Pa$s:0123456789!@#", "headers [Bearer ", "]"),
        ] {
            let digest = PresentedCredential::Token(token).digest();
            let principal =
                Principal { proof: Proof::Secret { namespace: "shop".into(), digest }, ..Principal::anonymous() };
            let error = format!("{before}{token}{after}");
            let mut message = AgentToServer { health: Some(unhealthy(error.clone())), ..AgentToServer::default() };
            let redactor = quoted_token(&mut message, &principal);
            assert_eq!(redactor.redact(&error), format!("{before}[redacted]{after}"));
        }
    }

    #[test]
    fn work_does_not_grow_with_the_texts_of_a_message() {
        // Each position of the text matches the start of every pattern.
        let patterns: Vec<String> = (6..MAX_PATTERN_BYTES).map(|length| "a".repeat(length) + "A").collect();
        let redactor = SecretRedactor::of_patterns(patterns.iter().map(String::as_str));
        let component_health_map = (0..1_000).map(|name| (name.to_string(), unhealthy("a".repeat(4_000)))).collect();
        let health = ComponentHealth { component_health_map, ..unhealthy("a".repeat(4_000_000)) };
        let mut message = AgentToServer { health: Some(health), ..AgentToServer::default() };
        input_cost::REDACTION.check(MESSAGE_BYTES, || redact_message(&mut message, &[&redactor]));
        let components = message.health.unwrap().component_health_map;
        assert_eq!((components["0"].last_error.len(), &*components["999"].last_error), (4_000, OMITTED));
    }

    proptest! {
        #[test]
        fn no_part_of_a_secret_survives_the_cut_of_a_long_text(secret in "[A-Z]{6,900}", before in 0_usize..9_000, after in 0_usize..9_000) {
            let redactor = SecretRedactor::of_patterns([&*secret].into_iter());
            let text = format!("{}{}{}", "é".repeat(before / 2), secret.repeat(3), "b".repeat(after));
            let redacted = redact_ends(&text, &[&redactor]);
            prop_assert!(!redacted.contains(|letter: char| letter.is_ascii_uppercase()), "{redacted}");
        }
    }
}
