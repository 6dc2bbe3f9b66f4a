//! Accepts connections, and drains them on shutdown.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use tokio::{
    net::{TcpListener, TcpSocket},
    task::{JoinHandle, yield_now},
    time::{sleep, timeout},
};

use super::{
    accept, agents::Agents, clock::now, endpoint::Endpoint, limits::Limits, listener_state::ListenerState,
    metrics::ListenerMetrics,
};

/// Connections that the kernel queues until the server accepts them: a few seconds of handshakes.
const BACKLOG: u32 = 4_096;

/// Pause after an accept error that affects all connections, such as a lack of file descriptors. Such an error leaves
/// the connection in the backlog, so the next accept would fail immediately.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// A running listener.
pub struct Server {
    shared: Arc<ListenerState>,
    local: SocketAddr,
    acceptor: JoinHandle<()>,
}

/// The error when the server cannot listen on an address.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {address}")]
pub struct BindError {
    /// The requested address.
    pub address: SocketAddr,
    /// The error of the operating system.
    #[source]
    pub source: io::Error,
}

/// The result of a drain.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Drained {
    /// All connections have ended.
    Completely,
    /// The number of connections that were still open after the time limit. They end with the process.
    Partly(usize),
}

impl Server {
    /// Binds the address of `endpoint` and starts to serve OpAMP.
    pub fn bind(
        endpoint: Endpoint,
        limits: Limits,
        agents: Arc<dyn Agents>,
        metrics: ListenerMetrics,
    ) -> Result<Self, BindError> {
        let address = endpoint.address;
        let failed = |source| BindError { address, source };
        let listener = listen(address).map_err(failed)?;
        let local = listener.local_addr().map_err(failed)?;
        metrics.listener_tls.set(endpoint.tls.is_some().into());
        let shared = Arc::new(ListenerState::new(endpoint, limits, agents, metrics));
        let acceptor = tokio::spawn(accept(listener, Arc::clone(&shared)));
        Ok(Self { shared, local, acceptor })
    }

    /// Returns the local address, with the actual port if the endpoint has port 0.
    #[must_use]
    pub fn local_address(&self) -> SocketAddr {
        self.local
    }

    /// Shuts down gracefully: accepts no new connections, closes the WebSockets one after the other with code 1001, and
    /// answers HTTP requests that have already started. Returns when all connections have ended, or after `limit`. The
    /// server closes the WebSockets fast enough to reach all of them within `limit`.
    pub async fn drain(self, limit: Duration) -> Drained {
        let Self { shared, local: _, acceptor } = self;
        let within = limit.saturating_sub(shared.limits.close_timeout);
        shared.drain.start(shared.tasks.len(), within, now().instant);
        shared.tasks.close();
        let all = async {
            // The accept loop returns when the drain starts. If it panicked, the panic was reported at that time.
            let _ = acceptor.await;
            shared.tasks.wait().await;
        };
        match timeout(limit, all).await {
            Ok(()) => Drained::Completely,
            Err(_) => Drained::Partly(shared.tasks.len()),
        }
    }
}

fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // A restarted operator must not wait until the connections of the previous process have expired.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

async fn accept(listener: TcpListener, shared: Arc<ListenerState>) {
    loop {
        let accepted = tokio::select! {
            biased;
            () = shared.drain.started() => return,
            accepted = accept_one(&listener, &shared) => accepted,
        };
        if let Err(error) = accepted {
            shared.metrics.accept_errors.inc();
            tracing::warn!(%error, "cannot accept a connection");
            if is_persistent(&error) {
                sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// Accepts one connection and starts its task.
async fn accept_one(listener: &TcpListener, shared: &Arc<ListenerState>) -> io::Result<()> {
    let (stream, remote) = listener.accept().await?;
    let slot = shared.limiter.slot();
    // Replies are whole messages, so waiting for more data to send would only delay them.
    let _ = stream.set_nodelay(true);
    shared.tasks.spawn(accept::serve(stream, remote, slot, Arc::clone(shared)));
    // Lets an evicted connection close its socket before the next accept, because file descriptors are limited.
    yield_now().await;
    Ok(())
}

/// Returns whether the next accept is likely to fail as well.
fn is_persistent(error: &io::Error) -> bool {
    !matches!(error.kind(), io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accept_loop_pauses_only_after_persistent_errors() {
        const ECONNABORTED: i32 = 103;
        const ENFILE: i32 = 23;
        const EMFILE: i32 = 24;
        for (errno, rests) in [(ECONNABORTED, false), (ENFILE, true), (EMFILE, true)] {
            assert_eq!(is_persistent(&io::Error::from_raw_os_error(errno)), rests, "errno {errno}");
        }
    }
}
