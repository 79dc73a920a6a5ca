//! Validates the static values of the settings that are meant to be set at run time.

use std::path;

use tidelog_metadata::image::placement::{CORDONED_LOG_DIRS, DECOMMISSION};
use tidelog_types::topic_policy::TOPIC_POLICY;

use super::BrokerSettings;

impl BrokerSettings {
    /// Returns the key and the problem of each such setting that a node can't be started with.
    #[must_use]
    pub fn placement_problems(&self) -> Vec<(&'static str, String)> {
        let mut problems = Vec::new();
        let (cordoned, own) = (&self.cordoned_log_dirs, &self.log_dirs);
        let is_own = path::absolute(cordoned).ok() == path::absolute(own).ok();
        if !matches!(cordoned.as_str(), "" | "*") && !is_own {
            let text = format!("{CORDONED_LOG_DIRS} = {cordoned:?}: expected * or {own:?}");
            problems.push((CORDONED_LOG_DIRS, text));
        }
        if self.broker_decommission_enable {
            let text = format!(
                "{DECOMMISSION} can't be set at startup: remove it, and run `tidelog cluster \
                 remove {}`",
                self.node_id
            );
            problems.push((DECOMMISSION, text));
        }
        if !self.topic_policy.is_empty() {
            let remedy = "remove it, and run `tidelog topic policy set FILE`";
            let text = format!("{TOPIC_POLICY} can't be set at startup: {remedy}");
            problems.push((TOPIC_POLICY, text));
        }
        problems
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::NodeSettings;

    #[test]
    fn a_node_starts_cordoned_only_with_its_own_directory_and_never_decommissioned() {
        for (key, value, is_valid) in [
            (CORDONED_LOG_DIRS, "", true),
            (CORDONED_LOG_DIRS, "*", true),
            (CORDONED_LOG_DIRS, "/data/", true),
            (CORDONED_LOG_DIRS, "/other", false),
            (CORDONED_LOG_DIRS, "*,/data", false),
            (DECOMMISSION, "false", true),
            (DECOMMISSION, "true", false),
            (TOPIC_POLICY, "[*]", false),
        ] {
            let mut settings = NodeSettings::default();
            settings.set("log.dirs", "/data").unwrap();
            settings.set(key, value).unwrap();
            let keys: Vec<_> = settings.broker.placement_problems().iter().map(|it| it.0).collect();
            assert_eq!(keys, Vec::from_iter((!is_valid).then_some(key)), "{key}={value}");
        }
    }
}
