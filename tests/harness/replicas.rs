//! The replicas of partitions, read from the disks of nodes that have stopped, and compared.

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

/// Bytes of a batch in front of what its length counts.
const LENGTH_ENDS_AT: usize = 12;

/// What a topic's replicas have in common.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Common {
    /// Every byte.
    Bytes,
    /// Every byte from the batch with this offset on: segments with older records may end
    /// elsewhere.
    BytesFrom(i64),
    /// The newest value of each key: each replica compacts its log by itself.
    LastValues,
}

/// Stops all nodes, and compares each partition's replicas. Nobody may write any more.
///
/// # Panics
/// If replicas differ, or have nothing.
pub fn assert_agree(cluster: &mut Cluster, topics: &[(&str, Common)]) {
    let known: Vec<_> = topics
        .iter()
        .map(|(topic, common)| {
            let is_whole = |partition: &Partition| partition.isr.len() == partition.replicas.len();
            wait_until_all(cluster, topic, "all in sync", is_whole);
            let node = cluster.numbers().find(|node| cluster[*node].is_running());
            let node = &cluster[node.expect("some node runs")];
            let folder = node.topic_folder(topic);
            (topic, folder, partitions(node, topic).expect("an answer"), common)
        })
        .collect();
    // Then everything is in segment files.
    cluster.terminate();
    for (topic, folder, partitions, common) in known {
        for (index, partition) in partitions.iter().enumerate() {
            let log = |node: &usize| {
                let dir = cluster[*node].dir().join(&folder).join(index.to_string());
                (*node, dir)
            };
            let logs: Vec<_> = partition.replicas.iter().map(log).collect();
            let what = format!("{topic}-{index}");
            match common {
                Common::Bytes => assert_same_bytes(&what, &logs, 0),
                Common::BytesFrom(offset) => assert_same_bytes(&what, &logs, *offset),
                Common::LastValues => assert_same_values(&what, &logs),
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
            let place = |batch: &Option<Vec<u8>>| batch.as_deref().map(describe);
            assert!(
                batch == expected,
                "{what}: nodes {first} and {node} differ at {end}: {:?} and {:?}",
                place(expected),
                place(batch)
            );
        }
        let Some(batch) = expected else { break };
        end = next_offset(batch);
    }
    eprintln!("{what}: {} replicas have the same {end} records", logs.len());
}

/// Offsets, leader epoch and producer of a batch.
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

/// Offset and value of the newest record of each key. Batches must not be compressed.
fn last_values(dir: &Path) -> BTreeMap<Vec<u8>, (i64, Option<Vec<u8>>)> {
    let records = Log::open(dir).flat_map(|batch| batch::records(&batch));
    records.map(|(offset, key, value)| (key.expect("a key"), (offset, value))).collect()
}

/// Base offset and path of each segment in a partition's folder, in order.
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

/// The batches of a stopped node's partition, in order.
struct Log {
    /// Base offset and path of the segments that follow, the last one first.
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

    /// The batch that comes next in the present segment, if one does.
    fn read(&mut self) -> Option<Vec<u8>> {
        let end = self.segments.last().map_or(i64::MAX, |(base, _)| *base);
        let segment = self.segment.as_mut()?;
        let mut batch = vec![0; LENGTH_ENDS_AT];
        segment.read_exact(&mut batch).ok()?;
        let offset = i64::from_be_bytes(batch[..8].try_into().expect("8 bytes"));
        // What lies behind the last batch is left from before.
        if offset < self.next_offset || offset >= end {
            return None;
        }
        let length = i32::from_be_bytes(batch[8..].try_into().expect("4 bytes"));
        let length = usize::try_from(length).ok().filter(|length| *length > 0)?;
        batch.resize(LENGTH_ENDS_AT + length, 0);
        segment.read_exact(&mut batch[LENGTH_ENDS_AT..]).expect("a whole batch");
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
