//! Tests of a follower's use of its log: appends with the leader's offsets and compaction holes,
//! durable truncations, and reopening.

use std::sync::Arc;

use tidelog_base::lock;
use tidelog_journal::env::{
    FileSystem,
    fault_injection::{Call, Fault, FaultFileSystem},
    mem::MemFileSystem,
};
use tidelog_types::{Entry, LeaderEpoch, Offset};

use super::{model::Random, support::*};
use crate::{Log, ReadError, ReadOutcome, StorageError, WalConfig, threads::Step};

/// Builds a leader's log: batches in order, with compaction holes between some of them.
fn leader_batches(random: &mut Random, batches: usize) -> Vec<Entry> {
    let mut end = Offset(0);
    let batches = (0..batches as u64).map(|tag| {
        let hole = if random.percent(30) { 1 + random.below(40) as i64 } else { 0 };
        let records = 1 + random.below(5) as i32;
        let entry = batch(end.plus(hole), records, 50 + random.below(900) as usize, tag);
        end = entry.batch_header().next_offset();
        entry
    });
    batches.collect()
}

fn replicate(node: &Node, log: &Log, entries: &[Entry]) -> Result<(), StorageError> {
    let bytes = entries.iter().map(|entry| entry.len() as u64).sum();
    let mut reservation = node.wal.try_reserve(bytes).expect("not refused").expect("room");
    log.append_as_follower(entries.to_vec(), &mut reservation)
}

fn bytes_of(entries: &[Entry]) -> Vec<u8> {
    entries.iter().flat_map(|entry| [&entry.header[..], &entry.records].concat()).collect()
}

/// Steps the threads until all queued frames are durable, spilling if the WAL is full.
fn make_durable(node: &mut Node) {
    loop {
        while node.steppers.writer.step().unwrap() != Step::Idle
            || node.steppers.preallocator.step().unwrap() != Step::Idle
        {}
        if is_all_durable(node) {
            return;
        }
        node.spill().unwrap();
    }
}

fn is_all_durable(node: &Node) -> bool {
    let shared = node.wal.shared();
    shared.queue.durable_sequence() + 1 == shared.queue.lock().next_sequence
}

#[test]
fn a_follower_keeps_the_leaders_batches_through_crashes_and_truncations() {
    for seed in 0..tidelog_testkit::by_size(30, 300, 300) {
        let mut random = Random::new(seed);
        let sent = leader_batches(&mut random, 30);
        let mem = MemFileSystem::new();
        let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
        let early_bytes_min = if seed % 2 == 0 { 150 } else { u64::MAX };
        let config = WalConfig { reused_bytes_min: 1, early_bytes_min, ..small_config() };
        let mut node = Node::open(&fs, config.clone()).unwrap();
        let (mut log, _) = node.log(0);
        let mut appended = 0;
        while appended < sent.len() {
            match random.below(11) {
                0..5 => {
                    let count = (1 + random.below(4) as usize).min(sent.len() - appended);
                    replicate(&node, &log, &sent[appended..appended + count]).unwrap();
                    appended += count;
                    // Read up to a random bound, as followers read to the log end and consumers to
                    // the high watermark.
                    let readable = 1 + random.below(appended as u64) as usize;
                    let upper = sent[readable - 1].batch_header().next_offset();
                    let found = read_up_to(&mut node, &log, Offset(0), upper);
                    assert!(found == bytes_of(&sent[..readable]), "seed {seed}");
                    make_durable(&mut node);
                }
                5..7 => node.spill().unwrap(),
                7 if appended > 0 => {
                    // Truncate, as a follower does when its log diverges from the leader's.
                    appended = random.below(appended as u64) as usize;
                    let to = sent[appended].batch_header().base_offset;
                    let before =
                        appended.checked_sub(1).map(|last| sent[last].batch_header().next_offset());
                    let expected = before.unwrap_or(Offset(0));
                    assert_eq!(log.truncate(EPOCH, to).unwrap(), expected, "seed {seed}");
                    make_durable(&mut node);
                }
                7..9 => {
                    drop((node, log));
                    mem.crash(seed);
                    node = Node::open(&fs, config.clone()).unwrap();
                    for found in &node.recovered.partitions {
                        let is_whole = !found.suspect && found.damaged.is_empty();
                        assert!(is_whole, "seed {seed}: a hole is no damage: {found:?}");
                    }
                    (log, _) = node.log(0);
                }
                9 => {
                    drop(log);
                    (log, _) = node.log(0);
                    let end =
                        appended.checked_sub(1).map(|last| sent[last].batch_header().next_offset());
                    let found = log.describe().unwrap().log_end_offset;
                    assert_eq!(found, end.unwrap_or(Offset(0)), "seed {seed}: it was given up");
                }
                _ => {
                    let found = read_all(&mut node, &log, log.log_start_offset());
                    assert_eq!(found, bytes_of(&sent[..appended]), "seed {seed}");
                }
            }
        }
        let end = sent[appended - 1].batch_header().next_offset();
        assert_eq!((log.log_end_offset(), log.durable_end_offset()), (end, end), "seed {seed}");
        assert_eq!(read_all(&mut node, &log, Offset(0)), bytes_of(&sent), "seed {seed}");
    }
}

/// Replicates two batches with a hole at offsets 2..4, spills them, and reads the segments starting
/// in the hole.
fn read_copied_hole(node: &mut Node, log: &Log) -> Result<Vec<u8>, ReadError> {
    replicate(node, log, &[0, 4].map(|base| batch(Offset(base), 2, 100, 1))).unwrap();
    make_durable(node);
    node.spill().unwrap();
    node.spill().unwrap(); // retries a pass that failed
    let reader = node.wal.shared().logs.lock()[&id(0)].reader().unwrap();
    Ok(reader.read(Offset(2), Offset(6), 1 << 20, true)?.concat())
}

/// Its end offset may be too low, so an append could take the offsets of lost records.
#[test]
fn a_suspect_log_rejects_everything_but_a_reset() {
    let fs: Arc<dyn FileSystem> = Arc::new(MemFileSystem::new());
    let mut node = Node::open(&fs, small_config()).unwrap();
    let (log, _) = node.log(0);
    node.append(&log, 4, 100, 1);
    make_durable(&mut node);
    node.wal.shared().logs.lock()[&id(0)].state().is_suspect = true;
    let next = [batch(Offset(4), 2, 100, 2)];
    assert_eq!(replicate(&node, &log, &next), Err(StorageError::Suspect));
    assert_eq!(log.truncate(EPOCH, Offset(0)), Err(StorageError::Suspect));
    assert!(matches!(log.read(Offset(0), Offset(4), 1 << 20, true), Err(ReadError::Suspect)));
    log.reset(EPOCH, Offset(4)).unwrap();
    replicate(&node, &log, &next).unwrap();
    make_durable(&mut node);
    assert_eq!((log.damage(), read_all(&mut node, &log, Offset(4))), (None, bytes_of(&next)));
}

#[test]
fn a_hole_is_not_damage_after_a_reset_of_a_damaged_log() {
    let fs: Arc<dyn FileSystem> = Arc::new(MemFileSystem::new());
    let mut node = Node::open(&fs, small_config()).unwrap();
    let (log, _) = node.log(0);
    node.append(&log, 4, 100, 1);
    node.wal.shared().logs.lock()[&id(0)].state().mark_damaged(Offset(0)..Offset(4));
    make_durable(&mut node);
    node.spill().unwrap();
    log.reset(EPOCH, Offset(0)).unwrap();
    assert_eq!(
        read_copied_hole(&mut node, &log).unwrap(),
        bytes_of(&[batch(Offset(4), 2, 100, 1)])
    );
}

#[test]
fn a_hole_is_no_damage_after_a_spill_pass_was_retried() {
    let faults = FaultFileSystem::new(Arc::new(MemFileSystem::new()));
    let fs: Arc<dyn FileSystem> = Arc::new(faults.clone());
    let mut node = Node::open(&fs, small_config()).unwrap();
    let (log, _) = node.log(0);
    faults.inject(Fault::emfile(Call::SyncDir).on_path("topics").times(1));
    assert_eq!(
        read_copied_hole(&mut node, &log).unwrap(),
        bytes_of(&[batch(Offset(4), 2, 100, 1)])
    );
    assert!(faults.faults_triggered() > 0);
}

#[test]
fn an_out_of_order_append_is_rejected_entirely() {
    let fs: Arc<dyn FileSystem> = Arc::new(MemFileSystem::new());
    let node = Node::open(&fs, small_config()).unwrap();
    let (log, _) = node.log(0);
    let [first, second] = [10, 20].map(|base| batch(Offset(base), 5, 100, 1));
    replicate(&node, &log, std::slice::from_ref(&first)).unwrap();
    for refused in [vec![first.clone()], vec![second.clone(), second.clone()]] {
        let outcome = replicate(&node, &log, &refused);
        assert!(matches!(outcome, Err(StorageError::OutOfOrder { .. })), "{outcome:?}");
        assert_eq!(log.log_end_offset(), Offset(15), "nothing was appended");
    }
    replicate(&node, &log, &[second]).unwrap();
    assert_eq!(log.log_end_offset(), Offset(25));
}

#[test]
fn followers_read_up_to_the_log_end_before_it_is_synced() {
    let fs: Arc<dyn FileSystem> = Arc::new(MemFileSystem::new());
    let node = Node::open(&fs, small_config()).unwrap();
    let (log, _) = node.log(0);
    let sent = leader_batches(&mut Random::new(7), 3);
    replicate(&node, &log, &sent).unwrap();
    assert_eq!(log.durable_end_offset(), Offset(0));
    let ReadOutcome::Entries(read) =
        log.read(Offset(0), log.log_end_offset(), 1 << 20, true).unwrap()
    else {
        panic!("it is in memory")
    };
    assert_eq!(bytes_of(&read), bytes_of(&sent));
}

#[test]
fn a_truncation_and_a_reset_are_durable_after_the_next_write() {
    let mem = MemFileSystem::new();
    let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
    let mut node = Node::open(&fs, small_config()).unwrap();
    let (log, _) = node.log(0);
    let sent = leader_batches(&mut Random::new(3), 6);
    replicate(&node, &log, &sent).unwrap();
    make_durable(&mut node);
    let truncations: [&dyn Fn(); 2] =
        [&|| assert!(log.truncate(EPOCH, sent[2].batch_header().base_offset).is_ok()), &|| {
            log.reset(EPOCH, Offset(1000)).unwrap()
        }];
    for (truncate, expected) in
        truncations.iter().zip([sent[1].batch_header().next_offset(), Offset(1000)])
    {
        truncate();
        assert!(!is_all_durable(&node), "it is in the queue");
        node.write().unwrap();
        assert!(is_all_durable(&node));
        assert_eq!(log.durable_end_offset(), log.log_end_offset());
        assert!(log.log_end_offset() >= expected);
        let after = mem.fork();
        after.crash(1);
        let fs: Arc<dyn FileSystem> = Arc::new(after);
        let restarted = Node::open(&fs, small_config()).unwrap();
        assert_eq!(restarted.log(0).0.log_end_offset(), log.log_end_offset());
    }
}

#[test]
fn a_reopened_log_describes_its_current_state() {
    let fs: Arc<dyn FileSystem> = Arc::new(MemFileSystem::new());
    let mut node = Node::open(&fs, small_config()).unwrap();
    let (log, observer) = node.log(0);
    let sent = leader_batches(&mut Random::new(5), 8);
    replicate(&node, &log, &sent[..4]).unwrap();
    make_durable(&mut node);
    node.spill().unwrap();
    replicate(&node, &log, &sent[4..]).unwrap();
    make_durable(&mut node);
    let producers = crate::Snapshot {
        end_offset: log.log_end_offset(),
        bytes: bytes::Bytes::from_static(b"producers"),
    };
    *lock(&observer.snapshot) = Some(producers.clone());
    node.spill().unwrap();
    replicate(&node, &log, &[batch(log.log_end_offset(), 3, 100, 9)]).unwrap();
    make_durable(&mut node);
    let end = log.log_end_offset();
    drop((log, observer));
    let (again, _) = node.log(0);
    let found = again.describe().unwrap();
    assert_eq!((found.log_start_offset, found.log_end_offset), (Offset(0), end));
    assert_eq!((found.suspect, found.damaged, found.snapshot), (false, vec![], Some(producers)));
    assert_eq!(again.log_end_offset(), end);
    assert_eq!(batch(end, 1, 9, 1).batch_header().leader_epoch, LeaderEpoch(1));
}

#[test]
fn a_replica_that_was_removed_comes_back_empty() {
    let mem = MemFileSystem::new();
    let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
    let mut node = Node::open(&fs, small_config()).unwrap();
    let (log, _) = node.log(0);
    replicate(&node, &log, &leader_batches(&mut Random::new(5), 8)).unwrap();
    make_durable(&mut node);
    node.spill().unwrap();
    drop(log);
    node.wal.remove_log(id(0)).unwrap();
    while node.wal.shared().logs.lock().contains_key(&id(0)) {
        make_durable(&mut node);
        node.spill().unwrap();
        node.remove().unwrap();
    }
    let (log, _) = node.log(0);
    assert_eq!((log.log_start_offset(), log.log_end_offset()), (Offset(0), Offset(0)));
    let sent = [batch(Offset(500), 4, 100, 2)];
    log.reset(EPOCH, Offset(500)).unwrap();
    replicate(&node, &log, &sent).unwrap();
    make_durable(&mut node);
    drop((node, log));
    mem.crash(4);
    let mut node = Node::open(&fs, small_config()).unwrap();
    let (log, _) = node.log(0);
    assert_eq!(read_all(&mut node, &log, Offset(500)), bytes_of(&sent));
}
