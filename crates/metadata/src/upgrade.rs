//! Brings the metadata and the restore points of every release up to date, so that no other code
//! checks a feature level.
//!
//! The active controller writes [`Controller::upgrade_metadata`] before any other record. It waits
//! for no broker: 0.6.0 supports all these levels, and older nodes can't connect. So an old
//! registration belongs to a process that has ended. A level that the previous release lacks must
//! wait here until every registration supports it.

use std::collections::BTreeMap;

use bytes::Bytes;
use tidelog_types::{Principal, acl::Acl};

use crate::{
    Controller, DecodeError, MIN_INSYNC, MetadataImage, MetadataRecord,
    control::features::{
        FEATURES, Feature, REMOTE_FEATURE, SECURITY_FEATURE, STREAMS_FEATURE,
        STREAMS_LOWERED_FEATURE, is_kafka_feature,
    },
    decode_records,
    image::FeaturesImage,
    record::ConfigResource,
};

/// The principal type of a group ACL that has never applied. 0.3.0 stored `Group:` ACLs and ignored
/// them. No client has a principal of this type.
///
/// Deleting such an ACL could change a verdict too: `allow.everyone.if.no.acl.found` would open its
/// resource.
pub(crate) const INACTIVE_GROUP: &str = "InactiveGroup:";

/// The level of [`SECURITY_FEATURE`] from which `Group:` ACLs apply.
const GROUP_ACLS_LEVEL: i16 = 2;

/// The level of [`REMOTE_FEATURE`] in a cluster that uses its remote store.
const REMOTE_LEVEL: i16 = 2;

impl Controller {
    /// Plans the records that must precede all others: a node of 0.6.0 stops at a record whose
    /// feature level is missing. Plans nothing if the metadata is up to date, or has no cluster id.
    ///
    /// No prefix of the records changes a verdict of the authorizer, so they may be split.
    #[must_use]
    pub fn upgrade_metadata(&self) -> Vec<MetadataRecord> {
        if self.image.cluster().cluster_id().is_none() {
            return Vec::new();
        }
        let mut records = Vec::new();
        if !self.image.acls().applies_groups {
            for acl in self.image.acls().iter() {
                if let Some(inactive) = inactive_copy(acl) {
                    records.push(MetadataRecord::Acl { acl: inactive, is_present: true });
                    records.push(MetadataRecord::Acl { acl: acl.clone(), is_present: false });
                }
            }
        }
        records.extend(missing_levels(self.image.features()));
        records.extend(self.store_missing_defaults());
        records
    }

    /// Plans the replication defaults of a cluster for which 0.6.0 stored none, because it began
    /// with fewer than three seeds. Such a cluster stored the minimum of 1 as a setting instead.
    fn store_missing_defaults(&self) -> Vec<MetadataRecord> {
        let configs = self.image.configs();
        let mut records = Vec::new();
        if !self.is_cluster() || configs.cluster_defaults().is_some() {
            return records;
        }
        let resource = ConfigResource::Broker(None);
        let minimum = configs.get(&resource).and_then(|set| set.get(MIN_INSYNC));
        if minimum.is_none_or(|value| value == "1") && !self.config.is_explicit(MIN_INSYNC) {
            records.push(MetadataRecord::Config { resource, key: MIN_INSYNC.into(), value: None });
        }
        records.extend(self.plan_cluster_min_insync());
        self.add_config_effects(&mut records);
        records
    }

    /// Returns the record that must precede the cluster's first use of its remote store.
    ///
    /// The upgrade can't write it. At any level of the feature, a controller of 0.6.0 claims a
    /// prefix in the store, even if the nodes share none.
    #[must_use]
    pub fn enable_remote_store(&self) -> Option<MetadataRecord> {
        (!self.image.uses_remote_store()).then(|| level_record(REMOTE_FEATURE, REMOTE_LEVEL))
    }
}

impl MetadataImage {
    /// Returns whether the cluster has ever had a tiered topic, a backup or a restore.
    #[must_use]
    pub fn uses_remote_store(&self) -> bool {
        self.features().level(REMOTE_FEATURE) > 0
    }
}

/// Decodes the metadata of a restore point. Group ACLs that didn't apply in its cluster get the
/// same inactive principal as in an upgrade.
///
/// # Errors
/// If the bytes are malformed or were written by a later release.
pub fn decode_point_records(bytes: &Bytes) -> Result<Vec<MetadataRecord>, DecodeError> {
    let mut records = decode_records(bytes)?;
    if !records.contains(&group_acls_marker()) {
        for record in &mut records {
            if let MetadataRecord::Acl { acl, .. } = record
                && let Some(inactive) = inactive_copy(acl)
            {
                *acl = inactive;
            }
        }
    }
    Ok(records)
}

/// Returns whether a restore point has only its controller's defaults, as up to 0.3.0.
#[must_use]
pub fn has_only_controller_defaults(recorded: &BTreeMap<String, String>) -> bool {
    !recorded.contains_key("min.compaction.lag.ms")
}

/// Returns the records that raise each feature to the level that this release works with.
pub(crate) fn missing_levels(features: &FeaturesImage) -> Vec<MetadataRecord> {
    let is_missing = |feature: &&Feature| {
        let level = features.level(feature.name);
        match feature.name {
            STREAMS_LOWERED_FEATURE => false,
            STREAMS_FEATURE => level == 0 && !features.are_streams_groups_off(),
            // An operator may have chosen any level but 0.
            name if is_kafka_feature(name) => level == 0,
            REMOTE_FEATURE => (1..feature.max_level).contains(&level),
            _ => level < feature.max_level,
        }
    };
    let missing = FEATURES.iter().filter(is_missing);
    missing.map(|feature| level_record(feature.name, feature.max_level)).collect()
}

/// Returns whether `Group:` ACLs apply at these levels. Only a controller of 0.6.0 leaves them
/// lower, and all nodes must then decide as it does.
pub(crate) fn applies_group_acls(features: &FeaturesImage) -> bool {
    features.level(SECURITY_FEATURE) >= GROUP_ACLS_LEVEL
}

/// Returns the record that marks a restore point whose group ACLs apply.
pub(crate) fn group_acls_marker() -> MetadataRecord {
    level_record(SECURITY_FEATURE, GROUP_ACLS_LEVEL)
}

/// Returns a group's ACL with a principal of the type [`INACTIVE_GROUP`], and `None` for others.
pub(crate) fn inactive_copy(acl: &Acl) -> Option<Acl> {
    if !acl.principal.is_group() {
        return None;
    }
    let principal = Principal::parse(&format!("{INACTIVE_GROUP}{}", acl.principal.name()))?;
    Some(Acl { principal, ..acl.clone() })
}

fn level_record(name: &str, level: i16) -> MetadataRecord {
    MetadataRecord::FeatureLevel { name: name.to_owned(), level }
}

#[cfg(test)]
mod tests;
