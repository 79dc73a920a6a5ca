//! Tests of restores of topics and clusters.

use tidelog_protocol::kafka_protocol::messages::{
    AlterShareGroupOffsetsRequest, DescribeShareGroupOffsetsRequest, InitProducerIdRequest,
    OffsetFetchRequest,
    alter_share_group_offsets_request::{
        AlterShareGroupOffsetsRequestPartition, AlterShareGroupOffsetsRequestTopic,
    },
    describe_share_group_offsets_request::DescribeShareGroupOffsetsRequestGroup,
    offset_fetch_request::OffsetFetchRequestTopic,
};
use tidelog_types::{acl::AclOperation, acl_filter::AclFilter};

use super::*;
use crate::{
    acls::{AS_SUPER_USER, allow},
    alter_configs::described,
    groups::{commit, commit_codes, find_coordinator, group, join, sync, wait_until_loaded},
    harness::resolve,
    quotas, scram_credentials,
    transactional_producer::{Producer, V1, V2, aborts_once_stable, watermarks},
};

const NO_REBALANCE_DELAY: (&str, &str) = ("group.initial.rebalance.delay.ms", "0");

pub(super) fn commit_offset(test: &BrokerTest, topic: &str, offset: i64) {
    find_coordinator(test);
    let mut request = commit(-1, "", &[(topic, offset)]);
    request.topics[0].partitions[0].committed_metadata = Some(text("note"));
    retry(|| (commit_codes(test, &request)[0], ()));
}

/// Returns the error code, and the offset with its metadata.
fn try_committed(test: &BrokerTest, topic: &str) -> (i16, (i64, String)) {
    let topic = OffsetFetchRequestTopic::default().with_name(TopicName(text(topic)));
    let request = OffsetFetchRequest::default().with_group_id(group("group"));
    let response =
        test.call(7, &request.with_topics(Some(vec![topic.with_partition_indexes(vec![0])])));
    let found = response.topics.first().map(|topic| &topic.partitions[0]);
    let found =
        found.map(|it| (it.committed_offset, it.metadata.clone().unwrap_or_default().to_string()));
    (response.error_code, found.unwrap_or_default())
}

pub(super) fn committed(test: &BrokerTest, topic: &str) -> (i64, String) {
    retry(|| try_committed(test, topic))
}

/// Returns a topic's id, and its number of partitions.
fn id_and_partitions(test: &BrokerTest, name: &str) -> (Uuid, usize) {
    let topics = test.metadata(12).topics;
    let topic = topics.iter().find(|it| it.name.as_ref().is_some_and(|it| **it == *name));
    topic.map(|it| (Uuid(it.topic_id.into_bytes()), it.partitions.len())).expect("the topic")
}

fn setting(test: &BrokerTest, key: &str) -> String {
    described(test, 2, "topic", key).expect("a setting").0
}

fn new_producer_id(test: &BrokerTest) -> i64 {
    let request = InitProducerIdRequest::default().with_transactional_id(None);
    retry(|| {
        let response = test.call(4, &request);
        (response.error_code, response.producer_id.0)
    })
}

#[test]
fn a_deleted_topic_returns_with_its_last_records_its_settings_and_its_groups() {
    let (test, _store) = with_backups(&[]);
    let id = test.create_topic("topic", 3, &[("max.message.bytes", "4321")]);
    write(&test, "topic", 0..20);
    take_point(&test);
    write(&test, "topic", 20..25);
    commit_offset(&test, "topic", 22);
    let expected = read(&test, "topic");
    delete_topic(&test, "topic");
    take_point(&test);
    restore(&test, topic_query("topic", "topic"));
    assert_eq!((read(&test, "topic"), committed(&test, "topic")), (expected, (22, "note".into())));
    let (new_id, partitions) = id_and_partitions(&test, "topic");
    assert_eq!((partitions, setting(&test, "max.message.bytes")), (3, "4321".into()));
    assert_ne!(new_id, id);
    write(&test, "topic", 25..26);
}

#[test]
fn a_restore_prefers_the_deleted_topic_and_never_overwrites_the_recreated_one() {
    let (test, _store) = with_backups(&[NO_REBALANCE_DELAY]);
    test.create_topic("topic", 1, &[]);
    write(&test, "topic", 0..9);
    commit_offset(&test, "topic", 7);
    delete_topic(&test, "topic");
    let deleted_ms = preview(&test, topic_query("topic", "topic")).expect("a point").time_ms;
    test.create_topic("topic", 1, &[]);
    write(&test, "topic", 0..2);
    commit_offset(&test, "topic", 1);
    take_point(&test);
    let point = preview(&test, topic_query("topic", "topic")).expect("a point");
    assert!(point.obstacle.is_some_and(|text| text.contains("--as")));
    let newest_ms = preview(&test, PointQuery::default()).expect("a point").time_ms;
    let note =
        format!("this is a deleted topic; --at @{newest_ms} restores the newer one of that name");
    assert_eq!(point.notes, [note]);
    let (code, _) = call(&test, &BackupRequest::Restore(point.reference)).expect_err("it exists");
    assert_eq!(code, ErrorCode::InvalidRequest);

    let joined = test.call(3, &join(""));
    assert_eq!(test.call(5, &sync(&joined)).error_code, 0, "the group is active");
    restore(&test, topic_query("topic", "old"));
    assert_eq!((offsets(&test, "old").len(), committed(&test, "old").0), (9, 7));
    assert_eq!((offsets(&test, "topic").len(), committed(&test, "topic").0), (2, 1));

    delete_topic(&test, "topic");
    let notes = preview(&test, topic_query("topic", "topic")).expect("a point").notes;
    assert_eq!(notes, [format!("--at @{deleted_ms} restores an earlier topic of that name")]);
    restore(&test, PointQuery { at_ms: Some(deleted_ms), ..topic_query("topic", "topic") });
    assert_eq!((offsets(&test, "topic").len(), committed(&test, "topic").0), (9, 7));
}

#[test]
fn no_group_reads_its_offset_before_it_is_restored_and_none_stays_above_the_cut() {
    let (test, store) = with_backups(&[]);
    test.create_topic("topic", 1, &[]);
    commit_offset(&test, "topic", 500);
    take_point(&test);
    let packs = store.keys(".pack");
    write(&test, "topic", 0..3);
    delete_topic(&test, "topic");
    assert_eq!(packs.len(), 1, "the pack with the commit");
    store.hold(Some(&packs[0]));
    begin_restore(&test, topic_query("topic", "topic"));
    wait_until("the offsets are read", || store.has_held());
    assert_eq!(try_committed(&test, "topic").0, ErrorCode::CoordinatorLoadInProgress.code());
    let refused = produce(&test, "topic", record(NOW_MS)).0;
    assert_eq!(refused, ErrorCode::NotLeaderOrFollower.code());
    store.hold(None);
    assert_eq!((await_restore(&test), committed(&test, "topic").0), (None, 3));
}

#[test]
fn a_share_group_returns_with_its_start_offset() {
    let (test, _store) = with_backups(&[]);
    let _timers = RUNTIME.enter();
    test.create_topic("topic", 1, &[]);
    write(&test, "topic", 0..9);
    find_coordinator(&test);
    wait_until_loaded(&test);
    let partition = AlterShareGroupOffsetsRequestPartition::default().with_start_offset(6);
    let topic = AlterShareGroupOffsetsRequestTopic::default().with_topic_name(text("topic").into());
    let request = AlterShareGroupOffsetsRequest::default().with_group_id(group("sharers"));
    let request = request.with_topics(vec![topic.with_partitions(vec![partition])]);
    assert_eq!(test.call(0, &request).error_code, 0);
    delete_topic(&test, "topic");
    restore(&test, topic_query("topic", "topic"));
    let sharers = DescribeShareGroupOffsetsRequestGroup::default().with_group_id(group("sharers"));
    let request =
        DescribeShareGroupOffsetsRequest::default().with_groups(vec![sharers.with_topics(None)]);
    assert_eq!(test.call(0, &request).groups[0].topics[0].partitions[0].start_offset, 6);
}

#[test]
fn an_open_transaction_aborts_and_a_prepared_one_commits_in_all_its_partitions() {
    for version in [V1, V2] {
        let (test, store) = with_backups(&[("transaction.state.log.num.partitions", "1")]);
        let _ = ["a", "b"].map(|topic| test.create_topic(topic, 1, &[]));
        let producer = Producer::init(&test, version);
        let _ = ["a", "b"].map(|topic| producer.write(&test, topic, 0));
        let open = take_point(&test);
        let synced_bytes = || crate::admin_apis::size_bytes(&test, "__transaction_state");
        let before = synced_bytes();
        test.syncs.hold();
        let ending = test.send(if version == V2 { 5 } else { 4 }, &producer.end_request(true));
        test.syncs.until_held();
        // The WAL may sync other frames before the decision. The markers' sync stays held.
        while synced_bytes() == before {
            test.syncs.release_one();
            test.syncs.until_held();
        }
        resolve(ending).expect("the commit is decided");
        let prepared = take_point(&test);
        assert_eq!(watermarks(&test, "a"), (0, 1), "the point has no marker");
        test.syncs.release();
        for (point, expected) in [(open, vec![0]), (prepared, vec![])] {
            let restored = new_cluster(&store, MemFileSystem::new(), &[]);
            restore(&restored, cluster_query(&point));
            for topic in ["a", "b"] {
                assert_eq!(aborts_once_stable(&restored, topic, 2), expected, "v{version} {topic}");
            }
            let mut next = Producer::init(&restored, version);
            assert_eq!(next.write(&restored, "a", 0), 2);
            next.commit();
            assert_eq!(aborts_once_stable(&restored, "a", 4), expected);
        }
    }
}

#[test]
fn a_cluster_returns_with_its_topics_users_and_rights_and_its_source_is_unharmed() {
    let users = |list| ("sasl.scram.initial.users", list);
    let alice_and_bob = "SCRAM-SHA-512=[name=alice,password=a] SCRAM-SHA-512=[name=bob,password=b]";
    let own = [users(alice_and_bob), ("log.retention.ms", "-1")];
    let (test, store) = with_backups(&[AS_SUPER_USER, &own].concat());
    let id = test.create_topic("topic", 2, &[]);
    write(&test, "topic", 0..20);
    commit_offset(&test, "topic", 11);
    let acls = [allow("alice", AclOperation::Read, "topic")];
    assert_eq!(test.create_acls(&acls), [0]);
    quotas::set(&test, &["user=alice"], "producer_byte_rate", Some(1e6));
    let used_id = new_producer_id(&test);
    let point = take_point(&test);
    assert_eq!(
        (point.topics, point.partitions, point.users, point.acls, point.quotas),
        (1, 2, 2, 1, 1)
    );
    let obstacle =
        |test: &BrokerTest| preview(test, cluster_query(&point)).expect("a point").obstacle;
    assert!(obstacle(&test).is_some_and(|text| text.contains("new cluster")));
    let open = new_cluster(&store, MemFileSystem::new(), &[]);
    assert!(obstacle(&open).is_some_and(|text| text.contains("authorizer")));

    let of_source = || {
        let mut objects = store.objects().clone();
        objects.retain(|key, _| key.starts_with(&point.reference.prefix) && key.contains("ack"));
        objects
    };
    let before = of_source();
    let settings = [AS_SUPER_USER, &[users("SCRAM-SHA-256=[name=bob,password=new]")]].concat();
    let restored = new_cluster(&store, MemFileSystem::new(), &settings);
    store.hold(Some("/holds/"));
    begin_restore(&restored, cluster_query(&point));
    assert_eq!(new_producer_id(&restored), used_id, "it has a block of colliding ids");
    store.hold(None);
    assert_eq!(await_restore(&restored), None);
    assert_eq!(id_and_partitions(&restored, "topic"), (id, 2));
    assert_eq!(read(&restored, "topic"), read(&test, "topic"));
    assert_eq!(committed(&restored, "topic"), (11, "note".into()));
    assert_eq!(restored.acls(3, &AclFilter::default()), acls);
    let expected = ["alice 0 [(2, 4096)]", "bob 0 [(1, 4096)]"];
    assert_eq!(scram_credentials::describe(&restored, &[]), expected);
    assert!(new_producer_id(&restored) > 1_000_000);
    assert!(restored.leader_epoch("topic") >= 1_000_000);
    assert_eq!(restored.set_on_all_brokers("backup.enable", "true"), 0);
    let again = take_point(&restored);
    assert_eq!((again.bytes, again.quotas), (point.bytes, 1));
    assert_eq!(of_source(), before);
    assert!(store.objects().keys().all(|key| !key.contains("/holds/")));

    assert_eq!(setting(&restored, "retention.ms"), "-1", "the source's default");
}

#[test]
fn a_restore_resumes_after_a_crash_in_each_phase() {
    let (test, store) = with_backups(&[]);
    test.create_topic("topic", 1, &[]);
    commit_offset(&test, "topic", 11);
    take_point(&test);
    let offsets_pack = store.keys(".pack").remove(0);
    write(&test, "topic", 0..40);
    take_point(&test);
    let before = store.keys(".pack");
    write(&test, "topic", 40..45);
    let point = take_point(&test);
    let mut last_packs = store.keys(".pack");
    last_packs.retain(|key| !before.contains(key));
    last_packs.sort_by_key(|key| store.objects()[key].len());
    let last_pack = last_packs.pop().expect("a pack with the last records");

    let mut restored = new_cluster(&store, MemFileSystem::new(), &[]);
    let mut steps = Vec::new();
    for (seed, key) in (0..).zip(["/holds/", &offsets_pack, &last_pack]) {
        let fs = (seed > 0).then(|| restored.fs.fork());
        if let Some(fs) = fs {
            restored.broker.stop_coordinators();
            store.hold(Some(key));
            fs.crash(seed);
            restored = new_cluster(&store, fs, &[]);
        } else {
            store.hold(Some(key));
            begin_restore(&restored, cluster_query(&point));
        }
        wait_until("the restore waits", || store.has_held());
        steps.extend(progress(&restored).step);
    }
    let expected =
        ["reading the restore point", "restoring the groups' offsets", "loading the records"];
    assert_eq!(steps, expected);
    let fs = restored.fs.fork();
    restored.broker.stop_coordinators();
    fs.crash(9);
    store.hold(None);
    let restored = new_cluster(&store, fs, &[]);
    assert_eq!(await_restore(&restored), None);
    assert_eq!(
        (read(&restored, "topic"), committed(&restored, "topic").0),
        (read(&test, "topic"), 11)
    );
}

#[test]
fn a_restored_tiered_topic_serves_before_its_chunks_are_copied_and_then_needs_no_source() {
    let (test, store) = with_backups(&[]);
    test.create_topic("topic", 1, REMOTE_ONLY);
    fill(&test, 0..60);
    await_remote_only(&test, 60);
    set_topic_config(&test, &[("local.retention.bytes", "-2")]);
    fill(&test, 60..63);
    let (point, expected) = (take_point(&test), read(&test, "topic"));
    assert!(point.tiered_bytes > 10 * point.bytes, "{point:?}");
    assert_eq!(verify(&test, &point), [""; 0]);
    test.stop();

    let restored = new_cluster(&store, MemFileSystem::new(), &[]);
    store.hold(Some("copy to "));
    begin_restore(&restored, cluster_query(&point));
    assert_eq!(read(&restored, "topic"), expected);
    fill(&restored, 63..64);
    assert!(progress(&restored).step.is_some());
    assert!(offset(&restored, EARLIEST_LOCAL) >= 60, "the chunks stay in the store");
    store.hold(None);
    assert_eq!(await_restore(&restored), None);
    store.objects().retain(|key, _| !key.starts_with(&point.reference.prefix));
    let restored = new_cluster(&store, restored.stop(), &[]);
    assert_eq!(offsets(&restored, "topic"), Vec::from_iter(0..64));
}

#[test]
fn damage_is_named_and_never_restored() {
    let (test, store) = with_backups(&[]);
    test.create_topic("topic", 1, &[]);
    write(&test, "topic", 0..30);
    let point = take_point(&test);
    assert_eq!(verify(&test, &point), [""; 0]);
    let pack = store.keys(".pack").into_iter().max_by_key(|key| store.objects()[key].len());
    let pack = pack.expect("a pack");
    let intact = store.objects()[&pack].clone();
    let mut damaged = intact.to_vec();
    damaged[100] ^= 1;
    store.objects().insert(pack.clone(), damaged.into());
    let damage = format!(
        "topic-0: the object {pack} in the remote store is damaged: a checksum doesn't match"
    );
    // The verification leads to a newer point without the damage.
    let chosen = preview(&test, topic_query("topic", "restored")).expect("a point");
    assert_eq!(verify(&test, &point), [damage]);

    call(&test, &BackupRequest::Restore(chosen.reference)).expect("a restore");
    wait_until("the restore names it", || {
        progress(&test).error.is_some_and(|it| it.contains(&pack))
    });
    let fetched = Fetch { topic: "restored", ..Fetch::default() }.call(&test);
    assert_eq!(fetched.error_code, ErrorCode::NotLeaderOrFollower.code());
    let other = preview(&test, topic_query("topic", "other")).expect("a point");
    assert!(other.obstacle.is_some_and(|text| text.contains("in progress")));
    delete_topic(&test, "restored");
    assert_eq!(await_restore(&test).as_deref(), Some("it was cancelled"));

    store.objects().insert(pack, intact);
    let newest = take_point(&test).reference;
    let key = format!("{}/backups/{}", newest.prefix, newest.name);
    store.objects().insert(key.clone(), Bytes::from("damaged"));
    let (code, message) = preview(&test, topic_query("topic", "restored")).expect_err("damage");
    assert!(code == ErrorCode::CorruptMessage && message.contains(&key), "{message}");
    take_point(&test);
    restore(&test, topic_query("topic", "restored"));
    assert_eq!(read(&test, "restored"), read(&test, "topic"), "the next point is a full one");
}

#[test]
fn a_restore_whose_offsets_are_lost_fails_and_leaves_no_topic() {
    let (test, store) = with_backups(&[]);
    test.create_topic("topic", 1, &[]);
    commit_offset(&test, "topic", 0);
    let point = take_point(&test);
    store.objects().retain(|key, _| !key.ends_with(".pack"));
    let restored = new_cluster(&store, MemFileSystem::new(), &[]);
    begin_restore(&restored, cluster_query(&point));
    assert!(await_restore(&restored).is_some_and(|error| error.contains("it is missing")));
    assert_eq!(restored.metadata(12).topics, []);
    assert!(store.objects().keys().all(|key| !key.contains("/holds/")));
}

#[test]
fn a_request_names_only_prefixes_and_points_that_a_cluster_writes() {
    let (test, _store) = with_backups(&[]);
    let valid = take_point(&test).reference;
    let query = PointQuery { prefix: Some("../other".into()), ..PointQuery::default() };
    assert_eq!(preview(&test, query).map_err(|it| it.0), Err(ErrorCode::ResourceNotFound));
    let point = PointReference { name: "../epochs/0".into(), ..valid };
    let refused = call(&test, &BackupRequest::Restore(point));
    assert_eq!(refused.map_err(|it| it.0), Err(ErrorCode::InvalidRequest));
    for name in ["missing", "__consumer_offsets"] {
        let refused = preview(&test, topic_query(name, "new"));
        assert_eq!(refused.map_err(|it| it.0), Err(ErrorCode::ResourceNotFound), "{name}");
    }
}

#[test]
fn a_cancelled_restore_does_not_hide_the_deleted_topic() {
    let (test, store) = with_backups(&[]);
    test.create_topic("topic", 1, &[]);
    write(&test, "topic", 0..30);
    take_point(&test);
    let pack = store.keys(".pack").into_iter().max_by_key(|key| store.objects()[key].len());
    delete_topic(&test, "topic");
    store.hold(pack.as_deref());
    begin_restore(&test, topic_query("topic", "topic"));
    wait_until("the leader loads", || store.has_held());
    delete_topic(&test, "topic");
    store.hold(None);
    await_restore(&test);
    restore(&test, topic_query("topic", "topic"));
    assert_eq!(offsets(&test, "topic"), Vec::from_iter(0..30));
}

#[test]
fn a_cluster_that_has_given_out_producer_ids_is_no_target() {
    let (test, store) = with_backups(&[]);
    let (point, target) = (take_point(&test), new_cluster(&store, MemFileSystem::new(), &[]));
    new_producer_id(&target);
    let refused = call(&target, &BackupRequest::Restore(point.reference));
    assert!(refused.is_err_and(|(_, text)| text.contains("has had producers")));
}
