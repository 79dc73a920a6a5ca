//! The settings of single listeners: `listener.name.LISTENER.KEY`.

use std::collections::BTreeMap;

use tidelog_metadata::record::SecurityProtocol;
use tidelog_net::ListenerLimits;
use tidelog_security::{
    sasl::{SaslServerConfig, SaslSettings},
    tls::TlsSettings,
};
use tidelog_types::{
    Secret,
    setting_definition::{Property, PropertyError},
};

use super::{NodeSettings, listeners::Listeners};

/// The start of every key that applies to one listener.
pub const LISTENER_PREFIX: &str = "listener.name.";

/// The listener name under which the admin port has its TLS settings.
pub const ADMIN_LISTENER: &str = "admin";
/// The same for the schema registry.
pub const REGISTRY_LISTENER: &str = "registry";

/// The parts of a key that applies to one listener.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct ListenerKey<'a> {
    /// The listener's name, in lower case.
    pub listener: &'a str,
    /// The rest of the key. That of a SASL setting may start with a mechanism.
    pub setting: &'a str,
    /// The setting's definition.
    pub property: &'static Property,
}

impl<'a> ListenerKey<'a> {
    /// Splits a key. Returns `None` unless it names a listener and a setting that listeners have.
    #[must_use]
    pub fn parse(key: &'a str) -> Option<ListenerKey<'a>> {
        let rest = key.strip_prefix(LISTENER_PREFIX)?;
        // A listener's name may contain dots.
        rest.match_indices('.').find_map(|(dot, _)| {
            let (listener, setting) = (&rest[..dot], &rest[dot + 1..]);
            let property = ListenerKey::properties().find(|property| property.key == setting);
            let property = property.or_else(|| SaslSettings::property(setting))?;
            Some(ListenerKey { listener, setting, property })
        })
    }

    /// Returns the definitions of all settings that a listener can have.
    pub fn properties() -> impl Iterator<Item = &'static Property> {
        [TlsSettings::PROPERTIES, SaslSettings::PROPERTIES, ListenerLimits::PROPERTIES]
            .into_iter()
            .flatten()
    }

    /// Checks a value, and returns it as it may be shown.
    pub(super) fn display(&self, text: &str) -> Result<String, PropertyError> {
        let (key, mut settings) = (self.property.key, NodeSettings::default());
        let mut limits = ListenerLimits::default();
        let shown = match limits.get(key) {
            Some(_) => limits.set(key, text).map(|()| limits.get(key)),
            None => settings.set(key, text).map(|()| settings.get(key)),
        };
        Ok(shown?.expect("cannot read back the listener setting that was just parsed"))
    }
}

impl NodeSettings {
    /// Returns the keys that are set for single listeners.
    pub fn listener_keys(&self) -> impl Iterator<Item = &str> {
        self.of_listeners.keys().map(String::as_str)
    }

    /// Returns a listener's TLS settings: its own, and otherwise the node's.
    #[must_use]
    pub fn tls_for(&self, listener: &str) -> TlsSettings {
        let mut tls = self.tls.clone();
        // As in Kafka (KIP-684), only its own setting makes a SASL listener ask for certificates.
        // The admin port takes passwords too, so it follows the same rule.
        let listeners = Listeners::read(&self.broker).ok();
        let protocol = listeners.and_then(|it| it.protocol(&self.broker, listener));
        if protocol.map_or(listener == ADMIN_LISTENER, SecurityProtocol::has_sasl) {
            tls.client_auth = TlsSettings::default().client_auth;
        }
        // The registry admits both the clients that have a certificate and those with a password.
        if protocol.is_none() && listener == REGISTRY_LISTENER && tls.client_auth == "required" {
            "requested".clone_into(&mut tls.client_auth);
        }
        for (key, text) in self.values_of(listener, TlsSettings::PROPERTIES) {
            tls.set(key.setting, text).expect("a stored listener setting must be valid");
        }
        tls
    }

    /// Returns a listener's SASL settings: its own, and otherwise the node's.
    #[must_use]
    pub fn sasl_for(&self, listener: &str) -> SaslSettings {
        let mut sasl = self.sasl.clone();
        for (key, text) in self.values_of(listener, SaslSettings::PROPERTIES) {
            sasl.set(key.setting, text).expect("a stored listener setting must be valid");
        }
        if let Some(text) = &self.jaas_file {
            sasl.set_jaas_file(listener, text.clone());
        }
        sasl
    }

    /// Returns the name and the logins of each SASL listener whose settings are valid.
    #[must_use]
    pub fn sasl_listeners(&self) -> Vec<(String, SaslServerConfig)> {
        let clients = Listeners::read(&self.broker).map(|it| it.clients).unwrap_or_default();
        let with_sasl = clients.into_iter().filter(|it| it.security_protocol.has_sasl());
        let valid = with_sasl.filter_map(|listener| {
            let config = SaslServerConfig::new(&self.sasl_for(&listener.name)).ok()?;
            Some((listener.name, config))
        });
        valid.collect()
    }

    /// Sets the truststore for JWKS URLs whose JAAS line names none.
    pub fn set_default_truststore(&mut self, truststore: TlsSettings) {
        self.sasl.default_truststore = truststore;
    }

    /// Returns the connection limits of the listeners that have any, by name in upper case.
    #[must_use]
    pub fn listener_limits(&self) -> BTreeMap<String, ListenerLimits> {
        let mut by_name: BTreeMap<String, ListenerLimits> = BTreeMap::new();
        for (key, text) in self.values_in(ListenerLimits::PROPERTIES) {
            let limits = by_name.entry(key.listener.to_ascii_uppercase()).or_default();
            limits.set(key.setting, text).expect("a stored listener setting must be valid");
        }
        by_name
    }

    fn values_of(
        &self,
        listener: &str,
        table: &'static [Property],
    ) -> impl Iterator<Item = (ListenerKey<'_>, &str)> {
        self.values_in(table).filter(move |(key, _)| key.listener.eq_ignore_ascii_case(listener))
    }

    fn values_in(
        &self,
        table: &'static [Property],
    ) -> impl Iterator<Item = (ListenerKey<'_>, &str)> {
        self.of_listeners.iter().filter_map(move |(key, text): (&String, &Secret)| {
            let key = ListenerKey::parse(key).filter(|key| table.contains(key.property))?;
            Some((key, text.expose()))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(lines: &[(&str, &str)]) -> NodeSettings {
        let mut settings = NodeSettings::default();
        for (key, value) in lines {
            settings.set(key, value).expect(key);
        }
        settings
    }

    #[test]
    fn a_listeners_own_setting_overrides_the_nodes() {
        let settings = settings(&[
            ("listener.name.a.b.ssl.keystore.location", "own"),
            ("listener.name.a.b.sasl.enabled.mechanisms", "PLAIN"),
            ("listener.name.a.b.max.connections", "7"),
            ("ssl.keystore.location", "shared"),
            ("sasl.enabled.mechanisms", "OAUTHBEARER"),
        ]);
        for (listener, keystore, mechanisms) in
            [("A.B", "own", "PLAIN"), ("A", "shared", "OAUTHBEARER")]
        {
            assert_eq!(settings.tls_for(listener).keystore_location, keystore);
            let enabled = settings.sasl_for(listener).get("sasl.enabled.mechanisms");
            assert_eq!(enabled.unwrap(), mechanisms);
        }
        let limits = settings.listener_limits();
        assert_eq!(limits.keys().collect::<Vec<_>>(), ["A.B"]);
        assert_eq!(limits["A.B"].get("max.connections").unwrap(), "7");
    }

    #[test]
    fn a_sasl_listener_asks_for_certificates_only_by_its_own_setting() {
        let settings = settings(&[
            ("listeners", "SSL://:1,SASL_SSL://:2,OWN://:3"),
            ("listener.security.protocol.map", "OWN:SASL_SSL"),
            ("ssl.client.auth", "required"),
            ("listener.name.own.ssl.client.auth", "requested"),
        ]);
        let found = ["SSL", "SASL_SSL", "OWN", ADMIN_LISTENER]
            .map(|name| settings.tls_for(name).client_auth);
        assert_eq!(found, ["required", "none", "requested", "none"]);
    }

    #[test]
    fn a_secret_is_never_shown() {
        let keys = [
            "ssl.key.password",
            "listener.name.a.ssl.keystore.key",
            "listener.name.a.scram-sha-256.sasl.jaas.config",
        ];
        let settings = settings(&keys.map(|key| (key, "hunter2")));
        assert_eq!(keys.map(|key| settings.get(key).unwrap()), [Secret::HIDDEN; 3]);
        assert!(!format!("{settings:?}").contains("hunter2"));
    }
}
