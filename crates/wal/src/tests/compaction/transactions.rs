//! Tests that compaction removes aborted records and commit markers without changing what a
//! `read_committed` consumer, a restart or a follower makes of the log.

use tidelog_types::{
    batch_header::{CONTROL_BIT, TRANSACTIONAL_BIT},
    transaction_messages::{
        EndTxnMarker,
        TransactionResult::{self, Abort, Commit},
    },
};

use super::*;
use crate::{
    ReadError, SendableBatches,
    formats::{abort_files, batches::batches_in},
};

/// The key of the records that only make the log dirty.
const FILLER: u8 = 200;
/// The key that the test codec finds in a marker.
const MARKER_KEY: u8 = 8;

/// A log with transactions, and everything that was ever written to it.
pub(super) struct History {
    pub(super) world: World,
    records: BTreeMap<i64, WrittenRecord>,
    transactions: Vec<Transaction>,
    replicated_below: i64,
    takes_snapshots: bool,
}

#[derive(Debug, Clone, Copy)]
struct WrittenRecord {
    key: u8,
    has_value: bool,
    /// An index into `History::transactions`.
    transaction: Option<usize>,
}

#[derive(Debug, Clone, Copy)]
struct Transaction {
    producer: i64,
    first_offset: i64,
    marker: Option<(i64, TransactionResult)>,
}

impl History {
    pub(super) fn new(world: World) -> History {
        let mut history = History {
            world,
            records: BTreeMap::new(),
            transactions: Vec::new(),
            replicated_below: i64::MAX,
            takes_snapshots: false,
        };
        history.world.open().unwrap();
        history
    }

    pub(super) fn log(&self) -> &Log {
        &self.world.node.as_ref().unwrap().1
    }

    pub(super) fn partition(&self) -> &Partition {
        &self.world.node.as_ref().unwrap().2
    }

    /// Appends one record, in the transaction of `producer` if there is one. Returns its offset.
    pub(super) fn write(&mut self, producer: Option<i64>, key: u8, has_value: bool) -> i64 {
        let transaction = producer.map(|producer| self.open_transaction(producer));
        let mut record = [0; RECORD_BYTES];
        record[4..6].copy_from_slice(&[key, u8::from(has_value)]);
        let attributes = producer.map_or(0, |_| TRANSACTIONAL_BIT);
        let offset = self.append(producer.unwrap_or(-1), attributes, record);
        self.records.insert(offset, WrittenRecord { key, has_value, transaction });
        offset
    }

    /// Appends a marker, and returns its offset.
    pub(super) fn end(&mut self, producer: i64, result: TransactionResult) -> i64 {
        let transaction = self.open_transaction(producer);
        let offset = self.append(producer, TRANSACTIONAL_BIT | CONTROL_BIT, marker_record(result));
        self.transactions[transaction].marker = Some((offset, result));
        offset
    }

    fn open_transaction(&mut self, producer: i64) -> usize {
        let is_open = |it: &Transaction| it.producer == producer && it.marker.is_none();
        self.transactions.iter().position(is_open).unwrap_or_else(|| {
            let first_offset = self.log().log_end_offset().0;
            self.transactions.push(Transaction { producer, first_offset, marker: None });
            self.transactions.len() - 1
        })
    }

    fn append(&mut self, producer: i64, attributes: i16, record: [u8; RECORD_BYTES]) -> i64 {
        let offset = self.log().log_end_offset();
        let header = with_records(offset, 1, Vec::new()).batch_header();
        let header = BatchHeader { producer_id: ProducerId(producer), attributes, ..header };
        self.world.append_as_is(build_entry(header, record.to_vec()));
        offset.0
    }

    /// Gives the log's observer the state that a replica would have now.
    fn publish(&self) {
        let open = self.transactions.iter().filter(|it| it.marker.is_none());
        *lock(&self.partition().first_unstable) = open.map(|it| Offset(it.first_offset)).min();
        let abort = |it: &Transaction| {
            let (marker_offset, _) = it.marker.filter(|(_, result)| *result == Abort)?;
            Some(AbortedTransaction {
                producer_id: ProducerId(it.producer),
                first_offset: Offset(it.first_offset),
                marker_offset: Offset(marker_offset),
                last_stable_offset: Offset::ZERO,
            })
        };
        let mut aborts: Vec<_> = self.transactions.iter().filter_map(abort).collect();
        aborts.sort_by_key(|abort| abort.marker_offset);
        let last_stored = lock(&self.partition().abort_files).last().map(|file| file.last_marker);
        aborts.retain(|abort| Some(abort.marker_offset) > last_stored);
        *lock(&self.partition().aborts) = aborts;
        let replicated_below = Offset(self.replicated_below);
        *lock(&self.partition().replicas) =
            Some(ReplicaProgress { replicated_below, ..ReplicaProgress::NO_OTHER_REPLICAS });
        *lock(&self.partition().takes_snapshots) = self.takes_snapshots;
    }

    /// Closes the active segment, and runs the cleaner `later_ms` from now.
    pub(super) fn compact_after(&mut self, later_ms: i64) {
        self.world.now_ms += later_ms;
        (0..12).for_each(|_| _ = self.write(None, FILLER, true));
        self.publish();
        self.world.compact().unwrap();
    }

    /// Runs enough passes to remove everything that may be removed.
    fn compact_fully(&mut self) {
        (0..5).for_each(|_| self.compact_after(DELETE_RETENTION_MS));
    }

    fn take_snapshot(&mut self) {
        self.log().inner.state().is_snapshot_wanted = true;
        self.spill();
    }

    pub(super) fn spill(&mut self) {
        self.publish();
        self.world.node.as_mut().unwrap().0.spill().unwrap();
    }

    /// Restarts after a power loss, as from a snapshot that lists every file reported as durable.
    fn crash(&mut self) {
        let listed = self.partition().abort_files().unwrap();
        self.world.crash().unwrap();
        *lock(&self.partition().abort_files) = listed;
        self.publish();
    }

    /// Returns the offsets of the records that a `read_committed` consumer gets from `from` on.
    pub(super) fn consume(&mut self, from: i64) -> Result<Vec<i64>, ReadError> {
        let (mut next, end) = (Offset(from), self.partition().stable_offset());
        let mut consumed = Vec::new();
        while next < end {
            let (batches, mut aborts) = self.fetch(next..end)?;
            aborts.extend(self.partition().stable_aborts().recent);
            assert!(!batches.is_empty(), "no progress at {next}");
            for header in batches.iter().map(Entry::batch_header) {
                let offsets = header.base_offset..header.next_offset();
                let aborts_it = |abort: &AbortedTransaction| {
                    abort.producer_id == header.producer_id && abort.overlaps(&offsets)
                };
                if !header.is_control() && header.records_count > 0 && !aborts.iter().any(aborts_it)
                {
                    consumed.push(offsets.start.0);
                }
                next = offsets.end;
            }
        }
        Ok(consumed)
    }

    /// Returns some batches, and their aborts as far as those are in files.
    fn fetch(
        &mut self,
        offsets: std::ops::Range<Offset>,
    ) -> Result<(Vec<Entry>, Vec<AbortedTransaction>), ReadError> {
        let (node, log, partition, _) = self.world.node.as_mut().unwrap();
        let files = partition.abort_files().unwrap();
        let read = match log.read_with_aborts(offsets, 500, true, &files)? {
            ReadOutcome::Entries(batches) => return Ok((batches, Vec::new())),
            ReadOutcome::Cold(read) => read,
        };
        let (sender, receiver) = std::sync::mpsc::sync_channel(1);
        log.send_cold(read, Box::new(move |read| sender.send(read).unwrap()))?;
        node.steppers.reader.step();
        let SendableBatches { chunks, file, aborts, .. } = receiver.try_recv().unwrap()?;
        assert_eq!(file, None, "the read is too small for `sendfile`");
        Ok((chunks.iter().flat_map(batches_in).collect(), aborts))
    }

    /// Returns the offsets of all committed records that were written from `from` on.
    pub(super) fn committed_from(&self, from: i64) -> Vec<i64> {
        let records = self.records.range(from..);
        records.filter(|(_, it)| self.outcome(it) == Some(Commit)).map(|(at, _)| *at).collect()
    }

    /// Returns which of these offsets still have their record or marker.
    fn present<const N: usize>(&mut self, offsets: [i64; N]) -> [bool; N] {
        let batches = self.world.read();
        let headers = || batches.iter().map(Entry::batch_header);
        offsets.map(|offset| headers().any(|it| it.base_offset.0 == offset && it.records_count > 0))
    }

    fn outcome(&self, record: &WrittenRecord) -> Option<TransactionResult> {
        record.transaction.map_or(Some(Commit), |at| Some(self.transactions[at].marker?.1))
    }

    /// Returns the offset of each key's newest committed value among these records.
    fn table(&self, offsets: impl Iterator<Item = i64>) -> BTreeMap<u8, i64> {
        let mut table = BTreeMap::new();
        for (offset, record) in offsets.map(|offset| (offset, self.records[&offset])) {
            match (self.outcome(&record), record.has_value) {
                (Some(Commit), true) => _ = table.insert(record.key, offset),
                (Some(Commit), false) => _ = table.remove(&record.key),
                (Some(Abort) | None, _) => {}
            }
        }
        table
    }

    /// Compares the log with everything that was written to it.
    pub(super) fn check(&mut self, seed: u64) {
        let (mut batches, mut markers) = (BTreeMap::new(), BTreeMap::new());
        for batch in self.world.read() {
            let header = batch.batch_header();
            match header.is_control() {
                true => _ = markers.insert(header.base_offset.0, EndTxnMarker::in_batch(&batch)),
                false => _ = batches.insert(header.base_offset.0, header.records_count),
            }
        }
        let records = || batches.iter().filter(|(_, count)| **count > 0).map(|(offset, _)| *offset);
        assert_eq!(self.table(records()), self.table(self.records.keys().copied()), "seed {seed}");
        let stable = self.partition().stable_offset().0;
        let mut committed = self.committed_from(0);
        committed.retain(|offset| *offset < stable && batches.get(offset) > Some(&0));
        assert_eq!(self.consume(0).unwrap(), committed, "seed {seed}");
        let state = self.log().inner.state().clone();
        for offset in records().take_while(|offset| *offset < state.clean_below.0) {
            assert_eq!(self.outcome(&self.records[&offset]), Some(Commit), "seed {seed}: {offset}");
        }
        for (at, transaction) in self.transactions.iter().enumerate() {
            let context = format!("seed {seed}: {transaction:?}");
            let Some((offset, result)) = transaction.marker else {
                assert!(state.clean_below.0 <= transaction.first_offset, "{context}");
                continue;
            };
            if let Some(marker) = markers.get(&offset) {
                assert_eq!(marker.map(|marker| marker.result), Some(result), "{context}");
                continue;
            }
            let is_its_batch = |offset: &i64| self.records[offset].transaction == Some(at);
            let opens_it = |name: &crate::formats::checkpoint::SnapshotName| {
                (transaction.first_offset + 1..=offset).contains(&name.end_offset.0)
            };
            assert_eq!(result, Commit, "{context}");
            assert!(!batches.keys().any(is_its_batch), "{context} lost its marker");
            assert!(!state.entry.snapshots.iter().any(opens_it), "{context} would stay open");
            assert!(offset < self.replicated_below, "{context}");
            assert!(offset < state.tombstones_removed_below.0, "{context}");
        }
    }
}

/// Returns bytes that are both a marker's record and a record of the test codec.
fn marker_record(result: TransactionResult) -> [u8; RECORD_BYTES] {
    let mut record = [0; RECORD_BYTES];
    record[4..10].copy_from_slice(&[MARKER_KEY, 0, 0, 0, result as u8, 12]);
    record
}

fn history() -> History {
    let mut history = History::new(World { dedupe_bytes: 1 << 20, ..World::new(1) });
    history.write(None, FILLER, true); // a leader epoch's first batch always stays
    history
}

#[test]
fn aborted_records_are_removed_and_supersede_nothing() {
    let mut history = history();
    let [one, two] = [1, 2].map(|key| history.write(None, key, true));
    let (update, deletion) = (history.write(Some(7), 1, true), history.write(Some(7), 2, false));
    let marker = history.end(7, Abort);
    let next = history.write(Some(7), 3, true);
    history.end(7, Commit);
    history.compact_fully();
    let found = history.present([one, two, update, deletion, marker, next]);
    assert_eq!(found, [true, true, false, false, true, true]);
}

#[test]
fn nothing_from_the_first_open_transaction_on_is_compacted() {
    let mut history = history();
    let old = history.write(None, 1, true);
    history.compact_after(0);
    let open = history.write(Some(7), 1, true);
    let [first, second] = [2, 2].map(|key| history.write(None, key, true));
    history.compact_fully();
    assert_eq!(history.present([old, open, first, second]), [true; 4]);
    history.end(7, Commit);
    history.compact_after(0);
    assert_eq!(history.present([old, open, first, second]), [false, true, false, true]);
}

/// The group coordinator relies on this for offsets that are committed in transactions.
#[test]
fn the_later_record_wins_and_not_the_later_marker() {
    let mut history = history();
    let (earlier, later) = (history.write(Some(7), 1, true), history.write(Some(8), 1, true));
    history.end(8, Commit);
    history.end(7, Commit);
    history.compact_fully();
    assert_eq!(history.present([earlier, later]), [false, true]);
}

#[test]
fn a_commit_marker_is_removed_a_delete_retention_after_the_last_batch_of_its_transaction() {
    let mut history = history();
    let record = history.write(Some(7), 1, true);
    let marker = history.end(7, Commit);
    history.compact_fully();
    assert_eq!(history.present([record, marker]), [true, true]);
    // The producer state keeps the batch, without its record.
    lock(&history.partition().producers).insert(ProducerId(7), Offset(record));
    let tombstone = history.write(None, 1, false);
    history.compact_fully();
    assert_eq!(history.present([record, marker, tombstone]), [false, true, false]);
    lock(&history.partition().producers).clear();
    for (later_ms, is_present) in [(0, true), (DELETE_RETENTION_MS - 1, true), (1, false)] {
        history.compact_after(later_ms);
        assert_eq!(history.present([marker]), [is_present]);
    }
}

/// Redpanda's blog described this in June 2026: a replica returns with a transaction's records,
/// and the leader has already removed the marker.
#[test]
fn a_replica_that_was_away_during_compaction_learns_each_outcome() {
    let mut history = history();
    history.write(Some(7), 1, true);
    history.replicated_below = history.write(Some(8), 2, true) + 1;
    let markers = [history.end(7, Commit), history.end(8, Abort)];
    history.write(None, 1, true);
    history.compact_fully();
    assert_eq!(history.present(markers), [true, true]);
    assert_eq!(history.log().tombstones_removed_below(), Offset::ZERO);
    // After the longest wait, the leader knows that the replica must discard its log.
    history.compact_after(CleanerConfig::default().replica_wait_ms);
    history.world.crash().unwrap();
    assert_eq!(history.present(markers), [false, true]);
    assert_eq!(history.log().tombstones_removed_below(), Offset(markers[0] + 1));
}

/// A follower that copies the log during the pass could fetch the batch and miss the marker.
#[test]
fn a_marker_that_expired_on_the_leader_outlasts_the_pass_that_removes_its_batches_here() {
    let mut history = history();
    let record = history.write(Some(7), 1, true);
    let marker = history.log().log_end_offset();
    let mut header = with_records(marker, 1, Vec::new()).batch_header();
    (header.producer_id, header.attributes) = (ProducerId(7), TRANSACTIONAL_BIT | CONTROL_BIT);
    header.set_delete_horizon(0);
    history.world.append_as_is(build_entry(header, marker_record(Commit).to_vec()));
    history.transactions[0].marker = Some((marker.0, Commit));
    history.compact_fully();
    history.write(None, 1, true);
    for expected in [[false, true], [false, false]] {
        history.compact_after(0);
        assert_eq!(history.present([record, marker.0]), expected);
    }
}

/// KAFKA-14055
#[test]
fn a_record_with_the_key_of_a_marker_and_the_marker_do_not_supersede_each_other() {
    let mut history = history();
    let before = history.write(None, MARKER_KEY, true);
    history.write(Some(7), 1, true);
    history.write(Some(8), 2, true);
    let [commit, abort] = [history.end(7, Commit), history.end(8, Abort)];
    history.compact_fully();
    assert_eq!(history.present([before, commit, abort]), [true; 3]);
    history.write(None, MARKER_KEY, true);
    history.compact_fully();
    assert_eq!(history.present([before, commit, abort]), [false, true, true]);
}

/// KAFKA-8351 and KAFKA-13727. The transactions span many segments, and have more keys than the
/// offset map holds.
#[test]
fn a_pass_that_ends_inside_a_transaction_keeps_its_marker() {
    let mut history = History::new(World { dedupe_bytes: 0, ..World::new(1) });
    for key in 0..FILLER {
        history.write(Some(7), key, true);
        history.write(Some(8), key, true);
    }
    let markers = [history.end(7, Commit), history.end(8, Abort)];
    let mut passes_inside = 0;
    while history.log().inner.state().clean_below.0 <= markers[1] {
        history.compact_after(DELETE_RETENTION_MS);
        history.check(1);
        passes_inside += i32::from(history.log().inner.state().clean_below.0 < markers[0]);
    }
    assert!(passes_inside > 0, "the offset map held all keys");
    history.compact_fully();
    assert_eq!(history.present(markers), [true, true]);
}

#[test]
fn a_commit_marker_stays_until_no_snapshot_has_its_transaction_open() {
    let mut history = History { takes_snapshots: true, ..history() };
    history.write(Some(7), 1, true);
    history.take_snapshot();
    let marker = history.end(7, Commit);
    history.write(None, 1, true);
    history.takes_snapshots = false;
    history.compact_fully();
    assert_eq!(history.present([marker]), [true]);
    // The cleaner requests the snapshots that replace the old one.
    history.takes_snapshots = true;
    history.compact_fully();
    assert_eq!(history.present([marker]), [false]);
}

#[test]
#[ignore = "slow: long random histories"]
fn random_transactions_keep_their_outcomes_through_compaction_and_crashes() {
    let mut removed_markers = 0;
    for seed in 0..24 {
        let mut history = History { takes_snapshots: true, ..History::new(World::new(seed)) };
        let mut random = Random::new(seed);
        history.replicated_below = 0;
        for _ in 0..250 {
            let (producer, key) = (random.below(3) as i64, random.below(6) as u8);
            match random.below(100) {
                0..40 => _ = history.write(Some(producer), key, random.percent(75)),
                40..55 => _ = history.write(None, key, random.percent(75)),
                55..75 => _ = history.end(producer, Commit),
                75..85 => _ = history.end(producer, Abort),
                85..88 => history.replicated_below = history.log().log_end_offset().0,
                88..90 => history.take_snapshot(),
                _ => {
                    let mem = history.world.mem.clone();
                    history.world.now_ms += random.below(2 * DELETE_RETENTION_MS as u64) as i64;
                    history.publish();
                    if random.percent(30) {
                        mem.crash_at(mem.calls() + 1 + random.below(400));
                    }
                    if history.world.compact().is_err() || mem.is_off() {
                        history.crash();
                    }
                    mem.crash_at(u64::MAX);
                    history.check(seed);
                    let rebuilt = history.log().inner.state().rebuilt_abort_file.clone();
                    assert!(rebuilt.is_none(), "seed {seed}: a crash damaged {rebuilt:?}");
                    // Lose a file, and let the next check and spill restore it.
                    let mut files = mem.files();
                    files.retain(|path| abort_files::file_at(path).is_some());
                    if !files.is_empty() && random.percent(30) {
                        mem.remove_file(&files[random.below(files.len() as u64) as usize]).unwrap();
                        history.check(seed);
                        history.spill();
                    }
                }
            }
        }
        let left = history.world.read().into_iter().filter(|it| it.batch_header().is_control());
        removed_markers += history.transactions.iter().filter(|it| it.marker.is_some()).count();
        removed_markers -= left.count();
    }
    assert!(removed_markers > 100, "only {removed_markers} markers were removed");
}
