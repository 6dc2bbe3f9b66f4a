//! `--check`: finds what would fail later, although the file itself is right. It changes nothing.

use std::{collections::BTreeMap, fs, path::Path};

use rustix::fs::{Access, access};

use crate::{collector::readers::AddedReaders, release::Releases, rendition, settings::Settings, storage};

/// Returns one sentence for each problem, as the user who runs the check would have it.
pub fn problems(settings: &Settings) -> Vec<String> {
    [token, validator, storage_directory, stored_release].iter().filter_map(|check| check(settings)).collect()
}

fn token(settings: &Settings) -> Option<String> {
    let path = settings.server.token_file.as_ref()?;
    let error = fs::read(path).err()?;
    Some(format!("server.token_file: cannot read {}: {error}", path.display()))
}

fn validator(settings: &Settings) -> Option<String> {
    let program = settings.agent.validate.first().filter(|program| !program.contains("{executable}"))?;
    let is_missing = !settings.agent.can_run(Path::new(program));
    is_missing.then(|| format!("agent.validate: {program} does not exist, or cannot be run"))
}

fn storage_directory(settings: &Settings) -> Option<String> {
    let existing = settings.storage.ancestors().find(|directory| directory.exists())?;
    let error = access(existing, Access::WRITE_OK | Access::EXEC_OK).err()?;
    Some(format!("storage.directory: cannot write to {}: {error}", existing.display()))
}

fn stored_release(settings: &Settings) -> Option<String> {
    let mut releases: Releases = storage::read(&settings.storage);
    releases.restrict(settings.capabilities, |_| true);
    let error = rendition::render(releases.current(), settings, &BTreeMap::new(), AddedReaders::default()).err()?;
    Some(format!("the agent could not run its present configuration with this file: {error}"))
}
