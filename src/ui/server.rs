//! Answers the requests of browsers.
//!
//! There is no login: the port is on the loopback address, so Kubernetes decides who may forward it. On the user's
//! machine, other web sites can send requests to the forwarded port. [`is_from_this_page`] refuses them.

use std::{convert::Infallible, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full, StreamBody, combinators::UnsyncBoxBody};
use hyper::body::Frame;
use kube::{Api, Client};
use maud::{Markup, html};
use opamp_operator_api::agent::Agent;
use serde_json::json;
use tokio::time::timeout;

use super::{elements::state, feed::OverviewFeed, fleets, selection::ViewerSelection, timeline};
use crate::{
    fleet_cache::FleetCache,
    kubernetes::{ApiRequests, WatchAges},
};

/// The longest pause between two events. The script notices a dead connection by a longer one.
const KEEP_ALIVE: Duration = Duration::from_secs(2);

const HTML: &str = "text/html; charset=utf-8";
const PLAIN: &str = "text/plain; charset=utf-8";
const SCRIPT: &str = concat!(include_str!("assets/idiomorph.min.js"), "\n", include_str!("assets/ui.js"));
/// Even if a text became markup, it could neither run a script nor load anything.
const CONTENT_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
    img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

type UiBody = UnsyncBoxBody<Bytes, Infallible>;

/// The server of the page.
pub struct UiServer {
    pub feed: OverviewFeed,
    pub fleet_cache: Arc<FleetCache>,
    /// Reads the Agent that a viewer opens.
    pub client: Client,
    pub requests: ApiRequests,
    /// Tells viewers if the operator has lost the API server.
    pub ages: WatchAges,
}

impl UiServer {
    pub async fn answer(self: Arc<Self>, request: Request<()>) -> Response<UiBody> {
        let selection = ViewerSelection::parse(request.uri().query().unwrap_or_default());
        let (status, content_type, body) = match request.uri().path() {
            _ if !is_from_this_page(request.headers()) => {
                (StatusCode::FORBIDDEN, PLAIN, whole("run kubectl opamp ui, and enter its address in the browser\n"))
            }
            _ if request.method() != Method::GET => (StatusCode::METHOD_NOT_ALLOWED, PLAIN, whole("use GET\n")),
            "/" => (StatusCode::OK, HTML, whole(include_str!("assets/index.html"))),
            "/ui.css" => (StatusCode::OK, "text/css", whole(include_str!("assets/ui.css"))),
            "/ui.js" => (StatusCode::OK, "text/javascript", whole(SCRIPT)),
            "/events" => (StatusCode::OK, "text/event-stream", self.events(selection)),
            "/cell" => (StatusCode::OK, HTML, whole(self.cell(&selection).await.0)),
            "/agent" => (StatusCode::OK, HTML, whole(self.agent(&selection).await.0)),
            _ => (StatusCode::NOT_FOUND, PLAIN, whole("not found\n")),
        };
        let mut response = Response::new(body);
        *response.status_mut() = status;
        for (name, value) in [
            ("content-type", content_type),
            ("content-security-policy", CONTENT_POLICY),
            ("cross-origin-resource-policy", "same-origin"),
            ("x-content-type-options", "nosniff"),
            ("cache-control", "no-store"),
        ] {
            response.headers_mut().insert(name, HeaderValue::from_static(value));
        }
        response
    }

    /// Sends the HTML whenever it changes. The connection asks for each event, so a slow viewer skips states.
    fn events(self: Arc<Self>, selection: ViewerSelection) -> UiBody {
        let start = (self.feed.subscribe(), String::new(), selection, self);
        let events = stream::unfold(start, async |(mut viewer, sent, selection, server)| {
            let overview = timeout(KEEP_ALIVE, server.feed.next(&mut viewer)).await.ok();
            let html = overview.map(|overview| fleets::render(&overview, &selection).0).filter(|html| *html != sent);
            let outage = server.ages.outage(&["agents", "agentfleets"]);
            // Until the caches are loaded, the viewer must not take its old data for live.
            let event = if sent.is_empty() && html.is_none() { "loading" } else { "message" };
            // JSON contains no line breaks, which would end the event.
            let data = json!({"html": html, "outageSeconds": outage.map(|age| age.as_secs())});
            Some((
                format!("event: {event}\nretry: 1000\ndata: {data}\n\n"),
                (viewer, html.unwrap_or(sent), selection, server),
            ))
        });
        StreamBody::new(events.map(|event| Ok(Frame::data(event.into())))).boxed_unsync()
    }

    /// Names the agent of one cell. The names of all would be too large for the first view.
    async fn cell(&self, selection: &ViewerSelection) -> Markup {
        let overview = self.feed.next(&mut self.feed.subscribe()).await;
        let cell = overview.fleet(&selection.fleet).and_then(|field| field.cells.get(selection.index));
        html! { @if let Some(cell) = cell { (cell) " " (state(cell.state)) } }
    }

    async fn agent(&self, selection: &ViewerSelection) -> Markup {
        let overview = self.feed.next(&mut self.feed.subscribe()).await;
        let Some(cell) = overview.agent(&selection.agent) else { return html! { p { "This Agent does not exist." } } };
        let api = Api::<Agent>::namespaced(self.client.clone(), &cell.agent.namespace);
        match self.requests.send(api.get(&cell.agent.uid.to_string())).await {
            Ok(object) => timeline::render(&object, cell, &self.fleet_cache.load(), selection),
            Err(error) => html! { p { "Cannot read the Agent: " (error) " " button #reload { "try again" } } },
        }
    }
}

fn whole(text: impl Into<Bytes>) -> UiBody {
    Full::new(text.into()).boxed_unsync()
}

/// Checks the host against DNS rebinding, and the origin against requests of other sites. The port can be any.
pub(super) fn is_from_this_page(headers: &HeaderMap) -> bool {
    let host = headers.get("host").and_then(|host| host.to_str().ok()).unwrap_or_default();
    let name = host.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok()).map_or(host, |(name, _)| name);
    ["127.0.0.1", "localhost", "[::1]"].contains(&name)
        && headers.get("origin").is_none_or(|origin| *origin == format!("http://{host}"))
        && headers.get("sec-fetch-site").is_none_or(|site| site == "same-origin" || site == "none")
}
