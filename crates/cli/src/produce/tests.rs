//! Tests of partitioning while brokers stop and restart, with one scripted broker per partition.

use std::sync::Arc;

use clap::{Args as _, Command, FromArgMatches as _};
use kafka_protocol::messages::{
    ApiKey, ProduceResponse,
    produce_response::{PartitionProduceResponse, TopicProduceResponse},
};
use tidelog_admin::scripted_broker::{Script, ScriptedBroker, bind, encoded, metadata, reserve};
use tidelog_client::request_builders::{METADATA_VERSION, PRODUCE_VERSION};
use tokio::task::yield_now;

use super::*;

#[tokio::test]
async fn keyless_records_go_to_a_reachable_partition() {
    let ((first, first_port), (second, second_port)) = (bind().await, bind().await);
    let metadata_bytes = encoded(&metadata(&[first_port, second_port], &[1, 2]), METADATA_VERSION);
    let written = TopicProduceResponse::default().with_partition_responses(
        [0, 1].map(|it| PartitionProduceResponse::default().with_index(it)).into(),
    );
    let written = ProduceResponse::default().with_responses(vec![written]);
    let written = encoded(&written, PRODUCE_VERSION);
    let script: Script = Arc::new(move |key| match key {
        ApiKey::Metadata => metadata_bytes.clone(),
        ApiKey::Produce => written.clone(),
        _ => None,
    });
    let _first = ScriptedBroker::start(first, Arc::clone(&script));
    let second = ScriptedBroker::start(second, Arc::clone(&script));

    let line = format!("produce t --timeout 1m -b 127.0.0.1:{first_port}");
    let line = ProduceArgs::augment_args(Command::new("")).get_matches_from(line.split(' '));
    let args = ProduceArgs::from_arg_matches(&line).expect("a valid command line");
    let cluster = connect(&args.brokers).await.expect("the first broker");
    let (writer, _) = open(&args, cluster).await.expect("both brokers");
    let partitioner = Partitioner::new(vec![0, 1], vec![0, 1], None, 1);
    let mut producer = Producer::new(&args, writer, partitioner, None);

    second.stop().await;
    let (second, _) = reserve(second_port);
    while !producer.writer.has_closed_connection() {
        yield_now().await;
    }
    producer.assign_during_write(vec![vec![NewRecord::default()]]).await.expect("no earlier write");
    producer.write_assigned().await.expect("partition 0 takes it");
    assert_eq!(producer.writer.written.keys().collect::<Vec<_>>(), [&0]);

    let _second = ScriptedBroker::start(second.listen(8).expect("its port"), script);
    producer.recheck_at = Instant::now();
    producer.assign_during_write(vec![vec![NewRecord::default()]]).await.expect("no earlier write");
    producer.write_assigned().await.expect("a partition takes it");
    assert!(!producer.partitioner.has_unreachable(), "it is back");
}
