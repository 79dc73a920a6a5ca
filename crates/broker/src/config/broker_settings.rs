//! The table of a broker's settings.

use tidelog_coordinator::{MigrationPolicy, RebalanceProtocols};
use tidelog_types::{Secret, group_config::ReadFromStart, setting_definition::Kind, settings};

use super::authorizer_settings::{AuthorizerClass, PrincipalList};

/// The value of `replica.selector.class` that sends consumers to a replica in their rack.
pub(crate) const RACK_AWARE: &str = "org.apache.kafka.common.replica.RackAwareReplicaSelector";
/// The value of `replica.selector.class` that makes all consumers read from leaders.
const LEADERS_ONLY: &str = "org.apache.kafka.common.replica.LeaderSelector";

/// The maximum value of a Kafka `int`.
pub(super) const INT_MAX: i64 = i32::MAX as i64;

settings! {
    /// The static settings of a broker. Each uses Kafka's key if Kafka has one.
    pub struct BrokerSettings {
        /// This node's id, which must be unique in the cluster.
        node_id: i32 = "node.id", Kind::Int { min: 0, max: INT_MAX }, "1";
        /// A `broker` holds replicas and serves clients. A `controller` may vote in the quorum.
        process_roles: String = "process.roles",
            Kind::List(&["broker", "controller"]), "broker,controller";
        /// The directory for the data of this node. Only one is supported.
        log_dirs: String = "log.dirs", Kind::Text, "./tidelog-data";
        /// The memory from which the default memory budgets are derived, in bytes; -1 means the
        /// machine's memory or the container's limit. Set it if the node shares them with others.
        node_memory_bytes: i64 = "node.memory.bytes", Kind::Long { min: -1, max: i64::MAX }, "-1";
        /// Lets an empty directory replace one that had the only complete replica of a partition.
        /// Those records are then lost. Remove the setting after the start.
        node_accept_loss: bool = "node.accept.loss", Kind::Boolean, "false";
        /// Sets up to 32 MiB of the disk aside, so that the node can start and vote when it is
        /// full.
        node_disk_reserve_enable: bool = "node.disk.reserve.enable", Kind::Boolean, "true";
        /// Keeps new replicas off this node, if it is `*` or the path in `log.dirs`. The replicas
        /// that the node has stay there, unless a rebalance moves them.
        cordoned_log_dirs: String = "cordoned.log.dirs", Kind::List(&[]), "", dynamic;
        /// Makes the controller remove this node: it moves the replicas, hands over the vote and
        /// unregisters the node. `tidelog cluster remove` sets it. It can't be set at startup.
        broker_decommission_enable: bool = "broker.decommission.enable",
            Kind::Boolean, "false", dynamic;
        /// Addresses that the node listens on for clients: NAME://HOST:PORT, separated by commas.
        /// An empty host means every address, IPv4 and IPv6. If this is not set, a node with
        /// `advertised.listeners`, or in the container image, listens on every address.
        listeners: String = "listeners", Kind::Text, "PLAINTEXT://localhost:9092";
        /// Addresses that clients are told to connect to, one for each listener. Set it if clients
        /// run on other machines or in containers. If empty, it is derived from `listeners`.
        advertised_listeners: String = "advertised.listeners", Kind::Text, "";
        /// The protocol of each listener: NAME:PROTOCOL, separated by commas. The protocols are
        /// PLAINTEXT, SSL, SASL_PLAINTEXT and SASL_SSL. Needed only for listeners that are not
        /// named after a protocol.
        listener_security_protocol_map: String = "listener.security.protocol.map", Kind::Text,
            "PLAINTEXT:PLAINTEXT,SSL:SSL,SASL_PLAINTEXT:SASL_PLAINTEXT,SASL_SSL:SASL_SSL";
        /// The users with which a cluster starts, as for `kafka-storage format --add-scram`:
        /// `SCRAM-SHA-256=[name=admin,password=secret]`, separated by spaces. They are created only
        /// if the cluster has never had a SCRAM user. Set the same on every node.
        sasl_scram_initial_users: Secret = "sasl.scram.initial.users", Kind::Secret, "";
        /// A file with further entries for `sasl.scram.initial.users`.
        sasl_scram_initial_users_file: String = "sasl.scram.initial.users.file", Kind::Text, "";
        /// How long after its last message a failed login gets its response, in milliseconds.
        failed_authentication_delay_ms: u64 = "connection.failed.authentication.delay.ms",
            Kind::Long { min: 0, max: INT_MAX }, "100";
        /// Where the nodes of the cluster find each other: HOST:PORT of their controller listeners,
        /// separated by commas, the same on every node. If empty, the node is standalone.
        cluster_seeds: String = "cluster.seeds", Kind::Text, "";
        /// The principals that may act as nodes, separated by semicolons. If empty, those of
        /// `super.users`. If that is empty too, a login admits only the node's own user. Mutual TLS
        /// then admits every trusted certificate, so it needs a list beside ACLs or logins.
        cluster_node_principals: PrincipalList = "cluster.node.principals", PrincipalList::KIND, "";
        /// Lets nodes connect without TLS or a login, although this node has them, or requires
        /// logins or ACLs of its clients. While it is true, anyone who reaches the controller
        /// listener can act as a node.
        cluster_plaintext_allowed: bool = "cluster.plaintext.allowed",
            Kind::Boolean, "false", dynamic;
        /// The listener of `listeners` that other nodes connect to; CONTROLLER if empty. It is
        /// needed only if `cluster.seeds` is set, on port 9093 if `listeners` does not have it.
        controller_listener_names: String = "controller.listener.names", Kind::Text, "";
        /// The listener that Kafka's brokers would use with each other. Nodes always use the
        /// controller listener, but with this listener's TLS or login if only this one has it.
        inter_broker_listener_name: String = "inter.broker.listener.name", Kind::Text, "";
        /// Replaces `inter.broker.listener.name` if that is empty.
        security_inter_broker_protocol: String = "security.inter.broker.protocol", Kind::Text,
            "PLAINTEXT";
        /// The mechanism whose JAAS entry on the controller listener has the node's login: PLAIN,
        /// SCRAM-SHA-256 or SCRAM-SHA-512.
        sasl_mechanism_controller: String = "sasl.mechanism.controller.protocol", Kind::Text, "";
        /// The mechanism whose JAAS entry on the inter-broker listener has the node's login, if the
        /// controller listener has no SASL.
        sasl_mechanism_inter_broker: String = "sasl.mechanism.inter.broker.protocol",
            Kind::Text, "";
        /// Interval between checks for changed keystores and truststores, in milliseconds.
        ssl_reload_interval_ms: u64 = "ssl.reload.interval.ms",
            Kind::Long { min: 10, max: 86_400_000 }, "10000";
        /// How long a node may exchange no messages with the controller before it is fenced, in
        /// milliseconds. Other in-sync replicas then lead its partitions. A crash is noticed at
        /// once. If not set, it follows an explicit `broker.session.timeout.ms` or
        /// `broker.heartbeat.interval.ms`.
        broker_silence_timeout_ms: i32 = "broker.silence.timeout.ms",
            Kind::Int { min: 100, max: INT_MAX }, "1500";
        /// Makes librdkafka, and the consumers of Java and kafka-python, stop waiting for a node
        /// that was fenced for silence. Without it, they wait for their own timeouts.
        broker_silence_hints_enable: bool = "broker.silence.hints.enable",
            Kind::Boolean, "true", dynamic;
        /// Takes a node out of the ISRs that have enough other replicas, while its disk is much
        /// slower than the other nodes'. The active controller's value applies to all nodes.
        broker_slow_disk_removal_enable: bool = "broker.slow.disk.removal.enable",
            Kind::Boolean, "true", dynamic;
        /// How long a node that still responds may send no heartbeat before it is fenced, in
        /// milliseconds. If not set, it is at least `broker.silence.timeout.ms`.
        broker_session_timeout_ms: i32 = "broker.session.timeout.ms",
            Kind::Int { min: 100, max: INT_MAX }, "3000";
        /// Interval between heartbeats that a node sends to the active controller, in milliseconds.
        broker_heartbeat_interval_ms: i32 = "broker.heartbeat.interval.ms",
            Kind::Int { min: 10, max: INT_MAX }, "500";
        /// How long a replica may lag behind its leader without progress and still count as in
        /// sync, in milliseconds. A replica that is stuck can delay acknowledgements for this
        /// long. One that makes progress may lag for 30 s, while the leader slows its producers.
        replica_lag_time_max_ms: i64 = "replica.lag.time.max.ms",
            Kind::Long { min: 100, max: 86_400_000 }, "1500";
        /// Maximum bytes per second that this node sends to replicas that are not in sync. Applies
        /// to the replicas that a topic's `leader.replication.throttled.replicas` names.
        leader_replication_throttled_rate: i64 = "leader.replication.throttled.rate",
            Kind::Long { min: 0, max: i64::MAX }, "9223372036854775807", dynamic;
        /// Maximum bytes per second that this node copies for replicas that are not in sync.
        /// Applies to the replicas that a topic's `follower.replication.throttled.replicas` names.
        follower_replication_throttled_rate: i64 = "follower.replication.throttled.rate",
            Kind::Long { min: 0, max: i64::MAX }, "9223372036854775807", dynamic;
        /// Maximum bytes per second that this node sends to the replicas that reassignments add,
        /// and that it copies for them. The controller deletes the value for all nodes once no
        /// reassignment is left.
        reassignment_throttled_rate: i64 = "reassignment.throttled.rate",
            Kind::Long { min: 1, max: i64::MAX }, "9223372036854775807", dynamic;
        /// Lets the preferred replica of each partition lead again once it is back in sync, so that
        /// all nodes lead about the same number of partitions. After a failure, a node must first
        /// work for 3 seconds. Each further failure within 5 minutes doubles that, up to 5 minutes.
        auto_leader_rebalance_enable: bool = "auto.leader.rebalance.enable",
            Kind::Boolean, "true";
        /// The least time for which a node must work before leadership returns to it, in
        /// milliseconds. Where a restart changes a node's IP address, it must outlast clients' DNS
        /// caches.
        auto_leader_rebalance_delay_ms: i64 = "auto.leader.rebalance.delay.ms",
            Kind::Long { min: 0, max: 86_400_000 }, "0";
        /// Interval between checks for nodes that lead too few partitions, in seconds.
        leader_imbalance_check_interval_seconds: i64 = "leader.imbalance.check.interval.seconds",
            Kind::Long { min: 1, max: 31_536_000 }, "5";
        /// How many of the partitions that a node should lead may have another leader before
        /// leadership returns to the node, in percent.
        leader_imbalance_per_broker_percentage: i32 = "leader.imbalance.per.broker.percentage",
            Kind::Int { min: 0, max: 100 }, "0";
        /// Maximum partitions in the cluster, without those of internal topics. Requests for more
        /// are refused.
        cluster_partitions_max: u64 = "cluster.partitions.max",
            Kind::Int { min: 1, max: INT_MAX }, "100000", dynamic;
        /// Maximum replicas on one node, without those of internal topics. Requests that would put
        /// more there are refused. The active controller's value applies to all nodes.
        broker_replicas_max: u64 = "broker.replicas.max",
            Kind::Int { min: 1, max: INT_MAX }, "100000", dynamic;
        /// Maximum nodes in the cluster, including those that are down. A further node can't join.
        cluster_nodes_max: u64 = "cluster.nodes.max",
            Kind::Int { min: 1, max: 1000 }, "100", dynamic;
        /// Lets the controller move replicas by itself: a new node gets its share, and the replicas
        /// of a node that is gone are rebuilt on others. Set it for all nodes.
        auto_balance_enable: bool = "auto.balance.enable", Kind::Boolean, "false", dynamic;
        /// How long a node must be down before `auto.balance.enable` rebuilds its replicas on other
        /// nodes, in milliseconds. Set it for all nodes.
        auto_balance_rebuild_delay_ms: u64 = "auto.balance.rebuild.delay.ms",
            Kind::Long { min: 500, max: i64::MAX }, "900000", dynamic;
        /// Address of the web console, metrics and health, as HOST:PORT; empty turns them off.
        /// With https://HOST:PORT they use TLS, by the node's `ssl.*` settings and those that start
        /// with `listener.name.admin.`
        admin_listener: String = "admin.listener", Kind::Text, "127.0.0.1:9644";
        /// Lets anyone who reaches `admin.listener` read the metrics, which name topics and groups.
        /// Otherwise a reader needs what a Kafka client needs to describe the cluster.
        admin_metrics_anonymous: bool = "admin.metrics.anonymous", Kind::Boolean, "false";
        /// Serves the web console at `admin.listener`.
        console_enable: bool = "console.enable", Kind::Boolean, "true";
        /// Lets the console's users change topics, produce records and reset groups, as far as
        /// their ACLs allow.
        console_write: bool = "console.write", Kind::Boolean, "false";
        /// Shows records to console users who have not logged in, even if other machines can reach
        /// `admin.listener`.
        console_records_anonymous: bool = "console.records.anonymous", Kind::Boolean, "false";
        /// Further host names under which browsers may open the console, such as that of a proxy.
        /// IP addresses, localhost and this node's advertised hosts always work.
        console_hosts: String = "console.hosts", Kind::List(&[]), "";
        /// The URL of a Confluent-compatible schema registry, with which the console decodes Avro,
        /// Protobuf and JSON Schema records. If empty, it uses that of `registry.listener`.
        console_schema_registry_url: String = "console.schema.registry.url", Kind::Text, "";
        /// A properties file with the registry's login and TLS settings: `basic.auth.user.info`
        /// and `schema.registry.ssl.*`, as for Confluent's clients.
        console_schema_registry_config: String = "console.schema.registry.config", Kind::Text, "";
        /// Address of the schema registry, as HOST:PORT; empty turns it off. With
        /// https://HOST:PORT it uses TLS, by the node's `ssl.*` settings and those that start with
        /// `listener.name.registry.`
        registry_listener: String = "registry.listener", Kind::Text, "";
        /// The compacted topic in which the schema registry keeps its state. Set it for all nodes.
        registry_topic: String = "registry.topic", Kind::Text, "_schemas";
        /// The group that Confluent's registry joins. While it has members, this node's registry
        /// refuses writes. Empty turns the check off.
        registry_confluent_group: String = "registry.confluent.group",
            Kind::Text, "schema-registry";
        /// Memory for the schema registry's schemas and settings, in bytes. At the limit, new ones
        /// are refused. A logged-in user gets 7/8 of what the others leave.
        registry_memory_max_bytes: i64 = "registry.memory.max.bytes",
            Kind::Long { min: 1 << 16, max: 1 << 40 }, "268435456";
        /// Memory for each child process that handles schemas, in bytes: the console's decoder and
        /// the registry's two parsers. A record or a schema that needs more fails.
        schema_process_memory_max_bytes: i64 = "schema.process.memory.max.bytes",
            Kind::Long { min: 16 << 20, max: 1 << 40 }, "268435456";
        /// The format of log lines: text for people, or one JSON object per line for programs. What
        /// a node prints on standard output is always text.
        logging_format: String = "logging.format", Kind::Choice(&["plain", "json"]), "plain";
        /// How much is logged. `debug` and `trace` are for tracking down a problem. The environment
        /// variable `TIDELOG_LOG` overrides this setting at startup; a later change by request
        /// overrides both.
        logging_level: String = "logging.level",
            Kind::Choice(&["off", "error", "warn", "info", "debug", "trace"]), "info", dynamic;
        /// Turns ACLs on: org.apache.kafka.metadata.authorizer.StandardAuthorizer. If empty, every
        /// client may do everything. Set it on all nodes. If the cluster has ACLs, a node starts
        /// only if this is set, even to the empty string.
        authorizer_class_name: AuthorizerClass = "authorizer.class.name", AuthorizerClass::KIND, "";
        /// What happens to a request that the ACLs don't allow: `enforce` refuses it, `observe`
        /// serves it and lists it in `tidelog acl preview`.
        authorizer_mode: String = "authorizer.mode", Kind::Choice(&["enforce", "observe"]),
            "enforce", dynamic;
        /// Principals that may do everything, whatever the ACLs say, separated by semicolons.
        super_users: PrincipalList = "super.users", PrincipalList::KIND, "";
        /// Lets every client use a resource that no ACL covers. The cluster is such a resource too.
        allow_everyone_if_no_acl_found: bool = "allow.everyone.if.no.acl.found",
            Kind::Boolean, "false";
        /// Records changes, refusals and failed logins in the audit log. With `auto`, a node does
        /// so if it has any security.
        audit_log_enable: String = "audit.log.enable", Kind::Choice(&["auto", "true", "false"]),
            "auto";
        /// The directory of the audit log. A relative path starts at the data directory.
        audit_log_dir: String = "audit.log.dir", Kind::Text, "audit";
        /// Size at which each of the audit log's three files is rotated, in bytes.
        audit_log_max_bytes: i64 = "audit.log.max.bytes",
            Kind::Long { min: 65536, max: i64::MAX }, "67108864";
        /// The rack or zone that this node is in. Replicas of a partition are spread over racks.
        broker_rack: String = "broker.rack", Kind::Text, "";
        /// Which replica consumers read from. The rack-aware class sends those that set
        /// `client.rack` to an in-sync replica on a node with the same `broker.rack`.
        replica_selector_class: String = "replica.selector.class",
            Kind::Choice(&[LEADERS_ONLY, RACK_AWARE]),
            "org.apache.kafka.common.replica.LeaderSelector";
        /// Partitions of a new topic unless the request specifies a number.
        num_partitions: i32 = "num.partitions", Kind::Int { min: 1, max: 10_000 }, "1";
        /// Replicas of a new topic unless the request specifies a number. Each is on another node.
        /// Unless this is set, it gets one on each broker, up to 3, and grows as brokers join.
        default_replication_factor: i32 = "default.replication.factor",
            Kind::Int { min: 1, max: 32767 }, "1";
        /// Creates a topic when a client asks for one that is missing. Turn it off if a mistyped
        /// name must not create a topic.
        auto_create_topics_enable: bool = "auto.create.topics.enable",
            Kind::Boolean, "true", dynamic;
        /// The cluster's rules for the names, sizes and settings of topics. `tidelog topic policy`
        /// sets it. It can't be set at startup.
        topic_policy: String = "topic.policy", Kind::Form("sections of rules"), "", dynamic;
        /// Lets clients delete topics.
        delete_topic_enable: bool = "delete.topic.enable", Kind::Boolean, "true";
        /// Size of the largest record batch that a topic accepts, in bytes after compression. Raise
        /// it if producers get MESSAGE_TOO_LARGE.
        message_max_bytes: i32 = "message.max.bytes",
            Kind::Int { min: 0, max: INT_MAX }, "1048588", dynamic;
        /// Size of the largest record that a compressed batch may contain, in bytes after
        /// decompression.
        max_decompressed_message_bytes: i32 = "max.decompressed.message.bytes",
            Kind::Int { min: 1, max: INT_MAX - 8 }, "2147483639", dynamic;
        /// How long a partition remembers an idle producer that has no open transaction, in
        /// milliseconds. Keep it above the producers' `delivery.timeout.ms`, or a retry may be
        /// stored twice.
        producer_id_expiration_ms: i32 = "producer.id.expiration.ms",
            Kind::Int { min: 1, max: INT_MAX }, "86400000";
        /// Memory for the state of idempotent and transactional producers in all replicas, in
        /// bytes. Above half of it, the node evicts producers that have been idle for 15 minutes.
        /// When it is nearly full, new producers get a retriable error.
        producer_memory_max_bytes: i64 = "producer.memory.max.bytes",
            Kind::Long { min: 65_536, max: i64::MAX }, "1073741824";
        /// Decompresses each produced batch to validate its records, as Kafka does. Turning it off
        /// saves processor time, but a faulty producer can then store records that stop consumers.
        /// Uncompressed batches are always validated.
        producer_compressed_validation_enable: bool = "producer.compressed.validation.enable",
            Kind::Boolean, "true", dynamic;
        /// Transactions that may be open in one partition. Beyond that, new ones get a retriable
        /// error until others end.
        transaction_partition_max_open: i32 = "transaction.partition.max.open",
            Kind::Int { min: 1, max: 1_000_000 }, "5000";
        /// Replicas that must be in sync to acknowledge a write. A number above a topic's
        /// replicas counts as all of them. In a cluster the first node's value holds for all:
        /// change it with `tidelog config set`. Unless this is set, it is 2 for partitions with
        /// three or more replicas.
        min_insync_replicas: i32 = "min.insync.replicas",
            Kind::Int { min: 1, max: INT_MAX }, "1", dynamic;
        /// Size at which the active segment is rolled, in bytes. Space is freed by whole segments.
        /// Unless this is set, they take at most a quarter of `retention.bytes` and 1/256 of the
        /// disk, but at least 1 MiB.
        log_segment_bytes: i32 = "log.segment.bytes",
            Kind::Int { min: 1024, max: INT_MAX }, "1073741824", dynamic;
        /// Bytes of records between two entries of a segment's index. Smaller values speed up small
        /// reads of old records and make the index larger.
        log_index_interval_bytes: i32 = "log.index.interval.bytes",
            Kind::Int { min: 0, max: INT_MAX }, "4096", dynamic;
        /// No effect: `wal.durability` decides when records are on disk.
        log_flush_interval_messages: i64 = "log.flush.interval.messages",
            Kind::Long { min: 1, max: i64::MAX }, "9223372036854775807", dynamic;
        /// No effect: `wal.durability` decides when records are on disk.
        log_flush_interval_ms: i64 = "log.flush.interval.ms",
            Kind::Long { min: 0, max: i64::MAX }, "9223372036854775807", dynamic;
        /// How long records are kept, in milliseconds; -1 keeps them forever. Overrides
        /// `log.retention.minutes` and `log.retention.hours`.
        log_retention_ms: i64 = "log.retention.ms",
            Kind::Long { min: -1, max: i64::MAX }, "604800000", dynamic;
        /// How long records are kept, in minutes; -1 keeps them forever. Overrides
        /// `log.retention.hours`.
        log_retention_minutes: i32 = "log.retention.minutes",
            Kind::Int { min: -1, max: INT_MAX }, "10080", dynamic;
        /// How long records are kept, in hours; -1 keeps them forever.
        log_retention_hours: i32 = "log.retention.hours",
            Kind::Int { min: -1, max: INT_MAX }, "168", dynamic;
        /// Size that each partition may reach before its oldest segments are deleted, in bytes; -1
        /// sets no limit.
        log_retention_bytes: i64 = "log.retention.bytes",
            Kind::Long { min: -1, max: i64::MAX }, "-1", dynamic;
        /// How long a tiered topic's records stay on the local disk, in milliseconds; -2 means the
        /// topic's `retention.ms`.
        log_local_retention_ms: i64 = "log.local.retention.ms",
            Kind::Long { min: -2, max: i64::MAX }, "-2", dynamic;
        /// Bytes of each tiered partition that stay on the local disk; -2 means the topic's
        /// `retention.bytes`.
        log_local_retention_bytes: i64 = "log.local.retention.bytes",
            Kind::Long { min: -2, max: i64::MAX }, "-2", dynamic;
        /// The store for tiered topics, as `s3://bucket/path`, `az://container/path`,
        /// `gs://bucket/path` or `file:///path`. Set the same on every node. Without it, a single
        /// node uses `remote/` in its data directory.
        remote_storage_url: String = "remote.storage.url", Kind::Text, "";
        /// The URL of a store that is compatible with S3. Without it, `AWS_ENDPOINT_URL` applies,
        /// or else Amazon S3.
        remote_storage_s3_endpoint: String = "remote.storage.s3.endpoint", Kind::Text, "";
        /// The bucket's region. Without it, `AWS_REGION` applies, or else `us-east-1`.
        remote_storage_s3_region: String = "remote.storage.s3.region", Kind::Text, "";
        /// The id of the access key for the bucket. Without it, `AWS_ACCESS_KEY_ID` applies.
        remote_storage_s3_access_key_id: String = "remote.storage.s3.access.key.id", Kind::Text, "";
        /// The secret of the access key. Without it, `AWS_SECRET_ACCESS_KEY` applies.
        remote_storage_s3_secret_access_key: Secret =
            "remote.storage.s3.secret.access.key", Kind::Secret, "";
        /// Without an access key, gets credentials from the role of the machine, container or pod.
        remote_storage_s3_instance_credentials: bool =
            "remote.storage.s3.instance.credentials", Kind::Boolean, "false";
        /// The storage account of an `az://` URL. Without it, `AZURE_STORAGE_ACCOUNT` applies.
        remote_storage_azure_account: String = "remote.storage.azure.account", Kind::Text, "";
        /// The storage account's access key. Without it, `AZURE_STORAGE_KEY` applies.
        remote_storage_azure_account_key: Secret =
            "remote.storage.azure.account.key", Kind::Secret, "";
        /// The URL of the account's Blob service, if it is not in Azure's public cloud.
        remote_storage_azure_endpoint: String = "remote.storage.azure.endpoint", Kind::Text, "";
        /// Without an access key, uses the pod's workload identity or the machine's managed
        /// identity.
        remote_storage_azure_instance_credentials: bool =
            "remote.storage.azure.instance.credentials", Kind::Boolean, "false";
        /// The JSON text of a service account's key, for a `gs://` URL. Without it,
        /// `GOOGLE_SERVICE_ACCOUNT_KEY` applies, or the file in `GOOGLE_APPLICATION_CREDENTIALS`.
        remote_storage_gcs_service_account_key: Secret =
            "remote.storage.gcs.service.account.key", Kind::Secret, "";
        /// The URL of Google Cloud Storage, if it is not the public one.
        remote_storage_gcs_endpoint: String = "remote.storage.gcs.endpoint", Kind::Text, "";
        /// Without a key, uses the pod's workload identity or the machine's service account.
        remote_storage_gcs_instance_credentials: bool =
            "remote.storage.gcs.instance.credentials", Kind::Boolean, "false";
        /// Memory for uploads to the remote store and for cached reads from it, in bytes.
        remote_memory_max_bytes: i64 = "remote.memory.max.bytes",
            Kind::Long { min: 8 << 20, max: 1 << 40 }, "536870912";
        /// Interval between checks for remote records that retention deletes, in milliseconds. It
        /// is also the longest backoff after a failed upload.
        remote_log_manager_task_interval_ms: i64 = "remote.log.manager.task.interval.ms",
            Kind::Long { min: 1, max: i64::MAX }, "30000";
        /// Bytes a second that this node may upload to the remote store.
        remote_log_manager_copy_max_bytes_per_second: i64 =
            "remote.log.manager.copy.max.bytes.per.second",
            Kind::Long { min: 1, max: i64::MAX }, "9223372036854775807", dynamic;
        /// Bytes a second that this node may read from the remote store for consumers.
        remote_log_manager_fetch_max_bytes_per_second: i64 =
            "remote.log.manager.fetch.max.bytes.per.second",
            Kind::Long { min: 1, max: i64::MAX }, "9223372036854775807", dynamic;
        /// Whether the cluster writes restore points of all its data to the remote store.
        backup_enable: bool = "backup.enable", Kind::Boolean, "false", dynamic;
        /// The time between two restore points, in milliseconds.
        backup_interval_ms: i64 = "backup.interval.ms",
            Kind::Long { min: 1000, max: i32::MAX as i64 }, "60000", dynamic;
        /// How long restore points and deleted records stay in the remote store, in milliseconds.
        /// A copy of a data directory can read its tiered records for as long.
        backup_retention_ms: i64 = "backup.retention.ms",
            Kind::Long { min: 1000, max: i64::MAX }, "259200000", dynamic;
        /// The directory in which each mirror's `NAME.properties` says how to reach its source.
        mirror_sources_dir: String = "mirror.sources.dir", Kind::Text, "/etc/tidelog/mirrors";
        /// Maximum bytes per second that this node fetches from the sources of all mirrors.
        mirror_max_bytes_per_second: i64 = "mirror.max.bytes.per.second",
            Kind::Long { min: 1, max: i64::MAX }, "9223372036854775807", dynamic;
        /// Memory for the responses of mirrors' sources and for `mirror verify`, in bytes.
        mirror_memory_max_bytes: i64 = "mirror.memory.max.bytes",
            Kind::Long { min: 1 << 20, max: 1 << 40 }, "268435456";
        /// Interval between checks for records to delete, because of their age or because of their
        /// partition's size, in milliseconds. A disk that is 95 % full is checked every 5 s.
        log_retention_check_interval_ms: i64 = "log.retention.check.interval.ms",
            Kind::Long { min: 1, max: i64::MAX }, "300000";
        /// Interval at which the node erases the deleted records that remain in the write-ahead log
        /// and in reused files, in milliseconds. Each time, it replaces the files that it has used.
        log_erasure_interval_ms: i64 = "log.erasure.interval.ms",
            Kind::Long { min: 1000, max: i64::MAX }, "600000";
        /// Free part of the disk below which retention no longer waits for `retention.groups`, nor
        /// keeps expired records for a day after their arrival.
        hold_free_percent_min: i32 = "log.retention.groups.min.free.percent",
            Kind::Int { min: 0, max: 100 }, "15";
        /// Time in which the node reads and verifies all its segments in the background, in
        /// milliseconds. Damage that it finds is repaired from another replica.
        log_scrub_interval_ms: i64 = "log.scrub.interval.ms",
            Kind::Long { min: 1000, max: i64::MAX }, "1209600000", dynamic;
        /// Minimum time that the files of a deleted segment stay on disk, in milliseconds. Some are
        /// then reused, and keep old records until those are overwritten or erased
        /// (`log.erasure.interval.ms`).
        log_segment_delete_delay_ms: i64 = "log.segment.delete.delay.ms",
            Kind::Long { min: 0, max: i64::MAX }, "60000", dynamic;
        /// What happens to old records: `delete` removes whole segments, `compact` keeps the last
        /// record of each key. Both can be set; empty keeps everything.
        log_cleanup_policy: String = "log.cleanup.policy",
            Kind::List(&["delete", "compact"]), "delete", dynamic;
        /// Interval between checks for logs that need compaction, in milliseconds.
        log_cleaner_backoff_ms: i64 = "log.cleaner.backoff.ms",
            Kind::Long { min: 1, max: i64::MAX }, "15000";
        /// Memory for the keys of one compaction pass, in bytes. A log with more keys takes several
        /// passes; raise it if compaction falls behind.
        log_cleaner_dedupe_buffer_size: i64 = "log.cleaner.dedupe.buffer.size",
            Kind::Long { min: 1_048_576, max: i64::MAX }, "134217728";
        /// Maximum bytes that compaction reads and writes per second. Lower it if compaction slows
        /// clients down.
        log_cleaner_io_max_bytes_per_second: i64 = "log.cleaner.io.max.bytes.per.second",
            Kind::Long { min: 1, max: i64::MAX }, "9223372036854775807";
        /// Fraction of a log that must be uncompacted before it is compacted again. Lower values
        /// save disk space and cost more reading and writing.
        log_cleaner_min_cleanable_ratio: f64 = "log.cleaner.min.cleanable.ratio",
            Kind::Double { min: 0.0, max: 1.0 }, "0.5", dynamic;
        /// How long a new record stays uncompacted, in milliseconds. Raise it if consumers must see
        /// every change of a key.
        log_cleaner_min_compaction_lag_ms: i64 = "log.cleaner.min.compaction.lag.ms",
            Kind::Long { min: 0, max: i64::MAX }, "0", dynamic;
        /// Age at which a record must have been compacted, in milliseconds. Set it if old values
        /// have to disappear by a deadline.
        log_cleaner_max_compaction_lag_ms: i64 = "log.cleaner.max.compaction.lag.ms",
            Kind::Long { min: 1, max: i64::MAX }, "9223372036854775807", dynamic;
        /// How long compaction keeps a tombstone, a record without a value, in milliseconds. A
        /// consumer that reads from the start in less time sees every deletion.
        log_cleaner_delete_retention_ms: i64 = "log.cleaner.delete.retention.ms",
            Kind::Long { min: 0, max: i64::MAX }, "86400000", dynamic;
        /// How much longer compaction keeps a tombstone that a replica lacks, in milliseconds. A
        /// replica that returns later copies the whole partition again.
        log_cleaner_replica_wait_max_ms: i64 = "log.cleaner.replica.wait.max.ms",
            Kind::Long { min: 0, max: i64::MAX }, "604800000";
        /// Age at which the active segment is rolled, in milliseconds. Overrides `log.roll.hours`.
        log_roll_ms: i64 = "log.roll.ms",
            Kind::Long { min: 1, max: i64::MAX }, "604800000", dynamic;
        /// Age at which the active segment is rolled, in hours.
        log_roll_hours: i32 = "log.roll.hours", Kind::Int { min: 1, max: INT_MAX }, "168", dynamic;
        /// Segments roll earlier by a random time of up to this many milliseconds, so that not all
        /// roll at once. Overrides `log.roll.jitter.hours`.
        log_roll_jitter_ms: i64 = "log.roll.jitter.ms",
            Kind::Long { min: 0, max: i64::MAX }, "0", dynamic;
        /// Segments roll earlier by a random time of up to this many hours, so that not all roll at
        /// once.
        log_roll_jitter_hours: i32 = "log.roll.jitter.hours",
            Kind::Int { min: 0, max: INT_MAX }, "0", dynamic;
        /// How stored batches are compressed. `producer` keeps what each producer chose; with
        /// anything else the broker recompresses, which costs CPU time.
        compression_type: String = "compression.type",
            Kind::Choice(&["uncompressed", "zstd", "lz4", "snappy", "gzip", "producer"]),
            "producer", dynamic;
        /// Level of gzip when the broker compresses; -1 is gzip's default. Higher levels are slower
        /// and save more space.
        compression_gzip_level: i32 =
            "compression.gzip.level", Kind::Int { min: -1, max: 9 }, "-1", dynamic;
        /// No effect: the broker always uses the fastest level of lz4.
        compression_lz4_level: i32 =
            "compression.lz4.level", Kind::Int { min: 1, max: 17 }, "9", dynamic;
        /// Level of zstd when the broker compresses. Higher levels are slower and save more space.
        compression_zstd_level: i32 =
            "compression.zstd.level", Kind::Int { min: -131_072, max: 22 }, "3", dynamic;
        /// Which timestamp a record gets: `CreateTime` is the producer's, `LogAppendTime` the
        /// broker's.
        log_message_timestamp_type: String = "log.message.timestamp.type",
            Kind::Choice(&["CreateTime", "LogAppendTime"]), "CreateTime", dynamic;
        /// How far a record's timestamp may be in the past, in milliseconds. Older records are
        /// refused.
        log_message_timestamp_before_max_ms: i64 = "log.message.timestamp.before.max.ms",
            Kind::Long { min: 0, max: i64::MAX }, "9223372036854775807", dynamic;
        /// How far a record's timestamp may be in the future, in milliseconds. Later records are
        /// refused; check the producer's clock.
        log_message_timestamp_after_max_ms: i64 = "log.message.timestamp.after.max.ms",
            Kind::Long { min: 0, max: i64::MAX }, "3600000", dynamic;
        /// Maximum bytes of records in one response to a consumer, even if it asks for more.
        fetch_max_bytes: i32 = "fetch.max.bytes", Kind::Int { min: 1024, max: INT_MAX }, "57671680";
        /// With `quota.window.size.seconds`, Kafka's quota window. A client that has used less than
        /// its quota can save up a third of the window for a burst.
        quota_window_num: u32 = "quota.window.num", Kind::Int { min: 1, max: INT_MAX }, "11";
        /// See `quota.window.num`.
        quota_window_size_seconds: u32 = "quota.window.size.seconds",
            Kind::Int { min: 1, max: INT_MAX }, "1";
        /// With `controller.quota.window.size.seconds`, the time for which a client can save up its
        /// `controller_mutation_rate`.
        controller_quota_window_num: u32 = "controller.quota.window.num",
            Kind::Int { min: 1, max: INT_MAX }, "11";
        /// See `controller.quota.window.num`.
        controller_quota_window_size_seconds: u32 = "controller.quota.window.size.seconds",
            Kind::Int { min: 1, max: INT_MAX }, "1";
        /// Fetch sessions that are kept. With a session a consumer names only what changed, not
        /// every partition in every request. Raise it if `tidelog_fetch_session_evictions_total`
        /// keeps rising.
        max_incremental_fetch_session_cache_slots: i32 =
            "max.incremental.fetch.session.cache.slots", Kind::Int { min: 0, max: 100_000 }, "1000";
        /// Partitions in all fetch sessions together. Each takes about 500 bytes of memory.
        max_incremental_fetch_session_cache_partitions: i32 =
            "max.incremental.fetch.session.cache.partitions",
            Kind::Int { min: 0, max: INT_MAX }, "1000000";
        /// How long a fetch session can't be evicted, in milliseconds: after its last request, or
        /// after its first one if a larger session needs the slot.
        min_incremental_fetch_session_eviction_ms: i64 =
            "min.incremental.fetch.session.eviction.ms", Kind::Long { min: 0, max: i64::MAX },
            "120000";
        /// Partitions of `__consumer_offsets`, which holds consumer groups and their offsets.
        /// Applies only when that topic is created.
        offsets_topic_num_partitions: i32 = "offsets.topic.num.partitions",
            Kind::Int { min: 1, max: 10_000 }, "50";
        /// Replicas of `__consumer_offsets`. If there are fewer brokers, it has one on each, and
        /// gets the others when more join.
        offsets_topic_replication_factor: i32 = "offsets.topic.replication.factor",
            Kind::Int { min: 1, max: 32767 }, "3";
        /// Size of a segment file of `__consumer_offsets`, in bytes. Applies only when that topic
        /// is created.
        offsets_topic_segment_bytes: i32 = "offsets.topic.segment.bytes",
            Kind::Int { min: 1024, max: INT_MAX }, "104857600";
        /// How long a group's offsets are kept once it has no members or no longer reads the topic,
        /// in minutes. Raise it if your consumers pause for longer: without offsets they start
        /// over.
        offsets_retention_minutes: i32 = "offsets.retention.minutes",
            Kind::Int { min: 1, max: INT_MAX }, "10080";
        /// Interval between checks for offsets that are too old, in milliseconds.
        offsets_retention_check_interval_ms: i64 = "offsets.retention.check.interval.ms",
            Kind::Long { min: 1, max: i64::MAX }, "600000";
        /// Longest metadata string that a client may store with a committed offset, in characters.
        offset_metadata_max_bytes: i32 = "offset.metadata.max.bytes",
            Kind::Int { min: 0, max: INT_MAX }, "4096";
        /// How long a new group waits for more members before it assigns partitions, in
        /// milliseconds. Lower it if consumers should start sooner.
        group_initial_rebalance_delay_ms: i32 = "group.initial.rebalance.delay.ms",
            Kind::Int { min: 0, max: INT_MAX }, "3000";
        /// Shortest `session.timeout.ms` that a consumer may request, in milliseconds.
        group_min_session_timeout_ms: i32 = "group.min.session.timeout.ms",
            Kind::Int { min: 0, max: INT_MAX }, "6000";
        /// Longest `session.timeout.ms` that a consumer may request, in milliseconds.
        group_max_session_timeout_ms: i32 = "group.max.session.timeout.ms",
            Kind::Int { min: 1, max: INT_MAX }, "1800000";
        /// Maximum members of one classic group. Others are refused.
        group_max_size: i32 = "group.max.size", Kind::Int { min: 1, max: INT_MAX }, "10000";
        /// The protocols that groups may use. Without `consumer` or `streams`, the node refuses
        /// clients with that `group.protocol`. The other names have no effect.
        group_rebalance_protocols: RebalanceProtocols = "group.coordinator.rebalance.protocols",
            Kind::Form("a list of classic, consumer, share and streams"),
            "classic,consumer,streams";
        /// Default of a group's `consumer.read.from.start`.
        group_consumer_read_from_start: ReadFromStart = "group.consumer.read.from.start",
            ReadFromStart::KIND, "new_topics";
        /// Default of a group's `consumer.session.timeout.ms`.
        group_consumer_session_timeout_ms: u32 = "group.consumer.session.timeout.ms",
            Kind::Int { min: 1, max: INT_MAX }, "45000";
        /// Default of a group's `consumer.heartbeat.interval.ms`.
        group_consumer_heartbeat_interval_ms: u32 = "group.consumer.heartbeat.interval.ms",
            Kind::Int { min: 1, max: INT_MAX }, "5000";
        /// Default of a group's `consumer.assignment.interval.ms`.
        group_consumer_assignment_interval_ms: u32 = "group.consumer.assignment.interval.ms",
            Kind::Int { min: 0, max: INT_MAX }, "1000";
        /// Maximum members of one consumer group. Others are refused.
        group_consumer_max_size: usize = "group.consumer.max.size",
            Kind::Int { min: 1, max: INT_MAX }, "10000";
        /// Whether a classic group with members may become a consumer group (`upgrade`), and back
        /// (`downgrade`).
        group_consumer_migration_policy: MigrationPolicy = "group.consumer.migration.policy",
            Kind::Form("bidirectional, upgrade, downgrade or disabled"), "bidirectional";
        /// Default of a group's `share.session.timeout.ms`.
        group_share_session_timeout_ms: u32 = "group.share.session.timeout.ms",
            Kind::Int { min: 1, max: INT_MAX }, "45000";
        /// Default of a group's `share.heartbeat.interval.ms`.
        group_share_heartbeat_interval_ms: u32 = "group.share.heartbeat.interval.ms",
            Kind::Int { min: 1, max: INT_MAX }, "5000";
        /// Default of a group's `share.assignment.interval.ms`.
        group_share_assignment_interval_ms: u32 = "group.share.assignment.interval.ms",
            Kind::Int { min: 0, max: INT_MAX }, "1000";
        /// Maximum members of one share group. Others are refused.
        group_share_max_size: usize = "group.share.max.size",
            Kind::Int { min: 1, max: INT_MAX }, "200";
        /// Default of a group's `share.delivery.count.limit`.
        group_share_delivery_count_limit: u16 = "group.share.delivery.count.limit",
            Kind::Int { min: 2, max: 25 }, "5";
        /// Default of a group's `share.partition.max.record.locks`.
        group_share_partition_max_record_locks: u32 = "group.share.partition.max.record.locks",
            Kind::Int { min: 100, max: 10_000 }, "2000";
        /// Default of a group's `share.record.lock.duration.ms`.
        group_share_record_lock_duration_ms: u32 = "group.share.record.lock.duration.ms",
            Kind::Int { min: 1, max: INT_MAX }, "30000";
        /// Maximum share consumers that fetch from this node.
        group_share_max_share_sessions: usize = "group.share.max.share.sessions",
            Kind::Int { min: 1, max: INT_MAX }, "2000";
        /// Memory for the sessions and record locks of share consumers, in bytes. Further
        /// partitions are refused at 85 % of it, or at two thirds for a single user.
        share_memory_max_bytes: i64 = "share.memory.max.bytes",
            Kind::Long { min: 65_536, max: i64::MAX }, "67108864";
        /// Default of a group's `streams.assignment.interval.ms`.
        group_streams_assignment_interval_ms: u32 = "group.streams.assignment.interval.ms",
            Kind::Int { min: 0, max: INT_MAX }, "1000", dynamic;
        /// Default of a group's `streams.heartbeat.interval.ms`.
        group_streams_heartbeat_interval_ms: u32 = "group.streams.heartbeat.interval.ms",
            Kind::Int { min: 1, max: INT_MAX }, "5000";
        /// Default of a group's `streams.initial.rebalance.delay.ms`.
        group_streams_initial_rebalance_delay_ms: u32 = "group.streams.initial.rebalance.delay.ms",
            Kind::Int { min: 0, max: INT_MAX }, "3000";
        /// Default of a group's `streams.num.standby.replicas`.
        group_streams_num_standby_replicas: u32 = "group.streams.num.standby.replicas",
            Kind::Int { min: 0, max: INT_MAX }, "0";
        /// Default of a group's `streams.session.timeout.ms`.
        group_streams_session_timeout_ms: u32 = "group.streams.session.timeout.ms",
            Kind::Int { min: 1, max: INT_MAX }, "45000";
        /// Default of a group's `streams.task.offset.interval.ms`.
        group_streams_task_offset_interval_ms: u32 = "group.streams.task.offset.interval.ms",
            Kind::Int { min: 1, max: INT_MAX }, "60000";
        /// Lowest `streams.heartbeat.interval.ms` that a group can be given.
        group_streams_min_heartbeat_interval_ms: u32 = "group.streams.min.heartbeat.interval.ms",
            Kind::Int { min: 1, max: INT_MAX }, "50";
        /// Highest `streams.heartbeat.interval.ms` that a group can be given.
        group_streams_max_heartbeat_interval_ms: u32 = "group.streams.max.heartbeat.interval.ms",
            Kind::Int { min: 1, max: INT_MAX }, "60000";
        /// Lowest `streams.session.timeout.ms` that a group can be given.
        group_streams_min_session_timeout_ms: u32 = "group.streams.min.session.timeout.ms",
            Kind::Int { min: 1, max: INT_MAX }, "6000";
        /// Highest `streams.session.timeout.ms` that a group can be given.
        group_streams_max_session_timeout_ms: u32 = "group.streams.max.session.timeout.ms",
            Kind::Int { min: 1, max: INT_MAX }, "1800000";
        /// Lowest `streams.task.offset.interval.ms` that a group can be given.
        group_streams_min_task_offset_interval_ms: u32 =
            "group.streams.min.task.offset.interval.ms", Kind::Int { min: 1, max: INT_MAX }, "1000";
        /// Highest `streams.num.standby.replicas` that a group can be given.
        group_streams_max_standby_replicas: u32 = "group.streams.max.standby.replicas",
            Kind::Int { min: 0, max: INT_MAX }, "2";
        /// Highest `streams.num.warmup.replicas` that a group can be given.
        group_streams_max_warmup_replicas: u32 = "group.streams.max.warmup.replicas",
            Kind::Int { min: 0, max: INT_MAX }, "20";
        /// Maximum members of one Streams group. Each thread of an instance is a member.
        group_streams_max_size: usize = "group.streams.max.size",
            Kind::Int { min: 1, max: INT_MAX }, "10000";
        /// Memory for all groups, their members and offsets, in bytes. New groups are refused
        /// from 90 % on. Existing groups and other users then share a reserve of half this size.
        group_memory_max_bytes: i64 = "group.memory.max.bytes",
            Kind::Long { min: 1_048_576, max: i64::MAX }, "268435456", dynamic;
        /// Time between two checks of the groups' lag, holds and missed records, in milliseconds.
        /// A lower value speeds up tests.
        group_check_interval_ms: i32 = "group.check.interval.ms",
            Kind::Int { min: 100, max: 5000 }, "5000";
        /// How many partitions of groups have lag metrics, those with the greatest lag first.
        /// Abandoned groups can't displace all others.
        group_lag_metrics_max: i32 = "group.lag.metrics.max",
            Kind::Int { min: 0, max: 100_000 }, "1000";
        /// How many topics have metrics of their own on a node: those with the most traffic, and
        /// for sizes the largest.
        topic_metrics_max: i32 = "topic.metrics.max",
            Kind::Int { min: 0, max: 100_000 }, "1000";
        /// How many partitions have a size metric on a node, the largest first.
        partition_metrics_max: i32 = "partition.metrics.max",
            Kind::Int { min: 0, max: 100_000 }, "1000";
        /// Partitions of `__transaction_state`, which holds the state of transactional ids. Applies
        /// only when that topic is created.
        transaction_state_log_num_partitions: i32 = "transaction.state.log.num.partitions",
            Kind::Int { min: 1, max: 10_000 }, "50";
        /// Replicas of `__transaction_state`. If there are fewer brokers, it has one on each, and
        /// gets the others when more join.
        transaction_state_log_replication_factor: i32 = "transaction.state.log.replication.factor",
            Kind::Int { min: 1, max: 32767 }, "3";
        /// `min.insync.replicas` of `__transaction_state`; a partition with fewer replicas needs
        /// all of them. Applies only when that topic is created.
        transaction_state_log_min_isr: i32 = "transaction.state.log.min.isr",
            Kind::Int { min: 1, max: 32767 }, "2";
        /// Size of a segment file of `__transaction_state`, in bytes. Applies only when that topic
        /// is created.
        transaction_state_log_segment_bytes: i32 = "transaction.state.log.segment.bytes",
            Kind::Int { min: 1024, max: INT_MAX }, "104857600";
        /// Longest `transaction.timeout.ms` that a producer may request, in milliseconds. A stuck
        /// producer can block `read_committed` consumers for that long. Flink asks for an hour.
        transaction_max_timeout_ms: i32 = "transaction.max.timeout.ms",
            Kind::Int { min: 1, max: INT_MAX }, "900000";
        /// How long an idle transactional id is kept, in milliseconds. Afterwards its producer must
        /// start over.
        transactional_id_expiration_ms: i32 = "transactional.id.expiration.ms",
            Kind::Int { min: 1, max: INT_MAX }, "604800000";
        /// Interval between checks for expired transactional ids, in milliseconds.
        transaction_remove_expired_transaction_cleanup_interval_ms: i32 =
            "transaction.remove.expired.transaction.cleanup.interval.ms",
            Kind::Int { min: 1, max: INT_MAX }, "3600000";
        /// Memory for all transactional ids and their transactions, in bytes. New ids are refused
        /// from 90 % on. Existing ids and other users then share a reserve of half this size.
        transaction_memory_max_bytes: i64 = "transaction.memory.max.bytes",
            Kind::Long { min: 1_048_576, max: i64::MAX }, "268435456", dynamic;
        /// A directory for the write-ahead log, on a volume of its own; empty means in `log.dirs`.
        /// Change it only after a clean stop.
        wal_dir: String = "wal.dir", Kind::Text, "";
        /// When a record is acknowledged: `synced` once it is on disk, `page-cache` before. With
        /// `page-cache` a power loss of one node can lose acknowledged records, even replicated
        /// ones. It is meant for comparisons.
        wal_durability: String = "wal.durability", Kind::Choice(&["synced", "page-cache"]),
            "synced";
        /// Memory for recent records that are not in segment files yet, in bytes. Consumers that
        /// keep up read from it. When it is full, producers wait.
        wal_tail_max_bytes: i64 = "wal.tail.max.bytes",
            Kind::Long { min: 65536, max: i64::MAX }, "1073741824";
        /// Bytes of records that may wait to be written to the write-ahead log. Beyond that,
        /// producers wait.
        wal_queue_max_bytes: i64 = "wal.queue.max.bytes",
            Kind::Long { min: 65536, max: i64::MAX }, "33554432";
        /// Disk space for the write-ahead log, in bytes; at least four files of `wal.file.bytes`.
        /// When it is full, producers wait until records are in segment files.
        wal_max_bytes: i64 = "wal.max.bytes",
            Kind::Long { min: 1_048_576, max: i64::MAX }, "2147483648";
        /// Size of one file of the write-ahead log, in bytes. A larger batch gets its own file.
        wal_file_bytes: i64 = "wal.file.bytes",
            Kind::Long { min: 1_048_576, max: 1_073_741_824 }, "67108864";
        /// Size of the write-ahead log's files on a new or idle node, in bytes. Under load, they
        /// grow to `wal.file.bytes`.
        wal_first_file_bytes: i64 = "wal.first.file.bytes",
            Kind::Long { min: 1_048_576, max: 1_073_741_824 }, "2097152";
        /// Maximum bytes that are written to the write-ahead log under one sync.
        wal_commit_max_bytes: i64 = "wal.commit.max.bytes",
            Kind::Long { min: 4096, max: 1_073_741_824 }, "4194304";
        /// Threads that copy records to segment files on a local disk when one falls behind. 0
        /// means one for every four cores, up to 8.
        wal_spill_threads: i32 = "wal.spill.threads", Kind::Int { min: 0, max: 8 }, "0";
        /// Segment files that are kept open for reading, fewer if the process may open few files.
        /// Each takes a file descriptor.
        wal_open_files_max: i32 = "wal.open.files.max",
            Kind::Int { min: 8, max: INT_MAX }, "16384";
        /// Bytes that a partition writes before it saves the state of its producers again; fewer if
        /// many partitions are written to. A truncation replays the rest. So does a start, unless
        /// the node has saved the state of all partitions together since then.
        wal_snapshot_interval_bytes: i64 = "wal.snapshot.interval.bytes",
            Kind::Long { min: 1, max: i64::MAX }, "67108864";
    }
}
