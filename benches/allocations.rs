//! Counts heap allocations per request, a figure that doesn't depend on machine load.
//!
//! The count covers a request's whole path on every thread: decoding, validation, planning, the WAL
//! write and sync, and the response. The baseline is `allocations.tsv` next to this file.

use std::{
    alloc::System,
    collections::BTreeMap,
    env, fs,
    path::Path,
    sync::Mutex,
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};
use tidelog_base::lock;
use tidelog_broker::config::authorizer_settings::STANDARD_AUTHORIZER;
use tidelog_protocol::kafka_protocol::messages::{
    CreateAclsRequest, FindCoordinatorRequest, GroupId, MetadataRequest, OffsetCommitRequest,
    TopicName,
    create_acls_request::AclCreation,
    offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic},
};

use crate::{
    harness::{BrokerTest, encode, resolve, text},
    record_helpers::{Fetch, batch, first, produce_request},
    stepped_log::SteppedLog,
};

#[path = "../crates/broker/tests/broker/harness.rs"]
#[allow(dead_code, reason = "written for the broker's own tests")]
mod harness;
#[path = "../crates/broker/tests/broker/record_helpers.rs"]
#[allow(dead_code, reason = "written for the broker's own tests")]
mod record_helpers;
mod stepped_log;
#[path = "../crates/broker/tests/broker/sync_blocking_fs.rs"]
#[allow(dead_code, reason = "written for the broker's own tests")]
mod sync_blocking_fs;

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;
/// Held by each test, because the allocator counts for the whole process.
static MEASURING: Mutex<()> = Mutex::new(());

/// The fraction above the baseline that counts as a regression rather than noise. A response that
/// isn't ready at once takes two more allocations.
const TOLERANCE: f64 = 0.1;
const REQUESTS: usize = 10;
/// The number of short measurements whose minimum is used. Background activity can only add
/// allocations.
const SERIES: usize = 200;
/// The number of attempts before the test fails. A busy machine adds allocations occasionally, but
/// a regression adds them every time.
const TRIES: usize = 5;
/// How long the broker may take to load its group coordinator.
const COORDINATOR_TIMEOUT: Duration = Duration::from_secs(20);
const REGENERATE: &str = "TIDELOG_REGENERATE=1 cargo test -p tidelog-benches --test allocations";

#[test]
fn no_request_allocates_more_than_its_baseline() {
    let _alone = lock(&MEASURING);
    let measured = measure();
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("allocations.tsv");
    if env::var_os("TIDELOG_REGENERATE").is_some() {
        let lines = measured.iter().map(|(what, count)| format!("{what}\t{count:.1}\n"));
        fs::write(&path, lines.collect::<String>()).expect("the baseline is writable");
        return;
    }
    let baseline = fs::read_to_string(&path).expect("the baseline is readable");
    let baseline: BTreeMap<&str, f64> = baseline
        .lines()
        .filter_map(|line| line.split_once('\t'))
        .map(|(what, count)| (what, count.parse().expect("a number")))
        .collect();
    let is_more = |(what, count): &(&str, f64)| {
        baseline.get(what).is_none_or(|allowed| *count > allowed * (1.0 + TOLERANCE))
    };
    let mut more: Vec<_> = measured.into_iter().filter(is_more).collect();
    for _ in 1..TRIES {
        if more.is_empty() {
            break;
        }
        let again: BTreeMap<_, _> = measure().into_iter().filter(is_more).collect();
        more.retain(|(what, _)| again.contains_key(what));
    }
    assert!(
        more.is_empty(),
        "allocations a request, more than in benches/allocations.tsv: {more:?}\n\
         Where that is the price of something better, write the new baseline:\n    {REGENERATE}"
    );
}

#[test]
fn ten_thousand_acls_add_no_allocation_to_a_produce_request() {
    let _alone = lock(&MEASURING);
    let authorizer =
        [("authorizer.class.name", STANDARD_AUTHORIZER), ("authorizer.mode", "observe")];
    let (open, checked) = (BrokerTest::new(), BrokerTest::with(&authorizer));
    // Allows Write on topics with the prefixes `topic0` to `topic9999`.
    let acl = |number| {
        AclCreation::default()
            .with_resource_type(2)
            .with_resource_name(text(&format!("topic{number}")))
            .with_resource_pattern_type(4)
            .with_principal(text("User:ANONYMOUS"))
            .with_host(text("127.0.0.1"))
            .with_operation(4)
            .with_permission_type(3)
    };
    let request = CreateAclsRequest::default().with_creations((0..10_000).map(acl).collect());
    assert!(checked.call(3, &request).results.iter().all(|result| result.error_code == 0));
    for (topic, is_granted) in [("topic5000", true), ("other", false)] {
        [&open, &checked].iter().for_each(|test| _ = test.create_topic(topic, 1, &[]));
        let observed = || checked.metric("tidelog_authorizer_observed_refusals_total");
        let (before, frame) =
            (observed(), encode(9, &produce_request(topic, -1, &[(0, batch(&["x"]))])));
        let mut added =
            (0..TRIES).map(|_| of_waiting(&checked, &frame) - of_waiting(&open, &frame));
        assert!(added.any(|added| added < 0.5), "{topic}");
        assert_eq!(observed() == before, is_granted, "{topic}");
    }
}

/// Allocations of one request of each kind.
fn measure() -> Vec<(&'static str, f64)> {
    let test = BrokerTest::with(&[("offsets.topic.num.partitions", "1")]);
    test.create_topic("topic", 1, &[]);
    let values = "x".repeat(100);
    let records = batch(&[values.as_str(); 100]);
    let produce = produce_request("topic", -1, &[(0, records)]);
    assert_eq!(first(&test.call(9, &produce)).error_code, 0);
    let commit = offset_commit();
    until_groups_are_served(&test, &commit);
    let metadata = MetadataRequest::default().with_topics(None);
    let of = |frame| of_requests(&test, &frame);
    vec![
        ("produce 100 records", of(encode(9, &produce))),
        (
            "fetch 100 records",
            of(encode(12, &Fetch { max_bytes: 1, ..Fetch::default() }.request())),
        ),
        ("metadata of 2 topics", of(encode(12, &metadata))),
        ("offset commit", of(encode(8, &commit))),
        ("group commit of 8 batches", of_group_commits()),
    ]
}

fn of_requests(test: &BrokerTest, frame: &Bytes) -> f64 {
    least(|| {
        count(|| {
            for _ in 0..REQUESTS {
                let response = resolve(test.send_frame(frame.clone()));
                response.expect("the connection stays").expect("an answer");
            }
        })
    })
}

/// Counts for produce requests that always wait for their sync. Otherwise the scheduler would
/// decide which of two brokers responds at once, with fewer allocations.
fn of_waiting(test: &BrokerTest, frame: &Bytes) -> f64 {
    least(|| {
        count(|| {
            for _ in 0..REQUESTS {
                test.syncs.hold();
                let handled = test.send_frame(frame.clone());
                test.syncs.release();
                resolve(handled).expect("the connection stays").expect("a response");
            }
        })
    })
}

fn of_group_commits() -> f64 {
    let mut log = SteppedLog::new();
    least(|| {
        let counted = count(|| {
            for _ in 0..REQUESTS {
                log.enqueue(8);
                log.commit();
            }
        });
        log.spill_if_due();
        counted
    })
}

fn least(series: impl FnMut() -> usize) -> f64 {
    let counted = std::iter::repeat_with(series).take(SERIES).min().expect("a series");
    counted as f64 / REQUESTS as f64
}

fn count(work: impl FnOnce()) -> usize {
    let region = Region::new(ALLOCATOR);
    work();
    let change = region.change();
    change.allocations + change.reallocations
}

/// Builds an OffsetCommit request for one offset, from a consumer that isn't a group member.
fn offset_commit() -> OffsetCommitRequest {
    let partition = OffsetCommitRequestPartition::default().with_committed_offset(1);
    let topic = OffsetCommitRequestTopic::default()
        .with_name(TopicName(text("topic")))
        .with_partitions(vec![partition]);
    OffsetCommitRequest::default()
        .with_group_id(GroupId(text("group")))
        .with_generation_id_or_member_epoch(-1)
        .with_topics(vec![topic])
}

/// Triggers creation of the offsets topic with FindCoordinator, and waits until offset commits
/// succeed.
fn until_groups_are_served(test: &BrokerTest, commit: &OffsetCommitRequest) {
    let find = FindCoordinatorRequest::default().with_coordinator_keys(vec![text("group")]);
    test.call(4, &find);
    let started = Instant::now();
    while test.call(8, commit).topics[0].partitions[0].error_code != 0 {
        assert!(
            started.elapsed() < COORDINATOR_TIMEOUT,
            "no group is served after {COORDINATOR_TIMEOUT:?}"
        );
        thread::yield_now();
    }
}
