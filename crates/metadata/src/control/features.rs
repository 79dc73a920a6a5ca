//! The feature levels that this release supports, their initial values, and feature updates
//! (KIP-584).

use std::{cmp::Ordering, collections::BTreeSet};

use tidelog_types::Uuid;

use crate::{
    controller::{Controller, ControllerResult},
    error::ControllerError,
    record::{MetadataRecord, SupportedFeature},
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
    /// The initial level in a new cluster. With 0, the feature is not finalized.
    pub bootstrap_level: i16,
}

/// The feature whose level determines which metadata record types and fields may be written.
pub const METADATA_FEATURE: &str = "tidelog.metadata.version";

/// The lowest metadata version for a cluster of several nodes. A node at level 1 raises the level
/// to this when a second node joins.
pub const CLUSTER_LEVEL: i16 = 2;

/// The newest level of the metadata. New clusters start with it. Upgraded clusters keep their
/// level, so that nodes can be downgraded, until an operator finalizes the upgrade.
pub const NEWEST_LEVEL: i16 = 3;

/// The feature that switches transactions on. At level 0 nothing of them is stored or sent. At
/// level 2, clients that can use transaction version 2 do so (KIP-890).
pub const TRANSACTION_FEATURE: &str = "transaction.version";

/// The transaction level of new clusters. An upgraded cluster rises to it at its first transaction.
pub const TRANSACTION_LEVEL: i16 = 2;

/// The feature that allows users, ACLs and quotas to be stored. The first of them raises it to 1.
pub const SECURITY_FEATURE: &str = "tidelog.security.version";

/// The feature that allows consumer groups (KIP-848) and the settings of groups to be stored.
pub const GROUP_FEATURE: &str = "group.version";

/// The group level of new clusters. An upgraded cluster rises to it at the first use.
pub const GROUP_LEVEL: i16 = 1;

/// The feature that allows share groups (KIP-932) to be stored.
pub const SHARE_FEATURE: &str = "share.version";

/// The share level of new clusters: Kafka's level with dead letters. An upgraded cluster rises to
/// it at the first use.
pub const SHARE_LEVEL: i16 = 2;

/// The feature that allows nodes with only one of `process.roles`. The first of them raises it.
pub const ROLES_FEATURE: &str = "tidelog.roles.version";

/// The feature that allows tiered topics and their remote logs. The first such topic raises it.
pub const REMOTE_FEATURE: &str = "tidelog.remote.version";

/// The level of [`REMOTE_FEATURE`] at which a restore may leave damaged records out. The first
/// such restore raises it. Nodes that support it also take cancellations and reports of damage.
pub const REMOTE_DAMAGE_LEVEL: i16 = 2;

/// The feature that allows mirrors. The first of them raises it.
pub const MIRROR_FEATURE: &str = "tidelog.mirror.version";

/// The level of [`MIRROR_FEATURE`] at which a mirror stores exclusions, partial and forced
/// promotions, and missed records. Nodes that support it also list and delete copied offsets.
pub const MIRROR_LEVEL: i16 = 2;

/// The level of [`SECURITY_FEATURE`] at which `Group:` ACLs and the topic policy apply. The first
/// of them raises it. Nodes that support it also take imported users.
pub const SECURITY_GROUPS_LEVEL: i16 = 2;

/// The feature that allows the topic settings that release 0.3.0 doesn't know. The first topic
/// with one of them raises it.
pub const TOPIC_SETTINGS_FEATURE: &str = "tidelog.topic.settings.version";

/// The feature that allows Streams groups (KIP-1071) to be stored.
pub const STREAMS_FEATURE: &str = "streams.version";

/// The level of [`STREAMS_FEATURE`] with Streams groups.
pub const STREAMS_LEVEL: i16 = 1;

/// The feature that rises when an operator lowers [`STREAMS_FEATURE`]. It keeps older releases away
/// from the stored groups, and clients from switching Streams groups on again.
pub const STREAMS_LOWERED_FEATURE: &str = "tidelog.streams.version";

/// All features that this release supports.
pub const FEATURES: &[Feature] = &[
    Feature {
        name: METADATA_FEATURE,
        min_level: 1,
        max_level: NEWEST_LEVEL,
        bootstrap_level: NEWEST_LEVEL,
    },
    Feature {
        name: TRANSACTION_FEATURE,
        min_level: 0,
        max_level: TRANSACTION_LEVEL,
        bootstrap_level: TRANSACTION_LEVEL,
    },
    Feature {
        name: SECURITY_FEATURE,
        min_level: 0,
        max_level: SECURITY_GROUPS_LEVEL,
        bootstrap_level: 0,
    },
    Feature {
        name: GROUP_FEATURE,
        min_level: 0,
        max_level: GROUP_LEVEL,
        bootstrap_level: GROUP_LEVEL,
    },
    Feature {
        name: SHARE_FEATURE,
        min_level: 0,
        max_level: SHARE_LEVEL,
        bootstrap_level: SHARE_LEVEL,
    },
    Feature { name: ROLES_FEATURE, min_level: 0, max_level: 1, bootstrap_level: 0 },
    Feature {
        name: REMOTE_FEATURE,
        min_level: 0,
        max_level: REMOTE_DAMAGE_LEVEL,
        bootstrap_level: 0,
    },
    Feature { name: MIRROR_FEATURE, min_level: 0, max_level: MIRROR_LEVEL, bootstrap_level: 0 },
    Feature { name: STREAMS_FEATURE, min_level: 0, max_level: STREAMS_LEVEL, bootstrap_level: 0 },
    Feature { name: STREAMS_LOWERED_FEATURE, min_level: 0, max_level: 1, bootstrap_level: 0 },
    Feature { name: TOPIC_SETTINGS_FEATURE, min_level: 0, max_level: 1, bootstrap_level: 0 },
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
        let levels = FEATURES.iter().filter(|feature| feature.bootstrap_level > 0);
        let records = levels
            .map(|feature| MetadataRecord::FeatureLevel {
                name: feature.name.to_owned(),
                level: feature.bootstrap_level,
            })
            .chain([MetadataRecord::Cluster { cluster_id }]);
        ControllerResult { records: records.collect(), response: () }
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

    /// Returns the security `records`, preceded by the record that raises [`SECURITY_FEATURE`] if
    /// they are the cluster's first, or have its first group ACL.
    ///
    /// # Errors
    /// If a registered broker can't read them.
    pub fn behind_security_feature(
        &self,
        records: Vec<MetadataRecord>,
    ) -> Result<Vec<MetadataRecord>, ControllerError> {
        assert!(
            records.iter().all(MetadataRecord::is_security_record),
            "expected only user, ACL and quota records"
        );
        if records.iter().any(MetadataRecord::adds_group_acl) {
            let raised =
                self.raise_feature(SECURITY_FEATURE, SECURITY_GROUPS_LEVEL, "Group ACLs")?;
            return Ok(raised.into_iter().chain(records).collect());
        }
        self.behind_feature(SECURITY_FEATURE, "Users, ACLs and quotas", records)
    }

    /// Puts the record that raises `feature` to level 1 before `records`, unless it is on already.
    pub(super) fn behind_feature(
        &self,
        feature: &str,
        what: &str,
        mut records: Vec<MetadataRecord>,
    ) -> Result<Vec<MetadataRecord>, ControllerError> {
        if !records.is_empty() {
            records.splice(..0, self.enable_feature(feature, what)?);
        }
        Ok(records)
    }

    /// Returns the record that raises `feature` to level 1, unless it is on already.
    pub(super) fn enable_feature(
        &self,
        feature: &str,
        what: &str,
    ) -> Result<Option<MetadataRecord>, ControllerError> {
        self.raise_feature(feature, 1, what)
    }

    /// Returns the record that raises `feature` to `level`, unless it has reached that.
    pub(super) fn raise_feature(
        &self,
        feature: &str,
        level: i16,
        what: &str,
    ) -> Result<Option<MetadataRecord>, ControllerError> {
        if self.image.features().level(feature) >= level {
            return Ok(None);
        }
        let name = feature.to_owned();
        let update =
            FeatureUpdate { name: name.clone(), level, upgrade_type: UpgradeType::Upgrade };
        self.check_update(&update).map_err(|reason| {
            ControllerError::UnsupportedFeature(format!("{what} need {feature} {level}. {reason}"))
        })?;
        Ok(Some(MetadataRecord::FeatureLevel { name, level }))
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
        check_range(*level, min, max, "The controller")?;
        for broker in self.image.cluster().brokers() {
            let supported = broker.features.iter().find(|feature| feature.name == *name);
            let (min, max) = supported.map_or((0, 0), |range| (range.min_level, range.max_level));
            let remedy = match (*level > max, broker.fenced) {
                (false, _) => "",
                (true, false) => ". Upgrade that node first.",
                (true, true) => ". That node is down: start it on this release or unregister it.",
            };
            check_range(*level, min, max, &format!("Broker {}", broker.broker_id))
                .map_err(|reason| reason + remedy)?;
        }
        let current = self.image.features().level(name);
        let guards_formats =
            [METADATA_FEATURE, REMOTE_FEATURE, SECURITY_FEATURE].contains(&name.as_str());
        match (level.cmp(&current), upgrade_type) {
            (Ordering::Less, UpgradeType::Upgrade) => Err("Can't downgrade the version of this \
                 feature without setting the upgrade type to either safe or unsafe downgrade."
                .to_owned()),
            (Ordering::Greater, UpgradeType::SafeDowngrade | UpgradeType::UnsafeDowngrade) => {
                Err("Can't downgrade to a newer version.".to_owned())
            }
            (Ordering::Less, _) if name == STREAMS_FEATURE => Ok(()),
            (Ordering::Less, _) if guards_formats || *level == 0 => Err(format!(
                "Level {current} can't be lowered: nodes may have stored data in formats that need \
                 this feature level."
            )),
            (Ordering::Greater, _) if name == METADATA_FEATURE && *level == CLUSTER_LEVEL => {
                Err(format!(
                    "Level {CLUSTER_LEVEL} is set when a second node joins; this feature level \
                     can't be set manually. To finalize an upgrade, set level {NEWEST_LEVEL}."
                ))
            }
            (Ordering::Less | Ordering::Equal | Ordering::Greater, _) => Ok(()),
        }
    }
}

fn fixed_level(feature: &str) -> Option<i16> {
    FIXED_FEATURES.iter().find(|(name, _)| *name == feature).map(|(_, level)| *level)
}

fn check_range(level: i16, min: i16, max: i16, who: &str) -> Result<(), String> {
    match (min..=max).contains(&level) {
        true => Ok(()),
        false => Err(format!("{who} only supports versions {min}-{max}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_controller::{CLUSTER, ControllerTest, registration};

    #[test]
    fn a_new_cluster_begins_with_its_feature_levels_once() {
        let mut test = ControllerTest::empty();
        let planned = test.controller.bootstrap(CLUSTER);
        let levels = [
            (GROUP_FEATURE, 1),
            (SHARE_FEATURE, 2),
            (METADATA_FEATURE, 3),
            (TRANSACTION_FEATURE, 2),
        ];
        let [group, share, metadata, transaction] =
            levels.map(|(name, level)| MetadataRecord::FeatureLevel { name: name.into(), level });
        let cluster = MetadataRecord::Cluster { cluster_id: CLUSTER };
        assert_eq!(planned.records, [metadata, transaction, group, share, cluster]);
        test.play(planned);
        assert_eq!(test.image.features().iter().collect::<Vec<_>>(), levels);
        assert_eq!(test.controller.bootstrap(CLUSTER).records, vec![]);
    }

    #[test]
    fn transactions_can_be_switched_on_but_never_off() {
        let mut test = ControllerTest::at_level_1(1);
        use UpgradeType::{UnsafeDowngrade, Upgrade};
        for (level, upgrade_type, after) in
            [(2, Upgrade, 2), (0, UnsafeDowngrade, 2), (1, UnsafeDowngrade, 1), (2, Upgrade, 2)]
        {
            let update = FeatureUpdate { name: TRANSACTION_FEATURE.into(), level, upgrade_type };
            let planned = test.controller.update_features(&[update], false);
            assert_eq!(test.play(planned).is_ok(), level == after, "to {level}");
            assert_eq!(test.image.features().level(TRANSACTION_FEATURE), after);
        }
    }

    #[test]
    fn streams_groups_can_be_switched_off_but_older_releases_stay_excluded() {
        let mut test = ControllerTest::at_level_1(1);
        let mut old = registration(2, 1);
        old.features.retain(|feature| !feature.name.contains("streams"));
        use UpgradeType::{SafeDowngrade, Upgrade};
        for (name, level, upgrade_type, is_off, admits_old) in [
            (STREAMS_FEATURE, 0, SafeDowngrade, false, true),
            (STREAMS_FEATURE, 1, Upgrade, false, false),
            (STREAMS_FEATURE, 0, SafeDowngrade, true, false),
            (STREAMS_LOWERED_FEATURE, 0, SafeDowngrade, true, false),
            (STREAMS_FEATURE, 1, Upgrade, false, false),
        ] {
            let update = FeatureUpdate { name: name.into(), level, upgrade_type };
            let planned = test.controller.update_features(&[update], false);
            assert_eq!(test.play(planned).is_ok(), name == STREAMS_FEATURE);
            assert_eq!(test.image.features().are_streams_groups_off(), is_off, "{name} {level}");
            let registered = test.controller.register_broker(&old, &test.own).response;
            assert_eq!(registered.is_ok(), admits_old, "{name} {level}");
        }
    }

    #[test]
    fn a_feature_level_changes_only_to_one_that_all_nodes_support() {
        let mut test = ControllerTest::at_level_1(2);
        let range = "The controller only supports versions 1-3";
        let joining = "Level 2 is set when a second node joins; this feature level can't be set \
             manually. To finalize an upgrade, set level 3.";
        let unknown = "The controller does not support this feature.";
        let negative = "A feature version cannot be less than 0.";
        let fixed = "This feature's level is always 29 in Tidelog, which versions its own formats \
            with tidelog.metadata.version.";
        use UpgradeType::{SafeDowngrade, UnsafeDowngrade, Upgrade};
        for (name, level, upgrade_type, rejected) in [
            (METADATA_FEATURE, 1, Upgrade, None),
            (METADATA_FEATURE, 1, SafeDowngrade, None),
            (METADATA_FEATURE, 2, Upgrade, Some(joining)),
            (METADATA_FEATURE, 4, Upgrade, Some(range)),
            (METADATA_FEATURE, 0, UnsafeDowngrade, Some(range)),
            (METADATA_FEATURE, -1, UnsafeDowngrade, Some(negative)),
            ("kraft.version", 1, Upgrade, Some(unknown)),
            ("metadata.version", 29, Upgrade, None),
            ("metadata.version", 30, Upgrade, Some(fixed)),
            ("eligible.leader.replicas.version", 1, Upgrade, None),
            (TRANSACTION_FEATURE, 3, Upgrade, Some("The controller only supports versions 0-2")),
        ] {
            let update = FeatureUpdate { name: name.to_owned(), level, upgrade_type };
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
    fn a_feature_update_in_the_wrong_direction_is_rejected() {
        let mut test = ControllerTest::at_level_1(1);
        let level =
            |level| MetadataRecord::FeatureLevel { name: METADATA_FEATURE.to_owned(), level };
        let update = |upgrade_type| FeatureUpdate {
            name: METADATA_FEATURE.to_owned(),
            level: 1,
            upgrade_type,
        };
        let check = |test: &ControllerTest, upgrade_type| {
            test.controller.check_update(&update(upgrade_type)).is_ok()
        };
        let planned = ControllerResult { records: vec![level(0)], response: () };
        test.play(planned);
        assert!(check(&test, UpgradeType::Upgrade) && !check(&test, UpgradeType::SafeDowngrade));
        let both = [update(UpgradeType::Upgrade), update(UpgradeType::Upgrade)];
        assert!(test.controller.update_features(&both, false).response.is_err(), "named twice");
        let dry = test.controller.update_features(&both[..1], true);
        assert_eq!((dry.records, dry.response), (vec![], Ok(())));
        let planned = test.controller.update_features(&both[..1], false);
        assert_eq!(planned.records, [level(1)]);
        assert_eq!(test.play(planned), Ok(()));

        test.join(2, 1, 0).expect("a valid registration");
        assert!(!check(&test, UpgradeType::Upgrade), "downwards");
        assert!(!check(&test, UpgradeType::UnsafeDowngrade), "a cluster stays one");
    }

    #[test]
    fn an_upgrade_is_finalized_irreversibly_once_all_brokers_support_it() {
        let mut test = ControllerTest::at_level_1(1);
        let mut old = registration(2, 1);
        old.features[0].max_level = 2;
        let planned = test.controller.register_broker(&old, &test.own);
        test.play(planned).expect("the cluster is at level 2");
        let update = |level, upgrade_type| FeatureUpdate {
            name: METADATA_FEATURE.to_owned(),
            level,
            upgrade_type,
        };
        let finalize = [update(NEWEST_LEVEL, UpgradeType::Upgrade)];
        let rejected = test.controller.check_update(&finalize[0]).expect_err("broker 2 is old");
        assert!(
            rejected.starts_with("Broker 2 only supports versions 1-2. That node is down"),
            "{rejected}"
        );

        test.join(2, 2, 0).expect("the upgraded node");
        assert!(!test.image.features().has_level(3), "an upgrade alone raises no level");
        let planned = test.controller.update_features(&finalize, false);
        test.play(planned).expect("all brokers support it");
        assert!(test.image.features().has_level(3));

        assert!(test.controller.check_update(&update(2, UpgradeType::UnsafeDowngrade)).is_err());
        old.incarnation_id = Uuid([9; 16]);
        let downgraded = test.controller.register_broker(&old, &test.own).response;
        assert!(matches!(downgraded, Err(ControllerError::UnsupportedFeature(_))));
    }

    #[test]
    fn an_unsupported_level_is_rejected_with_the_brokers_id() {
        let mut test = ControllerTest::at_level_1(1);
        let mut later = registration(2, 1);
        later.features[0].min_level = 2;
        let planned = ControllerResult {
            records: vec![MetadataRecord::FeatureLevel {
                name: METADATA_FEATURE.to_owned(),
                level: 2,
            }],
            response: (),
        };
        test.play(planned);
        let planned = test.controller.register_broker(&later, &later);
        test.play(planned).expect("a level that it supports");
        let update = FeatureUpdate {
            name: METADATA_FEATURE.to_owned(),
            level: 1,
            upgrade_type: UpgradeType::SafeDowngrade,
        };
        let rejected = Err("Broker 2 only supports versions 2-3".to_owned());
        assert_eq!(test.controller.check_update(&update), rejected);
    }
}
