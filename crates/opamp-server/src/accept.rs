//! Prepares an accepted socket for HTTP: reads the PROXY header, then performs the TLS handshake.

use std::{net::SocketAddr, sync::Arc};

use tokio::{
    io::BufReader,
    time::{timeout, timeout_at},
};

use super::{
    clock::now,
    connection_limiter::{Slot, Unauthenticated},
    http::{self, HttpConnection},
    listener_state::ListenerState,
    metrics::{GaugeGuard, TlsOutcome},
    peer::Peer,
    proxies::{CertificateHeader, ProxyProtocol, read_address},
    stream::{Stream, first_byte, linger, with_write_timeout},
    tls::{FailedTlsHandshake, ListenerTls, TlsConnection, perform_handshake},
};

/// The header and the payload of a record are read separately. With a buffer of this size, a heartbeat still takes
/// one system call. Longer reads bypass the buffer.
const SHORT_RECORD_BYTES: usize = 128;

/// Serves a connection until it ends, is evicted, or becomes a WebSocket, which gets a separate task.
pub async fn serve<S: Stream>(socket: S, remote: SocketAddr, slot: Slot, shared: Arc<ListenerState>) {
    let stream = with_write_timeout(socket, shared.limits.write_timeout);
    let slot = Arc::new(slot);
    tokio::select! {
        biased;
        () = slot.evicted() => {
            shared.metrics.timeouts.inc();
            tracing::debug!(%remote, "closed an idle or unauthenticated connection, because there are too many");
        }
        () = receive(stream, remote, Arc::clone(&slot), Arc::clone(&shared)) => {}
    }
}

async fn receive<S: Stream>(mut stream: S, remote: SocketAddr, slot: Arc<Slot>, shared: Arc<ListenerState>) {
    let Some(address) = read_client_address(&mut stream, remote, &shared).await else { return };
    let certificate_header = shared.proxies.certificate_header_from(remote.ip());
    let Some(tls) = &shared.tls else {
        let peer = Peer { address, certificates: None };
        return http::serve(stream, HttpConnection::new(shared, peer, certificate_header, slot, None)).await;
    };
    let Some((stream, unauthenticated)) = accept_tls(stream, address, tls, &slot, &shared).await else { return };
    let certificates = match certificate_header {
        CertificateHeader::Ignored => stream.certificates(),
        // These certificates belong to the proxy.
        CertificateHeader::Trusted => None,
    };
    let peer = Peer { address, certificates };
    let tls = Some((unauthenticated, stream.buffers()));
    http::serve(stream, HttpConnection::new(shared, peer, certificate_header, slot, tls)).await;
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

/// Performs the TLS handshake within its time limit. The connection counts as unauthenticated from its first byte.
async fn accept_tls<S: Stream>(
    stream: S,
    address: SocketAddr,
    tls: &ListenerTls,
    slot: &Slot,
    shared: &ListenerState,
) -> Option<(TlsConnection<BufReader<S>>, Unauthenticated)> {
    let _open = GaugeGuard::new(&shared.metrics.tls_handshakes_open);
    let deadline = (now().instant + shared.limits.tls_timeout).into();
    let mut stream = BufReader::with_capacity(SHORT_RECORD_BYTES, stream);
    let Ok(first) = timeout_at(deadline, first_byte(&mut stream)).await else {
        record_tls_failure(TlsOutcome::TooSlow, address, shared);
        return None;
    };
    let unauthenticated = shared.limiter.unauthenticated(slot);
    // Boxed, because the task would otherwise keep the memory of the handshake, even without TLS.
    let handshake = Box::pin(perform_handshake(tls, address, stream, first));
    let failed = match timeout_at(deadline, handshake).await {
        Ok(Ok((stream, outcome))) => {
            shared.metrics.tls_handshakes.get_or_create(&[("outcome", outcome)]).inc();
            return Some((stream, unauthenticated));
        }
        Ok(Err(failed)) => failed,
        Err(_) => FailedTlsHandshake { outcome: TlsOutcome::TooSlow, stream: None },
    };
    record_tls_failure(failed.outcome, address, shared);
    if let Some(mut stream) = failed.stream {
        linger(&mut stream, shared.limits.close_timeout).await;
    }
    None
}

fn record_tls_failure(outcome: TlsOutcome, address: SocketAddr, shared: &ListenerState) {
    shared.metrics.tls_handshakes.get_or_create(&[("outcome", outcome)]).inc();
    tracing::debug!(remote = %address, ?outcome, "TLS handshake failed");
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
