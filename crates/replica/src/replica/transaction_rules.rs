//! The transaction side of `Replica`: which transactional batches and markers a leader accepts, and
//! what `read_committed` consumers may read.

use tidelog_types::{
    Acks, BatchHeader, LeaderEpoch, Offset, ProducerId,
    producer_fence::ProducerFence,
    transaction_messages::{
        AbortedTransaction, CoordinatorPosition, MarkerRequest, OpenTransaction,
        ProducerIdAndEpoch, TransactionResult, TransactionVersion,
    },
};

use super::Replica;
use crate::{
    error::{AppendRejection, ProducerError, TransactionError, UnknownTransactions},
    producer_state::ActiveProducer,
    transactions::{StableRange, Transactions},
    verification::VerificationGuard,
};

/// The default limit on a partition's open transactions.
pub const OPEN_TRANSACTIONS_MAX: usize = 5_000;
/// The most abort markers in the records of one fetch, unless their aborts are in one file. Their
/// list takes 17 bytes for each.
const FETCH_ABORTS_MAX: usize = 1_000;

impl<P, F> Replica<P, F> {
    /// Sets the number of open transactions at which a leader rejects new ones.
    pub fn limit_open_transactions(&mut self, open_max: usize) {
        self.open_transactions_max = open_max;
    }

    /// Returns whether the producer's transaction is neither open nor verified in this epoch.
    #[must_use]
    pub fn needs_verification(&self, producer: ProducerIdAndEpoch) -> bool {
        !self.is_open(producer) && self.verifications.confirmed(producer).is_none()
    }

    /// Returns whether a transaction is open, or is verified and may open without further notice.
    #[must_use]
    pub fn has_transactions(&self) -> bool {
        self.transactions.open().len() > 0 || self.verifications.has_confirmed()
    }

    /// Returns the guard with which to ask the coordinator about a transactional write, or `None`
    /// if the producer's transaction is already open or verified in this producer epoch.
    ///
    /// # Errors
    /// If the write would be rejected whatever the coordinator responds.
    pub fn begin_verification(
        &mut self,
        producer: ProducerIdAndEpoch,
        version: TransactionVersion,
        now_ms: i64,
    ) -> Result<Option<VerificationGuard>, AppendRejection> {
        self.leader().ok_or(AppendRejection::NotLeader)?;
        let fence = self.fence(producer.id, now_ms);
        fence.check_epoch(producer.epoch).map_err(TransactionError::Fenced)?;
        if !self.needs_verification(producer) {
            return Ok(None);
        }
        self.check_open_limit(producer.id)?;
        Ok(Some(self.verifications.begin(producer, version, &self.transactions)))
    }

    /// Records that the coordinator has confirmed the guard's transaction at `position`.
    ///
    /// # Errors
    /// If the transaction may have ended since, so the leader must ask again.
    pub fn complete_verification(
        &mut self,
        guard: VerificationGuard,
        position: CoordinatorPosition,
        now_ms: i64,
    ) -> Result<(), AppendRejection> {
        self.leader().ok_or(AppendRejection::NotLeader)?;
        let producer_id = guard.producer_id;
        let is_current = self.fence(producer_id, now_ms).check_verification(position).is_ok();
        if is_current && self.verifications.confirm(guard, position) {
            Ok(())
        } else {
            Err(TransactionError::Unverified { producer_id }.into())
        }
    }

    /// Validates a coordinator's marker.
    ///
    /// # Errors
    /// If the marker can't be committed now, or might end a later transaction than its own.
    pub fn check_marker(
        &self,
        request: &MarkerRequest,
        now_ms: i64,
    ) -> Result<(), AppendRejection> {
        self.check_writable(Acks::All)?;
        let ProducerIdAndEpoch { id: producer_id, epoch } = request.producer;
        if producer_id.0 < 0 || epoch.0 < 0 {
            return Err(ProducerError::Malformed { producer_id, epoch, base_sequence: -1 }.into());
        }
        let fence = self.fence(producer_id, now_ms);
        fence.check_marker(request).map_err(TransactionError::Fenced)?;
        Ok(())
    }

    /// Returns the result to write for a coordinator's marker. See [`MarkerRequest::result_for`].
    #[must_use]
    pub fn marker_result(&self, request: &MarkerRequest) -> TransactionResult {
        let open = self.transactions.open_of(request.producer.id);
        request.result_for(open, self.leader_epochs.unclean_election_offset())
    }

    /// Returns the transaction that an earlier epoch of an accepted batch's producer has left open.
    /// The coordinator has ended it, so its marker was lost. The caller must abort it first, or its
    /// records would share the outcome of the batch's transaction.
    #[must_use]
    pub fn superseded_by(&self, batch: &BatchHeader) -> Option<OpenTransaction> {
        let open = self.transactions.open_of(batch.producer_id);
        open.filter(|open| open.producer.epoch < batch.producer_epoch)
    }

    /// Returns the coordinator epoch of the producer's last marker, or [`LeaderEpoch::NONE`].
    #[must_use]
    pub fn coordinator_epoch(&self, producer_id: ProducerId, now_ms: i64) -> LeaderEpoch {
        self.fence(producer_id, now_ms).coordinator_epoch
    }

    /// Returns the first offset that a `read_committed` fetch must not see, or zero if this replica
    /// is neither leader nor follower. It is below the log start offset if the first records of an
    /// open transaction have been deleted.
    #[must_use]
    pub fn last_stable_offset(&self) -> Offset {
        match self.serving_epoch() {
            None => Offset::ZERO,
            Some(_) => self.transactions.last_stable_offset(self.high_watermark),
        }
    }

    /// Returns the offset below which the outcome of every record is final and known, so that it
    /// may be compacted.
    #[must_use]
    pub fn compactable_end_offset(&self) -> Offset {
        if self.transactions.is_complete() { self.last_stable_offset() } else { Offset::ZERO }
    }

    /// Returns how far a `read_committed` fetch from `from` may read, at most up to `upper`, and
    /// which transactions the consumer must skip.
    ///
    /// # Errors
    /// If the outcome of the record at `from` is unknown.
    pub fn stable_range(
        &self,
        from: Offset,
        upper: Offset,
    ) -> Result<StableRange, UnknownTransactions> {
        let upper = self.transactions.known_end(from, upper).ok_or(UnknownTransactions)?;
        let end_offset = upper.min(self.last_stable_offset());
        Ok(self.transactions.stable_range(from, end_offset, FETCH_ABORTS_MAX))
    }

    /// Returns the partition's transactions.
    #[must_use]
    pub fn transactions(&self) -> &Transactions {
        &self.transactions
    }

    /// Records that the oldest aborts are in a durable file, and drops them from memory.
    pub fn on_aborts_stored(&mut self, aborts: &[AbortedTransaction]) {
        self.transactions.on_aborts_stored(aborts);
    }

    /// Returns the producers that have not expired, by id.
    pub fn active_producers(&self, now_ms: i64) -> impl Iterator<Item = ActiveProducer> {
        self.producers.active(now_ms).map(|producer| {
            let open = self.transactions.open_of(producer.producer_id);
            ActiveProducer { transaction_start: open.map(|open| open.first_offset), ..producer }
        })
    }

    /// Validates a new batch from a client against its producer's transaction.
    pub(super) fn check_transaction(
        &self,
        batch: &BatchHeader,
        now_ms: i64,
    ) -> Result<(), AppendRejection> {
        let BatchHeader { producer_id, producer_epoch: epoch, base_sequence, .. } = *batch;
        if !batch.is_transactional() {
            return match self.transactions.open_of(producer_id) {
                Some(_) => Err(TransactionError::NotTransactional { producer_id }.into()),
                None => Ok(()),
            };
        }
        if producer_id.0 < 0 {
            return Err(ProducerError::Malformed { producer_id, epoch, base_sequence }.into());
        }
        let producer = ProducerIdAndEpoch { id: producer_id, epoch };
        if let Some(open) = self.transactions.open_of(producer_id)
            && open.producer == producer
        {
            // Its marker may be lost, and the batch would then join an earlier transaction.
            if open.first_offset < self.leader_epochs.unclean_election_offset() {
                return Err(TransactionError::Interrupted.into());
            }
            return Ok(());
        }
        let version = self.verifications.confirmed(producer);
        let version = version.ok_or(TransactionError::Unverified { producer_id })?;
        // Sequences restart with each version 2 transaction, so this one lacks a batch.
        if version == TransactionVersion::V2
            && base_sequence != 0
            && self.producers.get(producer_id, now_ms).is_none_or(|it| it.batches().is_empty())
        {
            let error =
                ProducerError::OutOfOrderSequence { producer_id, base_sequence, expected: 0 };
            return Err(error.into());
        }
        Ok(self.check_open_limit(producer_id)?)
    }

    /// Discards the transactions until they are rebuilt from the log.
    pub(super) fn invalidate_transactions(&mut self) {
        self.transactions.invalidate();
        self.producers.pin(&self.transactions);
        self.needs_state_rebuild = true;
    }

    fn is_open(&self, producer: ProducerIdAndEpoch) -> bool {
        self.transactions.open_of(producer.id).is_some_and(|open| open.producer == producer)
    }

    fn check_open_limit(&self, producer_id: ProducerId) -> Result<(), TransactionError> {
        let open_max = self.open_transactions_max;
        let is_new = self.transactions.open_of(producer_id).is_none();
        if is_new && self.transactions.open().len() >= open_max {
            return Err(TransactionError::TooManyOpen { open_max });
        }
        Ok(())
    }

    fn fence(&self, producer_id: ProducerId, now_ms: i64) -> ProducerFence {
        let known = self.producers.get(producer_id, now_ms);
        ProducerFence {
            epoch: known.map_or(ProducerFence::NONE.epoch, |known| known.epoch),
            coordinator_epoch: known.map_or(LeaderEpoch::NONE, |known| known.coordinator_epoch()),
            is_open: self.transactions.open_of(producer_id).is_some(),
            verified_at: self.verifications.verified_at(producer_id),
        }
    }
}
