//! The SASL settings of one listener.

use std::collections::BTreeMap;

use tidelog_types::{
    Secret,
    setting_definition::{Kind, Property, PropertyError},
    settings,
};

use super::{Mechanism, strimzi};
use crate::tls::TlsSettings;

const INT_MAX: i64 = i32::MAX as i64;

settings! {
    /// The settings in effect for one mechanism of a listener.
    pub struct MechanismSettings {
        /// The mechanisms with which clients may log in: SCRAM-SHA-256, SCRAM-SHA-512, PLAIN or
        /// OAUTHBEARER.
        enabled_mechanisms: String = "sasl.enabled.mechanisms", Kind::List(&[]),
            "SCRAM-SHA-256,SCRAM-SHA-512";
        /// A JAAS line, after the prefix `listener.name.LISTENER.MECHANISM.`. For PLAIN, its
        /// options `user_NAME="PASSWORD"` list the users; without them, PLAIN admits SCRAM users.
        jaas: Secret = "sasl.jaas.config", Kind::Secret, "";
        /// One of Kafka's own callback handlers, or Strimzi's for OAUTHBEARER. Other
        /// Java classes are refused.
        callback_handler: String = "sasl.server.callback.handler.class", Kind::Text, "";
        /// How long a login lasts before the client must log in again, or 0 for no limit. A login
        /// with a token also ends when the token expires.
        reauth_ms_max: u64 = "connections.max.reauth.ms", Kind::Long { min: 0, max: i64::MAX }, "0";
        /// The `https://`, `http://` or `file:` URL of the keys that sign OAUTHBEARER tokens.
        jwks_url: String = "sasl.oauthbearer.jwks.endpoint.url", Kind::Text, "";
        /// How often the token keys are read again.
        jwks_refresh_ms: u64 = "sasl.oauthbearer.jwks.endpoint.refresh.ms",
            Kind::Long { min: 1, max: i64::MAX }, "3600000";
        /// The first backoff after the token keys could not be read. It doubles with each failure.
        jwks_backoff_ms: u64 = "sasl.oauthbearer.jwks.endpoint.retry.backoff.ms",
            Kind::Long { min: 1, max: i64::MAX }, "100";
        /// The longest backoff, and the shortest interval at which tokens with an unknown key id
        /// cause the keys to be read again.
        jwks_backoff_ms_max: u64 = "sasl.oauthbearer.jwks.endpoint.retry.backoff.max.ms",
            Kind::Long { min: 1, max: i64::MAX }, "10000";
        /// The value that a token's `iss` claim must have. If empty, any issuer is accepted.
        expected_issuer: String = "sasl.oauthbearer.expected.issuer", Kind::Text, "";
        /// The audiences of which a token's `aud` claim must name one. If empty, a token must not
        /// have that claim.
        expected_audience: String = "sasl.oauthbearer.expected.audience", Kind::List(&[]), "";
        /// Without an expected issuer: accepts any issuer, also with groups. If `false`, such a
        /// node doesn't start.
        allows_any_issuer: bool =
            "sasl.oauthbearer.allow.unverified.issuer", Kind::Boolean, "false";
        /// Without an expected audience: accepts tokens with any `aud` claim. If `false`, such a
        /// node doesn't start.
        allows_any_audience: bool =
            "sasl.oauthbearer.allow.unverified.audience", Kind::Boolean, "false";
        /// How many seconds the clocks of the token issuer and this node may differ.
        clock_skew_seconds: u32 = "sasl.oauthbearer.clock.skew.seconds",
            Kind::Int { min: 0, max: INT_MAX }, "30";
        /// The claim that has the user's name.
        subject_claim: String = "sasl.oauthbearer.sub.claim.name", Kind::Text, "sub";
        /// The claim that lists the user's groups, for `Group:` ACLs: a name, or a path such as
        /// `$.realm_access.roles`. By default, every group's Deny applies to a token without it.
        groups_claim: String = "sasl.oauthbearer.groups.claim.name", Kind::Text, "";
        /// Whether a token without the groups claim has no groups, unless it says that they are
        /// left out. A client that can omit the claim then evades its groups' Deny ACLs.
        is_groups_claim_optional: bool =
            "sasl.oauthbearer.groups.claim.optional", Kind::Boolean, "false";
        /// Kafka's `DefaultJwtValidator` or `BrokerJwtValidator`. Other Java classes are refused.
        jwt_validator: String = "sasl.oauthbearer.jwt.validator.class", Kind::Text,
            "org.apache.kafka.common.security.oauthbearer.DefaultJwtValidator";
    }
}

/// The SASL settings of one listener. A key may have a mechanism's prefix, as in
/// `plain.sasl.jaas.config`, and then overrides the key without it for that mechanism.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct SaslSettings {
    pub(super) common: MechanismSettings,
    overrides: BTreeMap<(Mechanism, &'static str), Secret>,
    pub(super) jaas_file: Option<JaasFile>,
    /// Names the truststore for a JWKS URL, if the JAAS line names none.
    pub default_truststore: TlsSettings,
}

/// The file that `java.security.auth.login.config` names.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct JaasFile {
    /// The section that takes precedence over `KafkaServer` for this listener.
    pub listener_section: String,
    pub text: Secret,
}

/// A SASL setting that can't be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{key}: {problem}")]
pub struct SaslConfigError {
    /// The key, without a listener's prefix.
    pub key: String,
    /// What is wrong, and what to write instead.
    pub problem: String,
}

impl SaslConfigError {
    pub(super) fn new(key: impl Into<String>, problem: impl ToString) -> SaslConfigError {
        SaslConfigError { key: key.into(), problem: problem.to_string() }
    }
}

impl SaslSettings {
    /// Every setting, by its key without a prefix.
    pub const PROPERTIES: &[Property] = MechanismSettings::PROPERTIES;

    /// Returns the definition of a key, which may have a mechanism's prefix.
    #[must_use]
    pub fn property(key: &str) -> Option<&'static Property> {
        let key = split_prefix(key).map_or(key, |(_, key)| key);
        Self::PROPERTIES.iter().find(|property| property.key == key)
    }

    /// Sets one value from text.
    ///
    /// # Errors
    /// For an unknown key, or a value outside its type or bounds.
    pub fn set(&mut self, key: &str, text: &str) -> Result<(), PropertyError> {
        let (Some((mechanism, _)), Some(property)) = (split_prefix(key), Self::property(key))
        else {
            return self.common.set(key, text);
        };
        MechanismSettings::default().set(property.key, text)?;
        self.overrides.insert((mechanism, property.key), Secret::new(text));
        Ok(())
    }

    /// Returns a setting's value as text, with secrets hidden, or `None` for an unknown key.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<String> {
        match split_prefix(key) {
            Some((mechanism, key)) => self.for_mechanism(mechanism).get(key),
            None => self.common.get(key),
        }
    }

    /// Sets the text of the JAAS file, which applies to mechanisms without a JAAS line.
    pub fn set_jaas_file(&mut self, listener: &str, text: Secret) {
        let listener_section = format!("{}.KafkaServer", listener.to_ascii_lowercase());
        self.jaas_file = Some(JaasFile { listener_section, text });
    }

    /// Returns whether OAUTHBEARER has the callback handler of Strimzi.
    #[must_use]
    pub fn uses_strimzi(&self) -> bool {
        self.for_mechanism(Mechanism::OAuthBearer).callback_handler == strimzi::HANDLER
    }

    pub(super) fn for_mechanism(&self, mechanism: Mechanism) -> MechanismSettings {
        // As in Kafka, a JAAS line counts only with a mechanism's prefix.
        let mut settings = MechanismSettings { jaas: Secret::default(), ..self.common.clone() };
        for ((_, key), text) in self.overrides.iter().filter(|((of, _), _)| *of == mechanism) {
            settings.set(key, text.expose()).expect("a validated SASL setting must be accepted");
        }
        settings
    }
}

/// Returns `key` with the prefix of `mechanism`.
pub(super) fn prefixed(mechanism: Mechanism, key: &str) -> String {
    format!("{}.{key}", mechanism.name().to_ascii_lowercase())
}

fn split_prefix(key: &str) -> Option<(Mechanism, &str)> {
    let (prefix, key) = key.split_once('.')?;
    Some((Mechanism::from_name(&prefix.to_ascii_uppercase())?, key))
}

/// Returns the items of a comma-separated list.
pub(super) fn list_items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}
