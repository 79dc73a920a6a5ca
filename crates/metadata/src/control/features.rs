//! The feature levels that this release supports, and an operator's updates of them (KIP-584).
//!
//! `upgrade.rs` raises the levels.

use std::{cmp::Ordering, collections::BTreeSet};

use tidelog_types::Uuid;

use crate::{
    controller::{Controller, ControllerResult},
    error::ControllerError,
    record::{MetadataRecord, SupportedFeature},
    upgrade::missing_levels,
};

/// A feature that this release supports, with its range of levels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Feature {
    /// The feature's name.
    pub name: &'static str,
    /// The lowest level that this release supports.
    pub min_level: i16,
    /// The highest level that this release supports.
    pub max_level: i16,
}

/// The version of the metadata records that the cluster may write.
pub const METADATA_FEATURE: &str = "tidelog.metadata.version";

/// At level 2, clients that can use transaction version 2 do so (KIP-890).
pub const TRANSACTION_FEATURE: &str = "transaction.version";

/// The feature of users, ACLs, quotas and topic policies.
pub const SECURITY_FEATURE: &str = "tidelog.security.version";

/// The feature of tiered topics and backups. Its level is 0 until the cluster first uses them.
pub const REMOTE_FEATURE: &str = "tidelog.remote.version";

/// The feature of Streams groups (KIP-1071). An operator switches them off with level 0.
pub const STREAMS_FEATURE: &str = "streams.version";

/// The feature that rises when an operator lowers [`STREAMS_FEATURE`]. It tells that level 0 from
/// one that was never raised.
pub const STREAMS_LOWERED_FEATURE: &str = "tidelog.streams.version";

/// All features that this release supports.
pub const FEATURES: &[Feature] = &[
    Feature { name: METADATA_FEATURE, min_level: 1, max_level: 3 },
    Feature { name: TRANSACTION_FEATURE, min_level: 0, max_level: 2 },
    Feature { name: SECURITY_FEATURE, min_level: 0, max_level: 2 },
    Feature { name: "group.version", min_level: 0, max_level: 1 },
    Feature { name: "share.version", min_level: 0, max_level: 2 },
    Feature { name: "tidelog.roles.version", min_level: 0, max_level: 1 },
    Feature { name: REMOTE_FEATURE, min_level: 0, max_level: 2 },
    Feature { name: "tidelog.mirror.version", min_level: 0, max_level: 2 },
    Feature { name: STREAMS_FEATURE, min_level: 0, max_level: 1 },
    Feature { name: STREAMS_LOWERED_FEATURE, min_level: 0, max_level: 1 },
    Feature { name: "tidelog.topic.settings.version", min_level: 0, max_level: 1 },
];

/// Kafka's features that tools look for, each with its only level. They are not stored. Level 29 of
/// `metadata.version` stands for Kafka 4.2.
pub const FIXED_FEATURES: [(&str, i16); 2] =
    [("metadata.version", 29), ("eligible.leader.replicas.version", 1)];

/// A request to change the finalized level of one feature.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FeatureUpdate {
    /// The feature's name.
    pub name: String,
    /// The new level. 0 removes the feature.
    pub level: i16,
    /// Whether the change is an upgrade or a downgrade.
    pub upgrade_type: UpgradeType,
}

/// The allowed direction of a feature level change, with Kafka's numeric codes (KIP-778).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UpgradeType {
    /// The level may only increase.
    Upgrade = 1,
    /// The level may decrease if no metadata is lost.
    SafeDowngrade = 2,
    /// The level may decrease even if metadata is lost.
    UnsafeDowngrade = 3,
}

impl UpgradeType {
    /// Parses Kafka's numeric code. Returns `None` for an unknown code.
    #[must_use]
    pub fn from_number(number: i8) -> Option<UpgradeType> {
        match number {
            1 => Some(UpgradeType::Upgrade),
            2 => Some(UpgradeType::SafeDowngrade),
            3 => Some(UpgradeType::UnsafeDowngrade),
            _ => None,
        }
    }
}

/// Returns the feature level ranges that a broker of this release reports when it registers.
#[must_use]
pub fn supported_features() -> Vec<SupportedFeature> {
    let supported = |feature: &Feature| SupportedFeature {
        name: feature.name.to_owned(),
        min_level: feature.min_level,
        max_level: feature.max_level,
    };
    FEATURES.iter().map(supported).collect()
}

impl Controller {
    /// Plans the first records of a new cluster: its feature levels, then its id. Plans nothing if
    /// the cluster already has an id.
    pub fn bootstrap(&self, cluster_id: Uuid) -> ControllerResult<()> {
        assert!(!cluster_id.is_zero(), "the cluster id is zero");
        if self.image.cluster().cluster_id().is_some() {
            return ControllerResult::unchanged(());
        }
        let mut records = missing_levels(self.image.features());
        records.push(MetadataRecord::Cluster { cluster_id });
        ControllerResult { records, response: () }
    }

    /// Plans feature level updates atomically: if one is invalid, none is applied.
    pub fn update_features(
        &self,
        updates: &[FeatureUpdate],
        validate_only: bool,
    ) -> ControllerResult<Result<(), ControllerError>> {
        let mut names = BTreeSet::new();
        let mut records = Vec::new();
        for update in updates {
            let checked = match names.insert(update.name.as_str()) {
                true => self.check_update(update),
                false => Err("The request names the feature twice.".to_owned()),
            };
            if let Err(reason) = checked {
                let FeatureUpdate { name, level, .. } = update;
                let error = ControllerError::InvalidUpdateVersion(format!(
                    "Invalid update version {level} for feature {name}. {reason}"
                ));
                return ControllerResult::unchanged(Err(error));
            }
            let current =
                fixed_level(&update.name).unwrap_or(self.image.features().level(&update.name));
            if update.level != current && !validate_only {
                let FeatureUpdate { name, level, .. } = update.clone();
                if name == STREAMS_FEATURE && level == 0 {
                    let name = STREAMS_LOWERED_FEATURE.to_owned();
                    records.push(MetadataRecord::FeatureLevel { name, level: 1 });
                }
                records.push(MetadataRecord::FeatureLevel { name, level });
            }
        }
        ControllerResult { records, response: Ok(()) }
    }

    fn check_update(&self, update: &FeatureUpdate) -> Result<(), String> {
        let FeatureUpdate { name, level, upgrade_type } = update;
        if *level < 0 {
            return Err("A feature version cannot be less than 0.".to_owned());
        }
        match fixed_level(name) {
            Some(fixed) if fixed == *level => return Ok(()),
            Some(fixed) => {
                return Err(format!(
                    "This feature's level is always {fixed} in Tidelog, which versions its own \
                     formats with {METADATA_FEATURE}."
                ));
            }
            None => {}
        }
        let feature = FEATURES.iter().find(|feature| feature.name == name);
        let feature = feature.ok_or("The controller does not support this feature.")?;
        let (min, max) = (feature.min_level, feature.max_level);
        if !(min..=max).contains(level) {
            return Err(format!("The controller only supports versions {min}-{max}"));
        }
        let current = self.image.features().level(name);
        match (level.cmp(&current), upgrade_type) {
            (Ordering::Equal, _) => Ok(()),
            _ if !is_kafka_feature(name) => {
                Err(format!("The controller sets this feature's level, which is {current}."))
            }
            (Ordering::Less, UpgradeType::Upgrade) => Err("Can't downgrade the version of this \
                 feature without setting the upgrade type to either safe or unsafe downgrade."
                .to_owned()),
            (Ordering::Greater, UpgradeType::SafeDowngrade | UpgradeType::UnsafeDowngrade) => {
                Err("Can't downgrade to a newer version.".to_owned())
            }
            (Ordering::Less, _) if *level == 0 && name != STREAMS_FEATURE => Err(format!(
                "Level {current} can't be lowered: nodes may have stored data in formats that need \
                 this feature level."
            )),
            (Ordering::Less | Ordering::Greater, _) => Ok(()),
        }
    }
}

/// Returns whether Kafka defines a feature. An operator can change only those.
pub(crate) fn is_kafka_feature(name: &str) -> bool {
    !name.starts_with("tidelog.")
}

fn fixed_level(feature: &str) -> Option<i16> {
    FIXED_FEATURES.iter().find(|(name, _)| *name == feature).map(|(_, level)| *level)
}

#[cfg(test)]
mod tests {
    use UpgradeType::{SafeDowngrade, UnsafeDowngrade, Upgrade};

    use super::*;
    use crate::test_controller::{CLUSTER, ControllerTest};

    fn update(name: &str, level: i16, upgrade_type: UpgradeType) -> FeatureUpdate {
        FeatureUpdate { name: name.to_owned(), level, upgrade_type }
    }

    #[test]
    fn a_new_cluster_gets_its_id_after_its_feature_levels_and_only_once() {
        let mut test = ControllerTest::empty();
        let planned = test.controller.bootstrap(CLUSTER);
        assert_eq!(planned.records.last(), Some(&MetadataRecord::Cluster { cluster_id: CLUSTER }));
        test.play(planned);
        assert_eq!(test.controller.bootstrap(CLUSTER).records, vec![]);
    }

    #[test]
    fn an_operator_can_lower_and_raise_the_transaction_version_but_not_switch_it_off() {
        let mut test = ControllerTest::with_brokers(1);
        for (level, upgrade_type, after) in [
            (0, UnsafeDowngrade, 2),
            (1, Upgrade, 2),
            (1, SafeDowngrade, 1),
            (2, SafeDowngrade, 1),
            (2, Upgrade, 2),
        ] {
            let update = update(TRANSACTION_FEATURE, level, upgrade_type);
            let planned = test.controller.update_features(&[update], false);
            assert_eq!(test.play(planned).is_ok(), level == after, "to {level}");
            assert_eq!(test.image.features().level(TRANSACTION_FEATURE), after);
            assert_eq!(test.controller.upgrade_metadata(), []);
        }
    }

    #[test]
    fn streams_groups_stay_off_until_an_operator_switches_them_on_again() {
        let mut test = ControllerTest::with_brokers(1);
        for (name, level, upgrade_type, is_off) in [
            (STREAMS_FEATURE, 0, SafeDowngrade, true),
            (STREAMS_LOWERED_FEATURE, 0, SafeDowngrade, true),
            (STREAMS_FEATURE, 1, Upgrade, false),
        ] {
            let update = update(name, level, upgrade_type);
            let planned = test.controller.update_features(&[update], false);
            assert_eq!(test.play(planned).is_ok(), name == STREAMS_FEATURE);
            assert_eq!(test.image.features().are_streams_groups_off(), is_off, "{name} {level}");
            assert_eq!(test.controller.upgrade_metadata(), []);
        }
    }

    #[test]
    fn an_invalid_update_is_rejected_with_its_reason() {
        let mut test = ControllerTest::with_brokers(2);
        let range = "The controller only supports versions 1-3";
        let own = |level| format!("The controller sets this feature's level, which is {level}.");
        let unknown = "The controller does not support this feature.";
        let negative = "A feature version cannot be less than 0.";
        let fixed = "This feature's level is always 29 in Tidelog, which versions its own formats \
            with tidelog.metadata.version.";
        for (name, level, upgrade_type, rejected) in [
            (METADATA_FEATURE, 3, Upgrade, None),
            (METADATA_FEATURE, 3, SafeDowngrade, None),
            (METADATA_FEATURE, 2, UnsafeDowngrade, Some(own(3).as_str())),
            (SECURITY_FEATURE, 1, UnsafeDowngrade, Some(own(2).as_str())),
            (REMOTE_FEATURE, 1, Upgrade, Some(own(0).as_str())),
            (METADATA_FEATURE, 4, Upgrade, Some(range)),
            (METADATA_FEATURE, 0, UnsafeDowngrade, Some(range)),
            (METADATA_FEATURE, -1, UnsafeDowngrade, Some(negative)),
            ("kraft.version", 1, Upgrade, Some(unknown)),
            ("metadata.version", 29, Upgrade, None),
            ("metadata.version", 30, Upgrade, Some(fixed)),
            ("eligible.leader.replicas.version", 1, Upgrade, None),
            (TRANSACTION_FEATURE, 3, Upgrade, Some("The controller only supports versions 0-2")),
        ] {
            let update = update(name, level, upgrade_type);
            let planned = test.controller.update_features(&[update], false);
            assert_eq!(planned.records, vec![], "{name} is at the level that it can have");
            let rejected = rejected.map(|reason| {
                let text = format!("Invalid update version {level} for feature {name}. {reason}");
                ControllerError::InvalidUpdateVersion(text)
            });
            assert_eq!(test.play(planned), rejected.map_or(Ok(()), Err), "{name} {level}");
        }
    }

    #[test]
    fn a_validation_and_a_request_that_names_a_feature_twice_change_nothing() {
        let test = ControllerTest::with_brokers(1);
        let both = [1, 1].map(|level| update(TRANSACTION_FEATURE, level, SafeDowngrade));
        let twice = test.controller.update_features(&both, false);
        assert!(twice.records.is_empty() && twice.response.is_err());
        let validated = test.controller.update_features(&both[..1], true);
        assert_eq!(validated, ControllerResult::unchanged(Ok(())));
    }
}
