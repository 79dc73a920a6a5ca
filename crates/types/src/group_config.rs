//! The settings that each consumer, share and Streams group can override, with Kafka's keys.

use std::{fmt, net::IpAddr, time::Duration};

use crate::{
    Principal,
    setting_definition::{Kind, PropertyValue},
    settings,
};

const SESSION_MS: Kind = Kind::Int { min: 6_000, max: 1_800_000 };
const HEARTBEAT_MS: Kind = Kind::Int { min: 50, max: 60_000 };
const ASSIGNMENT_MS: Kind = Kind::Int { min: 0, max: 15_000 };
/// The broker's settings narrow this range.
const POSITIVE: Kind = Kind::Int { min: 1, max: i32::MAX as i64 };
const COUNT: Kind = Kind::Int { min: 0, max: i32::MAX as i64 };

/// The prefix of every dead-letter topic.
pub const DEAD_LETTER_PREFIX: &str = "dlq.";
/// The key that names a group's dead-letter topic.
pub const DEAD_LETTER_TOPIC: &str = "errors.deadletterqueue.topic.name";
/// The key under which a [`DeadLetterOwner`] is stored. Clients can neither see nor set it.
pub const DEAD_LETTER_OWNER: &str = "errors.deadletterqueue.owner";

settings! {
    /// The effective settings of one group.
    pub struct GroupConfig {
        /// Longest time between two assignments of a consumer group, in milliseconds. A group waits
        /// 1 ms for each 100 partitions, up to this.
        consumer_assignment_interval_ms: u32 =
            "consumer.assignment.interval.ms", ASSIGNMENT_MS, "1000";
        /// Longest time between two heartbeats of a consumer, in milliseconds. The coordinator
        /// requests shorter intervals unless it is busy.
        consumer_heartbeat_interval_ms: u32 =
            "consumer.heartbeat.interval.ms", HEARTBEAT_MS, "5000";
        /// Which partitions without a committed offset are read from their first record, whatever
        /// `auto.offset.reset` says. With `none`, the client decides, as on Kafka. `new_topics`
        /// includes `added_partitions`, and partitions that the group found empty. It applies to
        /// all types of groups.
        consumer_read_from_start: ReadFromStart =
            "consumer.read.from.start", ReadFromStart::KIND, "new_topics";
        /// Time without a heartbeat after which a consumer is removed, in milliseconds.
        consumer_session_timeout_ms: u32 = "consumer.session.timeout.ms", SESSION_MS, "45000";
        /// Whether a dead letter has the original key and value, besides the headers that locate
        /// the record.
        dead_letter_copies_record: bool =
            "errors.deadletterqueue.copy.record.enable", Kind::Boolean, "false";
        /// Topic for the records that a share group rejects or fails to deliver. Its name must
        /// start with `dlq.`, and it needs `errors.deadletterqueue.group.enable`.
        dead_letter_topic: DeadLetterTopic = "errors.deadletterqueue.topic.name",
            Kind::Form("nothing, or a topic name of the form dlq.NAME"), "";
        /// Longest time between two assignments of a share group, in milliseconds.
        share_assignment_interval_ms: u32 = "share.assignment.interval.ms", ASSIGNMENT_MS, "1000";
        /// Where a share group starts in a topic that it has not read before.
        share_auto_offset_reset: AutoOffsetReset = "share.auto.offset.reset",
            Kind::Form("latest, earliest, or a duration such as by_duration:P1DT12H"), "latest";
        /// Maximum delivery attempts for a record in a share group.
        share_delivery_count_limit: u16 =
            "share.delivery.count.limit", Kind::Int { min: 2, max: 25 }, "5";
        /// Longest time between two heartbeats of a share consumer, in milliseconds.
        share_heartbeat_interval_ms: u32 = "share.heartbeat.interval.ms", HEARTBEAT_MS, "5000";
        /// Whether a share group gets the records of open and aborted transactions.
        share_isolation_level: String = "share.isolation.level",
            Kind::Choice(&["read_uncommitted", "read_committed"]), "read_uncommitted";
        /// Maximum records of one partition that are delivered but not finished.
        share_partition_max_record_locks: u32 =
            "share.partition.max.record.locks", Kind::Int { min: 100, max: 10_000 }, "2000";
        /// Time after which a record that is neither acknowledged nor renewed is delivered again,
        /// in milliseconds.
        share_record_lock_duration_ms: u32 =
            "share.record.lock.duration.ms", Kind::Int { min: 1_000, max: 3_600_000 }, "30000";
        /// Whether share consumers may renew their locks.
        share_renew_acknowledge_enable: bool =
            "share.renew.acknowledge.enable", Kind::Boolean, "true";
        /// Time without a heartbeat after which a share consumer is removed, in milliseconds.
        share_session_timeout_ms: u32 = "share.session.timeout.ms", SESSION_MS, "45000";
        /// Lag in records up to which Kafka Streams counts a warm-up task as caught up. The value
        /// is only passed on, because no warm-up tasks are assigned.
        streams_acceptable_recovery_lag: i64 =
            "streams.acceptable.recovery.lag", Kind::Long { min: 0, max: i64::MAX }, "10000";
        /// Longest time between two assignments of a Streams group, in milliseconds.
        streams_assignment_interval_ms: u32 =
            "streams.assignment.interval.ms", ASSIGNMENT_MS, "1000";
        /// The assignor of a Streams group.
        streams_assignor_name: String =
            "streams.assignor.name", Kind::Choice(&["sticky"]), "sticky";
        /// Longest time between two heartbeats of a Streams thread, in milliseconds. An application
        /// waits twice this for a missing source topic.
        streams_heartbeat_interval_ms: u32 = "streams.heartbeat.interval.ms", POSITIVE, "5000";
        /// How long an empty Streams group waits for more members before it assigns tasks, in
        /// milliseconds.
        streams_initial_rebalance_delay_ms: u32 =
            "streams.initial.rebalance.delay.ms", Kind::Int { min: 0, max: 1_800_000 }, "3000";
        /// How many other instances keep a copy of each task's state.
        streams_num_standby_replicas: u32 = "streams.num.standby.replicas", COUNT, "0";
        /// No effect: as in Kafka, `sticky` assigns no warm-up tasks.
        streams_num_warmup_replicas: u32 = "streams.num.warmup.replicas", COUNT, "2";
        /// No effect: as in Kafka, `sticky` ignores the clients' tags.
        streams_rack_aware_tags: TagNames = "streams.rack.aware.assignment.tags",
            Kind::Form("nothing, or names separated by commas"), "";
        /// Time without a heartbeat after which a Streams thread is removed, in milliseconds.
        streams_session_timeout_ms: u32 = "streams.session.timeout.ms", POSITIVE, "45000";
        /// Time between a Streams thread's reports of its local state, in milliseconds.
        streams_task_offset_interval_ms: u32 = "streams.task.offset.interval.ms", POSITIVE, "60000";
    }
}

/// The name of a dead-letter topic, or `None` if the group has none.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeadLetterTopic(pub Option<String>);

/// A comma-separated list without empty names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TagNames(String);

/// The client that set up a group's dead letters. They are written with its rights.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeadLetterOwner {
    /// The client's address, for ACLs that name a host.
    pub address: IpAddr,
    /// The client's principal.
    pub principal: Principal,
}

/// Where a share group starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AutoOffsetReset {
    /// At the end of the log.
    Latest,
    /// At the start of the log.
    Earliest,
    /// At the first record that is at most this old.
    ByDuration(Duration),
}

/// The partitions without a committed offset that a group reads from their first record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadFromStart {
    /// The client's `auto.offset.reset` decides.
    None,
    /// Those that were added after the group began to read their topic.
    AddedPartitions,
    /// Those, the ones that the group found empty, and all of a topic that is new to it.
    NewTopics,
}

impl ReadFromStart {
    /// The values of the group's setting and of its default.
    pub const KIND: Kind = Kind::Form("none, added_partitions or new_topics");
}

impl PropertyValue for ReadFromStart {
    fn read(text: &str) -> Option<ReadFromStart> {
        let all = [ReadFromStart::None, ReadFromStart::AddedPartitions, ReadFromStart::NewTopics];
        all.into_iter().find(|value| value.to_string() == text)
    }
}

impl fmt::Display for ReadFromStart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ReadFromStart::None => "none",
            ReadFromStart::AddedPartitions => "added_partitions",
            ReadFromStart::NewTopics => "new_topics",
        })
    }
}

impl DeadLetterOwner {
    /// Parses `ADDRESS PRINCIPAL`.
    #[must_use]
    pub fn parse(text: &str) -> Option<DeadLetterOwner> {
        let (address, principal) = text.split_once(' ')?;
        Some(DeadLetterOwner {
            address: address.parse().ok()?,
            principal: Principal::parse(principal)?,
        })
    }
}

impl fmt::Display for DeadLetterOwner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.address, self.principal)
    }
}

impl PropertyValue for DeadLetterTopic {
    fn read(text: &str) -> Option<DeadLetterTopic> {
        let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        let is_valid =
            text.starts_with(DEAD_LETTER_PREFIX) && text.len() <= 249 && text.bytes().all(is_legal);
        (is_valid || text.is_empty()).then(|| DeadLetterTopic(is_valid.then(|| text.to_owned())))
    }
}

impl fmt::Display for DeadLetterTopic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0.as_deref().unwrap_or_default())
    }
}

impl PropertyValue for TagNames {
    fn read(text: &str) -> Option<TagNames> {
        let is_valid = text.is_empty() || text.split(',').all(|name| !name.trim().is_empty());
        is_valid.then(|| TagNames(text.to_owned()))
    }
}

impl fmt::Display for TagNames {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl PropertyValue for AutoOffsetReset {
    fn read(text: &str) -> Option<AutoOffsetReset> {
        match text {
            "latest" => Some(AutoOffsetReset::Latest),
            "earliest" => Some(AutoOffsetReset::Earliest),
            _ => iso_duration(text.strip_prefix("by_duration:")?).map(AutoOffsetReset::ByDuration),
        }
    }
}

impl fmt::Display for AutoOffsetReset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AutoOffsetReset::Latest => f.write_str("latest"),
            AutoOffsetReset::Earliest => f.write_str("earliest"),
            AutoOffsetReset::ByDuration(age) => write!(f, "by_duration:PT{}S", age.as_secs_f64()),
        }
    }
}

/// Parses `PnDTnHnMnS`, in which each part is optional.
fn iso_duration(text: &str) -> Option<Duration> {
    let text = text.to_ascii_uppercase();
    let parts = text.strip_prefix('P').filter(|parts| parts.ends_with(['D', 'H', 'M', 'S']))?;
    let (date, time) = parts.split_once('T').unwrap_or((parts, ""));
    let sum = |mut rest: &str, units: &[(char, f64)]| {
        let mut total = Duration::ZERO;
        for (unit, seconds) in units {
            let Some((number, after)) = rest.split_once(*unit) else { continue };
            let part = Duration::try_from_secs_f64(number.parse::<f64>().ok()? * seconds).ok()?;
            (total, rest) = (total.checked_add(part)?, after);
        }
        rest.is_empty().then_some(total)
    };
    let time = sum(time, &[('H', 3_600.0), ('M', 60.0), ('S', 1.0)])?;
    sum(date, &[('D', 86_400.0)])?.checked_add(time)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_parsed_as_in_java() {
        for (text, milliseconds) in [
            ("P1DT12H", Some(129_600_000)),
            ("pt1m0.5s", Some(60_500)),
            ("P2D", Some(172_800_000)),
            ("P", None),
            ("P1DT", None),
            ("P1M", None),
            ("PT-1S", None),
            ("PT1S1M", None),
            ("1h", None),
        ] {
            assert_eq!(iso_duration(text), milliseconds.map(Duration::from_millis), "{text}");
        }
    }

    #[test]
    fn a_dead_letter_topic_needs_the_prefix() {
        for (text, is_valid) in [("", true), ("dlq.a", true), ("orders", false), ("dlq.a b", false)]
        {
            assert_eq!(DeadLetterTopic::read(text).is_some(), is_valid, "{text}");
        }
    }
}
