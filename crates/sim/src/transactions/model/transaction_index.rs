//! The transactions in the committed part of one partition's log.

use std::collections::BTreeMap;

use tidelog_types::{
    BatchHeader, Offset, ProducerId,
    transaction_messages::{ProducerIdAndEpoch, TransactionResult},
};

/// The transactions of one log, by producer while they are open, and by offset.
#[derive(Default)]
pub struct TransactionIndex {
    transactions: Vec<LoggedTransaction>,
    open: BTreeMap<ProducerId, usize>,
    /// The transaction of each batch, and of each marker that ended one.
    by_offset: BTreeMap<Offset, usize>,
}

/// A producer's batches between two of its markers.
#[derive(Debug)]
pub struct LoggedTransaction {
    pub producer: ProducerIdAndEpoch,
    /// The base offsets of the batches. Never empty.
    pub batches: Vec<Offset>,
    /// The marker's offset and result.
    pub end: Option<(Offset, TransactionResult)>,
}

impl TransactionIndex {
    pub fn is_empty(&self) -> bool {
        self.transactions.is_empty()
    }

    pub fn on_batch(&mut self, header: &BatchHeader) {
        let number = *self.open.entry(header.producer_id).or_insert_with(|| {
            let producer = producer_of(header);
            self.transactions.push(LoggedTransaction { producer, batches: vec![], end: None });
            self.transactions.len() - 1
        });
        self.transactions[number].batches.push(header.base_offset);
        self.by_offset.insert(header.base_offset, number);
    }

    /// Returns the transaction that the marker ends, if its producer has one open.
    pub fn on_marker(
        &mut self,
        header: &BatchHeader,
        result: TransactionResult,
    ) -> Option<&LoggedTransaction> {
        let number = self.open.remove(&header.producer_id)?;
        self.by_offset.insert(header.base_offset, number);
        self.transactions[number].end = Some((header.base_offset, result));
        Some(&self.transactions[number])
    }

    /// Returns the transaction of the batch or marker with this base offset.
    pub fn at(&self, base_offset: Offset) -> Option<&LoggedTransaction> {
        self.by_offset.get(&base_offset).map(|number| &self.transactions[*number])
    }

    /// Returns the transactions without a marker.
    pub fn open(&self) -> impl Iterator<Item = &LoggedTransaction> {
        self.open.values().map(|number| &self.transactions[*number])
    }

    /// Returns the transactions without a marker below `offset`, some of them more than once.
    pub fn unfinished_at(&self, offset: Offset) -> impl Iterator<Item = &LoggedTransaction> {
        let later = self.by_offset.range(offset..).map(|(_, number)| &self.transactions[*number]);
        later.chain(self.open())
    }

    /// Returns the transaction of this producer that spans `offset`, from first batch to marker.
    pub fn spanning(&self, producer: ProducerId, offset: Offset) -> Option<&LoggedTransaction> {
        let next = self.unfinished_at(offset).find(|it| it.producer.id == producer);
        next.filter(|transaction| transaction.first_offset() <= offset)
    }
}

impl LoggedTransaction {
    pub fn first_offset(&self) -> Offset {
        self.batches[0]
    }

    pub fn result(&self) -> Option<TransactionResult> {
        self.end.map(|(_, result)| result)
    }
}

pub fn producer_of(header: &BatchHeader) -> ProducerIdAndEpoch {
    ProducerIdAndEpoch { id: header.producer_id, epoch: header.producer_epoch }
}
