//! The public keys with which the API server signs the tokens of ServiceAccounts.
//!
//! A valid signature does not authenticate a client: the pod or the account may be gone. It only shows that the token
//! is worth a review.

use std::{sync::Arc, time::Duration};

use http::Request;
use jsonwebtoken::{DecodingKey, crypto::verify, decode_header, jwk::JwkSet};
use kube::Client;
use tokio::{
    sync::{Mutex, OwnedMutexGuard},
    time::{Instant, timeout},
};

use crate::kubernetes::describe;

/// Every ServiceAccount may read this path (role `system:service-account-issuer-discovery`).
const PATH: &str = "/openid/v1/jwks";

/// How long the keys are used before they are read again.
const RELOAD_INTERVAL: Duration = Duration::from_secs(30);

/// The pause after a failed read. It is short, because genuine tokens may be refused meanwhile.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Together with the timeouts of a review, this is shorter than the server's timeout for authentication.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(800);

/// Reads the keys when they are needed, which is only while a limit is reached.
pub(super) struct SigningKeys {
    client: Client,
    loaded: Arc<Mutex<LoadedKeys>>,
}

struct LoadedKeys {
    keys: JwkSet,
    until: Instant,
}

impl SigningKeys {
    pub(super) fn new(client: Client) -> Self {
        let loaded = LoadedKeys { keys: JwkSet { keys: Vec::new() }, until: Instant::now() };
        Self { client, loaded: Arc::new(Mutex::new(loaded)) }
    }

    /// Returns whether one of the keys has signed this token. Returns false if the keys are unknown.
    pub(super) async fn have_signed(&self, token: &str) -> bool {
        let loaded = Arc::clone(&self.loaded).lock_owned().await;
        if Instant::now() < loaded.until {
            return is_signed(token, &loaded.keys);
        }
        // In its own task, so that a client cannot cancel the read by disconnecting.
        let reloaded = tokio::spawn(reload(loaded, self.client.clone())).await;
        reloaded.is_ok_and(|loaded| is_signed(token, &loaded.keys))
    }
}

async fn reload(mut loaded: OwnedMutexGuard<LoadedKeys>, client: Client) -> OwnedMutexGuard<LoadedKeys> {
    match read(&client).await {
        Ok(keys) => *loaded = LoadedKeys { keys, until: Instant::now() + RELOAD_INTERVAL },
        Err(error) => {
            tracing::warn!(error, "cannot read {PATH}; forged tokens can delay ServiceAccounts");
            loaded.until = Instant::now() + RETRY_INTERVAL;
        }
    }
    loaded
}

async fn read(client: &Client) -> Result<JwkSet, String> {
    let request = Request::get(PATH).body(Vec::new()).map_err(|error| error.to_string())?;
    let response = timeout(REQUEST_TIMEOUT, client.request(request)).await;
    response.map_err(|_| "no response in time")?.map_err(|error| describe(&error))
}

fn is_signed(token: &str, keys: &JwkSet) -> bool {
    let Ok(header) = decode_header(token) else { return false };
    let Some((message, signature)) = token.rsplit_once('.') else { return false };
    let key = header.kid.and_then(|id| DecodingKey::from_jwk(keys.find(&id)?).ok());
    // The library refuses an algorithm that does not fit the key, such as HMAC with a public key.
    key.is_some_and(|key| verify(signature, message.as_bytes(), &key, header.alg).unwrap_or(false))
}

#[cfg(test)]
mod tests {
    use fake_api_server::{ApiServer, Reaction};
    use futures::FutureExt as _;

    use super::*;

    fn signed_token() -> String {
        let header = jsonwebtoken::Header { kid: Some("one".into()), ..jsonwebtoken::Header::default() };
        let key = jsonwebtoken::EncodingKey::from_secret(b"secret").unwrap();
        jsonwebtoken::encode(&header, &serde_json::json!({}), &key).unwrap()
    }

    /// Returns keys whose API server fails this many times first.
    fn keys_after_failures(failures: usize) -> SigningKeys {
        let server = ApiServer::default();
        for _ in 0..failures {
            server.once(|_| true, Reaction::fail(500));
        }
        let keys = serde_json::json!({"keys": [{"kty": "oct", "kid": "one", "k": "c2VjcmV0"}]});
        server.whenever(|request| request.path == PATH, Reaction::Answer(keys));
        SigningKeys::new(server.client())
    }

    #[tokio::test(start_paused = true)]
    async fn client_that_disconnects_does_not_cancel_the_read() {
        let keys = keys_after_failures(0);
        assert_eq!(keys.have_signed("forged").now_or_never(), None);
        assert!(keys.have_signed(&signed_token()).await);
    }

    #[tokio::test(start_paused = true)]
    async fn failed_read_is_repeated_after_a_short_pause() {
        let keys = keys_after_failures(1);
        assert!(!keys.have_signed(&signed_token()).await);
        assert!(!keys.have_signed(&signed_token()).await, "the API server gets no further request at once");
        tokio::time::advance(Duration::from_secs(2)).await;
        assert!(keys.have_signed(&signed_token()).await);
    }
}
