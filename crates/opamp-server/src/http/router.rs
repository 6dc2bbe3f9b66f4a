//! The routes of the listener, and what all requests have in common.

use std::sync::Arc;

use axum::{
    Extension, Router,
    extract::Request,
    middleware::{self, Next},
    response::{IntoResponse as _, Response},
    routing::get,
};
use http::{Method, StatusCode, header};
use tokio::time::sleep_until;

use super::{connection::HttpConnection, message, rejection::Rejection, upgrade};
use crate::{metrics::HandshakeOutcome, peer::Peer, proxies::take_certificates};

/// Returns the routes for OpAMP at this path, with and without a final slash (TRN-02).
pub fn router(path: &str) -> Router {
    let opamp = get(upgrade::open_websocket).post(message::receive).fallback(async || Rejection::Method);
    // For axum, braces enclose a parameter.
    let path = format!("/{}", path.trim_matches('/')).replace('{', "{{").replace('}', "}}");
    let mut router = Router::new().without_v07_checks().route(&path, opamp.clone());
    if path != "/" {
        router = router.route(&format!("{path}/"), opamp);
    }
    // `with_state` builds the services now. Otherwise each request would build them again.
    router.fallback(async || Rejection::Path).layer(middleware::from_fn(serve_request)).with_state(())
}

/// Serves a request within the message rate of its connection, and counts the response.
async fn serve_request(Extension(http): Extension<Arc<HttpConnection>>, mut request: Request, next: Next) -> Response {
    http.begin_request();
    if let Some(turn) = http.count_messages(1) {
        sleep_until(turn.into()).await;
    }
    let is_handshake = request.method() == Method::GET && request.headers().contains_key(header::UPGRADE);
    let mut response = match identify_peer(&mut request, &http) {
        Ok(()) => next.run(request).await,
        Err(rejection) => rejection.into_response(),
    };
    if !response.status().is_success() && !response.status().is_informational() {
        tracing::debug!(remote = %http.peer.address, status = response.status().as_u16(), "request rejected");
    }

    let shared = &http.shared;
    if response.status() == StatusCode::SERVICE_UNAVAILABLE {
        response.headers_mut().insert(header::RETRY_AFTER, shared.retry_after().into());
    }
    if is_handshake && let Some(outcome) = response.extensions().get::<HandshakeOutcome>() {
        shared.metrics.record_handshake(*outcome);
    }
    shared.metrics.record_response(response.status().as_u16());
    http.end_request();
    response
}

/// Adds the [`Peer`] to the request. Behind a proxy, each request of a connection can come from a different client.
fn identify_peer(request: &mut Request, http: &HttpConnection) -> Result<(), Rejection> {
    let forwarded = take_certificates(request.headers_mut(), http.certificate_header)?;
    let certificates = forwarded.or_else(|| http.peer.certificates.clone());
    request.extensions_mut().insert(Peer { certificates, ..http.peer });
    Ok(())
}
