//! What the copiers requested and which responses they got, compared with the markers.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Arguments,
};

use tidelog_types::transaction_messages::{
    ProducerIdAndEpoch, TransactionResult, TransactionVersion,
};
use tracing::info;

use super::coordinator_log::CoordinatedNumber;
use crate::{
    transactions::{CopierId, TransactionNumber},
    violation::{Check, ensure},
};

/// All transactions that copiers have begun.
#[derive(Default)]
pub struct ClientHistory {
    transactions: Vec<ClientTransaction>,
    /// The process that got each producer id and epoch.
    owners: BTreeMap<ProducerIdAndEpoch, usize>,
    /// The transaction of each late request that may still take effect, once for each request.
    late_requests: Vec<TransactionNumber>,
    /// The copiers for which a late request may have changed a later transaction.
    corrupted: BTreeSet<CopierId>,
}

/// A transaction as its client sees it.
#[derive(Debug)]
pub struct ClientTransaction {
    pub copier: CopierId,
    pub producer: ProducerIdAndEpoch,
    pub version: TransactionVersion,
    /// The coordinator's transaction that has this one's first committed batch.
    pub coordinated: Option<CoordinatedNumber>,
    has_requested_commit: bool,
    /// The first result that a marker or a response to EndTxn has shown.
    result: Option<TransactionResult>,
}

impl ClientHistory {
    /// Checks that no two processes get the same producer id and epoch.
    pub fn on_new_epoch(&mut self, process: usize, producer: ProducerIdAndEpoch) {
        let owner = *self.owners.entry(producer).or_insert(process);
        ensure!(Check::Fencing, owner == process, "two processes got {producer:?}");
    }

    pub fn begin(
        &mut self,
        copier: CopierId,
        producer: ProducerIdAndEpoch,
        version: TransactionVersion,
    ) -> TransactionNumber {
        self.transactions.push(ClientTransaction {
            copier,
            producer,
            version,
            coordinated: None,
            has_requested_commit: false,
            result: None,
        });
        TransactionNumber(self.transactions.len() - 1)
    }

    pub fn get(&self, number: TransactionNumber) -> &ClientTransaction {
        &self.transactions[number.0]
    }

    /// Returns the number that the next transaction gets.
    pub fn next_number(&self) -> TransactionNumber {
        TransactionNumber(self.transactions.len())
    }

    /// Whether a transaction is known to have committed as a whole.
    pub fn has_committed(&self, number: TransactionNumber) -> bool {
        let transaction = self.get(number);
        transaction.result == Some(TransactionResult::Commit)
            && !self.is_excused(transaction.copier)
    }

    /// Checks that a record or an offset is read as committed only if its producer requested that.
    pub fn check_committed(&self, number: TransactionNumber, what: Arguments<'_>) {
        let transaction = self.get(number);
        ensure!(
            Check::ReadCommitted,
            transaction.has_requested_commit || self.is_excused(transaction.copier),
            "{what} is read as committed, and belongs to {transaction:?}"
        );
    }

    pub fn link(&mut self, number: TransactionNumber, coordinated: CoordinatedNumber) {
        self.transactions[number.0].coordinated.get_or_insert(coordinated);
    }

    pub fn request_commit(&mut self, number: TransactionNumber) {
        self.transactions[number.0].has_requested_commit = true;
    }

    /// Checks that `source`, a marker or a response, has the transaction's only result, and that a
    /// transaction commits only on request.
    pub fn check_result(
        &mut self,
        number: TransactionNumber,
        result: TransactionResult,
        source: Arguments<'_>,
    ) {
        let is_excused = self.is_excused(self.get(number).copier);
        let transaction = &mut self.transactions[number.0];
        let is_allowed = result == TransactionResult::Abort || transaction.has_requested_commit;
        ensure!(
            Check::OneOutcome,
            is_excused || is_allowed && transaction.result.is_none_or(|known| known == result),
            "{source} has {result:?} for {transaction:?}"
        );
        transaction.result = Some(result);
    }

    /// Records that a copier no longer waits for an EndTxn or TxnOffsetCommit in version 1. Such a
    /// request doesn't name its transaction, so it may change the next one (KAFKA-17754).
    pub fn on_late_request(&mut self, number: TransactionNumber) {
        self.late_requests.push(number);
    }

    /// Records that a late request can no longer take effect, and whether it may have done so.
    pub fn on_late_request_done(&mut self, number: TransactionNumber, may_have_effect: bool) {
        let position = self.late_requests.iter().position(|late| *late == number);
        self.late_requests
            .swap_remove(position.expect("a late request must be in the client history"));
        if may_have_effect && self.has_successor(number) {
            info!(?number, "a late request may have changed the next transaction");
            self.corrupted.insert(self.get(number).copier);
        }
    }

    /// Whether a late request in version 1 may have changed a transaction of this copier.
    pub fn is_excused(&self, copier: CopierId) -> bool {
        let is_threat = |late: &TransactionNumber| {
            self.get(*late).copier == copier && self.has_successor(*late)
        };
        self.corrupted.contains(&copier) || self.late_requests.iter().any(is_threat)
    }

    /// Whether the transaction's producer has begun another one in the same epoch.
    fn has_successor(&self, number: TransactionNumber) -> bool {
        let producer = self.get(number).producer;
        self.transactions[number.0 + 1..].iter().any(|later| later.producer == producer)
    }
}
