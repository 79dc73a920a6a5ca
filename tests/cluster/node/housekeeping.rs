//! Tests that a node under a light load stores its high watermarks and frees producer state.

use tidelog_tests::{
    batch::Batch,
    external_programs::wait_until,
    node::{NODE_TIMEOUT, Node, Options},
    topics::NewTopic,
};

const TOPIC: &str = "jobs";
const NOT_ENOUGH_REPLICAS: i16 = 19;

/// Starts a node. The closure sends a producer's first batch, and returns the error code.
fn start(options: Options) -> (Node, impl FnMut(i64) -> i16) {
    let node = Node::start(options);
    NewTopic::on(TOPIC, &[&[1]]).create(&node);
    let mut wire = node.wire();
    (node, move |producer_id| {
        let plain = Batch::new(vec![b"value".to_vec()]);
        let batch = Batch { producer_id, producer_epoch: 0, base_sequence: 0, ..plain };
        wire.produce(TOPIC, batch.encode().freeze()).expect("a response").0
    })
}

#[test]
fn a_node_that_is_never_idle_checkpoints_its_high_watermarks() {
    let (node, mut produce) = start(Options::default());
    let checkpoints = || node.metric("tidelog_wal_checkpoints_total").expect("a metric");
    let before = checkpoints();
    wait_until("a checkpoint", NODE_TIMEOUT, || produce(-1) == 0 && checkpoints() > before);
}

#[test]
fn a_full_producer_budget_is_reported_and_rejects_new_producers_until_others_expire() {
    let options = Options::default().set("producer.memory.max.bytes", "65536");
    let (node, mut produce) = start(options.set("producer.id.expiration.ms", "8000"));
    assert_eq!((0..2000).map(&mut produce).find(|code| *code != 0), Some(NOT_ENOUGH_REPLICAS));
    let usage = node.metric(r#"tidelog_limit_usage_ratio{setting="producer.memory.max.bytes"}"#);
    assert!(usage.expect("a metric") >= 1.0);
    wait_until("a new producer is accepted", NODE_TIMEOUT, || produce(2000) == 0);
}
