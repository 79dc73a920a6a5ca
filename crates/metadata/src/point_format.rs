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
