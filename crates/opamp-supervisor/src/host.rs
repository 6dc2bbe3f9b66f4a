//! What all parts of the supervisor share.

use std::path::PathBuf;

use crate::{agent::Reaper, release::InstalledPackage, settings::Settings, storage::Storage};

/// The supervisor's file, and the parts of the machine that it uses.
#[derive(Clone, Copy)]
pub struct Host<'a> {
    pub settings: &'a Settings,
    pub storage: &'a Storage,
    pub reaper: &'a Reaper,
}

impl Host<'_> {
    /// Returns the agent's executable: that of the package, or else that of the file.
    pub fn executable(&self, package: Option<&InstalledPackage>) -> PathBuf {
        match package {
            Some(package) => self.storage.package(&package.content_hash).directory.join(&package.executable),
            None => self.settings.agent.executable.clone(),
        }
    }
}
