//! Reads `process.roles`, and checks the settings that a single role needs.

use tidelog_metadata::ProcessRole;

use super::{
    BrokerSettings,
    listeners::{ListenerProblem, parts},
};

impl BrokerSettings {
    /// Returns the node's role, unless it has both.
    #[must_use]
    pub fn only_role(&self) -> Option<ProcessRole> {
        let has = |role| parts(&self.process_roles).any(|it| it == role);
        match (has("broker"), has("controller")) {
            (true, false) => Some(ProcessRole::Broker),
            (false, true) => Some(ProcessRole::Controller),
            _ => None,
        }
    }

    /// Returns whether the node lacks the controller role.
    #[must_use]
    pub fn is_only_broker(&self) -> bool {
        self.only_role() == Some(ProcessRole::Broker)
    }

    /// Returns whether the node lacks the broker role.
    #[must_use]
    pub fn is_only_controller(&self) -> bool {
        self.only_role() == Some(ProcessRole::Controller)
    }

    /// Returns a problem if the node has one role, and its seeds name no controller.
    pub(super) fn missing_controllers(&self) -> Option<ListenerProblem> {
        self.only_role()?;
        let is_alone =
            self.seeds().ok()?.is_empty() || self.is_only_broker() && self.is_only_seed();
        let problem = "a node with one role can't run alone: list the controllers in \
                       controller.quorum.bootstrap.servers, or write broker,controller";
        is_alone.then(|| ListenerProblem::new("process.roles", &self.process_roles, problem))
    }
}
