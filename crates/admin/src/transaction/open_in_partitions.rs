//! Finds the transactions that are open in partitions, and the coordinators that will end them.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use kafka_protocol::messages::{
    DescribeProducersRequest, describe_producers_request::TopicRequest,
};
use tidelog_client::{Cluster, request_builders::topic_name};

use super::queries::{self, Filter, Transaction};
use crate::{
    command_error::Failure,
    connection_errors::no_leader,
    mirror,
    offset_lookup::{Partition, by_leader},
};

const DESCRIBE_PRODUCERS_VERSION: i16 = 0;

/// A transaction without a marker in one partition, as the partition's leader describes it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct OpenTransaction {
    pub partition: Partition,
    pub first_offset: i64,
    pub producer_id: i64,
    pub producer_epoch: i16,
    /// The coordinator epoch of the producer's last marker, or -1.
    pub coordinator_epoch: i32,
}

/// The transactions that are open in some partitions.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct OpenTransactions {
    /// Those that a coordinator will end, oldest first. Each has only the partitions in which it
    /// was found.
    pub known: Vec<Transaction>,
    /// Those that no coordinator knows. Empty if there are gaps.
    pub hanging: Vec<OpenTransaction>,
    /// Those that a mirror has copied. The source's coordinator ends them, or the promotion.
    pub copied: Vec<OpenTransaction>,
    /// The reasons why some coordinators' transactions are unknown.
    pub gaps: Vec<String>,
}

/// Finds the open transactions of partitions whose topics are in the cluster's metadata.
pub async fn find(
    cluster: &mut Cluster,
    partitions: &[Partition],
) -> Result<OpenTransactions, Failure> {
    let open = describe_producers(cluster, partitions).await?;
    if open.is_empty() {
        return Ok(OpenTransactions::default());
    }
    let mut listing = queries::list(cluster, Filter::Open).await?;
    let (known, mut hanging) = match_with_coordinators(open, listing.transactions);
    if !hanging.is_empty() && !queries::may_describe_all(cluster).await? {
        listing.gaps.push("this user may not describe all transactional ids".to_owned());
    }
    let mut copied = Vec::new();
    if !hanging.is_empty() {
        match mirror::list(cluster).await {
            Ok(mirrors) => {
                let is_copied =
                    |it: &OpenTransaction| mirror::copying(&mirrors, &it.partition.0).is_some();
                (copied, hanging) = hanging.into_iter().partition(is_copied);
            }
            // A user may abort transactions without the right to describe the cluster.
            Err(failure) if failure.is_refusal() => {}
            Err(_) => listing.gaps.push(
                "cannot find out whether the topic is mirrored from another cluster".to_owned(),
            ),
        }
    }
    if !listing.gaps.is_empty() {
        hanging.clear();
    }
    if !hanging.is_empty() {
        // A transaction that ended before its coordinator was queried has its marker by now.
        let partitions: Vec<Partition> = hanging.iter().map(|of| of.partition.clone()).collect();
        let topics: BTreeSet<String> = partitions.iter().map(|(topic, _)| topic.clone()).collect();
        cluster.refresh(Some(&Vec::from_iter(topics))).await?;
        let still_open = describe_producers(cluster, &partitions).await?;
        hanging.retain(|transaction| still_open.contains(transaction));
    }
    Ok(OpenTransactions { known, hanging, copied, gaps: listing.gaps })
}

/// Returns the transactions that are open in the partitions, from one request to each leader.
pub async fn describe_producers(
    cluster: &mut Cluster,
    partitions: &[Partition],
) -> Result<BTreeSet<OpenTransaction>, Failure> {
    let mut calls = Vec::new();
    let partitions: BTreeSet<&Partition> = partitions.iter().collect();
    for (leader, topics) in by_leader(cluster, partitions) {
        let Some(leader) = leader else {
            let (topic, partitions) =
                topics.first_key_value().expect("each leader's list of topics must not be empty");
            return Err(no_leader(topic, partitions));
        };
        let topics = topics.into_iter().map(|(topic, partitions)| {
            TopicRequest::default().with_name(topic_name(topic)).with_partition_indexes(partitions)
        });
        let request = DescribeProducersRequest::default().with_topics(topics.collect());
        let client = cluster.broker(leader).await?;
        calls
            .push(async move { (leader, client.call(&request, DESCRIBE_PRODUCERS_VERSION).await) });
    }
    let mut open = BTreeSet::new();
    for (leader, response) in join_all(calls).await {
        for topic in response.map_err(|error| cluster.request_failure(leader, &error))?.topics {
            for described in &topic.partitions {
                let (name, index) = (topic.name.as_str(), described.partition_index);
                if described.error_code != 0 {
                    let what = format!(
                        "cannot describe the producers of partition {index} of topic {name}"
                    );
                    let message = described.error_message.as_deref();
                    return Err(Failure::from_code(described.error_code, what, message));
                }
                let producers = described.active_producers.iter();
                let producers = producers.filter(|of| of.current_txn_start_offset >= 0);
                open.extend(producers.map(|producer| OpenTransaction {
                    partition: (name.to_owned(), index),
                    first_offset: producer.current_txn_start_offset,
                    producer_id: producer.producer_id.0,
                    producer_epoch: i16::try_from(producer.producer_epoch).unwrap_or(-1),
                    coordinator_epoch: producer.coordinator_epoch,
                }));
            }
        }
    }
    Ok(open)
}

/// Returns the listed transactions with those of their partitions in which they are open, and the
/// open transactions that belong to none of them.
fn match_with_coordinators(
    open: BTreeSet<OpenTransaction>,
    mut listed: Vec<Transaction>,
) -> (Vec<Transaction>, Vec<OpenTransaction>) {
    let mut unmatched: BTreeMap<_, _> =
        open.into_iter().map(|open| ((open.producer_id, open.partition.clone()), open)).collect();
    for Transaction { producer_id, partitions, .. } in &mut listed {
        partitions.retain(|of| unmatched.remove(&(*producer_id, of.clone())).is_some());
    }
    listed.retain(|transaction| !transaction.partitions.is_empty());
    (listed, unmatched.into_values().collect())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_transaction_hangs_unless_its_coordinator_has_the_partition() {
        let partition = |index: &i32| ("t".to_owned(), *index);
        let open = |producer_id, index| OpenTransaction {
            partition: partition(&index),
            first_offset: 5,
            producer_id,
            producer_epoch: 0,
            coordinator_epoch: -1,
        };
        let listed = |producer_id: i64, indexes: &[i32]| Transaction {
            id: producer_id.to_string(),
            state: "Ongoing".to_owned(),
            producer_id,
            producer_epoch: 0,
            timeout: Duration::ZERO,
            start_ms: Some(0),
            age: Some(Duration::ZERO),
            partitions: indexes.iter().map(partition).collect(),
        };
        let found = match_with_coordinators(
            [open(1, 0), open(1, 2), open(2, 0)].into(),
            vec![listed(1, &[0, 1]), listed(3, &[0])],
        );
        assert_eq!(found, (vec![listed(1, &[0])], vec![open(1, 2), open(2, 0)]));
    }
}
