//! Packages of the shell agent: only what is signed runs, and only inside of the storage directory.

use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    mem,
    net::TcpListener,
};

use flate2::{Compression, write::GzEncoder};
use opamp::{
    capabilities::CapabilitySet,
    messages::{AgentCapabilities, DownloadableFile, PackageStatusEnum, PackageType, PackagesAvailable, ServerToAgent},
};
use serde_json::json;
use tar::{EntryType, Header};

use crate::harness::{
    AGENT, Machine, Scheme, Server, Supervisor, assert_contains, free_address, offers, shell_agent, wait_for,
    wait_until,
};

over!(an_archive_upgrades_the_agent_and_an_empty_offer_undoes_it, ws: Ws, https: Https);
fn an_archive_upgrades_the_agent_and_an_empty_offer_undoes_it(scheme: Scheme) {
    let server = Server::start(scheme);
    let machine = Machine::new(&server);
    let supervisor = configure(&machine, &server);
    let content =
        archive(&[("README", EntryType::Regular, "read me"), (AGENT, EntryType::Regular, &shell_agent("2.0.0"))]);
    let mut file = server.publish("agent.tar.gz", &content);
    file.headers = Some(offers::header("X-Key", "download"));
    let package = offers::package("2.0.0", file);

    server.offer(&package).unwrap();

    assert_eq!(machine.await_run("first").version, "2.0.0");
    assert_eq!(server.requests()[0].header("X-Key"), Some("download"));
    server.await_attribute("service.version", "2.0.0");
    supervisor.stop();
    let _supervisor = machine.reconnect(&server);
    assert_eq!(machine.await_run("first").version, "2.0.0");
    let status =
        server.receive("the stored package", |message| message.package_statuses?.packages.remove(offers::PACKAGE));
    assert_eq!(status.agent_has_version, "2.0.0");

    let nothing = PackagesAvailable { all_packages_hash: "nothing".into(), ..PackagesAvailable::default() };
    server.send(&ServerToAgent { packages_available: Some(nothing), ..ServerToAgent::default() });
    wait_until("the original executable", || machine.running().version == "1.0.0");
}

#[test]
fn a_configuration_waits_for_the_package_of_the_same_message() {
    let server = Server::start(Scheme::Ws);
    let machine = Machine::new(&server);
    let _supervisor = configure(&machine, &server);
    let package = offers::package("2.0.0", server.publish("agent", shell_agent("2.0.0").as_bytes()));

    server.send(&ServerToAgent { remote_config: offers::config("name=second").remote_config, ..package });

    machine.await_run("second");
    assert!(!machine.runs().iter().any(|run| run.name == "second" && run.version == "1.0.0"));
}

#[test]
fn an_executable_that_has_changed_on_the_disk_is_not_run_but_fetched_again() {
    let server = Server::start(Scheme::Ws);
    let machine = Machine::new(&server);
    let supervisor = configure(&machine, &server);
    let package = offers::package("2.0.0", server.publish("agent", shell_agent("2.0.0").as_bytes()));
    server.offer(&package).unwrap();
    supervisor.stop();
    let installed =
        machine.files().into_iter().find(|file| file.starts_with(machine.storage()) && file.ends_with(AGENT));
    fs::write(installed.unwrap(), shell_agent("6.6.6")).unwrap();

    let _supervisor = machine.reconnect(&server);
    assert_eq!(machine.await_run("first").version, "1.0.0");
    server.offer(&package).unwrap();

    assert_eq!(machine.await_run("first").version, "2.0.0");
}

#[test]
fn a_wrong_signature_is_not_even_downloaded() {
    let server = Server::start(Scheme::Ws);
    let stranger = Server::start(Scheme::Ws);
    let machine = Machine::new(&server);
    let _supervisor = configure(&machine, &server);
    let file = server.publish("agent", marking_agent().as_bytes());

    for signature in [
        stranger.publish("agent", marking_agent().as_bytes()).signature,
        server.publish("other", b"another file").signature,
        "not base64".into(),
        "".into(),
    ] {
        let offer = offers::package("2.0.0", DownloadableFile { signature, ..file.clone() });
        assert_contains(&server.offer(&offer).unwrap_err(), "sign");
        assert!(server.requests().is_empty());
    }

    assert_nothing_is_installed(&machine);
}

#[test]
fn a_file_with_a_wrong_hash_installs_nothing() {
    let server = Server::start(Scheme::Ws);
    let machine = Machine::new(&server);
    let _supervisor = configure(&machine, &server);
    let signed = server.publish("agent", shell_agent("2.0.0").as_bytes());
    server.publish("agent", marking_agent().as_bytes());

    let reason = server.offer(&offers::package("2.0.0", signed)).unwrap_err();

    assert_contains(&reason, "hash");
    assert_nothing_is_installed(&machine);
}

#[test]
fn an_archive_with_links_or_paths_to_the_outside_installs_nothing() {
    let server = Server::start(Scheme::Ws);
    let machine = Machine::new(&server);
    let _supervisor = configure(&machine, &server);
    let agent = marking_agent();
    let absolute = machine.path("escaped").display().to_string();

    for entry @ (name, ..) in [
        ("../escaped", EntryType::Regular, "text"),
        ("bin/../../../escaped", EntryType::Regular, "text"),
        (&absolute, EntryType::Regular, "text"),
        ("escaped-symlink", EntryType::Symlink, "/etc"),
        ("escaped-hard-link", EntryType::Link, "/etc/passwd"),
        ("escaped-device", EntryType::Char, ""),
    ] {
        // The harmless entry comes first, so the supervisor must read on after it has found the executable.
        let file = server.publish("agent.tar.gz", &archive(&[(AGENT, EntryType::Regular, &agent), entry]));
        assert_contains(&server.offer(&offers::package("2.0.0", file)).unwrap_err(), name);
    }

    assert_nothing_is_installed(&machine);
    assert!(!machine.files().iter().any(|path| path.to_string_lossy().contains("escaped")));
}

#[test]
fn without_a_local_key_nothing_is_installed() {
    let server = Server::start(Scheme::Ws);
    let mut machine = Machine::new(&server);
    machine.file["policy"] = json!({});
    let _supervisor = machine.connect(&server);
    assert!(!CapabilitySet::from_bits(server.first_report().capabilities).has(AgentCapabilities::AcceptsPackages));

    server.send(&offers::package("2.0.0", server.publish("agent", marking_agent().as_bytes())));
    // The supervisor takes packages before configurations.
    server.send(&offers::config("name=first"));
    wait_for("the outcome", || server.outcome(&offers::config("name=first"))).unwrap();

    assert!(server.requests().is_empty());
    assert_nothing_is_installed(&machine);
}

#[test]
fn an_addon_is_refused() {
    let server = Server::start(Scheme::Ws);
    let machine = Machine::new(&server);
    let _supervisor = configure(&machine, &server);
    let mut offer = offers::package("2.0.0", server.publish("agent", marking_agent().as_bytes()));
    offer.packages_available.as_mut().unwrap().packages.get_mut(offers::PACKAGE).unwrap().set_type(PackageType::Addon);

    assert_contains(&server.offer(&offer).unwrap_err(), "no addon");

    assert_nothing_is_installed(&machine);
}

#[test]
fn an_interrupted_download_reports_progress_and_resumes() {
    let server = Server::start(Scheme::Ws);
    let machine = Machine::new(&server);
    let _supervisor = configure(&machine, &server);
    let package = stall_halfway(&server);

    server.break_download();

    wait_for("the outcome", || server.outcome(&package)).unwrap();
    assert_eq!(machine.running().version, "2.0.0");
    let ranges: Vec<_> = server.requests().iter().map(|request| request.header("Range").map(str::to_owned)).collect();
    assert_eq!(ranges, [None, Some(format!("bytes={HALF}-"))]);
}

#[test]
fn a_download_resumes_after_a_restart() {
    let server = Server::start(Scheme::Ws);
    let machine = Machine::new(&server);
    let supervisor = configure(&machine, &server);
    let package = stall_halfway(&server);

    supervisor.stop();
    let _supervisor = machine.reconnect(&server);

    server.offer(&package).unwrap();
    assert_eq!(machine.running().version, "2.0.0");
    assert_eq!(server.requests()[0].header("Range"), Some(format!("bytes={HALF}-").as_str()));
}

#[test]
fn a_download_begins_again_if_its_first_part_is_damaged() {
    let server = Server::start(Scheme::Ws);
    let machine = Machine::new(&server);
    let supervisor = configure(&machine, &server);
    let package = stall_halfway(&server);
    supervisor.stop();
    let part = machine.files().into_iter().find(|file| file.extension() == Some("download".as_ref()));
    fs::write(part.unwrap(), vec![0; HALF]).unwrap();

    let _supervisor = machine.reconnect(&server);

    server.offer(&package).unwrap();
    assert_eq!(machine.running().version, "2.0.0");
}

#[test]
fn the_offered_headers_do_not_follow_a_redirect_to_another_host() {
    let server = Server::start(Scheme::Ws);
    let machine = Machine::new(&server);
    let _supervisor = configure(&machine, &server);
    let store = TcpListener::bind(free_address()).unwrap();
    store.set_nonblocking(true).unwrap();
    let mut file = server.publish("agent", shell_agent("2.0.0").as_bytes());
    let location = mem::replace(&mut file.download_url, format!("http://{}/agent", store.local_addr().unwrap()));
    file.headers = Some(offers::header("X-Key", "secret"));
    let package = offers::package("2.0.0", file);

    server.send(&package);
    let (mut stream, _) = wait_for("the download", || store.accept().ok());
    let head: Vec<_> =
        BufReader::new(&stream).lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
    write!(stream, "HTTP/1.1 302 Found\r\nlocation: {location}\r\ncontent-length: 0\r\n\r\n").unwrap();

    wait_for("the outcome", || server.outcome(&package)).unwrap();
    assert!(head.contains(&"x-key: secret".to_owned()), "{head:?}");
    assert_eq!(server.requests()[0].header("X-Key"), None);
}

#[test]
fn a_download_from_another_host_gets_no_token() {
    let server = Server::start(Scheme::Ws);
    let mirror = Server::start(Scheme::Http);
    let mut machine = Machine::new(&server);
    machine.file["server"]["token_file"] = json!(machine.write("token", "secret"));
    machine.file["server"]["headers"] = json!({"X-Tenant": "secret"});
    machine.write("release.pub", mirror.release_key());
    let _supervisor = configure(&machine, &server);

    server.offer(&offers::package("2.0.0", mirror.publish("agent", shell_agent("2.0.0").as_bytes()))).unwrap();

    let download = wait_for("the download", || mirror.requests().pop());
    assert_eq!(download.header("Authorization"), None);
    assert_eq!(download.header("X-Tenant"), None);
}

/// Half of the size of the package in [`stall_halfway`].
const HALF: usize = 500_000;

/// Offers a package, and waits until the supervisor reports that it has the half that the server sends.
fn stall_halfway(server: &Server) -> ServerToAgent {
    let mut content = shell_agent("2.0.0").into_bytes();
    content.resize(2 * HALF, b'#');
    let package = offers::package("2.0.0", server.publish("agent", &content));
    server.stall_next_download_after(HALF);
    server.send(&package);
    server.receive("a progress of 50 %", |message| {
        let status = message.package_statuses?.packages.remove(offers::PACKAGE)?;
        let is_halfway = (status.download_details?.download_percent - 50.0).abs() < 1e-6;
        (status.status() == PackageStatusEnum::Downloading && is_halfway).then_some(())
    });
    package
}

fn configure(machine: &Machine, server: &Server) -> Supervisor {
    let supervisor = machine.connect(server);
    server.offer(&offers::config("name=first")).unwrap();
    supervisor
}

/// Returns an agent that leaves a mark whenever it is executed.
fn marking_agent() -> String {
    shell_agent("2.0.0").replacen('\n', "\ntouch \"$MACHINE/mark\"\n", 1)
}

#[track_caller]
fn assert_nothing_is_installed(machine: &Machine) {
    assert!(!machine.path("mark").exists(), "the package was executed");
    let runs = machine.runs();
    assert!(matches!(&runs[..], [run] if run.version == "1.0.0" && run.is_alive()), "{runs:?}");
}

/// Returns a `.tar.gz`. The text of an entry is its content, or the target of a link.
fn archive(entries: &[(&str, EntryType, &str)]) -> Vec<u8> {
    let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::fast()));
    for &(name, kind, text) in entries {
        let mut header = Header::new_gnu();
        // `set_path` refuses the names that these tests need.
        header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
        header.set_entry_type(kind);
        header.set_mode(if name == AGENT { 0o755 } else { 0o644 });
        if kind.is_symlink() || kind.is_hard_link() {
            header.set_link_name(text).unwrap();
        }
        let content = if kind.is_file() { text } else { "" };
        header.set_size(content.len() as u64);
        header.set_cksum();
        archive.append(&header, content.as_bytes()).unwrap();
    }
    archive.into_inner().unwrap().finish().unwrap()
}
