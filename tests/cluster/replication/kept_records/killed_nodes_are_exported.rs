//! Tests that `tidelog wal export` finds each acknowledged transaction after all nodes are killed,
//! and no part of another.

use std::{
    collections::BTreeMap,
    process::Command,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    thread,
};

use kafka_protocol::{
    messages::{
        AddPartitionsToTxnRequest, EndTxnRequest, FindCoordinatorRequest, InitProducerIdRequest,
        ProducerId, TransactionalId, add_partitions_to_txn_request::AddPartitionsToTxnTopic,
    },
    protocol::Request,
};
use serde_json::Value;
use tidelog_tests::{
    batch::{Batch, update_crc},
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::{finish, tidelog, wait_until},
    node::Options,
    topics::{NewTopic, wait_until_in_sync},
    wire::{Wire, produce_request, text, topic_name},
};

use super::TOPIC;
use crate::{options, requests::ONE_ON_EACH};

#[test]
fn transactions_under_load_are_exported_whole_and_only_if_committed() {
    let mut cluster = start(options().power_loss(), &ONE_ON_EACH);
    let is_killed = AtomicBool::new(false);
    let producers = (0..6).map(|number| Producer::init(&cluster, number, &is_killed));
    let producers = Vec::from_iter(producers);
    let acknowledged = [const { AtomicUsize::new(0) }; 6];
    let is_committed = |transaction: usize| transaction % 3 != 1;
    thread::scope(|scope| {
        for (mut producer, acknowledged) in producers.into_iter().zip(&acknowledged) {
            scope.spawn(move || {
                for transaction in 0.. {
                    producer.write(&format!("{} {transaction}", producer.number), 3)?;
                    producer.end(is_committed(transaction))?;
                    acknowledged.store(transaction + 1, Relaxed);
                }
                Some(())
            });
        }
        wait_until("each producer has ended transactions", CLUSTER_TIMEOUT, || {
            acknowledged.iter().all(|count| count.load(Relaxed) >= 12)
        });
        cluster.kill();
        is_killed.store(true, Relaxed);
    });

    let (code, mut values, errors) = export(&cluster, &[1, 2, 3]);
    assert_eq!(code, 0, "{errors}");
    let mut expected = BTreeMap::new();
    for (number, acknowledged) in acknowledged.iter().enumerate() {
        let count = acknowledged.load(Relaxed);
        let committed = (0..count).filter(|transaction| is_committed(*transaction));
        expected.extend(committed.map(|transaction| (format!("{number} {transaction}"), 3)));
        // The kill may have prevented only the response to the last commit.
        let last = values.remove(&format!("{number} {count}"));
        assert!(last.is_none() || (last == Some(3) && is_committed(count)), "{number}: {last:?}");
    }
    assert_eq!(values, expected, "{errors}");
}

#[test]
fn a_commit_without_markers_is_found_on_the_nodes_that_ran_longer() {
    let mut cluster = start(options(), &[&[3]]);
    let is_killed = AtomicBool::new(false);
    let mut producers = [0, 1, 2, 3, 4].map(|number| Producer::init(&cluster, number, &is_killed));
    let values = ["committed 1", "committed 2", "aborted 1", "aborted 2", "open"];
    for (producer, value) in producers.iter_mut().zip(values) {
        producer.write(value, 1).expect("a running cluster");
    }
    cluster[3].kill();
    for (producer, is_committed) in producers.iter_mut().zip([true, true, false, false]) {
        producer.end(is_committed).expect("a running majority");
    }
    cluster[1].kill();
    cluster[2].kill();

    let (code, found, errors) = export(&cluster, &[1, 2, 3]);
    assert_eq!(
        (code, Vec::from_iter(found.into_keys())),
        (0, values.map(String::from)[..2].to_vec()),
        "{errors}"
    );
    let open = "orders-0: left out the transaction of transactional id \"id-4\" from offset 4 on";
    assert!(errors.contains(open) && errors.matches("left out").count() == 1, "{errors}");
    for (nodes, problem) in [
        (&[1, 2][..], "orders-0 is in none of the directories"),
        (&[3], "the metadata of 1 of the 3 voters"),
    ] {
        let (code, found, errors) = export(&cluster, nodes);
        assert!(code == 1 && found.is_empty() && errors.contains(problem), "{nodes:?}: {errors}");
    }
}

fn start(options: Options, partitions: &[&[usize]]) -> Cluster {
    let options = options.set("transaction.state.log.num.partitions", "3");
    let cluster = Cluster::start(3, options.keep_leaders());
    NewTopic::on(TOPIC, partitions).create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, partitions[0].len());
    cluster
}

/// Returns the exit code, how often each value was exported, and the standard error.
fn export(cluster: &Cluster, nodes: &[usize]) -> (i32, BTreeMap<String, usize>, String) {
    let mut command = Command::new(tidelog());
    command.args(["wal", "export"]);
    for node in nodes {
        command.arg("--data-dir").arg(cluster[*node].dir());
    }
    let output = finish(command, "");
    let mut values = BTreeMap::new();
    for line in String::from_utf8_lossy(&output.stdout).lines() {
        let record: Value = serde_json::from_str(line).expect("JSON");
        *values.entry(record["value"].as_str().expect("text").to_owned()).or_default() += 1;
    }
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    (output.status.code().expect("no signal"), values, errors)
}

/// A transactional producer, of transaction version 2 if its number is odd. Its calls return `None`
/// once the cluster is killed.
struct Producer<'a> {
    number: usize,
    ports: [u16; 3],
    is_killed: &'a AtomicBool,
    id: ProducerId,
    epoch: i16,
    sequence: i32,
}

impl<'a> Producer<'a> {
    fn init(cluster: &Cluster, number: usize, is_killed: &'a AtomicBool) -> Producer<'a> {
        let ports = [1, 2, 3].map(|node| cluster[node].port());
        let producer =
            Producer { number, ports, is_killed, id: ProducerId(-1), epoch: -1, sequence: 0 };
        let name = producer.name();
        // This creates `__transaction_state`.
        let find = FindCoordinatorRequest::default().with_key(name.0.clone()).with_key_type(1);
        producer.call(&find, 2, |found| found.error_code).expect("a running cluster");
        let request = InitProducerIdRequest::default()
            .with_transactional_id(Some(name))
            .with_transaction_timeout_ms(600_000);
        let given = producer.call(&request, 2, |given| given.error_code).expect("a cluster");
        Producer { id: given.producer_id, epoch: given.producer_epoch, ..producer }
    }

    /// Writes one record to each of the first partitions.
    fn write(&mut self, value: &str, partitions: i32) -> Option<()> {
        let topic = AddPartitionsToTxnTopic::default().with_name(topic_name(TOPIC));
        let add = AddPartitionsToTxnRequest::default()
            .with_v3_and_below_transactional_id(self.name())
            .with_v3_and_below_producer_id(self.id)
            .with_v3_and_below_producer_epoch(self.epoch)
            .with_v3_and_below_topics(vec![topic.with_partitions((0..partitions).collect())]);
        if !self.is_version_2() {
            self.call(&add, 2, |added| {
                added.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code
            })?;
        }
        let batch = Batch::new(vec![value.into()]);
        let (producer_id, producer_epoch, base_sequence) = (self.id.0, self.epoch, self.sequence);
        let mut batch = Batch { producer_id, producer_epoch, base_sequence, ..batch }.encode();
        batch[22] |= 0b1_0000; // the transactional bit of the attributes
        update_crc(&mut batch);
        let mut request =
            produce_request(TOPIC, batch.freeze(), -1).with_transactional_id(Some(self.name()));
        for partition in 0..partitions {
            request.topic_data[0].partition_data[0].index = partition;
            self.call(&request, if self.is_version_2() { 12 } else { 8 }, |written| {
                written.responses[0].partition_responses[0].error_code
            })?;
        }
        self.sequence += 1;
        Some(())
    }

    fn end(&mut self, is_committed: bool) -> Option<()> {
        let request = EndTxnRequest::default()
            .with_transactional_id(self.name())
            .with_producer_id(self.id)
            .with_producer_epoch(self.epoch)
            .with_committed(is_committed);
        let version = if self.is_version_2() { 5 } else { 2 };
        let ended = self.call(&request, version, |ended| ended.error_code)?;
        if self.is_version_2() {
            (self.epoch, self.sequence) = (ended.producer_epoch, 0);
        }
        Some(())
    }

    /// Sends a request to each node in turn, until one accepts it.
    fn call<R: Request>(
        &self,
        request: &R,
        version: i16,
        error_code: impl Fn(&R::Response) -> i16,
    ) -> Option<R::Response> {
        let mut accepted = None;
        wait_until("a node accepts the request", CLUSTER_TIMEOUT, || {
            let send = |port: &u16| Wire::connect(*port).ok()?.call(request, version).ok();
            accepted = self.ports.iter().filter_map(send).find(|it| error_code(it) == 0);
            accepted.is_some() || self.is_killed.load(Relaxed)
        });
        accepted
    }

    fn name(&self) -> TransactionalId {
        TransactionalId(text(&format!("id-{}", self.number)))
    }

    fn is_version_2(&self) -> bool {
        self.number % 2 == 1
    }
}
