//! The connection settings of an agent.

use opamp::{
    offers::connection_settings::{Recipient, Transport},
    time::Now,
};

use super::{
    super::{
        Bridge,
        connection_settings::{DesiredConnectionSettings, SettingsRecipient},
    },
    AgentState,
};
use crate::agent_status::agent_view::ConnectionSettingsView;

impl AgentState {
    /// Returns the connection settings of the agent's fleet.
    pub(in crate::bridge) fn desired_connection_settings(&self) -> DesiredConnectionSettings<'_> {
        if self.denial.is_some() || self.suspended_until.is_some() {
            return DesiredConnectionSettings::Undetermined;
        }
        self.assignment.desired_connection_settings(self.last_offered_revision())
    }

    /// Returns whether no fleet has selected the agent, although it has sent its description. After a restart of this
    /// replica, an agent may send the description only on request.
    pub(in crate::bridge) fn never_had_fleet(&self) -> bool {
        self.fleet().is_none()
            && self.object.as_ref().is_none_or(|object| object.never_matched())
            && self.session.record().description.is_some()
    }

    /// Updates the connection settings from the agent's fleet. Returns whether the status must show a change.
    pub(in crate::bridge) fn refresh_connection_settings(&mut self, bridge: &Bridge, now: Now) -> bool {
        let transport = self.session.last_channel().map_or(Transport::Http, |(channel, _)| channel.into());
        let agent = SettingsRecipient {
            uid: self.session.uid(),
            recipient: Recipient { capabilities: self.session.record().capabilities, transport },
            acceptance: self.acceptance(),
        };
        let mut settings = std::mem::take(&mut self.connection_settings);
        let is_changed = settings.refresh(self.desired_connection_settings(), &agent, bridge, now);
        self.connection_settings = settings;
        is_changed
    }

    /// Returns the state of the connection settings for the status.
    pub(super) fn settings_view(&self) -> ConnectionSettingsView {
        let is_undetermined = matches!(self.desired_connection_settings(), DesiredConnectionSettings::Undetermined);
        if is_undetermined { ConnectionSettingsView::Undetermined } else { self.connection_settings.view() }
    }
}
