//! `diff`: compares two stored revisions of a fleet, without content from Secrets.

use std::{
    collections::{BTreeMap, BTreeSet},
    process::ExitCode,
};

use anyhow::{Context as _, Result, ensure};
use kube::ResourceExt as _;
use opamp::{InstanceUid, messages::ServerToAgent, offers::OfferHash};
use opamp_operator_api::{agent::Agent, agent_fleet::AgentFleet, remote_config::ConfigFormat};
use opamp_operator_core::{
    fleets::LoadedRevision,
    revisions::{
        revision::{ContentOrigin, Revision, SecretContent},
        revision_secret::revision_secret_name,
        secret_redactor::REDACTED,
    },
    rollout::history,
};
use prost::Message as _;
use similar::TextDiff;

use crate::{
    cluster::{Cluster, attributes, get},
    terminal::{BOLD, GREEN, PLAIN, Page, RED, note},
};

/// The texts to compare, by name.
type Texts = BTreeMap<String, String>;

#[derive(clap::Args)]
pub(crate) struct DiffArguments {
    kind: DiffKind,
    /// The name of the fleet, or the instance UID or host.name of the agent.
    name: String,
    /// The old revision. Default: the current one, or the previous one if the new revision is the current one.
    #[arg(long, value_name = "REVISION")]
    from: Option<String>,
    /// The new revision. Default: the update revision of the fleet.
    #[arg(long, value_name = "REVISION")]
    to: Option<String>,
}

#[derive(Clone, Copy, clap::ValueEnum)]
enum DiffKind {
    /// All files, selectors and settings.
    Fleet,
    /// The files of one agent, with rendered templates.
    Agent,
}

pub(crate) async fn run(arguments: &DiffArguments, cluster: &Cluster<'_>) -> Result<ExitCode> {
    let DiffArguments { kind, name, from, to } = arguments;
    let (fleet, agent) = match kind {
        DiffKind::Fleet => (cluster.find_fleet(name).await?, None),
        DiffKind::Agent => {
            let agent = cluster.find_agent(name).await?;
            let fleet = agent.status.as_ref().and_then(|status| status.fleet.as_ref());
            let fleet =
                fleet.with_context(|| format!("the agent has no fleet; see: kubectl opamp explain agent {name}"))?;
            (get(&cluster.beside(&agent), fleet).await?, Some(agent))
        }
    };
    let status = fleet.status.clone().unwrap_or_default();
    let to = to.clone().or(status.update_revision).context("the fleet has no revision; see: kubectl opamp status")?;
    let from = from.clone().or_else(|| status.current_revision.filter(|current| current != short(&to)));
    let old = match from.as_deref().or_else(|| previous_revision(&fleet)) {
        Some(hash) => load(hash, &fleet, cluster).await?,
        None => Revision::default(),
    };
    let page = render(&old, &load(&to, &fleet, cluster).await?, agent.as_ref())?;
    if page == Page::default() {
        note("No differences.");
        return Ok(ExitCode::SUCCESS);
    }
    page.print()?;
    Ok(ExitCode::FAILURE)
}

/// Returns the form of a hash that names a revision.
pub(crate) fn short(hash: &str) -> &str {
    hash.get(..10).unwrap_or(hash)
}

/// Returns the last revision that was completed before the current one.
pub(crate) fn previous_revision(fleet: &AgentFleet) -> Option<&str> {
    Some(short(&history::previous(fleet.status.as_ref()?)?.hash))
}

/// Checks that the fleet keeps a revision, and returns its name.
pub(crate) fn kept_revision<'a>(hash: &'a str, fleet: &AgentFleet) -> Result<&'a str> {
    let kept: Vec<_> = fleet.status.iter().flat_map(|status| &status.revisions).map(|it| short(&it.hash)).collect();
    ensure!(
        kept.contains(&short(hash)),
        "fleet {} has no revision {hash}; it keeps: {}",
        fleet.name_any(),
        kept.join(", ")
    );
    Ok(short(hash))
}

pub(crate) async fn load(hash: &str, fleet: &AgentFleet, cluster: &Cluster<'_>) -> Result<Revision> {
    let name = revision_secret_name(&fleet.name_any(), kept_revision(hash, fleet)?);
    let secret = get(&cluster.beside(fleet), &name).await?;
    let (found, revision) = Revision::from_secret(&secret).with_context(|| format!("cannot use Secret {name}"))?;
    ensure!(found.short() == short(hash), "Secret {name} contains another revision");
    Ok(revision)
}

pub(crate) fn render(old: &Revision, new: &Revision, agent: Option<&Agent>) -> Result<Page> {
    let texts = |revision| match agent {
        Some(agent) => agent_texts(redact(revision, old), agent),
        None => fleet_texts(redact(revision, old)),
    };
    let (before, after, mut page) = (texts(old)?, texts(new)?, Page::default());
    let hashes = [old, new].map(|revision| revision.hash().short());
    for name in before.keys().chain(after.keys()).collect::<BTreeSet<_>>() {
        let sides = [before.get(name), after.get(name)];
        if sides[0] == sides[1] {
            continue;
        }
        for ((mark, hash), side) in ["---", "+++"].iter().zip(&hashes).zip(sides) {
            page.styled(
                BOLD,
                if side.is_some() { format!("{mark} {hash}/{name}") } else { format!("{mark} /dev/null") },
            );
        }
        let [left, right] = sides.map(|side| side.map_or("", String::as_str));
        for line in TextDiff::from_lines(left, right).unified_diff().to_string().split_terminator('\n') {
            let style = match line.chars().next() {
                Some('+') => GREEN,
                Some('-') => RED,
                Some(_) | None => PLAIN,
            };
            page.styled(style, line);
        }
    }
    Ok(page)
}

/// Replaces content from Secrets with a mark that shows whether it differs from `old`. This happens before templates
/// are rendered, because a template can transform a secret.
pub(crate) fn redact(revision: &Revision, old: &Revision) -> Revision {
    let mark = |is_equal| if is_equal { REDACTED } else { "[redacted, changed]" };
    let mut revision = revision.clone();
    for entry in &mut revision.entries {
        let old = old.entries.iter().find(|old| old.name == entry.name);
        for file in entry.files.iter_mut().filter(|file| file.origin == ContentOrigin::Secret) {
            file.body = format!("{}\n", mark(old.is_some_and(|old| old.files.contains(file)))).into();
        }
        for (name, value) in entry.values.iter_mut().filter(|(_, value)| value.origin == ContentOrigin::Secret) {
            value.text = mark(old.and_then(|old| old.values.get(name)) == Some(value)).into();
        }
    }
    revision
}

/// Returns each file, and one more text with the rest of the revision.
fn fleet_texts(mut revision: Revision) -> Result<Texts> {
    let mut texts = Texts::new();
    for entry in &mut revision.entries {
        for file in &mut entry.files {
            texts.insert(format!("{}/{}", entry.name, file.name), as_text(&std::mem::take(&mut file.body)));
        }
    }
    if revision != Revision::default() {
        texts.insert("settings".into(), serde_saphyr::to_string(&revision)?);
    }
    Ok(texts)
}

pub(crate) fn agent_texts(mut revision: Revision, agent: &Agent) -> Result<Texts> {
    // The user also wants to see a file that is not valid YAML.
    revision.entries.iter_mut().for_each(|entry| entry.format = ConfigFormat::Opaque);
    let uid = InstanceUid::from_name(&agent.name_any()).context("the name of the Agent is not an instance UID")?;
    let offer = LoadedRevision::new(revision.hash(), revision).offer(&uid, &attributes(agent), SecretContent::Offered);
    let Some(offer) = offer.context("cannot render the files; kubectl opamp diff fleet shows the templates")? else {
        return Ok(Texts::new());
    };
    let config = ServerToAgent::decode(offer.encoded.clone())?.remote_config.and_then(|remote| remote.config);
    Ok(config.unwrap_or_default().config_map.into_iter().map(|(name, file)| (name, as_text(&file.body))).collect())
}

pub(crate) fn as_text(body: &[u8]) -> String {
    std::str::from_utf8(body)
        .map_or_else(|_| format!("binary content with SHA-256 {}\n", OfferHash::of(body)), Into::into)
}
