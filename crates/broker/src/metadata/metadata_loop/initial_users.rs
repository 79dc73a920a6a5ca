//! Creates the users of `sasl.scram.initial.users` in a cluster that has never had a user.

use tidelog_metadata::{AlterScramCredential, ScramChange};
use tidelog_security::sasl::{InitialUser, parse_initial_users, scram::generate_salt_secret};
use tracing::{error, info};

use super::RunningLoop;
use crate::config::BrokerSettings;

/// Derives the credentials of the initial users, which takes milliseconds for each.
pub(crate) fn initial_users(settings: &BrokerSettings) -> Vec<AlterScramCredential> {
    let users = parse_initial_users(&settings.sasl_scram_initial_users);
    let alteration = |InitialUser { name, mechanism, credential }| AlterScramCredential {
        user: name,
        change: Ok(ScramChange { mechanism, credential: Some(credential) }),
    };
    users.expect("the settings must be valid after startup").into_iter().map(alteration).collect()
}

impl RunningLoop {
    pub(super) fn create_initial_users(&mut self) {
        let controller =
            &self.active.as_ref().expect("this node is not the active controller").controller;
        let users = &mut self.inputs.initial_users;
        if users.is_empty() || !controller.accepts_initial_users() {
            return;
        }
        match controller.create_initial_users(users, generate_salt_secret()) {
            Ok(records) => {
                info!(credentials = users.len(), "creating the initial users");
                self.propose(records, Vec::new());
            }
            Err(error) => {
                error!(%error, "can't create the users of sasl.scram.initial.users");
                users.clear();
            }
        }
    }
}
