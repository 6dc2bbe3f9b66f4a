//! The public keys with which the API server signs the tokens of ServiceAccounts.
//!
//! A valid signature does not authenticate a client: the pod or the account may be gone. It only shows that the token
//! is worth a review.

use std::time::Duration;

use http::Request;
use jsonwebtoken::{DecodingKey, crypto::verify, decode_header, jwk::JwkSet};
use kube::Client;
use tokio::{
    sync::Mutex,
    time::{Instant, timeout},
};

use crate::kubernetes::describe;

/// Every ServiceAccount may read this path (role `system:service-account-issuer-discovery`).
const PATH: &str = "/openid/v1/jwks";

/// How long the keys are used, or their absence is accepted, before they are read again.
const RELOAD_INTERVAL: Duration = Duration::from_secs(30);

/// Together with the timeouts of a review, this is shorter than the server's timeout for authentication.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(800);

/// Reads the keys when they are needed, which is only while a limit is reached.
pub(super) struct SigningKeys {
    client: Client,
    loaded: Mutex<LoadedKeys>,
}

struct LoadedKeys {
    keys: JwkSet,
    until: Instant,
}

impl SigningKeys {
    pub(super) fn new(client: Client) -> Self {
        Self { client, loaded: Mutex::new(LoadedKeys { keys: JwkSet { keys: Vec::new() }, until: Instant::now() }) }
    }

    /// Returns whether one of the keys has signed this token. Returns false if the keys are unknown.
    pub(super) async fn have_signed(&self, token: &str) -> bool {
        let mut loaded = self.loaded.lock().await;
        if loaded.until <= Instant::now() {
            loaded.until = Instant::now() + RELOAD_INTERVAL;
            match self.read().await {
                Ok(keys) => loaded.keys = keys,
                Err(error) => tracing::warn!(error, "cannot read {PATH}; forged tokens can delay ServiceAccounts"),
            }
        }
        is_signed(token, &loaded.keys)
    }

    async fn read(&self) -> Result<JwkSet, String> {
        let request = Request::get(PATH).body(Vec::new()).map_err(|error| error.to_string())?;
        let response = timeout(REQUEST_TIMEOUT, self.client.request(request)).await;
        response.map_err(|_| "no response in time")?.map_err(|error| describe(&error))
    }
}

fn is_signed(token: &str, keys: &JwkSet) -> bool {
    let (Ok(header), Some((message, signature))) = (decode_header(token), token.rsplit_once('.')) else { return false };
    let key = header.kid.and_then(|id| DecodingKey::from_jwk(keys.find(&id)?).ok());
    // The library refuses an algorithm that does not fit the key, such as HMAC with a public key.
    key.is_some_and(|key| verify(signature, message.as_bytes(), &key, header.alg).unwrap_or(false))
}
