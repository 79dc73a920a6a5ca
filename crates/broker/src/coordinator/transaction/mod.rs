//! The transaction coordinator: which shard owns a transactional id, and how its loop is built.

use tidelog_coordinator::{
    partition_for,
    transaction::{TransactionRequest, TransactionResponse},
};
use tidelog_metadata::{MetadataImage, control::features::TRANSACTION_FEATURE};
use tidelog_types::{BrokerId, TopicIdPartition};

use super::runtime::command_queue::CoordinatorHandle;

/// Kafka's name for the topic that stores transactional ids.
pub(crate) const TRANSACTION_STATE_TOPIC: &str = "__transaction_state";

/// Sends requests to this broker's transaction shards.
pub(crate) type TransactionHandle = CoordinatorHandle<TransactionRequest, TransactionResponse>;

/// Returns whether the cluster has switched transactions on.
pub(crate) fn is_enabled(image: &MetadataImage) -> bool {
    image.features().level(TRANSACTION_FEATURE) > 0
}

/// Returns a registered broker whose release has no transactions. They stay off while there is one.
pub(crate) fn outdated_broker(image: &MetadataImage) -> Option<BrokerId> {
    let mut brokers = image.cluster().brokers();
    let outdated = brokers.find(|it| it.features.iter().all(|has| has.name != TRANSACTION_FEATURE));
    outdated.map(|broker| broker.broker_id)
}

/// Returns the partition that stores a transactional id, or `None` if the topic doesn't exist yet.
pub(crate) fn shard_of(image: &MetadataImage, transactional_id: &str) -> Option<TopicIdPartition> {
    let topic = image.topics().get(TRANSACTION_STATE_TOPIC)?;
    let partition = partition_for(transactional_id, topic.partition_count());
    Some(TopicIdPartition { topic_id: topic.topic_id(), partition })
}
