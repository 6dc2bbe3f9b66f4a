//! Prepares an accepted socket for HTTP: reads the PROXY header, then performs the TLS handshake.

use std::{net::SocketAddr, sync::Arc};

use tokio::time::timeout;

use super::{
    connection_limiter::Slot,
    http,
    listener_state::ListenerState,
    metrics::{GaugeGuard, TlsOutcome},
    peer::{Peer, Protection},
    proxies::{CertificateHeader, ProxyProtocol, read_address},
    stream::{Stream, linger},
    tls::{FailedTlsHandshake, ListenerTls, TlsConnection, perform_handshake},
};
use crate::http::Router;

/// Serves a connection until it ends, is evicted, or becomes a WebSocket, which gets a separate task.
pub async fn serve<S: Stream>(stream: S, remote: SocketAddr, slot: Slot, shared: Arc<ListenerState>) {
    let slot = Arc::new(slot);
    tokio::select! {
        biased;
        () = slot.evicted() => {
            shared.metrics.timeouts.inc();
            tracing::debug!(%remote, "closed an idle connection because of the connection limit");
        }
        () = receive(stream, remote, Arc::clone(&slot), Arc::clone(&shared)) => {}
    }
}

async fn receive<S: Stream>(mut stream: S, remote: SocketAddr, slot: Arc<Slot>, shared: Arc<ListenerState>) {
    let unauthenticated = shared.limiter.unauthenticated(&slot);
    let Some(address) = read_client_address(&mut stream, remote, &shared).await else { return };
    let certificate_header = shared.proxies.certificate_header_from(remote.ip());
    let Some(tls) = &shared.tls else {
        let peer = Peer { address, protection: Protection::Plain, certificates: None };
        return http::serve(stream, Router::new(shared, peer, certificate_header, slot, unauthenticated)).await;
    };
    // Boxed, because the task would otherwise keep the memory of the handshake, even without TLS.
    let Some(stream) = Box::pin(accept_tls(stream, address, tls, &shared)).await else { return };
    let certificates = match certificate_header {
        CertificateHeader::Ignored => stream.certificates(),
        // These certificates belong to the proxy.
        CertificateHeader::Trusted => None,
    };
    let peer = Peer { address, protection: Protection::Tls, certificates };
    http::serve(stream, Router::new(shared, peer, certificate_header, slot, unauthenticated)).await;
}

/// Returns the client's address, or `None` if a required PROXY header is missing or invalid.
async fn read_client_address<S: Stream>(
    stream: &mut S,
    remote: SocketAddr,
    shared: &ListenerState,
) -> Option<SocketAddr> {
    if shared.proxies.protocol_from(remote.ip()) == ProxyProtocol::Disabled {
        return Some(remote);
    }
    match timeout(shared.limits.head_timeout, read_address(stream)).await {
        Ok(Ok(address)) => return Some(address.unwrap_or(remote)),
        Ok(Err(error)) => tracing::debug!(%remote, %error, "a trusted proxy sent no valid PROXY header"),
        Err(_) => tracing::debug!(%remote, "a trusted proxy sent no PROXY header in time"),
    }
    shared.metrics.proxy_header_errors.inc();
    None
}

/// Performs the TLS handshake within its time limit.
async fn accept_tls<S: Stream>(
    stream: S,
    address: SocketAddr,
    tls: &ListenerTls,
    shared: &ListenerState,
) -> Option<TlsConnection<S>> {
    let _open = GaugeGuard::new(&shared.metrics.tls_handshakes_open);
    let outcome = timeout(shared.limits.tls_timeout, perform_handshake(tls, address, stream)).await;
    let (protected, outcome, rest) = match outcome {
        Ok(Ok((stream, outcome))) => (Some(stream), outcome, None),
        Ok(Err(FailedTlsHandshake { outcome, stream: rest })) => (None, outcome, rest),
        Err(_) => (None, TlsOutcome::TooSlow, None),
    };
    shared.metrics.tls_handshakes.get_or_create(&[("outcome", outcome)]).inc();
    if protected.is_none() {
        tracing::debug!(remote = %address, ?outcome, "TLS handshake failed");
    }
    if let Some(mut rest) = rest {
        linger(&mut rest, shared.limits.close_timeout).await;
    }
    protected
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Limits,
        tests::{Harness, peer},
    };

    #[test]
    fn task_of_an_http_connection_is_small() {
        let shared = Harness::new(Limits::default()).shared;
        let task = serve(tokio::io::duplex(1).0, peer().address, shared.limiter.slot(), shared);
        assert!(size_of_val(&task) < 2_000, "{} bytes", size_of_val(&task));
    }
}
