use std::{sync::Arc, time::Duration};

use fake_api_server::ApiServer;
use http::{Method, Request};
use http_body_util::BodyExt as _;
use kube::{CustomResourceExt as _, runtime::watcher::Event};
use opamp_operator_api::{agent::Agent, agent_fleet::AgentFleet};
use opamp_operator_core::{
    agent_facts::{Doubt, WITHOUT_OBJECT_PATH},
    fixtures::facts,
    fleets::{
        FleetEntry, FleetSnapshot, Policy,
        fleet::{Offering, RevisionReferences},
    },
};
use serde_json::{Value, json};
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

use super::{
    feed::OverviewFeed,
    fleets,
    overview::{CellState, Overview},
    selection::ViewerSelection,
    server::{UiServer, is_from_this_page},
    timeline,
};
use crate::{
    agent_table::{AgentTable, reporter::Leader},
    agents::cache::AgentCache,
    fleet_cache::FleetCache,
    kubernetes::{ApiRequests, RateLimits, WatchAges, leases::SharedLiveness},
    replicas::{certificate::ReplicaCertificate, client::ReplicaClient},
};

const OLD: &str = "3f9a1c2b07";
const NEW: &str = "77aa0e1944";
const START: &str = "2026-11-29T12:00:00Z";

fn fleet(phase: &str, threshold: &str) -> AgentFleet {
    let rollout = json!({"phase": phase, "internal": {"threshold": threshold, "epoch": 2}, "step": 2, "steps": 4, "startedAt": START});
    let fleet = json!({"metadata": {"name": "edge", "namespace": "shop", "uid": "edge-uid"},
        "spec": {"selector": {"matchAttributes": {"os.type": "linux"}}, "enrollment": {"methods": ["EnrollmentToken"]}},
        "status": {"currentRevision": OLD, "updateRevision": NEW, "rollout": rollout}});
    serde_json::from_value(fleet).unwrap()
}

/// `condition` is `type status reason message`. It replaces the default of its type.
fn agent(number: usize, revision: &str, condition: &str) -> Value {
    let conditions = [condition, "Matched True FleetSelects", "Connected True SessionOpen"].map(|text| {
        let parts: Vec<_> = text.splitn(4, ' ').chain([""]).collect();
        json!({"type": parts[0], "status": parts[1], "reason": parts[2], "message": parts[3], "lastTransitionTime": START})
    });
    let name = format!("01900000-0000-7000-8000-{number:012x}");
    json!({"metadata": {"name": name, "namespace": "shop", "resourceVersion": "1"}, "spec": {}, "status": {
        "fleet": "edge", "capabilities": ["AcceptsRemoteConfig"], "conditions": conditions,
        "revision": {"hash": revision, "fleetUID": "edge-uid", "epoch": 2, "since": START},
        "attributes": {"nonIdentifying": {"host.name": format!("host-{number}"), "os.type": "linux"}},
        "connection": {"transport": "HTTP", "replica": "a", "incarnation": "b", "epoch": 1, "since": START,
            "method": "EnrollmentToken", "identity": "token:shop/*", "remoteAddress": "10.0.0.1:1"},
    }})
}

fn applied(number: usize) -> Value {
    agent(number, OLD, "ConfigApplied True Applied")
}

fn overview(fleet: AgentFleet, agents: impl IntoIterator<Item = Value>) -> Overview {
    Overview::new(&[Arc::new(fleet)], &facts(agents))
}

fn page(overview: &Overview, query: &str) -> String {
    fleets::render(overview, &ViewerSelection::parse(query), None).0
}

fn table(objects: &AgentCache) -> Arc<AgentTable> {
    let fleets = FleetCache::fixed(Vec::new(), Policy::default());
    AgentTable::new(objects.clone(), fleets, Arc::default(), opamp::memory::MemoryBudget::unlimited())
}

#[test]
fn agent_of_a_silent_replica_is_not_green() {
    let mut agents = facts([agent(1, NEW, "ConfigApplied True Applied")]);
    Arc::make_mut(&mut agents[0]).doubt = Some(Doubt::NoNews);
    let overview = Overview::new(&[Arc::new(fleet("Completed", "All"))], &agents);
    assert_eq!(overview.fleets[0].cells[0].state, CellState::Unknown);
}

fn explain(agent: Value, fleets: &[AgentFleet], query: &str) -> String {
    let overview = overview(fleets[0].clone(), [agent.clone()]);
    let entries = fleets.iter().map(|fleet| Arc::new(FleetEntry::new(fleet, Offering::NoRevision).unwrap()));
    let (object, snapshot) =
        (serde_json::from_value(agent).unwrap(), FleetSnapshot::new(entries.collect(), Policy::default(), 1));
    timeline::render(&object, &overview.fleets[0].cells[0], &snapshot, &ViewerSelection::parse(query)).0
}

#[test]
fn state_compares_what_an_agent_reports_with_what_it_is_offered() {
    for (threshold, revision, condition, expected) in [
        ("All", NEW, "ConfigApplied True Applied", CellState::New),
        ("All", OLD, "ConfigApplied True Applied", CellState::Applying),
        ("0x0", NEW, "ConfigApplied True Applied", CellState::Applying),
        ("0x0", OLD, "ConfigApplied True Applied", CellState::Old),
        ("All", NEW, "ConfigApplied False Applying", CellState::Applying),
        ("All", NEW, "ConfigApplied False ComponentMissing", CellState::Failed),
        ("All", NEW, "ConfigApplied False Pending", CellState::Applying),
        ("All", NEW, "Healthy False ReportedUnhealthy", CellState::Unhealthy),
        ("All", NEW, "Connected False ConnectionClosed", CellState::Offline),
        ("All", NEW, "Accepted False PendingApproval", CellState::Unmanaged),
        ("All", NEW, "PackagesInstalled Unknown PackagesUnsupported", CellState::Unmanaged),
        ("All", NEW, "Matched False NoFleetSelects", CellState::Unmanaged),
    ] {
        let overview = overview(fleet("Progressing", threshold), [agent(1, revision, condition)]);
        assert_eq!(overview.cells().next().unwrap().state, expected, "{threshold}, {revision}, {condition}");
    }
}

#[test]
fn line_separates_the_agents_that_are_offered_the_update() {
    let overview = overview(fleet("Progressing", "0x8000000000000000"), (0..200).map(applied));
    let field = &overview.fleets[0];
    let revisions = RevisionReferences::of(&fleet("Progressing", "0x8000000000000000"));
    assert!((70..130).contains(&field.reached));
    for (index, cell) in field.cells.iter().enumerate() {
        let offered = revisions.for_agent(&cell.agent.uid, |_| None, String::clone).unwrap();
        assert_eq!(offered == NEW, index < field.reached);
    }
}

#[test]
fn first_view_has_less_than_100_kilobytes_at_scale() {
    let files = [
        include_str!("assets/index.html"),
        include_str!("assets/ui.css"),
        include_str!("assets/ui.js"),
        include_str!("assets/idiomorph.min.js"),
    ];
    let mixed = |number| match number % 3 {
        0 => applied(number),
        1 => agent(number, NEW, &format!("ConfigApplied False Failed {}", "long error ".repeat(90))),
        _ => agent(number, NEW, "Connected False ConnectionClosed"),
    };
    let view = page(&overview(fleet("Progressing", "All"), (0..10_000).map(mixed)), "");

    assert!(view.contains("10,000"), "{view}");
    let size = view.len() + files.concat().len();
    assert!(size < 100_000, "{size}");
}

fn groups(overview: &Overview) -> Vec<(&str, usize)> {
    overview.fleets[0].failures().into_iter().map(|([error, _], cells)| (error, cells.len())).collect()
}

#[test]
fn errors_that_differ_only_in_host_and_time_form_one_group() {
    let errors = ["a full disk", "2026/11/29 12:00:01 host-1 has no route", "2026/11/29 12:00:02 host-2 has no route"]
        .into_iter()
        .enumerate();
    let agents = errors.map(|(number, error)| agent(number, NEW, &format!("ConfigApplied False ConfigFailed {error}")));
    assert_eq!(groups(&overview(fleet("Halted", "All"), agents)), [("HOST has no route", 2), ("a full disk", 1)]);
}

#[test]
fn rolled_back_fleet_shows_all_refusals_of_its_attempt_with_the_whole_error() {
    let agents = [(1, START), (2, START), (3, "2026-11-29T11:59:59Z")].map(|(number, at)| {
        let mut agent = applied(number);
        agent["status"]["remoteConfig"] = json!({"failed": {"hash": "aa", "error": "bind…use", "at": at}});
        agent
    });
    let mut fleet = fleet("RolledBack", "0x0");
    let example =
        json!([{"agent": agents[0]["metadata"]["name"], "reason": "ConfigFailed", "message": "bind: in use"}]);
    fleet.status.as_mut().unwrap().failures = serde_json::from_value(example).unwrap();
    assert_eq!(groups(&overview(fleet, agents)), [("bind: in use", 2)]);
}

#[test]
fn completed_fleet_is_healthy_only_if_its_connected_agents_run_the_revision() {
    let mut fleet = fleet("Completed", "All");
    let conditions = agent(0, NEW, "Ready True Completed")["status"]["conditions"].take();
    fleet.status.as_mut().unwrap().conditions = serde_json::from_value(conditions).unwrap();
    for (other, expected) in [
        (applied(2), ">on 77aa0e1944, 1 applying<"),
        (agent(2, OLD, "Connected False ConnectionClosed"), ">healthy on 77aa0e1944, 1 offline<"),
    ] {
        let html = page(&overview(fleet.clone(), [agent(1, NEW, "ConfigApplied True Applied"), other]), "");
        assert!(html.contains(expected), "{html}");
    }
}

#[test]
fn search_lists_the_exact_name_first_and_the_table_has_pages() {
    let overview = overview(fleet("Progressing", "0x0"), (0..120).map(applied));
    let found = page(&overview, "find=HOST-7");
    assert!(found.contains("Found: 11 agents") && found.find(">host-7") == found.find(">host-7<"), "{found}");
    assert!(page(&overview, "show=table&index=999").contains("101 to 120 of 120"));
    assert!(page(&overview, "show=failures").contains("unhealthy: 0 agents"));
}

#[test]
fn texts_of_agents_become_neither_markup_nor_commands() {
    let hostile = r#""><img src=x>;reboot"#;
    let mut agent = agent(1, NEW, &format!("ConfigApplied False ConfigFailed <img>{hostile}"));
    agent["status"]["attributes"] = json!({"identifying": {"host.name": hostile, "service.name": hostile}});
    let timeline = explain(agent.clone(), &[fleet("Halted", "All")], "context=a';reboot");
    assert!(timeline.contains("diff agent 01900000-0000-7000-8000-000000000001 -n shop --context='a?;reboot'\""));
    let overview = overview(fleet("Halted", "All"), [agent]);
    for html in [page(&overview, ""), page(&overview, "show=table"), page(&overview, "find=<img"), timeline] {
        assert!(html.contains("&lt;img") && !html.contains("<img"), "{html}");
    }
}

#[test]
fn timeline_names_the_selector_and_the_other_matching_fleets() {
    let mut all = fleet("Completed", "All");
    (all.metadata.name, all.metadata.uid, all.spec.priority) = (Some("all".into()), Some("all-uid".into()), -1);
    let html = explain(applied(1), &[fleet("Progressing", "0x0"), all], "context=prod-eu");
    assert!(html.contains("edge, because it selects os.type=linux (also matches &quot;all&quot;, lower priority)"));
    assert!(html.contains("-n shop --context=prod-eu"), "{html}");
}

#[test]
fn only_the_page_itself_on_a_loopback_name_gets_answers() {
    for (host, name, value, expected) in [
        ("127.0.0.1:5000", "sec-fetch-site", "none", true),
        ("localhost:5000", "origin", "http://localhost:5000", true),
        ("[::1]", "sec-fetch-site", "same-origin", true),
        ("", "accept", "*/*", false),
        ("localhost.example.com:5000", "sec-fetch-site", "same-origin", false),
        ("localhost:1@example.com", "accept", "*/*", false),
        ("localhost:5000", "origin", "http://localhost:5001", false),
        ("localhost:5000", "origin", "null", false),
        ("localhost:5000", "sec-fetch-site", "same-site", false),
        ("localhost:5000", "sec-fetch-site", "cross-site", false),
    ] {
        let request = Request::get("/").header("host", host).header(name, value).body(()).unwrap();
        assert_eq!(is_from_this_page(request.headers()), expected, "{host}, {name}: {value}");
    }
}

#[tokio::test(start_paused = true)]
async fn viewers_share_one_overview_that_merges_the_changes_of_250_ms() {
    let (agents, feed) = (AgentCache::with_agents([applied(0)]), OverviewFeed::default());
    let fleets = FleetCache::fixed(Vec::new(), Policy::default());
    let view = async {
        let (mut viewer, start) = (feed.subscribe(), Instant::now());
        assert!(Arc::ptr_eq(&feed.next(&mut viewer).await, &feed.next(&mut feed.subscribe()).await));
        (2..=9).for_each(|count| agents.relist((0..count).map(applied)));
        assert_eq!((feed.next(&mut viewer).await.unmatched.len(), start.elapsed().as_millis()), (9, 250));
        assert!(timeout(Duration::from_secs(60), feed.next(&mut viewer)).await.is_err(), "nothing has changed");
    };
    tokio::select! {
        () = feed.run(agents.clone(), table(&agents), &fleets) => panic!("the feed has ended"),
        () = view => {}
    }
}

fn server(table: Arc<AgentTable>, api_server: &ApiServer, leader: &watch::Sender<Option<Leader>>) -> Arc<UiServer> {
    Arc::new(UiServer {
        feed: OverviewFeed::default(),
        fleet_cache: FleetCache::fixed(Vec::new(), Policy::default()),
        objects: AgentCache::with_agents([applied(1)]),
        table,
        leader: leader.subscribe(),
        replicas: ReplicaClient::new(&ReplicaCertificate::default()).unwrap(),
        client: api_server.client(),
        requests: ApiRequests::new(RateLimits::default()),
        ages: WatchAges::default(),
    })
}

#[tokio::test(start_paused = true)]
async fn plugin_gets_the_table_only_from_a_leader_that_can_name_the_silent_replicas() {
    let replicas = SharedLiveness::default();
    let fleets = FleetCache::fixed(Vec::new(), Policy::default());
    let budget = opamp::memory::MemoryBudget::unlimited();
    let table = AgentTable::new(AgentCache::with_agents([]), fleets, Arc::clone(&replicas), budget);
    let router = server(Arc::clone(&table), &ApiServer::default(), &watch::Sender::default()).router();
    let ask = async || {
        let request = Request::get(WITHOUT_OBJECT_PATH).header("host", "localhost").body(axum::body::Body::empty());
        tower::ServiceExt::oneshot(router.clone(), request.unwrap()).await.unwrap()
    };
    let term = table.begin_term();
    assert_eq!(ask().await.status(), 503, "the Leases are not listed");

    let lease = json!({"metadata": {"name": "dead", "resourceVersion": "1"}, "spec": {"holderIdentity": "dead_1"}});
    for event in [Event::Init, Event::InitApply(serde_json::from_value(lease).unwrap()), Event::InitDone] {
        replicas.lock().apply(event, Instant::now().into_std());
    }
    assert_eq!(ask().await.collect().await.unwrap().to_bytes(), "{\"End\":{\"silent_replicas\":[\"dead\"]}}\n");

    let (answer, ()) = tokio::join!(biased; ask(), async { drop(term) });
    assert_eq!(answer.status(), 503, "the term ends while the leader waits for the replica");
}

#[tokio::test]
async fn only_opening_an_agent_reads_its_object_which_may_be_missing() {
    let api_server = ApiServer::with_kinds([Agent::crd()]);
    api_server.put("agents", applied(1));
    let leader = watch::Sender::default();
    let server = server(table(&AgentCache::with_agents([applied(1)])), &api_server, &leader);
    let shared = Arc::clone(&server);
    tokio::spawn(
        async move { shared.feed.run(shared.objects.clone(), table(&shared.objects), &shared.fleet_cache).await },
    );
    for (path, expected) in [("/events", vec![]), ("/agent", vec![Method::GET])] {
        let request = Request::get(format!("{path}?find=host&agent=shop/01900000-0000-7000-8000-000000000001"));
        let request = request.header("host", "localhost").body(axum::body::Body::empty()).unwrap();
        let mut response = tower::ServiceExt::oneshot(Arc::clone(&server).router(), request).await.unwrap();
        assert!(format!("{:?}", response.frame().await).contains("host-1"));
        let methods: Vec<_> = api_server.take_requests().into_iter().map(|request| request.method).collect();
        assert_eq!(methods, expected);
    }

    api_server.delete("agents", "shop", "01900000-0000-7000-8000-000000000001");
    let request = Request::get("/agent?agent=shop/01900000-0000-7000-8000-000000000001").header("host", "localhost");
    let request = request.body(axum::body::Body::empty()).unwrap();
    let mut response = tower::ServiceExt::oneshot(server.router(), request).await.unwrap();
    let page = format!("{:?}", response.frame().await);
    assert!(page.contains("host-1") && page.contains("has no Agent object"), "{page}");
}
