//! Rejects the setups in which a stranger could bypass the node's logins or ACLs, unless the
//! operator has accepted that.

use tidelog_broker::config::{listeners::Listeners, seeds::Seed};
use tidelog_journal::env::os_file_system::StdFileSystem;
use tidelog_types::Principal;

use super::{Diagnostic, LoadedSettings};
use crate::{
    bootstrap::{host_name_check::is_only_this_machine, restore_from_backup::StoredMetadata},
    data_dir::identity::Identity,
    runtime::listener_tls::ListenerTls,
};

impl LoadedSettings {
    /// Rejects a controller listener that admits anyone, on a node that restricts its clients.
    /// A cluster's only member needs no such listener, and runs standalone instead.
    pub(super) fn check_controller_listener(&mut self) {
        let broker = &self.settings.broker;
        let (Ok(listeners), Ok(seeds)) = (Listeners::read(broker), broker.seeds()) else { return };
        let is_open = !broker.is_standalone() && !broker.authenticates_nodes();
        // Kafka's nodes are anonymous on such a listener, so its users have made the same choice.
        let is_accepted = broker.cluster_plaintext_allowed
            || broker.super_users.0.iter().any(Principal::is_anonymous);
        if !is_open || is_accepted || !self.settings.restricts_clients() {
            return;
        }
        let own = listeners.controller_listener(broker);
        if let [Seed { node_id: None, address }] = &seeds[..]
            && broker.only_role().is_none()
            && address.port == own.address.port
            && is_only_this_machine(address)
            && self.has_no_other_members()
        {
            // With its own id in the only seed, a node is standalone.
            self.settings.broker.cluster_seeds = format!("{}@{address}", broker.node_id);
            return;
        }
        let (name, address) = (&own.name, &own.address);
        let text = format!(
            "clients need a login or ACLs, but the controller listener {name} on {address} is \
             PLAINTEXT, so anyone who reaches it could join as a node, read all records and act as \
             any user. Give the nodes certificates and write {name}:SSL in \
             listener.security.protocol.map, or give them a password \
             (docs/operations/security.md). If only the nodes can reach that port, set \
             cluster.plaintext.allowed=true"
        );
        self.problems.push(Diagnostic { origin: self.origin("cluster.seeds").clone(), text });
    }

    /// Rejects mutual TLS that admits every trusted certificate as a node, if that would bypass the
    /// ACLs or the logins. Otherwise its holder may do everything as a client too.
    pub(super) fn check_node_certificates(&mut self, tls: &ListenerTls) {
        let broker = &self.settings.broker;
        let (Some((_, keys)), None) = (&tls.nodes, &tls.node_login) else { return };
        let Ok(Listeners { clients, .. }) = Listeners::read(broker) else { return };
        let requires_login =
            !clients.is_empty() && clients.iter().all(|client| client.security_protocol.has_sasl());
        let is_restricted = requires_login || broker.authorizer_class_name.is_set();
        if !is_restricted || !broker.node_principals().0.is_empty() {
            return;
        }
        let own = keys.own_principal().expect("mutual TLS must have mapped the node's certificate");
        let text = format!(
            "clients need a login or ACLs, but any certificate that the truststore accepts could \
             join as a node, read all records and act as any user. List the principals of all \
             nodes in cluster.node.principals, separated by semicolons. This node's is {}",
            own.as_str().escape_debug()
        );
        self.problems.push(Diagnostic { origin: self.origin("cluster.seeds").clone(), text });
    }

    /// Rejects a node that would ignore the ACLs in its data directory. A start checks this later,
    /// when it has read the metadata anyway.
    pub(super) fn check_stored_acls(&mut self) {
        let Ok(dir) = self.settings.broker.data_dir() else { return };
        let Ok(identity) = Identity::read(&StdFileSystem, &dir) else { return };
        let acls = StoredMetadata::read(&dir, &identity).image.acls().count();
        if let Err(error) = self.settings.check_authorizer(acls) {
            let origin = self.origin("log.dirs").clone();
            self.problems.push(Diagnostic { origin, text: error.to_string() });
        }
    }

    /// Rejects a listener that doesn't verify the issuer or the audience of tokens.
    pub(super) fn check_token_claims(&mut self) {
        for (name, config) in self.settings.sasl_listeners() {
            for gap in config.token_gaps() {
                let Some(key) = gap.consent_key() else { continue };
                let text = format!("listener {name}: {gap}. To accept such tokens, set {key}=true");
                let origin = self.origin_for(&name, "sasl.enabled.mechanisms");
                self.problems.push(Diagnostic { origin, text });
            }
        }
    }

    /// Returns whether the data directory is new, or its metadata has only this node. Metadata
    /// that is missing or unreadable may have had others.
    fn has_no_other_members(&self) -> bool {
        let Ok(dir) = self.settings.broker.data_dir() else { return false };
        if !Identity::exists(&StdFileSystem, &dir) {
            return true;
        }
        let Ok(identity) = Identity::read(&StdFileSystem, &dir) else { return false };
        let image = StoredMetadata::read(&dir, &identity).image;
        let members = Vec::from_iter(image.cluster().brokers().map(|broker| broker.broker_id));
        members == [identity.node_id]
    }
}
