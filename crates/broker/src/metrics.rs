//! The broker's metrics. Labelled metrics are resolved once, never per request.

pub(crate) mod activity;
pub(crate) mod client_software;
pub(crate) mod coordinator;
pub(crate) mod groups;
pub(crate) mod logins;
pub mod mirrors;
mod rebalance_history;
pub mod remote;
pub(crate) mod series_table;
pub mod share_groups;
pub(crate) mod topics;
pub(crate) mod transaction_coordinator;

use std::{
    sync::{Arc, Mutex, OnceLock, atomic::AtomicU64},
    time::Duration,
};

use prometheus::{
    Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge, Opts, Registry,
};
use tidelog_base::{
    LastRejection, lock,
    metrics::{counter, counters, gauge, gauges, register},
    metrics_table,
};
use tidelog_net::request_handler_trait::Phase;
use tidelog_protocol::{ApiKey, api_versions::TABLE};
use tidelog_types::{ErrorCode, TopicIdPartition};

use self::{
    activity::{
        connected_clients::ConnectedClients, event_log::EventLog,
        partition_load::BusiestPartitions, traffic_history::TrafficHistory,
    },
    client_software::ClientSoftwareMetrics,
    groups::GroupMetrics,
    logins::LoginMetrics,
    mirrors::MirrorMetrics,
    remote::RemoteMetrics,
    series_table::{SeriesTable, gauge_table},
    topics::TopicMetrics,
    transaction_coordinator::TransactionCoordinatorMetrics,
};
use crate::common::thread_pulse::Pulse;

/// Histogram buckets for request durations, in seconds.
const SECONDS: &[f64] = &[
    0.000_01, 0.000_03, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002, 0.003, 0.005, 0.01, 0.025, 0.05,
    0.1, 0.25, 0.5, 1.0, 2.5, 10.0,
];

/// The broker's metrics.
#[derive(Debug)]
pub struct BrokerMetrics {
    apis: Vec<ApiMetrics>,
    pub(crate) traffic_history: Mutex<TrafficHistory>,
    pub(crate) busiest_partitions: Mutex<BusiestPartitions>,
    pub(crate) events: Mutex<EventLog>,
    pub(crate) metadata_pulse: Pulse,
    pub(crate) publisher_pulse: Pulse,
    /// The most transactions that are open in one partition.
    pub(crate) most_open_transactions: AtomicU64,
    /// When this node, as the active controller, last refused a node at `cluster.nodes.max`.
    pub(crate) too_many_nodes: LastRejection,
    /// When a fetch last ended its wait for response memory without records.
    pub(crate) no_response_memory: LastRejection,
    /// When a group's pattern last was too slow to match, or matched too many topics to store.
    pub(crate) oversized_pattern: LastRejection,
    pub(crate) clients: Arc<ConnectedClients>,
    /// The metrics of Produce requests.
    pub produce: ProduceMetrics,
    /// The metrics of Fetch requests.
    pub fetch: FetchMetrics,
    /// The traffic of each topic.
    pub topics: TopicMetrics,
    /// The connections of each client software.
    pub client_software: Arc<ClientSoftwareMetrics>,
    /// What the limits on series leave out.
    pub omitted: OmittedSeries,
    /// The metrics of client quotas.
    pub quotas: QuotaMetrics,
    /// The metrics of topics, partitions and logs.
    pub logs: LogMetrics,
    /// The metrics of replication between brokers.
    pub replication: ReplicationMetrics,
    /// The metrics of transactions in partitions.
    pub open_transactions: OpenTransactionMetrics,
    /// The metrics of tiered storage.
    pub remote: RemoteMetrics,
    /// The metrics of mirrors.
    pub mirrors: MirrorMetrics,
    /// The metrics of the authorizer.
    pub authorizer: AuthorizerMetrics,
    /// The node's problems and limits.
    pub health: HealthMetrics,
    /// The metrics of logins.
    pub logins: LoginMetrics,
    /// Whether this broker is the active controller.
    pub is_controller: IntGauge,
    /// The number of seconds by which this node's clock is ahead of the trusted time.
    pub clock_skew_seconds: IntGauge,
    /// The metrics of the group coordinator.
    pub coordinator: Arc<GroupMetrics>,
    /// The metrics of the transaction coordinator.
    pub transaction_coordinator: Arc<TransactionCoordinatorMetrics>,
}

/// The series of `tidelog_metrics_omitted`.
#[derive(Debug)]
pub struct OmittedSeries {
    /// Topics without series of their traffic.
    pub topic_traffic: IntGauge,
    /// Topics without a series of their size.
    pub topic_sizes: IntGauge,
    /// Partitions without a series of their size.
    pub partition_sizes: IntGauge,
}

metrics_table! {
    /// The metrics of Produce requests.
    pub struct ProduceMetrics {
        /// Bytes of record batches that producers wrote.
        pub bytes: IntCounter = counter("tidelog_produce_bytes_total");
        /// Records that producers wrote.
        pub records: IntCounter = counter("tidelog_produce_records_total");
        /// Produce requests, counted once for each of their partitions.
        pub partition_requests: IntCounter = counter("tidelog_produce_partition_requests_total");
        /// Errors in Produce responses that Kafka counts as failures, such as too small an ISR.
        pub failures: IntCounter = counter("tidelog_produce_failures_total");
        /// Produce requests that were dropped because the client had closed its connection.
        pub abandoned: IntCounter = counter("tidelog_produce_abandoned_requests_total");
        /// Batches that producers sent again. They are acknowledged and not written twice.
        pub duplicates: IntCounter = counter("tidelog_produce_duplicate_batches_total");
        /// Batches that the broker recompressed to match compression.type.
        pub recompressed: IntCounter = counter("tidelog_produce_recompressed_batches_total");
    }
}

metrics_table! {
    /// The metrics of client quotas.
    pub struct QuotaMetrics {
        /// Responses that throttled a client, by the quota that it had exceeded.
        pub throttled: IntCounterVec = counters("tidelog_quota_throttled_total", &["quota"]);
    }
}

metrics_table! {
    /// The metrics of Fetch requests.
    pub struct FetchMetrics {
        /// Bytes of record batches sent to consumers.
        pub bytes: IntCounter = counter("tidelog_fetch_bytes_total");
        /// Partitions that fetch requests checked. Fetch sessions save most of this work.
        pub partition_reads: IntCounter = counter("tidelog_fetch_partition_looks_total");
        /// Fetch requests of consumers, counted once for each partition that they read.
        pub partition_requests: IntCounter = counter("tidelog_fetch_partition_requests_total");
        /// Errors in Fetch responses that Kafka counts as failures, such as damaged records.
        pub failures: IntCounter = counter("tidelog_fetch_failures_total");
        /// Open fetch sessions.
        pub sessions: IntGauge = gauge("tidelog_fetch_sessions");
        /// Partitions in all fetch sessions together.
        pub session_partitions: IntGauge = gauge("tidelog_fetch_session_partitions");
        /// Evicted fetch sessions. If many, raise max.incremental.fetch.session.cache.slots.
        pub session_evictions: IntCounter = counter("tidelog_fetch_session_evictions_total");
    }
}

metrics_table! {
    /// The metrics of topics, partitions and logs.
    pub struct LogMetrics {
        /// Partitions that this node leads.
        pub partitions: IntGauge = gauge("tidelog_partitions");
        /// Partitions that have a replica on this node, as the leader or as a follower.
        pub hosted: IntGauge = gauge("tidelog_partitions_hosted");
        /// Partitions in the whole cluster.
        pub in_cluster: IntGauge = gauge("tidelog_partitions_in_cluster");
        /// Partitions that their first replica doesn't lead, in the whole cluster.
        pub without_preferred_leader: IntGauge =
            gauge("tidelog_partitions_without_preferred_leader");
        /// Partitions that refuse all reads and writes, because records may be missing.
        pub unavailable: IntGauge = gauge("tidelog_partitions_unavailable");
        /// Partitions that refuse reads of damaged records. Their other records are served.
        pub damaged: IntGauge = gauge("tidelog_partitions_damaged");
        /// Partitions without a leader, in the whole cluster. They are offline.
        pub without_leader: IntGauge = gauge("tidelog_partitions_without_leader");
        /// Topics in the cluster.
        pub topics: IntGauge = gauge("tidelog_topics");
        /// Bytes of all partitions led here.
        pub size: IntGauge = gauge("tidelog_log_size_bytes");
        /// Bytes of the 50 largest partitions led here.
        pub largest: SeriesTable<2> =
            gauge_table("tidelog_log_largest_bytes", ["topic", "partition"]);
        /// Bytes of this node's replica of a partition, as the leader or as a follower.
        pub partition_sizes: SeriesTable<2> =
            gauge_table("tidelog_partition_size_bytes", ["topic", "partition"]);
        /// Bytes of all replicas of a topic on this node.
        pub topic_sizes: SeriesTable<1> = gauge_table("tidelog_topic_size_bytes", ["topic"]);
        /// Partitions whose files were removed because their topic no longer exists.
        pub strays_removed: IntCounter = counter("tidelog_stray_logs_removed_total");
    }
}

metrics_table! {
    /// The metrics of replication between brokers.
    pub struct ReplicationMetrics {
        /// Bytes of records that this node copied from the leaders of its replicas.
        pub bytes_in: IntCounter = counter("tidelog_replication_bytes_in_total");
        /// Bytes of records that other nodes copied from this one.
        pub bytes_out: IntCounter = counter("tidelog_replication_bytes_out_total");
        /// Partitions led here with a replica out of sync, not counting those being added.
        pub under_replicated: IntGauge = gauge("tidelog_partitions_under_replicated");
        /// Partitions led here that acknowledge no writes: too few replicas are in sync.
        pub under_min_isr: IntGauge = gauge("tidelog_partitions_under_min_isr");
        /// Partitions led here that have exactly their minimum of replicas in sync.
        pub at_min_isr: IntGauge = gauge("tidelog_partitions_at_min_isr");
        /// 1 for a partition led here whose ISR is `at` or `under` its minimum size.
        pub min_isr: SeriesTable<3> =
            gauge_table("tidelog_partition_min_isr", ["state", "topic", "partition"]);
        /// Replicas of a partition led here, including those being added.
        pub replicas: SeriesTable<2> =
            gauge_table("tidelog_partition_replicas", ["topic", "partition"]);
        /// Partitions led here whose replicas are being moved.
        pub reassigning: IntGauge = gauge("tidelog_partitions_reassigning");
        /// Times that this leader removed lagging followers from an ISR. Fenced ones don't count.
        pub isr_shrinks: IntCounter = counter("tidelog_replication_isr_shrinks_total");
        /// Times that this leader added a follower to an ISR.
        pub isr_expansions: IntCounter = counter("tidelog_replication_isr_expansions_total");
        /// Changes of an ISR that this leader proposed and the controller refused.
        pub isr_update_failures: IntCounter =
            counter("tidelog_replication_isr_update_failures_total");
        /// Records that a follower has not synced yet, in the partition with the largest lag.
        pub lag: SeriesTable<1> = gauge_table("tidelog_replication_lag_records", ["follower"]);
        /// Times that this node became the leader of a partition, except as its first leader.
        pub elections: IntCounter = counter("tidelog_partition_elections_total");
        /// Elections that may have lost acknowledged records, counted on the active controller.
        pub unclean_elections: IntCounter = counter("tidelog_unclean_elections_total");
    }
}

metrics_table! {
    /// The metrics of transactions in partitions.
    pub struct OpenTransactionMetrics {
        /// Open transactions in the partitions led here, once per partition. Counted every 5 s.
        pub open: IntGauge = gauge("tidelog_partition_transactions_open");
        /// Longest time that a transaction has been open under this leader, in seconds.
        pub oldest_seconds: IntGauge = gauge("tidelog_partition_transaction_oldest_seconds");
        /// Transactions that a leader aborted because no coordinator would have ended them.
        pub hanging_aborted: IntCounter = counter("tidelog_hanging_transactions_aborted_total");
        /// Times that a coordinator had to send markers of a transaction again.
        pub marker_retries: IntCounter = counter("tidelog_transaction_marker_retries_total");
    }
}

metrics_table! {
    /// The metrics of the authorizer.
    pub struct AuthorizerMetrics {
        /// Operations that the ACLs refused. `tidelog acl why` lists them.
        pub refusals: IntCounter = counter("tidelog_authorizer_refusals_total");
        /// Operations that only observe mode allowed. `tidelog acl preview` lists them.
        pub observed: IntCounter = counter("tidelog_authorizer_observed_refusals_total");
        /// 1 if the node has an authorizer. Without one, it allows every request.
        pub enabled: IntGauge = gauge("tidelog_authorizer_enabled");
        /// 1 while `authorizer.mode` is `observe`, so that the ACLs refuse nothing.
        pub observing: IntGauge = gauge("tidelog_authorizer_observing");
    }
}

metrics_table! {
    /// The metrics of a node's problems and limits.
    pub struct HealthMetrics {
        /// 1 while the node has a problem of this kind. `tidelog status` has the details.
        pub problems: SeriesTable<1> = gauge_table("tidelog_node_problem", ["kind"]);
        /// Losses that are neither repaired nor acknowledged. `tidelog loss list` shows them.
        pub losses: SeriesTable<1> = gauge_table("tidelog_node_recorded_losses", ["kind"]);
        /// Nodes that are registered in the cluster, including those that are down.
        pub nodes: IntGauge = gauge("tidelog_nodes_registered");
        /// Brokers in the cluster that are registered and not fenced.
        pub active_brokers: IntGauge = gauge("tidelog_nodes_active_brokers");
        /// Brokers in the cluster that are fenced, mostly because they are down.
        pub fenced_brokers: IntGauge = gauge("tidelog_nodes_fenced_brokers");
        /// 1 if this node has the broker role.
        pub is_broker: IntGauge = gauge("tidelog_node_is_broker");
        /// 1 while this node votes in the metadata group.
        pub is_voter: IntGauge = gauge("tidelog_node_is_voter");
        /// Voters to which this node has no connection.
        pub unreachable_voters: IntGauge = gauge("tidelog_raft_voters_unreachable");
        /// The share of a limit that is in use.
        pub limit_usage: SeriesTable<1> = gauge_table("tidelog_limit_usage_ratio", ["setting"]);
        /// 1 while a limit rejects new work.
        pub limit_rejecting: SeriesTable<1> = gauge_table("tidelog_limit_rejecting", ["setting"]);
    }
}

/// One API's metrics.
#[derive(Debug)]
pub struct ApiMetrics {
    name: &'static str,
    requests: IntCounter,
    request_bytes: IntCounter,
    response_bytes: IntCounter,
    duration: Histogram,
    /// One histogram per request phase, created on first use.
    phases: OnceLock<[Histogram; Phase::ALL.len()]>,
    all_phases: HistogramVec,
    errors: Vec<OnceLock<IntCounter>>,
    errors_by_code: IntCounterVec,
    /// The last response with `GROUP_MAX_SIZE_REACHED`.
    pub(crate) full_group: LastRejection,
}

impl BrokerMetrics {
    /// Returns the replicas that the two coordinators are still replaying as followers.
    pub(crate) fn replaying(&self) -> Vec<TopicIdPartition> {
        let both = [&self.coordinator.runtime, &self.transaction_coordinator.runtime];
        both.into_iter().flat_map(|metrics| lock(&metrics.replaying).clone()).collect()
    }

    /// Creates all metrics and registers them.
    ///
    /// # Errors
    /// When a name is registered already.
    pub fn register(registry: &Registry) -> Result<BrokerMetrics, prometheus::Error> {
        let help = "1 while this node is the active controller.";
        let skew_help = "Seconds by which this node's clock is ahead of a majority of voters; \
             negative if it is behind. On a standalone node, the forward jump that it \
             ignores.";
        let omitted_help = "Topics, partitions, group lags or connections that have no series, \
                            because a limit on series is reached.";
        let omitted = gauges(registry, "tidelog_metrics_omitted", omitted_help, &["kind"])?;
        let omitted = |kind: &str| omitted.with_label_values(&[kind]);
        let software = ClientSoftwareMetrics::register(registry, omitted("client_connections"))?;
        Ok(BrokerMetrics {
            apis: register_apis(registry)?,
            busiest_partitions: Mutex::default(),
            traffic_history: Mutex::default(),
            events: Mutex::default(),
            metadata_pulse: Pulse::default(),
            publisher_pulse: Pulse::default(),
            most_open_transactions: AtomicU64::new(0),
            too_many_nodes: LastRejection::default(),
            no_response_memory: LastRejection::default(),
            oversized_pattern: LastRejection::default(),
            clients: Arc::default(),
            produce: ProduceMetrics::register(registry)?,
            fetch: FetchMetrics::register(registry)?,
            topics: TopicMetrics::register(registry)?,
            client_software: Arc::new(software),
            omitted: OmittedSeries {
                topic_traffic: omitted("topic_traffic"),
                topic_sizes: omitted("topic_sizes"),
                partition_sizes: omitted("partition_sizes"),
            },
            quotas: QuotaMetrics::register(registry)?,
            logs: LogMetrics::register(registry)?,
            replication: ReplicationMetrics::register(registry)?,
            open_transactions: OpenTransactionMetrics::register(registry)?,
            remote: RemoteMetrics::register(registry)?,
            mirrors: MirrorMetrics::register(registry)?,
            authorizer: AuthorizerMetrics::register(registry)?,
            health: HealthMetrics::register(registry)?,
            logins: LoginMetrics::register(registry)?,
            is_controller: gauge(registry, "tidelog_controller_active", help)?,
            clock_skew_seconds: gauge(registry, "tidelog_clock_skew_seconds", skew_help)?,
            coordinator: Arc::new(GroupMetrics::register(registry, omitted("group_lags"))?),
            transaction_coordinator: Arc::new(TransactionCoordinatorMetrics::register(registry)?),
        })
    }

    /// One API's metrics.
    #[must_use]
    pub fn api(&self, key: ApiKey) -> &ApiMetrics {
        &self.apis[key.row()]
    }
}

impl ApiMetrics {
    /// Counts the bytes of a request.
    pub fn received(&self, bytes: usize) {
        self.request_bytes.inc_by(bytes as u64);
    }

    /// Counts a completed request, with its response size and duration.
    pub fn responded(&self, bytes: usize, duration: Duration) {
        self.requests.inc();
        self.response_bytes.inc_by(bytes as u64);
        self.duration.observe(duration.as_secs_f64());
    }

    /// Counts the time that a request spent in one of its phases.
    pub fn spent(&self, phase: Phase, time: Duration) {
        let of = |phase: Phase| self.all_phases.with_label_values(&[self.name, phase.name()]);
        let phases = self.phases.get_or_init(|| Phase::ALL.map(of));
        phases[phase as usize].observe(time.as_secs_f64());
    }

    /// Counts an error code in a response. One response may contain several.
    pub fn error(&self, code: ErrorCode) {
        if code == ErrorCode::None {
            return;
        }
        if code == ErrorCode::GroupMaxSizeReached {
            self.full_group.record();
        }
        let index = ErrorCode::ALL
            .iter()
            .position(|known| *known == code)
            .expect("the error code must be known");
        let counter = self.errors[index]
            .get_or_init(|| self.errors_by_code.with_label_values(&[code.name().as_str()]));
        counter.inc();
    }
}

/// Keeps the first `series_max` items, and sets `omitted` to the number of the others.
pub(crate) fn keep_first<T>(ranked: &mut Vec<T>, series_max: usize, omitted: &IntGauge) {
    omitted.set(ranked.len().saturating_sub(series_max) as i64);
    ranked.truncate(series_max);
}

fn register_apis(registry: &Registry) -> Result<Vec<ApiMetrics>, prometheus::Error> {
    let all = AllApis::register(registry)?;
    let help = "Errors in responses, by Kafka's error name. Clients retry most of them.";
    let errors = Opts::new("tidelog_request_errors_total", help);
    let mut apis = Vec::with_capacity(TABLE.len());
    for api in TABLE {
        // Each API has its own vector with a constant `api` label, so a counter is looked up by
        // error code alone.
        let errors = errors.clone().const_label("api", api.name);
        apis.push(ApiMetrics {
            name: api.name,
            requests: all.requests.with_label_values(&[api.name]),
            request_bytes: all.request_bytes.with_label_values(&[api.name]),
            response_bytes: all.response_bytes.with_label_values(&[api.name]),
            duration: all.duration.with_label_values(&[api.name]),
            phases: OnceLock::new(),
            all_phases: all.phases.clone(),
            errors: ErrorCode::ALL.iter().map(|_| OnceLock::new()).collect(),
            full_group: LastRejection::default(),
            errors_by_code: register(registry, IntCounterVec::new(errors, &["error"])?)?,
        });
    }
    Ok(apis)
}

metrics_table! {
    /// The metric vectors that are labelled by API.
    struct AllApis {
        /// Requests completed.
        requests: IntCounterVec = counters("tidelog_requests_total", &["api"]);
        /// Bytes of requests, excluding the size prefix.
        request_bytes: IntCounterVec = counters("tidelog_request_bytes_total", &["api"]);
        /// Bytes of responses, including the size prefix.
        response_bytes: IntCounterVec = counters("tidelog_response_bytes_total", &["api"]);
        /// Time from the start of handling a request until its response is ready, in seconds.
        duration: HistogramVec = durations("tidelog_request_duration_seconds", &["api"]);
        /// Seconds that requests spent in each phase: queued, handled, waiting, answered.
        phases: HistogramVec =
            durations("tidelog_request_phase_duration_seconds", &["api", "phase"]);
    }
}

fn durations(
    registry: &Registry,
    name: &str,
    help: &str,
    labels: &[&str],
) -> Result<HistogramVec, prometheus::Error> {
    let opts = HistogramOpts::new(name, help).buckets(SECONDS.to_vec());
    register(registry, HistogramVec::new(opts, labels)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_is_counted_under_its_api_and_kafkas_name() {
        let registry = Registry::new();
        let metrics = BrokerMetrics::register(&registry).expect("fresh names");
        metrics.api(ApiKey::Fetch).error(ErrorCode::NotLeaderOrFollower);
        metrics.api(ApiKey::Fetch).error(ErrorCode::None);
        let text = prometheus::TextEncoder::new().encode_to_string(&registry.gather());
        let line = "tidelog_request_errors_total{api=\"Fetch\",error=\"NOT_LEADER_OR_FOLLOWER\"} 1";
        let text = text.expect("text");
        assert!(text.contains(line), "{text}");
    }
}
