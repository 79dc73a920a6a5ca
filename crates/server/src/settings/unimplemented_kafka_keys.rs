//! Classifies the Kafka broker settings that Tidelog doesn't have: renamed, satisfied, without
//! effect, removed or unsupported.

use std::collections::BTreeSet;

use tidelog_broker::config::{
    NodeSettings, listener_settings::LISTENER_PREFIX, topic_defaults::broker_synonyms,
};
use tidelog_types::topic_settings::TopicSettings;

/// How Tidelog treats a Kafka setting that it doesn't have.
#[derive(Clone, Copy)]
pub enum KeyClass {
    /// An alias for the given node setting.
    Renamed(&'static str),
    /// Tidelog already behaves as the setting requests.
    Satisfied,
    /// The setting has no effect, for the given reason.
    NoEffect(&'static str),
    /// Kafka has removed the setting, and ignoring it would change behaviour. Holds the
    /// replacement.
    Replaced(&'static str),
    /// Some values request an unsupported feature. Holds the test for those values and the error
    /// message.
    Unsupported(fn(&str) -> bool, &'static str),
    /// Like `Unsupported`, but only a node with security settings is affected. The value may be a
    /// secret.
    UnsupportedSecurity(fn(&str) -> bool, &'static str),
}

use KeyClass::{NoEffect, Renamed, Replaced, Satisfied, Unsupported, UnsupportedSecurity};

const COMPACTED: &str = "compaction is configured per topic; change the topic's cleanup.policy";
const ELECTION: &str =
    "this is configured per topic; set false here, and set it on the topics that need it";
const PER_TOPIC: &str = "throttled replicas are configured per topic";
const NO_QUOTA_CLASS: &str = "Java classes cannot be loaded, so this plugin would never run; \
    remove it, and set its limits with `tidelog quota set`";
const NO_POLICY_CLASS: &str = "Java classes cannot be loaded; remove it, and set its rules with \
    `tidelog topic policy set`";
const FIXED_WINDOW: &str = "Tidelog measures replication throttles over a fixed time window";
const NO_SHARE_COORDINATOR: &str = "the group coordinator stores the state of share groups";
const REMOTE_STORAGE: &str =
    "Tidelog's tiered storage needs no plugins or tuning; remote.storage.url sets its location";
const NO_TOKENS: &str = "delegation tokens are not supported; remove it, and create SCRAM users";
const NO_BUILDER: &str = "Java classes cannot be loaded; replace it with \
    ssl.principal.mapping.rules that give users the same names, or other ACLs will apply to them";
const NO_CLASSES: &str = "Java classes cannot be loaded; if the class keeps clients out, replace \
    it with a truststore or ACLs before you remove it";
const NO_LOGIN: &str = "SASL between nodes uses only passwords, never OAuth or Kerberos";
const FOR_CLIENTS: &str = "this setting applies only to clients";
const FOR_JAVA: &str = "this setting is for Java's TLS library, which Tidelog doesn't use";
const WHOLE_NODE: &str = "this setting can only be set for the whole node, not per listener";
const NO_TWO_PHASES: &str = "two-phase commit is not supported; set false";
const NODE_ID: &str = "Tidelog doesn't generate broker ids; set node.id instead";
const BETWEEN_NODES: &str = "connections between nodes don't use Kafka's protocol";
const ELECTIONS: &str = "election timeouts are derived from raft.tick.ms";
const COMPLETE: &str = "replicas that have every acknowledged record can always be elected";
const COPYING: &str =
    "Tidelog's replica fetchers need no tuning: they fetch as fast as the disks allow";
const FIXED_BOUNDS: &str =
    "Tidelog's assignors and its limits on group settings are not configurable";
const CLEANER: &str =
    "Tidelog's log cleaner always uses one thread and sizes its buffers automatically";
const LIKE_RECORDS: &str =
    "Tidelog has no separate tuning for writing or loading committed offsets";
const METADATA: &str = "the metadata log has its own settings, which begin with raft.";
const METRICS: &str = "metrics are served over HTTP, at admin.listener";
const OLD_FORMATS: &str = "Tidelog supports only the newest record format";
const PURGATORY: &str = "completed requests are freed at once, so there is no purgatory to purge";
const TIMESTAMPS: &str =
    "log.message.timestamp.before.max.ms and log.message.timestamp.after.max.ms";
const THREADS: &str = "Tidelog derives its number of threads from the number of cores";
const TO_ADVERTISE: &str = "advertised.listeners = PLAINTEXT://HOST:PORT";
const TO_LISTEN: &str = "listeners = PLAINTEXT://HOST:PORT";
const ZOOKEEPER: &str = "a node stores its metadata itself and needs no ZooKeeper";

/// The key for the cluster's seeds, and Kafka's names for the same setting.
pub const SEEDS: &str = "cluster.seeds";
const NAMES_OF_SEEDS: [&str; 2] =
    ["controller.quorum.voters", "controller.quorum.bootstrap.servers"];

/// Kafka's keys and their classes. A trailing `*` matches a prefix, and the first match wins.
const KEYS: &[(&str, KeyClass)] = &[
    // The node and its cluster.
    ("broker.id", Renamed("node.id")),
    ("controller.quorum.voters", Renamed(SEEDS)),
    ("controller.quorum.bootstrap.servers", Renamed(SEEDS)),
    ("controlled.shutdown.enable", Satisfied),
    ("unclean.leader.election.enable", Unsupported(is_true, ELECTION)),
    ("broker.id.generation.enable", NoEffect(NODE_ID)),
    ("reserved.broker.max.id", NoEffect(NODE_ID)),
    ("zookeeper.*", NoEffect(ZOOKEEPER)),
    ("control.plane.listener.name", NoEffect(BETWEEN_NODES)),
    ("controlled.shutdown.*", NoEffect(BETWEEN_NODES)),
    ("controller.quorum.*", NoEffect(ELECTIONS)),
    ("controller.*", NoEffect(BETWEEN_NODES)),
    ("eligible.leader.replicas.enable", NoEffect(COMPLETE)),
    ("initial.broker.registration.timeout.ms", NoEffect(BETWEEN_NODES)),
    ("num.replica.*", NoEffect(COPYING)),
    ("replica.*", NoEffect(COPYING)),
    ("request.timeout.ms", NoEffect(BETWEEN_NODES)),
    ("socket.connection.setup.*", NoEffect(BETWEEN_NODES)),
    (
        "unclean.leader.election.interval.ms",
        NoEffect("leader elections run immediately, not periodically"),
    ),
    ("internal.metadata.*", NoEffect(METADATA)),
    ("metadata.log.dir", NoEffect("Tidelog always stores the metadata log in log.dirs")),
    ("metadata.*", NoEffect(METADATA)),
    // Listeners.
    ("host.name", Replaced(TO_LISTEN)),
    ("port", Replaced(TO_LISTEN)),
    ("advertised.host.name", Replaced(TO_ADVERTISE)),
    ("advertised.port", Replaced(TO_ADVERTISE)),
    ("early.start.listeners", Satisfied),
    // Authentication and authorization.
    ("delegation.token.master.key", UnsupportedSecurity(is_set, NO_TOKENS)),
    ("delegation.token.secret.key", UnsupportedSecurity(is_set, NO_TOKENS)),
    ("delegation.token.*", NoEffect("Tidelog doesn't support delegation tokens")),
    ("password.encoder.*", NoEffect("Tidelog stores no password settings in its metadata")),
    ("principal.builder.class", UnsupportedSecurity(is_foreign_class, NO_BUILDER)),
    ("sasl.client.callback.handler.class", UnsupportedSecurity(is_foreign_class, NO_CLASSES)),
    ("sasl.kerberos.*", NoEffect("Tidelog doesn't support Kerberos")),
    ("sasl.login.callback.handler.class", UnsupportedSecurity(is_foreign_class, NO_CLASSES)),
    ("sasl.login.class", UnsupportedSecurity(is_foreign_class, NO_CLASSES)),
    ("sasl.login.*", NoEffect(NO_LOGIN)),
    ("sasl.oauthbearer.assertion.*", NoEffect(NO_LOGIN)),
    ("sasl.oauthbearer.client.credentials.*", NoEffect(NO_LOGIN)),
    ("sasl.oauthbearer.jwt.retriever.class", UnsupportedSecurity(is_foreign_class, NO_CLASSES)),
    ("sasl.oauthbearer.scope", NoEffect(NO_LOGIN)),
    (
        "sasl.oauthbearer.scope.claim.name",
        NoEffect("Tidelog authorizes with ACLs and ignores OAuth scopes"),
    ),
    ("sasl.oauthbearer.token.endpoint.url", NoEffect(NO_LOGIN)),
    (
        "sasl.server.max.receive.size",
        NoEffect("Tidelog has a fixed size limit for requests before authentication"),
    ),
    ("security.providers", UnsupportedSecurity(is_set, NO_CLASSES)),
    ("ssl.allow.*", NoEffect("Tidelog always lets a reloaded certificate change its DN and SANs")),
    ("ssl.engine.factory.class", UnsupportedSecurity(is_foreign_class, NO_CLASSES)),
    ("ssl.keymanager.algorithm", NoEffect(FOR_JAVA)),
    ("ssl.provider", NoEffect(FOR_JAVA)),
    ("ssl.secure.random.implementation", NoEffect(FOR_JAVA)),
    ("ssl.trustmanager.algorithm", NoEffect(FOR_JAVA)),
    // Clients' keys, which many brokers' files and environments have too.
    ("sasl.mechanism", NoEffect(FOR_CLIENTS)),
    ("sasl.oauthbearer.header.urlencode", NoEffect(FOR_CLIENTS)),
    ("sasl.password", NoEffect(FOR_CLIENTS)),
    ("sasl.username", NoEffect(FOR_CLIENTS)),
    ("security.protocol", NoEffect(FOR_CLIENTS)),
    // Java plugins and metrics reporters.
    ("alter.config.policy.class.name", Unsupported(is_set, NO_POLICY_CLASS)),
    ("client.quota.callback.class", Unsupported(is_set, NO_QUOTA_CLASS)),
    ("create.topic.policy.class.name", Unsupported(is_set, NO_POLICY_CLASS)),
    ("config.providers", Satisfied),
    ("config.providers.*", Satisfied),
    ("auto.include.jmx.reporter", NoEffect(METRICS)),
    ("kafka.metrics.*", NoEffect(METRICS)),
    ("metric.reporters", NoEffect(METRICS)),
    ("metrics.*", NoEffect(METRICS)),
    ("telemetry.max.bytes", NoEffect(METRICS)),
    // Logs.
    ("log.dir", Renamed("log.dirs")),
    ("log.cleaner.enable", Unsupported(is_false, COMPACTED)),
    ("log.cleaner.*", NoEffect(CLEANER)),
    (
        "log.dir.failure.timeout.ms",
        NoEffect("a Tidelog node stops when its disk fails, without a timeout"),
    ),
    ("log.flush.*", Satisfied),
    ("log.index.size.max.bytes", NoEffect("Tidelog doesn't limit the size of a segment's index")),
    ("log.initial.task.delay.ms", NoEffect("background tasks begin at startup, without a delay")),
    ("log.message.downconversion.enable", NoEffect(OLD_FORMATS)),
    ("log.message.format.version", NoEffect(OLD_FORMATS)),
    ("log.message.timestamp.difference.max.ms", Replaced(TIMESTAMPS)),
    ("log.preallocate", NoEffect("Tidelog decides itself when to preallocate segment files")),
    ("log.remote.copy.*", NoEffect(REMOTE_STORAGE)),
    ("inter.broker.protocol.version", NoEffect(OLD_FORMATS)),
    ("remote.log.storage.system.enable", Satisfied),
    (
        "follower.fetch.last.tiered.offset.enable",
        NoEffect("a new replica of a tiered topic always starts at the end of the remote log"),
    ),
    // Not `remote.*`, which would hide a misspelling of the store's own settings.
    ("remote.copy.*", NoEffect(REMOTE_STORAGE)),
    ("remote.fetch.*", NoEffect(REMOTE_STORAGE)),
    ("remote.list.*", NoEffect(REMOTE_STORAGE)),
    ("remote.log.*", NoEffect(REMOTE_STORAGE)),
    ("remote.storage.enable", NoEffect("set it on the topics that should be tiered")),
    // Producers and transactions.
    ("transaction.two.phase.commit.enable", Unsupported(is_true, NO_TWO_PHASES)),
    ("transaction.partition.verification.enable", Satisfied),
    ("transaction.abort.timed.out.*", NoEffect("a transaction is aborted as soon as it times out")),
    (
        "transaction.state.log.load.buffer.size",
        NoEffect("Tidelog always loads the transaction log in chunks of 1 MiB"),
    ),
    (
        "add.partitions.to.txn.*",
        NoEffect("Tidelog waits for the previous transaction to end, and needs no retry backoff"),
    ),
    (
        "producer.id.expiration.check.interval.ms",
        NoEffect("Tidelog checks whether a producer id has expired whenever it is used"),
    ),
    // Groups.
    (
        "errors.deadletterqueue.auto.create.topics.enable",
        NoEffect("create dead-letter topics with `tidelog topic create`"),
    ),
    (
        "errors.deadletterqueue.topic.name.prefix",
        NoEffect("the names of dead-letter topics always begin with dlq."),
    ),
    ("group.consumer.*", NoEffect(FIXED_BOUNDS)),
    (
        "group.coordinator.*",
        NoEffect("Tidelog's group coordinator runs on one thread, and sizes its own buffers"),
    ),
    ("group.share.*", NoEffect(FIXED_BOUNDS)),
    (
        "group.streams.*",
        NoEffect("Tidelog has only the sticky assignor, paces it itself, and has no warm-up tasks"),
    ),
    ("offsets.commit.*", NoEffect(LIKE_RECORDS)),
    ("offsets.load.buffer.size", NoEffect(LIKE_RECORDS)),
    ("offsets.topic.compression.codec", NoEffect("offsets are stored uncompressed")),
    ("share.coordinator.state.topic.min.isr", Satisfied),
    ("share.coordinator.state.topic.replication.factor", Satisfied),
    ("share.*", NoEffect(NO_SHARE_COORDINATOR)),
    // Threads, queues and quotas.
    ("background.threads", NoEffect(THREADS)),
    ("num.io.threads", NoEffect(THREADS)),
    ("num.network.threads", NoEffect(THREADS)),
    ("num.recovery.threads.per.data.dir", NoEffect(THREADS)),
    ("delete.records.purgatory.purge.interval.requests", NoEffect(PURGATORY)),
    ("fetch.purgatory.purge.interval.requests", NoEffect(PURGATORY)),
    ("producer.purgatory.purge.interval.requests", NoEffect(PURGATORY)),
    (
        "max.request.partition.size.limit",
        NoEffect("Tidelog limits requests by size, not by partition count"),
    ),
    ("alter.log.dirs.replication.quota.*", NoEffect(FIXED_WINDOW)),
    ("quota.*", NoEffect("set default quotas with `tidelog quota set`")),
    ("replication.quota.*", NoEffect(FIXED_WINDOW)),
    ("follower.replication.throttled.replicas", NoEffect(PER_TOPIC)),
    ("leader.replication.throttled.replicas", NoEffect(PER_TOPIC)),
    ("server.max.startup.time.ms", NoEffect("startup has no timeout")),
    ("unstable.*", NoEffect("unstable APIs and features are never enabled")),
];

/// Classifies a key that is not a node setting. Returns `None` if Kafka doesn't have the key
/// either.
pub fn class(key: &str) -> Option<KeyClass> {
    let Some(rest) = key.strip_prefix(LISTENER_PREFIX) else {
        return find(key).map(|(_, class)| *class);
    };
    // The setting follows the listener's name, and perhaps a mechanism.
    let mut settings = rest.match_indices('.').map(|(dot, _)| &rest[dot + 1..]);
    settings.find_map(|setting| match find(setting) {
        _ if NodeSettings::property(setting).is_some() => Some(NoEffect(WHOLE_NODE)),
        Some((_, class @ (NoEffect(_) | UnsupportedSecurity(..)))) => Some(*class),
        _ => None,
    })
}

fn find(key: &str) -> Option<&'static (&'static str, KeyClass)> {
    let fits = |pattern: &str| match pattern.strip_suffix('*') {
        Some(start) => key.starts_with(start),
        None => key == pattern,
    };
    KEYS.iter().find(|(pattern, _)| fits(pattern))
}

/// Returns the explanation for a topic setting that appears among a node's settings; `None` for any
/// other key.
pub fn explain_topic_setting(key: &str) -> Option<String> {
    TopicSettings::property(key)?;
    let default = broker_synonyms(key).first();
    let default = default.map(|synonym| format!("; to set a default, use {:?}", synonym.key));
    let default = default.unwrap_or_default();
    Some(format!("a topic's setting, given when it is created{default}"))
}

/// Returns whether a value is Kafka's way of leaving a key unset.
pub fn means_unset(key: &str, value: &str) -> bool {
    (key, value) == ("broker.id", "-1") || value.is_empty() && NAMES_OF_SEEDS.contains(&key)
}

/// Returns whether two seed lists have the same addresses, ignoring node ids and order.
pub fn names_same_nodes(one: &str, other: &str) -> bool {
    let nodes = |list: &str| -> BTreeSet<String> {
        let parts = list.split(',').map(str::trim).filter(|part| !part.is_empty());
        let address = |part: &str| part.split_once('@').map_or(part, |(_, address)| address).into();
        parts.map(address).collect()
    };
    nodes(one) == nodes(other)
}

/// Converts a Kafka value to Tidelog's form. Kafka has the cleaner's I/O limit as a double, even
/// when unlimited. Its image reads variables as properties, so PEM text may have `\n` in it.
pub fn translate(key: &str, value: &str) -> String {
    match value.parse::<f64>() {
        Ok(number) if key == "log.cleaner.io.max.bytes.per.second" && number >= 1.0 => {
            (number as i64).to_string()
        }
        _ if value.starts_with("-----BEGIN ") => value.replace("\\n", "\n"),
        _ => value.to_owned(),
    }
}

fn is_set(value: &str) -> bool {
    !value.is_empty()
}

fn is_true(value: &str) -> bool {
    value.eq_ignore_ascii_case("true")
}

fn is_false(value: &str) -> bool {
    value.eq_ignore_ascii_case("false")
}

/// Kafka's own classes do what is built in here.
fn is_foreign_class(value: &str) -> bool {
    const OF_STRIMZI: [&str; 2] = [
        "io.strimzi.kafka.oauth.server.OAuthKafkaPrincipalBuilder",
        "io.strimzi.kafka.oauth.client.JaasClientOauthLoginCallbackHandler",
    ];
    is_set(value)
        && !value.starts_with("org.apache.kafka.common.security.")
        && !OF_STRIMZI.contains(&value)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Keys of Kafka 4.4 with their defaults, and keys that older versions had.
    fn every_key() -> (Vec<(&'static str, Option<&'static str>)>, Vec<&'static str>) {
        let (present, old) = include_str!("kafka-4.4.properties").split_once("\n\n").expect("two");
        let lines = |text: &'static str| text.lines().filter(|line| !line.starts_with('#'));
        let present = lines(present).map(|line| match line.split_once('=') {
            Some((key, default)) => (key, Some(default)),
            None => (line, None),
        });
        (present.collect(), lines(old).collect())
    }

    #[test]
    fn alter_configs_spares_every_dynamic_setting_that_kafka_lacks() {
        use tidelog_types::own_settings;
        let (present, _) = every_key();
        // Kafka has the rates only as dynamic settings, so its file doesn't list them.
        let is_kafkas = |key: &str| {
            key.ends_with(".replication.throttled.rate") || present.iter().any(|it| it.0 == key)
        };
        let dynamic = NodeSettings::properties().filter(|it| it.dynamic).map(|it| it.key);
        let mut own = Vec::from_iter(dynamic.filter(|key| !is_kafkas(key)));
        own.sort_unstable();
        assert_eq!(own, own_settings::BROKER);
        assert!(own_settings::STATIC_IN_KAFKA.iter().all(|key| is_kafkas(key)));
    }

    #[test]
    fn every_kafka_key_has_a_class_and_its_default_is_accepted() {
        let (present, old) = every_key();
        assert_eq!((present.len(), old.len()), (379, 52));
        for (key, default) in present {
            let setting = NodeSettings::property(key);
            let class = class(key);
            assert!(setting.is_some() || class.is_some(), "{key}");
            let Some(default) = default else { continue };
            if let Some(setting) = setting {
                let value = translate(key, default);
                assert_eq!(setting.check(&value), Ok(()), "{key}");
            } else if let Some(
                Unsupported(is_requested, what) | UnsupportedSecurity(is_requested, what),
            ) = class
            {
                assert!(!is_requested(default), "{key}={default}: {what}");
            }
        }
        for key in old {
            assert!(NodeSettings::property(key).is_some() || class(key).is_some(), "{key}");
        }
    }

    #[test]
    fn every_row_of_the_table_is_the_first_match_for_some_key() {
        let (present, old) = every_key();
        let of_plugins = ["config.providers.a.class"];
        let of_clients = [
            "sasl.mechanism",
            "sasl.password",
            "sasl.username",
            "security.protocol",
            "sasl.oauthbearer.header.urlencode",
        ];
        let of_topics = TopicSettings::PROPERTIES.iter().map(|property| property.key);
        let keys = present.iter().map(|(key, _)| *key).chain(old);
        let keys = keys.chain(of_plugins).chain(of_clients).chain(of_topics);
        let mut unused: Vec<&str> = KEYS.iter().map(|(pattern, _)| *pattern).collect();
        for key in keys.filter(|key| NodeSettings::property(key).is_none()) {
            if let Some((first, _)) = find(key) {
                unused.retain(|pattern| pattern != first);
            }
        }
        assert_eq!(unused, [""; 0]);
    }

    #[test]
    fn whether_a_key_is_unsupported_depends_on_its_value() {
        for (key, fine, missing) in [
            ("log.cleaner.enable", &["true", "TRUE"][..], &["false", "False"][..]),
            ("transaction.two.phase.commit.enable", &["false"], &["true"]),
        ] {
            let Some(Unsupported(is_requested, _)) = class(key) else { panic!("{key}") };
            assert!(!fine.iter().any(|value| is_requested(value)), "{key}");
            assert!(missing.iter().all(|value| is_requested(value)), "{key}");
        }
    }

    #[test]
    fn a_topics_setting_says_what_its_default_is_called() {
        let explained = |key| explain_topic_setting(key).unwrap_or_default();
        let expected = "a topic's setting, given when it is created";
        assert_eq!(explained("preallocate"), expected);
        let expected = format!("{expected}; to set a default, use \"log.retention.ms\"");
        assert_eq!(explained("retention.ms"), expected);
        assert_eq!(explained("num.partitons"), "");
    }
}
