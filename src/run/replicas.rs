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
    let arguments = &settings.arguments;
    let listen = listen_address(arguments.replica_listen, arguments.replica_address, env::var("POD_IP").ok())?;
    let listener = TcpListener::bind(listen).await.with_context(|| format!("cannot listen on {listen}"))?;
    let address = arguments.replica_address.unwrap_or(listener.local_addr()?);
    tokio::spawn(
        HttpServer { router, tls: Some(certificate.listener()?), max_connections: CONNECTIONS }.serve(listener),
    );
    Ok(address)
}

/// Replaces `0.0.0.0` with the address of the pod, which the other replicas need, and which may be an IPv6 address.
fn listen_address(
    listen: SocketAddr,
    published: Option<SocketAddr>,
    pod_ip: Option<String>,
) -> anyhow::Result<SocketAddr> {
    if published.is_some() || !listen.ip().is_unspecified() {
        return Ok(listen);
    }
    let own = pod_ip.and_then(|own| own.parse().ok());
    let own = own.context("set POD_IP or --replica-address to an address that other replicas can reach")?;
    Ok(SocketAddr::new(own, listen.port()))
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

    #[test]
    fn replica_in_an_ipv6_pod_listens_where_the_others_look_for_it() {
        let listen = "0.0.0.0:4323".parse().unwrap();
        assert_eq!(listen_address(listen, None, Some("fd00::7".into())).unwrap().to_string(), "[fd00::7]:4323");
        assert_eq!(listen_address(listen, "192.0.2.1:9".parse().ok(), None).unwrap(), listen);
        assert!(listen_address(listen, None, None).is_err());
    }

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
