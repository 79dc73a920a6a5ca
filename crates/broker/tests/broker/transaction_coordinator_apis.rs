//! Tests of the APIs that the transaction coordinator serves, in all their versions.

use tidelog_net::CloseReason;
use tidelog_protocol::ApiKey;
use tidelog_protocol::kafka_protocol::messages::{
    AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, ApiVersionsRequest,
    DescribeTransactionsRequest, EndTxnRequest, InitProducerIdRequest, ListTransactionsRequest,
    TopicName, TransactionalId, TxnOffsetCommitRequest,
    add_partitions_to_txn_request::{AddPartitionsToTxnTopic, AddPartitionsToTxnTransaction},
    txn_offset_commit_request::{TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic},
};
use tidelog_types::ErrorCode;

use crate::{
    harness::{BrokerTest, NOW_MS, resolve, text},
    three_broker_cluster::wait_until,
    transactional_producer::{Producer, V1, aborts_once_stable},
};

const ID: &str = "payments";

fn broker_with(settings: &[(&str, &str)]) -> BrokerTest {
    let few =
        [("transaction.state.log.num.partitions", "2"), ("offsets.topic.num.partitions", "1")];
    let test = BrokerTest::with(&[&few, settings].concat());
    test.create_topic("topic", 2, &[]);
    test
}

fn id(id: &str) -> TransactionalId {
    TransactionalId(text(id))
}

fn code(wire: i16) -> ErrorCode {
    ErrorCode::from_wire(wire).expect("a known code")
}

fn init_request(transactional_id: &str) -> InitProducerIdRequest {
    let request = InitProducerIdRequest::default().with_transaction_timeout_ms(60_000);
    request.with_transactional_id(Some(id(transactional_id)))
}

fn end_request(producer: &Producer<'_>) -> EndTxnRequest {
    let request = EndTxnRequest::default().with_transactional_id(id(ID)).with_committed(true);
    request.with_producer_id(producer.id.into()).with_producer_epoch(producer.epoch)
}

/// Sends AddPartitionsToTxn, and returns each partition's error.
fn add(
    test: &BrokerTest,
    version: i16,
    producer: &Producer<'_>,
    partitions: &[(&str, i32)],
) -> Vec<ErrorCode> {
    let topics = partitions.iter().map(|(name, partition)| {
        let topic = AddPartitionsToTxnTopic::default().with_name(TopicName(text(name)));
        topic.with_partitions(vec![*partition])
    });
    let request = if version < 4 {
        producer.add_request("").with_v3_and_below_topics(topics.collect())
    } else {
        let transaction = AddPartitionsToTxnTransaction::default()
            .with_transactional_id(id(ID))
            .with_producer_id(producer.id.into())
            .with_producer_epoch(producer.epoch)
            .with_topics(topics.collect());
        AddPartitionsToTxnRequest::default().with_transactions(vec![transaction])
    };
    let response = test.call(version, &request);
    let batched = response.results_by_transaction.iter().flat_map(|one| &one.topic_results);
    let topics = batched.chain(&response.results_by_topic_v3_and_below);
    topics.map(|topic| code(topic.results_by_partition[0].partition_error_code)).collect()
}

/// Checks one version of an API on a broker that has never seen a transactional id.
pub fn check_api(test: &BrokerTest, key: ApiKey, version: i16) {
    let (found, expected) = match key {
        ApiKey::AddPartitionsToTxn => {
            (test.call(version, &AddPartitionsToTxnRequest::default()).error_code, ErrorCode::None)
        }
        ApiKey::AddOffsetsToTxn => {
            let response = test.call(version, &AddOffsetsToTxnRequest::default());
            (response.error_code, ErrorCode::InvalidProducerIdMapping)
        }
        ApiKey::EndTxn => {
            let response = test.call(version, &EndTxnRequest::default());
            (response.error_code, ErrorCode::InvalidProducerIdMapping)
        }
        ApiKey::TxnOffsetCommit => {
            let partitions = vec![TxnOffsetCommitRequestPartition::default()];
            let topic = TxnOffsetCommitRequestTopic::default().with_name(TopicName(text("topic")));
            let request = TxnOffsetCommitRequest::default().with_group_id(text("group").into());
            let response =
                test.call(version, &request.with_topics(vec![topic.with_partitions(partitions)]));
            // The broker's metadata may be behind that of the producer's coordinator.
            let found = code(response.topics[0].partitions[0].error_code);
            return assert!(found.is_retriable(), "v{version}: {found:?}");
        }
        ApiKey::ListTransactions => {
            (test.call(version, &ListTransactionsRequest::default()).error_code, ErrorCode::None)
        }
        ApiKey::DescribeTransactions => {
            let request = DescribeTransactionsRequest::default();
            let response = test.call(version, &request.with_transactional_ids(vec![id("absent")]));
            (response.transaction_states[0].error_code, ErrorCode::TransactionalIdNotFound)
        }
        other => panic!("{other:?} is not the transaction coordinator's"),
    };
    assert_eq!(code(found), expected, "{key:?} v{version}");
}

#[test]
fn a_new_cluster_offers_transaction_version_2() {
    let request = ApiVersionsRequest::default()
        .with_client_software_name(text("test"))
        .with_client_software_version(text("1"));
    let features = BrokerTest::new().call(4, &request).finalized_features;
    let feature = features.iter().find(|feature| feature.name.as_str() == "transaction.version");
    assert_eq!(feature.map(|feature| feature.max_version_level), Some(2));
}

#[test]
fn init_producer_id_rejects_what_kafka_rejects() {
    let test = broker_with(&[("transaction.max.timeout.ms", "600000")]);
    let before_find = test.call(4, &init_request(ID)).error_code;
    assert_eq!(code(before_find), ErrorCode::NotCoordinator);
    Producer::init(&test, V1);
    for (request, expected) in [
        (init_request(""), ErrorCode::InvalidRequest),
        (init_request(ID).with_producer_id(5.into()), ErrorCode::InvalidRequest),
        (
            init_request(ID).with_transaction_timeout_ms(600_001),
            ErrorCode::InvalidTransactionTimeout,
        ),
        (init_request(ID).with_transaction_timeout_ms(0), ErrorCode::InvalidTransactionTimeout),
    ] {
        assert_eq!(code(test.call(4, &request).error_code), expected, "{request:?}");
    }
}

#[test]
fn a_fenced_producer_gets_the_error_that_its_version_knows() {
    let test = broker_with(&[]);
    let fenced = Producer::init(&test, V1);
    Producer::init(&test, V1);
    let error =
        |knows| if knows { ErrorCode::ProducerFenced } else { ErrorCode::InvalidProducerEpoch };
    let add_offsets = AddOffsetsToTxnRequest::default()
        .with_transactional_id(id(ID))
        .with_producer_id(fenced.id.into())
        .with_producer_epoch(fenced.epoch);
    let init =
        init_request(ID).with_producer_id(fenced.id.into()).with_producer_epoch(fenced.epoch);
    for version in 0..=4 {
        let expected = error(version >= 2);
        assert_eq!(add(&test, version, &fenced, &[("topic", 0)]), [expected], "v{version}");
        assert_eq!(code(test.call(version, &add_offsets).error_code), expected, "v{version}");
        assert_eq!(code(test.call(version, &end_request(&fenced)).error_code), expected);
    }
    for version in 3..=5 {
        assert_eq!(code(test.call(version, &init).error_code), error(version >= 4), "v{version}");
    }
}

#[test]
fn one_invalid_partition_keeps_the_others_out_of_the_transaction() {
    let test = broker_with(&[]);
    let producer = Producer::init(&test, V1);
    for version in [3, 5] {
        for (invalid, expected) in [
            (("absent", 0), ErrorCode::UnknownTopicOrPartition),
            (("topic", 2), ErrorCode::UnknownTopicOrPartition),
            (("__transaction_state", 0), ErrorCode::TopicAuthorizationFailed),
        ] {
            let codes = add(&test, version, &producer, &[("topic", 0), invalid]);
            assert_eq!(codes, [ErrorCode::OperationNotAttempted, expected], "{invalid:?}");
        }
    }
    assert_eq!(code(test.call(3, &end_request(&producer)).error_code), ErrorCode::InvalidTxnState);
}

/// KAFKA-17754
#[test]
fn an_end_txn_on_an_abandoned_connection_closes_it_and_ends_nothing() {
    let mut test = broker_with(&[]);
    test.connection_id = 2;
    let delayed = end_request(&Producer::init(&test, V1));
    Producer::init(&test, V1).write(&test, "topic", 0);
    let delayed = delayed.with_producer_epoch(1);
    test.connection_id = 1;
    assert_eq!(resolve(test.send(3, &delayed)), Err(CloseReason::Superseded));
    test.connection_id = 2;
    assert_eq!(test.call(3, &delayed.with_committed(false)).error_code, 0);
    assert_eq!(aborts_once_stable(&test, "topic", 2), [0]);
}

#[test]
fn transactions_are_listed_and_described() {
    let test = broker_with(&[]);
    let producer = Producer::init(&test, V1);
    wait_until("the other shard serves", || test.call(4, &init_request("idle")).error_code == 0);
    assert_eq!(add(&test, 3, &producer, &[("topic", 1), ("topic", 0)]), [ErrorCode::None; 2]);

    let all = ListTransactionsRequest::default;
    let states =
        |names: &[&str]| all().with_state_filters(names.iter().map(|it| text(it)).collect());
    for (request, expected) in [
        (all(), &["idle", ID][..]),
        (states(&["Ongoing", "Asleep"]), &[ID]),
        (states(&["Dead"]), &[]),
        (all().with_producer_id_filters(vec![producer.id.into()]), &[ID]),
        (all().with_transactional_id_pattern(Some(text("i.*"))), &["idle"]),
    ] {
        let response = test.call(2, &request);
        let listed = response.transaction_states.iter().map(|it| it.transactional_id.as_str());
        let mut listed: Vec<_> = listed.collect();
        listed.sort_unstable();
        assert_eq!((response.error_code, &listed[..]), (0, expected), "{request:?}");
    }
    assert_eq!(test.call(0, &states(&["Dead", "Asleep"])).unknown_state_filters, [text("Asleep")]);
    let invalid = test.call(2, &all().with_transactional_id_pattern(Some(text("("))));
    assert_eq!(code(invalid.error_code), ErrorCode::InvalidRegularExpression);

    let ids = [ID, "absent", "", ID].map(id).to_vec();
    let request = DescribeTransactionsRequest::default().with_transactional_ids(ids);
    let described = test.call(0, &request).transaction_states;
    let codes: Vec<_> = described.iter().map(|it| code(it.error_code)).collect();
    let errors = [ErrorCode::None, ErrorCode::TransactionalIdNotFound, ErrorCode::InvalidRequest];
    assert_eq!(codes, errors);
    let open = &described[0];
    assert_eq!((open.transaction_state.as_str(), open.producer_id.0), ("Ongoing", producer.id));
    assert_eq!((open.transaction_start_time_ms, open.transaction_timeout_ms), (NOW_MS, 600_000));
    assert_eq!((open.topics.len(), &open.topics[0].partitions[..]), (1, &[0, 1][..]));
}

#[test]
fn a_transaction_is_aborted_after_its_timeout() {
    let test = broker_with(&[]);
    let producer = Producer::init(&test, V1);
    producer.write(&test, "topic", 0);
    test.advance_ms(600_001);
    test.call(0, &ListTransactionsRequest::default()); // wakes the coordinator
    assert_eq!(aborts_once_stable(&test, "topic", 2), [0]);
    assert_eq!(code(test.call(3, &end_request(&producer)).error_code), ErrorCode::ProducerFenced);
}

#[test]
fn at_the_memory_limit_new_ids_must_retry_and_open_transactions_still_commit() {
    let test = broker_with(&[("transaction.memory.max.bytes", "1048576")]);
    let mut producer = Producer::init(&test, V1);
    producer.write(&test, "topic", 0);
    let init = |number| code(test.call(4, &init_request(&format!("{number:010000}"))).error_code);
    let rejected = (0..200).map(init).find(|code| *code == ErrorCode::CoordinatorNotAvailable);
    assert!(rejected.is_some(), "200 ids of 10 kB don't fit");
    assert_eq!(test.metric("tidelog_transaction_memory_refusals_total"), 1.0);
    producer.commit();
    assert_eq!(aborts_once_stable(&test, "topic", 2), [0; 0]);
    assert_eq!(test.metric("tidelog_transaction_commits_total"), 1.0);
}
