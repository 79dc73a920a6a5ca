//! Tests of retention and partition removal: what is deleted, when, and in which order.

use std::{
    collections::BTreeSet,
    path::PathBuf,
    sync::{Arc, Mutex},
    time::Duration,
};

use tidelog_base::lock;
use tidelog_journal::{
    checksum::crc32c,
    env::{
        FileSystem,
        fault_injection::{Call, Fault, FaultFileSystem},
        mem::MemFileSystem,
    },
};
use tidelog_types::{BatchHeader, Offset};

use super::support::*;
use crate::{BlockedRetention, LateRecords, Log, LogSettings, WalConfig, threads::Step};

struct Test {
    mem: MemFileSystem,
    faults: FaultFileSystem,
    fs: Arc<dyn FileSystem>,
    node: Node,
    log: Log,
    observer: Arc<TestObserver>,
}

impl Test {
    fn new() -> Test {
        let mem = MemFileSystem::new();
        let faults = FaultFileSystem::new(Arc::new(mem.clone()));
        let fs: Arc<dyn FileSystem> = Arc::new(faults.clone());
        let node = Node::open(&fs, small_config()).unwrap();
        let (log, observer) = node.log(0);
        Test { mem, faults, fs, node, log, observer }
    }

    /// Appends and syncs one batch of ten records and about a kilobyte, with the given timestamp.
    fn append(&mut self, timestamp_ms: u8) {
        let entry = with_records(self.log.log_end_offset(), 10, vec![timestamp_ms; 900]);
        let reserved = self.node.wal.try_reserve(entry.len() as u64).unwrap();
        self.log.append(EPOCH, vec![entry], &mut reserved.expect("room")).unwrap();
        while self.log.durable_end_offset() < self.log.log_end_offset() {
            self.node.steppers.preallocator.step().unwrap();
            self.node.write().unwrap();
        }
        *lock(&self.observer.high_watermark) = self.log.log_end_offset();
    }

    /// Creates three segments of two batches each, with timestamps from 10 to 60.
    fn three_segments() -> Test {
        let mut test = Test::new();
        (1..=6).for_each(|n| test.append(10 * n));
        test.node.spill().unwrap();
        assert_eq!(test.segments(), ["0.log", "20.log", "40.log"]);
        test
    }

    fn set_retention(&self, retention_ms: i64, retention_bytes: i64, file_delete_delay: Duration) {
        let settings = LogSettings {
            segment_bytes: 2048,
            retention_ms,
            retention_bytes,
            file_delete_delay,
            ..LogSettings::default()
        };
        self.node.wal.update_settings(id(0), settings);
    }

    fn retain(&mut self, now_ms: i64) -> Offset {
        self.node.retain(now_ms).unwrap();
        self.log.log_start_offset()
    }

    /// Returns the names of all partitions' log files, without leading zeros.
    fn segments(&self) -> Vec<String> {
        let files = self.mem.files().into_iter();
        let below_topics = |path: &PathBuf| path.components().any(|c| c.as_os_str() == "topics");
        let names = files.filter(below_topics).filter_map(|path| {
            let name = path.file_name()?.to_str()?;
            let short = name.trim_start_matches('0');
            let short = if short.starts_with('.') { format!("0{short}") } else { short.to_owned() };
            (name.contains(".log")).then_some(short)
        });
        names.collect()
    }

    fn after_power_loss(self, seed: u64) -> Test {
        let Test { mem, faults, fs, node, log, observer } = self;
        drop((node, log, observer));
        mem.crash(seed);
        let node = Node::open(&fs, small_config()).unwrap();
        assert_eq!(node.recovered.partitions.len(), 1);
        let (log, observer) = node.log(0);
        Test { mem, faults, fs, node, log, observer }
    }
}

#[test]
fn replayed_batches_are_spilled_only_when_their_segment_size_is_known() {
    let mut test = Test::new();
    (1..=6).for_each(|n| test.append(10 * n));
    test.mem.crash(0);
    test.node = Node::open(&test.fs, small_config()).unwrap();
    let run_idle = |test: &mut Test| {
        (0..100).for_each(|_| _ = test.node.steppers.spill.step().unwrap());
    };
    run_idle(&mut test);
    (test.log, test.observer) = test.node.log(0);
    run_idle(&mut test);
    assert_eq!(test.segments(), ["0.log", "20.log", "40.log"]);
}

#[test]
fn only_in_an_uploaded_log_a_segment_with_a_future_timestamp_has_the_age_of_its_file() {
    for (is_uploaded, expected) in [(false, 0), (true, 40)] {
        let mut test = Test::new();
        [250, 20, 30, 40, 150].into_iter().for_each(|timestamp_ms| test.append(timestamp_ms));
        test.node.spill().unwrap();
        let is_first = |path: &PathBuf| path.ends_with(format!("{:020}.log", 0));
        test.mem
            .set_modified_ms(&test.mem.files().into_iter().find(is_first).unwrap(), 20)
            .unwrap();
        let settings = LogSettings { retention_ms: 100, is_uploaded, ..LogSettings::default() };
        test.node.wal.update_settings(id(0), settings);
        assert_eq!([120, 141].map(|now_ms| test.retain(now_ms).0), [0, expected]);
    }
}

#[test]
fn expired_segments_are_deleted_durably() {
    let mut test = Test::three_segments();
    test.set_retention(100, -1, Duration::ZERO);
    assert_eq!(test.retain(120), Offset(0), "the newest of the first segment is of 20");
    assert_eq!(test.retain(121), Offset(20));
    test.node.remove().unwrap();
    assert_eq!(test.segments(), ["20.log", "40.log"]);
    assert_eq!(test.log.size_bytes(), 4 * (61 + 900));
    let mut test = test.after_power_loss(3);
    assert_eq!(test.log.log_start_offset(), Offset(20));
    let expected = test.log.log_end_offset();
    let bytes = read_all(&mut test.node, &test.log, Offset(20));
    assert_eq!(last_batch_end(&bytes), expected);
}

#[test]
fn the_active_segment_is_deleted_once_all_its_records_expire() {
    let mut test = Test::three_segments();
    test.set_retention(100, -1, Duration::ZERO);
    assert_eq!(test.retain(161), Offset(60));
    test.node.remove().unwrap();
    assert_eq!(test.segments(), [""; 0]);
    test.append(200);
    test.node.spill().unwrap();
    assert_eq!(test.segments(), ["60.log"]);
    let test = test.after_power_loss(4);
    let (start, end) = (test.log.log_start_offset(), test.log.log_end_offset());
    assert_eq!((start, end), (Offset(60), Offset(70)));
}

#[test]
fn unspilled_records_expire_too_and_keep_their_segment_alive() {
    let mut test = Test::new();
    test.append(10);
    test.set_retention(100, -1, Duration::ZERO);
    test.append(30);
    assert_eq!(test.retain(111), Offset(0));
    assert_eq!(test.retain(131), Offset(20));
    let mut test = test.after_power_loss(5);
    assert_eq!(test.log.log_start_offset(), Offset(20));
    assert_eq!(test.log.log_end_offset(), Offset(20));
    test.append(40);
    test.node.spill().unwrap();
    test.append(90);
    test.set_retention(100, -1, Duration::ZERO);
    assert_eq!(test.retain(141), Offset(20), "the last segment goes on in memory");
    assert_eq!(test.retain(191), Offset(40));
}

#[test]
fn unspilled_records_expire_at_their_future_segment_boundaries() {
    for (segment_bytes, segment_ms) in [(2048, i64::MAX), (1 << 20, 15)] {
        let mut test = Test::new();
        let settings =
            LogSettings { segment_bytes, segment_ms, retention_ms: 100, ..LogSettings::default() };
        test.node.wal.update_settings(id(0), settings);
        test.append(10);
        test.node.spill().unwrap();
        (2..=6).for_each(|n| test.append(10 * n));
        assert_eq!(test.retain(120), Offset(0), "the newest of the first two is of 20");
        assert_eq!(test.segments(), ["0.log"], "nothing is moved while all stays");
        assert_eq!(test.retain(121), Offset(20));
        test.node.remove().unwrap();
        assert_eq!(test.segments(), ["20.log", "40.log"]);
        let test = test.after_power_loss(11);
        assert_eq!(test.log.log_start_offset(), Offset(20));
    }
}

#[test]
fn one_retention_scan_spills_exactly_the_logs_with_expired_records() {
    let (tail_bytes_max, queue_bytes_max, file_bytes) = (1 << 20, 1 << 20, 1 << 20);
    let config = WalConfig {
        tail_bytes_max,
        queue_bytes_max,
        file_bytes,
        first_file_bytes: file_bytes,
        wal_bytes_max: 16 * file_bytes,
        ..small_config()
    };
    let fs: Arc<dyn FileSystem> = Arc::new(MemFileSystem::new());
    let mut node = Node::open(&fs, config).unwrap();
    let retention = LogSettings { retention_ms: 100, ..LogSettings::default() };
    let mut logs = Vec::new();
    for partition in 0..150 {
        let (log, observer) = node.log(partition);
        node.wal.update_settings(id(partition), retention);
        *lock(&observer.high_watermark) = Offset(1);
        let timestamp_ms = if partition % 2 == 0 { 10 } else { 20 };
        let entry = with_records(Offset(0), 1, vec![timestamp_ms; 9]);
        let reserved = node.wal.try_reserve(entry.memory_bytes()).unwrap();
        log.append(EPOCH, vec![entry], &mut reserved.expect("room")).unwrap();
        logs.push((log, timestamp_ms));
    }
    node.write().unwrap();
    let checkpoints = node.wal.shared().metrics.checkpoints.clone();
    let before = checkpoints.get();
    node.retain(111).unwrap();
    assert_eq!(checkpoints.get() - before, 2, "75 logs, of which a pass drops segments of 64");
    for (log, timestamp_ms) in logs {
        let unspilled = node.wal.shared().logs.lock()[&log.id()].state().tail.unspilled_bytes();
        let expected = if timestamp_ms == 10 { (Offset(1), 0) } else { (Offset(0), 61 + 9) };
        assert_eq!((log.log_start_offset(), unspilled), expected, "{}", log.id());
    }
}

#[test]
fn deleting_records_or_a_partition_spills_no_other_log() {
    let fs: Arc<dyn FileSystem> = Arc::new(MemFileSystem::new());
    let mut node = Node::open(&fs, small_config()).unwrap();
    let logs = [0, 1, 2].map(|partition| node.log(partition).0);
    logs.iter().for_each(|log| drop(node.append(log, 1, 100, 7)));
    node.write().unwrap();
    let is_done = Arc::new(Mutex::new(false));
    let done = Arc::clone(&is_done);
    logs[0].advance_log_start(Offset(1), Box::new(move || *lock(&done) = true));
    node.wal.remove_log(id(1)).unwrap();
    while node.steppers.spill.step().unwrap() == Step::Worked {}
    node.remove().unwrap();
    while node.steppers.spill.step().unwrap() == Step::Worked {}
    assert!(*lock(&is_done) && !node.wal.shared().logs.lock().contains_key(&id(1)));
    let log = Arc::clone(&node.wal.shared().logs.lock()[&id(2)]);
    assert!(log.state().tail.unspilled_bytes() > 0, "nobody asked for it");
}

#[test]
fn delete_records_does_not_wait_for_a_long_retention_scan() {
    let fs: Arc<dyn FileSystem> = Arc::new(MemFileSystem::new());
    let mut node = Node::open(&fs, small_config()).unwrap();
    let logs: Vec<_> = (0..500).map(|partition| node.log(partition).0).collect();
    node.append(&logs[0], 1, 100, 7);
    node.write().unwrap();
    node.wal.run_retention(111);
    assert_eq!(node.steppers.spill.step().unwrap(), Step::Worked, "64 logs of 500");
    let is_done = Arc::new(Mutex::new(false));
    let done = Arc::clone(&is_done);
    logs[0].advance_log_start(Offset(1), Box::new(move || *lock(&done) = true));
    for _ in 0..6 {
        assert_eq!(node.steppers.spill.step().unwrap(), Step::Worked);
    }
    assert!(*lock(&is_done), "the sixth effect of the next pass tells him");
}

#[test]
fn a_partition_deleted_with_a_batch_in_flight_is_still_removed() {
    let fs: Arc<dyn FileSystem> = Arc::new(MemFileSystem::new());
    let mut node = Node::open(&fs, small_config()).unwrap();
    let (log, _) = node.log(0);
    node.append(&log, 1, 100, 7);
    node.wal.remove_log(id(0)).unwrap();
    while node.steppers.spill.step().unwrap() == Step::Worked {}
    assert!(node.wal.shared().logs.lock().contains_key(&id(0)), "the batch is not durable yet");
    node.write().unwrap();
    for _ in 0..2 {
        while node.steppers.spill.step().unwrap() == Step::Worked {}
        node.remove().unwrap();
    }
    assert!(!node.wal.shared().logs.lock().contains_key(&id(0)), "nobody has to ask again");
}

#[test]
fn the_oldest_segments_are_deleted_while_the_rest_has_retention_bytes() {
    let mut test = Test::three_segments();
    test.append(70);
    let segment_bytes = 2 * (61 + 900);
    test.set_retention(-1, 2 * segment_bytes + 961, Duration::ZERO);
    assert_eq!(test.retain(1000), Offset(20), "what is in memory only counts");
    test.set_retention(-1, 961, Duration::ZERO);
    assert_eq!(test.retain(1000), Offset(60));
}

#[test]
fn nothing_above_the_high_watermark_is_deleted() {
    let mut test = Test::three_segments();
    test.set_retention(0, 0, Duration::ZERO);
    *lock(&test.observer.high_watermark) = Offset(39);
    assert_eq!(test.retain(1000), Offset(20));
}

#[test]
fn a_log_with_unlimited_retention_is_left_alone() {
    let mut test = Test::three_segments();
    test.set_retention(-1, -1, Duration::ZERO);
    assert_eq!(test.retain(i64::MAX), Offset(0));
}

#[test]
fn the_log_start_offset_is_durable_before_any_file_is_deleted() {
    let mut test = Test::three_segments();
    test.set_retention(100, -1, Duration::ZERO);
    test.node.wal.run_retention(141);
    let mut crashes = 0;
    while test.node.steppers.spill.step().unwrap() == crate::threads::Step::Worked {
        for seed in 0..8 {
            let fork = test.mem.fork();
            fork.crash(seed);
            let fs: Arc<dyn FileSystem> = Arc::new(fork);
            let node = Node::open(&fs, small_config()).unwrap();
            let found = &node.recovered.partitions[0];
            assert!([Offset(0), Offset(40)].contains(&found.log_start_offset), "{found:?}");
            assert_eq!(found.damaged, []);
            crashes += 1;
        }
    }
    assert!(crashes >= 4 * 8);
    assert_eq!(test.log.log_start_offset(), Offset(40));
}

#[test]
fn deleted_files_stay_for_the_delay_and_are_found_after_a_restart() {
    let mut test = Test::three_segments();
    test.set_retention(100, -1, Duration::from_secs(3600));
    assert_eq!(test.retain(121), Offset(20));
    test.node.remove().unwrap();
    assert_eq!(test.segments(), ["0.log.deleted", "20.log", "40.log"]);
    assert_eq!(test.log.size_bytes(), 4 * (61 + 900), "it counts no more");
    let mut test = test.after_power_loss(6);
    test.node.remove().unwrap();
    assert_eq!(test.segments(), ["20.log", "40.log"]);
}

#[test]
fn retention_frees_space_even_on_a_full_disk() {
    let mut test = Test::three_segments();
    test.set_retention(100, -1, Duration::from_secs(3600));
    test.append(200);
    let sizes = test.mem.files().into_iter().map(|path| test.mem.contents(path).unwrap().len());
    test.mem.set_capacity(sizes.sum::<usize>() as u64 + 500);
    test.node.wal.shared().spill.request_spill_of_all();
    while !test.node.wal.shared().disk_space.is_full() {
        test.node.steppers.spill.step().unwrap();
    }
    assert!(test.node.wal.try_reserve(1).is_err(), "appends are refused");
    test.node.wal.run_retention(141);
    for _ in 0..21 {
        test.node.steppers.spill.step().unwrap();
        test.node.steppers.remover.step().unwrap();
    }
    assert_eq!(test.log.log_start_offset(), Offset(40));
    assert_eq!(test.segments(), ["40.log", "60.log"], "nothing waits while space is short");
    assert!(test.node.wal.try_reserve(1).is_ok(), "appends are taken again");
}

#[test]
fn a_partial_spill_on_a_full_disk_does_not_block_freeing_space() {
    let mut test = Test::three_segments();
    test.set_retention(100, -1, Duration::from_secs(3600));
    (0..3).for_each(|_| test.append(200));
    // Leave space for the first of two new segments and its index, but then not even for a
    // checkpoint.
    let sizes = test.mem.files().into_iter().map(|path| test.mem.contents(path).unwrap().len());
    test.mem.set_capacity((sizes.sum::<usize>() + 2 * (61 + 900) + 64 + 100) as u64);
    test.node.wal.shared().spill.request_spill_of_all();
    while !test.node.wal.shared().disk_space.is_full() {
        test.node.steppers.spill.step().unwrap();
    }
    assert_eq!(test.segments(), ["0.log", "20.log", "40.log"], "a full disk keeps nothing of it");
    test.node.wal.run_retention(141);
    for _ in 0..21 {
        test.node.steppers.spill.step().unwrap();
        test.node.steppers.remover.step().unwrap();
    }
    assert_eq!(test.log.log_start_offset(), Offset(40));
    assert_eq!(test.segments(), ["40.log", "60.log", "80.log"]);
    assert!(test.node.wal.try_reserve(1).is_ok(), "appends are taken again");
    let test = test.after_power_loss(7);
    let (start, end) = (test.log.log_start_offset(), test.log.log_end_offset());
    assert_eq!((start, end), (Offset(40), Offset(90)));
}

#[test]
fn startup_removes_many_directories_with_few_syncs() {
    let mut test = Test::new();
    let many = 60;
    let logs: Vec<Log> = (1..=many).map(|partition| test.node.log(partition).0).collect();
    logs.iter().for_each(|log| drop(test.node.append(log, 1, 100, 1)));
    while logs.iter().any(|log| log.durable_end_offset() == Offset(0)) {
        test.node.steppers.preallocator.step().unwrap();
        test.node.write().unwrap();
    }
    test.node.spill().unwrap();
    (1..=many).for_each(|partition| test.node.wal.remove_log(id(partition)).unwrap());
    test.node.spill().unwrap();
    assert_eq!(test.segments().len(), many as usize, "the files go in the background");
    let syncs = |test: &Test| [Call::SyncDir, Call::SyncAll].map(|call| test.faults.calls(call));
    let before = syncs(&test).iter().sum::<u64>();
    let test = test.after_power_loss(8);
    assert_eq!(test.segments(), [""; 0]);
    let topics = test.fs.list("/data/topics".as_ref()).unwrap();
    assert_eq!(topics, [""; 0].map(PathBuf::from), "nothing is left of the topic either");
    let syncs = syncs(&test).iter().sum::<u64>() - before;
    assert!(syncs < 16, "{syncs} syncs of directories");
}

#[test]
fn a_file_that_cannot_be_deleted_now_is_deleted_later() {
    let mut test = Test::three_segments();
    test.set_retention(100, -1, Duration::ZERO);
    assert_eq!(test.retain(121), Offset(20));
    test.faults.inject(Fault::emfile(Call::RemoveFile).times(2));
    for _ in 0..3 {
        test.node.remove().unwrap();
    }
    assert_eq!(test.segments(), ["20.log", "40.log"]);
}

#[test]
fn a_removed_partition_can_be_recreated_empty_once_its_files_are_deleted() {
    let mut test = Test::three_segments();
    test.node.wal.remove_log(id(0)).unwrap();
    let open = |test: &Test| {
        let observer: Arc<TestObserver> = Arc::default();
        test.node.wal.open_log(id(0), LogSettings::default(), observer)
    };
    for _ in 0..2 {
        test.node.spill().unwrap();
        let refused = open(&test).unwrap_err();
        assert!(matches!(refused, crate::WalError::Removing { .. }), "{refused}");
    }
    assert_eq!(test.segments().len(), 3, "nobody waits for the files to go");
    test.node.remove().unwrap();
    assert_eq!(test.segments(), [""; 0]);
    while test.node.steppers.spill.step().unwrap() == crate::threads::Step::Worked {}
    let log = open(&test).expect("it may come back");
    assert_eq!((log.log_start_offset(), log.log_end_offset()), (Offset(0), Offset(0)));
}

#[test]
fn a_partition_with_many_files_is_deleted_a_few_files_at_a_time() {
    let mut test = Test::new();
    for n in 0..60 {
        test.append(n);
        if n % 10 == 9 {
            test.node.spill().unwrap();
        }
    }
    let files = test.segments().len();
    assert_eq!(files, 30);
    test.node.wal.remove_log(id(0)).unwrap();
    test.node.spill().unwrap();
    let mut left = vec![files];
    while test.node.steppers.remover.step().unwrap() != crate::threads::Step::Idle {
        left.push(test.segments().len());
    }
    assert!(left.windows(2).all(|pair| pair[0] - pair[1] <= 16), "{left:?}");
    assert!(left.len() > 3 && left.last() == Some(&0), "{left:?}");
}

#[test]
fn a_large_file_is_deleted_in_steps() {
    for whole_partition in [false, true] {
        let mut test = Test::three_segments();
        test.set_retention(100, -1, Duration::ZERO);
        if whole_partition {
            test.node.wal.remove_log(id(0)).unwrap();
        } else {
            test.node.wal.run_retention(141);
        }
        test.node.spill().unwrap();
        let bytes = |test: &Test| {
            let files = test.mem.files().into_iter();
            let segments =
                files.filter(|path| path.components().any(|c| c.as_os_str() == "topics"));
            segments.map(|path| test.mem.contents(path).unwrap().len()).sum::<usize>()
        };
        let mut left = vec![bytes(&test)];
        while test.node.steppers.remover.step().unwrap() != crate::threads::Step::Idle {
            left.push(bytes(&test));
        }
        assert!(left.windows(2).all(|pair| pair[0] - pair[1] <= 600), "{left:?}");
        let gone = if whole_partition { 3 } else { 2 } * (61 + 900);
        assert!(left[0] - left[left.len() - 1] >= gone, "{left:?}");
    }
}

#[test]
fn deleting_a_partition_does_not_wait_for_all_other_queued_files() {
    let mut test = Test::three_segments();
    let (log, _) = test.node.log(1);
    drop(test.node.append(&log, 1, 100, 1));
    test.node.write().unwrap();
    test.node.spill().unwrap();
    test.set_retention(100, -1, Duration::ZERO);
    test.node.wal.run_retention(141);
    test.node.wal.remove_log(id(1)).unwrap();
    test.node.spill().unwrap();
    let has = |test: &Test, part: &str| {
        test.mem.files().iter().any(|path| path.to_string_lossy().contains(part))
    };
    assert!(has(&test, "/1/") && has(&test, ".deleted"));
    for _ in 0..2 {
        test.node.steppers.remover.step().unwrap();
    }
    assert!(!has(&test, "/1/"), "it had its turn");
    assert!(has(&test, ".deleted"), "beside files that take longer");
}

#[test]
fn a_stray_partition_keeps_all_its_durable_records_in_its_segments() {
    let mut test = Test::three_segments();
    test.append(70); // in memory and the WAL only
    let mut test = test.after_power_loss(9);
    let expected = read_all(&mut test.node, &test.log, Offset(0));
    let Test { mem, faults: _, fs, node, log, observer } = test;
    drop((node, log, observer));
    mem.kill();
    let mut node = Node::open(&fs, small_config()).unwrap();
    node.wal.mark_log_stray(id(0)).unwrap();
    let open = |node: &Node| {
        node.wal.open_log(id(0), LogSettings::default(), Arc::<TestObserver>::default())
    };
    assert!(open(&node).is_err(), "its place is not free yet");
    for _ in 0..3 {
        node.spill().unwrap();
        node.remove().unwrap();
    }
    assert_eq!(open(&node).expect("it is now").log_end_offset(), Offset(0));
    drop(node);
    mem.crash(10);
    let node = Node::open(&fs, small_config()).unwrap();
    assert!(node.recovered.partitions.iter().all(|found| found.log_end_offset == Offset(0)));
    let is_segment = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "log");
    let (segments, folders): (Vec<_>, BTreeSet<_>) = mem
        .files()
        .into_iter()
        .filter(is_segment)
        .map(|path| (mem.contents(&path).unwrap(), path.parent().unwrap().to_owned()))
        .unzip();
    assert_eq!(segments.concat(), expected);
    let [folder] = &folders.into_iter().collect::<Vec<_>>()[..] else { panic!("one folder") };
    assert!(folder.to_string_lossy().contains("/0-stray."), "{}", folder.display());
}

#[test]
fn a_future_date_is_reported_once_its_file_has_expired_with_a_trim_that_keeps_the_rest() {
    const HOUR_MS: i64 = 3_600_000;
    let mut test = Test::new();
    let mut future = with_records(Offset(0), 10, vec![0; 900]);
    let mut header = BatchHeader { max_timestamp: 9 * HOUR_MS, ..future.batch_header() };
    header.crc = crc32c(&[&header.encode()[21..], &future.records]);
    future.header = header.encode();
    let reserved = test.node.wal.try_reserve(future.len() as u64).unwrap();
    test.log.append(EPOCH, vec![future], &mut reserved.expect("room")).unwrap();
    test.node.write().unwrap();
    test.node.spill().unwrap();
    test.set_retention(100, -1, Duration::ZERO);
    test.retain(0);
    [10, 20, 200].into_iter().for_each(|timestamp_ms| test.append(timestamp_ms));
    test.node.spill().unwrap();
    assert_eq!(test.segments(), ["0.log", "10.log", "30.log"], "the first one was sealed");
    let first =
        test.mem.files().into_iter().find(|it| it.extension().is_some_and(|it| it == "log"));
    test.mem.set_modified_ms(&first.unwrap(), 50).unwrap();
    let blocked = BlockedRetention { date_ms: 9 * HOUR_MS, expired_below: Offset(30) };
    for (now_ms, expected) in [(150, vec![]), (151, vec![(id(0), blocked)])] {
        assert_eq!(test.retain(now_ms), Offset(0));
        assert_eq!(test.node.wal.blocked_retention(), expected, "{now_ms}");
    }
    test.log.advance_log_start(blocked.expired_below, Box::new(|| {}));
    test.node.spill().unwrap();
    assert_eq!((test.retain(151), test.node.wal.blocked_retention()), (Offset(30), vec![]));
    assert_eq!(test.retain(301), Offset(40));
}

#[test]
fn an_active_segment_that_only_the_grace_keeps_is_sealed_and_then_ages() {
    let mut test = Test::new();
    let settings = LogSettings { retention_ms: 100, grace_ms: 100, ..LogSettings::default() };
    test.node.wal.update_settings(id(0), settings);
    // Late batches keep arriving, so only the time of a file ends its grace.
    let late = LateRecords { from: Offset(0), last_arrival_age_ms: 0 };
    *lock(&test.observer.late_records) = Some(late);
    for arrived_ms in [1000, 1090] {
        test.append(10);
        test.node.spill().unwrap();
        let mut paths = test.mem.files();
        paths.retain(|path| path.extension().is_some_and(|found| found == "log"));
        test.mem.set_modified_ms(paths.iter().max().unwrap(), arrived_ms).unwrap();
        assert_eq!(test.retain(arrived_ms), Offset(0));
        test.node.spill().unwrap();
    }
    assert_eq!([1099, 1100].map(|now_ms| test.retain(now_ms)), [Offset(0), Offset(10)]);
}
