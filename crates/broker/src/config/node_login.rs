//! Finds the password with which a node logs in to other nodes, and the TLS settings beside it.

use tidelog_metadata::record::SecurityProtocol;
use tidelog_peers::PeerLogin;
use tidelog_security::{
    sasl::{Mechanism, node_login::NodeCredentials},
    tls::TlsSettings,
};
use tidelog_types::Principal;

use super::{
    NodeSettings,
    listener_settings::LISTENER_PREFIX,
    listeners::{ListenerProblem, Listeners},
};

const CONTROLLER_MECHANISM: &str = "sasl.mechanism.controller.protocol";
const INTER_BROKER_MECHANISM: &str = "sasl.mechanism.inter.broker.protocol";
const HOST_NAME_CHECK: &str = "ssl.endpoint.identification.algorithm";

/// A JAAS entry that may have the node's login.
#[derive(Debug)]
pub struct LoginSource {
    /// The listener's name, in upper case.
    pub listener: String,
    /// The setting that names the mechanism.
    pub mechanism_key: &'static str,
    /// `None` unless that setting is PLAIN or SCRAM.
    pub mechanism: Option<Mechanism>,
    has_sasl: bool,
    is_listener_declared: bool,
}

impl NodeSettings {
    /// Returns the node's login. With SSL between nodes it is optional, and used only if the
    /// node's certificate can't identify it.
    ///
    /// # Errors
    /// If the settings ask for SASL between nodes, and have no usable login.
    pub fn node_login(&self) -> Result<Option<PeerLogin>, ListenerProblem> {
        let mut logins = self.login_sources().into_iter().map(|source| self.read_login(&source));
        match self.broker.node_protocol().has_sasl() {
            true => logins.next().transpose(),
            false => Ok(logins.find_map(Result::ok)),
        }
    }

    /// Returns the JAAS entries in which the node looks for its login, in that order.
    #[must_use]
    pub fn login_sources(&self) -> Vec<LoginSource> {
        let Ok(listeners) = Listeners::read(&self.broker) else { return Vec::new() };
        let mechanisms = [
            (CONTROLLER_MECHANISM, &self.broker.sasl_mechanism_controller),
            (INTER_BROKER_MECHANISM, &self.broker.sasl_mechanism_inter_broker),
        ];
        let declared = || listeners.clients.iter().chain(&listeners.controllers);
        let both = listeners.between_nodes(&self.broker).into_iter().zip(mechanisms);
        let sources = both.map(|((listener, protocol), (mechanism_key, name))| LoginSource {
            mechanism: Mechanism::from_name(name).filter(|it| *it != Mechanism::OAuthBearer),
            mechanism_key,
            has_sasl: protocol.has_sasl(),
            is_listener_declared: declared().any(|it| it.name == listener),
            listener,
        });
        match self.broker.node_protocol() {
            SecurityProtocol::Plaintext => Vec::new(),
            SecurityProtocol::Ssl => sources.filter(|it| it.mechanism.is_some()).collect(),
            SecurityProtocol::SaslPlaintext | SecurityProtocol::SaslSsl => {
                sources.filter(|it| it.has_sasl).take(1).collect()
            }
        }
    }

    /// Returns the TLS settings of a node that logs in, and uses the keys of `listener`.
    #[must_use]
    pub fn tls_beside_login(&self, listener: &str) -> TlsSettings {
        let listeners = Listeners::read(&self.broker).expect("validated listeners must parse");
        let mut tls = self.tls_for(listener);
        for (name, protocol) in listeners.between_nodes(&self.broker) {
            if protocol.has_tls() && self.tls_for(&name).client_auth == "required" {
                "required".clone_into(&mut tls.client_auth);
            }
        }
        // A certificate for the inter-broker listener needn't name the controller listener's host.
        let own_key = format!("{LISTENER_PREFIX}{}.{HOST_NAME_CHECK}", listener.to_lowercase());
        let is_explicit = self.is_explicit(HOST_NAME_CHECK) || self.is_explicit(&own_key);
        let trusts_system =
            tls.truststore_location.is_empty() && tls.truststore_certificates.is_empty();
        if !(listeners.for_nodes.1.has_tls() || is_explicit || trusts_system) {
            tls.endpoint_identification_algorithm.clear();
        }
        tls
    }

    /// Returns a warning if this is a broker's file, and asks for protection that the controllers'
    /// files may lack.
    #[must_use]
    pub fn unprotected_controllers_warning(&self) -> Option<String> {
        let listeners = Listeners::read(&self.broker).ok()?;
        let ((name, configured), used) = (&listeners.for_nodes, self.broker.node_protocol());
        let is_broker =
            listeners.controllers.is_empty() && !self.broker.controller_listener_names.is_empty();
        if !is_broker || used == *configured || used == SecurityProtocol::Plaintext {
            return None;
        }
        let protocol = used.name();
        let mut lines = vec![format!("{name}:{protocol} in listener.security.protocol.map")];
        if used.has_tls() && !configured.has_tls() {
            lines.push("ssl.keystore.location and ssl.truststore.location".to_owned());
        }
        if used.has_sasl() && !configured.has_sasl() {
            lines.push(format!("{CONTROLLER_MECHANISM}=PLAIN"));
            lines.push(NodeCredentials::example(name, Mechanism::Plain));
        }
        Some(format!(
            "replication uses the controller listener, so this node requires {protocol} there, and \
             refuses controllers without it. Write on all nodes: {}",
            lines.join(", ")
        ))
    }

    fn read_login(&self, source: &LoginSource) -> Result<PeerLogin, ListenerProblem> {
        let LoginSource { listener, mechanism_key: key, .. } = source;
        let problem = |text: String| {
            let text = format!("nodes log in with the settings of the listener {listener}: {text}");
            ListenerProblem::new(key, &self.get(key).unwrap_or_default(), text)
        };
        let Some(mechanism) = source.mechanism else {
            return Err(problem(
                "write PLAIN, SCRAM-SHA-256 or SCRAM-SHA-512. Or use mutual TLS, with SSL for the \
                 controller listener in listener.security.protocol.map"
                    .to_owned(),
            ));
        };
        let credentials = NodeCredentials::read(&self.sasl_for(listener), mechanism);
        let Some(credentials) = credentials.map_err(|error| problem(error.to_string()))? else {
            let line = NodeCredentials::example(listener, mechanism);
            return Err(problem(format!(
                "the JAAS configuration has no username and password. Write {line}"
            )));
        };
        // Kafka's nodes use this login only with SASL. Without it, the user might be a client.
        let must_be_listed = !source.has_sasl || !self.broker.cluster_node_principals.0.is_empty();
        if must_be_listed
            && !self.broker.node_principals().admits(&Principal::user(&credentials.user))
        {
            let user = credentials.user.escape_debug();
            return Err(problem(format!("add User:{user} to cluster.node.principals")));
        }
        Ok(PeerLogin { credentials, is_listener_declared: source.is_listener_declared })
    }
}
