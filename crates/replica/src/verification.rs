//! A leader's record of the producers whose transactions a coordinator has confirmed (KIP-890).
//!
//! The leader takes a guard before it asks the coordinator. A marker that arrives meanwhile voids
//! the guard, so that a late confirmation can't open a transaction that has already ended.

use std::collections::BTreeMap;

use tidelog_types::{
    ProducerEpoch, ProducerId,
    transaction_messages::{CoordinatorPosition, ProducerIdAndEpoch, TransactionVersion},
};

use crate::transactions::Transactions;

/// The most verifications to keep for producers without an open transaction. At the limit the
/// older ones are dropped, and their producers are verified again when they retry.
pub(crate) const UNUSED_MAX: usize = 4096;

/// A token for one producer's verification in progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VerificationGuard {
    pub(crate) producer_id: ProducerId,
    number: u64,
}

/// The latest verification of each producer, in the current leader epoch.
#[derive(Debug, Default)]
pub(crate) struct Verifications {
    by_producer: BTreeMap<ProducerId, Verification>,
    /// The number of guards issued, in any leader epoch.
    issued: u64,
}

#[derive(Debug, Clone, Copy)]
struct Verification {
    guard: VerificationGuard,
    epoch: ProducerEpoch,
    version: TransactionVersion,
    is_confirmed: bool,
    /// The position of the last confirmation, which may be for an earlier producer epoch.
    verified_at: Option<CoordinatorPosition>,
}

impl Verifications {
    /// Returns the producer's guard. Concurrent requests in one producer epoch share it.
    pub(crate) fn begin(
        &mut self,
        producer: ProducerIdAndEpoch,
        version: TransactionVersion,
        transactions: &Transactions,
    ) -> VerificationGuard {
        let ProducerIdAndEpoch { id: producer_id, epoch } = producer;
        let known = self.by_producer.get(&producer_id).copied();
        if let Some(known) = known.filter(|it| (it.epoch, it.version) == (epoch, version)) {
            return known.guard;
        }
        if self.by_producer.len() >= transactions.open().len() + UNUSED_MAX {
            let kept_from = self.issued - UNUSED_MAX as u64 / 2;
            self.by_producer.retain(|id, it| {
                it.guard.number >= kept_from || transactions.open_of(*id).is_some()
            });
        }
        let guard = VerificationGuard { producer_id, number: self.issued };
        self.issued += 1;
        let verified_at = known.and_then(|known| known.verified_at);
        let new = Verification { guard, epoch, version, is_confirmed: false, verified_at };
        self.by_producer.insert(producer_id, new);
        guard
    }

    /// Records the coordinator's confirmation. Returns false if the guard is void.
    #[must_use]
    pub(crate) fn confirm(&mut self, guard: VerificationGuard, at: CoordinatorPosition) -> bool {
        let known = self.by_producer.get_mut(&guard.producer_id);
        let Some(known) = known.filter(|known| known.guard == guard) else { return false };
        known.is_confirmed = true;
        known.verified_at = known.verified_at.max(Some(at));
        true
    }

    /// Returns the protocol of the producer's transaction, if it is confirmed in this epoch.
    pub(crate) fn confirmed(&self, producer: ProducerIdAndEpoch) -> Option<TransactionVersion> {
        let known = self.by_producer.get(&producer.id)?;
        (known.is_confirmed && known.epoch == producer.epoch).then_some(known.version)
    }

    pub(crate) fn has_confirmed(&self) -> bool {
        self.by_producer.values().any(|known| known.is_confirmed)
    }

    pub(crate) fn verified_at(&self, producer_id: ProducerId) -> Option<CoordinatorPosition> {
        self.by_producer.get(&producer_id)?.verified_at
    }

    /// Voids the producer's verification, unless it is for a later transaction than the marker.
    ///
    /// A version 2 marker has the epoch of the next transaction, and usually arrives while the
    /// coordinator holds that transaction's verification.
    pub(crate) fn on_marker(&mut self, producer: ProducerIdAndEpoch, version: TransactionVersion) {
        let is_later = |known: &Verification| match version {
            TransactionVersion::V1 => known.epoch > producer.epoch,
            TransactionVersion::V2 => known.epoch >= producer.epoch && !known.is_confirmed,
        };
        if !self.by_producer.get(&producer.id).is_some_and(is_later) {
            self.by_producer.remove(&producer.id);
        }
    }

    /// Voids all verifications, at the end of a leader epoch.
    pub(crate) fn clear(&mut self) {
        self.by_producer.clear();
    }
}
