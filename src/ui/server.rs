//! Answers the requests of browsers.
//!
//! There is no login: the port is on the loopback address, so Kubernetes decides who may forward it. On the user's
//! machine, other web sites can send requests to the forwarded port. [`is_from_this_page`] refuses them.

use std::{convert::Infallible, sync::Arc, time::Duration};

use axum::{
    Router,
    body::Body,
    extract::{FromRequestParts, Request, State},
    middleware::{self, Next},
    response::{Html, IntoResponse, Response, Sse, sse::Event},
    routing::get,
};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use http::{HeaderMap, StatusCode, header::CONTENT_TYPE, request::Parts};
use kube::{Api, Client};
use maud::html;
use opamp_operator_api::agent::Agent;
use opamp_operator_core::agent_facts::{AgentFacts, Coverage, TableEntry, TableLine, WITHOUT_OBJECT_PATH};
use opamp_server::work::off_runtime;
use serde_json::json;
use tokio::{sync::watch, time::timeout};

use super::{
    elements::state,
    feed::{OverviewFeed, Subscription},
    fleets,
    overview::Overview,
    selection::ViewerSelection,
    timeline,
};
use crate::{
    agent_table::{AgentTable, reporter::Leader},
    agents::cache::AgentCache,
    fleet_cache::FleetCache,
    kubernetes::{ApiRequests, RequestError, WatchAges},
    replicas::client::ReplicaClient,
};

/// The longest pause between two events. The script notices a dead connection by a longer one.
const KEEP_ALIVE: Duration = Duration::from_secs(2);

/// The start of the paths on the port for replicas.
const PREFIX: &str = "/page";

/// How long the leader may take to begin its answer.
const LEADER_TIMEOUT: Duration = Duration::from_secs(15);

const SCRIPT: &str = concat!(include_str!("assets/idiomorph.min.js"), "\n", include_str!("assets/ui.js"));
/// Even if a text became markup, it could neither run a script nor load anything.
const CONTENT_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
    img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// The server of the page.
pub struct UiServer {
    pub feed: OverviewFeed,
    pub fleet_cache: Arc<FleetCache>,
    pub objects: AgentCache,
    pub table: Arc<AgentTable>,
    /// The replica that has the table of agents.
    pub leader: watch::Receiver<Option<Leader>>,
    pub replicas: ReplicaClient,
    /// Reads the Agent that a viewer opens.
    pub client: Client,
    pub requests: ApiRequests,
    /// Tells viewers if the operator has lost the API server.
    pub ages: WatchAges,
}

impl UiServer {
    /// Returns the routes of the page.
    pub fn router(self: Arc<Self>) -> Router {
        Router::new()
            .route("/", get(Html(include_str!("assets/index.html"))))
            .route("/ui.css", get(([(CONTENT_TYPE, "text/css")], include_str!("assets/ui.css"))))
            .route("/ui.js", get(([(CONTENT_TYPE, "text/javascript")], SCRIPT)))
            .merge(table_routes().route_layer(middleware::from_fn_with_state(Arc::clone(&self), ask_leader)))
            .fallback((StatusCode::NOT_FOUND, "not found\n"))
            .layer(middleware::from_fn(protect))
            .with_state(self)
    }

    /// Returns the routes for the requests that other replicas pass on.
    pub fn router_for_replicas(self: Arc<Self>) -> Router {
        Router::new().nest(PREFIX, table_routes()).with_state(self)
    }

    /// Completes when another replica leads. A viewer must then connect again.
    fn next_leader(&self) -> impl Future<Output = ()> + use<> {
        let mut leader = self.leader.clone();
        leader.mark_unchanged();
        async move {
            // The reporter ends only with the process.
            let _ = leader.changed().await;
        }
    }

    /// Returns the `resourceVersion` of the Agent that a viewer has opened.
    fn version_of_agent(&self, overview: &Overview, selection: &ViewerSelection) -> Option<String> {
        let agent = &overview.agent(&selection.agent)?.agent;
        let objects = self.objects.get(&agent.uid);
        objects
            .iter()
            .find(|object| object.namespace == agent.namespace)
            .map(|object| object.resource_version.to_string())
    }
}

impl<S: Sync> FromRequestParts<S> for ViewerSelection {
    type Rejection = Infallible;

    async fn from_request_parts(request: &mut Parts, _: &S) -> Result<Self, Infallible> {
        Ok(Self::parse(request.uri.query().unwrap_or_default()))
    }
}

/// Returns the routes that read the table of agents.
fn table_routes() -> Router<Arc<UiServer>> {
    Router::new()
        .route("/events", get(events))
        .route("/cell", get(cell))
        .route("/agent", get(agent))
        .route(WITHOUT_OBJECT_PATH, get(without_object))
}

/// Passes a request on to the leader. Without one, this replica answers, and shows connected agents as unknown.
async fn ask_leader(State(server): State<Arc<UiServer>>, request: Request, next: Next) -> Response {
    let next_leader = server.next_leader();
    let Some(Leader::Other(_, address)) = server.leader.borrow().clone() else { return next.run(request).await };
    let path = format!("{PREFIX}{}", request.uri().path_and_query().map_or("", |path| path.as_str()));
    let answer = timeout(LEADER_TIMEOUT, server.replicas.send(address, &path, http::Request::get("/"), Bytes::new()));
    let Ok(Ok(response)) = answer.await else {
        return (StatusCode::SERVICE_UNAVAILABLE, "cannot reach the leader; try again\n").into_response();
    };
    response.map(|body| Body::from_stream(body.into_data_stream().take_until(next_leader))).into_response()
}

/// Refuses the requests of other sites, and restricts what the browser may do with a response.
async fn protect(request: Request, next: Next) -> impl IntoResponse {
    let response = if is_from_this_page(request.headers()) {
        next.run(request).await
    } else {
        (StatusCode::FORBIDDEN, "run kubectl opamp ui, and enter its address in the browser\n").into_response()
    };
    let headers = [
        ("content-security-policy", CONTENT_POLICY),
        ("cross-origin-resource-policy", "same-origin"),
        ("x-content-type-options", "nosniff"),
        ("cache-control", "no-store"),
    ];
    (headers, response)
}

/// Sends the HTML whenever it changes. The connection asks for each event, so a slow viewer skips states.
async fn events(State(server): State<Arc<UiServer>>, selection: ViewerSelection) -> impl IntoResponse {
    let next_leader = server.next_leader();
    let viewer = Viewer { subscription: server.feed.subscribe(), sent: None, selection, server };
    let events =
        stream::unfold(viewer, async |mut viewer| Some((Ok::<_, Infallible>(viewer.next_event().await), viewer)));
    Sse::new(events.take_until(next_leader))
}

/// One open page.
struct Viewer {
    server: Arc<UiServer>,
    subscription: Subscription,
    selection: ViewerSelection,
    /// The HTML that the page shows.
    sent: Option<String>,
}

impl Viewer {
    async fn next_event(&mut self) -> Event {
        let overview = timeout(KEEP_ALIVE, self.server.feed.next(&mut self.subscription)).await.ok();
        let html = overview.map(|overview| {
            let version = self.server.version_of_agent(&overview, &self.selection);
            fleets::render(&overview, &self.selection, version.as_deref()).0
        });
        let changed = html.filter(|html| self.sent.as_ref() != Some(html));
        let outage = self.server.ages.outage(&["agents", "agentfleets"]);
        let data = json!({"html": changed, "outageSeconds": outage.map(|age| age.as_secs())});
        if changed.is_some() {
            self.sent = changed;
        }
        // Until the caches are loaded, the viewer must not take its old data for live.
        let name = if self.sent.is_some() { "message" } else { "loading" };
        Event::default().event(name).retry(Duration::from_secs(1)).data(data.to_string())
    }
}

/// Names the agent of one cell. The names of all would be too large for the first view.
async fn cell(State(server): State<Arc<UiServer>>, selection: ViewerSelection) -> Html<String> {
    let overview = server.feed.next(&mut server.feed.subscribe()).await;
    let cell = overview.fleet(&selection.fleet).and_then(|field| field.cells.get(selection.index));
    Html(html! { @if let Some(cell) = cell { (cell) " " (state(cell.state)) } }.0)
}

/// Shows the timeline of one agent.
async fn agent(State(server): State<Arc<UiServer>>, selection: ViewerSelection) -> Html<String> {
    let overview = server.feed.next(&mut server.feed.subscribe()).await;
    let Some(cell) = overview.agent(&selection.agent) else {
        return Html(html! { p { "This Agent does not exist." } }.0);
    };
    let api = Api::<Agent>::namespaced(server.client.clone(), &cell.agent.namespace);
    let markup = match server.requests.send(api.get(&cell.agent.uid.to_string())).await {
        Ok(object) => timeline::render(&object, cell, &server.fleet_cache.load(), &selection),
        Err(RequestError::NotFound) => timeline::render_without_object(cell),
        Err(error) => html! { p { "Cannot read the Agent: " (error) " " button #reload { "try again" } } },
    };
    Html(markup.0)
}

/// Sends the agents without an object to the plugin. It does not wait for silent replicas: users need it most right
/// after a failure.
async fn without_object(State(server): State<Arc<UiServer>>) -> Response {
    server.table.wait_for_listings().await;
    let news = server.table.review();
    let lacks_object = |agent: &Arc<AgentFacts>| {
        server.objects.get(&agent.uid).iter().all(|object| object.namespace != agent.namespace)
    };
    let agents: Vec<_> = off_runtime(|| {
        let agents = server.table.content().agents.into_iter();
        agents.filter(|agent| !agent.lacks_attributes).filter(lacks_object).collect()
    });
    // Until the Leases are listed, the leader cannot say whose agents are missing.
    let has_unnamed_gap = news.coverage == Coverage::Partial && news.silent_replicas.is_empty();
    if !server.table.is_leading() || has_unnamed_gap {
        return (StatusCode::SERVICE_UNAVAILABLE, "the operator has no leader yet; try again\n").into_response();
    }
    let end = TableLine::End { silent_replicas: news.silent_replicas };
    // All lines together can have 100 MB.
    let entries = stream::iter(agents).map(|agent| {
        TableLine::Agent(Box::new(TableEntry { facts: AgentFacts::clone(&agent), is_unknown: agent.is_unknown() }))
    });
    let lines = entries.chain(stream::iter([end])).map(|line| serde_json::to_string(&line).map(|text| text + "\n"));
    Body::from_stream(lines).into_response()
}

/// Checks the host against DNS rebinding, and the origin against requests of other sites. The port can be any.
pub(super) fn is_from_this_page(headers: &HeaderMap) -> bool {
    let host = headers.get("host").and_then(|host| host.to_str().ok()).unwrap_or_default();
    let name = host.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok()).map_or(host, |(name, _)| name);
    ["127.0.0.1", "localhost", "[::1]"].contains(&name)
        && headers.get("origin").is_none_or(|origin| *origin == format!("http://{host}"))
        && headers.get("sec-fetch-site").is_none_or(|site| site == "same-origin" || site == "none")
}
