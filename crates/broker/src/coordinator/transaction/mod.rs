//! The transaction coordinator: which shard owns a transactional id, and how its loop is built.

mod runtime_adapter;

use std::{sync::Arc, time::Duration};

use tidelog_coordinator::{
    Now, partition_for,
    transaction::{
        TransactionNotice, TransactionRequest, TransactionResponse, TransactionSettings,
        TransactionShard,
    },
};
use tidelog_metadata::MetadataImage;
use tidelog_types::{Clock, TopicIdPartition};
use tracing::{debug, info};

use super::runtime::{
    command_queue::{CoordinatorHandle, commands},
    coordinator_thread::CoordinatorThread,
    event_loop::{Coordinator, StatsReporter},
    memory_limit::MemoryBudget,
    shard_trait::{EffectSink, Reporter},
};
use crate::{
    config::BrokerSettings, metadata::coordinator_mailbox::CoordinatorMailbox,
    metrics::transaction_coordinator::TransactionCoordinatorMetrics, node_context::NodeContext,
};

/// Kafka's name for the topic that stores transactional ids.
pub(crate) const TRANSACTION_STATE_TOPIC: &str = "__transaction_state";

/// The maximum length of a transactional id in a log line.
const LOGGED_ID_BYTES_MAX: usize = 255;

/// The coordinator of all transactional ids that this broker manages.
pub(crate) type TransactionCoordinator = CoordinatorThread<TransactionShard>;

/// Sends requests to this broker's transaction shards.
pub(crate) type TransactionHandle = CoordinatorHandle<TransactionRequest, TransactionResponse>;

/// Returns the partition that stores a transactional id, or `None` if the topic doesn't exist yet.
pub(crate) fn shard_of(image: &MetadataImage, transactional_id: &str) -> Option<TopicIdPartition> {
    let topic = image.topics().get(TRANSACTION_STATE_TOPIC)?;
    let partition = partition_for(transactional_id, topic.partition_count());
    Some(TopicIdPartition { topic_id: topic.topic_id(), partition })
}

/// Builds the transaction coordinator loop and its handle, without running the loop.
pub(crate) fn coordinator(
    node: &NodeContext,
    shared: &Arc<CoordinatorMailbox>,
    effects: EffectSink<TransactionShard>,
) -> (TransactionHandle, Coordinator<TransactionShard>) {
    let NodeContext { replicas, wal, clock, .. } = node.clone();
    let settings = &node.settings.broker;
    let (handle, commands) = commands();
    let metrics = &node.metrics.transaction_coordinator;
    let parts = Coordinator {
        settings: transaction_settings(settings),
        memory: MemoryBudget::new(
            settings.transaction_memory_max_bytes,
            settings.node_memory_bytes,
        ),
        report_stats: stats_reporter(Arc::clone(metrics), Arc::clone(&clock)),
        stats_interval: Duration::from_secs(5),
        reporter: outcome_reporter(Arc::clone(metrics)),
        metrics: Arc::clone(&metrics.runtime),
        shared: Arc::clone(shared),
        replicas,
        wal,
        clock,
        commands,
        effects,
    };
    (handle, parts)
}

/// Counts how transactions end, and logs those that their producers didn't end.
fn outcome_reporter(metrics: Arc<TransactionCoordinatorMetrics>) -> Reporter<TransactionShard> {
    let report = move |notice: &TransactionNotice| match notice {
        TransactionNotice::Committed => metrics.commits.inc(),
        TransactionNotice::Aborted => metrics.requested_aborts.inc(),
        TransactionNotice::TimedOut { transactional_id, producer, timeout } => {
            metrics.timeout_aborts.inc();
            let (transactional_id, producer_id) = (shortened(transactional_id), producer.id.0);
            info!(transactional_id, producer_id, ?timeout, "aborting a transaction: it timed out");
        }
        TransactionNotice::Fenced { transactional_id, producer } => {
            metrics.fencing_aborts.inc();
            let (transactional_id, producer_id) = (shortened(transactional_id), producer.id.0);
            info!(transactional_id, producer_id, "aborting a transaction: its producer is fenced");
        }
        TransactionNotice::Interrupted { transactional_id } => {
            metrics.fencing_aborts.inc();
            info!(
                transactional_id = shortened(transactional_id),
                "aborting a transaction: one of its partitions had an unclean election"
            );
        }
        TransactionNotice::Outdated { ids } => info!(
            ids,
            "removing the transactional ids whose newest records an unclean election may have \
             lost; their producers must restart, and get new producer ids"
        ),
        TransactionNotice::Expired { transactional_id } => {
            debug!(transactional_id = shortened(transactional_id), "a transactional id expired");
        }
    };
    Arc::new(report)
}

fn shortened(transactional_id: &str) -> &str {
    &transactional_id[..transactional_id.floor_char_boundary(LOGGED_ID_BYTES_MAX)]
}

/// Returns the callback that updates the gauges.
fn stats_reporter(
    metrics: Arc<TransactionCoordinatorMetrics>,
    clock: Arc<dyn Clock>,
) -> StatsReporter<TransactionShard> {
    Box::new(move |shards| {
        let now = Now {
            elapsed: clock.elapsed(),
            wall_ms: clock.wall_ms(),
            expiry_ms: clock.expiry_ms(),
        };
        let (mut ids, mut open, mut memory_bytes, mut oldest_open) = (0, 0, 0, None);
        for shard in shards {
            let summary = shard.summary(now);
            ids += summary.ids;
            open += summary.open;
            memory_bytes += shard.memory_bytes();
            oldest_open = summary.oldest_open.max(oldest_open);
        }
        let gauge = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
        metrics.ids.set(gauge(ids));
        metrics.open.set(gauge(open));
        metrics.memory_bytes.set(gauge(memory_bytes));
        metrics.oldest_open_seconds.set(oldest_open.unwrap_or_default().as_secs_f64());
    })
}

fn transaction_settings(settings: &BrokerSettings) -> TransactionSettings {
    let milliseconds = |ms: i32| Duration::from_millis(u64::try_from(ms).unwrap_or(0));
    TransactionSettings {
        timeout_max: milliseconds(settings.transaction_max_timeout_ms),
        id_expiration: milliseconds(settings.transactional_id_expiration_ms),
        id_expiration_check_interval: milliseconds(
            settings.transaction_remove_expired_transaction_cleanup_interval_ms,
        ),
    }
}
