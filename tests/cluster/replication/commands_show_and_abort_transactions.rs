//! Tests that the `tidelog` commands show, measure and abort transactions on three nodes.

use std::process::Command;

use kafka_protocol::{
    ResponseError,
    messages::{
        AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, EndTxnRequest, FindCoordinatorRequest,
        GroupId, InitProducerIdRequest, InitProducerIdResponse, TransactionalId,
        TxnOffsetCommitRequest,
        add_partitions_to_txn_request::AddPartitionsToTxnTopic,
        txn_offset_commit_request::{TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic},
    },
    protocol::Request,
};
use serde_json::{Value, json};
use tidelog_tests::{
    batch::{Batch, update_crc},
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::{finish, tidelog, wait_until, wait_with_backoff},
    groups::{commit, group_coordinated_by},
    status::{unwrapped, wait_for_finding},
    topics::{NewTopic, wait_until_in_sync},
    wire::{produce_request, text, topic_name},
};

use crate::{REPLICAS, options};

const TOPIC: &str = "orders";
/// The leader of the topic's only partition.
const LEADER: usize = 2;
/// A transactional id that a shell would interpret.
const ID: &str = "billing $(7)";

#[test]
fn a_transaction_that_blocks_readers_is_named_and_aborted() {
    let cluster = start();
    assert_eq!(run_json(&cluster, &["transaction", "list", "--all"]), json!([]));
    assert_eq!(run(&cluster, &["transaction", "describe", ID]).2, 3);
    assert!(!succeed(&cluster, &["topic", "list", "--internal"]).contains("__transaction_state"));

    let mut producer = Producer::init(&cluster);
    producer.write("committed");
    assert_eq!(producer.commit(), 0);
    producer.write("aborted");
    let consumed = |flags: &[&str]| run(&cluster, &[&["consume", TOPIC], flags].concat());
    wait_until("the first marker is replicated", CLUSTER_TIMEOUT, || {
        consumed(&[]).0 == "committed\n"
    });
    assert!(consumed(&[]).1.contains("stops at an open transaction in orders-0"));
    assert_eq!(consumed(&["--read-uncommitted"]).0, "committed\naborted\n");

    let described = &run_json(&cluster, &["transaction", "describe", ID])[0];
    let listed = run_json(&cluster, &["transaction", "list"]);
    for transaction in [described, &listed[0]] {
        assert_eq!(
            ["id", "state", "partitions"].map(|field| transaction[field].clone()),
            [json!(ID), json!("Ongoing"), json!([{"topic": TOPIC, "partition": 0}])]
        );
    }
    let (printed, error, exit) = run(&cluster, &["transaction", "describe", "nope", ID]);
    assert!(printed.starts_with(ID), "an unknown id hides no other: {printed}");
    assert_eq!((error.as_str(), exit), ("tidelog: there is no transactional id nope\n", 3));
    let named = "blocks read_committed consumers of orders-0\n    fix  if its producer is gone, \
                 abort the transaction\n    run  tidelog transaction abort 'billing $(7)'\n";
    wait_with_backoff("status names the transaction", CLUSTER_TIMEOUT, || {
        unwrapped(&run(&cluster, &["status"]).0).contains(named)
    });
    let usage = "tidelog_limit_usage_ratio{setting=\"transaction.partition.max.open\"}";
    wait_until(usage, CLUSTER_TIMEOUT, || cluster[LEADER].metric(usage).unwrap() == 1.0 / 5000.0);

    for (line, code, expected) in [
        (&["--topic", TOPIC, "--partition", "0", "--yes"][..], 1, "has a coordinator"),
        (&["billing $(8)", "--yes"], 3, "did you mean billing $(7)?"),
        (&[""], 2, "a transactional id can't be empty"),
        (&[ID], 2, "nothing is aborted: there is no terminal"),
    ] {
        let (_, error, exit) = run(&cluster, &[&["transaction", "abort"], line].concat());
        assert!(exit == code && error.contains(expected), "{line:?}: {exit}, {error}");
    }
    let flags = format!("-b {}", cluster.bootstrap());
    wait_for_finding(&flags, "transaction_blocks").run_command("--yes");
    assert_eq!(producer.commit(), ResponseError::ProducerFenced.code());
    let later = Batch::new(vec![b"later".to_vec()]).encode().freeze();
    assert_eq!(cluster[LEADER].wire().produce(TOPIC, later).expect("a response"), (0, 4));
    assert_eq!(consumed(&[]), ("committed\nlater\n".to_owned(), String::new(), 0));
    assert_eq!(run_json(&cluster, &["transaction", "list"]), json!([]));
    assert_eq!(run_json(&cluster, &["transaction", "list", "--all"])[0]["id"], ID);
    assert!(!run(&cluster, &["status"]).0.contains("transaction "));
    let (_, error, exit) = run(&cluster, &["transaction", "abort", ID, "--yes"]);
    assert!(exit == 1 && error.contains("has no open transaction"), "{error}");
}

#[test]
fn status_does_not_wait_for_writes_that_too_few_replicas_cannot_commit() {
    let mut cluster = start();
    Producer::init(&cluster).write("open");
    succeed(&cluster, &["topic", "alter", TOPIC, "-c", "min.insync.replicas=3", "--yes"]);
    cluster[3].kill();
    wait_until_in_sync(&cluster, TOPIC, REPLICAS - 1);
    let batch = Batch::new(vec![b"uncommitted".to_vec()]);
    let batch = Batch { producer_id: 7_000_000, producer_epoch: 0, base_sequence: 0, ..batch };
    let note =
        "open transactions: a partition with too few in-sync replicas has uncommitted writes";
    // A repeated batch is a duplicate.
    let request = produce_request(TOPIC, batch.encode().freeze(), 0);
    wait_with_backoff("status has the note", CLUSTER_TIMEOUT, || {
        cluster[LEADER].wire().send_one_way(&request, 8).expect("a connection");
        unwrapped(&run(&cluster, &["status"]).0).contains(note)
    });
}

#[test]
fn a_group_that_has_only_markers_and_aborted_records_left_has_no_lag() {
    let cluster = start();
    let mut producer = Producer::init(&cluster);
    producer.write("committed");
    assert_eq!(producer.commit(), 0);
    producer.write("aborted");
    succeed(&cluster, &["transaction", "abort", ID, "--yes"]);
    let (mut leader, mut coordinator) = (cluster[LEADER].wire(), cluster[1].wire());
    wait_until("both markers are replicated", CLUSTER_TIMEOUT, || {
        leader.list_offset(TOPIC, -1).expect("a response") == (0, 4)
    });
    let group = group_coordinated_by(&mut coordinator, 1);
    for (offset, lag) in [(0, 4), (1, 0), (3, 0)] {
        wait_until("a commit", CLUSTER_TIMEOUT, || {
            commit(&mut coordinator, &group, TOPIC, offset).expect("a response") == 0
        });
        for line in [&["group", "describe", &group][..], &["group", "list"]] {
            assert_eq!(run_json(&cluster, line)[0]["lag"], lag, "{line:?} at offset {offset}");
        }
    }
}

#[test]
fn consume_waits_for_the_pending_offsets_of_its_group() {
    let cluster = start();
    let records = Batch::new(vec![b"processed".to_vec(), b"next".to_vec()]).encode().freeze();
    assert_eq!(cluster[LEADER].wire().produce(TOPIC, records).expect("a response"), (0, 0));
    let group = group_coordinated_by(&mut cluster[1].wire(), 1);
    let producer = Producer::init(&cluster);
    producer.send_offset(&group, 1, 1);
    let consume = ["consume", TOPIC, "--group", &group];
    wait_until("the command gives up waiting", CLUSTER_TIMEOUT, || {
        let (printed, error, exit) = run(&cluster, &[&consume[..], &["--timeout", "1s"]].concat());
        assert_eq!((printed.as_str(), exit), ("", 4), "{error}");
        error.contains("an open transaction has pending offsets of orders-0")
    });
    assert_eq!(producer.commit(), 0);
    assert_eq!(succeed(&cluster, &consume), "next\n");
}

#[test]
fn the_transactional_load_runs_in_both_versions() {
    let cluster = start();
    let load = "bench --mode transactions --concurrency 2 --batch-records 10 --warmup 0s --quiet";
    for version in ["1", "2"] {
        // On a busy machine, no transaction may commit within a short run.
        let mut seconds = 0;
        wait_until("a run commits transactions", CLUSTER_TIMEOUT, || {
            seconds += 1;
            let line = format!("{load} --duration {seconds}s --transaction-version {version}");
            let (report, error, exit) = run(&cluster, &line.split(' ').collect::<Vec<_>>());
            let is_idle = report.contains("\n0 transactions committed");
            assert!(exit == 0 || is_idle, "{report}{error}");
            !is_idle
        });
    }
}

fn start() -> Cluster {
    let options = options().set("offsets.topic.num.partitions", "3");
    let cluster = Cluster::start(3, options.set("transaction.state.log.num.partitions", "3"));
    NewTopic::on(TOPIC, &[&[LEADER, 3, 1]]).create(&cluster[LEADER]);
    wait_until_in_sync(&cluster, TOPIC, REPLICAS);
    cluster
}

/// Runs a command, and returns its standard output, standard error and exit code.
fn run(cluster: &Cluster, line: &[&str]) -> (String, String, i32) {
    let mut command = Command::new(tidelog());
    command.args(line).env("TIDELOG_BOOTSTRAP_SERVERS", cluster.bootstrap());
    let output = finish(command, "");
    let text = |bytes| String::from_utf8(bytes).expect("text");
    (text(output.stdout), text(output.stderr), output.status.code().expect("no signal"))
}

fn succeed(cluster: &Cluster, line: &[&str]) -> String {
    let (printed, error, exit) = run(cluster, line);
    assert_eq!(exit, 0, "{line:?}: {printed}{error}");
    printed
}

fn run_json(cluster: &Cluster, line: &[&str]) -> Value {
    serde_json::from_str(&succeed(cluster, &[line, &["-o", "json"]].concat())).expect("JSON")
}

/// A producer of transaction version 1 whose transactions stay open until the test ends them.
struct Producer<'a> {
    cluster: &'a Cluster,
    identity: InitProducerIdResponse,
    next_sequence: i32,
}

impl Producer<'_> {
    fn init(cluster: &Cluster) -> Producer<'_> {
        let request = InitProducerIdRequest::default()
            .with_transactional_id(Some(id()))
            .with_transaction_timeout_ms(600_000);
        let identity = call_coordinator(cluster, &request, |response| response.error_code);
        assert_eq!(identity.error_code, 0);
        Producer { cluster, identity, next_sequence: 0 }
    }

    fn add_partition(&self) {
        let topic = AddPartitionsToTxnTopic::default().with_name(topic_name(TOPIC));
        let request = AddPartitionsToTxnRequest::default()
            .with_v3_and_below_transactional_id(id())
            .with_v3_and_below_producer_id(self.identity.producer_id)
            .with_v3_and_below_producer_epoch(self.identity.producer_epoch)
            .with_v3_and_below_topics(vec![topic.with_partitions(vec![0])]);
        let code = |response: &<AddPartitionsToTxnRequest as Request>::Response| {
            response.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code
        };
        assert_eq!(code(&call_coordinator(self.cluster, &request, code)), 0);
    }

    fn write(&mut self, value: &str) {
        self.add_partition();
        let batch = Batch {
            producer_id: self.identity.producer_id.0,
            producer_epoch: self.identity.producer_epoch,
            base_sequence: self.next_sequence,
            ..Batch::new(vec![value.into()])
        };
        let mut batch = batch.encode();
        batch[22] |= 0b1_0000; // the transactional bit of the attributes
        update_crc(&mut batch);
        let request = produce_request(TOPIC, batch.freeze(), -1).with_transactional_id(Some(id()));
        let mut leader = self.cluster[LEADER].wire();
        wait_until("the batch is written", CLUSTER_TIMEOUT, || {
            let response = leader.call(&request, 8).expect("a response");
            response.responses[0].partition_responses[0].error_code == 0
        });
        self.next_sequence += 1;
    }

    /// Adds an offset to the transaction. The node `coordinator` coordinates the group.
    fn send_offset(&self, group: &str, coordinator: usize, offset: i64) {
        let add = AddOffsetsToTxnRequest::default()
            .with_transactional_id(id())
            .with_producer_id(self.identity.producer_id)
            .with_producer_epoch(self.identity.producer_epoch)
            .with_group_id(GroupId(text(group)));
        assert_eq!(call_coordinator(self.cluster, &add, |added| added.error_code).error_code, 0);
        let partition = TxnOffsetCommitRequestPartition::default().with_committed_offset(offset);
        let topic = TxnOffsetCommitRequestTopic::default().with_name(topic_name(TOPIC));
        let request = TxnOffsetCommitRequest::default()
            .with_transactional_id(id())
            .with_producer_id(self.identity.producer_id)
            .with_producer_epoch(self.identity.producer_epoch)
            .with_group_id(add.group_id)
            .with_topics(vec![topic.with_partitions(vec![partition])]);
        let mut coordinator = self.cluster[coordinator].wire();
        wait_until("the offset is pending", CLUSTER_TIMEOUT, || {
            coordinator.call(&request, 2).expect("a response").topics[0].partitions[0].error_code
                == 0
        });
    }

    /// Returns the error code of EndTxn.
    fn commit(&self) -> i16 {
        let request = EndTxnRequest::default()
            .with_transactional_id(id())
            .with_producer_id(self.identity.producer_id)
            .with_producer_epoch(self.identity.producer_epoch)
            .with_committed(true);
        call_coordinator(self.cluster, &request, |response| response.error_code).error_code
    }
}

fn id() -> TransactionalId {
    TransactionalId(text(ID))
}

/// Sends version 2 of a request to the coordinator until the response has no retriable error.
fn call_coordinator<R: Request>(
    cluster: &Cluster,
    request: &R,
    code: impl Fn(&R::Response) -> i16,
) -> R::Response {
    let find = FindCoordinatorRequest::default().with_key(text(ID)).with_key_type(1);
    let mut last = None;
    wait_until("the coordinator responds", CLUSTER_TIMEOUT, || {
        let found = cluster[1].wire().call(&find, 2).expect("a response");
        let Ok(node @ 1..) = usize::try_from(found.node_id.0) else { return false };
        let response = last.insert(cluster[node].wire().call(request, 2).expect("a response"));
        ResponseError::try_from_code(code(response)).is_none_or(|error| {
            !error.is_retriable() && error != ResponseError::ConcurrentTransactions
        })
    });
    last.expect("the wait ended with a response")
}
