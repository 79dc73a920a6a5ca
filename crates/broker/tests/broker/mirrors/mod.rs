//! Tests of mirrors and their promotion, with a source in memory.

mod changed_sources;
mod definition;
mod failovers;
mod groups;
mod left_at_source;
mod memory_source;
mod promotion;
mod records;
mod rounds;
mod tiering;
mod verification;
mod way_back;

use std::sync::Arc;

use bytes::Bytes;
use tidelog_broker::remote_store::RemoteParts;
use tidelog_journal::env::mem::MemFileSystem;
use tidelog_protocol::{
    batch::{builder::BatchBuilder, validation},
    extensions::mirror::{
        self, MirrorDefinition, MirrorProblemKind, MirrorReport, MirrorRequest, MirrorResponse,
        Promotion, TAG, TopicReport, TopicState,
    },
    kafka_protocol::messages::{
        AlterPartitionReassignmentsRequest, DescribeClusterRequest, ElectLeadersRequest,
        ListOffsetsRequest, OffsetFetchRequest, TopicName,
        alter_partition_reassignments_request::{ReassignablePartition, ReassignableTopic},
        list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic},
        metadata_response::MetadataResponsePartition,
        offset_fetch_request::OffsetFetchRequestTopic,
    },
};
use tidelog_types::{
    Entry, ErrorCode, LeaderEpoch, ProducerEpoch, ProducerId,
    transaction_messages::TransactionResult::{Abort, Commit},
};

use self::memory_source::{MemorySource, SOURCE_EPOCH};
use crate::{
    groups::{commit, commit_codes, find_coordinator, group},
    harness::{BrokerTest, Member, NOW_MS, RUNTIME, text},
    list_offsets::epoch_end,
    record_helpers::{Fetch, batch, idempotent, produce},
    three_broker_cluster::{Node, start_three_nodes_with_sources, voters, wait_until},
    tiered_storage::{EARLIEST, LATEST},
    transactional_producer::{Producer, V1, V2, aborts_once_stable, retry, watermarks},
};

const MIRROR: &str = "old";
/// The first leader epoch of a mirrored topic.
const FIRST_EPOCH: i32 = SOURCE_EPOCH + 1_000_000;
/// An offset that doesn't fit into 32 bits.
const FAR: i64 = 1 << 33;
const SETTINGS: &[(&str, &str)] =
    &[("offsets.topic.num.partitions", "1"), ("transaction.state.log.num.partitions", "1")];
const COMPACTED: &[(&str, &str)] = &[("cleanup.policy", "compact")];

/// Starts a standalone broker with [`SETTINGS`] and these.
fn start(source: &MemorySource, settings: &[(&str, &str)]) -> BrokerTest {
    start_on(MemFileSystem::new(), source, None, settings)
}

fn start_on(
    fs: MemFileSystem,
    source: &MemorySource,
    remote: Option<RemoteParts>,
    settings: &[(&str, &str)],
) -> BrokerTest {
    let member = Member { sources: Arc::new(source.clone()), remote, ..Member::standalone() };
    BrokerTest::start_as(member, fs, &[SETTINGS, settings].concat())
}

fn restart(test: BrokerTest, source: &MemorySource) -> BrokerTest {
    start_on(test.stop(), source, None, &[])
}

/// Starts a standalone broker that mirrors all topics.
fn mirroring(source: &MemorySource) -> BrokerTest {
    let test = start(source, &[]);
    create(&test, definition(&[]));
    test
}

/// Starts three voters, whose new topics have three replicas.
fn start_cluster(
    source: &MemorySource,
    remote: Option<RemoteParts>,
    settings: &[(&'static str, &'static str)],
) -> Vec<Node> {
    let settings = [SETTINGS, &[("default.replication.factor", "3")], settings].concat();
    let nodes = start_three_nodes_with_sources(&settings, remote, Arc::new(source.clone()));
    let is_ready = |node: &Node| voters(node) == 3 && node.test.metadata(12).brokers.len() == 3;
    wait_until("three vote", || nodes.iter().all(is_ready));
    nodes
}

fn call(test: &BrokerTest, request: &MirrorRequest) -> Result<MirrorResponse, (ErrorCode, String)> {
    let _timers = RUNTIME.enter();
    let fields = [(TAG, mirror::encode(request))].into();
    let response =
        test.call(0, &DescribeClusterRequest::default().with_unknown_tagged_fields(fields));
    let code = ErrorCode::from_wire(response.error_code).expect("a known code");
    let field = response.unknown_tagged_fields.get(&TAG);
    let decoded = field.and_then(|field| mirror::decode(field));
    decoded.ok_or((code, response.error_message.unwrap_or_default().to_string()))
}

/// Repeats a request while the controller changes.
#[track_caller]
fn execute(test: &BrokerTest, request: &MirrorRequest) -> MirrorResponse {
    retry(|| match call(test, request) {
        Ok(response) => (0, response),
        Err((code, text)) => {
            assert!(code.is_retriable(), "{text}");
            (code.code(), MirrorResponse::default())
        }
    })
}

/// Returns a mirror of all topics, with these settings.
fn definition(configs: &[(&str, &str)]) -> MirrorDefinition {
    let configs = configs.iter().map(|(key, it)| ((*key).into(), (*it).into())).collect();
    MirrorDefinition {
        name: MIRROR.into(),
        pattern: ".*".into(),
        configs,
        ..MirrorDefinition::default()
    }
}

/// Creates a mirror, and waits for its topics.
#[track_caller]
fn create(test: &BrokerTest, definition: MirrorDefinition) {
    let created = execute(test, &MirrorRequest::Create { definition, validate_only: false });
    let topics = created.preview.expect("a preview").topics;
    wait_until("the topics exist", || topics.keys().all(|it| !partitions(test, it).is_empty()));
}

#[track_caller]
fn describe(test: &BrokerTest) -> MirrorReport {
    let request = MirrorRequest::Describe { name: Some(MIRROR.into()), with_partitions: true };
    execute(test, &request).mirrors.remove(0)
}

#[track_caller]
fn report(test: &BrokerTest, topic: &str) -> TopicReport {
    describe(test).topics.into_iter().find(|it| it.name == topic).expect("a mirrored topic")
}

/// Waits until a topic's first partition has a problem, and returns it with the topic's state.
#[track_caller]
fn await_problem(test: &BrokerTest, topic: &str) -> (TopicState, String) {
    let mut found = TopicReport::default();
    wait_until("the partition has a problem", || {
        found = report(test, topic);
        found.partitions[0].problem.is_some()
    });
    (found.state, found.partitions.remove(0).problem.unwrap_or_default())
}

/// Returns the kinds of the mirror's problems.
fn problems(test: &BrokerTest) -> Vec<MirrorProblemKind> {
    describe(test).problems.iter().map(|problem| problem.kind).collect()
}

#[track_caller]
fn promote(test: &BrokerTest, topics: Option<&str>, force: bool, validate_only: bool) -> Promotion {
    let (name, topics) = (MIRROR.into(), topics.map(str::to_owned));
    let request =
        MirrorRequest::Promote { name, topics, force, keep_own_offsets: false, validate_only };
    execute(test, &request).promotion.expect("a promotion")
}

/// Starts the next cycle at once, and returns what a planned promotion would wait for.
#[track_caller]
fn start_cycle(test: &BrokerTest) -> String {
    promote(test, None, false, true).waits_for.unwrap_or_default()
}

/// Returns after a cycle that has begun after the call. The first one may be running already.
#[track_caller]
fn run_cycle(test: &BrokerTest) -> String {
    start_cycle(test);
    start_cycle(test)
}

/// Runs cycles until the condition holds.
#[track_caller]
fn cycle_until(test: &BrokerTest, what: &str, mut condition: impl FnMut() -> bool) {
    wait_until(what, || {
        let holds = condition();
        if !holds {
            start_cycle(test);
        }
        holds
    });
}

/// Promotes the matching topics by force, and waits until they are writable.
#[track_caller]
fn force(test: &BrokerTest, topics: Option<&str>) {
    let promotion = promote(test, topics, true, false);
    assert_eq!(promotion.waits_for, None);
    await_promoted(test, &promotion);
}

/// Repeats a planned promotion until only a group or a problem is in its way, and returns that.
#[track_caller]
fn promote_planned(
    test: &BrokerTest,
    topics: Option<&str>,
    keep_own_offsets: bool,
) -> Option<String> {
    let (name, topics) = (MIRROR.into(), topics.map(str::to_owned));
    let request = MirrorRequest::Promote {
        name,
        topics,
        force: false,
        keep_own_offsets,
        validate_only: false,
    };
    start_cycle(test); // the running cycle may have found an obstacle that is gone now
    let mut promotion = Promotion::default();
    wait_until("the source stands still", || {
        promotion = execute(test, &request).promotion.expect("a promotion");
        promotion.waits_for.as_ref().is_none_or(|it| !it.contains("in the last 5 s"))
    });
    if promotion.waits_for.is_none() {
        await_promoted(test, &promotion);
    }
    promotion.waits_for
}

/// Returns the mirror's differences from its source.
fn differences(test: &BrokerTest) -> Vec<String> {
    describe(test).differences.iter().map(ToString::to_string).collect()
}

#[track_caller]
fn await_promoted(test: &BrokerTest, promotion: &Promotion) {
    let is_promoted = |topic: &String| report(test, topic).state == TopicState::Promoted;
    wait_until("the topics are promoted", || promotion.topics.iter().all(is_promoted));
}

fn keyed(key: &str, value: Option<&str>) -> Bytes {
    BatchBuilder::new(NOW_MS).record(NOW_MS, Some(key.as_bytes()), value.map(str::as_bytes)).build()
}

/// Builds a transactional batch of a producer at the source.
fn transactional(producer_id: i64, sequence: i32, key: &str) -> Bytes {
    let builder = BatchBuilder::new(NOW_MS).transactional();
    let builder = builder.producer(ProducerId(producer_id), ProducerEpoch(9), sequence);
    builder.record(NOW_MS, Some(key.as_bytes()), Some(b"value")).build()
}

/// Returns a topic's partitions, or none if it doesn't exist.
fn partitions(test: &BrokerTest, topic: &str) -> Vec<MetadataResponsePartition> {
    let mut topics = test.metadata(12).topics.into_iter();
    let found = topics.find(|it| it.name.as_ref().is_some_and(|name| **name == *topic));
    found.map_or_else(Vec::new, |topic| topic.partitions)
}

/// Looks up an offset in a topic's first partition, as soon as this broker leads it.
#[track_caller]
fn offset(leader: &BrokerTest, topic: &str, timestamp: i64) -> i64 {
    let partition = ListOffsetsPartition::default().with_timestamp(timestamp);
    let topic = ListOffsetsTopic::default().with_name(TopicName(text(topic)));
    let request = ListOffsetsRequest::default().with_replica_id((-1).into());
    let request = request.with_topics(vec![topic.with_partitions(vec![partition])]);
    retry(|| {
        let found = leader.call(8, &request).topics.remove(0).partitions.remove(0);
        (found.error_code, found.offset)
    })
}

/// Returns the batches that have records, from an offset on.
#[track_caller]
fn read(leader: &BrokerTest, topic: &str, mut from: i64) -> Vec<Entry> {
    let (end, mut entries) = (offset(leader, topic, LATEST), Vec::new());
    while from < end {
        let fetch = Fetch { topic, offset: from, max_wait_ms: 30_000, ..Fetch::default() };
        let data = fetch.call(leader);
        assert_eq!(data.error_code, 0, "the fetch at offset {from}");
        entries.extend(validation::split(data.records.expect("records")));
        let next = entries.last().map_or(from, |last| last.batch_header().next_offset().0);
        assert!(next > from, "a consumer is stuck at offset {from}");
        from = next;
    }
    comparable(entries)
}

/// Drops the leader epochs and the empty batches, in which a copy differs from its source.
fn comparable(mut entries: Vec<Entry>) -> Vec<Entry> {
    entries.retain(|entry| entry.batch_header().records_count > 0);
    for entry in &mut entries {
        entry.assign_offset_and_epoch(entry.batch_header().base_offset, LeaderEpoch::NONE);
    }
    entries
}

#[track_caller]
fn await_end(leader: &BrokerTest, topic: &str, end: i64) {
    wait_until("the records are copied", || offset(leader, topic, LATEST) >= end);
    assert_eq!(offset(leader, topic, LATEST), end);
}

/// Waits until a topic's first partition has the source's end, and compares all their batches.
#[track_caller]
fn await_copy(leader: &BrokerTest, source: &MemorySource, topic: &str) {
    let log = source.log(topic, |log| log.clone());
    await_end(leader, topic, log.end);
    let batches = log.batches.range(log.start..).map(|(_, batch)| batch.clone());
    let expected = comparable(batches.flat_map(validation::split).collect());
    assert_eq!(read(leader, topic, log.start), expected);
}

/// Returns a group's offset and leader epoch in a topic's first partition, or -1 for both.
#[track_caller]
fn committed(coordinator: &BrokerTest, group_id: &str, topic: &str) -> (i64, i32) {
    retry(|| (find_coordinator(coordinator).0, ()));
    let topic = OffsetFetchRequestTopic::default().with_name(TopicName(text(topic)));
    let request = OffsetFetchRequest::default().with_group_id(group(group_id));
    let request = request.with_topics(Some(vec![topic.with_partition_indexes(vec![0])]));
    retry(|| {
        let response = coordinator.call(7, &request);
        let found = response.topics.first().map(|topic| &topic.partitions[0]);
        let found = found.map(|it| (it.committed_offset, it.committed_leader_epoch));
        (response.error_code, found.unwrap_or_default())
    })
}

#[track_caller]
fn commit_here(test: &BrokerTest, group_id: &str, topic: &str, (offset, epoch): (i64, i32)) {
    find_coordinator(test);
    let mut request = commit(-1, "", &[(topic, offset)]).with_group_id(group(group_id));
    request.topics[0].partitions[0].committed_leader_epoch = epoch;
    retry(|| (commit_codes(test, &request)[0], ()));
}

/// Moves a topic's first partition to these nodes, and waits until the first of them leads.
#[track_caller]
fn move_to(topic: &str, replicas: &[&Node]) {
    let (test, ids) = (&replicas[0].test, Vec::from_iter(replicas.iter().map(|it| it.id.into())));
    wait_until("the node has the topic", || !partitions(test, topic).is_empty());
    let partition = ReassignablePartition::default().with_replicas(Some(ids.clone()));
    let moved = ReassignableTopic::default().with_name(TopicName(text(topic)));
    let request = AlterPartitionReassignmentsRequest::default().with_timeout_ms(10_000);
    let request = request.with_topics(vec![moved.with_partitions(vec![partition])]);
    retry(|| (test.call(0, &request).error_code, ()));
    let election = ElectLeadersRequest::default().with_topic_partitions(None);
    wait_until("the partition has moved", || {
        let state = partitions(test, topic).remove(0);
        let has_moved = state.replica_nodes == ids && state.isr_nodes.len() == ids.len();
        if has_moved && state.leader_id != ids[0] {
            test.call(2, &election);
        }
        has_moved && state.leader_id == ids[0]
    });
}

/// Waits until one of these nodes leads a topic's first partition, and returns it.
#[track_caller]
fn leader_among<'a>(nodes: &'a [Node], topic: &str) -> &'a Node {
    let leads = |node: &&Node| {
        partitions(&node.test, topic).first().is_some_and(|it| it.leader_id.0 == node.id)
    };
    let mut leader = None;
    wait_until("a node leads", || {
        leader = nodes.iter().find(leads);
        leader.is_some()
    });
    leader.expect("it was just found")
}
