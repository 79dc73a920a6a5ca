//! Decides from the listener settings whether nodes use TLS or a login with each other.

use tidelog_metadata::record::SecurityProtocol;

use super::{
    BrokerSettings, NodeSettings,
    listeners::{ListenerProblem, Listeners, protocols},
};

const INTER_BROKER_NAME: &str = "inter.broker.listener.name";
const INTER_BROKER_PROTOCOL: &str = "security.inter.broker.protocol";

impl NodeSettings {
    /// Returns whether the node uses TLS, SASL or ACLs.
    #[must_use]
    pub fn has_security(&self) -> bool {
        let broker = &self.broker;
        let has_secure_listener = Listeners::read(broker).is_ok_and(|it| it.has_secure_client());
        has_secure_listener || broker.authenticates_nodes() || broker.authorizer_class_name.is_set()
    }

    /// Returns whether clients are subject to ACLs, or all need a login or a certificate.
    #[must_use]
    pub fn restricts_clients(&self) -> bool {
        self.broker.authorizer_class_name.is_set() || !self.admits_anonymous_clients()
    }

    /// Returns whether any listener serves clients that have neither a login nor a certificate.
    /// A controller without client listeners counts as open unless it has security settings.
    #[must_use]
    pub fn admits_anonymous_clients(&self) -> bool {
        let clients = Listeners::read(&self.broker).map(|it| it.clients).unwrap_or_default();
        if clients.is_empty() && self.broker.is_only_controller() {
            return !self.has_security();
        }
        clients.iter().any(|client| match client.security_protocol {
            SecurityProtocol::Plaintext => true,
            SecurityProtocol::Ssl => self.tls_for(&client.name).client_auth != "required",
            SecurityProtocol::SaslPlaintext | SecurityProtocol::SaslSsl => false,
        })
    }
}

impl BrokerSettings {
    /// Returns the listener whose TLS settings nodes use with each other. Returns `None` if they
    /// use plaintext, or the node is standalone.
    #[must_use]
    pub fn node_tls_listener(&self) -> Option<String> {
        let listeners = Listeners::read(self).ok().filter(|_| !self.is_standalone())?;
        let mut both = listeners.between_nodes(self).into_iter();
        both.find(|(_, protocol)| protocol.has_tls()).map(|(name, _)| name)
    }

    /// Returns the protocol that the settings ask for between nodes; PLAINTEXT on a standalone
    /// node. With SSL, a node whose certificate can't identify it logs in as well.
    #[must_use]
    pub fn node_protocol(&self) -> SecurityProtocol {
        let listeners = Listeners::read(self).ok().filter(|_| !self.is_standalone());
        listeners.map_or(SecurityProtocol::Plaintext, |listeners| listeners.node_protocol(self))
    }

    /// Returns whether this node has other nodes, and identifies them by certificate or login.
    #[must_use]
    pub fn authenticates_nodes(&self) -> bool {
        self.node_protocol() != SecurityProtocol::Plaintext
    }
}

impl Listeners {
    /// Returns whether any client listener has TLS or SASL.
    #[must_use]
    pub fn has_secure_client(&self) -> bool {
        self.clients.iter().any(|client| client.security_protocol != SecurityProtocol::Plaintext)
    }

    /// Records travel over the controller listener here, and over the inter-broker listener in
    /// Kafka. So nodes use the protection of both.
    pub(super) fn node_protocol(&self, settings: &BrokerSettings) -> SecurityProtocol {
        let both = self.between_nodes(settings);
        let either = |has: fn(SecurityProtocol) -> bool| both.iter().any(|(_, it)| has(*it));
        // Mutual TLS on the controller listener takes the place of the other listener's login.
        let has_login =
            self.for_nodes.1 != SecurityProtocol::Ssl && either(SecurityProtocol::has_sasl);
        match (has_login, either(SecurityProtocol::has_tls)) {
            (true, true) => SecurityProtocol::SaslSsl,
            (true, false) => SecurityProtocol::SaslPlaintext,
            (false, true) => SecurityProtocol::Ssl,
            (false, false) => SecurityProtocol::Plaintext,
        }
    }

    /// Returns the name and protocol of the controller listener, then of the inter-broker listener.
    pub(super) fn between_nodes(
        &self,
        settings: &BrokerSettings,
    ) -> Vec<(String, SecurityProtocol)> {
        [self.for_nodes.clone()].into_iter().chain(self.inter_broker(settings)).collect()
    }

    /// Returns the configured protocol of a listener for clients or nodes.
    pub(super) fn protocol(
        &self,
        settings: &BrokerSettings,
        listener: &str,
    ) -> Option<SecurityProtocol> {
        let clients = self.clients.iter().map(|it| (it.name.clone(), it.security_protocol));
        let mut all = clients.chain(self.between_nodes(settings));
        all.find(|(name, _)| name.eq_ignore_ascii_case(listener)).map(|(_, protocol)| protocol)
    }

    /// Returns a problem if the inter-broker listener is undefined, and may have meant TLS.
    pub(super) fn unprotected_nodes(&self, settings: &BrokerSettings) -> Option<ListenerProblem> {
        let (name, protocol) = &self.for_nodes;
        let (key, value) = inter_broker_setting(settings);
        let is_default = value.is_empty() || value.eq_ignore_ascii_case("PLAINTEXT");
        let is_undefined = !is_default && self.inter_broker(settings).is_none();
        let may_be_secure = key == INTER_BROKER_PROTOCOL || self.has_secure_client();
        (is_undefined && may_be_secure && !protocol.has_tls()).then(|| {
            let problem = format!(
                "this listener name is not defined in `listeners`. Tidelog replicates through the \
                 controller listener, which has no TLS here: correct the name, or write {name}:SSL \
                 in listener.security.protocol.map. On a trusted network, remove {key} instead"
            );
            ListenerProblem::new(key, value, problem)
        })
    }

    pub(super) fn inter_broker(
        &self,
        settings: &BrokerSettings,
    ) -> Option<(String, SecurityProtocol)> {
        let name = inter_broker_setting(settings).1.to_ascii_uppercase();
        let protocol = match self.clients.is_empty() {
            // A controller's file has the listener only in the protocol map.
            true => protocols(settings, &[], &mut Vec::new()).remove(&name)??,
            false => self.clients.iter().find(|client| client.name == name)?.security_protocol,
        };
        Some((name, protocol))
    }
}

/// Returns the key and value that name the inter-broker listener. As in Kafka, a protocol stands
/// for the listener of the same name.
fn inter_broker_setting(settings: &BrokerSettings) -> (&'static str, &str) {
    match settings.inter_broker_listener_name.as_str() {
        "" => (INTER_BROKER_PROTOCOL, &settings.security_inter_broker_protocol),
        name => (INTER_BROKER_NAME, name),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(protocols: &str, (key, value): (&str, &str)) -> BrokerSettings {
        let mut settings = BrokerSettings {
            listeners: "IN://:1,SSL://:2".to_owned(),
            listener_security_protocol_map: protocols.to_owned(),
            cluster_seeds: "localhost:9093,localhost:9094".to_owned(),
            ..BrokerSettings::default()
        };
        settings.set(key, value).expect(key);
        settings
    }

    #[test]
    fn nodes_use_the_keys_of_the_controller_listener_or_else_of_the_inter_broker_listener() {
        for (protocols, inter_broker, expected) in [
            ("IN:SSL,CONTROLLER:SSL", (INTER_BROKER_NAME, "IN"), Some("CONTROLLER")),
            ("IN:SASL_SSL,CONTROLLER:SSL", (INTER_BROKER_NAME, "IN"), Some("CONTROLLER")),
            ("IN:SSL,CONTROLLER:PLAINTEXT", (INTER_BROKER_NAME, "in"), Some("IN")),
            ("IN:SASL_SSL", (INTER_BROKER_PROTOCOL, "SSL"), Some("SSL")),
            ("IN:PLAINTEXT", (INTER_BROKER_NAME, "IN"), None),
            ("IN:SASL_SSL", (INTER_BROKER_NAME, ""), None),
        ] {
            let settings = settings(protocols, inter_broker);
            assert_eq!(settings.node_tls_listener().as_deref(), expected, "{protocols}");
            assert_eq!(settings.cluster_problems(), [], "{protocols}");
            let own = Listeners::read(&settings).unwrap().controller_listener(&settings);
            assert!(!own.security_protocol.has_sasl(), "{protocols}");
            assert_eq!(own.security_protocol.has_tls(), expected.is_some(), "{protocols}");
        }
    }

    #[test]
    fn nodes_use_the_protection_of_both_listeners_on_brokers_and_controllers() {
        use SecurityProtocol::{Plaintext, SaslPlaintext, SaslSsl, Ssl};
        for (controller, expected) in [
            (Plaintext, [Plaintext, Ssl, SaslPlaintext, SaslSsl]),
            (Ssl, [Ssl; 4]),
            (SaslPlaintext, [SaslPlaintext, SaslSsl, SaslPlaintext, SaslSsl]),
            (SaslSsl, [SaslSsl; 4]),
        ] {
            let found = [Plaintext, Ssl, SaslPlaintext, SaslSsl].map(|inter_broker| {
                let map = format!("CONTROLLER:{},IN:{}", controller.name(), inter_broker.name());
                let settings = settings(&map, (INTER_BROKER_NAME, "IN"));
                let only = Listeners { clients: vec![], ..Listeners::read(&settings).unwrap() };
                assert_eq!(only.node_protocol(&settings), settings.node_protocol(), "{map}");
                settings.node_protocol()
            });
            assert_eq!(found, expected, "{controller:?}");
        }
    }

    #[test]
    fn an_undefined_inter_broker_listener_stops_a_cluster_member_but_not_a_standalone_node() {
        for (protocols, inter_broker, named) in [
            ("IN:SSL,CONTROLLER:SASL_PLAINTEXT", (INTER_BROKER_NAME, "TYPO"), "TYPO"),
            ("IN:SSL", (INTER_BROKER_NAME, "TYPO"), "TYPO"),
            ("IN:PLAINTEXT,SSL:PLAINTEXT", (INTER_BROKER_PROTOCOL, "SASL_SSL"), "SASL_SSL"),
        ] {
            let member = settings(protocols, inter_broker);
            let [problem] = &member.cluster_problems()[..] else { panic!("{protocols}") };
            assert_eq!(problem.value, named);
            assert!(problem.problem.contains("write CONTROLLER:SSL in "), "{problem}");
            let standalone = BrokerSettings { cluster_seeds: String::new(), ..member };
            assert_eq!(standalone.cluster_problems(), []);
        }
    }
}
