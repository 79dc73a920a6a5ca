//! Decides from the listener settings whether nodes use TLS with each other, and with which keys.

use tidelog_metadata::record::SecurityProtocol;

use super::{
    BrokerSettings, NodeSettings,
    listeners::{ListenerConfig, ListenerProblem, Listeners},
};

const INTER_BROKER_NAME: &str = "inter.broker.listener.name";
const INTER_BROKER_PROTOCOL: &str = "security.inter.broker.protocol";

impl NodeSettings {
    /// Returns whether the node uses TLS, SASL or ACLs.
    #[must_use]
    pub fn has_security(&self) -> bool {
        let broker = &self.broker;
        let has_secure_listener = Listeners::read(broker).is_ok_and(|it| it.has_secure_client());
        has_secure_listener
            || broker.node_tls_listener().is_some()
            || broker.authorizer_class_name.is_set()
    }

    /// Returns whether any listener serves clients that have neither a login nor a certificate.
    #[must_use]
    pub fn admits_anonymous_clients(&self) -> bool {
        let clients = Listeners::read(&self.broker).map(|it| it.clients).unwrap_or_default();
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
        listeners.node_tls_listener(self).map(str::to_owned)
    }
}

impl Listeners {
    /// Returns whether any client listener has TLS or SASL.
    #[must_use]
    pub fn has_secure_client(&self) -> bool {
        self.clients.iter().any(|client| client.security_protocol != SecurityProtocol::Plaintext)
    }

    /// Records travel over the controller listener here, and over the inter-broker listener in
    /// Kafka. They stay encrypted if either has TLS.
    pub(super) fn node_tls_listener(&self, settings: &BrokerSettings) -> Option<&str> {
        let (name, protocol) = &self.for_nodes;
        if *protocol == SecurityProtocol::Ssl {
            return Some(name);
        }
        let inter_broker = self.inter_broker(settings)?;
        (inter_broker.security_protocol == SecurityProtocol::Ssl).then_some(&inter_broker.name)
    }

    /// Returns a problem if the settings ask for protection that the controller port won't have.
    pub(super) fn unprotected_nodes(&self, settings: &BrokerSettings) -> Option<ListenerProblem> {
        let (name, protocol) = &self.for_nodes;
        let remedy = format!(
            "write {name}:SSL in listener.security.protocol.map, give each node \
             ssl.keystore.location and ssl.truststore.location, and list the nodes' certificates \
             in cluster.node.principals"
        );
        let no_sasl = "nodes authenticate each other with TLS certificates, not with SASL";
        if protocol.has_sasl() {
            let (key, value) = ("listener.security.protocol.map", protocol.name());
            let problem = format!("{no_sasl}: {remedy}");
            return Some(ListenerProblem::new(key, &format!("{name}:{value}"), problem));
        }
        if self.node_tls_listener(settings).is_some() {
            return None;
        }
        let (key, value) = inter_broker_setting(settings);
        let is_default = value.is_empty() || value.eq_ignore_ascii_case("PLAINTEXT");
        let reason = match self.inter_broker(settings) {
            Some(listener) if listener.security_protocol.has_sasl() => no_sasl,
            None if !is_default && (key == INTER_BROKER_PROTOCOL || self.has_secure_client()) => {
                "this listener name is not defined in `listeners`. Tidelog replicates through the \
                 controller listener, which has no TLS here"
            }
            Some(_) | None => return None,
        };
        let problem = format!(
            "{reason}, so {name} would admit anyone as a node: {remedy}. On a trusted network, \
             remove {key} instead"
        );
        Some(ListenerProblem::new(key, value, problem))
    }

    fn inter_broker(&self, settings: &BrokerSettings) -> Option<&ListenerConfig> {
        let (_, name) = inter_broker_setting(settings);
        self.clients.iter().find(|client| client.name.eq_ignore_ascii_case(name))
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
            assert_eq!(own.security_protocol.has_tls(), expected.is_some(), "{protocols}");
        }
    }

    /// SCRAM between controllers needs metadata that isn't loaded yet: bitnami/containers#52253.
    #[test]
    fn sasl_between_nodes_stops_a_cluster_member_but_not_a_standalone_node() {
        for (protocols, inter_broker, named) in [
            ("IN:SSL,CONTROLLER:SASL_SSL", (INTER_BROKER_NAME, "IN"), "CONTROLLER:SASL_SSL"),
            ("IN:SASL_SSL", (INTER_BROKER_NAME, "IN"), "IN"),
            ("IN:SASL_PLAINTEXT", (INTER_BROKER_NAME, "IN"), "IN"),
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
