//! Kafka's dynamic broker settings that Tidelog doesn't use.
//!
//! AlterConfigs stores them and DescribeConfigs returns them, because tools that manage settings
//! read back what they wrote. None of them is a secret.

use crate::setting_definition::{Kind, Property};

/// Only topics can enable this, so a broker accepts only `false`.
pub const UNCLEAN_ELECTION: &str = "unclean.leader.election.enable";

const INT: Kind = Kind::Int { min: 0, max: i32::MAX as i64 };
const LONG: Kind = Kind::Long { min: -2, max: i64::MAX };
const FRACTION: Kind = Kind::Double { min: 0.0, max: 1.0 };

/// The definitions by which the controller validates a change.
pub const PROPERTIES: &[Property] = &[
    no_effect("background.threads", INT),
    startup_only("config.providers"),
    no_effect("errors.deadletterqueue.auto.create.topics.enable", Kind::Boolean),
    no_effect("errors.deadletterqueue.topic.name.prefix", Kind::Text),
    no_effect("follower.fetch.last.tiered.offset.enable", Kind::Boolean),
    no_effect("group.consumer.assignor.offload.enable", Kind::Boolean),
    no_effect("group.coordinator.cached.buffer.max.bytes", INT),
    no_effect("group.share.assignor.offload.enable", Kind::Boolean),
    no_effect("group.streams.assignor.offload.enable", Kind::Boolean),
    no_effect("log.cleaner.io.buffer.load.factor", FRACTION),
    no_effect("log.cleaner.io.buffer.size", INT),
    no_effect("log.cleaner.threads", INT),
    no_effect("log.index.size.max.bytes", INT),
    no_effect("log.preallocate", Kind::Boolean),
    no_effect("log.remote.copy.lag.bytes", LONG),
    no_effect("log.remote.copy.lag.ms", LONG),
    no_effect("metric.reporters", Kind::List(&[])),
    no_effect("num.io.threads", INT),
    no_effect("num.network.threads", INT),
    no_effect("num.recovery.threads.per.data.dir", INT),
    no_effect("num.replica.fetchers", INT),
    startup_only("principal.builder.class"),
    no_effect("remote.fetch.max.wait.ms", INT),
    no_effect("remote.list.offsets.request.timeout.ms", LONG),
    no_effect("remote.log.index.file.cache.total.size.bytes", LONG),
    no_effect("remote.log.manager.copier.thread.pool.size", INT),
    no_effect("remote.log.manager.expiration.thread.pool.size", INT),
    no_effect("remote.log.manager.follower.thread.pool.size", INT),
    no_effect("remote.log.reader.threads", INT),
    no_effect("replica.alter.log.dirs.io.max.bytes.per.second", LONG),
    no_effect("sasl.kerberos.kinit.cmd", Kind::Text),
    no_effect("sasl.kerberos.min.time.before.relogin", LONG),
    no_effect("sasl.kerberos.principal.to.local.rules", Kind::List(&[])),
    no_effect("sasl.kerberos.service.name", Kind::Text),
    no_effect("sasl.kerberos.ticket.renew.jitter", FRACTION),
    no_effect("sasl.kerberos.ticket.renew.window.factor", FRACTION),
    no_effect("sasl.login.refresh.buffer.seconds", INT),
    no_effect("sasl.login.refresh.min.period.seconds", INT),
    no_effect("sasl.login.refresh.window.factor", FRACTION),
    no_effect("sasl.login.refresh.window.jitter", FRACTION),
    no_effect("share.coordinator.cached.buffer.max.bytes", INT),
    startup_only("ssl.engine.factory.class"),
    no_effect("ssl.keymanager.algorithm", Kind::Text),
    no_effect("ssl.provider", Kind::Text),
    no_effect("ssl.secure.random.implementation", Kind::Text),
    no_effect("ssl.trustmanager.algorithm", Kind::Text),
    no_effect("transaction.partition.verification.enable", Kind::Boolean),
    no_effect(UNCLEAN_ELECTION, Kind::Boolean),
];

/// Returns the definition of a key, which may name a listener.
#[must_use]
pub fn property(key: &str) -> Option<&'static Property> {
    let is_of_listener = key.starts_with("listener.name.");
    PROPERTIES.iter().find(|it| key == it.key || is_of_listener && key.ends_with(it.key))
}

const fn no_effect(key: &'static str, kind: Kind) -> Property {
    Property { key, kind, default: "", doc: "No effect in Tidelog.", dynamic: true }
}

/// Defines a key that selects Java classes, which only the checks at startup can accept.
const fn startup_only(key: &'static str) -> Property {
    Property { dynamic: false, ..no_effect(key, Kind::Text) }
}
