//! The objects of a cluster before and after a change.

use std::collections::{BTreeMap, BTreeSet};

use opamp_operator_api::{agent::Agent, agent_fleet::AgentFleet};

use crate::revisions::{
    compile::{CompilationResult, FleetInput as _, NamedInputs, compile, named_settings},
    connection_settings::RevisionHeader,
    references::{ResolvedReferences, SourceReference},
    revision::{Revision, SecretContent},
};

/// Everything that a forecast depends on.
#[derive(Default)]
pub struct ClusterChange {
    /// All fleets that the agents could join, including unchanged ones.
    pub fleets: Vec<FleetEdit>,
    /// The inputs before and after the change, by namespace.
    pub inputs: BTreeMap<String, [NamespaceInputs; 2]>,
    /// The agents of these fleets, and those without a fleet.
    pub agents: Vec<Agent>,
    /// The stored revisions that the user may read.
    pub revisions: Vec<Revision>,
    /// The names of components, by namespace and key.
    pub components: BTreeMap<String, BTreeMap<String, String>>,
}

/// A fleet before and after a change.
pub struct FleetEdit {
    /// `None` for a new fleet.
    pub before: Option<AgentFleet>,
    /// The fleet with its new spec and its previous status.
    pub after: AgentFleet,
}

impl FleetEdit {
    /// Returns whether agents may join or leave the fleet.
    #[must_use]
    pub fn may_move_agents(&self) -> bool {
        let after = &self.after.spec;
        self.before.as_ref().is_none_or(|AgentFleet { spec, .. }| {
            (&spec.selector, spec.priority, &spec.enrollment) != (&after.selector, after.priority, &after.enrollment)
        })
    }
}

/// What the fleets of a namespace can use.
#[derive(Default)]
pub struct NamespaceInputs {
    /// The objects that fleets can name.
    pub named: NamedInputs,
    /// The values that these objects refer to.
    pub references: ResolvedReferences,
    /// The references that the user may not read. Their values are placeholders.
    pub unreadable: BTreeSet<SourceReference>,
}

impl NamespaceInputs {
    pub(super) fn compile(&self, fleet: &AgentFleet) -> CompilationResult {
        compile(&fleet.spec, &self.named, &self.references, None, SecretContent::Offered)
    }

    /// Returns whether the fleet's revision would contain a placeholder. Of all credentials, only the headers of own
    /// telemetry are a part of a revision.
    pub(super) fn has_placeholders(&self, fleet: &AgentFleet) -> bool {
        let configs = fleet.spec.remote_configs.iter().filter_map(|entry| self.named.remote_configs.get(&entry.name));
        if configs.flat_map(|config| config.references()).any(|it| self.unreadable.contains(&it)) {
            return true;
        }
        let Ok(Some(settings)) = named_settings(&fleet.spec, &self.named) else { return false };
        settings.own_headers().filter_map(RevisionHeader::reference).any(|it| self.unreadable.contains(it))
    }
}
