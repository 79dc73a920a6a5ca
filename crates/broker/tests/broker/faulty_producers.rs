//! Tests of producers that reuse a sequence or send batches out of order, as librdkafka can.

use tidelog_protocol::batch::builder::BatchBuilder;
use tidelog_types::{ErrorCode, ProducerEpoch, ProducerId};

use crate::{
    harness::{BrokerTest, NOW_MS, resolve},
    record_helpers::{batch, first, idempotent, produce, produce_request, produced},
    three_broker_cluster::{Node, wait_until},
    transactional_producer::{Producer, V1, aborts_once_stable, retry, transactional_id},
    transactions_in_a_cluster::{create_topic, start},
};

const SENT_BACK: (i16, i64) = (6, -1);
const UNKNOWN_PRODUCER_ID: (i16, i64) = (59, -1);
const OUT_OF_ORDER: (i16, i64) = (45, -1);
const LIBRDKAFKA: &str = "librdkafka 2.12.1";

#[test]
fn a_reused_sequence_and_its_successors_are_rejected_also_after_a_power_loss() {
    let test = with_topic(&[]);
    let producer = abort_one_batch(&test, &test);
    let restarted = test.after_power_loss(1);
    check_reused_sequence(producer, &test);
    check_reused_sequence(producer.with_coordinator(&restarted), &restarted);
}

#[test]
fn a_reused_sequence_is_rejected_by_a_producer_state_from_a_snapshot() {
    let (test, idle) = (with_topic(&[]), BrokerTest::new());
    let producer = abort_one_batch(&test, &test).with_coordinator(&idle);
    let test = test.restart();
    check_reused_sequence(producer.with_coordinator(&test), &test);
}

#[test]
fn a_reused_sequence_is_rejected_after_a_failover_even_if_its_successor_arrives_first() {
    let [coordinator, leader, follower] = start(&[]);
    create_topic(&coordinator, "topic", &[&leader, &follower]);
    let producer = abort_one_batch(&coordinator.test, &leader.test);
    producer.add("topic");
    leader.kill();
    wait_until("the follower leads", || follower.test.leader_epoch("topic") > 0);
    // An attempt may fail earlier, in its verification.
    wait_until("the successor is sent back", || {
        let response = follower.test.call(V1, &producer.produce_request("topic", 1));
        assert_ne!(first(&response).error_code, 0);
        first(&response).error_message.as_ref().is_some_and(|text| text.contains("may be missing"))
    });
    check_reused_sequence(producer, &follower.test);
}

#[test]
fn successors_are_also_rejected_if_a_reused_sequence_fails_for_another_reason() {
    let test = with_topic(&[]);
    let producer = abort_one_batch(&test, &test);
    producer.add("topic");
    let mut damaged = producer.batch(0).to_vec();
    *damaged.last_mut().expect("a batch has bytes") ^= 1;
    let corrupt = (ErrorCode::CorruptMessage.code(), -1);
    assert_eq!(produce(&test, "topic", damaged.into()), corrupt);
    assert_eq!([1, 2].map(|sequence| producer.produce(&test, "topic", sequence)), [corrupt; 2]);
    check_reused_sequence(producer, &test);
}

#[test]
fn new_records_are_no_duplicate_of_a_batch_that_arrived_after_its_abort() {
    let test = with_topic(&[]);
    test.advance_ms(1000);
    let producer = abort_one_batch(&test, &test);
    let delayed_offset = producer.write(&test, "topic", 1);
    let now_ms = NOW_MS + 1000;
    let (id, epoch) = (ProducerId(producer.id), ProducerEpoch(producer.epoch));
    let batch = BatchBuilder::new(now_ms).producer(id, epoch, 1).transactional();
    let request = produce_request("topic", -1, &[(0, batch.record(now_ms, None, None).build())]);
    let request = request.with_transactional_id(Some(transactional_id()));
    assert_eq!(produced(test.send(9, &request)), UNKNOWN_PRODUCER_ID);
    assert_eq!(producer.produce(&test, "topic", 1), (0, delayed_offset), "a real duplicate");
}

#[test]
fn without_a_change_of_leader_a_gap_gets_kafkas_response_at_once() {
    for software in [LIBRDKAFKA, "apache-kafka-java 4.4.0"] {
        let mut test = with_topic(&[]);
        assert_eq!(send(&test, 1000, 0), (0, 0));
        for life in 0..2 {
            test.software.get_or_init(|| software.into());
            assert_eq!(send(&test, 1000, 2), OUT_OF_ORDER, "{software}");
            assert_eq!(send(&test, 2000 + life, 2), (0, 1 + life), "{software}");
            test = test.restart();
        }
    }
}

#[test]
fn a_producer_that_restarts_its_sequences_gets_no_batch_confirmed() {
    let [_other, _old, new] = &after_failover(&[]);
    let send_at = |timestamp, sequence| {
        let batch = BatchBuilder::new(timestamp);
        let batch = batch.producer(ProducerId(1000), ProducerEpoch(0), sequence);
        produce(&new.test, "topic", batch.record(timestamp, None, None).build())
    };
    for sequence in 0..8 {
        assert_eq!(send_at(NOW_MS, sequence), (0, sequence.into()));
    }
    assert_eq!([0, 1, 2].map(|sequence| send_at(NOW_MS + 1, sequence)), [OUT_OF_ORDER; 3]);
    let duplicate = (ErrorCode::DuplicateSequenceNumber.code(), -1);
    assert_eq!(send_at(NOW_MS, 1), duplicate, "a retry after five later batches");
    assert_eq!(send_at(NOW_MS, 8), (0, 8));
}

#[test]
fn batches_that_overtook_another_are_sent_back_after_a_failover() {
    let [other, leader, follower] = start(&[]);
    create_topic(&other, "topic", &[&leader, &follower]);
    retry(|| send(&leader.test, 1000, 0));
    leader.kill();
    assert_eq!(retry(|| send(&follower.test, 1000, 0)), 0, "a duplicate");
    check_overtaking(&follower.test);
}

#[test]
fn after_a_failover_librdkafkas_batches_wait_for_their_predecessors() {
    let [_other, _old, new] = &after_failover(&[]);
    new.test.software.set(LIBRDKAFKA.into()).expect("not named before");
    for sequence in 0..2 {
        assert_eq!([(); 10].map(|()| send(&new.test, 1000, sequence + 1)), [SENT_BACK; 10]);
        assert_eq!(send(&new.test, 1000, sequence), (0, sequence.into()));
    }
}

#[test]
fn after_a_failover_a_real_gap_in_librdkafkas_transaction_is_still_reported() {
    let [coordinator, _old, new] = &after_failover(&[]);
    new.test.software.set(LIBRDKAFKA.into()).expect("not named before");
    let producer = Producer::init(&coordinator.test, V1);
    producer.write(&new.test, "topic", 0);
    assert_eq!(producer.produce(&new.test, "topic", 2), SENT_BACK);
    wait_until("the gap is reported", || producer.produce(&new.test, "topic", 2) == OUT_OF_ORDER);
}

#[test]
fn after_a_failover_an_unknown_producer_continues_in_order_after_one_retry_on_any_connection() {
    let [_other, _old, new] = &mut after_failover(&[]);
    for (producer_id, reconnects, end_offset) in [(1000, false, 0), (2000, true, 5)] {
        let sequences = [1, 2, 3, 4, 5];
        let mut attempt = |sequence| {
            if reconnects {
                new.test.connection_state = Default::default();
            }
            send(&new.test, producer_id, sequence)
        };
        assert_eq!(sequences.map(&mut attempt), [SENT_BACK; 5]);
        let offsets = [0, 1, 2, 3, 4].map(|distance| (0, end_offset + distance));
        assert_eq!(sequences.map(&mut attempt), offsets);
    }
}

#[test]
fn a_leader_that_sends_a_batch_back_names_itself_for_the_retry() {
    let [_other, _old, new] = &after_failover(&[]);
    let request = produce_request("topic", -1, &[(0, idempotent(1000, 0, 5, &["value"]))]);
    let response = new.test.call(10, &request);
    let leader = &first(&response).current_leader;
    assert_eq!((leader.leader_id.0, leader.leader_epoch), (new.id, new.test.leader_epoch("topic")));
    let endpoints = response.node_endpoints.iter().map(|node| node.node_id.0);
    assert_eq!(Vec::from_iter(endpoints), [new.id]);
}

#[test]
fn only_a_client_that_retries_in_order_is_asked_to_retry() {
    let [_other, _old, new] = &mut after_failover(&[]);
    let request = produce_request("topic", 0, &[(0, idempotent(999, 0, 5, &["value"]))]);
    assert_eq!(resolve(new.test.send(9, &request)), Ok(None));
    assert_eq!(send(&new.test, 999, 6), (0, 1), "the batch with acks=0 is stored");
    for (producer_id, software, version, expected) in [
        (1000, None, 7, 0),
        (1001, Some("sarama v1.45.2"), 7, 0),
        (1002, Some("librdkafka 1.9.2"), 7, 6),
        (1003, None, 8, 6),
    ] {
        new.test.software = Default::default();
        if let Some(software) = software {
            new.test.software.set(software.into()).expect("not named before");
        }
        let batch = idempotent(producer_id, 0, 5, &["value"]);
        let response = new.test.call(version, &produce_request("topic", -1, &[(0, batch)]));
        assert_eq!(first(&response).error_code, expected, "{software:?}");
    }
}

#[test]
fn producers_that_must_retry_count_against_the_budget_and_keep_their_places() {
    let [_other, _old, new] = &after_failover(&[("producer.memory.max.bytes", "65536")]);
    let mut results = (1000..2000).map(|id| send(&new.test, id, 5));
    let refused = results.find(|result| *result != SENT_BACK);
    assert_eq!(refused, Some((ErrorCode::NotEnoughReplicas.code(), -1)));
    assert_eq!(send(&new.test, 1000, 5), (0, 0));
}

/// Returns the transaction coordinator, the killed leader of an empty topic, and its new leader.
fn after_failover(settings: &[(&'static str, &'static str)]) -> [Node; 3] {
    let [coordinator, old, new] = start(settings);
    create_topic(&coordinator, "topic", &[&old, &new]);
    let is_following = || produce(&new.test, "topic", batch(&["value"])) == SENT_BACK;
    wait_until("the follower knows the topic", is_following);
    old.kill();
    wait_until("the follower leads", || new.test.leader_epoch("topic") > 0);
    [coordinator, old, new]
}

fn with_topic(settings: &[(&str, &str)]) -> BrokerTest {
    let test =
        BrokerTest::with(&[settings, &[("transaction.state.log.num.partitions", "1")]].concat());
    test.create_topic("topic", 1, &[]);
    test
}

fn send(leader: &BrokerTest, producer_id: i64, sequence: i32) -> (i16, i64) {
    produce(leader, "topic", idempotent(producer_id, 0, sequence, &["value"]))
}

/// Returns a producer whose aborted transaction has used sequence 0.
fn abort_one_batch<'a>(coordinator: &'a BrokerTest, leader: &BrokerTest) -> Producer<'a> {
    let mut producer = Producer::init(coordinator, V1);
    producer.write(leader, "topic", 0);
    producer.abort();
    assert_eq!(aborts_once_stable(leader, "topic", 2), [0]);
    producer
}

/// The producer's next transaction starts at sequence 0 again, with five batches in flight.
fn check_reused_sequence(mut producer: Producer<'_>, leader: &BrokerTest) {
    producer.add("topic");
    let response = leader.call(V1, &producer.produce_request("topic", 0));
    let reused = first(&response);
    assert_eq!((reused.error_code, reused.log_start_offset), UNKNOWN_PRODUCER_ID);
    let successors = [1, 2, 3, 4].map(|sequence| producer.produce(leader, "topic", sequence));
    assert_eq!(successors, [UNKNOWN_PRODUCER_ID; 4]);
    producer.abort();
    let mut producer = producer.with_next_epoch();
    let offset = producer.write(leader, "topic", 0);
    producer.commit();
    assert_eq!(aborts_once_stable(leader, "topic", offset + 2), [0], "no other batch was stored");
}

/// The log has only sequence 0 of producer 1000. Producer 2000 is new.
fn check_overtaking(leader: &BrokerTest) {
    for (producer_id, overtaken, end_offset) in [(1000, 1, 1), (2000, 0, 6)] {
        let attempt = |distance: i32| send(leader, producer_id, overtaken + distance);
        assert_eq!([1, 2, 3, 4].map(attempt), [SENT_BACK; 4]);
        let offsets = [0, 1, 2, 3, 4].map(|distance| (0, end_offset + distance));
        assert_eq!([0, 1, 2, 3, 4].map(attempt), offsets);
    }
}
