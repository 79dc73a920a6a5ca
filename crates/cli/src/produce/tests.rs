//! Where records go while brokers come and go: scripted ones, of which each leads a partition.

use std::sync::Arc;

use clap::{Args as _, Command, FromArgMatches as _};
use kafka_protocol::messages::{
    ApiKey, ProduceResponse,
    produce_response::{PartitionProduceResponse, TopicProduceResponse},
};
use tidelog_client::requests::{METADATA_VERSION, PRODUCE_VERSION};
use tokio::task::yield_now;

use super::*;
use crate::scripted::{Script, Scripted, bind, encoded, metadata, reserve};

#[tokio::test]
async fn lines_without_keys_go_where_a_broker_is() {
    let ((first, first_port), (second, second_port)) = (bind().await, bind().await);
    let told = encoded(&metadata(&[first_port, second_port], &[1, 2]), METADATA_VERSION);
    let written = TopicProduceResponse::default()
        .with_partition_responses(vec![PartitionProduceResponse::default()]);
    let written = ProduceResponse::default().with_responses(vec![written]);
    let written = encoded(&written, PRODUCE_VERSION);
    let script: Script = Arc::new(move |key| match key {
        ApiKey::Metadata => told.clone(),
        ApiKey::Produce => written.clone(),
        _ => None,
    });
    let _first = Scripted::start(first, Arc::clone(&script));
    let second = Scripted::start(second, Arc::clone(&script));

    let line = format!("produce t --timeout 1s -b 127.0.0.1:{first_port}");
    let line = ProduceArgs::augment_args(Command::new("")).get_matches_from(line.split(' '));
    let args = ProduceArgs::from_arg_matches(&line).expect("a lawful command line");
    let (writer, _) = open(&args).await.expect("both brokers");
    let its_turn = Partitioner::new(vec![0, 1], vec![0, 1], None, 1);
    let mut producing = Producing::new(&args, writer, its_turn);

    second.stop().await;
    let (second, _) = reserve(second_port);
    while !producing.writer.has_lost_a_broker() {
        yield_now().await;
    }
    producing.write(vec![NewRecord::default()]).await.expect("partition 0 takes it");
    assert_eq!(producing.writer.written.keys().collect::<Vec<_>>(), [&0]);

    let _second = Scripted::start(second.listen(8).expect("its port"), script);
    producing.look_again = Instant::now();
    producing.write(vec![NewRecord::default()]).await.expect("a partition takes it");
    assert!(!producing.partitioner.lacks_some(), "it is back");
}
