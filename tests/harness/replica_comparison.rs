//! Reads partition replicas from the disks of stopped nodes and compares them.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{BufReader, Read as _},
    path::{Path, PathBuf},
};

use crate::{
    batch::{self, next_offset},
    cluster::Cluster,
    topics::{Partition, partitions, wait_until_all},
};

/// The size of a batch's base offset and length fields, which its length doesn't include.
const LOG_OVERHEAD: usize = 12;

/// The part of a topic's replicas that must be identical.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CompareMode {
    /// Every byte.
    Bytes,
    /// Every byte from the batch with this offset on. Replicas may differ in which older records
    /// they still have.
    BytesFrom(i64),
    /// The newest value of each key, since each replica compacts its log independently.
    LastValues,
}

/// Stops all nodes and asserts that each partition's replicas match. All producers must have
/// stopped.
///
/// # Panics
/// If replicas differ or are empty.
pub fn assert_agree(cluster: &mut Cluster, topics: &[(&str, CompareMode)]) {
    let known: Vec<_> = topics
        .iter()
        .map(|(topic, mode)| {
            let is_whole = |partition: &Partition| partition.isr.len() == partition.replicas.len();
            wait_until_all(cluster, topic, "all in sync", is_whole);
            let node = cluster.numbers().find(|node| cluster[*node].is_running());
            let node = &cluster[node.expect("some node runs")];
            let folder = node.topic_folder(topic);
            (topic, folder, partitions(node, topic).expect("a response"), mode)
        })
        .collect();
    // After a clean shutdown, all records are in segment files.
    cluster.terminate();
    for (topic, folder, partitions, mode) in known {
        for (index, partition) in partitions.iter().enumerate() {
            let log = |node: &usize| {
                let dir = cluster[*node].dir().join(&folder).join(index.to_string());
                (*node, dir)
            };
            let logs: Vec<_> = partition.replicas.iter().map(log).collect();
            let what = format!("{topic}-{index}");
            match mode {
                CompareMode::Bytes => assert_same_bytes(&what, &logs, 0),
                CompareMode::BytesFrom(offset) => assert_same_bytes(&what, &logs, *offset),
                CompareMode::LastValues => assert_same_values(&what, &logs),
            }
        }
    }
}

fn assert_same_bytes(what: &str, logs: &[(usize, PathBuf)], from: i64) {
    let log = |dir: &Path| Log::open(dir).skip_while(move |batch| next_offset(batch) <= from);
    let mut replicas: Vec<_> = logs.iter().map(|(node, dir)| (node, log(dir))).collect();
    let mut end = 0;
    loop {
        let batches: Vec<_> = replicas.iter_mut().map(|(node, log)| (node, log.next())).collect();
        let (first, expected) = &batches[0];
        for (node, batch) in &batches {
            let summary = |batch: &Option<Vec<u8>>| batch.as_deref().map(describe);
            assert!(
                batch == expected,
                "{what}: nodes {first} and {node} differ at {end}: {:?} and {:?}",
                summary(expected),
                summary(batch)
            );
        }
        let Some(batch) = expected else { break };
        end = next_offset(batch);
    }
    eprintln!("{what}: {} replicas have the same {end} records", logs.len());
}

/// Formats a batch's offsets, leader epoch and producer id.
fn describe(batch: &[u8]) -> String {
    let offset = i64::from_be_bytes(batch[..8].try_into().expect("8 bytes"));
    let epoch = i32::from_be_bytes(batch[12..16].try_into().expect("4 bytes"));
    let producer = i64::from_be_bytes(batch[43..51].try_into().expect("8 bytes"));
    let end = next_offset(batch);
    format!("{offset} to {end}, epoch {epoch}, producer {producer}, {} bytes", batch.len())
}

fn assert_same_values(what: &str, logs: &[(usize, PathBuf)]) {
    let values = logs.iter().map(|(node, dir)| (node, last_values(dir)));
    let values: Vec<_> = values.collect();
    let (first, expected) = &values[0];
    assert!(!expected.is_empty(), "{what} has records");
    for (node, values) in &values {
        assert!(values == expected, "{what}: nodes {first} and {node} differ");
    }
    eprintln!("{what}: {} replicas have the same {} keys", logs.len(), expected.len());
}

/// Returns the offset and value of each key's newest record. Batches must be uncompressed.
fn last_values(dir: &Path) -> BTreeMap<Vec<u8>, (i64, Option<Vec<u8>>)> {
    let records = Log::open(dir).flat_map(|batch| batch::records(&batch));
    records.map(|(offset, key, value)| (key.expect("a key"), (offset, value))).collect()
}

/// Returns the base offset and path of each segment in a partition's folder, in order.
#[must_use]
pub fn segments(dir: &Path) -> Vec<(i64, PathBuf)> {
    let files = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let base = |path: PathBuf| {
        let is_segment = path.extension().is_some_and(|end| end == "log");
        let base = path.file_stem()?.to_str()?.parse().ok()?;
        is_segment.then_some((base, path))
    };
    let mut segments: Vec<_> = files.filter_map(base).collect();
    segments.sort_unstable();
    segments
}

/// An iterator over the batches of a stopped node's partition.
struct Log {
    /// The base offsets and paths of the remaining segments, in reverse order.
    segments: Vec<(i64, PathBuf)>,
    segment: Option<BufReader<File>>,
    next_offset: i64,
}

impl Log {
    fn open(dir: &Path) -> Log {
        let mut segments = segments(dir);
        segments.reverse();
        Log { segments, segment: None, next_offset: 0 }
    }

    /// Reads the next batch of the current segment, if there is one.
    fn read(&mut self) -> Option<Vec<u8>> {
        let end = self.segments.last().map_or(i64::MAX, |(base, _)| *base);
        let segment = self.segment.as_mut()?;
        let mut batch = vec![0; LOG_OVERHEAD];
        segment.read_exact(&mut batch).ok()?;
        let offset = i64::from_be_bytes(batch[..8].try_into().expect("8 bytes"));
        // Bytes after the last batch are stale data from the file's earlier use.
        if offset < self.next_offset || offset >= end {
            return None;
        }
        let length = i32::from_be_bytes(batch[8..].try_into().expect("4 bytes"));
        let length = usize::try_from(length).ok().filter(|length| *length > 0)?;
        batch.resize(LOG_OVERHEAD + length, 0);
        segment.read_exact(&mut batch[LOG_OVERHEAD..]).expect("a whole batch");
        self.next_offset = next_offset(&batch);
        Some(batch)
    }
}

impl Iterator for Log {
    type Item = Vec<u8>;

    fn next(&mut self) -> Option<Vec<u8>> {
        loop {
            if let Some(batch) = self.read() {
                return Some(batch);
            }
            let (base, path) = self.segments.pop()?;
            self.next_offset = base;
            self.segment = Some(BufReader::new(File::open(path).expect("a segment of a node")));
        }
    }
}
