//! Tests creating, recovering, writing and reading ten thousand partitions on one node.
//!
//! The time limits are several times the goals, to allow for busy machines. The memory limit fails
//! if the cost per partition doubles.

use std::time::{Duration, Instant};

use bytes::Bytes;
use kafka_protocol::messages::{CreateTopicsRequest, create_topics_request::CreatableTopic};
use tidelog_testkit::check_speed;
use tidelog_tests::{
    batch::Batch,
    external_programs::wait_until,
    http,
    node::{NODE_TIMEOUT, Node, Options},
    wire::{Wire, fetch_request, produce_request, topic_name},
};

const PARTITIONS: i32 = 10_000;
const WRITTEN: usize = 100;
const MIB: u64 = 1024 * 1024;
/// Memory limit for ten thousand empty partitions: 3.4 KiB each.
const BYTES_MAX: u64 = 33 * MIB;
/// Limit on file descriptors: enough for a freshly started node plus a few segments.
const OPEN_FILES_MAX: usize = 100;
/// Position in a batch from which the broker stores the producer's bytes unchanged.
const SENT_START: usize = 17;

#[test]
fn ten_thousand_partitions_cost_little_time_and_memory() {
    // With an adaptive threshold, glibc keeps a varying number of large freed buffers.
    let mut node = Node::start(Options::default().env("MALLOC_MMAP_THRESHOLD_", "131072"));
    let empty = node.anonymous_bytes();
    let (_, took) = timed(|| create_topic(&mut node.wire()));
    check_speed("the creation", took, Duration::from_secs(10));
    check_resource_use(&node, empty);

    node.kill();
    let (_, took) = timed(|| node.restart());
    check_speed("the restart", took, Duration::from_secs(10));
    check_resource_use(&node, empty);

    let batches: Vec<Bytes> = (0..WRITTEN).map(batch).collect();
    assert_eq!(produce(&mut node.wire(), &batches), vec![(0, 0); WRITTEN]);
    node.kill();
    node.restart();
    let fetched = fetch(&mut node.wire());
    assert_eq!(fetched.len(), WRITTEN);
    for (fetched, sent) in fetched.iter().zip(&batches) {
        assert_eq!(fetched[SENT_START..], sent[SENT_START..]);
    }
    assert_eq!(produce(&mut node.wire(), &batches), vec![(0, 1); WRITTEN]);
    check_resource_use(&node, empty);
    check_scrapes_use_no_data_thread(&node);
}

/// Checks that the admin thread does the work of a scrape, and that the sizes have a bounded number
/// of series.
fn check_scrapes_use_no_data_thread(node: &Node) {
    let spent = || ["admin", "data"].map(|thread| node.processor_time(thread));
    let before = spent();
    for _ in 0..20 {
        let (_, page) = http::get(node.admin_port(), "/metrics").expect("a response");
        assert_eq!(page.matches("\ntidelog_partition_size_bytes{").count(), 1000);
    }
    let after = spent();
    let [admin, data] = [0, 1].map(|thread| after[thread].saturating_sub(before[thread]));
    assert!(data < admin / 5, "the data threads ran for {data:?}, the admin thread for {admin:?}");
}

/// Checks memory use, open file descriptors, and that `/metrics` quickly reports all partitions.
fn check_resource_use(node: &Node, empty: u64) {
    let count = format!("tidelog_partitions {PARTITIONS}\n");
    let metrics = || timed(|| http::get(node.admin_port(), "/metrics").expect("a response").1);
    wait_until("all partitions are there", NODE_TIMEOUT, || metrics().0.contains(&count));
    let (_, took) = metrics();
    // Background work, such as a checkpoint, briefly needs 3 MiB more.
    let cost = || node.anonymous_bytes().saturating_sub(empty);
    eprintln!("{} KiB at first", cost() / 1024);
    wait_until("the partitions' memory is below its limit", NODE_TIMEOUT, || cost() < BYTES_MAX);
    let open_files = node.open_files();
    eprintln!("{open_files} descriptors");
    check_speed("/metrics", took, Duration::from_secs(1));
    assert!(open_files < OPEN_FILES_MAX, "{open_files} descriptors");
}

fn timed<T>(act: impl FnOnce() -> T) -> (T, Duration) {
    let started = Instant::now();
    let outcome = act();
    (outcome, started.elapsed())
}

fn create_topic(wire: &mut Wire) {
    let topic = CreatableTopic::default()
        .with_name(topic_name("many"))
        .with_num_partitions(PARTITIONS)
        .with_replication_factor(1);
    let request = CreateTopicsRequest::default().with_timeout_ms(30_000).with_topics(vec![topic]);
    assert_eq!(wire.call(&request, 5).expect("a response").topics[0].error_code, 0);
}

/// Returns the index of every hundredth partition.
fn sampled_partitions() -> impl Iterator<Item = i32> {
    (0..PARTITIONS).step_by(PARTITIONS as usize / WRITTEN)
}

fn batch(index: usize) -> Bytes {
    Batch::new(vec![vec![index as u8; 1000]]).encode().freeze()
}

/// Produces one batch to each sampled partition in one request. Returns error codes and base
/// offsets.
fn produce(wire: &mut Wire, batches: &[Bytes]) -> Vec<(i16, i64)> {
    let mut request = produce_request("many", Bytes::new(), -1);
    let one = request.topic_data[0].partition_data.remove(0);
    let both = sampled_partitions().zip(batches);
    let partition = |(index, batch): (i32, &Bytes)| {
        one.clone().with_index(index).with_records(Some(batch.clone()))
    };
    request.topic_data[0].partition_data = both.map(partition).collect();
    let response = wire.call(&request, 9).expect("a response");
    let partitions = &response.responses[0].partition_responses;
    partitions.iter().map(|partition| (partition.error_code, partition.base_offset)).collect()
}

/// Fetches the records of each sampled partition.
fn fetch(wire: &mut Wire) -> Vec<Bytes> {
    let mut request = fetch_request("many", 0, 1 << 20);
    let one = request.topics[0].partitions.remove(0);
    request.topics[0].partitions =
        sampled_partitions().map(|index| one.clone().with_partition(index)).collect();
    let response = wire.call(&request, 11).expect("a response");
    let partitions = response.responses[0].partitions.iter();
    partitions.map(|partition| partition.records.clone().expect("records")).collect()
}
