//! Sends the requests that list, start and cancel reassignments and that elect leaders.

use std::collections::BTreeMap;

use kafka_protocol::messages::{
    self, AlterPartitionReassignmentsRequest, ElectLeadersRequest,
    ListPartitionReassignmentsRequest,
    alter_partition_reassignments_request::{ReassignablePartition, ReassignableTopic},
    elect_leaders_request::TopicPartitions,
};
use tidelog_client::{Cluster, is_retriable_code, request_builders::topic_name};
use tidelog_protocol::request::VALIDATE_MOVES_TAG;
use tidelog_types::{BrokerId, ErrorCode};

use super::snapshot::RunningMove;
use crate::{
    command_error::{Exit, Failure, explain},
    offset_lookup::Partition as PartitionKey,
};

/// The most partitions or topics in one request. So many fit into 1 MiB, whatever their names.
pub(super) const BATCH_ITEMS_MAX: usize = 1000;
const REASSIGNMENTS_VERSION: i16 = 0;
const ELECT_LEADERS_VERSION: i16 = 2;
const PREFERRED_ELECTION: i8 = 0;

/// A partition and its target replicas. `None` cancels its reassignment.
pub type Reassignment = (PartitionKey, Option<Vec<BrokerId>>);

/// Repeats an idempotent operation through other brokers, for up to `--timeout` after its first
/// failure. So a command outlasts the death of its bootstrap broker or of the controller.
pub async fn with_failover<T>(
    cluster: &mut Cluster,
    mut attempt: impl AsyncFnMut(&mut Cluster) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let mut retries = None;
    loop {
        match attempt(cluster).await {
            Err(failure @ Failure::Message { exit: Exit::Unavailable, .. }) => {
                retries.get_or_insert(cluster.retry.start()).backoff(failure).await?;
                cluster.fail_over().await;
            }
            outcome => return outcome,
        }
    }
}

/// Converts an error code. [`with_failover`] retries the retriable ones.
pub fn check(code: i16, context: &str, message: Option<&str>) -> Result<(), Failure> {
    match code {
        0 => Ok(()),
        _ if is_retriable_code(code) => {
            Err(Failure::new(Exit::Unavailable, format!("{context}: {}", explain(code, message))))
        }
        _ => Err(Failure::from_code(code, context, message)),
    }
}

/// Lists the reassignments in progress.
pub async fn list(cluster: &Cluster) -> Result<BTreeMap<PartitionKey, RunningMove>, Failure> {
    let request = ListPartitionReassignmentsRequest::default()
        .with_topics(None)
        .with_timeout_ms(cluster.config.timeout_ms());
    let response = cluster.send(&request, REASSIGNMENTS_VERSION).await?;
    check(response.error_code, "cannot list the reassignments", response.error_message.as_deref())?;
    let mut moves = BTreeMap::new();
    for topic in &response.topics {
        for partition in &topic.partitions {
            let running = RunningMove {
                replicas: broker_ids(&partition.replicas),
                adding: broker_ids(&partition.adding_replicas),
                removing: broker_ids(&partition.removing_replicas),
            };
            moves.insert((topic.name.to_string(), partition.partition_index), running);
        }
    }
    Ok(moves)
}

/// Starts or cancels reassignments. Returns the partitions that the controller rejected, each with
/// the reason. A topic that was deleted and a move that has ended are no errors.
pub async fn alter(
    cluster: &mut Cluster,
    reassignments: &[Reassignment],
) -> Result<Vec<(PartitionKey, String)>, Failure> {
    let harmless =
        [ErrorCode::None, ErrorCode::UnknownTopicOrPartition, ErrorCode::NoReassignmentInProgress];
    let mut rejected = Vec::new();
    for batch in reassignments.chunks(BATCH_ITEMS_MAX) {
        let request = alter_request(batch).with_timeout_ms(cluster.config.timeout_ms());
        let response = with_failover(cluster, async |cluster| {
            let response = cluster.send(&request, REASSIGNMENTS_VERSION).await?;
            let message = response.error_message.as_deref();
            check(response.error_code, "cannot reassign partitions", message)?;
            Ok(response)
        });
        for topic in response.await?.responses {
            for result in &topic.partitions {
                if harmless.iter().all(|code| code.code() != result.error_code) {
                    let reason = explain(result.error_code, result.error_message.as_deref());
                    rejected.push(((topic.name.to_string(), result.partition_index), reason));
                }
            }
        }
    }
    Ok(rejected)
}

/// Fails if a reassignment violates the topic policy or a limit. The caller must know that the
/// cluster supports [`VALIDATE_MOVES_TAG`], or this starts them.
pub async fn check_policy(
    cluster: &Cluster,
    reassignments: &[Reassignment],
) -> Result<(), Failure> {
    const CONTEXT: &str = "cannot change the number of replicas";
    for batch in reassignments.chunks(BATCH_ITEMS_MAX) {
        let request = alter_request(batch)
            .with_timeout_ms(cluster.config.timeout_ms())
            .with_unknown_tagged_field(VALIDATE_MOVES_TAG, Vec::new().into());
        let response = cluster.send(&request, REASSIGNMENTS_VERSION).await?;
        check(response.error_code, CONTEXT, response.error_message.as_deref())?;
        for result in response.responses.iter().flat_map(|topic| &topic.partitions) {
            if result.error_code == ErrorCode::PolicyViolation.code() {
                return check(result.error_code, CONTEXT, result.error_message.as_deref());
            }
        }
    }
    Ok(())
}

fn alter_request(batch: &[Reassignment]) -> AlterPartitionReassignmentsRequest {
    let partition = |((_, index), replicas): &Reassignment| {
        let wire_ids = |ids: &Vec<BrokerId>| ids.iter().map(|id| id.0.into()).collect();
        ReassignablePartition::default()
            .with_partition_index(*index)
            .with_replicas(replicas.as_ref().map(wire_ids))
    };
    let topics = batch.chunk_by(|(one, _), (next, _)| one.0 == next.0).map(|of_topic| {
        let ((name, _), _) = &of_topic[0];
        ReassignableTopic::default()
            .with_name(topic_name(name))
            .with_partitions(of_topic.iter().map(partition).collect())
    });
    AlterPartitionReassignmentsRequest::default().with_topics(topics.collect())
}

/// Requests preferred leader elections. The caller reads their results from the metadata.
/// Returns the controller's reason for the first one that it has rejected.
pub async fn elect_preferred(
    cluster: &mut Cluster,
    partitions: &[PartitionKey],
) -> Result<Option<String>, Failure> {
    let mut rejection = None;
    for batch in partitions.chunks(BATCH_ITEMS_MAX) {
        let topics = batch.chunk_by(|one, next| one.0 == next.0).map(|of_topic| {
            TopicPartitions::default()
                .with_topic(topic_name(&of_topic[0].0))
                .with_partitions(of_topic.iter().map(|(_, index)| *index).collect())
        });
        let request = ElectLeadersRequest::default()
            .with_election_type(PREFERRED_ELECTION)
            .with_topic_partitions(Some(topics.collect()))
            .with_timeout_ms(cluster.config.timeout_ms());
        let elected = with_failover(cluster, async |cluster| {
            let response = cluster.send(&request, ELECT_LEADERS_VERSION).await?;
            check(response.error_code, "cannot elect the preferred leaders", None)?;
            Ok(response.replica_election_results)
        });
        let mut results = elected.await?.into_iter().flat_map(|topic| topic.partition_result);
        let unavailable = ErrorCode::PreferredLeaderNotAvailable.code();
        let rejected = results.find(|result| result.error_code == unavailable);
        rejection = rejection.or(rejected.and_then(|it| Some(it.error_message?.to_string())));
    }
    Ok(rejection)
}

pub(super) fn broker_ids(ids: &[messages::BrokerId]) -> Vec<BrokerId> {
    ids.iter().map(|id| BrokerId(id.0)).collect()
}
