//! Topic settings with Kafka's keys and defaults, and the level of support for each in this
//! release.

use crate::{
    Compression,
    retention_hold::{GROUP_ID_BYTES_MAX, GROUPS_MAX, RETENTION_GROUPS, group_ids},
    setting_definition::{Kind, Property, PropertyError, nearest},
    settings,
    throttled_replicas::ThrottledReplicas,
};

const COUNT_INT: Kind = Kind::Int { min: 0, max: i32::MAX as i64 };
const COUNT_LONG: Kind = Kind::Long { min: 0, max: i64::MAX };
const COUNT_OR_UNLIMITED: Kind = Kind::Long { min: -1, max: i64::MAX };
/// The highest `max.decompressed.message.bytes`, which limits nothing.
pub const RECORD_BYTES_MAX: u32 = 2_147_483_639;

settings! {
    /// The effective settings of one topic.
    pub struct TopicSettings {
        /// What happens to old records: `delete` removes whole segments, `compact` keeps the last
        /// record of each key. With both, a merged segment expires with its newest record. Empty
        /// keeps everything.
        cleanup_policy: String = "cleanup.policy", Kind::List(&["delete", "compact"]), "delete";
        /// Level of gzip when the broker compresses; -1 is gzip's default. Higher levels are slower
        /// and save more space.
        compression_gzip_level: i32 =
            "compression.gzip.level", Kind::Int { min: -1, max: 9 }, "-1";
        /// Level of lz4 when the broker compresses.
        compression_lz4_level: i32 = "compression.lz4.level", Kind::Int { min: 1, max: 17 }, "9";
        /// How stored batches are compressed. `producer` keeps what each producer chose; with
        /// anything else the broker recompresses, which costs CPU time.
        compression_type: String = "compression.type",
            Kind::Choice(&["uncompressed", "zstd", "lz4", "snappy", "gzip", "producer"]),
            "producer";
        /// Level of zstd when the broker compresses. Higher levels are slower and save more space.
        compression_zstd_level: i32 =
            "compression.zstd.level", Kind::Int { min: -131_072, max: 22 }, "3";
        /// How long compaction keeps a tombstone, a record without a value, in milliseconds. A
        /// consumer that reads from the start in less time sees every deletion.
        delete_retention_ms: i64 = "delete.retention.ms", COUNT_LONG, "86400000";
        /// Lets share groups write records that they could not deliver to this topic (KIP-1191).
        errors_deadletterqueue_group_enable: bool =
            "errors.deadletterqueue.group.enable", Kind::Boolean, "false";
        /// Minimum time that the files of a deleted segment stay on disk, in milliseconds. Some are
        /// then reused, and keep old records until those are overwritten or erased
        /// (`log.erasure.interval.ms`).
        file_delete_delay_ms: i64 = "file.delete.delay.ms", COUNT_LONG, "60000";
        /// Records after which Kafka syncs the log.
        flush_messages: i64 =
            "flush.messages", Kind::Long { min: 1, max: i64::MAX }, "9223372036854775807";
        /// Milliseconds after which Kafka syncs the log.
        flush_ms: i64 = "flush.ms", COUNT_LONG, "9223372036854775807";
        /// Replicas whose followers replicate at a limited rate, as `partition:broker`, or `*` for
        /// all.
        follower_replication_throttled_replicas: ThrottledReplicas =
            "follower.replication.throttled.replicas", Kind::List(&[]), "";
        /// Bytes of records between two entries of a segment's index. Smaller values speed up small
        /// reads of old records and make the index larger.
        index_interval_bytes: i32 = "index.interval.bytes", COUNT_INT, "4096";
        /// Replicas whose leaders replicate at a limited rate, as `partition:broker`, or `*` for
        /// all.
        leader_replication_throttled_replicas: ThrottledReplicas =
            "leader.replication.throttled.replicas", Kind::List(&[]), "";
        /// Bytes of each partition that stay on the local disk with tiered storage; -2 means
        /// `retention.bytes`.
        local_retention_bytes: i64 =
            "local.retention.bytes", Kind::Long { min: -2, max: i64::MAX }, "-2";
        /// How long records stay on the local disk with tiered storage, in milliseconds; -2 means
        /// `retention.ms`.
        local_retention_ms: i64 =
            "local.retention.ms", Kind::Long { min: -2, max: i64::MAX }, "-2";
        /// Age at which a record must have been compacted, in milliseconds. Set it if old values
        /// have to disappear by a deadline.
        max_compaction_lag_ms: i64 = "max.compaction.lag.ms",
            Kind::Long { min: 1, max: i64::MAX }, "9223372036854775807";
        /// Size of the largest record that a compressed batch may contain, in bytes after
        /// decompression.
        max_decompressed_message_bytes: u32 = "max.decompressed.message.bytes",
            Kind::Int { min: 1, max: RECORD_BYTES_MAX as i64 }, "2147483639";
        /// Size of the largest record batch that the topic accepts, in bytes after compression.
        /// Raise it if producers get MESSAGE_TOO_LARGE.
        max_message_bytes: u32 = "max.message.bytes", COUNT_INT, "1048588";
        /// How far a record's timestamp may be in the future, in milliseconds. Later records are
        /// refused; check the producer's clock.
        message_timestamp_after_max_ms: i64 =
            "message.timestamp.after.max.ms", COUNT_LONG, "3600000";
        /// How far a record's timestamp may be in the past, in milliseconds. Older records are
        /// refused.
        message_timestamp_before_max_ms: i64 =
            "message.timestamp.before.max.ms", COUNT_LONG, "9223372036854775807";
        /// Which timestamp a record gets: `CreateTime` is the producer's, `LogAppendTime` the
        /// broker's.
        message_timestamp_type: String = "message.timestamp.type",
            Kind::Choice(&["CreateTime", "LogAppendTime"]), "CreateTime";
        /// Fraction of a log that must be uncompacted before it is compacted again. Lower values
        /// save disk space and cost more reading and writing.
        min_cleanable_dirty_ratio: f64 =
            "min.cleanable.dirty.ratio", Kind::Double { min: 0.0, max: 1.0 }, "0.5";
        /// How long a new record stays uncompacted, in milliseconds. Raise it if consumers must see
        /// every change of a key.
        min_compaction_lag_ms: i64 = "min.compaction.lag.ms", COUNT_LONG, "0";
        /// Replicas that must be in sync to acknowledge a write. A number above the topic's
        /// replicas counts as all of them.
        min_insync_replicas: u32 =
            "min.insync.replicas", Kind::Int { min: 1, max: i32::MAX as i64 }, "1";
        /// Makes Kafka reserve the space of a segment file when it is created.
        preallocate: bool = "preallocate", Kind::Boolean, "false";
        /// Bytes that a segment may lag before it is copied to tiered storage; -1 means no lag.
        remote_copy_lag_bytes: i64 = "remote.copy.lag.bytes", COUNT_OR_UNLIMITED, "-1";
        /// How long a segment may wait before it is copied to tiered storage, in milliseconds.
        remote_copy_lag_ms: i64 = "remote.copy.lag.ms", COUNT_OR_UNLIMITED, "0";
        /// Stops uploads to the remote store. The records that are there stay readable.
        remote_log_copy_disable: bool = "remote.log.copy.disable", Kind::Boolean, "false";
        /// Allows turning `remote.storage.enable` off, which deletes the records that are only in
        /// the remote store.
        remote_log_delete_on_disable: bool =
            "remote.log.delete.on.disable", Kind::Boolean, "false";
        /// Uploads records to the remote store, so that only the newest stay on the local disk.
        remote_storage_enable: bool = "remote.storage.enable", Kind::Boolean, "false";
        /// Size that each partition may reach before its oldest segments are deleted, in bytes; -1
        /// sets no limit.
        retention_bytes: i64 = "retention.bytes", COUNT_OR_UNLIMITED, "-1";
        /// Groups for which retention waits: it keeps the records that they have not read, up to
        /// the next two limits. Kafka has no such setting.
        retention_groups: String = "retention.groups", Kind::List(&[]), "";
        /// The multiple of `retention.bytes` that a partition may reach for `retention.groups`.
        retention_groups_max_factor: i32 =
            "retention.groups.max.factor", Kind::Int { min: 1, max: i32::MAX as i64 }, "4";
        /// How long after `retention.ms` records wait for `retention.groups`, in milliseconds.
        retention_groups_max_ms: i64 = "retention.groups.max.ms", COUNT_LONG, "604800000";
        /// How long records are kept, in milliseconds; -1 keeps them forever.
        retention_ms: i64 = "retention.ms", COUNT_OR_UNLIMITED, "604800000";
        /// Size at which the active segment is rolled, in bytes. Space is freed by whole segments.
        /// Unless this is set, they take at most a quarter of `retention.bytes` and 1/256 of the
        /// disk, but at least 1 MiB.
        segment_bytes: u32 =
            "segment.bytes", Kind::Int { min: 1024, max: i32::MAX as i64 }, "1073741824";
        /// Largest size of a segment's index, in bytes.
        segment_index_bytes: i32 =
            "segment.index.bytes", Kind::Int { min: 4, max: i32::MAX as i64 }, "10485760";
        /// Segments roll earlier by a random time of up to this many milliseconds, so that not all
        /// roll at once.
        segment_jitter_ms: i64 = "segment.jitter.ms", COUNT_LONG, "0";
        /// Age at which the active segment is rolled, in milliseconds.
        segment_ms: i64 = "segment.ms", Kind::Long { min: 1, max: i64::MAX }, "604800000";
        /// Lets an out-of-sync replica become leader as a last resort. The records that it lacks
        /// are lost.
        unclean_leader_election_enable: bool =
            "unclean.leader.election.enable", Kind::Boolean, "false";
    }
}

/// The level of support for a topic setting in this release.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Support {
    /// The setting behaves as in Kafka.
    Honoured,
    /// The setting is stored and reported but has no effect. The string explains why that is
    /// harmless.
    Accepted(&'static str),
}

const FLUSH_IGNORED: Support = Support::Accepted("wal.durability decides when records are on disk");
const COPY_LAG_IGNORED: Support =
    Support::Accepted("records are uploaded once they fill one remote object");

/// The key of the setting that turns tiered storage on for a topic.
pub const REMOTE_STORAGE_ENABLE: &str = "remote.storage.enable";

/// The level of support for each topic setting.
const SUPPORT: &[(&str, Support)] = &[
    ("cleanup.policy", Support::Honoured),
    ("compression.gzip.level", Support::Honoured),
    ("compression.lz4.level", Support::Accepted("lz4 always compresses at its fastest level")),
    ("compression.type", Support::Honoured),
    ("compression.zstd.level", Support::Honoured),
    ("delete.retention.ms", Support::Honoured),
    ("errors.deadletterqueue.group.enable", Support::Honoured),
    ("file.delete.delay.ms", Support::Honoured),
    ("flush.messages", FLUSH_IGNORED),
    ("flush.ms", FLUSH_IGNORED),
    ("follower.replication.throttled.replicas", Support::Honoured),
    ("index.interval.bytes", Support::Honoured),
    ("leader.replication.throttled.replicas", Support::Honoured),
    ("local.retention.bytes", Support::Honoured),
    ("local.retention.ms", Support::Honoured),
    ("max.compaction.lag.ms", Support::Honoured),
    ("max.decompressed.message.bytes", Support::Honoured),
    ("max.message.bytes", Support::Honoured),
    ("message.timestamp.after.max.ms", Support::Honoured),
    ("message.timestamp.before.max.ms", Support::Honoured),
    ("message.timestamp.type", Support::Honoured),
    ("min.cleanable.dirty.ratio", Support::Honoured),
    ("min.compaction.lag.ms", Support::Honoured),
    ("min.insync.replicas", Support::Honoured),
    ("preallocate", Support::Accepted("segment files are written in large pieces")),
    ("remote.copy.lag.bytes", COPY_LAG_IGNORED),
    ("remote.copy.lag.ms", COPY_LAG_IGNORED),
    ("remote.log.copy.disable", Support::Honoured),
    ("remote.log.delete.on.disable", Support::Honoured),
    ("remote.storage.enable", Support::Honoured),
    ("retention.bytes", Support::Honoured),
    ("retention.groups", Support::Honoured),
    ("retention.groups.max.factor", Support::Honoured),
    ("retention.groups.max.ms", Support::Honoured),
    ("retention.ms", Support::Honoured),
    ("segment.bytes", Support::Honoured),
    ("segment.index.bytes", Support::Accepted("an index grows with its segment")),
    ("segment.jitter.ms", Support::Honoured),
    ("segment.ms", Support::Honoured),
    ("unclean.leader.election.enable", Support::Honoured),
];

/// The reason why a topic setting is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TopicSettingError {
    /// The key is unknown or the value is invalid.
    #[error(transparent)]
    Property(#[from] PropertyError),
    /// `retention.groups` is too long.
    #[error("retention.groups takes at most {GROUPS_MAX} ids of up to {GROUP_ID_BYTES_MAX} bytes")]
    TooManyGroups,
    /// A tiered topic would be compacted.
    #[error(
        "remote.storage.enable = true doesn't work with compaction: set cleanup.policy = delete, \
         or leave the topic on the local disks"
    )]
    TieredAndCompacted,
    /// A tiered topic would keep more on the local disk than in total.
    #[error(
        "local.{key} = {local} keeps more than {key} = {total}: set local.{key} to at most \
         {total}, or raise {key}"
    )]
    LocalRetentionTooLong {
        /// `retention.ms` or `retention.bytes`.
        key: &'static str,
        /// The value of the local setting.
        local: i64,
        /// The value of `key`.
        total: i64,
    },
    /// Local retention would wait for uploads that never happen.
    #[error(
        "remote.log.copy.disable = true stops uploads, so local.{key} = {local} must equal \
         {key} = {total}: set local.{key} = -2"
    )]
    LocalRetentionWithoutCopy {
        /// `retention.ms` or `retention.bytes`.
        key: &'static str,
        /// The value of the local setting.
        local: i64,
        /// The value of `key`.
        total: i64,
    },
    /// `min.compaction.lag.ms` is greater than `max.compaction.lag.ms`.
    #[error(
        "min.compaction.lag.ms = {min_ms} is more than max.compaction.lag.ms = {max_ms}: lower \
         the minimum or raise the maximum"
    )]
    CompactionLags {
        /// The value of `min.compaction.lag.ms`.
        min_ms: i64,
        /// The value of `max.compaction.lag.ms`.
        max_ms: i64,
    },
}

impl TopicSettings {
    /// Returns the level of support for a key, or `None` if Kafka has no such topic setting.
    #[must_use]
    pub fn support(key: &str) -> Option<Support> {
        SUPPORT.iter().find(|(known, _)| *known == key).map(|(_, support)| *support)
    }

    /// Returns the definition of the setting with this key.
    #[must_use]
    pub fn property(key: &str) -> Option<&'static Property> {
        TopicSettings::PROPERTIES.iter().find(|property| property.key == key)
    }

    /// Validates a value for a topic setting.
    ///
    /// # Errors
    /// If the key is unknown or the value is invalid.
    pub fn check(key: &str, value: &str) -> Result<(), TopicSettingError> {
        let Some(property) = TopicSettings::property(key) else {
            let nearest = nearest(key, TopicSettings::PROPERTIES);
            return Err(PropertyError::Unknown { key: key.to_owned(), nearest }.into());
        };
        property.check(value)?;
        if key.ends_with(".throttled.replicas") {
            ThrottledReplicas::check(property, value)?;
        }
        let is_too_long = |id: &str| id.len() > GROUP_ID_BYTES_MAX;
        if key == RETENTION_GROUPS
            && (group_ids(value).count() > GROUPS_MAX || group_ids(value).any(is_too_long))
        {
            return Err(TopicSettingError::TooManyGroups);
        }
        Ok(())
    }

    /// Checks that the settings are consistent with each other.
    ///
    /// # Errors
    /// For settings that contradict each other.
    pub fn check_consistency(&self) -> Result<(), TopicSettingError> {
        let (min_ms, max_ms) = (self.min_compaction_lag_ms, self.max_compaction_lag_ms);
        if min_ms > max_ms {
            return Err(TopicSettingError::CompactionLags { min_ms, max_ms });
        }
        if !self.remote_storage_enable {
            return Ok(());
        }
        if self.has_policy("compact") {
            return Err(TopicSettingError::TieredAndCompacted);
        }
        for (key, local, total) in [
            ("retention.bytes", self.effective_local_retention_bytes(), self.retention_bytes),
            ("retention.ms", self.effective_local_retention_ms(), self.retention_ms),
        ] {
            if total >= 0 && !(0..=total).contains(&local) {
                return Err(TopicSettingError::LocalRetentionTooLong { key, local, total });
            }
            if self.remote_log_copy_disable && local != total {
                return Err(TopicSettingError::LocalRetentionWithoutCopy { key, local, total });
            }
        }
        Ok(())
    }

    /// Returns these settings with a topic's overrides applied.
    ///
    /// # Errors
    /// If an override is not valid in this release, which means that another release stored it.
    pub fn with_overrides<'a>(
        &self,
        overrides: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Result<TopicSettings, PropertyError> {
        let mut settings = self.clone();
        for (key, value) in overrides {
            settings.set(key, value)?;
        }
        Ok(settings)
    }

    /// The codec that every batch is stored in; `None` keeps what its producer chose.
    #[must_use]
    pub fn codec(&self) -> Option<Compression> {
        match self.compression_type.as_str() {
            "uncompressed" => Some(Compression::None),
            "gzip" => Some(Compression::Gzip),
            "snappy" => Some(Compression::Snappy),
            "lz4" => Some(Compression::Lz4),
            "zstd" => Some(Compression::Zstd),
            kept => {
                assert_eq!(kept, "producer", "compression.type has an unknown value");
                None
            }
        }
    }

    /// Returns the compression level for the topic's codec, or `None` for the codec's default
    /// level.
    #[must_use]
    pub fn compression_level(&self) -> Option<i32> {
        match self.codec()? {
            Compression::Gzip => Some(self.compression_gzip_level).filter(|level| *level >= 0),
            Compression::Zstd => Some(self.compression_zstd_level),
            Compression::None | Compression::Snappy | Compression::Lz4 => None,
        }
    }

    /// Returns how long a tiered topic's records stay on the local disk; negative means forever.
    #[must_use]
    pub fn effective_local_retention_ms(&self) -> i64 {
        if self.local_retention_ms == -2 { self.retention_ms } else { self.local_retention_ms }
    }

    /// Returns how many bytes of a tiered partition stay on the local disk; negative means all.
    #[must_use]
    pub fn effective_local_retention_bytes(&self) -> i64 {
        match self.local_retention_bytes {
            -2 => self.retention_bytes,
            bytes => bytes,
        }
    }

    /// Returns whether `cleanup.policy` includes `compact`. A tiered topic is never compacted, even
    /// if the brokers' default policy changes later.
    #[must_use]
    pub fn is_compacted(&self) -> bool {
        self.has_policy("compact") && !self.remote_storage_enable
    }

    /// Returns whether new records go to the remote store.
    #[must_use]
    pub fn is_uploaded(&self) -> bool {
        self.remote_storage_enable && !self.remote_log_copy_disable
    }

    /// Returns whether `cleanup.policy` includes `delete`.
    #[must_use]
    pub fn has_delete_policy(&self) -> bool {
        self.has_policy("delete")
    }

    fn has_policy(&self, wanted: &str) -> bool {
        self.cleanup_policy.split(',').any(|policy| policy.trim() == wanted)
    }

    /// Returns whether `message.timestamp.type` is `LogAppendTime`.
    #[must_use]
    pub fn is_log_append_time(&self) -> bool {
        self.message_timestamp_type == "LogAppendTime"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_of_kafka_is_in_both_tables_once() {
        let properties: Vec<_> = TopicSettings::PROPERTIES.iter().map(|p| p.key).collect();
        let supported: Vec<_> = SUPPORT.iter().map(|(key, _)| *key).collect();
        assert_eq!(properties, supported);
        assert!(properties.is_sorted_by(|a, b| a < b), "sorted, and no key twice");
    }

    #[test]
    fn every_default_is_valid_and_round_trips() {
        let settings = TopicSettings::default();
        for property in TopicSettings::PROPERTIES {
            assert_eq!(property.check(property.default), Ok(()), "{}", property.key);
            assert_eq!(settings.get(property.key).as_deref(), Some(property.default));
        }
    }

    #[test]
    fn a_tiered_topic_keeps_no_more_locally_than_in_total_and_is_not_compacted() {
        use TopicSettingError::{LocalRetentionTooLong, LocalRetentionWithoutCopy};
        let (ms, bytes) = ("retention.ms", "retention.bytes");
        let too_long = |key, local, total| Err(LocalRetentionTooLong { key, local, total });
        let no_copy = |key, local, total| Err(LocalRetentionWithoutCopy { key, local, total });
        for (overrides, expected) in [
            ("cleanup.policy=", Ok(())),
            ("cleanup.policy=delete,compact", Err(TopicSettingError::TieredAndCompacted)),
            ("retention.ms=5 local.retention.ms=5", Ok(())),
            ("retention.ms=-1 local.retention.ms=-1 local.retention.bytes=9", Ok(())),
            ("retention.ms=5 local.retention.ms=6", too_long(ms, 6, 5)),
            ("retention.bytes=0 local.retention.bytes=-1", too_long(bytes, -1, 0)),
            ("remote.log.copy.disable=true retention.ms=5 local.retention.ms=5", Ok(())),
            ("remote.log.copy.disable=true local.retention.bytes=9", no_copy(bytes, 9, -1)),
            ("remote.storage.enable=false retention.ms=5 local.retention.ms=6", Ok(())),
        ] {
            let pairs = overrides.split(' ').filter_map(|pair| pair.split_once('='));
            let pairs = [(REMOTE_STORAGE_ENABLE, "true")].into_iter().chain(pairs);
            let settings = TopicSettings::default().with_overrides(pairs).unwrap();
            assert_eq!(settings.check_consistency(), expected, "{overrides}");
            assert!(!settings.is_compacted());
        }
    }

    #[test]
    fn booleans_are_case_insensitive() {
        for (value, is_accepted) in
            [("False", true), ("FALSE", true), ("True", true), ("no", false)]
        {
            let checked = TopicSettings::check("remote.storage.enable", value);
            assert_eq!(checked.is_ok(), is_accepted, "{value}");
        }
        let mut settings = TopicSettings::default();
        settings.set("preallocate", "True").unwrap();
        assert!(settings.preallocate);
    }

    #[test]
    fn every_compression_type_names_a_codec_or_none() {
        let codecs = ["uncompressed", "gzip", "snappy", "lz4", "zstd", "producer"].map(|name| {
            let mut settings = TopicSettings::default();
            settings.set("compression.type", name).unwrap();
            settings.codec()
        });
        let [gzip, snappy, lz4] = [Compression::Gzip, Compression::Snappy, Compression::Lz4];
        let all = [Compression::None, gzip, snappy, lz4, Compression::Zstd];
        assert!(codecs.into_iter().eq(all.into_iter().map(Some).chain([None])));
    }

    #[test]
    fn supported_values_are_accepted_and_others_are_rejected() {
        for (key, value, expected_error) in [
            ("segment.bytes", "1024", None),
            ("flush.messages", "1", None),
            ("flush.ms", "9223372036854775807", None),
            ("message.timestamp.type", "LogAppendTime", None),
            ("min.insync.replicas", "2", None),
            ("max.message.bytes", "0", None),
            ("retention.ms", "-1", None),
            ("compression.type", "zstd", None),
            ("preallocate", "true", None),
            ("unclean.leader.election.enable", "true", None),
            ("leader.replication.throttled.replicas", "0:1,1:2", None),
            (
                "segment.bytes",
                "1023",
                Some(
                    "segment.bytes = \"1023\": expected a whole number of bytes from 1024 to \
                     2147483647",
                ),
            ),
            (
                "min.insync.replicas",
                "0",
                Some("min.insync.replicas = \"0\": expected a whole number from 1 to 2147483647"),
            ),
            ("cleanup.policy", "compact", None),
            ("cleanup.policy", "compact,delete", None),
            ("cleanup.policy", "", None),
            ("remote.storage.enable", "true", None),
            (
                "cleanup.policy",
                "compress",
                Some(
                    "cleanup.policy = \"compress\": expected a comma-separated list of delete, \
                     compact",
                ),
            ),
            (
                "segment.byte",
                "1024",
                Some("unknown setting \"segment.byte\"; did you mean \"segment.bytes\"?"),
            ),
        ] {
            let checked = TopicSettings::check(key, value).map_err(|error| error.to_string());
            assert_eq!(
                checked,
                expected_error.map_or(Ok(()), |text| Err(text.to_owned())),
                "{key}"
            );
        }
    }

    #[test]
    fn a_policy_may_be_one_or_both_or_none() {
        for (policy, expected) in [
            ("delete", (false, true)),
            ("compact", (true, false)),
            ("compact,delete", (true, true)),
            ("delete, compact", (true, true)),
            ("", (false, false)),
        ] {
            let mut settings = TopicSettings::default();
            settings.set("cleanup.policy", policy).unwrap();
            assert_eq!(
                (settings.is_compacted(), settings.has_delete_policy()),
                expected,
                "{policy}"
            );
        }
    }

    #[test]
    fn an_override_wins_over_the_brokers_own_value() {
        let mut broker = TopicSettings::default();
        broker.set("segment.bytes", "4096").unwrap();
        broker.set("max.message.bytes", "500").unwrap();
        let topic = broker.with_overrides([("segment.bytes", "8192")]).unwrap();
        assert_eq!((topic.segment_bytes, topic.max_message_bytes), (8192, 500));
    }
}
