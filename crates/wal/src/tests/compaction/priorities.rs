//! Tests of the order in which the cleaner takes logs, and of its delay.

use super::*;

/// Returns a log of this many segments, in which all records have the same key.
fn dirty_log(node: &mut Node, partition: i32, segments: i64, is_internal: bool) -> Log {
    let observer = Arc::new(Partition::default());
    let settings = LogSettings { segment_bytes: 1, is_internal, ..settings(ALWAYS) };
    let log = node.wal.open_log(id(partition), settings, observer.clone()).unwrap();
    for offset in (0..segments).map(Offset) {
        let mut record = vec![0; RECORD_BYTES];
        record[5] = 1; // no tombstone
        let entry = with_records(offset, 1, record);
        let mut reservation = node.wal.try_reserve(entry.memory_bytes()).unwrap().unwrap();
        log.append(EPOCH, [entry], &mut reservation).unwrap();
        while node.steppers.preallocator.step().unwrap() == Step::Worked {}
        node.write().unwrap();
        node.spill().unwrap();
    }
    *lock(&observer.high_watermark) = log.durable_end_offset();
    log
}

#[test]
fn an_internal_topic_goes_first_and_interrupts_a_long_pass_at_any_step() {
    let is_clean = |log: &Log| log.inner.state().clean_below > Offset::ZERO;
    for earlier_steps in 0..25 {
        let mut node = Node::open(&(Arc::new(MemFileSystem::new()) as _), small_config()).unwrap();
        let mut cleaner = node.wal.cleaner(Arc::new(Codec), CleanerConfig::default());
        let mut step = |node: &mut Node| {
            let step = cleaner.step().unwrap();
            while node.steppers.spill.step().unwrap() == Step::Worked {}
            step
        };
        let large = dirty_log(&mut node, 0, 10, false);
        node.wal.run_compaction(CompactionTime::at(0));
        (0..earlier_steps).for_each(|_| _ = step(&mut node));
        let internal = dirty_log(&mut node, 1, 3, true);
        node.wal.run_compaction(CompactionTime::at(7_200_000));
        while !is_clean(&internal) {
            assert_ne!(step(&mut node), Step::Idle);
        }
        assert!(!is_clean(&large), "after {earlier_steps} steps");
        let hours = node.wal.compaction_backlog().map_or(0, |it| it.delay.as_secs() / 3600);
        assert_eq!(hours, if earlier_steps == 0 { 0 } else { 2 });
        while step(&mut node) != Step::Idle {}
        assert!(is_clean(&large) && node.wal.compaction_backlog().is_none());
        assert_eq!(node.wal.shared().metrics.cleaner_removed_records.get(), 8 + 1);
    }
}
