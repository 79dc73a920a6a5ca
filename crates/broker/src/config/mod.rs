//! The broker's settings, in one table that generates the help, validation and `DescribeConfigs`.
//!
//! Every key here is used. A setting that isn't implemented yet is not in the table.

pub mod authorizer_settings;
mod broker_settings;
mod cluster_limits;
pub mod cluster_validation;
pub mod config_doc;
pub(crate) mod dynamic_config;
pub(crate) mod group_config;
pub(crate) mod heartbeat_fencing_timeouts;
mod listener_security;
pub mod listener_settings;
pub mod listeners;
mod locations;
pub mod memory_budgets;
pub(crate) mod node_authentication;
pub mod node_login;
mod placement_validation;
mod process_roles;
pub mod seeds;
pub(crate) mod streams_limits;
pub mod topic_defaults;

use std::collections::{BTreeMap, BTreeSet};

use tidelog_net::config::NetConfig;
use tidelog_raft::RaftSettings;
use tidelog_security::{sasl::SaslSettings, tls::TlsSettings};
use tidelog_types::{
    Secret,
    secret::redact,
    setting_definition::{Property, PropertyError, nearest},
};

pub(crate) use self::broker_settings::RACK_AWARE;
pub use self::{broker_settings::BrokerSettings, locations::Endpoint};
use self::{broker_settings::INT_MAX, listener_settings::ListenerKey};

/// All settings that a node is started with.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct NodeSettings {
    /// The keys that the operator set explicitly, even if to the default value.
    explicit: BTreeSet<String>,
    /// The broker settings.
    pub broker: BrokerSettings,
    /// The listener and connection settings.
    pub net: NetConfig,
    /// The settings of the metadata log.
    pub raft: RaftSettings,
    /// The text of the JAAS file, if there is one.
    pub jaas_file: Option<Secret>,
    /// The TLS and SASL settings that listeners inherit.
    tls: TlsSettings,
    sasl: SaslSettings,
    /// The values of `listener.name.*`, by their whole key.
    of_listeners: BTreeMap<String, Secret>,
}

impl NodeSettings {
    /// Returns the definitions of all node settings.
    pub fn properties() -> impl Iterator<Item = &'static Property> {
        let tables = [
            BrokerSettings::PROPERTIES,
            NetConfig::PROPERTIES,
            RaftSettings::PROPERTIES,
            TlsSettings::PROPERTIES,
            SaslSettings::PROPERTIES,
        ];
        tables.into_iter().flatten()
    }

    /// Returns the definition of the setting with this key, which may name a listener.
    #[must_use]
    pub fn property(key: &str) -> Option<&'static Property> {
        let of_node = NodeSettings::properties().find(|property| property.key == key);
        of_node.or_else(|| Some(ListenerKey::parse(key)?.property))
    }

    /// Sets one value from text.
    ///
    /// # Errors
    /// For an unknown key, or a value outside its type or bounds.
    pub fn set(&mut self, key: &str, text: &str) -> Result<(), PropertyError> {
        let has = |table: &[Property]| table.iter().any(|property| property.key == key);
        if has(BrokerSettings::PROPERTIES) {
            self.broker.set(key, text)?;
        } else if has(NetConfig::PROPERTIES) {
            self.net.set(key, text)?;
        } else if has(RaftSettings::PROPERTIES) {
            self.raft.set(key, text)?;
        } else if has(TlsSettings::PROPERTIES) {
            self.tls.set(key, text)?;
        } else if has(SaslSettings::PROPERTIES) {
            self.sasl.set(key, text)?;
        } else if let Some(of_listener) = ListenerKey::parse(key) {
            of_listener.display(text)?;
            self.of_listeners.insert(key.to_owned(), Secret::new(text));
        } else {
            let every: Vec<Property> = NodeSettings::properties().copied().collect();
            let nearest = nearest(key, &every);
            return Err(PropertyError::Unknown { key: key.to_owned(), nearest });
        }
        self.explicit.insert(key.to_owned());
        self.derive_timeouts(key);
        Ok(())
    }

    /// Returns whether the operator set this key explicitly.
    #[must_use]
    pub fn is_explicit(&self, key: &str) -> bool {
        self.explicit.contains(key)
    }

    /// Returns one value as text, with a secret hidden. Returns `None` for an unknown key, and for
    /// a listener's key that is not set.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<String> {
        let display = |text: &Secret| ListenerKey::parse(key)?.display(text.expose()).ok();
        let value = self.of_listeners.get(key).and_then(display);
        let value = value.or_else(|| self.broker.get(key)).or_else(|| self.net.get(key));
        let value = value.or_else(|| self.raft.get(key)).or_else(|| self.tls.get(key));
        value.or_else(|| self.sasl.get(key)).map(|value| redact(&value))
    }
}

/// An invalid node configuration.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// A single setting has an unknown key or an invalid value.
    #[error(transparent)]
    Property(#[from] PropertyError),
    /// An address or a directory has an invalid format.
    #[error("{key} = {value:?}: expected {expected}")]
    InvalidLocation {
        /// The setting's key.
        key: &'static str,
        /// The value as the operator wrote it.
        value: String,
        /// A description of the expected format.
        expected: &'static str,
    },
}

impl ConfigError {
    /// Returns the key of the invalid setting, which may be an unknown key.
    #[must_use]
    pub fn key(&self) -> &str {
        match self {
            ConfigError::Property(PropertyError::Unknown { key, .. }) => key,
            ConfigError::Property(PropertyError::Invalid { key, .. })
            | ConfigError::InvalidLocation { key, .. } => key,
        }
    }
}

#[cfg(test)]
mod tests {
    use tidelog_types::setting_definition::Kind;

    use super::*;

    #[test]
    fn every_default_passes_its_own_check() {
        for property in NodeSettings::properties() {
            assert_eq!(property.check(property.default), Ok(()), "{}", property.key);
        }
    }

    /// AlterConfigs stores only dynamic settings, and every node can read the metadata.
    #[test]
    fn no_secret_is_dynamic() {
        for property in NodeSettings::properties().chain(ListenerKey::properties()) {
            assert!(property.kind != Kind::Secret || !property.dynamic, "{}", property.key);
        }
    }

    #[test]
    fn no_key_is_defined_twice() {
        let mut keys: Vec<&str> = NodeSettings::properties().map(|p| p.key).collect();
        keys.sort_unstable();
        let count = keys.len();
        keys.dedup();
        assert_eq!(keys.len(), count);
    }

    #[test]
    fn log_dirs_must_name_exactly_one_directory() {
        for (log_dirs, expected) in [("/a", true), ("", false), (" ", false), ("/a,/b", false)] {
            let settings = BrokerSettings { log_dirs: log_dirs.to_owned(), ..Default::default() };
            assert_eq!(settings.data_dir().is_ok(), expected, "{log_dirs:?}");
        }
    }
}
