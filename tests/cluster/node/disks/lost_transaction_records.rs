//! Tests that after `tidelog wal accept-loss`, a `read_committed` consumer is not blocked and gets
//! no aborted record.

use std::fs;

use kafka_protocol::{
    ResponseError,
    messages::{
        AddPartitionsToTxnRequest, DescribeTransactionsRequest, EndTxnRequest,
        FindCoordinatorRequest, InitProducerIdRequest, InitProducerIdResponse, TransactionalId,
        add_partitions_to_txn_request::AddPartitionsToTxnTopic,
    },
    protocol::Request,
};
use tidelog_tests::{
    batch::{self, Batch},
    external_programs::{files_below, wait_until},
    node::{NODE_TIMEOUT, Node, Options},
    wire::{produce_request, text, topic_name},
};

use crate::disks::disk_corruption::{accept_loss, consume, stream};

const TOPIC: &str = "orders";
const STATE: &str = "__transaction_state";
const ID: &str = "billing";

#[test]
fn a_transaction_whose_marker_is_lost_blocks_no_reader() {
    let (mut node, mut producer) = start_with_one_commit();
    producer.write(&node, "aborted");
    producer.end(&node, false);
    lose_batch(&mut node, TOPIC, 3);
    assert_eq!(read_past_a_later_record(&node), "first\nlater\n");
}

/// Without the abort marker, the log shows one transaction that ends with a commit.
#[test]
fn records_whose_abort_marker_is_lost_do_not_commit_with_the_next_transaction() {
    let (mut node, mut producer) = start_with_one_commit();
    for (value, commits) in [("aborted", false), ("second", true)] {
        producer.write(&node, value);
        producer.end(&node, commits);
    }
    lose_batch(&mut node, TOPIC, 3);
    assert_eq!(read_past_a_later_record(&node), "first\nsecond\nlater\n");
}

#[test]
fn an_open_transaction_that_its_coordinator_has_lost_is_aborted() {
    let (mut node, mut producer) = start_with_one_commit();
    producer.write(&node, "open");
    // The coordinator's last record has begun the open transaction.
    let (code, end_offset) = node.wire().list_offset(STATE, -1).expect("a response");
    assert_eq!(code, 0);
    lose_batch(&mut node, STATE, end_offset - 1);
    assert_eq!(read_past_a_later_record(&node), "first\nlater\n");
    node.wait_for_log("aborted a hanging transaction");
}

/// Starts a node whose topic has a committed record at offset 0 and its marker at offset 1.
fn start_with_one_commit() -> (Node, Producer) {
    let options = Options::default().expect_log("").set("offsets.topic.num.partitions", "1");
    let node = Node::start(options.set("transaction.state.log.num.partitions", "1"));
    assert_eq!(node.wire().create_topic(TOPIC, &[]).expect("a response"), 0);
    let mut producer = Producer::init(&node);
    producer.write(&node, "first");
    producer.end(&node, true);
    (node, producer)
}

/// Stops the node, damages the batch that contains an offset, accepts the loss and restarts.
fn lose_batch(node: &mut Node, topic: &str, offset: i64) {
    let folder = node.topic_folder(topic);
    assert!(node.terminate().success());
    let mut segments = files_below(&node.dir().join(folder));
    segments.retain(|path| path.extension().is_some_and(|extension| extension == "log"));
    let [segment] = &segments[..] else { panic!("not one segment: {segments:?}") };
    let mut bytes = fs::read(segment).expect("a segment");
    let batches = batch::split(bytes.clone().into());
    let through_offset = batches.iter().take_while(|(base_offset, _)| *base_offset <= offset);
    let end_position: usize = through_offset.map(|(_, batch)| batch.len()).sum();
    bytes[end_position - 1] ^= 1;
    fs::write(segment, bytes).expect("a segment");
    let accepted = accept_loss(node, &["--yes"]);
    let printed = stream(&accepted);
    assert!(accepted.status.success() && printed.contains(&format!("| {topic}-0 ")), "{printed}");
    node.restart();
}

/// Writes the record `later`, and returns what a `read_committed` consumer gets once it reaches it.
fn read_past_a_later_record(node: &Node) -> String {
    let later = Batch::new(vec![b"later".to_vec()]).encode().freeze();
    assert_eq!(node.wire().produce(TOPIC, later).expect("a response").0, 0);
    let mut consumed = String::new();
    wait_until("the consumer reaches the later record", NODE_TIMEOUT, || {
        consumed = consume(node, TOPIC);
        consumed.contains("later")
    });
    consumed
}

/// A producer of transaction version 1, in which all its transactions have the same epoch.
pub struct Producer {
    identity: InitProducerIdResponse,
    next_sequence: i32,
}

impl Producer {
    pub fn init(node: &Node) -> Producer {
        let find = FindCoordinatorRequest::default().with_key(text(ID)).with_key_type(1);
        call(node, &find, 2, |response| response.error_code);
        let request = InitProducerIdRequest::default()
            .with_transactional_id(Some(id()))
            .with_transaction_timeout_ms(600_000);
        let identity = call(node, &request, 2, |response| response.error_code);
        Producer { identity, next_sequence: 0 }
    }

    pub fn write(&mut self, node: &Node, value: &str) {
        let topic = AddPartitionsToTxnTopic::default().with_name(topic_name(TOPIC));
        let add = AddPartitionsToTxnRequest::default()
            .with_v3_and_below_transactional_id(id())
            .with_v3_and_below_producer_id(self.identity.producer_id)
            .with_v3_and_below_producer_epoch(self.identity.producer_epoch)
            .with_v3_and_below_topics(vec![topic.with_partitions(vec![0])]);
        call(node, &add, 2, |response| {
            response.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code
        });
        let batch = Batch {
            producer_id: self.identity.producer_id.0,
            producer_epoch: self.identity.producer_epoch,
            base_sequence: self.next_sequence,
            ..Batch::new(vec![value.into()])
        };
        let mut batch = batch.encode();
        batch[22] |= 0b1_0000; // the transactional bit of the attributes
        batch::update_crc(&mut batch);
        let request = produce_request(TOPIC, batch.freeze(), -1).with_transactional_id(Some(id()));
        call(node, &request, 8, |response| response.responses[0].partition_responses[0].error_code);
        self.next_sequence += 1;
    }

    /// Ends the transaction, and waits until the coordinator has no marker left to write. It would
    /// write such a marker again after a restart.
    pub fn end(&self, node: &Node, commits: bool) {
        let request = EndTxnRequest::default()
            .with_transactional_id(id())
            .with_producer_id(self.identity.producer_id)
            .with_producer_epoch(self.identity.producer_epoch)
            .with_committed(commits);
        call(node, &request, 2, |response| response.error_code);
        let describe = DescribeTransactionsRequest::default().with_transactional_ids(vec![id()]);
        wait_until("the transaction is complete", NODE_TIMEOUT, || {
            let response = node.wire().call(&describe, 0).expect("a response");
            response.transaction_states[0].transaction_state.starts_with("Complete")
        });
    }
}

fn id() -> TransactionalId {
    TransactionalId(text(ID))
}

/// Repeats a request until it succeeds. Panics if its error is not retriable.
fn call<R: Request>(
    node: &Node,
    request: &R,
    version: i16,
    code: impl Fn(&R::Response) -> i16,
) -> R::Response {
    let (mut wire, mut last) = (node.wire(), None);
    wait_until("the request succeeds", NODE_TIMEOUT, || {
        let response = last.insert(wire.call(request, version).expect("a response"));
        let Some(error) = ResponseError::try_from_code(code(response)) else { return true };
        assert!(error.is_retriable() || error == ResponseError::ConcurrentTransactions, "{error}");
        false
    });
    last.expect("the wait ended with a response")
}
