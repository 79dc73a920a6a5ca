//! The group coordinator's settings.

use std::{fmt, time::Duration};

use tidelog_types::setting_definition::PropertyValue;

/// The limits and periods of a shard, each under Kafka's key where it has one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupSettings {
    /// Shortest session that a member may ask for. `group.min.session.timeout.ms`
    pub session_timeout_min: Duration,
    /// Longest session that a member may ask for. `group.max.session.timeout.ms`
    pub session_timeout_max: Duration,
    /// How long a group that was empty waits for more members. `group.initial.rebalance.delay.ms`
    pub initial_rebalance_delay: Duration,
    /// The maximum number of members in a group. `group.max.size`
    pub group_size_max: usize,
    /// The same for a consumer group. `group.consumer.max.size`
    pub consumer_group_size_max: usize,
    /// The same for a share group. `group.share.max.size`
    pub share_group_size_max: usize,
    /// The same for a Streams group. `group.streams.max.size`
    pub streams_group_size_max: usize,
    /// The conversions of groups that have members. `group.consumer.migration.policy`
    pub migration_policy: MigrationPolicy,
    /// The maximum length of an offset's metadata, in UTF-16 code units.
    /// `offset.metadata.max.bytes`
    pub offset_metadata_chars_max: usize,
    /// The retention period for unused offsets. `offsets.retention.minutes`
    pub offsets_retention: Duration,
    /// The interval between scans for expired offsets. `offsets.retention.check.interval.ms`
    pub offsets_retention_check_interval: Duration,
    /// The maximum size of a group metadata record, which holds all members' metadata and
    /// assignments.
    pub group_record_bytes_max: usize,
}

impl Default for GroupSettings {
    /// Returns Kafka's defaults, except for the group sizes that Kafka leaves unlimited.
    fn default() -> GroupSettings {
        const MINUTE: Duration = Duration::from_secs(60);
        GroupSettings {
            session_timeout_min: Duration::from_secs(6),
            session_timeout_max: 30 * MINUTE,
            initial_rebalance_delay: Duration::from_secs(3),
            group_size_max: 10_000,
            consumer_group_size_max: 10_000,
            share_group_size_max: 200,
            streams_group_size_max: 10_000,
            migration_policy: MigrationPolicy::Bidirectional,
            offset_metadata_chars_max: 4096,
            offsets_retention: 7 * 24 * 60 * MINUTE,
            offsets_retention_check_interval: 10 * MINUTE,
            group_record_bytes_max: 1_000_000,
        }
    }
}

/// The directions in which a group with members may change its protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MigrationPolicy {
    /// Both directions.
    Bidirectional,
    /// Only from a classic group to a consumer group.
    Upgrade,
    /// Only from a consumer group to a classic group.
    Downgrade,
    /// Neither. The protocols can't be mixed in a group.
    Disabled,
}

impl MigrationPolicy {
    pub(crate) fn allows_upgrade(self) -> bool {
        matches!(self, MigrationPolicy::Bidirectional | MigrationPolicy::Upgrade)
    }

    pub(crate) fn allows_downgrade(self) -> bool {
        matches!(self, MigrationPolicy::Bidirectional | MigrationPolicy::Downgrade)
    }
}

impl PropertyValue for MigrationPolicy {
    fn read(text: &str) -> Option<MigrationPolicy> {
        use MigrationPolicy::{Bidirectional, Disabled, Downgrade, Upgrade};
        let mut all = [Bidirectional, Upgrade, Downgrade, Disabled].into_iter();
        all.find(|policy| policy.to_string().eq_ignore_ascii_case(text))
    }
}

impl fmt::Display for MigrationPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_ascii_lowercase())
    }
}

/// The names of the group protocols that a broker allows, in lower case.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RebalanceProtocols(Vec<&'static str>);

impl RebalanceProtocols {
    /// Returns whether consumer groups (KIP-848) are allowed.
    #[must_use]
    pub fn has_consumer(&self) -> bool {
        self.0.contains(&"consumer")
    }

    /// Returns whether Streams groups (KIP-1071) are allowed.
    #[must_use]
    pub fn has_streams(&self) -> bool {
        self.0.contains(&"streams")
    }
}

impl PropertyValue for RebalanceProtocols {
    fn read(text: &str) -> Option<RebalanceProtocols> {
        let known = ["classic", "consumer", "share", "streams"];
        let find = |name: &str| known.into_iter().find(|it| it.eq_ignore_ascii_case(name.trim()));
        text.split(',').map(find).collect::<Option<_>>().map(RebalanceProtocols)
    }
}

impl fmt::Display for RebalanceProtocols {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.join(","))
    }
}
