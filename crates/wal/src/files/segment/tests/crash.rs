//! Crash tests for segments: after a power loss at any call, exactly the checkpointed batches
//! remain.

use proptest::prelude::*;

use super::*;

/// An operation on the segments, or a fault to inject.
#[derive(Debug, Clone)]
enum Operation {
    /// Appends this many batches of this many bytes each.
    Append(usize, usize),
    /// Syncs, then advances the recovery point.
    Checkpoint,
    /// Lowers the recovery point to this fraction of the log, then truncates there.
    Truncate(f64),
    /// Advances the log start offset to this fraction of the checkpointed log, then deletes the
    /// segments below it.
    Drop(f64),
    Reset(i64),
    Reopen,
    /// Schedules a power loss after this many file system calls.
    Crash(u64),
    /// Makes the disk full after this many more bytes, or lifts the limit if `None`.
    Full(Option<u64>),
}

fn steps() -> impl Strategy<Value = Vec<Operation>> {
    let step = prop_oneof![
        6 => (1..12_usize, 10..500_usize).prop_map(|(n, size)| Operation::Append(n, size)),
        1 => Just(Operation::Append(1, 300_000)),
        4 => Just(Operation::Checkpoint),
        2 => (0.0..1.0).prop_map(Operation::Truncate),
        1 => (0.0..1.0).prop_map(Operation::Drop),
        1 => (0..50_i64).prop_map(Operation::Reset),
        1 => Just(Operation::Reopen),
        4 => (1..25_u64).prop_map(Operation::Crash),
        2 => (0..6000_u64).prop_map(|bytes| Operation::Full(Some(bytes))),
        2 => Just(Operation::Full(None)),
    ];
    prop::collection::vec(step, 1..40)
}

/// Drives the segments, and models what they should hold and what must survive a crash.
struct SegmentsModel {
    mem_fs: MemFileSystem,
    segments: Option<Segments>,
    expected: Vec<Entry>,
    log_start: i64,
    recovery_point: i64,
    seed: u64,
}

impl SegmentsModel {
    fn new(seed: u64) -> SegmentsModel {
        let mem_fs = MemFileSystem::new();
        mem_fs.create_dir_all(Path::new("topics")).unwrap();
        mem_fs.sync_dir(Path::new("")).unwrap();
        let mut owner = SegmentsModel {
            mem_fs,
            segments: None,
            expected: Vec::new(),
            log_start: 0,
            recovery_point: 0,
            seed,
        };
        owner.open();
        owner
    }

    fn end(&self) -> i64 {
        self.expected.last().map_or(self.log_start, |entry| entry.batch_header().next_offset().0)
    }

    /// Reopens the segments, retrying after each power loss or full disk until it succeeds.
    fn open(&mut self) {
        drop(self.segments.take());
        self.expected.retain(|entry| entry.batch_header().next_offset().0 <= self.recovery_point);
        self.expected.retain(|entry| entry.batch_header().next_offset().0 > self.log_start);
        loop {
            let files = FileCache::new(Arc::new(self.mem_fs.clone()), 4);
            let (to, start) = (Offset(self.recovery_point), Offset(self.log_start));
            match Segments::open(&files, Path::new(DIR), to, start, CONFIG) {
                Ok((segments, report)) => {
                    assert_eq!(report, SegmentsReport::default());
                    self.segments = Some(segments);
                    return;
                }
                Err(SegmentError::DiskFull { .. }) => self.mem_fs.set_capacity(u64::MAX),
                Err(_) => self.power_loss(),
            }
        }
    }

    fn fill(&self, spare: Option<u64>) {
        self.mem_fs.set_capacity(u64::MAX - 1);
        if let Some(spare) = spare {
            let free = self.mem_fs.free_bytes(Path::new("")).unwrap_or(u64::MAX - 1);
            self.mem_fs.set_capacity(u64::MAX - 1 - free + spare);
        }
    }

    fn power_loss(&mut self) {
        assert!(self.mem_fs.is_off(), "an error and no power loss");
        self.mem_fs.crash(self.seed);
        self.seed += 1;
    }

    /// Returns the last batch boundary at or below the given fraction of the range from the log
    /// start to `below`.
    fn batch_boundary(&self, fraction: f64, below: i64) -> i64 {
        let target = self.log_start + ((below - self.log_start) as f64 * fraction) as i64;
        let bases = self.expected.iter().map(|entry| entry.batch_header().base_offset.0);
        bases
            .filter(|base| (self.log_start..=target).contains(base))
            .last()
            .unwrap_or(self.log_start)
    }

    fn step(&mut self, step: &Operation) -> Result<(), SegmentError> {
        let mut segments = self.segments.take().unwrap();
        let done = self.try_step(&mut segments, step);
        self.segments = Some(segments);
        done
    }

    fn try_step(&mut self, segments: &mut Segments, step: &Operation) -> Result<(), SegmentError> {
        match step {
            Operation::Append(count, size) => {
                let mut more = Vec::new();
                for n in 0..*count {
                    let end = self.end() + 2 * n as i64;
                    more.push(batch(end, 2, *size, self.seed as u8 ^ n as u8, end % 7));
                }
                if segments.end_offset().0 > self.end() {
                    // An earlier append wrote these batches before the disk filled up.
                    segments.truncate(Offset(self.end()))?;
                }
                segments.append(&more)?;
                self.expected.extend(more);
            }
            Operation::Checkpoint => {
                if segments.end_offset().0 > self.end() {
                    segments.truncate(Offset(self.end()))?;
                }
                segments.sync()?;
                self.recovery_point = self.end();
            }
            Operation::Truncate(share) => {
                let to = self.batch_boundary(*share, self.end());
                self.recovery_point = self.recovery_point.min(to);
                segments.truncate(Offset(to))?;
                self.expected.retain(|entry| entry.batch_header().base_offset.0 < to);
            }
            Operation::Drop(share) => {
                self.log_start = self.batch_boundary(*share, self.recovery_point);
                segments.drop_below(Offset(self.log_start), std::time::Duration::ZERO)?;
                self.expected.retain(|entry| entry.batch_header().next_offset().0 > self.log_start);
            }
            Operation::Reset(beyond) => {
                let start = self.end() + beyond;
                (self.log_start, self.recovery_point) = (start, start);
                self.expected.clear();
                segments.reset(Offset(start))?;
            }
            Operation::Reopen | Operation::Crash(_) | Operation::Full(_) => {}
        }
        Ok(())
    }

    fn check(&self) {
        let segments = self.segments.as_ref().unwrap();
        let (bytes, damaged) = read_all(segments);
        let expected = bytes_of(&self.expected);
        assert!(bytes.starts_with(&expected) && damaged.is_empty(), "{damaged:?}");
        // A full disk leaves only whole batches of a failed append, and they are truncated before
        // the next append.
        assert_eq!(bytes.len() > expected.len(), segments.end_offset() > Offset(self.end()));
    }

    fn run(&mut self, steps: &[Operation]) {
        for step in steps {
            self.seed += 1;
            match step {
                Operation::Crash(calls) => self.mem_fs.crash_at(self.mem_fs.calls() + calls),
                Operation::Reopen => self.open(),
                Operation::Full(spare) => self.fill(*spare),
                _ => match self.step(step) {
                    Ok(()) | Err(SegmentError::DiskFull { .. }) => {}
                    Err(_) => {
                        self.power_loss();
                        self.open();
                    }
                },
            }
            if !self.mem_fs.is_off() {
                self.check();
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: tidelog_testkit::by_size(40, 400, 400),
        failure_persistence: None,
        ..Default::default()
    })]
    #[test]
    fn what_was_checkpointed_survives_every_crash(steps in steps(), seed in 0..1_000_000_u64) {
        SegmentsModel::new(seed).run(&steps);
    }
}

#[test]
#[ignore = "slow: crashes at every file system call"]
fn a_crash_at_any_call_preserves_what_was_checkpointed() {
    let operations = [
        Operation::Append(9, 150),
        Operation::Checkpoint,
        Operation::Append(30, 100),
        Operation::Append(1, 300_000),
        Operation::Checkpoint,
        Operation::Truncate(0.4),
        Operation::Append(20, 120),
        Operation::Checkpoint,
        Operation::Drop(0.6),
        Operation::Append(3, 30),
        Operation::Checkpoint,
        Operation::Reset(5),
        Operation::Append(20, 120),
        Operation::Checkpoint,
    ];
    let mut whole = SegmentsModel::new(0);
    whole.run(&operations);
    let calls = whole.mem_fs.calls();
    assert!(calls > 60, "{calls} calls");
    for call in 1..=calls {
        for seed in 0..6 {
            let mut owner = SegmentsModel::new(seed * 1000);
            owner.mem_fs.crash_at(call.max(owner.mem_fs.calls() + 1));
            owner.run(&operations);
            owner.open();
            owner.check();
        }
    }
}

/// A killed process leaves an unlink unsynced, the log continues in an existing file, and then the
/// power fails. The unlinked file may reappear, and must not be treated as part of the log.
#[test]
fn a_deleted_segment_that_reappears_after_a_crash_is_ignored() {
    let expected = batches(0, 7, 100);
    for seed in 0..40 {
        let mem_fs = MemFileSystem::new();
        let mut segments = filled(&mem_fs, &expected[..5]);
        segments.append(&batches(12, 1, 90)).unwrap();
        segments.sync().unwrap();
        mem_fs.remove_file(Path::new(&log_path(12))).unwrap();
        mem_fs.kill();
        let (mut segments, _) = open_at(&mem_fs, 0, 10);
        segments.append(&expected[5..]).unwrap();
        segments.sync().unwrap();
        assert_eq!(read_all(&segments), (bytes_of(&expected), vec![]));
        mem_fs.crash(seed);
        let (segments, report) = open_at(&mem_fs, 0, 14);
        assert_eq!(report, SegmentsReport::default());
        assert_eq!(read_all(&segments), (bytes_of(&expected), vec![]), "seed {seed}");
    }
}

/// Index entries of truncated batches must not be applied to their replacements, even if the new
/// batches end at the same offset and position with fewer entries.
#[test]
fn index_entries_of_truncated_batches_are_discarded() {
    let mem_fs = MemFileSystem::new();
    let old = batches(0, 12, 100);
    let mut segments = filled(&mem_fs, &old);
    segments.truncate(Offset(2)).unwrap();
    let mut new = batches(2, 10, 10);
    new.push(batch(22, 2, 1000, 9, 0));
    segments.append(&new).unwrap();
    segments.sync().unwrap();
    new.insert(0, old[0].clone());
    assert_eq!(bytes_of(&new).len(), bytes_of(&old).len());
    let (segments, _) = open_at(&mem_fs, 0, 24);
    assert_eq!(read_all(&segments), (bytes_of(&new), vec![]));
}
