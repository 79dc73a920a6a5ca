//! Tests of tiered topics' settings, the fencing of remote logs, and fork requests.

use tidelog_types::{
    LeaderEpoch, TopicIdPartition, Uuid,
    remote_log::{ObjectId, RemoteRecords, SweepEpoch},
};

use super::*;
use crate::{
    AlterConfigs, ConfigOperation, CreateTopic, TopicReference,
    record::ConfigResource,
    test_controller::{ControllerTest, raft_id, topic},
};

const LEADER: BrokerId = BrokerId(1);
const ENABLE: &str = REMOTE_STORAGE_ENABLE;
const DELETE_ON_DISABLE: (&str, &str) = ("remote.log.delete.on.disable", "true");

fn tiered(name: &str) -> CreateTopic {
    CreateTopic { configs: vec![(ENABLE.into(), Some("TRUE".into()))], ..topic(name, 1, 1) }
}

/// Returns a cluster with the tiered topic `t`, in epoch 5 of its first prefix.
fn with_tiered_topic() -> (ControllerTest, TopicIdPartition) {
    let mut test = ControllerTest::with_brokers(1);
    test.create(&[tiered("t")]);
    let (prefix, epoch) = ("first".to_owned(), SweepEpoch(5));
    set_store(&mut test, StoreState { prefix, epoch, is_claimed: true, ..StoreState::default() });
    let id = TopicIdPartition { topic_id: test.topic_id("t"), partition: 0 };
    (test, id)
}

fn store(test: &ControllerTest) -> StoreState {
    test.image.remote().store().expect("a state").clone()
}

fn set_store(test: &mut ControllerTest, next: StoreState) {
    let planned = test.controller.replace_store_state(test.image.remote().store(), next);
    assert!(test.play(planned));
}

/// Returns the leader's change to the offsets `start..end`, with a manifest of `epoch`.
fn change(
    test: &ControllerTest,
    id: TopicIdPartition,
    (start, end): (i64, i64),
    epoch: u32,
) -> RemoteLogChange {
    let manifest = ObjectId { epoch: SweepEpoch(epoch), random: end.unsigned_abs() };
    let records = RemoteRecords { end: Offset(end), manifest, ..RemoteRecords::default() };
    RemoteLogChange {
        id,
        leader_epoch: test.image.topics().partition(id).expect("a partition").leader_epoch,
        previous_manifest: test.image.remote().log(id).and_then(|log| log.manifest()),
        next: RemoteLog { start: Offset(start), records: Some(records) },
    }
}

fn upload(
    test: &mut ControllerTest,
    id: TopicIdPartition,
    offsets: (i64, i64),
    epoch: u32,
) -> Result<(), ErrorCode> {
    let planned = test.controller.commit_remote_logs(LEADER, &[change(test, id, offsets, epoch)]);
    test.play(planned).remove(0)
}

fn alter(test: &mut ControllerTest, name: &str, alteration: Alteration) -> Result<(), String> {
    let request = AlterConfigs { resource: ConfigResource::Topic(name.into()), alteration };
    let planned = test.controller.alter_configs(&[request], false);
    test.play(planned).remove(0).map_err(|error| error.to_string())
}

fn set(pairs: &[(&str, &str)]) -> Alteration {
    let set = |(key, value): &(&str, &str)| ((*key).into(), ConfigOperation::Set((*value).into()));
    Alteration::Incremental(pairs.iter().map(set).collect())
}

#[test]
fn the_first_tiered_topic_enables_the_remote_store_once() {
    let mut test = ControllerTest::with_brokers(1);
    test.create(&[topic("plain", 1, 1)]);
    assert!(!test.image.uses_remote_store());
    assert_eq!(test.plan_create(&[tiered("t")], true).records, []);
    let records = test.plan_create(&[tiered("a"), tiered("b")], false).records;
    assert_eq!(
        records.iter().filter(|it| matches!(it, MetadataRecord::FeatureLevel { .. })).count(),
        1
    );
    assert_eq!(alter(&mut test, "plain", set(&[(ENABLE, "true")])), Ok(()));
    assert!(test.image.uses_remote_store());
}

#[test]
fn tiering_needs_a_store_and_a_topic_that_is_not_internal() {
    let (mut test, _) = with_tiered_topic();
    test.create(&[CreateTopic { is_internal: true, ..topic("__consumer_offsets", 1, 1) }]);
    let rejected = alter(&mut test, "__consumer_offsets", set(&[(ENABLE, "true")]));
    assert!(rejected.expect_err("internal").contains("is an internal topic"));
    test.controller.config.has_remote_store = false;
    let rejected = test.create(&[tiered("u")]).remove(0).result.expect_err("no store");
    assert!(rejected.to_string().contains("remote.storage.url"));
    assert_eq!(alter(&mut test, "t", set(&[("retention.ms", "5")])), Ok(()));
}

#[test]
fn only_the_leader_commits_and_only_on_the_present_manifest_in_a_recent_epoch() {
    use ErrorCode::{FencedLeaderEpoch, InvalidRequest, InvalidUpdateVersion, NotLeaderOrFollower};
    let (mut test, id) = with_tiered_topic();
    test.create(&[topic("plain", 1, 1)]);
    let plain = TopicIdPartition { topic_id: test.topic_id("plain"), partition: 0 };
    assert_eq!(upload(&mut test, id, (0, 10), 5), Ok(()));
    let valid = change(&test, id, (0, 20), 4);
    for (leader, change, expected) in [
        (LEADER, valid, Ok(())),
        (BrokerId(2), valid, Err(NotLeaderOrFollower)),
        (LEADER, RemoteLogChange { leader_epoch: LeaderEpoch(9), ..valid }, Err(FencedLeaderEpoch)),
        (LEADER, RemoteLogChange { previous_manifest: None, ..valid }, Err(InvalidUpdateVersion)),
        (LEADER, change(&test, id, (0, 20), 3), Err(InvalidUpdateVersion)),
        (LEADER, change(&test, id, (0, 20), 6), Err(InvalidUpdateVersion)),
        (LEADER, change(&test, plain, (0, 20), 5), Err(InvalidRequest)),
    ] {
        let planned = test.controller.commit_remote_logs(leader, &[change]);
        assert_eq!(planned.records.len(), usize::from(expected.is_ok()), "{change:?}");
        assert_eq!(planned.response, [expected], "{change:?}");
    }
    let twice = test.controller.commit_remote_logs(LEADER, &[valid, valid]).response;
    assert_eq!(twice, [Ok(()), Err(InvalidUpdateVersion)]);
}

#[test]
fn the_start_never_decreases_and_rises_even_while_uploads_are_stopped() {
    let (mut test, id) = with_tiered_topic();
    assert_eq!(upload(&mut test, id, (4, 10), 5), Ok(()));
    let unchanged = test.controller.commit_remote_logs(LEADER, &[change(&test, id, (2, 10), 5)]);
    assert_eq!(unchanged, ControllerResult::unchanged(vec![Ok(())]));
    let stopped = StoreState { is_fork_requested: true, ..store(&test) };
    set_store(&mut test, stopped);
    assert_eq!(upload(&mut test, id, (4, 20), 5), Err(ErrorCode::InvalidUpdateVersion));
    assert_eq!(upload(&mut test, id, (10, 10), 5), Ok(()));
    assert_eq!(test.image.remote().log(id), Some(RemoteLog { start: Offset(10), records: None }));
    let delta = test.deltas.last().expect("a delta");
    assert_eq!((&delta.remote_logs, delta.topics.len()), (&[id].into(), 0));
}

#[test]
fn only_an_explicit_request_or_a_deletion_drops_a_remote_log() {
    let replace = |pairs: &[(&str, &str)]| {
        Alteration::ReplaceAll(
            pairs.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect(),
        )
    };
    let unset = Alteration::Incremental(vec![(ENABLE.into(), ConfigOperation::Delete)]);
    for (alteration, is_accepted, is_dropped) in [
        (set(&[(ENABLE, "false")]), false, false),
        (unset, false, false),
        (replace(&[]), false, false),
        (replace(&[DELETE_ON_DISABLE]), false, false),
        (replace(&[(ENABLE, "true")]), true, false),
        (set(&[("cleanup.policy", "compact")]), false, false),
        (set(&[(ENABLE, "false"), DELETE_ON_DISABLE]), true, true),
        (replace(&[(ENABLE, "false"), DELETE_ON_DISABLE]), true, true),
    ] {
        let (mut test, id) = with_tiered_topic();
        assert_eq!(upload(&mut test, id, (0, 10), 5), Ok(()));
        let result = alter(&mut test, "t", alteration.clone());
        let outcome = (result.is_ok(), test.image.remote().log(id).is_none());
        assert_eq!(outcome, (is_accepted, is_dropped), "{alteration:?}");
        test.delete(&[TopicReference::Name("t".into())]);
        assert_eq!(test.image.remote().logs().count(), 0);
    }
}

#[test]
fn a_recovery_or_a_copy_requests_a_fork_after_which_no_earlier_upload_counts() {
    let (mut test, id) = with_tiered_topic();
    for image in [
        test.image.without_others(LEADER, Uuid::ZERO),
        test.image.after_restore(LEADER, raft_id(1, 0), Uuid::ZERO),
    ] {
        assert_eq!(image.remote().store().map(StoreState::write_epoch), Some(None));
    }
    let before = store(&test);
    test.controller.config.is_copy = true;
    test.register(1, 2).expect("the copy");
    assert_eq!(store(&test), StoreState { is_fork_requested: true, ..before.clone() });
    assert!(!test.controller.replace_store_state(Some(&before), before.clone()).response);

    let forked = store(&test).forked("second".into(), Uuid::ZERO);
    assert_eq!(forked.forked("third".into(), Uuid::ZERO).sources, ["second", "first"]);
    set_store(&mut test, StoreState { is_claimed: true, ..forked });
    test.register(1, 2).expect("the same process, which forks only once");
    assert_eq!(upload(&mut test, id, (0, 10), 5), Err(ErrorCode::InvalidUpdateVersion));
    assert_eq!(upload(&mut test, id, (0, 10), 6), Ok(()));
}

#[test]
fn tiered_topics_use_the_default_store_only_on_a_single_node() {
    let (mut test, _) = with_tiered_topic();
    for (is_configured, has_not_moved) in [(true, false), (false, true), (true, true)] {
        test.controller.config.is_store_in_data_dir = is_configured;
        let state = StoreState { is_in_data_dir: has_not_moved, ..store(&test) };
        set_store(&mut test, state);
        let rejected = test.join(2, 1, 0).expect_err("only one disk has the records");
        assert!(rejected.to_string().contains("set remote.storage.url"), "{rejected}");
    }
    test.delete(&[TopicReference::Name("t".into())]);
    assert!(test.join(2, 1, 0).is_ok());
    assert!(test.create(&[tiered("t")])[0].result.is_err());
}

#[test]
fn an_in_sync_follower_may_only_replace_a_manifest_with_one_of_the_same_offsets() {
    let mut test = ControllerTest::with_brokers(2);
    test.create(&[CreateTopic { configs: tiered("t").configs, ..topic("t", 1, 2) }]);
    let epoch = SweepEpoch(5);
    set_store(&mut test, StoreState { epoch, is_claimed: true, ..StoreState::default() });
    let id = TopicIdPartition { topic_id: test.topic_id("t"), partition: 0 };
    let leader = test.image.topics().partition(id).and_then(|it| it.leader).expect("a leader");
    let planned = test.controller.commit_remote_logs(leader, &[change(&test, id, (0, 9), 4)]);
    assert_eq!(test.play(planned), [Ok(())]);
    let follower = BrokerId(3 - leader.0);
    for (sender, offsets, expected) in [
        (follower, (0, 9), true),
        (follower, (1, 9), false),
        (follower, (0, 8), false),
        (follower, (0, 10), false),
        (BrokerId(3), (0, 9), false),
    ] {
        let planned = test.controller.commit_remote_logs(sender, &[change(&test, id, offsets, 5)]);
        assert_eq!(planned.response[0].is_ok(), expected, "{sender} with {offsets:?}");
    }
}
