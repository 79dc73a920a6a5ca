//! Tests of tiered storage and backups, on a store in memory and with small objects.

pub mod backups;
mod maintenance;
pub mod memory_store;
mod reads;
mod repairs;
mod replicas;
mod retention;

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use tidelog_broker::remote_store::RemoteParts;
use tidelog_journal::env::mem::MemFileSystem;
use tidelog_protocol::batch::builder::BatchBuilder;
use tidelog_remote::Sizes;

use self::memory_store::MemoryStore;
use crate::{
    alter_configs::{SET, alter},
    harness::{BrokerTest, Member, NOW_MS},
    list_offsets::offset_of,
    record_helpers::{Fetch, batches, produce},
    three_broker_cluster::wait_until,
};

/// A block has two of the batches from [`record`], and a chunk about eight.
const SIZES: Sizes = Sizes { chunk_bytes: 2000, block_bytes: 600, page_chunks: 3 };
pub const SETTINGS: &[(&str, &str)] =
    &[("log.retention.check.interval.ms", "20"), ("remote.log.manager.task.interval.ms", "20")];
/// The settings of a topic that keeps nothing on the local disk.
pub const REMOTE_ONLY: &[(&str, &str)] =
    &[("remote.storage.enable", "true"), ("local.retention.bytes", "0"), ("segment.bytes", "1024")];

/// The special timestamps of ListOffsets.
pub const LATEST: i64 = -1;
pub const EARLIEST: i64 = -2;
const MAX_TIMESTAMP: i64 = -3;
pub const EARLIEST_LOCAL: i64 = -4;
const LATEST_TIERED: i64 = -5;
const EARLIEST_PENDING_UPLOAD: i64 = -6;

pub fn remote_parts(store: &MemoryStore) -> RemoteParts {
    let store = Arc::new(store.clone());
    RemoteParts { store, sizes: SIZES, is_copy: false, is_in_data_dir: false }
}

/// Starts a standalone broker with [`SETTINGS`] and these.
fn start(remote: RemoteParts, fs: MemFileSystem, settings: &[(&str, &str)]) -> BrokerTest {
    let member = Member { remote: Some(remote), ..Member::standalone() };
    BrokerTest::start_as(member, fs, &[SETTINGS, settings].concat())
}

fn restart(test: BrokerTest, store: &MemoryStore) -> BrokerTest {
    start(remote_parts(store), test.stop(), &[])
}

/// Starts a broker with a topic `topic` that has [`REMOTE_ONLY`] and these settings.
fn with_topic(settings: &[(&str, &str)]) -> (BrokerTest, MemoryStore) {
    let store = MemoryStore::default();
    let test = start(remote_parts(&store), MemFileSystem::new(), &[]);
    let is_default = |(key, _): &&(&str, &str)| settings.iter().all(|(other, _)| other != key);
    let all: Vec<_> = REMOTE_ONLY.iter().filter(is_default).chain(settings).copied().collect();
    test.create_topic("topic", 1, &all);
    (test, store)
}

pub fn set_topic_config(test: &BrokerTest, settings: &[(&str, &str)]) {
    let changes: Vec<_> = settings.iter().map(|(key, value)| (*key, SET, Some(*value))).collect();
    assert_eq!(alter(test, 2, "topic", &changes), (0, String::new()));
}

/// Returns a batch of one record. All have the same size.
fn record(timestamp_ms: i64) -> Bytes {
    BatchBuilder::new(timestamp_ms).record(timestamp_ms, None, Some(&[7; 180])).build()
}

/// Produces one batch for each of these offsets.
fn fill(test: &BrokerTest, offsets: Range<i64>) {
    for offset in offsets {
        assert_eq!(produce(test, "topic", record(NOW_MS)), (0, offset));
    }
}

#[track_caller]
fn offset(test: &BrokerTest, timestamp: i64) -> i64 {
    let (code, offset, _) = offset_of(test, 11, timestamp);
    assert_eq!(code, 0, "the lookup of {timestamp}");
    offset
}

/// Waits until the records below `end` are only in the store.
#[track_caller]
fn await_remote_only(test: &BrokerTest, end: i64) {
    wait_until("local retention deletes", || offset(test, EARLIEST_LOCAL) >= end);
}

/// Returns a fetch that waits for the store.
fn fetch_at(offset: i64) -> Fetch<'static> {
    Fetch { offset, max_wait_ms: 30_000, ..Fetch::default() }
}

/// Reads from `from` to the log end, and returns the base offsets.
#[track_caller]
fn read_to_end(test: &BrokerTest, mut from: i64) -> Vec<i64> {
    let (end, mut offsets) = (offset(test, LATEST), Vec::new());
    while from < end {
        let data = fetch_at(from).call(test);
        assert_eq!(data.error_code, 0, "the fetch at offset {from}");
        offsets.extend(batches(&data).iter().map(|(base_offset, _)| base_offset));
        let (base_offset, count) = *batches(&data).last().expect("the load ends the wait");
        from = base_offset + i64::from(count.max(1));
    }
    offsets
}

/// Returns how often work with the store has failed.
fn failures(test: &BrokerTest, activity: &str, cause: &str) -> f64 {
    let families = test.registry.gather();
    let family = families.iter().filter(|it| it.name() == "tidelog_remote_failures_total");
    let series = family.flat_map(|family| family.get_metric()).filter(|metric| {
        metric.get_label().iter().map(|label| label.value()).eq([activity, cause])
    });
    series.map(|metric| metric.get_counter().get_value()).sum()
}
