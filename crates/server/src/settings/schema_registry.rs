//! Reads and checks the settings of the console's schema registry.

use std::path::PathBuf;

use tidelog_broker::config::BrokerSettings;
use tidelog_records::RegistrySettings;
use tidelog_types::Secret;

use super::{Diagnostic, LoadedSettings};

const URL: &str = "console.schema.registry.url";
const CONFIG: &str = "console.schema.registry.config";

/// Returns the console's registry, if it has one.
pub fn of(settings: &BrokerSettings) -> Option<RegistrySettings> {
    let (url, file) =
        (&settings.console_schema_registry_url, &settings.console_schema_registry_config);
    let file = (!file.is_empty()).then(|| PathBuf::from(file));
    (!url.is_empty()).then(|| RegistrySettings { url: Secret::new(url), file })
}

impl LoadedSettings {
    /// Sends no request, because a node must start during the registry's outage.
    pub(super) fn check_schema_registry(&mut self) {
        match of(&self.settings.broker).map(|registry| registry.check()) {
            Some(Err(why)) => {
                let text = format!("{URL}: {why}");
                self.problems.push(Diagnostic { origin: self.origin(URL).clone(), text });
            }
            None if !self.settings.broker.console_schema_registry_config.is_empty() => {
                let text = format!("{CONFIG} has no effect without {URL}");
                self.warnings.push(Diagnostic { origin: self.origin(CONFIG).clone(), text });
            }
            _ => {}
        }
    }
}
