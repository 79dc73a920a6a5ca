//! Which records go together, and where to: pure, so that a test can say what it wants.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use tidelog_client::{partition_of_key, requests::Identity};
use tidelog_protocol::batch_builder::BatchBuilder;
use tidelog_types::Compression;

use super::input::NewRecord;

/// Bytes of a batch before compression: what every broker takes that was not told otherwise, with
/// room for the header. A longer record goes alone.
const BATCH_BYTES: usize = 1_000_000;
/// Bytes that records without a key bring to one partition before it is the next one's turn.
const TURN_BYTES: usize = 1 << 20;

/// Records for one partition that are written together or not at all.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Batch {
    pub records: Vec<NewRecord>,
    /// Whether an attempt to write it ended without an answer.
    pub is_in_doubt: bool,
}

/// Batches that are still to be written, by partition.
pub(super) type Queues = BTreeMap<i32, VecDeque<Batch>>;

/// Deals records out to partitions.
#[derive(Debug, Clone)]
pub(super) struct Partitioner {
    /// All that there are: a key goes by their number.
    pub partitions: Vec<i32>,
    /// Where everything goes, if that was asked for.
    pub fixed: Option<i32>,
    /// Those that take records without a key, in turns: a record may go to any, so none waits for
    /// a leader that is missing.
    reachable: Vec<i32>,
    turn: usize,
    turn_bytes: usize,
    turn_ms: i64,
}

impl Partitioner {
    pub fn new(
        partitions: Vec<i32>,
        reachable: Vec<i32>,
        fixed: Option<i32>,
        turn: usize,
    ) -> Partitioner {
        let turn = turn % reachable.len().max(1);
        Partitioner { partitions, reachable, fixed, turn, turn_bytes: 0, turn_ms: i64::MIN }
    }

    /// Whether some partitions get no records without a key.
    pub fn lacks_some(&self) -> bool {
        self.reachable.len() < self.partitions.len()
    }

    /// Gives records without a key to these partitions from now on, in ascending order. The turn
    /// stays where it is, if it can.
    pub fn turn_to(&mut self, reachable: Vec<i32>) {
        let now = self.reachable[self.turn];
        self.turn = reachable.partition_point(|partition| *partition < now) % reachable.len();
        self.reachable = reachable;
    }

    /// Sorts records into batches. Those without a key all go to one partition, and to another only
    /// once the clock has moved on: whoever reads by time reads them in their order.
    pub fn deal(&mut self, records: Vec<NewRecord>, now_ms: i64) -> Queues {
        if self.turn_bytes >= TURN_BYTES && now_ms > self.turn_ms {
            (self.turn, self.turn_bytes) = ((self.turn + 1) % self.reachable.len(), 0);
        }
        self.turn_ms = now_ms;
        let mut queues = Queues::new();
        let mut filled: BTreeMap<i32, usize> = BTreeMap::new();
        for mut record in records {
            record.timestamp_ms.get_or_insert(now_ms);
            let bytes = bytes_max(&record);
            let partition = match (self.fixed, &record.key) {
                (Some(fixed), _) => fixed,
                (None, Some(key)) => self.partitions[partition_of_key(key, self.partitions.len())],
                (None, None) => {
                    self.turn_bytes += bytes;
                    self.reachable[self.turn]
                }
            };
            let (queue, filled) = (queues.entry(partition).or_default(), filled.entry(partition));
            let filled = filled.or_default();
            match queue.back_mut() {
                Some(batch) if *filled + bytes <= BATCH_BYTES => batch.records.push(record),
                _ => {
                    *filled = 0;
                    queue.push_back(Batch { records: vec![record], is_in_doubt: false });
                }
            }
            *filled += bytes;
        }
        queues
    }
}

impl Batch {
    pub fn encode(
        &self,
        compression: Compression,
        Identity { producer_id, epoch }: Identity,
        sequence: i32,
    ) -> Bytes {
        let time = |record: &NewRecord| record.timestamp_ms.unwrap_or_default();
        let batch = BatchBuilder::new(self.records.first().map_or(0, time)).compressed(compression);
        let mut batch = batch.producer(producer_id, epoch, sequence);
        for record in &self.records {
            let headers: Vec<(&str, Option<&[u8]>)> = record
                .headers
                .iter()
                .map(|(name, value)| (name.as_str(), value.as_deref()))
                .collect();
            let (key, value) = (record.key.as_deref(), record.value.as_deref());
            batch.push_with_headers(time(record), key, value, &headers);
        }
        batch.build()
    }

    /// Two halves, for a broker that takes no batch of this size. `None` for a single record.
    pub fn split(mut self) -> Option<[Batch; 2]> {
        let half = self.records.len() / 2;
        if half == 0 {
            return None;
        }
        let second = Batch { records: self.records.split_off(half), is_in_doubt: false };
        Some([self, second])
    }

    pub fn lines(&self) -> impl Iterator<Item = u64> {
        self.records.iter().map(|record| record.line)
    }
}

/// An upper bound of what a record adds to its batch.
fn bytes_max(record: &NewRecord) -> usize {
    // Of each: the lengths of its name and value.
    const HEADER_BYTES_MAX: usize = 10;
    let headers = record.headers.iter();
    let headers = headers
        .map(|(name, value)| HEADER_BYTES_MAX + name.len() + value.as_ref().map_or(0, Vec::len));
    let (key, value) = (record.key.as_deref(), record.value.as_deref());
    BatchBuilder::record_bytes_max(key, value) + headers.sum::<usize>()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(line: u64, key: Option<&str>, bytes: usize) -> NewRecord {
        let key = key.map(|key| key.as_bytes().to_vec());
        NewRecord { line, key, value: Some(vec![b'x'; bytes]), ..NewRecord::default() }
    }

    fn lines(queues: &Queues) -> Vec<(i32, Vec<Vec<u64>>)> {
        let of = |queue: &VecDeque<Batch>| queue.iter().map(|b| b.lines().collect()).collect();
        queues.iter().map(|(partition, queue)| (*partition, of(queue))).collect()
    }

    #[test]
    fn a_key_goes_where_other_clients_put_it_and_a_partition_may_be_chosen() {
        let records = vec![record(1, Some("21"), 1), record(2, Some("foobar"), 1)];
        let mut partitioner = Partitioner::new(vec![0, 1, 2, 3], vec![0], None, 0);
        let dealt = lines(&partitioner.deal(records.clone(), 0));
        let of = |key: &str| partition_of_key(key.as_bytes(), 4) as i32;
        let mut expected = vec![(of("21"), vec![vec![1]]), (of("foobar"), vec![vec![2]])];
        expected.sort();
        assert_eq!(dealt, expected);
        partitioner.fixed = Some(3);
        assert_eq!(lines(&partitioner.deal(records, 0)), [(3, vec![vec![1, 2]])]);
    }

    #[test]
    fn lines_without_keys_stay_together_until_the_turn_and_the_clock_have_moved() {
        let mut partitioner = Partitioner::new(vec![0, 1, 2], vec![0, 2], None, 0);
        let mut at = |now_ms, bytes| {
            let queues = partitioner.deal(vec![record(1, None, bytes), record(2, None, 1)], now_ms);
            queues.into_keys().collect::<Vec<_>>()
        };
        assert_eq!(at(5, TURN_BYTES), [0]);
        assert_eq!(at(5, 1), [0], "the same millisecond");
        assert_eq!(at(6, 1), [2], "1 cannot be reached");
        assert_eq!(at(7, TURN_BYTES), [2]);
        assert_eq!(at(8, 1), [0]);
    }

    #[test]
    fn the_turn_stays_where_it_is_if_that_can_be_reached() {
        for (reachable, expected) in [(vec![0, 1, 2], 1), (vec![0, 2], 2), (vec![0], 0)] {
            let mut partitioner = Partitioner::new(vec![0, 1, 2], vec![0, 1], None, 1);
            partitioner.turn_to(reachable);
            let dealt = partitioner.deal(vec![record(1, None, 1)], 0);
            assert_eq!(dealt.into_keys().collect::<Vec<_>>(), [expected]);
        }
    }

    #[test]
    fn a_batch_is_no_larger_than_brokers_take_unless_one_record_is() {
        let half = BATCH_BYTES / 2 - 100;
        let sizes = [half, half, 1000, 2 * BATCH_BYTES, 1];
        let records = (1..).zip(sizes).map(|(line, bytes)| record(line, None, bytes)).collect();
        let dealt = lines(&Partitioner::new(vec![0], vec![0], None, 0).deal(records, 0));
        assert_eq!(dealt, [(0, vec![vec![1, 2], vec![3], vec![4], vec![5]])]);
    }

    #[test]
    fn halves_keep_their_order_and_a_single_record_has_none() {
        let records = (1..=3).map(|line| record(line, None, 1)).collect();
        let halves = Batch { records, is_in_doubt: false }.split().expect("three records");
        let lines = halves.clone().map(|half| half.lines().collect::<Vec<_>>());
        assert_eq!(lines, [vec![1], vec![2, 3]]);
        let [single, _] = halves;
        assert_eq!(single.split(), None);
    }
}
