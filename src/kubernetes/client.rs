//! Creates clients with suitable timeouts and retries.

use std::time::Duration;

use http::header::DATE;
use jiff::fmt::rfc2822::DateTimeParser;
use kube::{Client, Config, runtime::watcher};
use opamp_server::clock::{Reading, now, synchronize};

use super::responses::pruning;

/// How long the API server keeps a watch open. This is short, because the age of a watch shows whether it still works,
/// and opening it again costs only one request.
const WATCH_SECONDS: u32 = 30;
/// Read timeout of a watch. It is longer than the watch itself; otherwise it would end idle watches again and again.
const WATCH_READ_TIMEOUT: Duration = Duration::from_secs(WATCH_SECONDS as u64 + 3);
/// Connect timeout, including the TLS handshake. kube's default is 30 s.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Creates a client for callers that retry by themselves. kube's retries wait up to 1,000 s, and hide a 429 that should
/// slow down the operator.
pub fn client_without_retry(config: &Config) -> Result<Client, kube::Error> {
    let mut config = config.clone();
    config.default_retry = false;
    config.connect_timeout = Some(CONNECT_TIMEOUT);
    Client::try_from(config).map(adapt)
}

/// Returns the operator's client for requests, on top of a plain one.
#[must_use]
pub fn adapt(client: Client) -> Client {
    pruning(following_its_clock(client))
}

/// Returns a client that sets the wall clock of this process by the header `Date` of each response. So all replicas
/// have the same time, whatever the clocks of their nodes say. It is also the time in the `metadata` of objects.
pub(super) fn following_its_clock(client: Client) -> Client {
    let namespace = client.default_namespace().to_owned();
    let send = move |request| {
        let client = client.clone();
        async move {
            let sent_at = now().instant;
            let response = client.send(request).await?;
            if let Some(date) = response.headers().get(DATE)
                && let Ok(second) = DateTimeParser::new().parse_timestamp(date.as_bytes())
            {
                synchronize(Reading { second, sent_at, received_at: now().instant });
            }
            Ok::<_, kube::Error>(response)
        }
    };
    Client::new(tower::service_fn(send), namespace)
}

/// Returns the configuration of a client for watches, which notices if the server stops responding. Requires
/// [`watch_config`].
pub(super) fn configure_for_watches(config: &Config) -> Config {
    let mut config = config.clone();
    config.default_retry = false;
    config.connect_timeout = Some(CONNECT_TIMEOUT);
    config.read_timeout = Some(WATCH_READ_TIMEOUT);
    config.reset_reader_on_write = true;
    config
}

/// Returns the configuration of a watch on a [`super::WatchClient`].
#[must_use]
pub fn watch_config() -> watcher::Config {
    watcher::Config::default().timeout(WATCH_SECONDS)
}
