//! Certificate requests that ask for more than an agent may have.

use std::{fs, path::PathBuf, process::Command};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{Api, ListParams};

use super::{TOKEN, World, asking, certificate_in, report};
use crate::harness::{
    scripted::{BAD_REQUEST, error_kind, new_uid, uid_text},
    system,
};

/// Creates keys and requests with openssl, including invalid ones.
struct OpenSsl {
    folder: PathBuf,
}

impl OpenSsl {
    fn run(&self, arguments: &str) -> String {
        let mut command = Command::new("openssl");
        command.current_dir(&self.folder).args(arguments.split(' '));
        system::run(command, "").unwrap_or_else(|error| panic!("openssl {arguments}: {error}"))
    }

    fn key(&self, name: &str, how: &str) {
        self.run(&format!("genpkey {how} -out {name}.key"));
    }

    fn request(&self, key: &str, more: &str) -> Vec<u8> {
        self.run(&format!("req -new -key {key}.key {more}")).into_bytes()
    }

    /// What the certificate says, as openssl prints it.
    fn read(&self, certificate: &str) -> String {
        fs::write(self.folder.join("issued.crt"), certificate).expect("a file");
        self.run("x509 -noout -text -in issued.crt")
    }
}

fn pem(der: &[u8]) -> Vec<u8> {
    let text = BASE64_STANDARD.encode(der);
    format!("-----BEGIN CERTIFICATE REQUEST-----\n{text}\n-----END CERTIFICATE REQUEST-----\n").into_bytes()
}

/// Sends a request. Returns the certificate or the error message.
async fn ask(world: &World, uid: &Bytes, request: &[u8]) -> Result<String, String> {
    let mut socket = world.caller().bearer(TOKEN).websocket().await.expect("a member of the fleet");
    let answer = socket.exchange(&report(uid)).await;
    assert_eq!(error_kind(&answer), None, "{answer:?}");
    let mut asking = asking(uid, request);
    asking.sequence_num = 2;
    let mut answer = socket.exchange(&asking).await;
    loop {
        if let Some(error) = &answer.error_response {
            assert_eq!(error.r#type, BAD_REQUEST, "{error:?}");
            return Err(error.error_message.clone());
        }
        if let Some(certificate) = certificate_in(&answer) {
            return Ok(certificate);
        }
        answer = socket.answer().await;
    }
}

/// The certificates of an agent that are in the cluster.
async fn count_certificates(world: &World, uid: &Bytes) -> usize {
    let secrets: Api<Secret> = Api::namespaced(world.scenario.client.clone(), &world.scenario.namespace);
    let listed = secrets.list(&ListParams::default().fields("type=opamp.dev/agent-certificate")).await;
    let of_agent = format!("opamp-cert-{}", uid_text(uid));
    let names = listed.expect("the API server lists").items.into_iter().filter_map(|it| it.metadata.name);
    names.filter(|name| name.starts_with(&of_agent)).count()
}

/// Returns requests that the operator must refuse. `named` and `name` are the UID and the URI of another agent.
fn invalid_requests(openssl: &OpenSsl, named: &str, name: &str) -> Vec<(&'static str, Vec<u8>)> {
    openssl.key("good", "-algorithm EC -pkeyopt ec_paramgen_curve:P-256");
    openssl.key("weak", "-algorithm RSA -pkeyopt rsa_keygen_bits:1024");
    openssl.key("exponent", "-algorithm RSA -pkeyopt rsa_keygen_bits:2048 -pkeyopt rsa_keygen_pubexp:3");
    openssl.key("curve", "-algorithm EC -pkeyopt ec_paramgen_curve:secp256k1");
    let good = openssl.request("good", "-subj /CN=collector");
    let der = openssl.folder.join("good.der");
    openssl.run(&format!("req -new -key good.key -subj /CN=collector -outform DER -out {}", der.display()));
    let der = fs::read(der).expect("the request");
    let mut forged = der.clone();
    // The first letter of the subject's name: what was signed is not what it says now.
    let place = forged.windows(9).position(|part| part == b"collector").expect("the subject");
    forged[place] = b'C';
    let key = fs::read(openssl.folder.join("good.key")).expect("the key");
    vec![
        ("RSA of 1024 bits", openssl.request("weak", "-subj /CN=collector")),
        ("RSA with the exponent 3", openssl.request("exponent", "-subj /CN=collector")),
        ("a curve that is not served", openssl.request("curve", "-subj /CN=collector")),
        ("signed with SHA-1", openssl.request("good", "-sha1 -subj /CN=collector")),
        ("the name of another agent", openssl.request("good", &format!("-subj /CN={named}"))),
        (
            "the certificate name of another agent",
            openssl.request("good", &format!("-subj /CN=x -addext subjectAltName=URI:{name}")),
        ),
        (
            "a URN of another agent",
            openssl.request("good", &format!("-subj /CN=x -addext subjectAltName=URI:urn:uuid:{named}")),
        ),
        ("DER", der.clone()),
        ("not signed with its key", pem(&forged)),
        ("cut off", pem(&der[..der.len() - 9])),
        ("with something behind it", pem(&[&der[..], &[0; 9]].concat())),
        ("twice", [&good[..], &good[..]].concat()),
        ("a private key", key),
        ("17 KiB", [&good[..], &vec![b'\n'; 17 << 10]].concat()),
        ("nothing", Vec::new()),
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn rejects_invalid_csrs_and_stores_nothing() {
    let world = World::begin("bad-csr").await;
    let openssl = OpenSsl { folder: world.scenario.folder.clone() };
    let (victim, _) = world.enrolled().await;
    let (named, name) = (uid_text(&victim), world.name(&world.scenario.namespace, "edge", &victim));
    for (case, request) in invalid_requests(&openssl, &named, &name) {
        let uid = new_uid();
        let refusal = ask(&world, &uid, &request).await.expect_err(case);
        println!("{case}: {refusal}");
        assert!(!refusal.contains("BEGIN") && !refusal.contains(&named), "{case}: nothing is quoted");
        assert_eq!(count_certificates(&world, &uid).await, 0, "{case}: nothing is stored");
    }
    assert_eq!(count_certificates(&world, &victim).await, 1, "the victim has its own");
    world.served("after bad requests").await;
}

/// What openssl must never print for the certificate of an agent.
const FORBIDDEN: [&str; 7] =
    ["CA:TRUE", "DNS:", "IP Address:", "Server Authentication", "Certificate Sign", "system:masters", "Any Extended"];

#[tokio::test(flavor = "multi_thread")]
async fn issued_certificate_ignores_names_and_extensions_in_the_csr() {
    let world = World::begin("greedy-csr").await;
    let openssl = OpenSsl { folder: world.scenario.folder.clone() };
    openssl.key("own", "-algorithm EC -pkeyopt ec_paramgen_curve:P-256");
    let foreign = world.name("bank", "branch", &new_uid());
    for (case, more) in [
        (
            "CA:TRUE",
            "-subj /CN=x -addext basicConstraints=critical,CA:TRUE -addext keyUsage=keyCertSign,cRLSign".to_owned(),
        ),
        (
            "names of the server",
            "-subj /CN=opamp-operator -addext subjectAltName=DNS:localhost,IP:127.0.0.1".to_owned(),
        ),
        (
            "the name of nobody in another tenant",
            format!(
                "-subj /O=system:masters/CN=x -addext subjectAltName=DNS:{}",
                foreign.rsplit('/').nth(2).unwrap_or_default()
            ),
        ),
        (
            "to be a server",
            "-subj /CN=x -addext extendedKeyUsage=serverAuth,codeSigning,anyExtendedKeyUsage".to_owned(),
        ),
        ("a request of another agent once more", "-subj /CN=collector".to_owned()),
    ] {
        let uid = new_uid();
        let issued = ask(&world, &uid, &openssl.request("own", &more)).await.expect(case);
        let text = openssl.read(&issued);
        println!("{case}: {text}");
        let name = world.name(&world.scenario.namespace, "edge", &uid);
        assert!(text.contains(&format!("URI:{name}")), "{case}: its own name");
        assert_eq!(text.matches("URI:").count(), 1, "{case}: and no other");
        assert!(text.contains("TLS Web Client Authentication"), "{case}");
        for more in FORBIDDEN {
            assert!(!text.contains(more), "{case}: {more}");
        }
    }
}
