//! Test helpers: a WAL whose threads the test steps by hand, and builders for batches.

use std::{
    ops::Range,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use bytes::Bytes;
use tidelog_base::lock;
use tidelog_journal::{
    checksum::crc32c,
    env::FileSystem,
    error::{DiskError, Fatal},
};
use tidelog_types::{
    BATCH_HEADER_LEN, BatchHeader, Entry, LeaderEpoch, Offset, ProducerEpoch, ProducerId,
    TopicIdPartition, Uuid,
};

use crate::{
    CandidateBatches, LateRecords, Log, LogObserver, LogSettings, ReadError, ReadOutcome,
    Recovered, SearchTarget, Snapshot, Wal, WalConfig, WalMetrics, interface::wal::Steppers,
    threads::Step,
};

pub(crate) const EPOCH: LeaderEpoch = LeaderEpoch(1);

/// Returns a config with small files, so that every test rolls, spills and recycles.
pub(crate) fn small_config() -> WalConfig {
    WalConfig {
        tail_bytes_max: 64 << 10,
        queue_bytes_max: 32 << 10,
        wal_bytes_max: 6 * (24 << 10),
        file_bytes: 24 << 10,
        first_file_bytes: 24 << 10,
        commit_bytes_max: 8 << 10,
        index_interval_bytes: 256,
        snapshot_interval_bytes: 1,
        removal_bytes: 600,
        early_bytes_min: u64::MAX,
        early_sync_factor: 2,
        early_cooldown_bytes: 500,
        ..WalConfig::new("/data")
    }
}

/// The mount point of a second volume, and the `wal.dir` on it.
pub(crate) const WAL_VOLUME: &str = "/fast";
pub(crate) const WAL_DIR: &str = "/fast/wal";

/// Returns whether the history with this seed has its WAL on a second volume. The remainders spare
/// the seeds that are recorded for planted bugs.
pub(crate) fn has_two_volumes(seed: u64) -> bool {
    matches!(seed % 13, 5 | 8 | 10 | 12)
}

/// Returns [`small_config`], with the WAL on the second volume if that is mounted.
pub(crate) fn config_for(fs: &dyn FileSystem) -> WalConfig {
    let is_mounted = fs.exists(WAL_VOLUME.as_ref()).expect("the machine is on");
    WalConfig { wal_dir: is_mounted.then(|| WAL_DIR.into()), ..small_config() }
}

pub(crate) fn metrics() -> WalMetrics {
    WalMetrics::register(&prometheus::Registry::new()).expect("a fresh registry has no names")
}

pub(crate) fn id(partition: i32) -> TopicIdPartition {
    TopicIdPartition { topic_id: Uuid([7; 16]), partition }
}

/// Builds a valid batch of `records` records whose bytes are derived from `tag`.
pub(crate) fn batch(base: Offset, records: i32, bytes: usize, tag: u64) -> Entry {
    let mut payload = vec![0; bytes.max(8)];
    for (position, byte) in payload.iter_mut().enumerate() {
        *byte = (tag.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> (8 * (position % 8))) as u8;
    }
    with_records(base, records, payload)
}

/// Builds a valid batch with `payload` as its record bytes.
pub(crate) fn with_records(base: Offset, records: i32, payload: Vec<u8>) -> Entry {
    let tag = payload.first().map_or(0, |byte| i64::from(*byte));
    let mut header = BatchHeader {
        base_offset: base,
        length: (BATCH_HEADER_LEN - 12 + payload.len()) as i32,
        leader_epoch: EPOCH,
        magic: 2,
        crc: 0,
        attributes: 0,
        last_offset_delta: records - 1,
        base_timestamp: tag,
        max_timestamp: tag,
        producer_id: ProducerId::NONE,
        producer_epoch: ProducerEpoch::NONE,
        base_sequence: -1,
        records_count: records,
    };
    header.crc = crc32c(&[&header.encode()[21..], &payload]);
    Entry { header: header.encode(), records: Bytes::from(payload) }
}

/// A [`LogObserver`] that records its notifications and returns the state that the test sets.
#[derive(Debug, Default)]
pub(crate) struct TestObserver {
    pub(crate) durable_end: Mutex<Offset>,
    pub(crate) high_watermark: Mutex<Offset>,
    pub(crate) snapshot: Mutex<Option<Snapshot>>,
    /// The number of disk-full notifications received.
    pub(crate) disk_full_count: Mutex<u32>,
    pub(crate) late_records: Mutex<Option<LateRecords>>,
}

impl LogObserver for TestObserver {
    fn on_durable(&self, durable_end: Offset) {
        *lock(&self.durable_end) = durable_end;
    }

    fn on_disk_full(&self) {
        *lock(&self.disk_full_count) += 1;
    }

    fn high_watermark(&self) -> Offset {
        *lock(&self.high_watermark)
    }

    fn snapshot(&self) -> Option<Snapshot> {
        lock(&self.snapshot).clone()
    }

    fn late_records(&self) -> Option<LateRecords> {
        *lock(&self.late_records)
    }
}

/// A WAL together with its background workers, which the test steps.
pub(crate) struct Node {
    pub(crate) wal: Wal,
    pub(crate) steppers: Steppers,
    pub(crate) recovered: Recovered,
}

impl Node {
    pub(crate) fn open(fs: &Arc<dyn FileSystem>, config: WalConfig) -> Result<Node, DiskError> {
        let mut node = Node::open_without_summaries(fs, config)?;
        node.load_summaries();
        Ok(node)
    }

    pub(crate) fn load_summaries(&mut self) {
        while self.steppers.summaries.step() != Step::Done {}
    }

    pub(crate) fn open_without_summaries(
        fs: &Arc<dyn FileSystem>,
        config: WalConfig,
    ) -> Result<Node, DiskError> {
        let (wal, recovered, steppers) = Wal::open_stepped(config, Arc::clone(fs), metrics())?;
        Ok(Node { wal, steppers, recovered })
    }

    /// Makes the WAL treat its disk as a remote one under load, with a low throughput.
    pub(crate) fn measure_remote_disk(&self) {
        // The writer counts as active until then.
        let later = Instant::now() + Duration::from_secs(86_400);
        self.wal.shared().disk_load.record_group((0, 0), Duration::from_millis(1), later);
        self.wal.shared().disk_load.record_group((4 << 20, 0), Duration::from_secs(1000), later);
    }

    pub(crate) fn log(&self, partition: i32) -> (Log, Arc<TestObserver>) {
        let observer = Arc::new(TestObserver::default());
        let settings = LogSettings { segment_bytes: 2048, ..LogSettings::default() };
        let log = self.wal.open_log(id(partition), settings, observer.clone());
        (log.expect("the log is open"), observer)
    }

    pub(crate) fn append(&self, log: &Log, records: i32, bytes: usize, tag: u64) -> Entry {
        let entry = batch(log.log_end_offset(), records, bytes, tag);
        let reserved = self.wal.try_reserve(entry.len() as u64).expect("not refused");
        let mut reservation = reserved.expect("there is room");
        log.append(EPOCH, vec![entry.clone()], &mut reservation).expect("appended");
        entry
    }

    /// Steps the writer until it has nothing to do.
    pub(crate) fn write(&mut self) -> Result<(), Fatal> {
        while self.steppers.writer.step()? == Step::Worked {}
        Ok(())
    }

    /// Requests a checkpoint, and steps the spill thread until it is idle.
    pub(crate) fn spill(&mut self) -> Result<(), Fatal> {
        self.wal.shared().spill.request_spill_of_all();
        while self.steppers.spill.step()? == Step::Worked {}
        Ok(())
    }

    /// Runs retention on all logs as of `now_ms`.
    pub(crate) fn retain(&mut self, now_ms: i64) -> Result<(), Fatal> {
        self.wal.run_retention(now_ms);
        while self.steppers.spill.step()? == Step::Worked {}
        Ok(())
    }

    /// Steps the remover until all files that are due have been deleted.
    pub(crate) fn remove(&mut self) -> Result<(), Fatal> {
        while self.steppers.remover.step()? != Step::Idle {}
        Ok(())
    }
}

/// Reads all batches from `from` to the log end offset, from the tail cache and the segments.
pub(crate) fn read_all(node: &mut Node, log: &Log, from: Offset) -> Vec<u8> {
    read_up_to(node, log, from, log.log_end_offset())
}

/// Reads all batches from `from` to `upper`, which must be a batch boundary.
pub(crate) fn read_up_to(node: &mut Node, log: &Log, from: Offset, upper: Offset) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut next = from;
    while next < upper {
        let read = log.read(next, upper, 1 << 20, true).expect("readable");
        let before = next;
        match read {
            ReadOutcome::Entries(entries) => {
                for entry in entries {
                    next = entry.batch_header().next_offset();
                    bytes.extend_from_slice(&entry.header);
                    bytes.extend_from_slice(&entry.records);
                }
            }
            ReadOutcome::Cold(read) => {
                let response = Arc::new(Mutex::new(None));
                let done = Arc::clone(&response);
                let done = Box::new(move |read| *lock(&done) = Some(read));
                log.read_cold(read, done).expect("queued");
                node.steppers.reader.step();
                let read = lock(&response).take().expect("answered").expect("readable");
                for chunk in read {
                    next = last_batch_end(&chunk);
                    bytes.extend_from_slice(&chunk);
                }
            }
        }
        assert!(next > before, "a read makes progress at {before}");
    }
    bytes
}

/// Returns the offset after the last batch in a chunk of whole batches.
pub(crate) fn last_batch_end(mut chunk: &[u8]) -> Offset {
    let mut end = Offset::ZERO;
    while !chunk.is_empty() {
        let header = chunk.first_chunk::<BATCH_HEADER_LEN>().expect("a whole header");
        let batch_header = BatchHeader::decode(header);
        end = batch_header.next_offset();
        chunk = &chunk[batch_header.batch_bytes() as usize..];
    }
    end
}

/// Queues one timestamp search.
pub(crate) fn search_once(
    log: &Log,
    target: SearchTarget,
    offsets: Range<Offset>,
    done: impl FnOnce(CandidateBatches) + Send + 'static,
) {
    let done = move |found: Result<Vec<CandidateBatches>, ReadError>| {
        done(found.and_then(|mut found| found.remove(0)));
    };
    log.run_searches(vec![log.search(target, offsets)], usize::MAX, Box::new(done));
}
