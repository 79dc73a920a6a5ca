//! Lets a transactional write into a partition only if the coordinator will send it a marker
//! (KIP-890).

use std::sync::Arc;

use tidelog_coordinator::transaction::{
    TransactionRequest, TransactionResponse,
    request::{AddPartitions, TopicPartition},
};
use tidelog_peers::{Request, Response};
use tidelog_types::{
    ErrorCode, TopicIdPartition,
    transaction_messages::{
        CoordinatorPosition, ProducerIdAndEpoch, TransactionVersion, VerifyRequest,
    },
};

use super::{Transactions, broker_requests::RequestClass};
use crate::{
    coordinator::transaction::shard_of,
    partition::{Partition, replica_manager::Topics},
};

/// The coordinator's response for one partition.
type Verdict = Result<CoordinatorPosition, ErrorCode>;

impl Transactions {
    /// Prepares partitions for a producer's transactional batches, and returns one result for each.
    /// [`Partition::append`] then accepts the batches until the transaction's marker arrives.
    ///
    /// The errors are those of Produce. If the verification may succeed later, the error is
    /// `NOT_ENOUGH_REPLICAS`, which all clients retry without changing the order of their batches.
    pub async fn verify_writes(
        &self,
        transactional_id: &str,
        producer: ProducerIdAndEpoch,
        version: TransactionVersion,
        partitions: &[Arc<Partition>],
    ) -> Vec<Result<(), ErrorCode>> {
        let mut results = vec![Ok(()); partitions.len()];
        let mut guards = Vec::new();
        for (index, partition) in partitions.iter().enumerate() {
            match partition.begin_verification(producer, version) {
                Ok(guard) => guards.extend(guard.map(|guard| (index, guard))),
                Err(error) => results[index] = Err(error.error_code()),
            }
        }
        if guards.is_empty() {
            return results;
        }
        let request = VerifyRequest {
            transactional_id: transactional_id.to_owned(),
            producer,
            partitions: guards.iter().map(|(index, _)| partitions[*index].id()).collect(),
            version,
        };
        for ((index, guard), verdict) in guards.into_iter().zip(self.verify(request).await) {
            let partition = &partitions[index];
            results[index] = verdict.map_err(produce_error).and_then(|position| {
                partition.complete_verification(guard, position).map_err(|it| it.error_code())?;
                self.node.replicas.transaction_watch().add(partition.id());
                Ok(())
            });
        }
        results
    }

    /// Asks a producer's coordinator to confirm a write, and returns its response for each
    /// partition. If it can't be reached or can't serve, the error is `COORDINATOR_NOT_AVAILABLE`.
    /// That includes `transaction.version` 0, where no coordinator exists and nothing is sent: this
    /// broker's metadata may be behind the producer's.
    pub(crate) async fn verify(&self, request: VerifyRequest) -> Vec<Verdict> {
        let count = request.partitions.len();
        let shard = shard_of(&self.image(), &request.transactional_id);
        let coordinator = shard.and_then(|shard| Some((shard, self.leader_of(shard)?)));
        let Some((shard, coordinator)) = coordinator else {
            return vec![Err(ErrorCode::CoordinatorNotAvailable); count];
        };
        self.watch_offsets_partitions(&request.partitions);
        let sent =
            self.send(coordinator.leader, RequestClass::Verification, Request::Verify(request));
        let response = tokio::select! {
            biased;
            response = sent => response,
            () = self.metadata_change(|| self.leader_of(shard) != Some(coordinator)) => None,
        };
        match response {
            Some(Response::Verified(verdicts)) if verdicts.len() == count => verdicts,
            _ => vec![Err(ErrorCode::CoordinatorNotAvailable); count],
        }
    }

    /// Passes a verification to the local coordinator.
    pub(super) async fn verify_here(
        &self,
        request: VerifyRequest,
    ) -> Result<Vec<Verdict>, ErrorCode> {
        let VerifyRequest { transactional_id, producer, partitions, version } = request;
        let shard = shard_of(&self.image(), &transactional_id).ok_or(ErrorCode::NotCoordinator)?;
        let partitions: Option<Vec<_>> = {
            let topics = self.node.replicas.topics();
            let named = |id: &TopicIdPartition| {
                let name = name_of(&topics, *id).filter(|_| !self.node.replicas.is_mirrored(*id));
                Some((name?, id.topic_id))
            };
            partitions.iter().map(named).collect()
        };
        // The leader's metadata or this broker's is behind. One of them will catch up.
        let partitions = partitions.ok_or(ErrorCode::CoordinatorNotAvailable)?;
        let request = TransactionRequest::AddPartitions(AddPartitions {
            transactional_id,
            producer,
            partitions,
            version,
            verify_only: version == TransactionVersion::V1,
            connection: None,
        });
        match self.send_to_shard(&self.coordinator, shard, request).await.await? {
            TransactionResponse::Added(verdicts) => Ok(verdicts),
            other => unreachable!("unexpected response to AddPartitionsToTxn: {other:?}"),
        }
    }
}

/// Returns a partition as coordinators name it, or `None` if this broker doesn't know it.
pub(super) fn name_of(topics: &Topics, id: TopicIdPartition) -> Option<TopicPartition> {
    let topic = topics.with_id(id.topic_id)?;
    let exists = (0..topic.partition_count()).contains(&id.partition);
    exists.then(|| TopicPartition { topic: Arc::clone(&topic.name), partition: id.partition })
}

/// Converts a coordinator's error into one that Produce and TxnOffsetCommit may return.
/// `knows_abortable` says whether the request's version has `TRANSACTION_ABORTABLE`.
pub(crate) fn client_error(code: ErrorCode, knows_abortable: bool) -> ErrorCode {
    match code {
        ErrorCode::ProducerFenced => ErrorCode::InvalidProducerEpoch,
        ErrorCode::TransactionAbortable if !knows_abortable => ErrorCode::InvalidTxnState,
        code => code,
    }
}

fn produce_error(code: ErrorCode) -> ErrorCode {
    if code.is_retriable() { ErrorCode::NotEnoughReplicas } else { client_error(code, true) }
}
