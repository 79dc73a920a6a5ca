//! The transactions in the committed log of `__transaction_state`.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use tidelog_coordinator::transaction::{
    TransactionRecord,
    request::{TopicPartition, TransactionState},
};
use tidelog_types::{
    LeaderEpoch, ProducerId,
    transaction_messages::{ProducerIdAndEpoch, TransactionResult},
};

use crate::{
    situation_coverage::{Situation, reach},
    violation::{Check, ensure},
};

/// Every transaction that a coordinator has durably started.
#[derive(Default)]
pub struct CoordinatorLog {
    transactions: Vec<CoordinatedTransaction>,
    /// The transaction of each transactional id that has no Complete record yet.
    unfinished: BTreeMap<Arc<str>, CoordinatedNumber>,
    /// Transactions with a Complete record, until [`CoordinatorLog::take_completed`].
    completed: Vec<CoordinatedNumber>,
    /// The markers that Prepare records have asked for.
    markers: BTreeSet<(ProducerIdAndEpoch, TransactionResult)>,
    /// The newest producer id and epoch of each transactional id.
    producers: BTreeMap<Arc<str>, ProducerIdAndEpoch>,
    retired_ids: BTreeSet<ProducerId>,
}

/// Identifies a transaction as the coordinators see it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CoordinatedNumber(usize);

/// A transaction from its first Ongoing record on.
#[derive(Debug)]
pub struct CoordinatedTransaction {
    /// The producer id and epoch of its batches.
    producer: ProducerIdAndEpoch,
    partitions: BTreeSet<TopicPartition>,
    began_at: Duration,
    /// The epoch of the coordinator that began it.
    pub began_in: LeaderEpoch,
    timeout: Duration,
    /// The marker that its Prepare record asks for.
    pub decision: Option<(ProducerIdAndEpoch, TransactionResult)>,
}

impl CoordinatorLog {
    /// Applies a record that a coordinator wrote in this epoch.
    pub fn on_record(&mut self, record: TransactionRecord, epoch: LeaderEpoch, now: Duration) {
        let TransactionRecord { transactional_id: id, value } = record;
        if id.is_empty() {
            return; // the write by which a coordinator proves that it wasn't deposed
        }
        ensure!(Check::Retention, value.is_some(), "the transactional id {id} has expired");
        let metadata = value.expect("a transaction record must have a value");
        self.check_epoch(&id, metadata.producer);
        let decision = match metadata.state {
            TransactionState::Ongoing => None,
            TransactionState::PrepareCommit => Some((metadata.producer, TransactionResult::Commit)),
            TransactionState::PrepareAbort => Some((metadata.producer, TransactionResult::Abort)),
            TransactionState::Empty
            | TransactionState::CompleteCommit
            | TransactionState::CompleteAbort => {
                return self.completed.extend(self.unfinished.remove(&id));
            }
        };
        let number = *self.unfinished.entry(id).or_insert_with(|| {
            self.transactions.push(CoordinatedTransaction {
                producer: metadata.producer,
                partitions: BTreeSet::new(),
                began_at: now,
                began_in: epoch,
                timeout: Duration::from_millis(metadata.timeout_ms as u64),
                decision: None,
            });
            CoordinatedNumber(self.transactions.len() - 1)
        });
        let transaction = &mut self.transactions[number.0];
        ensure!(
            Check::OneOutcome,
            transaction.decision.is_none() || transaction.decision == decision,
            "{metadata:?} changes the decision of {transaction:?}"
        );
        transaction.partitions.extend(metadata.partitions.iter().cloned());
        transaction.decision = decision;
        self.markers.extend(decision);
        let is_overdue = now >= transaction.deadline(Duration::ZERO);
        if metadata.state == TransactionState::PrepareAbort && is_overdue {
            reach(Situation::TransactionTimedOut);
        }
    }

    pub fn get(&self, number: CoordinatedNumber) -> &CoordinatedTransaction {
        &self.transactions[number.0]
    }

    /// Returns the unfinished transaction in which this producer may write to this partition.
    pub fn covering(
        &self,
        producer: ProducerIdAndEpoch,
        partition: &TopicPartition,
    ) -> Option<CoordinatedNumber> {
        self.completed.iter().chain(self.unfinished.values()).copied().find(|number| {
            let transaction = self.get(*number);
            transaction.producer == producer && transaction.partitions.contains(partition)
        })
    }

    /// Whether this producer has a transaction without a Prepare record.
    pub fn is_ongoing(&self, producer: ProducerIdAndEpoch) -> bool {
        let mut unfinished = self.unfinished.values().map(|number| self.get(*number));
        unfinished.any(|it| it.producer == producer && it.decision.is_none())
    }

    /// Whether any Prepare record has asked for this marker.
    pub fn has_prepared(&self, producer: ProducerIdAndEpoch, result: TransactionResult) -> bool {
        self.markers.contains(&(producer, result))
    }

    /// Returns the transactions that were completed since the last call.
    pub fn take_completed(&mut self) -> Vec<CoordinatedNumber> {
        std::mem::take(&mut self.completed)
    }

    /// Returns the transactions without a Complete record.
    pub fn unfinished(&self) -> impl Iterator<Item = &CoordinatedTransaction> {
        self.unfinished.values().map(|number| self.get(*number))
    }

    /// Checks that the epoch never decreases, and that a replaced producer id never returns.
    fn check_epoch(&mut self, id: &Arc<str>, producer: ProducerIdAndEpoch) {
        let before = self.producers.insert(Arc::clone(id), producer).unwrap_or(producer);
        let is_in_order = match before.id == producer.id {
            true => before.epoch <= producer.epoch,
            false => !self.retired_ids.contains(&producer.id),
        };
        ensure!(Check::Fencing, is_in_order, "{id}: {producer:?} can't follow {before:?}");
        if before.id != producer.id {
            self.retired_ids.insert(before.id);
            reach(Situation::ProducerIdRotated);
        }
    }
}

impl CoordinatedTransaction {
    /// Returns when the transaction times out, if its timeout starts no earlier than `earliest`.
    pub fn deadline(&self, earliest: Duration) -> Duration {
        self.began_at.max(earliest) + self.timeout
    }
}
