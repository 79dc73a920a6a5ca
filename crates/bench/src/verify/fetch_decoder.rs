//! Decodes the records of a fetched partition, skipping control batches and aborted transactions.

use std::collections::{BTreeSet, VecDeque};

use kafka_protocol::messages::fetch_response::{AbortedTransaction, PartitionData};
use tidelog_protocol::batch::{
    record_iterator::Records,
    validation::{crc, split},
};
use tidelog_types::{BatchHeader, Entry};

use super::{history::RecordId, record_format};

/// An upper bound on the decompressed size of a batch that the verifier writes.
const BATCH_BYTES_MAX: usize = 256 << 20;

/// Calls `on_record` with each record's offset and identity, or `None` for a corrupt or foreign
/// record. Returns the next fetch offset, which is past `position` unless nothing was fetched.
pub(super) fn read(
    partition: i32,
    fetched: &PartitionData,
    mut position: i64,
    mut on_record: impl FnMut(i64, Option<RecordId>),
) -> i64 {
    let mut aborted = AbortedFilter::new(fetched);
    for entry in split(fetched.records.clone().unwrap_or_default()) {
        let header = entry.batch_header();
        if !aborted.is_aborted(&header) && !header.is_control() {
            read_batch(partition, &entry, position, &mut on_record);
        }
        position = position.max(header.next_offset().0);
    }
    position
}

/// Decodes one batch, skipping records below `position` if the batch contains that offset. A batch
/// entirely below `position` is passed on in full, so that the checkers see the repeat.
fn read_batch(
    partition: i32,
    entry: &Entry,
    position: i64,
    on_record: &mut impl FnMut(i64, Option<RecordId>),
) {
    let header = entry.batch_header();
    let holds_position = position < header.next_offset().0;
    let crc_matches = crc(&entry.header, &entry.records) == header.crc;
    let records = Records::open(entry, BATCH_BYTES_MAX).ok().filter(|_| crc_matches);
    let Some(records) = records else { return on_record(header.base_offset.0, None) };
    for record in records.keyed() {
        let Ok(record) = record else { return on_record(header.base_offset.0, None) };
        let offset = record.info.offset.0;
        if !holds_position || offset >= position {
            let (key, value) = (record.key.unwrap_or_default(), record.value.unwrap_or_default());
            on_record(offset, record_format::read(partition, &key, &value));
        }
    }
}

/// Tracks aborted transactions. A `read_committed` fetch returns aborted records with a list of
/// their transactions, and the consumer must filter them out (KIP-98).
struct AbortedFilter {
    /// The aborted transactions not yet reached, sorted by first offset.
    upcoming: VecDeque<AbortedTransaction>,
    /// The producers that are currently inside an aborted transaction.
    producers: BTreeSet<i64>,
}

impl AbortedFilter {
    fn new(fetched: &PartitionData) -> AbortedFilter {
        let mut upcoming = fetched.aborted_transactions.clone().unwrap_or_default();
        upcoming.sort_unstable_by_key(|transaction| transaction.first_offset);
        AbortedFilter { upcoming: upcoming.into(), producers: BTreeSet::new() }
    }

    /// Returns whether a batch belongs to an aborted transaction. Must be called for every batch,
    /// in order.
    fn is_aborted(&mut self, header: &BatchHeader) -> bool {
        let begins = |next: &AbortedTransaction| next.first_offset < header.next_offset().0;
        while let Some(next) = self.upcoming.front().filter(|next| begins(next)) {
            self.producers.insert(next.producer_id.0);
            self.upcoming.pop_front();
        }
        let producer = header.producer_id.0;
        if header.is_control() {
            // A transaction marker ends the producer's aborted transaction.
            self.producers.remove(&producer);
        }
        header.is_transactional() && self.producers.contains(&producer)
    }
}
