//! Adds offered destinations to a collector's configuration: those of its own telemetry, and those of its exporters.

use std::{collections::BTreeMap, path::Path};

use bytes::Bytes;
use opamp::messages::{
    ConnectionSettingsOffers, Headers, OtherConnectionSettings, TelemetryConnectionSettings, TlsCertificate,
};
use serde_json::{Map, Value, json};

use super::{ShapeError, list_at, map_at, readers::AddedReaders, references::escape};
use crate::yaml;

/// How long one export of own telemetry may take, in milliseconds. A collector that stops waits for its last export,
/// and its pipelines have stopped by then.
const EXPORT_TIMEOUT: u32 = 3_000;

/// Why a destination cannot be used.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum DestinationError {
    #[error("the collector cannot use {setting} for its own {signal}; remove it from the settings")]
    Unsupported { signal: &'static str, setting: &'static str },
    #[error("the collector cannot send headers to the proxy of an exporter; remove them from the settings")]
    ProxyHeaders,
    #[error(transparent)]
    Shape(#[from] ShapeError),
}

/// Files that lie beside the configuration, because the collector takes only their paths.
pub struct SideFiles<'a> {
    pub directory: &'a Path,
    pub files: &'a mut BTreeMap<String, Bytes>,
}

impl SideFiles<'_> {
    fn add(&mut self, name: String, content: Bytes) -> Value {
        let path = escape(&self.directory.join(&name).to_string_lossy());
        self.files.insert(name, content);
        path.into()
    }
}

/// Adds a reader or a processor for each signal that has a destination. Those of the configuration stay.
pub fn add_own_telemetry(
    config: &mut Value,
    offer: &ConnectionSettingsOffers,
    readers: AddedReaders,
    identity: &BTreeMap<String, String>,
    side_files: &mut SideFiles<'_>,
) -> Result<(), DestinationError> {
    if let Some(settings) = &offer.own_metrics {
        let exporter = own_exporter("metrics", settings, side_files)?;
        let reader = json!({"periodic": {"timeout": EXPORT_TIMEOUT, "exporter": exporter}});
        readers.add(config, reader)?;
    }
    for (signal, settings) in [("traces", &offer.own_traces), ("logs", &offer.own_logs)] {
        let Some(settings) = settings else { continue };
        let exporter = own_exporter(signal, settings, side_files)?;
        let processor = json!({"batch": {"export_timeout": EXPORT_TIMEOUT, "exporter": exporter}});
        list_at(config, &format!("service.telemetry.{signal}.processors"), Vec::new())?.push(processor);
    }
    if offer.own_metrics.is_some() || offer.own_traces.is_some() || offer.own_logs.is_some() {
        add_identity(config, identity)?;
    }
    Ok(())
}

fn own_exporter(
    signal: &'static str,
    settings: &TelemetryConnectionSettings,
    side_files: &mut SideFiles<'_>,
) -> Result<Value, DestinationError> {
    let tls = settings.tls.clone().unwrap_or_default();
    let has_own_authorities = !tls.ca_pem_contents.is_empty();
    for (setting, is_set) in [
        ("a proxy", settings.proxy.is_some()),
        ("insecureSkipVerify", tls.insecure_skip_verify),
        ("the system's CAs together with other CAs", has_own_authorities && tls.include_system_ca_certs_pool),
        // These are the collector's own limits.
        ("a lowest version of TLS above 1.2", tls.min_version.ends_with("1.3")),
        ("a highest version of TLS below 1.3", !tls.max_version.is_empty() && !tls.max_version.ends_with("1.3")),
        ("a list of cipher suites", !tls.cipher_suites.is_empty()),
    ] {
        if is_set {
            return Err(DestinationError::Unsupported { signal, setting });
        }
    }
    let headers = header_map(settings.headers.as_ref());
    let headers: Vec<_> =
        headers.into_iter().map(|(name, value)| json!({"name": escape(&name), "value": value})).collect();
    let mut otlp = json!({
        "protocol": "http/protobuf",
        "endpoint": escape(&settings.destination_endpoint),
        "timeout": EXPORT_TIMEOUT,
        "headers": headers,
    });
    if has_own_authorities {
        otlp["certificate"] = side_files.add(format!("own-{signal}-ca.crt"), tls.ca_pem_contents.into());
    }
    if let Some(TlsCertificate { cert, private_key, .. }) = settings.certificate.clone() {
        otlp["client_certificate"] = side_files.add(format!("own-{signal}.crt"), cert);
        otlp["client_key"] = side_files.add(format!("own-{signal}.key"), private_key);
    }
    Ok(json!({"otlp": otlp}))
}

/// The collector sends one value for each name, so the values of a repeated header are joined (RFC 9110, section 5.3).
fn header_map(headers: Option<&Headers>) -> BTreeMap<String, String> {
    let mut map = BTreeMap::<String, String>::new();
    for header in headers.iter().flat_map(|headers| &headers.headers) {
        let value = escape(&header.value);
        map.entry(header.key.clone())
            .and_modify(|joined| joined.extend([", ", &value]))
            .or_insert_with(|| value.clone());
    }
    map
}

/// Lets a backend find the agent that the telemetry comes from (TEL-03).
fn add_identity(config: &mut Value, identity: &BTreeMap<String, String>) -> Result<(), ShapeError> {
    let resource = map_at(config, "service.telemetry.resource")?;
    // Newer collectors have a list, and refuse both forms together.
    if let Some(Value::Array(attributes)) = resource.get_mut("attributes") {
        attributes.retain(|attribute| attribute["name"].as_str().is_none_or(|name| !identity.contains_key(name)));
        attributes.extend(identity.iter().map(|(name, value)| json!({"name": name, "value": escape(value)})));
        return Ok(());
    }
    resource.extend(identity.iter().map(|(name, value)| (name.clone(), escape(value).into())));
    Ok(())
}

/// Returns what an other connection sets in its exporter. Unset fields change nothing (CON-21).
pub fn exporter_settings(settings: &OtherConnectionSettings) -> Result<Value, DestinationError> {
    let mut exporter = Map::new();
    for (key, text) in &settings.other_settings {
        // The collector does not take a text where it needs a number or a switch.
        let typed = serde_json::from_str::<Value>(text).ok().filter(|value| value.is_number() || value.is_boolean());
        exporter.insert(key.clone(), typed.unwrap_or_else(|| escape(text).into()));
    }
    if !settings.destination_endpoint.is_empty() {
        exporter.insert("endpoint".into(), escape(&settings.destination_endpoint).into());
    }
    if settings.headers.is_some() {
        exporter.insert("headers".into(), json!(header_map(settings.headers.as_ref())));
    }
    if let Some(proxy) = &settings.proxy {
        if !header_map(proxy.connect_headers.as_ref()).is_empty() {
            return Err(DestinationError::ProxyHeaders);
        }
        let scheme = if proxy.url.contains("://") { "" } else { "http://" };
        exporter.insert("proxy_url".into(), escape(&format!("{scheme}{}", proxy.url)).into());
    }
    let tls = exporter_tls(settings);
    if !tls.is_empty() {
        exporter.insert("tls".into(), tls.into());
    }
    Ok(exporter.into())
}

/// Each part also clears its file, because the collector refuses a file together with PEM.
fn exporter_tls(settings: &OtherConnectionSettings) -> Map<String, Value> {
    let pem = |bytes: &[u8]| escape(&String::from_utf8_lossy(bytes));
    let mut tls = json!({});
    if let Some(offered) = &settings.tls {
        tls = json!({
            "insecure": false,
            "ca_file": "",
            "ca_pem": pem(offered.ca_pem_contents.as_bytes()),
            "include_system_ca_certs_pool": offered.include_system_ca_certs_pool,
            "insecure_skip_verify": offered.insecure_skip_verify,
            "min_version": escape(offered.min_version.trim_start_matches("TLSv")),
            "max_version": escape(offered.max_version.trim_start_matches("TLSv")),
            "cipher_suites": offered.cipher_suites.iter().map(|suite| escape(suite)).collect::<Vec<_>>(),
        });
    }
    if let Some(TlsCertificate { cert, private_key, .. }) = &settings.certificate {
        let identity = json!({"cert_file": "", "cert_pem": pem(cert), "key_file": "", "key_pem": pem(private_key)});
        yaml::merge(&mut tls, identity);
    }
    tls.as_object().cloned().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use opamp::messages::{Header, ProxyConnectionSettings, TlsConnectionSettings};

    use super::*;

    fn add(config: &mut Value, settings: TelemetryConnectionSettings) -> Result<Vec<String>, DestinationError> {
        let offer = ConnectionSettingsOffers { own_metrics: Some(settings), ..<_>::default() };
        let identity = [("service.instance.id".into(), "uid".into())].into();
        let mut files = BTreeMap::new();
        add_own_telemetry(
            config,
            &offer,
            AddedReaders { keeps_default: true, serves_counters: false },
            &identity,
            &mut SideFiles { directory: Path::new("/d"), files: &mut files },
        )?;
        Ok(files.into_keys().collect())
    }

    fn headers(values: &[&str]) -> Headers {
        Headers { headers: values.iter().map(|value| Header { key: "Key".into(), value: (*value).into() }).collect() }
    }

    #[test]
    fn own_metrics_join_the_readers_of_the_user_or_the_default_one() {
        let users = json!({"pull": {"exporter": {"prometheus": {"port": 9999}}}});
        for (readers, port) in [(json!([users]), 9999), (Value::Null, 8888)] {
            let mut config = json!({"service": {"telemetry": {"metrics": {"readers": readers}}}});
            add(&mut config, TelemetryConnectionSettings::default()).unwrap();
            let telemetry = &config["service"]["telemetry"];
            assert_eq!(telemetry["metrics"]["readers"][0]["pull"]["exporter"]["prometheus"]["port"], port);
            assert!(telemetry["metrics"]["readers"][1]["periodic"].is_object());
            assert_eq!(telemetry["resource"], json!({"service.instance.id": "uid"}));
        }
    }

    #[test]
    fn own_metrics_are_the_only_reader_if_the_configuration_wants_none() {
        let mut config = json!({"service": {"telemetry": {"metrics": {"level": "none"}}}});
        add(&mut config, TelemetryConnectionSettings::default()).unwrap();
        let metrics = &config["service"]["telemetry"]["metrics"];
        assert!(metrics["level"].is_null() && metrics["readers"][0]["periodic"].is_object(), "{metrics}");
    }

    #[test]
    fn own_metrics_get_their_headers_unchanged_and_their_tls_files() {
        let settings = TelemetryConnectionSettings {
            headers: Some(headers(&["a\"${file:/x}", "b"])),
            tls: Some(TlsConnectionSettings { ca_pem_contents: "ca".into(), ..<_>::default() }),
            certificate: Some(TlsCertificate::default()),
            ..<_>::default()
        };
        let mut config = Value::Null;
        assert_eq!(add(&mut config, settings).unwrap(), ["own-metrics-ca.crt", "own-metrics.crt", "own-metrics.key"]);
        let otlp = &config["service"]["telemetry"]["metrics"]["readers"][1]["periodic"]["exporter"]["otlp"];
        assert_eq!(otlp["headers"], json!([{"name": "Key", "value": "a\"$${file:/x}, b"}]));
        assert_eq!(otlp["client_key"], "/d/own-metrics.key");
    }

    #[test]
    fn setting_without_effect_is_refused() {
        let settings =
            TelemetryConnectionSettings { proxy: Some(ProxyConnectionSettings::default()), ..<_>::default() };
        let refusal = DestinationError::Unsupported { signal: "metrics", setting: "a proxy" };
        assert_eq!(add(&mut Value::Null, settings), Err(refusal));
    }

    #[test]
    fn other_connection_sets_only_what_it_has() {
        let settings = OtherConnectionSettings {
            headers: Some(headers(&["$"])),
            other_settings: [("compression".into(), "none".into()), ("read_buffer_size".into(), "5".into())].into(),
            ..<_>::default()
        };
        let expected = json!({"headers": {"Key": "$$"}, "compression": "none", "read_buffer_size": 5});
        assert_eq!(exporter_settings(&settings), Ok(expected));
    }
}
