//! Decides which restore points release 0.3.0 must refuse.

use tidelog_types::topic_settings::is_gated_setting;

use crate::record::{ConfigResource, MetadataRecord};

impl MetadataRecord {
    /// Returns whether a restore point with this record needs format version 2. Release 0.3.0
    /// would decode the record, and then drop or misread it without an error.
    #[must_use]
    pub fn needs_point_version_2(&self) -> bool {
        match self {
            MetadataRecord::Config { resource: ConfigResource::Topic(_), key, .. } => {
                is_gated_setting(key)
            }
            // It marks a point whose group ACLs apply.
            MetadataRecord::FeatureLevel { .. } => true,
            _ => self.is_topic_policy(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_an_earlier_release_would_ignore_needs_version_2() {
        let setting = |key: &str| MetadataRecord::Config {
            resource: ConfigResource::Topic("t".into()),
            key: key.into(),
            value: Some("1".into()),
        };
        let level = MetadataRecord::FeatureLevel { name: "feature".into(), level: 2 };
        let records = [setting("retention.ms"), setting("retention.groups"), level];
        assert_eq!(records.map(|it| it.needs_point_version_2()), [false, true, true]);
    }
}
