//! Serves the port for the other replicas.

use std::{env, net::SocketAddr};

use anyhow::Context as _;
use axum::Router;
use tokio::net::TcpListener;

use super::{http_server::HttpServer, settings::OperatorSettings};
use crate::replicas::certificate::ReplicaCertificate;

/// Maximum number of open connections. A replica needs one for its facts, and one for each viewer of the page and each
/// custom message that it passes on at the moment.
const CONNECTIONS: usize = 256;

/// Serves these routes until the process ends. Returns the address at which the other replicas reach them.
pub(super) async fn start(
    settings: &OperatorSettings,
    certificate: &ReplicaCertificate,
    router: Router,
) -> anyhow::Result<SocketAddr> {
    let listen = settings.arguments.replica_listen;
    let listener = TcpListener::bind(listen).await.with_context(|| format!("cannot listen on {listen}"))?;
    let mut address = settings.arguments.replica_address.unwrap_or(listener.local_addr()?);
    if address.ip().is_unspecified() {
        let own = env::var("POD_IP").ok().and_then(|own| own.parse().ok());
        address.set_ip(own.context("set POD_IP or --replica-address to an address that other replicas can reach")?);
    }
    tokio::spawn(
        HttpServer { router, tls: Some(certificate.listener()?), max_connections: CONNECTIONS }.serve(listener),
    );
    Ok(address)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use axum::routing::get;
    use bytes::Bytes;
    use http::Request;
    use rustls::{ClientConfig, RootCertStore, crypto::aws_lc_rs};
    use rustls_pki_types::ServerName;
    use tokio::{
        io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
        net::TcpStream,
    };
    use tokio_rustls::TlsConnector;

    use super::*;
    use crate::replicas::client::ReplicaClient;

    async fn serve(certificate: &ReplicaCertificate) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let router = Router::new().route("/", get("secret"));
        tokio::spawn(
            HttpServer { router, tls: Some(certificate.listener().unwrap()), max_connections: 9 }.serve(listener),
        );
        address
    }

    async fn is_served(mut stream: impl AsyncRead + AsyncWrite + Unpin) -> bool {
        let mut response = Vec::new();
        // A refusal can end either of them.
        let _ = stream.write_all(b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n").await;
        let _ = stream.read_to_end(&mut response).await;
        response.ends_with(b"secret")
    }

    #[tokio::test]
    async fn replica_talks_only_to_a_server_with_the_same_certificate() {
        let own = ReplicaCertificate::generate();
        let client = ReplicaClient::new(&own).unwrap();
        for (server, expected) in [(own, true), (ReplicaCertificate::generate(), false)] {
            let response = client.send(serve(&server).await, "/", Request::get("/"), Bytes::new()).await;
            assert_eq!(response.is_ok(), expected);
        }
    }

    #[tokio::test]
    async fn port_serves_only_a_client_with_the_key_of_the_replicas() {
        let own = ReplicaCertificate::generate();
        let address = serve(&own).await;
        assert!(!is_served(TcpStream::connect(address).await.unwrap()).await, "plain text");

        let [ours, foreign] = [own.certified_key(), ReplicaCertificate::generate().certified_key()];
        let copied = Arc::new(rustls::sign::CertifiedKey::new(ours.cert.clone(), Arc::clone(&foreign.key)));
        for (case, presented, expected) in [
            ("no certificate", None, false),
            ("an agent or another operator", Some(foreign), false),
            ("the right certificate without its key", Some(copied), false),
            ("a replica", Some(Arc::clone(&ours)), true),
        ] {
            let mut roots = RootCertStore::empty();
            roots.add(ours.cert[0].clone()).unwrap();
            let builder = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
            let builder = builder.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
            let config = match presented {
                Some(key) => builder.with_client_cert_resolver(Arc::new(rustls::sign::SingleCertAndKey::from(key))),
                None => builder.with_no_client_auth(),
            };
            let name = ServerName::try_from("replica.opamp.dev").unwrap();
            let stream = TlsConnector::from(Arc::new(config)).connect(name, TcpStream::connect(address).await.unwrap());
            assert_eq!(is_served(stream.await.unwrap()).await, expected, "{case}");
        }
    }
}
