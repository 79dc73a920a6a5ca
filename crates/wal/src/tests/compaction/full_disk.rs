//! Tests of compaction on a disk that is full or nearly so.

use std::path::Path;

use super::*;
use crate::BacklogCause;

/// The records of one batch.
const RECORDS: usize = 50;

struct Test {
    mem: MemFileSystem,
    node: Node,
    log: Log,
    partition: Arc<Partition>,
    cleaner: Cleaner,
    batches: u8,
}

impl Test {
    /// The files that compaction replaces wait for a day.
    fn new(segment_bytes: u64, min_dirty_ratio: f64) -> Test {
        let mem = MemFileSystem::new();
        let node = Node::open(&(Arc::new(mem.clone()) as _), small_config()).unwrap();
        let settings = LogSettings {
            segment_bytes,
            file_delete_delay: Duration::from_secs(86_400),
            ..settings(CompactionConfig { min_dirty_ratio, ..ALWAYS })
        };
        let partition = Arc::new(Partition::default());
        let log = node.wal.open_log(id(0), settings, Arc::clone(&partition) as _).unwrap();
        let cleaner = node.wal.cleaner(Arc::new(Codec), CleanerConfig::default());
        Test { mem, node, log, partition, cleaner, batches: 0 }
    }

    /// Writes a batch with the keys from `first_key` on, unless the disk is full.
    fn append(&mut self, first_key: u8) -> bool {
        let mut bytes = Vec::new();
        for delta in 0..RECORDS as u8 {
            let mut record = [7; RECORD_BYTES];
            record[..7].copy_from_slice(&[0, 0, 0, delta, first_key + delta, 1, self.batches]);
            bytes.extend(record);
        }
        let entry = with_records(self.log.log_end_offset(), RECORDS as i32, bytes);
        let Ok(reserved) = self.node.wal.try_reserve(entry.memory_bytes()) else { return false };
        self.log.append(EPOCH, [entry], &mut reserved.expect("memory")).unwrap();
        self.batches = self.batches.wrapping_add(1);
        self.step_others();
        self.node.spill().unwrap();
        true
    }

    fn step_others(&mut self) {
        while self.node.steppers.preallocator.step().unwrap() == Step::Worked {}
        self.node.write().unwrap();
        while self.node.steppers.spill.step().unwrap() == Step::Worked {}
        self.node.remove().unwrap();
    }

    fn compact(&mut self) {
        self.node.wal.run_compaction(CompactionTime::at(0));
        let started = Instant::now();
        while self.cleaner.step().unwrap() != Step::Idle {
            self.step_others();
            assert!(started.elapsed() < Duration::from_secs(60), "the run never ends");
        }
        self.step_others();
    }

    fn leave_free(&self, bytes: u64) {
        self.mem.set_capacity(u64::MAX - 1);
        let used = u64::MAX - 1 - self.mem.free_bytes(Path::new("")).unwrap();
        self.mem.set_capacity(used + bytes);
    }

    fn metrics(&self) -> &WalMetrics {
        &self.node.wal.shared().metrics
    }
}

#[test]
fn a_pass_needs_room_only_for_its_output() {
    let mut test = Test::new(100_000, 0.0);
    (0..70).for_each(|_| assert!(test.append(0)));
    test.leave_free(10_000);
    test.compact();
    assert_eq!(test.metrics().cleaner_failures.get(), 0);
    assert!(test.log.size_bytes() < 25_000, "{}", test.log.size_bytes());
}

#[test]
fn a_pass_deletes_the_files_that_it_has_replaced_when_it_needs_their_space() {
    let mut test = Test::new(2000, 0.0);
    // Half of the keys in each of the four segments stay.
    [0, 25, 50, 75, 100].into_iter().for_each(|first_key| assert!(test.append(first_key)));
    test.leave_free(3500);
    test.compact();
    assert_eq!(
        (test.metrics().cleaner_passes.get(), test.metrics().cleaner_failures.get()),
        (1, 0)
    );
}

#[test]
fn a_pass_without_room_leaves_the_rest_of_the_disk_and_backs_off_and_is_reported() {
    let mut test = Test::new(7000, 0.0);
    // One key is repeated, because a segment that stays as it is needs no room.
    [0, 49, 100, 150, 200].into_iter().for_each(|first_key| assert!(test.append(first_key)));
    test.leave_free(9000);
    let failures = [(); 5].map(|()| {
        test.compact();
        assert!(test.mem.free_bytes(Path::new("")).unwrap() > 8000, "no output is left");
        test.metrics().cleaner_failures.get()
    });
    assert_eq!((failures, test.metrics().cleaner_written_bytes.get()), ([1, 2, 2, 3, 3], 0));
    let backlog = test.node.wal.compaction_backlog().expect("the log is due");
    assert_eq!((backlog.id, backlog.cause), (id(0), BacklogCause::NoRoom));
    test.mem.set_capacity(u64::MAX);
    (0..3).for_each(|_| test.compact());
    assert_eq!(
        (test.metrics().cleaner_passes.get(), test.node.wal.compaction_backlog()),
        (1, None)
    );
}

#[test]
fn records_behind_an_open_transaction_are_not_offered_as_compactable() {
    let mut test = Test::new(2000, 0.0);
    (0..4).for_each(|_| assert!(test.append(0)));
    let compactable = || test.log.reclaimable(0).expect("measured").uncompacted_bytes;
    assert_eq!(compactable(), test.log.size_bytes());
    *lock(&test.partition.first_unstable) = Some(Offset(RECORDS as i64));
    assert_eq!(compactable(), test.log.size_bytes() / 4);
}

#[test]
fn a_segment_with_uncommitted_records_is_not_offered_for_a_trim() {
    let mut test = Test::new(2000, 0.0);
    (0..4).for_each(|_| assert!(test.append(0)));
    let uncommitted = || test.log.reclaimable(0).expect("measured").uncommitted_bytes;
    assert_eq!(uncommitted(), 0);
    *lock(&test.partition.high_watermark) = test.log.log_end_offset().plus(-1);
    assert_eq!(uncommitted(), test.log.size_bytes() / 4);
}

/// Neither the dirty ratio nor a roll would start a pass here.
#[test]
fn compaction_empties_a_disk_that_its_log_has_filled() {
    for (segment_bytes, spare) in [(5000, 0), (5000, 700), (5000, 1400), (1 << 30, 0)] {
        let mut test = Test::new(segment_bytes, 1.0);
        (0..20).for_each(|_| assert!(test.append(0)));
        test.leave_free(300_000 + spare);
        while test.append(0) {}
        let (full_bytes, end) = (test.log.size_bytes(), test.log.durable_end_offset());
        test.compact();
        test.compact();
        assert_eq!(test.node.wal.append_error(), None, "{segment_bytes} {spare}");
        assert!(
            test.log.size_bytes() < full_bytes / 4,
            "{} of {full_bytes}",
            test.log.size_bytes()
        );
        let newest = read_all(&mut test.node, &test.log, end.plus(-(RECORDS as i64)));
        assert_eq!(newest[BATCH_HEADER_LEN + 6], test.batches.wrapping_sub(1));
        assert!(test.append(0));
    }
}
