//! Tests of transactional Produce requests and their markers on one broker.

use std::task::{Context, Waker};

use tidelog_net::Handled;
use tidelog_protocol::kafka_protocol::messages::{
    DeleteTopicsRequest, ProduceRequest, TopicName, WriteTxnMarkersRequest,
    write_txn_markers_request::{WritableTxnMarker, WritableTxnMarkerTopic},
};
use tidelog_types::ErrorCode;

use crate::{
    harness::{BrokerTest, RUNTIME, decode, resolve, text},
    record_helpers::{Fetch, batch, batches, first, produce},
    three_broker_cluster::wait_until,
    transactional_producer::{OLD_V1, Producer, V1, V2, aborts_once_stable, watermarks},
};

fn broker_with_topic() -> BrokerTest {
    let test = BrokerTest::with(&[("transaction.state.log.num.partitions", "2")]);
    test.create_topic("topic", 1, &[]);
    test
}

fn rejected(code: ErrorCode) -> (i16, i64) {
    (code.code(), -1)
}

#[test]
fn a_batch_right_after_the_previous_transaction_needs_no_retry() {
    for (version, sequences) in [(V1, [0, 1, 2]), (V2, [0, 0, 0])] {
        let test = broker_with_topic();
        let mut producer = Producer::init(&test, version);
        for (sequence, offset) in sequences.into_iter().zip([0, 2, 4]) {
            producer.add("topic");
            assert_eq!(producer.produce(&test, "topic", sequence), (0, offset));
            assert_eq!(watermarks(&test, "topic"), (offset, offset + 1));
            if offset == 2 { producer.abort() } else { producer.commit() }
        }
        assert_eq!(aborts_once_stable(&test, "topic", 6), [2], "version {version}");
        assert_eq!(test.metric("tidelog_transaction_marker_retries_total"), 0.0);
    }
}

#[test]
fn only_the_first_batch_of_a_transaction_waits_for_the_coordinator() {
    let test = broker_with_topic();
    let producer = Producer::init(&test, V2);
    for (sequence, waits) in [(0, true), (1, false)] {
        let handled = test.send(V2, &producer.produce_request("topic", sequence));
        assert_eq!(matches!(handled, Handled::Wait(_)), waits);
        assert_eq!(produced(V2, handled), (0, sequence.into()));
    }
}

#[test]
fn a_recompressed_batch_stays_in_its_transaction() {
    let test = broker_with_topic();
    test.create_topic("gzip", 1, &[("compression.type", "gzip")]);
    let mut producer = Producer::init(&test, V2);
    producer.write(&test, "gzip", 0);
    assert_eq!(watermarks(&test, "gzip"), (0, 1));
    producer.abort();
    assert_eq!(aborts_once_stable(&test, "gzip", 2), [0]);
    assert_eq!(batches(&Fetch { topic: "gzip", ..Fetch::default() }.call(&test)), [(0, 1), (1, 1)]);
    assert_eq!(test.metric("tidelog_produce_recompressed_batches_total"), 1.0);
}

/// KIP-890
#[test]
fn a_batch_that_arrives_after_its_abort_opens_no_transaction() {
    for (version, code) in [
        (OLD_V1, ErrorCode::InvalidTxnState),
        (V1, ErrorCode::TransactionAbortable),
        (V2, ErrorCode::InvalidProducerEpoch),
    ] {
        let test = broker_with_topic();
        let mut producer = Producer::init(&test, version);
        producer.write(&test, "topic", 0);
        let delayed = producer;
        producer.abort();
        assert_eq!(aborts_once_stable(&test, "topic", 2), [0]);
        // Until the coordinator has learned that the marker is safe, the error is retriable.
        let late = || delayed.produce(&test, "topic", 1);
        wait_until("the error is final", || late() != rejected(ErrorCode::NotEnoughReplicas));
        assert_eq!(late(), rejected(code), "version {version}");
        assert_eq!(watermarks(&test, "topic"), (2, 2));
    }
}

/// KAFKA-14884
#[test]
fn a_batch_whose_abort_follows_its_verification_opens_no_transaction() {
    for version in [V1, V2] {
        let test = broker_with_topic();
        let mut producer = Producer::init(&test, version);
        producer.add("topic");
        let Handled::Wait(mut verifying) =
            test.send(version, &producer.produce_request("topic", 0))
        else {
            panic!("a first batch is verified");
        };
        // The coordinator gets the verification before the abort, but its response waits for the
        // sync of an earlier add.
        test.create_topic("other", 1, &[]);
        test.syncs.hold();
        let add = test.send(3, &producer.add_request("other"));
        test.syncs.until_held();
        let _context = RUNTIME.enter();
        assert!(verifying.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        test.syncs.release();
        resolve(add).expect("the connection stays");
        producer.abort();
        assert_eq!(aborts_once_stable(&test, "topic", 1), [0; 0]);
        assert_ne!(produced(version, Handled::Wait(verifying)).0, 0, "version {version}");
        assert_eq!(watermarks(&test, "topic"), (1, 1));
    }
}

/// KAFKA-14920
#[test]
fn a_second_batch_does_not_overtake_one_whose_verification_failed() {
    let test = broker_with_topic();
    let producer = Producer::init(&test, V1);
    test.syncs.hold();
    let add = test.send(3, &producer.add_request("topic"));
    test.syncs.until_held();
    let retriable = rejected(ErrorCode::NotEnoughReplicas);
    assert_eq!(producer.produce(&test, "topic", 0), retriable, "the verification times out");
    test.syncs.release();
    resolve(add).expect("the connection stays");
    let results = [1, 0, 1].map(|sequence| producer.produce(&test, "topic", sequence));
    assert_eq!(results, [retriable, (0, 0), (0, 1)]);
}

#[test]
fn a_batch_needs_the_transactional_id_and_the_epoch_of_its_producer() {
    let test = broker_with_topic();
    let (fenced, producer) = (Producer::init(&test, V2), Producer::init(&test, V2));
    let mut stranger = producer;
    stranger.id += 1;
    let mut mixed = producer.produce_request("topic", 0);
    mixed.topic_data.extend(stranger.produce_request("topic", 0).topic_data);
    let anonymous = producer.produce_request("topic", 0).with_transactional_id(None);
    for (request, code) in [
        (fenced.produce_request("topic", 0), ErrorCode::InvalidProducerEpoch),
        (stranger.produce_request("topic", 0), ErrorCode::InvalidProducerIdMapping),
        (mixed, ErrorCode::InvalidProducerIdMapping),
        (anonymous, ErrorCode::TransactionalIdAuthorizationFailed),
        (producer.produce_request("__transaction_state", 0), ErrorCode::InvalidTopicException),
    ] {
        assert_eq!(produced(V2, test.send(V2, &request)), rejected(code));
    }
    assert_eq!(produce(&test, "topic", batch(&["first"])), (0, 0));
}

#[test]
fn a_transaction_ends_although_one_of_its_topics_was_deleted() {
    let test = broker_with_topic();
    test.create_topic("deleted", 1, &[]);
    let mut producer = Producer::init(&test, V2);
    producer.write(&test, "deleted", 0);
    producer.write(&test, "topic", 0);
    delete_topic(&test, "deleted");
    producer.commit();
    assert_eq!(producer.write(&test, "topic", 0), 2, "the next transaction begins");
}

#[test]
fn a_tool_ends_no_transaction_that_its_coordinator_runs() {
    let test = broker_with_topic();
    let mut producer = Producer::init(&test, V2);
    producer.write(&test, "topic", 0);
    let (id, epoch) = (producer.id, producer.epoch);
    for (topic, id, epoch, commits, code) in [
        ("topic", id, epoch, false, ErrorCode::ConcurrentTransactions),
        ("topic", id, epoch, true, ErrorCode::InvalidRequest),
        ("topic", id, epoch + 1, false, ErrorCode::InvalidProducerEpoch),
        ("topic", id + 1, epoch, false, ErrorCode::InvalidTxnState),
        ("unknown", id, epoch, false, ErrorCode::UnknownTopicOrPartition),
    ] {
        assert_eq!(write_marker(&test, 1, topic, (id, epoch), commits), code);
    }
    producer.commit();
    assert_eq!(aborts_once_stable(&test, "topic", 2), [0; 0]);
}

#[test]
fn a_tool_aborts_a_hanging_transaction() {
    let (test, producer) = with_hanging_transaction();
    let code = write_marker(&test, 1, "topic", producer, false);
    // On a slow machine, the leader's own check may come first.
    assert!(matches!(code, ErrorCode::None | ErrorCode::InvalidTxnState), "{code:?}");
    assert_eq!(Fetch::default().call(&test).high_watermark, 2);
    assert_eq!(aborts_once_stable(&test, "topic", 2), [0]);
}

#[test]
fn a_restarted_leader_aborts_a_hanging_transaction() {
    let test = with_hanging_transaction().0.restart();
    assert_eq!(aborts_once_stable(&test, "topic", 2), [0]);
}

#[test]
#[ignore = "waits for the periodic check for hanging transactions"]
fn a_leader_reports_a_hanging_transaction_and_aborts_it_without_an_election() {
    let (test, _) = with_hanging_transaction();
    let open = || test.metric("tidelog_partition_transactions_open");
    wait_until("the transaction is counted", || open() == 1.0);
    assert_eq!(aborts_once_stable(&test, "topic", 2), [0]);
    wait_until("the gauge is reset", || open() == 0.0);
    assert_eq!(test.metric("tidelog_hanging_transactions_aborted_total"), 1.0);
}

/// Returns a broker whose coordinator has lost an open transaction, and its producer.
fn with_hanging_transaction() -> (BrokerTest, (i64, i16)) {
    let test = broker_with_topic();
    let producer = Producer::init(&test, V2);
    producer.write(&test, "topic", 0);
    let lost = (producer.id, producer.epoch);
    delete_topic(&test, "__transaction_state");
    Producer::init(&test, V2);
    (test, lost)
}

/// Sends WriteTxnMarkers for partition 0 of a topic, and returns its result.
pub fn write_marker(
    test: &BrokerTest,
    version: i16,
    topic: &str,
    (producer_id, epoch): (i64, i16),
    commits: bool,
) -> ErrorCode {
    let topic = WritableTxnMarkerTopic::default().with_name(TopicName(text(topic)));
    let marker = WritableTxnMarker::default()
        .with_producer_id(producer_id.into())
        .with_producer_epoch(epoch)
        .with_transaction_result(commits)
        .with_topics(vec![topic.with_partition_indexes(vec![0])]);
    let response =
        test.call(version, &WriteTxnMarkersRequest::default().with_markers(vec![marker]));
    let code = response.markers[0].topics[0].partitions[0].error_code;
    ErrorCode::from_wire(code).expect("a known code")
}

pub fn delete_topic(test: &BrokerTest, name: &str) {
    let request = DeleteTopicsRequest::default().with_topic_names(vec![TopicName(text(name))]);
    assert_eq!(test.call(5, &request.with_timeout_ms(10_000)).responses[0].error_code, 0);
}

fn produced(version: i16, handled: Handled) -> (i16, i64) {
    let frame = resolve(handled).expect("the connection stays").expect("a response");
    let response = decode::<ProduceRequest>(version, frame);
    (first(&response).error_code, first(&response).base_offset)
}
