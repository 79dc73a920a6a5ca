//! The settings that a request can change in Tidelog, but not in Kafka.
//!
//! AlterConfigs replaces all settings of a resource. A tool that was written for Kafka can't mean
//! to remove these, so they stay unless it names them.

/// The dynamic broker settings that Kafka lacks.
pub const BROKER: &[&str] = &[
    "authorizer.mode",
    "auto.balance.enable",
    "auto.balance.rebuild.delay.ms",
    "backup.enable",
    "backup.interval.ms",
    "backup.retention.ms",
    "broker.decommission.enable",
    "broker.replicas.max",
    "broker.silence.hints.enable",
    "broker.slow.disk.removal.enable",
    "cluster.nodes.max",
    "cluster.partitions.max",
    "cluster.plaintext.allowed",
    "group.memory.max.bytes",
    "log.scrub.interval.ms",
    "logging.level",
    "mirror.max.bytes.per.second",
    "producer.compressed.validation.enable",
    "reassignment.throttled.rate",
    "topic.policy",
    "transaction.memory.max.bytes",
];

/// The dynamic broker settings that Kafka reads only from its file.
pub const STATIC_IN_KAFKA: &[&str] = &[
    "auto.create.topics.enable",
    "log.retention.hours",
    "log.retention.minutes",
    "log.roll.hours",
    "log.roll.jitter.hours",
];

/// The topic settings that Kafka lacks.
pub const TOPIC: &[&str] =
    &["retention.groups", "retention.groups.max.factor", "retention.groups.max.ms"];

/// The group settings that Kafka lacks.
pub const GROUP: &[&str] = &["consumer.read.from.start"];
