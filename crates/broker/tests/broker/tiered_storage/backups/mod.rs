//! Tests of restore points, and of restores from them.

mod cancellations;
mod damage;
mod points;
mod restored_topics;
mod restores;
mod sweeps;

use tidelog_protocol::{
    batch::{record_iterator::Records, validation},
    extensions::{
        backup::{
            BackupReport, BackupRequest, PointQuery, PointReference, PointSummary, RestoreProgress,
            Verified, VerifyCursor, from_tagged_fields, to_tagged_fields,
        },
        node_report::NodeReport,
        problem_kinds::ProblemKind,
    },
    kafka_protocol::messages::{
        DescribeClusterRequest, ListOffsetsRequest, TopicName,
        list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic},
    },
};
use tidelog_types::{ErrorCode, Uuid};

use super::{
    maintenance::{await_sweep, shorten_retention},
    *,
};
use crate::{
    harness::{RUNTIME, text},
    topics::delete,
    transactional_producer::retry,
};

/// With this interval, only requests take points.
pub const BACKUPS: &[(&str, &str)] = &[
    ("backup.enable", "true"),
    ("backup.interval.ms", "3600000"),
    ("offsets.topic.num.partitions", "2"),
    ("transaction.state.log.num.partitions", "2"),
    ("log.cleaner.backoff.ms", "20"),
];
const COMPACTED: &[(&str, &str)] = &[
    ("cleanup.policy", "compact"),
    ("segment.bytes", "1024"),
    ("min.cleanable.dirty.ratio", "0.01"),
    ("delete.retention.ms", "0"),
];

/// A record's offset, key and value.
type Record = (i64, Option<Bytes>, Option<Bytes>);

pub(super) fn call(
    test: &BrokerTest,
    request: &BackupRequest,
) -> Result<BackupReport, (ErrorCode, String)> {
    let _timers = RUNTIME.enter();
    let request =
        DescribeClusterRequest::default().with_unknown_tagged_fields(to_tagged_fields(request));
    let response = test.call(0, &request);
    let code = ErrorCode::from_wire(response.error_code).expect("a known code");
    let message = response.error_message.unwrap_or_default().to_string();
    from_tagged_fields(&response.unknown_tagged_fields).ok_or((code, message))
}

/// Starts a broker with backups and these settings.
pub(super) fn with_backups(settings: &[(&str, &str)]) -> (BrokerTest, MemoryStore) {
    let store = MemoryStore::default();
    (start(remote_parts(&store), MemFileSystem::new(), &[BACKUPS, settings].concat()), store)
}

/// Starts a new cluster of one node without backups.
pub fn new_cluster(
    store: &MemoryStore,
    fs: MemFileSystem,
    settings: &[(&str, &str)],
) -> BrokerTest {
    let mut member = Member { remote: Some(remote_parts(store)), ..Member::standalone() };
    member.identity.cluster_id = Uuid([3; 16]);
    BrokerTest::start_as(member, fs, &[SETTINGS, &BACKUPS[2..], settings].concat())
}

/// Takes a point that has a time of its own, and that a retry would not improve.
#[track_caller]
fn take_any_point(test: &BrokerTest) -> PointSummary {
    test.jump_ms(1);
    let mut taken = None;
    wait_until("a point is taken", || {
        taken = call(test, &BackupRequest::Create { after: None }).expect("a report").point;
        taken.as_ref().is_some_and(|point| !point.is_catching_up)
    });
    taken.expect("a point")
}

/// On a busy machine, a pause or an upload may take too long.
#[track_caller]
pub fn take_point(test: &BrokerTest) -> PointSummary {
    let mut point = PointSummary::default();
    wait_until("a point is complete", || {
        point = take_any_point(test);
        point.failed_count == 0
    });
    point
}

#[track_caller]
fn delete_topic(test: &BrokerTest, name: &str) {
    let _timers = RUNTIME.enter();
    test.jump_ms(1);
    assert_eq!(delete(test, name), 0);
}

pub fn topic_query(name: &str, new_name: &str) -> PointQuery {
    PointQuery { topic: Some((name.into(), new_name.into())), ..PointQuery::default() }
}

pub fn cluster_query(point: &PointSummary) -> PointQuery {
    let prefix = Some(point.reference.prefix.clone());
    PointQuery { prefix, at_ms: Some(point.time_ms), topic: None }
}

fn preview(test: &BrokerTest, query: PointQuery) -> Result<PointSummary, (ErrorCode, String)> {
    call(test, &BackupRequest::Preview(query)).map(|report| report.point.expect("a point"))
}

#[track_caller]
fn begin_restore(test: &BrokerTest, query: PointQuery) {
    let point = preview(test, query).expect("a point");
    call(test, &BackupRequest::Restore(point.reference)).expect("a restore");
}

fn progress(test: &BrokerTest) -> RestoreProgress {
    call(test, &BackupRequest::Progress).expect("a report").progress.expect("a restore")
}

/// Waits for the end of the restore, and returns its error.
#[track_caller]
fn await_restore(test: &BrokerTest) -> Option<String> {
    wait_until("the restore ends", || progress(test).step.is_none());
    progress(test).error
}

#[track_caller]
pub fn restore(test: &BrokerTest, query: PointQuery) {
    begin_restore(test, query);
    assert_eq!(await_restore(test), None);
}

/// Returns the damage in a point.
pub(super) fn verify(test: &BrokerTest, point: &PointSummary) -> Vec<String> {
    read_point(test, point).damage
}

fn read_point(test: &BrokerTest, point: &PointSummary) -> Verified {
    let (mut next, mut all) = (Some(VerifyCursor::default()), Verified::default());
    while let Some(cursor) = next {
        let request = BackupRequest::Verify { point: point.reference.clone(), cursor };
        let verified = call(test, &request).expect("a report").verified.expect("a result");
        all.damage.extend(verified.damage);
        all.damaged_offsets.extend(verified.damaged_offsets);
        next = verified.cursor;
    }
    all
}

pub(super) fn report(test: &BrokerTest) -> NodeReport {
    let request = DescribeClusterRequest::default();
    let request = request.with_unknown_tagged_fields(NodeReport::request_fields());
    NodeReport::from_tagged_fields(&test.call(0, &request).unknown_tagged_fields).expect("a report")
}

/// Returns the details of the node's problems of one kind.
pub fn problems(test: &BrokerTest, kind: ProblemKind) -> Vec<String> {
    report(test).problems.into_iter().filter(|it| it.kind == kind).map(|it| it.detail).collect()
}

fn holds(store: &MemoryStore) -> usize {
    store.objects().keys().filter(|key| key.contains("/holds/")).count()
}

/// Produces one batch for each of these offsets, with the offset as the value.
fn write(test: &BrokerTest, topic: &str, offsets: Range<i64>) {
    for offset in offsets {
        assert_eq!(put(test, topic, "key", Some(&format!("{offset:100}"))), offset);
    }
}

fn put(test: &BrokerTest, topic: &str, key: &str, value: Option<&str>) -> i64 {
    let batch = BatchBuilder::new(NOW_MS);
    let batch = batch.record(NOW_MS, Some(key.as_bytes()), value.map(str::as_bytes)).build();
    retry(|| produce(test, topic, batch.clone()))
}

/// Returns the log start offset, and all records from there on.
#[track_caller]
fn read(test: &BrokerTest, topic: &str) -> (i64, Vec<Record>) {
    let fetch = |offset, max_wait_ms| Fetch { topic, offset, max_wait_ms, ..Fetch::default() };
    let list_offset = |timestamp| {
        let partition = ListOffsetsPartition::default().with_timestamp(timestamp);
        let topic = ListOffsetsTopic::default().with_name(TopicName(text(topic)));
        let request = ListOffsetsRequest::default().with_replica_id((-1).into());
        let request = request.with_topics(vec![topic.with_partitions(vec![partition])]);
        retry(|| {
            let found = test.call(7, &request).topics.remove(0).partitions.remove(0);
            (found.error_code, found.offset)
        })
    };
    let [start, end] = [EARLIEST, LATEST].map(list_offset);
    let (mut from, mut records) = (start, Vec::new());
    while from < end {
        let data = fetch(from, 30_000).call(test);
        if data.error_code == ErrorCode::OffsetOutOfRange.code() && list_offset(EARLIEST) > from {
            return read(test, topic); // retention has deleted records meanwhile
        }
        assert_eq!(data.error_code, 0, "the fetch at offset {from}");
        for entry in validation::split(data.records.expect("records")) {
            from = entry.batch_header().next_offset().0;
            if !entry.batch_header().is_control() {
                let read = Records::open(&entry, 1 << 20).expect("a batch").keyed();
                let read = read.map(|record| record.expect("a record"));
                records.extend(read.map(|it| (it.info.offset.0, it.key, it.value)));
            }
        }
    }
    records.retain(|record| record.0 >= start);
    (start, records)
}

fn offsets(test: &BrokerTest, topic: &str) -> Vec<i64> {
    read(test, topic).1.iter().map(|record| record.0).collect()
}
