//! The files that a revision offers to an agent.

use std::iter;

use opamp::{
    memory::{MemoryBudget, decoded_json_bytes},
    reports::AttributeMap,
    shares::ShareKey,
};
use sha2::{Digest, Sha256};

use super::*;
use crate::revisions::revision::{ContentOrigin, RevisionValue};

fn file(name: &str, body: &str) -> RevisionFile {
    RevisionFile {
        name: name.into(),
        content_type: "text/yaml".into(),
        role: String::new(),
        origin: ContentOrigin::Inline,
        body: body.to_owned().into(),
    }
}

fn entry(name: &str, selects: &str, files: Vec<RevisionFile>) -> RevisionEntry {
    let selector = (!selects.is_empty()).then(|| AttributeSelector {
        match_attributes: BTreeMap::from([("os.type".into(), selects.into())]),
        ..AttributeSelector::default()
    });
    RevisionEntry {
        name: name.into(),
        selector,
        template: TemplateMode::Disabled,
        format: ConfigFormat::Opaque,
        files,
        ..RevisionEntry::default()
    }
}

fn jinja(name: &str, body: &str) -> RevisionEntry {
    RevisionEntry {
        template: TemplateMode::Jinja,
        format: ConfigFormat::OpenTelemetryCollector,
        ..entry(name, "", vec![file("collector.yaml", body)])
    }
}

fn loaded(entries: Vec<RevisionEntry>) -> LoadedRevision {
    let revision = Revision { entries, ..Revision::default() };
    LoadedRevision::new(revision.hash(), revision)
}

fn attributes(os: &str, host: &str) -> Attributes {
    Attributes {
        identifying: AttributeMap::default(),
        non_identifying: AttributeMap::from_iter([("os.type".into(), os.into()), ("host.name".into(), host.into())]),
    }
}

fn offer(revision: &LoadedRevision, os: &str, host: &str) -> OfferResult {
    let uid = InstanceUid::from_wire(&[1; 16]).unwrap();
    revision.files(&uid, &attributes(os, host), SecretContent::Offered, &MemoryAccount::unlimited()).offer.clone()
}

fn files(offer: &EncodedOffer) -> Vec<(String, String)> {
    let message = ServerToAgent::decode(offer.encoded.clone()).unwrap();
    let remote_config = message.remote_config.unwrap();
    assert_eq!(&remote_config.config_hash[..], offer.hash.as_bytes());
    let map = remote_config.config.unwrap().config_map;
    map.into_iter().map(|(name, file)| (name, String::from_utf8(file.body.to_vec()).unwrap())).collect()
}

#[test]
fn offer_contains_the_role_and_its_hash_covers_it() {
    let hashes = ["", "main", "rules"].map(|role| {
        let revision = loaded(vec![entry("a", "", vec![RevisionFile { role: role.into(), ..file("a", "b") }])]);
        let offer = revision.offer(&InstanceUid::generate(), &Attributes::default(), SecretContent::Offered);
        let config = ServerToAgent::decode(&*offer.unwrap().unwrap().encoded).unwrap().remote_config.unwrap();
        assert_eq!(config.config.unwrap().config_map["a"].role, role);
        config.config_hash
    });
    assert!(hashes[0] != hashes[1] && hashes[1] != hashes[2]);
}

#[test]
fn templates_of_one_agent_cannot_produce_more_than_one_mib() {
    let files = (0..2).map(|name| file(&name.to_string(), &"x".repeat(600_000))).collect();
    let revision = loaded(vec![RevisionEntry { template: TemplateMode::Jinja, ..entry("a", "", files) }]);
    let error = revision.offer(&InstanceUid::generate(), &Attributes::default(), SecretContent::Offered).unwrap_err();
    assert!(error.to_string().ends_with("it renders to more than 1048576 bytes"), "{error}");
}

#[test]
fn offers_above_the_share_of_a_client_are_refused_until_others_are_dropped() {
    let revision = loaded(vec![jinja("a", &format!("# {{{{ agent.uid }}}} {}", "x".repeat(100_000)))]);
    // The share is 646 kB.
    let account = MemoryBudget::new(800_000).account(ShareKey::default());
    let files = || revision.files(&InstanceUid::generate(), &Attributes::default(), SecretContent::Offered, &account);
    let mut kept: Vec<_> = iter::repeat_with(files).take(6).collect();
    assert!(kept.iter().all(|files| files.offer.is_ok()));
    assert_eq!(files().offer.as_ref().err(), Some(&OfferError::OverBudget(OverBudget)));
    kept.pop();
    assert!(files().offer.is_ok());
}

#[test]
fn loaded_revision_pays_for_at_least_the_memory_that_it_keeps() {
    let secret = |body: String| RevisionFile { origin: ContentOrigin::Secret, ..file("a", &body) };
    let lines: Vec<_> = (0..5_000).map(|number| format!("Token/{number:05}\n")).collect();
    for (case, entry) in [
        ("text", entry("a", "", vec![file("a", &"x".repeat(500_000))])),
        ("tags", jinja("a", &"{{ agent.uid | trim }}".repeat(2_000))),
        ("secrets", entry("a", "", vec![secret(lines.concat())])),
    ] {
        let canonical = Revision { entries: vec![entry], ..Revision::default() }.canonical();
        let budget = MemoryBudget::unlimited();
        let reservation = budget.account(ShareKey::default()).reserve(decoded_json_bytes(&canonical)).unwrap();
        let load =
            || LoadedRevision::load(RevisionHash::of(&[]), Revision::from_canonical(&canonical).unwrap(), reservation);
        let (_revision, kept) = input_cost::kept_memory(load);
        assert!((kept..4 * kept).contains(&budget.used()), "{case}: keeps {kept} bytes, pays for {}", budget.used());
    }
}

#[test]
fn agent_gets_the_files_of_all_entries_that_select_it() {
    let revision = loaded(vec![
        entry("base", "", vec![file("b", "base")]),
        entry("linux", "linux", vec![file("a", "linux"), file("c", "more")]),
        entry("windows", "windows", vec![file("a", "windows")]),
    ]);
    for (os, expected) in [
        ("linux", vec![("a", "linux"), ("b", "base"), ("c", "more")]),
        ("windows", vec![("a", "windows"), ("b", "base")]),
        ("darwin", vec![("b", "base")]),
    ] {
        let expected: Vec<_> = expected.into_iter().map(|(n, b)| (n.to_owned(), b.to_owned())).collect();
        assert_eq!(files(&offer(&revision, os, "").unwrap().unwrap()), expected, "{os}");
    }
}

#[test]
fn revision_without_matching_files_creates_no_offer() {
    let revision = loaded(vec![entry("linux", "linux", vec![file("a", "")])]);
    assert!(offer(&revision, "windows", "").unwrap().is_none());
    assert!(offer(&loaded(vec![]), "windows", "").unwrap().is_none());
}

#[test]
fn encoded_offer_contains_only_the_remote_config_field() {
    let revision = loaded(vec![entry("base", "", vec![file("", "body")])]);
    let encoded = offer(&revision, "linux", "").unwrap().unwrap().encoded.clone();
    assert_eq!(encoded[0], 3 << 3 | 2, "field 3, length-delimited");
    assert_eq!(usize::from(encoded[1]), encoded.len() - 2);
}

#[test]
fn config_hash_covers_lengths_names_content_types_and_bodies() {
    let mut expected = Sha256::new();
    for part in ["a.yaml", "text/yaml", "x: 1"] {
        expected.update((part.len() as u64).to_be_bytes());
        expected.update(part);
    }
    let revision = loaded(vec![entry("base", "", vec![file("a.yaml", "x: 1")])]);
    let expected = OfferHash::from_digest(expected.finalize().into());
    assert_eq!(offer(&revision, "linux", "").unwrap().unwrap().hash, expected);
}

#[test]
fn agents_with_the_same_files_share_one_encoded_offer() {
    let revision = loaded(vec![entry("base", "", vec![file("a", "1")]), entry("w", "windows", vec![file("b", "2")])]);
    let first = offer(&revision, "linux", "one").unwrap().unwrap();
    assert!(Arc::ptr_eq(&first, &offer(&revision, "darwin", "two").unwrap().unwrap()));
    assert_ne!(first.hash, offer(&revision, "windows", "one").unwrap().unwrap().hash);
}

#[test]
fn change_for_other_agents_keeps_the_encoded_offer() {
    let with =
        |body| loaded(vec![entry("l", "linux", vec![file("a", "1")]), entry("w", "windows", vec![file("a", body)])]);
    let (before, after) = (with("2"), with("3"));
    assert_ne!(before.hash(), after.hash());
    let wire = |revision, os| offer(revision, os, "").unwrap().unwrap();
    assert_eq!(wire(&before, "linux").encoded, wire(&after, "linux").encoded);
    assert_ne!(wire(&before, "windows").hash, wire(&after, "windows").hash);
}

#[test]
fn renders_templates_per_agent_and_caches_the_offer() {
    let revision = loaded(vec![jinja("base", "host: {{ agent.attributes['host.name'] }}")]);
    let one = offer(&revision, "linux", "one").unwrap().unwrap();
    assert_eq!(files(&one)[0].1, "host: one");
    assert_eq!(files(&offer(&revision, "linux", "two").unwrap().unwrap())[0].1, "host: two");
    assert!(Arc::ptr_eq(&one, &offer(&revision, "linux", "one").unwrap().unwrap()));
}

#[test]
fn agents_with_equal_rendered_templates_share_one_offer() {
    let revision = loaded(vec![jinja("base", "os: {{ agent.attributes['os.type'] }}")]);
    let one = offer(&revision, "linux", "one").unwrap().unwrap();
    assert!(Arc::ptr_eq(&one, &offer(&revision, "linux", "two").unwrap().unwrap()));
    assert_ne!(one.hash, offer(&revision, "windows", "one").unwrap().unwrap().hash);
}

#[test]
fn template_error_names_the_remote_config_file_and_line() {
    for (case, body, expected) in [
        (
            "undefined",
            "a: 1\nb: {{ agent.attributes['gpu'] }}",
            "RemoteConfig base, file \"collector.yaml\": line 2: undefined value",
        ),
        (
            "no YAML for this agent",
            "a: 1\nb: {{ agent.attributes['host.name'] }}",
            "RemoteConfig base, file \"collector.yaml\" as rendered for this agent: line 2, column ",
        ),
        ("does not compile", "{{", "RemoteConfig base, file \"collector.yaml\": line 1: syntax error"),
    ] {
        let revision = loaded(vec![jinja("base", body)]);
        let message = offer(&revision, "linux", "[").unwrap_err().to_string();
        assert!(message.starts_with(expected), "{case}: {message}");
    }
}

#[test]
fn withholds_secret_files_without_tls_and_never_quotes_them() {
    let secret = RevisionFile { origin: ContentOrigin::Secret, ..file("token", "canary: {{ agent.canary }}: [") };
    let plain = loaded(vec![entry("l", "linux", vec![secret.clone()])]);
    let uid = InstanceUid::generate();
    let offer_to = |os| plain.offer(&uid, &attributes(os, ""), SecretContent::Withheld);
    assert_eq!(offer_to("linux").unwrap_err(), OfferError::SecretsNeedTls(r#"file "token""#.into()));
    assert!(offer_to("windows").unwrap().is_none(), "has no file from a Secret");
    let templated = RevisionEntry { files: vec![secret], ..jinja("base", "") };
    let error = offer(&loaded(vec![templated]), "linux", "").unwrap_err();
    assert!(!format!("{error} {error:?}").contains("canary"), "{error}");
}

#[test]
fn templates_use_secret_values_but_errors_never_quote_them() {
    let with_value = |body: &str, origin, text: &str| {
        let value = RevisionValue { origin, text: text.into(), secret: None };
        loaded(vec![RevisionEntry { values: [("token".into(), value)].into(), ..jinja("base", body) }])
    };
    let header = "Authorization: \"Bearer {{ values.token }}\"";
    let offered = offer(&with_value(header, ContentOrigin::Secret, "canary"), "linux", "").unwrap().unwrap();
    assert_eq!(files(&offered)[0].1, "Authorization: \"Bearer canary\"");
    for body in [
        "a: {{ values.token }}: [",
        "{{ values.token }}: 1\n{{ values.token }}: 2",
        "{{ 1 + values.token }}",
        "{{ values[values.token] }}",
    ] {
        let error = offer(&with_value(body, ContentOrigin::Secret, "canary"), "linux", "").unwrap_err();
        assert!(!format!("{error} {error:?}").contains("canary"), "{body}: {error}");
    }
    let error = offer(&with_value("{{ agent.attributes['gpu'] }}", ContentOrigin::Secret, "canary"), "linux", "");
    let error = error.unwrap_err().to_string();
    assert!(error.contains("agent.attributes['gpu']"), "what is undefined is named: {error}");
    let duplicate = with_value("{{ values.token }}: 1\n{{ values.token }}: 2", ContentOrigin::ConfigMap, "public");
    assert!(offer(&duplicate, "linux", "").unwrap_err().to_string().contains("public"));
}

#[test]
fn withholds_template_values_from_secrets_without_tls() {
    let value = RevisionValue { origin: ContentOrigin::Secret, text: "canary".into(), secret: None };
    let entry = RevisionEntry { values: [("token".into(), value)].into(), ..jinja("base", "a: 1") };
    let offered = loaded(vec![entry]).offer(&InstanceUid::generate(), &attributes("", ""), SecretContent::Withheld);
    let message = "the value \"token\" comes from a Secret, but agents connect without TLS";
    assert_eq!(offered.unwrap_err().to_string(), message);
}

#[test]
fn offer_preserves_file_bodies_and_content_types() {
    // CFG-14
    let long = "x".repeat(500_000);
    for body in [&b"\0\xff\xfe\r\n"[..], b"", long.as_bytes()] {
        let opaque = RevisionFile { body: Bytes::copy_from_slice(body), content_type: String::new(), ..file("", "") };
        let written = Revision { entries: vec![entry("base", "", vec![opaque])], ..Revision::default() };
        let read = Revision::from_canonical(&written.canonical()).unwrap();
        let offered = offer(&LoadedRevision::new(read.hash(), read), "linux", "").unwrap().unwrap();
        let message = ServerToAgent::decode(offered.encoded.clone()).unwrap();
        let map = message.remote_config.unwrap().config.unwrap().config_map;
        assert_eq!((map.len(), &map[""].body[..], map[""].content_type.as_str()), (1, body, ""));
    }
}

#[test]
fn duplicate_file_names_cause_an_offer_error() {
    for (case, first, second) in [("same name", "a", "a"), ("no name beside another", "", "a")] {
        let revision =
            loaded(vec![entry("x", "", vec![file(first, "1")]), entry("y", "linux", vec![file(second, "2")])]);
        assert!(matches!(offer(&revision, "linux", ""), Err(OfferError::FileNameClash(_))), "{case}");
        assert!(offer(&revision, "windows", "").unwrap().is_some(), "{case}");
    }
}
