//! The rules for one transactional id: what each request and a timeout do in each state.
//!
//! Error codes and their precedence are those of Kafka's `TransactionCoordinator` at
//! `transaction.version` 2. ADR 20 lists the differences.

use std::sync::Arc;
use std::time::Duration;

use tidelog_types::transaction_messages::{
    CoordinatorPosition, ProducerIdAndEpoch, TransactionResult, TransactionVersion,
};
use tidelog_types::{ErrorCode, LeaderEpoch, Offset, ProducerId};

use super::metadata::{TransactionMetadata, bumped, first_epoch, is_exhausted};
use super::plan::{PlanBuilder, ShardChange, Tracking, TransactionNotice};
use super::record::encoded_len_max;
use super::request::{
    AddPartitions, EndTxn, InitProducerId, TopicPartition, TransactionRequest, TransactionResponse,
    TransactionState, WriteMarkers,
};
use super::settings::TransactionSettings;
use super::shard::eviction::series_of;
use crate::ClusterMetadata;
use crate::record::STRING_BYTES_MAX;

/// One transactional id in memory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct IdEntry {
    pub metadata: TransactionMetadata,
    /// The offset of the record that holds `metadata`.
    pub offset: Offset,
    /// `None` without an unfinished transaction, and while the shard loads.
    pub tracking: Option<Tracking>,
    /// The hash of the id's series, so that a search for ids to evict need not read any id.
    pub series: u64,
}

impl IdEntry {
    /// Returns the entry that a record creates from the id's `previous` entry.
    pub(super) fn after(
        transactional_id: &str,
        previous: Option<&IdEntry>,
        metadata: TransactionMetadata,
        offset: Offset,
    ) -> IdEntry {
        let tracking = previous.and_then(|entry| entry.tracking);
        let tracking = tracking.filter(|_| metadata.is_unfinished());
        let series = match previous {
            Some(previous) => previous.series,
            None => series_of(transactional_id),
        };
        IdEntry { metadata, offset, tracking, series }
    }

    /// Returns when the ongoing transaction times out.
    pub(super) fn deadline(&self) -> Option<Duration> {
        let tracking = self.tracking.filter(|_| self.metadata.state == TransactionState::Ongoing);
        tracking.map(|tracking| tracking.since + self.metadata.timeout())
    }
}

/// Plans on a copy of one id's entry, so that each step of a plan sees the steps before it.
pub(super) struct IdPlanner<'a> {
    pub builder: &'a mut PlanBuilder,
    pub transactional_id: Arc<str>,
    pub entry: IdEntry,
    pub record_bytes_max: usize,
    pub cluster: &'a dyn ClusterMetadata,
}

/// Rejects an InitProducerId that is invalid in every state.
pub(super) fn check_init(
    settings: &TransactionSettings,
    request: &InitProducerId,
) -> Result<(), ErrorCode> {
    if !(1..=STRING_BYTES_MAX).contains(&request.transactional_id.len()) {
        return Err(ErrorCode::InvalidRequest);
    }
    match u64::try_from(request.timeout_ms) {
        Ok(ms @ 1..) if Duration::from_millis(ms) <= settings.timeout_max => Ok(()),
        _ => Err(ErrorCode::InvalidTransactionTimeout),
    }
}

/// Returns the response that fails a producer's request with `code`.
pub(super) fn error_response(request: &TransactionRequest, code: ErrorCode) -> TransactionResponse {
    match request {
        TransactionRequest::AddPartitions(request) => {
            TransactionResponse::Added(vec![Err(code); request.partitions.len()])
        }
        _ => TransactionResponse::Producer(Err(code)),
    }
}

impl IdPlanner<'_> {
    /// Plans a producer's request. Returns `None` if the request must wait for the markers of the
    /// previous transaction, where Kafka responds with CONCURRENT_TRANSACTIONS.
    pub(super) fn plan(&mut self, request: &TransactionRequest) -> Option<TransactionResponse> {
        let response = match request {
            TransactionRequest::InitProducerId(request) => {
                self.init_producer_id(request).map(continue_with)
            }
            TransactionRequest::AddPartitions(request) if request.verify_only => {
                self.verify_partitions(request)
            }
            TransactionRequest::AddPartitions(request) => self.add_partitions(request),
            TransactionRequest::EndTxn(request) if self.is_delayed(request) => {
                Ok(TransactionResponse::StaleConnection)
            }
            TransactionRequest::EndTxn(request) => self.end_txn(request).map(continue_with),
            _ => unreachable!("an admin request was handled as a transactional producer's request"),
        };
        match response {
            Ok(response) => Some(response),
            Err(ErrorCode::ConcurrentTransactions) => None,
            Err(code) => Some(error_response(request, code)),
        }
    }

    /// Aborts the ongoing transaction after its timeout.
    pub(super) fn time_out(&mut self) {
        let metadata = &self.entry.metadata;
        let (producer, timeout) = (metadata.producer, metadata.timeout());
        let transactional_id = self.transactional_id.clone();
        self.notify(TransactionNotice::TimedOut { transactional_id, producer, timeout });
        self.fence(Some(producer));
    }

    /// Takes over an unfinished transaction from the log: restarts its timeout, or its markers.
    pub(super) fn resume(&mut self) {
        self.track(Tracking { since: self.builder.now.elapsed, connection: None });
        if self.entry.metadata.is_prepared() {
            self.write_markers();
        }
    }

    /// Returns whether the transaction that was prepared at `prepared_at` waits for its markers.
    pub(super) fn awaits_markers(&self, prepared_at: CoordinatorPosition) -> bool {
        self.entry.metadata.is_prepared() && self.position() == prepared_at
    }

    /// Completes the prepared transaction.
    pub(super) fn complete(&mut self) {
        self.write(self.entry.metadata.completed(self.now_ms()));
    }

    fn init_producer_id(
        &mut self,
        request: &InitProducerId,
    ) -> Result<ProducerIdAndEpoch, ErrorCode> {
        if self.entry.metadata.state == TransactionState::Ongoing {
            let producer = self.entry.metadata.producer;
            if request.expected.is_some_and(|expected| expected != producer) {
                return Err(ErrorCode::ProducerFenced);
            }
            let transactional_id = self.transactional_id.clone();
            self.notify(TransactionNotice::Fenced { transactional_id, producer });
            self.fence(request.expected);
        }
        self.check_not_prepared()?;
        let metadata = &self.entry.metadata;
        let producer = match request.expected {
            None => bumped(metadata.producer),
            Some(expected) if metadata.check_producer(expected).is_ok() => bumped(expected),
            // The epoch was already bumped for this producer: by an earlier attempt, or by the end
            // of its transaction.
            Some(expected) if metadata.last_producer == Some(expected) => metadata.producer,
            Some(_) => return Err(ErrorCode::ProducerFenced),
        };
        let producer =
            if is_exhausted(producer) { first_epoch(request.unused_producer_id) } else { producer };
        let now_ms = self.now_ms();
        self.write(TransactionMetadata::empty(
            producer,
            request.expected,
            request.timeout_ms,
            now_ms,
        ));
        Ok(producer)
    }

    fn verify_partitions(&self, request: &AddPartitions) -> Result<TransactionResponse, ErrorCode> {
        self.entry.metadata.check_producer(request.producer)?;
        self.check_not_prepared()?;
        let results = request.topic_partitions().map(|partition| {
            let is_added = self.entry.metadata.contains(partition);
            is_added.then(|| self.position()).ok_or(ErrorCode::TransactionAbortable)
        });
        Ok(TransactionResponse::Added(results.collect()))
    }

    fn add_partitions(
        &mut self,
        request: &AddPartitions,
    ) -> Result<TransactionResponse, ErrorCode> {
        // This check is first because the producer may already use the next producer id.
        self.check_not_prepared()?;
        let metadata = &self.entry.metadata;
        metadata.check_producer(request.producer)?;
        let has_all = request.topic_partitions().all(|partition| metadata.contains(partition));
        if !has_all || metadata.state != TransactionState::Ongoing {
            let added = request.topic_partitions();
            let mut ongoing = metadata.with_partitions(added, request.version, self.now_ms());
            let new = ongoing.partitions.iter().filter(|partition| !metadata.contains(partition));
            let known = if metadata.is_unfinished() { metadata.unclean_elections } else { Some(0) };
            ongoing.unclean_elections =
                known.map(|known| known.saturating_add(self.unclean_elections(new)));
            // The Prepare record must fit too, or the transaction could never end.
            let bytes = encoded_len_max(&self.transactional_id, &ongoing.partitions);
            if bytes > self.record_bytes_max {
                return Err(ErrorCode::UnknownServerError);
            }
            self.write(ongoing);
        }
        let tracking = self.entry.tracking;
        self.track(Tracking {
            since: tracking.map_or(self.builder.now.elapsed, |tracking| tracking.since),
            connection: tracking.and_then(|tracking| tracking.connection).max(request.connection),
        });
        Ok(TransactionResponse::Added(vec![Ok(self.position()); request.partitions.len()]))
    }

    /// Returns whether an EndTxn may belong to an earlier transaction with the same epoch
    /// (KAFKA-17754). A producer that has moved to a new connection no longer uses the old one.
    fn is_delayed(&self, request: &EndTxn) -> bool {
        let metadata = &self.entry.metadata;
        let added_on = self.entry.tracking.and_then(|tracking| tracking.connection);
        request.version == TransactionVersion::V1
            && metadata.state == TransactionState::Ongoing
            && metadata.producer == request.producer
            && request.connection.zip(added_on).is_some_and(|(ended, added)| ended < added)
    }

    fn end_txn(&mut self, request: &EndTxn) -> Result<ProducerIdAndEpoch, ErrorCode> {
        use TransactionResult::{Abort, Commit};
        use TransactionVersion::{V1, V2};

        if request.version == V2 {
            // This check is first because the producer may already use the next epoch or producer
            // id (KAFKA-18464).
            self.check_not_prepared()?;
        }
        let metadata = &self.entry.metadata;
        match (metadata.result_that_bumped(request.producer), request.result, request.version) {
            // A restored process may repeat a version 2 commit in version 1 (FLINK-40689).
            (Some(Commit), Commit, _) => {
                return self.check_not_prepared().map(|()| metadata.producer);
            }
            (Some(Abort), Abort, V2) => return self.repeat_abort(request),
            // The coordinator aborted the transaction after its timeout (KAFKA-20785).
            (Some(Abort), Commit, _) => return Err(ErrorCode::ProducerFenced),
            (Some(Commit), Abort, V2) => return Err(ErrorCode::InvalidTxnState),
            (Some(_), Abort, V1) | (None, ..) => {}
        }
        metadata.check_producer(request.producer)?;
        self.check_not_prepared()?;
        match (metadata.state, request.result, request.version) {
            (TransactionState::Ongoing, Commit, _) if self.is_interrupted() => {
                let transactional_id = self.transactional_id.clone();
                self.notify(TransactionNotice::Interrupted { transactional_id });
                self.fence(Some(request.producer));
                Err(ErrorCode::ProducerFenced)
            }
            // In version 2 a producer may abort without knowing whether it added a partition.
            (TransactionState::Ongoing, ..) | (_, Abort, V2) => self.decide(request),
            (_, result, V1) if metadata.result() == Some(result) => Ok(metadata.producer),
            _ => Err(ErrorCode::InvalidTxnState),
        }
    }

    /// Returns whether a partition had an unclean election since it was added, so that it may have
    /// lost records of the ongoing transaction.
    fn is_interrupted(&self) -> bool {
        let TransactionMetadata { unclean_elections, partitions, .. } = &self.entry.metadata;
        unclean_elections.is_some_and(|known| self.unclean_elections(partitions.iter()) > known)
    }

    /// Returns a count that rises with each unclean election of these partitions.
    fn unclean_elections<'p>(&self, partitions: impl Iterator<Item = &'p TopicPartition>) -> i32 {
        let epochs = partitions.filter_map(|it| self.cluster.leader_epoch(&it.topic, it.partition));
        epochs.map(|epoch| epoch.0 / LeaderEpoch::UNCLEAN_GAP).fold(0, i32::saturating_add)
    }

    fn decide(&mut self, request: &EndTxn) -> Result<ProducerIdAndEpoch, ErrorCode> {
        let metadata = &self.entry.metadata;
        let mut prepared = metadata.prepared(request.result, request.version, self.now_ms());
        if is_exhausted(prepared.producer) {
            prepared.next_producer_id = Some(unused_producer_id(request)?);
        }
        self.notify(match request.result {
            TransactionResult::Commit => TransactionNotice::Committed,
            TransactionResult::Abort => TransactionNotice::Aborted,
        });
        self.prepare(prepared);
        Ok(self.entry.metadata.producer_after_markers())
    }

    /// Responds to an abort that has already happened. If a timeout caused it and exhausted the
    /// epoch, the producer id is rotated now.
    fn repeat_abort(&mut self, request: &EndTxn) -> Result<ProducerIdAndEpoch, ErrorCode> {
        if is_exhausted(self.entry.metadata.producer) {
            self.write(TransactionMetadata {
                producer: first_epoch(unused_producer_id(request)?),
                update_time_ms: self.now_ms(),
                ..self.entry.metadata.clone()
            });
        }
        Ok(self.entry.metadata.producer)
    }

    /// Aborts the ongoing transaction in a new epoch, whatever the producer's protocol. Only
    /// `last_producer` may continue afterwards.
    fn fence(&mut self, last_producer: Option<ProducerIdAndEpoch>) {
        let metadata = &self.entry.metadata;
        assert_eq!(
            metadata.state,
            TransactionState::Ongoing,
            "cannot abort a transaction to fence its producer: its state is not Ongoing"
        );
        let prepared =
            metadata.prepared(TransactionResult::Abort, TransactionVersion::V2, self.now_ms());
        self.prepare(TransactionMetadata { last_producer, ..prepared });
    }

    /// Logs a decision and requests its markers. Without partitions it is complete at once.
    fn prepare(&mut self, prepared: TransactionMetadata) {
        if prepared.partitions.is_empty() {
            self.write(prepared.completed(self.now_ms()));
        } else {
            self.write(prepared);
            self.write_markers();
        }
    }

    fn write_markers(&mut self) {
        let metadata = &self.entry.metadata;
        assert!(
            metadata.is_prepared(),
            "cannot write markers for a transaction in state {:?}",
            metadata.state
        );
        let markers = WriteMarkers {
            transactional_id: self.transactional_id.clone(),
            producer: metadata.producer,
            result: metadata.result().expect("a prepared transaction must be a commit or an abort"),
            version: metadata.version,
            prepared_at: self.position(),
            partitions: metadata.partitions.to_vec(),
        };
        self.builder.plan.effects.push(markers);
    }

    fn write(&mut self, metadata: TransactionMetadata) {
        let (old, new) = (self.entry.metadata.producer, metadata.producer);
        assert!(
            new.id != old.id || new.epoch >= old.epoch,
            "the producer epoch decreased from {old:?} to {new:?}"
        );
        assert!(
            !self.entry.metadata.is_prepared() || self.entry.metadata.result() == metadata.result(),
            "a transaction's outcome changed from {:?} to {:?}",
            self.entry.metadata.state,
            metadata.state
        );
        let offset = self.builder.write(self.transactional_id.clone(), Some(metadata.clone()));
        self.entry = IdEntry::after(&self.transactional_id, Some(&self.entry), metadata, offset);
    }

    fn track(&mut self, tracking: Tracking) {
        if self.entry.tracking.replace(tracking) != Some(tracking) {
            let transactional_id = self.transactional_id.clone();
            self.builder.change(ShardChange::Tracked { transactional_id, tracking });
        }
    }

    fn notify(&mut self, notice: TransactionNotice) {
        self.builder.plan.notices.push(notice);
    }

    fn check_not_prepared(&self) -> Result<(), ErrorCode> {
        if self.entry.metadata.is_prepared() {
            return Err(ErrorCode::ConcurrentTransactions);
        }
        Ok(())
    }

    /// Returns the position of the id's newest record.
    fn position(&self) -> CoordinatorPosition {
        self.builder.position_of(self.entry.offset)
    }

    fn now_ms(&self) -> i64 {
        self.builder.now.wall_ms
    }
}

fn continue_with(producer: ProducerIdAndEpoch) -> TransactionResponse {
    assert!(!is_exhausted(producer), "a producer was given an exhausted epoch: {producer:?}");
    TransactionResponse::Producer(Ok(producer))
}

fn unused_producer_id(request: &EndTxn) -> Result<ProducerId, ErrorCode> {
    request.unused_producer_id.ok_or(ErrorCode::CoordinatorNotAvailable)
}
