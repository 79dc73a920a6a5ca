//! Tests of what Fetch, ListOffsets and DescribeProducers show of open and aborted transactions.

use tidelog_net::Handled;
use tidelog_protocol::kafka_protocol::messages::{FetchRequest, fetch_response::PartitionData};

use crate::{
    admin_apis::{delete_records, producers_request},
    harness::{BrokerTest, NOW_MS, is_pending},
    list_offsets::list,
    record_helpers::{Fetch, batch, batches, fetched, partition_of, produce},
    transactional_producer::{Producer, V1, V2, aborts_once_stable},
};

/// The offsets of a response's batches, and the first offsets of its aborts.
type Contents = (Vec<i64>, Vec<i64>);

fn with_topic() -> BrokerTest {
    let test = BrokerTest::new();
    test.create_topic("topic", 1, &[]);
    test
}

fn contents(data: &PartitionData) -> Contents {
    assert_eq!(data.error_code, 0);
    let aborts = data.aborted_transactions.as_ref().expect("read_committed gets a list");
    let offsets = batches(data).into_iter().map(|(base_offset, _)| base_offset);
    (offsets.collect(), aborts.iter().map(|abort| abort.first_offset).collect())
}

fn read(test: &BrokerTest, fetch: Fetch<'_>) -> Contents {
    contents(&partition_of(test.call(12, &fetch.request().with_isolation_level(1))))
}

/// Sends a `read_committed` fetch, alone or as the second request of a session whose first one was
/// `read_uncommitted`.
fn long_poll(test: &BrokerTest, min_bytes: i32, has_session: bool) -> Handled {
    let mut request: FetchRequest =
        Fetch { min_bytes, max_wait_ms: 60_000, ..Fetch::default() }.request();
    if has_session {
        let created = test.call(12, &Fetch::default().request().with_session_epoch(0));
        request = request.with_session_id(created.session_id).with_session_epoch(1);
    }
    test.send(12, &request.with_isolation_level(1))
}

/// Redpanda 3036 served the batch at the last stable offset.
#[test]
fn the_batch_at_the_last_stable_offset_is_not_served_from_memory_or_disk() {
    let mut test = with_topic();
    let mut producer = Producer::init(&test, V2);
    for end in [Producer::abort, Producer::commit, Producer::abort] {
        producer.write(&test, "topic", 0);
        end(&mut producer);
    }
    assert_eq!(producer.write(&test, "topic", 0), 6);
    produce(&test, "topic", batch(&["later"]));
    for source in ["memory", "disk"] {
        for (offset, max_bytes, expected) in [
            (0, 1 << 20, (vec![0, 1, 2, 3, 4, 5], vec![0, 4])),
            (0, 1, (vec![0], vec![0])),
            (2, 1, (vec![2], vec![])),
            (5, 1 << 20, (vec![5], vec![4])),
            (6, 1 << 20, (vec![], vec![])),
            (7, 1 << 20, (vec![], vec![])),
        ] {
            let found = read(&test, Fetch { offset, max_bytes, ..Fetch::default() });
            assert_eq!(found, expected, "{max_bytes} bytes at {offset} from {source}");
        }
        let all = Fetch::default().call(&test);
        let found = (batches(&all).len(), all.last_stable_offset, all.aborted_transactions);
        assert_eq!(found, (8, 6, None), "read_uncommitted from {source}");
        test = test.restart(); // a clean stop leaves everything in segments
    }
}

/// KAFKA-5376.
#[test]
fn a_fetch_that_waited_lists_its_aborts() {
    for has_session in [false, true] {
        let test = with_topic();
        let mut producer = Producer::init(&test, V1);
        let mut waiting = long_poll(&test, 1, has_session);
        producer.write(&test, "topic", 0);
        assert!(is_pending(&mut waiting));
        producer.abort();
        assert_eq!(contents(&fetched(waiting)), (vec![0, 1], vec![0]), "{has_session}");
    }
}

#[test]
fn a_long_poll_counts_the_bytes_that_the_last_stable_offset_passes() {
    const READS: &str = "tidelog_fetch_partition_looks_total";
    for has_session in [false, true] {
        let test = with_topic();
        let mut producer = Producer::init(&test, V2);
        producer.write(&test, "topic", 0);
        produce(&test, "topic", batch(&[&"x".repeat(1000)]));
        let mut waiting = long_poll(&test, 2000, has_session);
        assert!(is_pending(&mut waiting));
        let reads = test.metric(READS);
        produce(&test, "topic", batch(&[&"x".repeat(2000)]));
        assert!(is_pending(&mut waiting));
        assert_eq!(test.metric(READS), reads, "unstable records wake no reader");
        producer.commit();
        assert_eq!(contents(&fetched(waiting)), (vec![0, 1, 2, 3], vec![]), "{has_session}");
    }
}

#[test]
fn list_offsets_and_describe_producers_show_an_open_transaction() {
    let test = with_topic();
    let offsets = |isolation_level| {
        [-1, NOW_MS].map(|timestamp| list(&test, 7, isolation_level, &[timestamp])[0].offset)
    };
    let described = || {
        let mut partition = test.call(0, &producers_request("topic")).topics.remove(0).partitions;
        let found = partition.remove(0).active_producers.remove(0);
        (found.last_sequence, found.coordinator_epoch >= 0, found.current_txn_start_offset)
    };
    let mut producer = Producer::init(&test, V2);
    producer.write(&test, "topic", 0);
    assert_eq!((offsets(1), offsets(0), described()), ([0, -1], [1, 0], (0, false, 0)));
    producer.commit();
    aborts_once_stable(&test, "topic", 2);
    assert_eq!((offsets(1), offsets(0), described()), ([2, 0], [2, 0], (-1, true, -1)));
}

#[test]
fn a_transaction_stays_open_when_its_first_records_are_deleted() {
    let test = with_topic();
    let mut producer = Producer::init(&test, V2);
    for sequence in 0..3 {
        producer.write(&test, "topic", sequence);
    }
    assert_eq!(delete_records(&test, "topic", 2), (0, 2));
    let open = Fetch { offset: 2, ..Fetch::default() }.call(&test);
    assert_eq!((open.last_stable_offset, open.high_watermark), (2, 3));
    producer.abort();
    let waiting = Fetch { offset: 2, max_wait_ms: 60_000, ..Fetch::default() };
    assert_eq!(read(&test, waiting), (vec![2, 3], vec![0]));
}
