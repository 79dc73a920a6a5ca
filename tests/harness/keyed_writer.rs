//! A background producer that repeatedly overwrites a few keys, for tests of compacted topics.

use std::{
    collections::BTreeMap,
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread::{self, JoinHandle},
    time::Instant,
};

use crate::{
    batch::{Batch, next_offset, records, split},
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_until,
    failover_client::{FailoverClient, RETRY_BACKOFF},
    wire::Wire,
};

const KEYS: u64 = 50;
/// The number of records per batch. With values of `VALUE_BYTES`, 64 KiB segments fill quickly.
const BATCH: u64 = 20;
const VALUE_BYTES: usize = 200;

/// A producer thread that overwrites keys. It finds the leader by trying each node in turn.
pub struct KeyedWriter {
    shared: Arc<Shared>,
    writer: JoinHandle<u64>,
}

#[derive(Default)]
struct Shared {
    stops: AtomicBool,
    batches: AtomicU64,
}

impl KeyedWriter {
    /// Writes to partition 0 of a topic.
    #[must_use]
    pub fn start(cluster: &Cluster, topic: &str) -> KeyedWriter {
        let shared = Arc::new(Shared::default());
        let (its, topic) = (Arc::clone(&shared), topic.to_owned());
        let nodes = FailoverClient::of(cluster, 1);
        let writer = thread::spawn(move || its.write(nodes, &topic));
        KeyedWriter { shared, writer }
    }

    /// Waits until `batches` more batches are acknowledged.
    pub fn wait_for_more(&self, batches: u64) {
        let written = || self.shared.batches.load(Ordering::Relaxed);
        let wanted = written() + batches;
        wait_until("more values", CLUSTER_TIMEOUT, || written() >= wanted);
    }

    /// Stops the writer, reads the topic, and checks that each key has its newest value.
    ///
    /// # Panics
    /// If a key has a different value.
    pub fn finish_and_verify(self, cluster: &Cluster, topic: &str) {
        self.shared.stops.store(true, Ordering::Relaxed);
        let end = self.writer.join().expect("the writer is content");
        let expected: BTreeMap<u64, u64> = (0..end).map(|number| (number % KEYS, number)).collect();
        let mut found = BTreeMap::new();
        wait_until("the topic can be read", CLUSTER_TIMEOUT, || {
            let read = cluster.numbers().find_map(|node| read(cluster[node].port(), topic).ok());
            found = read.unwrap_or_default();
            !found.is_empty()
        });
        assert!(found == expected, "{found:?}, expected {expected:?}");
    }
}

impl Shared {
    /// Returns the number of the first value that was not written.
    fn write(&self, mut nodes: FailoverClient, topic: &str) -> u64 {
        let mut next = 0;
        while !self.stops.load(Ordering::Relaxed) {
            let deadline = Instant::now() + CLUSTER_TIMEOUT;
            // A retried batch may be stored twice, with the same values.
            while !matches!(produce(&mut nodes, topic, next), Ok(0)) {
                assert!(Instant::now() < deadline, "nobody takes the values from {next} on");
                nodes.next_node();
                thread::sleep(RETRY_BACKOFF);
            }
            next += BATCH;
            self.batches.fetch_add(1, Ordering::Relaxed);
        }
        next
    }
}

/// Writes a batch of numbered values, and returns the error code.
fn produce(nodes: &mut FailoverClient, topic: &str, first: u64) -> io::Result<i16> {
    let numbers = || first..first + BATCH;
    let value = |number: u64| {
        let mut value = vec![b'.'; VALUE_BYTES];
        value[..8].copy_from_slice(&number.to_be_bytes());
        value
    };
    let keys = numbers().map(|number| (number % KEYS).to_be_bytes().to_vec()).collect();
    let batch = Batch { keys, ..Batch::new(numbers().map(value).collect()) };
    Ok(nodes.wire()?.produce(topic, batch.encode().freeze())?.0)
}

/// Reads the newest value of each key from the leader. Fails if the node isn't the leader.
fn read(port: u16, topic: &str) -> io::Result<BTreeMap<u64, u64>> {
    let number = |bytes: Option<Vec<u8>>| {
        let bytes = bytes.expect("nobody deletes them");
        u64::from_be_bytes(bytes[..8].try_into().expect("8 bytes"))
    };
    let (mut wire, mut offset, mut values) = (Wire::connect(port)?, 0, BTreeMap::new());
    loop {
        let fetched = wire.fetch(topic, offset, 1 << 20)?;
        if fetched.error_code != 0 {
            return Err(io::Error::other(format!("error {}", fetched.error_code)));
        }
        for (_, batch) in split(fetched.records) {
            offset = next_offset(&batch);
            let records = records(&batch).into_iter();
            values.extend(records.map(|(_, key, value)| (number(key), number(value))));
        }
        if offset >= fetched.high_watermark {
            return Ok(values);
        }
    }
}
