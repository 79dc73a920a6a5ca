//! Assigns records to partitions and groups them into batches, without any I/O.

use std::{
    collections::{BTreeMap, VecDeque},
    mem,
    sync::Arc,
};

use bytes::Bytes;
use tidelog_client::partition_of_key;
use tidelog_protocol::batch::builder::BatchBuilder;
use tidelog_types::{Compression, transaction_messages::ProducerIdAndEpoch};

use super::NewRecord;

/// The batch size limit before compression. It fits a broker's default limit, with space for the
/// header. A larger record gets its own batch.
pub(super) const BATCH_BYTES: usize = 1_000_000;
/// The least bytes of keyless records sent to one partition before switching to the next.
const STICKY_BYTES: usize = 1 << 20;

/// Records for one partition that are written together or not at all.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Batch {
    /// Shared with the thread that encodes them.
    pub records: Arc<Vec<NewRecord>>,
    /// An upper bound on the size of the records before compression.
    pub bytes_max: usize,
    /// Whether an attempt got no response, so the batch may or may not be in the log.
    pub is_in_doubt: bool,
}

/// Batches that are still to be written, by partition.
pub type Queues = BTreeMap<i32, VecDeque<Batch>>;

/// Assigns records to partitions: fixed, by key hash, or sticky for records without a key.
#[derive(Debug, Clone)]
pub struct Partitioner {
    /// All partitions of the topic. Keys are hashed modulo their count.
    pub partitions: Vec<i32>,
    /// The partition for all records, if `--partition` was given.
    pub fixed: Option<i32>,
    /// The partitions that take keyless records in rotation. Such a record can go anywhere, so it
    /// never waits for a missing leader.
    reachable: Vec<i32>,
    sticky_index: usize,
    sticky_bytes: usize,
    last_assign_ms: i64,
}

impl Partitioner {
    pub fn new(
        partitions: Vec<i32>,
        reachable: Vec<i32>,
        fixed: Option<i32>,
        sticky_index: usize,
    ) -> Partitioner {
        let sticky_index = sticky_index % reachable.len().max(1);
        Partitioner {
            partitions,
            reachable,
            fixed,
            sticky_index,
            sticky_bytes: 0,
            last_assign_ms: i64::MIN,
        }
    }

    /// Returns whether some partitions are unreachable and so get no keyless records.
    pub fn has_unreachable(&self) -> bool {
        self.reachable.len() < self.partitions.len()
    }

    /// Returns whether a record with this key is sure to go to this partition.
    pub fn chooses(&self, key: Option<&[u8]>, partition: i32) -> bool {
        match key {
            Some(key) => self.partitions[partition_of_key(key, self.partitions.len())] == partition,
            None => self.partitions == [partition],
        }
    }

    /// Replaces the partitions that take keyless records; `reachable` must be sorted. Keeps the
    /// current sticky partition if it is among them.
    pub fn set_reachable(&mut self, reachable: Vec<i32>) {
        let current = self.reachable[self.sticky_index];
        self.sticky_index =
            reachable.partition_point(|partition| *partition < current) % reachable.len();
        self.reachable = reachable;
    }

    /// Groups records into batches by partition. Keyless records all go to one partition, which
    /// changes only after the clock has advanced, so that reading by timestamp preserves their
    /// order.
    pub fn assign(&mut self, records: impl IntoIterator<Item = NewRecord>, now_ms: i64) -> Queues {
        if self.sticky_bytes >= STICKY_BYTES && now_ms > self.last_assign_ms {
            (self.sticky_index, self.sticky_bytes) =
                ((self.sticky_index + 1) % self.reachable.len(), 0);
        }
        self.last_assign_ms = now_ms;
        // The records and the bytes of each partition's batches. Partitions count from 0.
        let mut filled = vec![Vec::<(Vec<NewRecord>, usize)>::new(); self.partitions.len()];
        for mut record in records {
            record.timestamp_ms.get_or_insert(now_ms);
            let bytes = bytes_max(&record);
            let partition = match (self.fixed.or(record.partition), &record.key) {
                (Some(fixed), _) => fixed,
                (None, Some(key)) => self.partitions[partition_of_key(key, self.partitions.len())],
                (None, None) => {
                    self.sticky_bytes += bytes;
                    self.reachable[self.sticky_index]
                }
            };
            let batches = &mut filled[partition as usize];
            match batches.last_mut() {
                Some((records, total)) if *total + bytes <= BATCH_BYTES => {
                    records.push(record);
                    *total += bytes;
                }
                full => {
                    // The next batch probably takes about as many records.
                    let expected = full.map_or(1, |(records, _)| records.len() * 9 / 8);
                    let mut records = Vec::with_capacity(expected);
                    records.push(record);
                    batches.push((records, bytes));
                }
            }
        }
        let batch = |(records, bytes_max)| Batch {
            records: Arc::new(records),
            bytes_max,
            is_in_doubt: false,
        };
        let filled = (0..).zip(filled).filter(|(_, batches)| !batches.is_empty());
        filled
            .map(|(partition, batches)| (partition, batches.into_iter().map(batch).collect()))
            .collect()
    }
}

/// Removes the batches that may be written together. A record above `allowed_bytes` is written
/// after all earlier lines and before all later ones, so that the topic's refusal leaves no gaps.
pub(super) fn take_next_write(queues: &mut Queues, allowed_bytes: usize) -> Queues {
    let is_large = |batch: &&Batch| batch.records.len() == 1 && batch.bytes_max > allowed_bytes;
    let large = queues.values().flatten().filter(is_large);
    let Some(line) = large.map(|batch| batch.records[0].line).min() else {
        return mem::take(queues);
    };
    let earlier = take_lines_before(queues, line);
    if earlier.is_empty() { take_lines_before(queues, line + 1) } else { earlier }
}

fn take_lines_before(queues: &mut Queues, line: u64) -> Queues {
    let mut taken = Queues::new();
    for (partition, queue) in queues.iter_mut() {
        while let Some(mut batch) = queue.pop_front_if(|batch| batch.records[0].line < line) {
            let count = batch.records.partition_point(|record| record.line < line);
            if count < batch.records.len() {
                queue.push_front(batch.split_off(count));
            }
            taken.entry(*partition).or_default().push_back(batch);
        }
    }
    queues.retain(|_, queue| !queue.is_empty());
    taken
}

impl Batch {
    pub(super) fn new(records: Vec<NewRecord>) -> Batch {
        let bytes_max = records.iter().map(bytes_max).sum();
        Batch { records: Arc::new(records), bytes_max, is_in_doubt: false }
    }

    pub fn encode(
        &self,
        compression: Compression,
        ProducerIdAndEpoch { id, epoch }: ProducerIdAndEpoch,
        sequence: i32,
    ) -> Bytes {
        let time = |record: &NewRecord| record.timestamp_ms.unwrap_or_default();
        let batch = BatchBuilder::new(self.records.first().map_or(0, time)).compressed(compression);
        let mut batch = batch.producer(id, epoch, sequence);
        batch.reserve(self.bytes_max);
        let mut headers = Vec::new();
        for record in self.records.iter() {
            headers.clear();
            headers.extend(record.headers.iter().map(|(name, value)| (&**name, value.as_deref())));
            let (key, value) = (record.key.as_deref(), record.value.as_deref());
            batch.push_with_headers(time(record), key, value, &headers);
        }
        batch.build()
    }

    /// Splits off the second half, after a broker rejected the batch as too large. Returns `None`
    /// for a single record.
    pub fn split(&mut self) -> Option<Batch> {
        let half = self.records.len() / 2;
        (half > 0).then(|| self.split_off(half))
    }

    fn split_off(&mut self, index: usize) -> Batch {
        let second = Batch::new(Arc::make_mut(&mut self.records).split_off(index));
        self.bytes_max -= second.bytes_max;
        second
    }

    pub fn lines(&self) -> impl Iterator<Item = u64> {
        self.records.iter().flat_map(|record| record.line..=record.line + record.further_lines)
    }
}

/// Returns an upper bound on the bytes that a record adds to its batch.
fn bytes_max(record: &NewRecord) -> usize {
    // Overhead per header: the encoded lengths of its name and value.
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
        let key = key.map(|key| Bytes::copy_from_slice(key.as_bytes()));
        NewRecord { line, key, value: Some(vec![b'x'; bytes].into()), ..NewRecord::default() }
    }

    fn lines(queues: &Queues) -> Vec<(i32, Vec<Vec<u64>>)> {
        let of = |queue: &VecDeque<Batch>| queue.iter().map(|b| b.lines().collect()).collect();
        queues.iter().map(|(partition, queue)| (*partition, of(queue))).collect()
    }

    #[test]
    fn keys_are_partitioned_like_other_clients_unless_the_partition_is_fixed() {
        let records = vec![record(1, Some("21"), 1), record(2, Some("foobar"), 1)];
        let mut partitioner = Partitioner::new(vec![0, 1, 2, 3], vec![0], None, 0);
        let assigned = lines(&partitioner.assign(records.clone(), 0));
        let of = |key: &str| partition_of_key(key.as_bytes(), 4) as i32;
        let mut expected = vec![(of("21"), vec![vec![1]]), (of("foobar"), vec![vec![2]])];
        expected.sort();
        assert_eq!(assigned, expected);
        partitioner.fixed = Some(3);
        assert_eq!(lines(&partitioner.assign(records, 0)), [(3, vec![vec![1, 2]])]);
    }

    #[test]
    fn a_record_that_may_be_too_large_is_written_alone_and_in_its_turn() {
        let sizes = [1, 1, BATCH_BYTES, BATCH_BYTES, 1, 1];
        let records = (1..).zip(sizes).map(|(line, bytes)| NewRecord {
            partition: Some(line as i32 % 3 % 2),
            ..record(line, None, bytes)
        });
        let mut queues = Partitioner::new(vec![0, 1], vec![0], None, 0).assign(records, 0);
        assert_eq!(take_next_write(&mut queues.clone(), 2 * BATCH_BYTES), queues);
        let writes = [(); 4].map(|()| lines(&take_next_write(&mut queues, BATCH_BYTES)));
        assert_eq!(writes[0], [(0, vec![vec![2]]), (1, vec![vec![1]])]);
        assert_eq!(writes[1..3], [[(0, vec![vec![3]])], [(1, vec![vec![4]])]]);
        assert_eq!(writes[3], [(0, vec![vec![5, 6]])]);
        assert!(queues.is_empty());
    }

    #[test]
    fn keyless_records_switch_partition_only_after_enough_bytes_and_a_clock_tick() {
        let mut partitioner = Partitioner::new(vec![0, 1, 2], vec![0, 2], None, 0);
        let mut at = |now_ms, bytes| {
            let queues =
                partitioner.assign(vec![record(1, None, bytes), record(2, None, 1)], now_ms);
            queues.into_keys().collect::<Vec<_>>()
        };
        assert_eq!(at(5, STICKY_BYTES), [0]);
        assert_eq!(at(5, 1), [0], "the same millisecond");
        assert_eq!(at(6, 1), [2], "1 cannot be reached");
        assert_eq!(at(7, STICKY_BYTES), [2]);
        assert_eq!(at(8, 1), [0]);
    }

    #[test]
    fn the_sticky_partition_is_kept_if_it_is_reachable() {
        for (reachable, expected) in [(vec![0, 1, 2], 1), (vec![0, 2], 2), (vec![0], 0)] {
            let mut partitioner = Partitioner::new(vec![0, 1, 2], vec![0, 1], None, 1);
            partitioner.set_reachable(reachable);
            let assigned = partitioner.assign(vec![record(1, None, 1)], 0);
            assert_eq!(assigned.into_keys().collect::<Vec<_>>(), [expected]);
        }
    }

    #[test]
    fn a_batch_exceeds_the_size_limit_only_for_a_single_large_record() {
        let half = BATCH_BYTES / 2 - 100;
        let sizes = [half, half, 1000, 2 * BATCH_BYTES, 1];
        let records = (1..).zip(sizes).map(|(line, bytes)| record(line, None, bytes));
        let assigned = lines(&Partitioner::new(vec![0], vec![0], None, 0).assign(records, 0));
        assert_eq!(assigned, [(0, vec![vec![1, 2], vec![3], vec![4], vec![5]])]);
    }

    #[test]
    fn split_keeps_the_order_and_fails_for_a_single_record() {
        let records = (1..=3).map(|line| record(line, None, 1)).collect();
        let mut first = Batch::new(records);
        let second = first.split().expect("three records");
        let lines = [&first, &second].map(|half| half.lines().collect::<Vec<_>>());
        assert_eq!(lines, [vec![1], vec![2, 3]]);
        assert_eq!(first.split(), None);
    }
}
