//! Tests of producers that reuse a sequence or send batches out of order, as librdkafka can.

use kafka_protocol::messages::InitProducerIdRequest;
use tidelog_protocol::batch::builder::BatchBuilder;
use tidelog_types::{ErrorCode, ProducerEpoch, ProducerId};

use crate::{
    harness::{BrokerTest, NOW_MS, resolve},
    record_helpers::{first, idempotent, produce, produce_request, produced},
    three_broker_cluster::wait_until,
    transactional_producer::{Producer, V1, V2, aborts_once_stable, retry, transactional_id},
    transactions_in_a_cluster::{create_topic, start},
};

const SENT_BACK: (i16, i64) = (6, -1);
const UNKNOWN_PRODUCER_ID: (i16, i64) = (59, -1);
const DAY_MS: i64 = 86_400_000;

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
fn batches_that_overtook_another_are_sent_back_after_a_restart() {
    let test = with_topic(&[]);
    assert_eq!(send(&test, 1000, 0), (0, 0));
    check_overtaking(&test.restart());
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
fn librdkafkas_batches_wait_for_their_predecessors_without_a_limit() {
    let test = with_topic(&[]);
    test.software.set("librdkafka 2.12.1".into()).expect("not named before");
    let id = new_producer_id(&test);
    for sequence in 0..2 {
        assert_eq!([(); 20].map(|()| send(&test, id, sequence + 1)), [SENT_BACK; 20]);
        assert_eq!(send(&test, id, sequence), (0, sequence.into()));
    }
}

#[test]
fn a_transactions_second_batch_is_never_stored_before_its_first() {
    for version in [V1, V2] {
        let test = with_topic(&[]);
        test.software.set("librdkafka 2.12.1".into()).expect("not named before");
        let producer = Producer::init(&test, version);
        producer.add("topic");
        wait_until("the partition is verified", || {
            producer.produce(&test, "topic", 1) == SENT_BACK
        });
        assert_eq!([(); 20].map(|()| producer.produce(&test, "topic", 1)), [SENT_BACK; 20]);
        assert_eq!([0, 1].map(|sequence| producer.write(&test, "topic", sequence)), [0, 1]);
    }
}

#[test]
fn only_a_producer_that_is_older_than_its_topic_may_continue_a_sequence_there() {
    let test = with_topic(&[]);
    let old = new_producer_id(&test);
    test.create_topic("later", 1, &[]);
    test.advance_ms(10_000);
    let new = new_producer_id(&test);
    let attempts = |id| [(); 4].map(|()| produce(&test, "later", idempotent(id, 0, 5, &["value"])));
    assert_eq!(attempts(old), [SENT_BACK, (0, 0), (0, 0), (0, 0)]);
    let gap = (ErrorCode::OutOfOrderSequenceNumber.code(), -1);
    assert_eq!(attempts(new), [SENT_BACK, SENT_BACK, SENT_BACK, gap]);
}

#[test]
fn a_retry_after_five_later_batches_is_confirmed_and_not_stored_again() {
    let test = with_topic(&[]);
    for sequence in 0..8 {
        assert_eq!(send(&test, 1000, sequence), (0, sequence.into()));
    }
    assert_eq!(send(&test, 1000, 1), (ErrorCode::DuplicateSequenceNumber.code(), -1));
    assert_eq!(send(&test, 1000, 8), (0, 8));
}

#[test]
fn a_forgotten_producer_continues_in_order_after_one_retry_on_any_connection() {
    for reconnects in [false, true] {
        let mut test = with_topic(&[]);
        assert_eq!(send(&test, 1000, 0), (0, 0));
        test.advance_ms(2 * DAY_MS);
        let sequences = [1, 2, 3, 4, 5];
        let mut attempt = |sequence| {
            if reconnects {
                test.connection_state = Default::default();
            }
            send(&test, 1000, sequence)
        };
        assert_eq!(sequences.map(&mut attempt), [SENT_BACK; 5]);
        assert_eq!(sequences.map(&mut attempt), sequences.map(|offset| (0, offset.into())));
    }
}

#[test]
fn a_leader_that_sends_a_batch_back_names_itself_for_the_retry() {
    let test = with_topic(&[]);
    let request = produce_request("topic", -1, &[(0, idempotent(1000, 0, 5, &["value"]))]);
    let response = test.call(10, &request);
    let (leader, me) = (&first(&response).current_leader, test.metadata(12).brokers[0].node_id);
    assert_eq!((leader.leader_id, leader.leader_epoch), (me, test.leader_epoch("topic")));
    assert_eq!(Vec::from_iter(response.node_endpoints.iter().map(|node| node.node_id)), [me]);
}

#[test]
fn a_producer_that_reads_no_response_is_never_asked_to_retry() {
    let test = with_topic(&[]);
    let request = produce_request("topic", 0, &[(0, idempotent(1000, 0, 5, &["value"]))]);
    assert_eq!(resolve(test.send(9, &request)), Ok(None));
    assert_eq!(send(&test, 1000, 6), (0, 1));
}

#[test]
fn of_the_clients_with_old_requests_only_librdkafka_is_asked_to_retry() {
    for (software, version, expected) in [
        (None, 7, 0),
        (Some("sarama v1.45.2"), 7, 0),
        (Some("librdkafka 1.9.2"), 7, 6),
        (None, 8, 6),
    ] {
        let test = with_topic(&[]);
        if let Some(software) = software {
            test.software.set(software.into()).expect("not named before");
        }
        let request = produce_request("topic", -1, &[(0, idempotent(1000, 0, 5, &["value"]))]);
        assert_eq!(first(&test.call(version, &request)).error_code, expected, "{software:?}");
    }
}

#[test]
fn producers_that_must_retry_count_against_the_budget_and_keep_their_places() {
    let test = with_topic(&[("producer.memory.max.bytes", "65536")]);
    let refused = (1000..2000).map(|id| send(&test, id, 5)).find(|result| *result != SENT_BACK);
    assert_eq!(refused, Some((ErrorCode::NotEnoughReplicas.code(), -1)));
    assert_eq!(send(&test, 1000, 5), (0, 0));
}

fn with_topic(settings: &[(&str, &str)]) -> BrokerTest {
    let test =
        BrokerTest::with(&[settings, &[("transaction.state.log.num.partitions", "1")]].concat());
    test.create_topic("topic", 1, &[]);
    test
}

/// Returns an id whose block the partitions know as allocated.
fn new_producer_id(test: &BrokerTest) -> i64 {
    let request = InitProducerIdRequest::default().with_transactional_id(None);
    let id = retry(|| {
        let response = test.call(4, &request);
        (response.error_code, response.producer_id.0)
    });
    // The response may precede the block's publication, but that of a later change doesn't.
    test.create_topic(&format!("after-{id}"), 1, &[]);
    id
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
