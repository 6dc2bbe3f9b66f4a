//! The section `server`.

use std::{collections::BTreeMap, path::PathBuf};

use opamp::messages::{Header, Headers, ProxyConnectionSettings, TlsCertificate, TlsConnectionSettings};
use opamp_client::{ServerSettings, SetupError, check_settings};

use super::{
    Fault,
    file::{HeaderValues, ServerSection},
    read_text,
};

pub(super) fn settings(section: ServerSection) -> Result<ServerSettings, Fault> {
    let ServerSection { endpoint, token_file, headers, tls, proxy } = section;
    let certificate = match (pem("cert", tls.cert_file, tls.cert_pem)?, pem("key", tls.key_file, tls.key_pem)?) {
        (Some(cert), Some(key)) => {
            Some(TlsCertificate { cert: cert.into(), private_key: key.into(), ..<_>::default() })
        }
        (None, None) => None,
        (Some(_), None) | (None, Some(_)) => {
            return Err(Fault::new("server.tls", "a client certificate needs both the certificate and its key"));
        }
    };
    let settings = ServerSettings {
        headers: header_list(headers),
        token_file,
        certificate,
        tls: TlsConnectionSettings {
            ca_pem_contents: pem("ca", tls.ca_file, tls.ca_pem)?.unwrap_or_default(),
            include_system_ca_certs_pool: tls.include_system_ca_certs_pool,
            insecure_skip_verify: tls.insecure_skip_verify,
            min_version: tls.min_version.0,
            max_version: tls.max_version.0,
            cipher_suites: tls.cipher_suites,
        },
        server_name: tls.server_name_override,
        proxy: proxy.map(|proxy| ProxyConnectionSettings {
            url: proxy.url,
            connect_headers: Some(Headers { headers: header_list(proxy.headers) }),
        }),
        ..ServerSettings::new(endpoint)
    };
    check_settings(&settings).map_err(|error| Fault::new(key_of(&error), error))?;
    Ok(settings)
}

fn key_of(error: &SetupError) -> &'static str {
    match error {
        SetupError::Settings(_) | SetupError::Endpoint => "server.endpoint",
        SetupError::Proxy => "server.proxy",
        SetupError::Header(_) => "server.headers",
        SetupError::Token(..) => "server.token_file",
        SetupError::Tls(_) => "server.tls",
    }
}

/// Returns the content of `NAME_file`, or `NAME_pem`.
fn pem(name: &str, file: Option<PathBuf>, text: Option<String>) -> Result<Option<String>, Fault> {
    let key = format!("server.tls.{name}_file");
    match (file, text) {
        (Some(_), Some(_)) => Err(Fault::new(&key, format!("set either this key or {name}_pem"))),
        (Some(file), None) => read_text(&key, &file).map(Some),
        (None, text) => Ok(text),
    }
}

fn header_list(headers: BTreeMap<String, HeaderValues>) -> Vec<Header> {
    let mut list = Vec::new();
    for (key, values) in headers {
        let values = match values {
            HeaderValues::One(value) => vec![value],
            HeaderValues::Many(values) => values,
        };
        list.extend(values.into_iter().map(|value| Header { key: key.clone(), value: value.0 }));
    }
    list
}
