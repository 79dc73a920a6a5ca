//! Fills a tiered partition until its records are only in the remote store, and reads them back.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    thread,
};

use kafka_protocol::messages::{
    BrokerId, ListOffsetsRequest,
    list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic},
};

use crate::{
    batch::{self, Batch},
    cluster::CLUSTER_TIMEOUT,
    external_programs::wait_until,
    failover_client::RETRY_BACKOFF,
    node::{Node, Options},
    topics::NewTopic,
    wire::topic_name,
};

/// The warning of a node whose request to the store has failed.
pub const STORE_FAILED: &str = "an operation on the remote store failed";
/// The timestamp with which ListOffsets asks for the first offset on the leader's disk.
pub const EARLIEST_LOCAL: i64 = -4;
/// The size of each record that a [`TieredLog`] writes, and their number in a batch.
const VALUE_BYTES: usize = 1024;
const BATCH_RECORDS: usize = 32;
/// The errors of a partition that has no leader yet, or too few replicas. Nothing was written.
const NOT_READY: [i16; 4] = [3, 5, 6, 19];
const KAFKA_STORAGE_ERROR: i16 = 56;

impl Options {
    /// Makes a node upload and delete records within moments of a megabyte being written.
    #[must_use]
    pub fn quick_tiering(self) -> Options {
        self.small_bounds()
            .set("wal.tail.max.bytes", "1048576")
            .set("log.retention.check.interval.ms", "100")
            .set("remote.log.manager.task.interval.ms", "200")
    }

    /// Makes this existing directory the remote store.
    #[must_use]
    pub fn store_directory(self, dir: &Path) -> Options {
        self.set("remote.storage.url", &format!("file://{}", dir.display()))
    }
}

impl NewTopic {
    /// Enables tiered storage, with a local retention of 128 KiB.
    pub fn tiered(self) -> NewTopic {
        self.set("remote.storage.enable", "true")
            .set("local.retention.bytes", "131072")
            .set("segment.bytes", "65536")
            .set("file.delete.delay.ms", "0")
    }
}

/// The acknowledged records of a topic's first partition.
#[derive(Debug, Clone)]
pub struct TieredLog {
    topic: &'static str,
    /// The value of each batch's records, without its padding, by base offset.
    batches: BTreeMap<i64, String>,
}

impl TieredLog {
    /// Describes an empty topic.
    #[must_use]
    pub fn new(topic: &'static str) -> TieredLog {
        TieredLog { topic, batches: BTreeMap::new() }
    }

    /// Writes this many records of 1 KiB, whose values start with `label`.
    pub fn append(&mut self, leader: &Node, label: &str, records: usize) {
        let mut wire = leader.wire();
        for _ in 0..records.div_ceil(BATCH_RECORDS) {
            let text = format!("{label} {}", self.batches.len());
            let value = format!("{text:VALUE_BYTES$}").into_bytes();
            let batch = Batch::new(vec![value; BATCH_RECORDS]).encode().freeze();
            let mut response = (0, 0);
            wait_until("the partition takes writes", CLUSTER_TIMEOUT, || {
                response = wire.produce(self.topic, batch.clone()).expect("a response");
                !NOT_READY.contains(&response.0)
            });
            assert!(response.0 == 0 && response.1 >= self.end(), "{response:?} at {}", self.end());
            self.batches.insert(response.1, text);
        }
    }

    /// Like [`TieredLog::append`], then writes more until the leader has deleted its own copy of
    /// those records. Returns the leader's local start offset.
    pub fn append_and_offload(&mut self, leader: &Node, label: &str, records: usize) -> i64 {
        self.append(leader, label, records);
        let (end, mut local_start) = (self.end(), None);
        wait_until("the leader deletes uploaded records", CLUSTER_TIMEOUT, || {
            self.append(leader, label, BATCH_RECORDS);
            thread::sleep(RETRY_BACKOFF); // limits the amount that is written
            local_start = list_offset(leader, self.topic, 0, EARLIEST_LOCAL);
            local_start >= Some(end)
        });
        local_start.expect("it was waited for")
    }

    /// Returns the offset after the last acknowledged record.
    #[must_use]
    pub fn end(&self) -> i64 {
        self.batches.last_key_value().map_or(0, |(offset, _)| offset + BATCH_RECORDS as i64)
    }

    /// Reads the partition from offset 0.
    ///
    /// # Panics
    /// Unless it has every acknowledged record at its offset.
    pub fn verify(&self, leader: &Node) {
        let (mut wire, mut offset, mut found) = (leader.wire(), 0, BTreeMap::new());
        while offset < self.end() {
            let mut batches = Vec::new();
            wait_until(&format!("offset {offset} is read"), CLUSTER_TIMEOUT, || {
                let fetched = wire.fetch(self.topic, offset, 4 << 20).expect("a response");
                let code = fetched.error_code;
                let is_retriable = NOT_READY.contains(&code) || code == KAFKA_STORAGE_ERROR;
                assert!(code == 0 || is_retriable, "error {code} at offset {offset}");
                batches = batch::split(fetched.records);
                !batches.is_empty()
            });
            for (base_offset, batch) in batches {
                let value = batch::records(&batch).pop().and_then(|(_, _, value)| value);
                let value = String::from_utf8(value.expect("a value")).expect("text");
                found.insert(base_offset, value.trim_end().to_owned());
                offset = batch::next_offset(&batch);
            }
        }
        for (offset, text) in &self.batches {
            assert_eq!(found.get(offset), Some(text), "at offset {offset}");
        }
    }
}

/// Returns a partition's offset for a timestamp, or `None` if this node can't tell now.
#[must_use]
pub fn list_offset(leader: &Node, topic: &str, partition: i32, timestamp: i64) -> Option<i64> {
    let partition = ListOffsetsPartition::default()
        .with_partition_index(partition)
        .with_current_leader_epoch(-1)
        .with_timestamp(timestamp);
    let topic =
        ListOffsetsTopic::default().with_name(topic_name(topic)).with_partitions(vec![partition]);
    let request =
        ListOffsetsRequest::default().with_replica_id(BrokerId(-1)).with_topics(vec![topic]);
    let response = leader.wire().call(&request, 8).expect("a response");
    let partition = &response.topics[0].partitions[0];
    (partition.error_code == 0).then_some(partition.offset)
}

/// Returns the folder of each cluster that uses a store's directory.
#[must_use]
pub fn prefixes(store: &Path) -> Vec<PathBuf> {
    fs::read_dir(store).expect("a directory").map(|entry| entry.expect("one").path()).collect()
}

/// Waits until a fork has copied its objects from `source` and released its hold. Then deletes
/// `source`, as an operator does once no cluster uses it.
pub fn delete_source_of_fork(source: &Path) {
    let store = source.parent().expect("a store");
    wait_until("the fork has its own objects", CLUSTER_TIMEOUT, || {
        let has_copies = |prefix: &PathBuf| prefix != source && prefix.join("logs").exists();
        prefixes(store).iter().any(has_copies) && !source.join("holds").exists()
    });
    fs::remove_dir_all(source).expect("a directory of ours");
}
