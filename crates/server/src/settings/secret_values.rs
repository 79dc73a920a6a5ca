//! Gets values from config providers, and keeps them and misplaced secrets out of messages.

use std::ffi::OsString;

use tidelog_broker::NodeSettings;
use tidelog_security::config_providers::{ConfigProviders, ReferenceError};
use tidelog_types::{
    secret::{misplaced_secret, redact},
    setting_definition::Kind,
};

use super::{Diagnostic, Layer, LoadedSettings, Origin, RawSetting, security::is_security_key};

/// A setting that refers to a config provider.
#[derive(Debug)]
pub(super) struct Reference {
    /// The setting, with the provider's value unless there is an error.
    given: RawSetting,
    error: Option<ReferenceError>,
}

impl LoadedSettings {
    /// Replaces the references in all sources. An error is reported only when its value is applied,
    /// because another source may override it.
    pub(super) fn resolve_references(
        &mut self,
        layers: &mut [Layer],
        variables: Vec<(OsString, OsString)>,
    ) {
        let settings = layers.iter().flat_map(|layer| &layer.given);
        let providers = ConfigProviders::new(settings.map(|it| (&*it.key, &*it.value)), variables);
        for given in layers.iter_mut().flat_map(|layer| &mut layer.given) {
            let resolved = match given.origin {
                Origin::Flag(_) => ConfigProviders::default().resolve(&given.value),
                _ => providers.resolve(&given.value),
            };
            let Some(resolved) = resolved.transpose() else { continue };
            let error = resolved.map(|value| given.value = value).err();
            self.references.push(Reference { given: given.clone(), error });
        }
    }

    /// Returns the reference that a value had, if any.
    pub(super) fn reference(&self, given: &RawSetting) -> Option<&Reference> {
        let mut all = self.references.iter();
        all.find(|it| it.given.origin == given.origin && it.given.value == given.value)
    }

    /// Rejects a value with an unresolved reference. Without a provider, a value that doesn't
    /// concern security is taken literally, as in Kafka.
    pub(super) fn check_reference(&mut self, given: &RawSetting) -> Result<(), String> {
        let Some(error) = self.reference(given).and_then(|it| it.error.as_ref()) else {
            return Ok(());
        };
        let text = format!("{}: {error}", given.key);
        let is_secret =
            NodeSettings::property(&given.key).is_some_and(|it| it.kind == Kind::Secret);
        if *error != ReferenceError::Undeclared || is_secret || is_security_key(&given.key) {
            return Err(text);
        }
        self.warnings.push(Diagnostic { origin: given.origin.clone(), text });
        Ok(())
    }

    /// Removes the secrets in public settings from all messages.
    pub(super) fn redact_messages(&mut self) {
        for RawSetting { key, value, origin } in &self.with_secrets {
            let setting = NodeSettings::property(key).map_or(key.as_str(), |it| it.key);
            let shown = redact(value);
            for message in self.problems.iter_mut().chain(&mut self.warnings) {
                // Several settings may come from the same flag.
                let is_about_it = message.origin == *origin
                    && (!matches!(origin, Origin::Flag(_)) || message.text.contains(setting));
                // The message may quote any part of the value, so it is replaced.
                message.text = match is_about_it && misplaced_secret(value).is_some() {
                    true => format!(
                        "{key} = {shown:?}: the value holds a password or key that belongs to \
                         another setting; check the key, and any backslash at the end of the line"
                    ),
                    false => message.text.replace(value, &shown),
                };
            }
            self.problems.dedup();
        }
    }
}
