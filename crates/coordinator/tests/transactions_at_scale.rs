//! Scale test: the time and memory that many transactional ids cost.
//!
//! This is a separate test binary because it measures the process's resident memory.

#![allow(clippy::disallowed_types, reason = "a test of speed looks at the clock")]

use std::time::{Duration, Instant};

use tidelog_coordinator::transaction::request::{TopicPartition, TransactionState};
use tidelog_coordinator::transaction::{
    TransactionMetadata, TransactionRecord, TransactionRequest, TransactionResponse,
    TransactionSettings, TransactionShard, TransactionSummary,
};
use tidelog_coordinator::{Now, RequestId};
use tidelog_testkit::check_speed;
use tidelog_types::transaction_messages::{
    CoordinatorPosition, ProducerIdAndEpoch, TransactionVersion,
};
use tidelog_types::{Offset, ProducerEpoch, ProducerId};

const IDS: i64 = 100_000;
/// One id in this many has an ongoing transaction.
const IDS_PER_TRANSACTION: i64 = 10;

/// A lookup that scanned all ids would take ten billion steps here.
#[test]
fn a_hundred_thousand_ids_load_and_are_found_in_seconds() {
    let (before, began) = (resident_bytes(), Instant::now());
    let mut shard = TransactionShard::new(TransactionSettings::default());
    for number in 0..IDS {
        let (key, value) = record(number).encode();
        shard.load(TransactionRecord::decode(&key, value.as_ref()).unwrap(), Offset(number));
    }
    let now = Now { elapsed: Duration::ZERO, wall_ms: 0, expiry_ms: 0 };
    let position = CoordinatorPosition { offset: Offset(IDS), ..CoordinatorPosition::default() };
    shard.plan_loaded(now, position).events.iter().for_each(|event| shard.replay(event));
    let used = resident_bytes().saturating_sub(before);

    for number in 0..IDS {
        let queries = vec![(ProducerId(number), partition(3))];
        let request = TransactionRequest::Find { queries, after_write: false };
        let found = TransactionResponse::Found(vec![number % IDS_PER_TRANSACTION == 0]);
        let replies = shard.plan(RequestId(0), &request, now, position).replies;
        assert_eq!(replies, [(RequestId(0), found)]);
    }
    let took = began.elapsed();
    eprintln!("{IDS} ids took {used} bytes, estimated as {}", shard.memory_bytes());
    let open = TransactionSummary { ids: 100_000, open: 10_000, oldest_open: Some(Duration::ZERO) };
    assert_eq!(shard.summary(now), open);
    // The shard's memory estimate is within a factor of two of the measured usage.
    assert!((used / 2..used * 2).contains(&shard.memory_bytes()));
    check_speed("loading and finding the ids", took, Duration::from_secs(10));
}

fn record(number: i64) -> TransactionRecord {
    let (state, partitions) = match number % IDS_PER_TRANSACTION {
        0 => (TransactionState::Ongoing, 4),
        _ => (TransactionState::CompleteCommit, 0),
    };
    let value = TransactionMetadata {
        producer: ProducerIdAndEpoch { id: ProducerId(number), epoch: ProducerEpoch(1) },
        last_producer: None,
        next_producer_id: None,
        timeout_ms: 60_000,
        state,
        partitions: (0..partitions).map(partition).collect(),
        unclean_elections: None,
        start_time_ms: 0,
        update_time_ms: 0,
        version: TransactionVersion::V1,
    };
    let transactional_id = format!("processor-of-orders-{number}").into();
    TransactionRecord { transactional_id, value: Some(value) }
}

fn partition(partition: i32) -> TopicPartition {
    TopicPartition { topic: "topic-of-orders".into(), partition }
}

/// Returns the process's resident memory, from the page count in `/proc/self/statm`.
fn resident_bytes() -> usize {
    let statm = std::fs::read_to_string("/proc/self/statm").expect("on Linux");
    let pages = statm.split(' ').nth(1).and_then(|pages| pages.parse::<usize>().ok());
    pages.expect("a number of pages") * 4_096
}
