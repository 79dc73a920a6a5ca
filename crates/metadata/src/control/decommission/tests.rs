//! Tests of cordoning, of a broker's removal, and of the throttle that its moves use.

use tidelog_types::{
    ErrorCode,
    setting_definition::{Kind, Property},
};

use super::*;
use crate::{
    AlterConfigs, Alteration, BrokerSetting, ConfigOperation, CreatePartitions, CreateTopic,
    Reassignment, RegisterBrokerRequest, ReplicaAssignment, ThrottleExpiry, TopicReference,
    control::reassignment_throttle::REASSIGNMENT_THROTTLE,
    image::placement::{CORDONED_LOG_DIRS, DECOMMISSION},
    test_controller::{ControllerTest, directory, raft_id, registration, topic},
};

const OFFSETS: &str = "__consumer_offsets";

/// Builds a cluster of brokers 1 to `brokers`, with broker 1 as the controller.
fn cluster(brokers: i32) -> ControllerTest {
    with_peers(ControllerTest::with_brokers(1), brokers)
}

fn with_peers(mut test: ControllerTest, brokers: i32) -> ControllerTest {
    let setting = |(key, kind, value): (&'static str, Kind, &'static str)| {
        let property = Property { key, kind, default: value, doc: "", dynamic: true };
        BrokerSetting { property: Box::leak(Box::new(property)), value: value.to_owned() }
    };
    let number = Kind::Long { min: 1, max: i64::MAX };
    let settings = [
        (CORDONED_LOG_DIRS, Kind::List(&[]), ""),
        (DECOMMISSION, Kind::Boolean, "false"),
        (REASSIGNMENT_THROTTLE, number, "1"),
        ("offsets.topic.replication.factor", number, "3"),
    ];
    test.controller.config.broker_settings = settings.map(setting).into();
    for broker_id in 2..=brokers {
        test.join(broker_id, 1, 0).expect("a valid registration");
        test.unfence(broker_id).expect("its current registration");
    }
    test
}

fn change(broker_id: Option<i32>, key: &str, value: Option<&str>) -> AlterConfigs {
    let set = |value: &str| ConfigOperation::Set(value.to_owned());
    let changes = vec![(key.to_owned(), value.map_or(ConfigOperation::Delete, set))];
    let resource = ConfigResource::Broker(broker_id.map(BrokerId));
    AlterConfigs { resource, alteration: Alteration::Incremental(changes) }
}

/// Applies a change, and returns the error as text.
fn alter(test: &mut ControllerTest, change: AlterConfigs) -> Result<(), String> {
    let planned = test.controller.alter_configs(&[change], false);
    test.play(planned).remove(0).map_err(|error| error.to_string())
}

fn cordon(test: &mut ControllerTest, broker_id: i32) {
    alter(test, change(Some(broker_id), CORDONED_LOG_DIRS, Some("*"))).expect("a valid value");
}

fn decommission(test: &mut ControllerTest, broker_id: i32) -> Result<(), String> {
    alter(test, change(Some(broker_id), DECOMMISSION, Some("TRUE")))
}

fn ids(ids: &[i32]) -> Vec<BrokerId> {
    ids.iter().copied().map(BrokerId).collect()
}

/// Describes a topic with one partition on these brokers.
fn topic_on(name: &str, replicas: &[i32]) -> CreateTopic {
    let assignments = vec![ReplicaAssignment { partition: 0, broker_ids: ids(replicas) }];
    CreateTopic { assignments, is_internal: name == OFFSETS, ..CreateTopic::with_defaults(name) }
}

fn reassign(test: &mut ControllerTest, name: &str, replicas: &[i32]) -> Result<(), ErrorCode> {
    let request = Reassignment { topic: name.into(), partition: 0, replicas: Some(ids(replicas)) };
    let planned = test.controller.alter_reassignments(&[request], true);
    let result = test.play(planned).remove(0);
    test.finish_reductions();
    result.map_err(|error| error.error_code())
}

fn may_vote(test: &ControllerTest) -> Vec<i32> {
    let members = test.image.desired_quorum_members();
    members.iter().filter(|member| member.may_vote).map(|member| member.broker_id.0).collect()
}

/// Runs the controller's check at this second, while these brokers vote. Returns the removed ones.
fn finish(
    test: &mut ControllerTest,
    decommissions: &mut Decommissions,
    voters: &[i32],
    second: u64,
) -> Vec<BrokerId> {
    let voters: Vec<_> = voters.iter().map(|id| raft_id(*id, 0)).collect();
    let planned = decommissions.plan(&test.controller, &voters, Duration::from_secs(second));
    test.play(planned)
}

#[test]
fn a_cordoned_broker_gets_no_new_partitions() {
    let mut test = cluster(3);
    test.create(&[topic_on(OFFSETS, &[1])]);
    cordon(&mut test, 3);
    let results = test.create(&[topic("two", 6, 2), topic("three", 1, 3), topic_on("own", &[3])]);
    let errors: Vec<_> = results.iter().filter_map(|it| it.result.as_ref().err()).collect();
    let expected = [
        "Unable to replicate the partition 3 time(s): The target replication factor of 3 cannot be \
         reached because only 2 broker(s) are registered. Cordoned brokers don't count: 3.",
        "The manual partition assignment includes broker 3, which is cordoned and takes no new \
         replicas.",
    ];
    assert_eq!(errors.iter().map(ToString::to_string).collect::<Vec<_>>(), expected);
    let more = CreatePartitions { name: "two".to_owned(), count: 12, assignments: None };
    let planned = test.controller.create_partitions(&[more], false);
    assert_eq!(test.play(planned)[0].result, Ok(()));
    let planned = test.controller.grow_internal_topics();
    test.play(planned);
    assert_eq!(test.partition(OFFSETS, 0).adding_replicas, ids(&[2]));
    assert_eq!(test.controller.replicas_on(BrokerId(3)).count(), 0);

    alter(&mut test, change(Some(3), CORDONED_LOG_DIRS, None)).unwrap();
    assert!(test.create(&[topic("three", 1, 3)])[0].result.is_ok());
}

#[test]
fn a_reassignment_may_keep_a_replica_on_a_cordoned_broker_but_not_add_one() {
    let mut test = cluster(3);
    test.create(&[topic_on("there", &[3]), topic_on("elsewhere", &[1])]);
    cordon(&mut test, 3);
    assert_eq!(reassign(&mut test, "there", &[3, 2]), Ok(()));
    assert_eq!(reassign(&mut test, "elsewhere", &[1, 3]), Err(ErrorCode::InvalidReplicaAssignment));
}

#[test]
fn a_static_cordon_lasts_for_one_start_and_yields_to_a_dynamic_value() {
    let join_cordoned = |test: &mut ControllerTest| {
        let request = RegisterBrokerRequest { is_cordoned: true, ..registration(2, 1) };
        let planned = test.controller.register_broker(&request, &test.own);
        test.play(planned).expect("a valid registration");
        test.image.placement(BrokerId(2))
    };
    let mut test = cluster(1);
    assert_eq!(join_cordoned(&mut test), Placement::Cordoned);
    for (value, expected) in [(Some(""), Placement::Open), (None, Placement::Cordoned)] {
        alter(&mut test, change(Some(2), CORDONED_LOG_DIRS, value)).unwrap();
        assert_eq!(test.image.placement(BrokerId(2)), expected);
    }
    test.join(2, 2, 0).unwrap();
    assert_eq!(test.image.placement(BrokerId(2)), Placement::Open);
}

#[test]
fn invalid_placement_settings_are_rejected() {
    for (broker_id, key, value, expected) in [
        (Some(2), CORDONED_LOG_DIRS, "/data", None),
        (Some(2), CORDONED_LOG_DIRS, "false", Some("expected * or the absolute path")),
        (Some(2), CORDONED_LOG_DIRS, "/a,/b", Some("expected * or the absolute path")),
        (None, CORDONED_LOG_DIRS, "*", Some("only be set for one broker")),
        (None, DECOMMISSION, "true", Some("only be set for one broker")),
        (Some(9), DECOMMISSION, "true", Some("Broker 9 is not registered")),
    ] {
        let error = alter(&mut cluster(2), change(broker_id, key, Some(value))).err();
        assert_eq!(error.is_some(), expected.is_some(), "{key}={value}: {error:?}");
        assert!(error.unwrap_or_default().contains(expected.unwrap_or("")), "{key}={value}");
    }
}

#[test]
fn the_last_broker_and_the_last_voter_are_not_decommissioned() {
    let last = |id| format!("Node {id} can't be removed, because no other broker would remain.");
    assert_eq!(decommission(&mut cluster(1), 1), Err(last(1)));

    let mut test = cluster(2);
    let both = [1, 2].map(|id| change(Some(id), DECOMMISSION, Some("true")));
    let results = test.controller.alter_configs(&both, true).response;
    assert_eq!(results, [Ok(()), Err(ControllerError::InvalidRequest(last(2)))]);

    let planned = test.controller.remove_voter(BrokerId(2), directory(2, 0));
    test.play(planned).unwrap();
    assert!(decommission(&mut test, 1).unwrap_err().contains("no remaining broker may vote"));
}

#[test]
fn the_only_voter_that_remains_after_a_decommission_keeps_its_vote() {
    let mut test = cluster(2);
    test.create(&[topic_on("topic", &[1])]);
    decommission(&mut test, 1).unwrap();
    let error = test.controller.remove_voter(BrokerId(2), directory(2, 0)).response.unwrap_err();
    assert!(error.to_string().contains("is the last one that may vote"), "{error}");
}

#[test]
fn a_decommission_needs_a_broker_for_each_replica() {
    let mut test = cluster(4);
    test.create(&[topic_on("wide", &[1, 2, 3]), topic_on("narrow", &[1, 2])]);
    cordon(&mut test, 4);
    let expected = "Node 1 can't be removed, because too few brokers would remain for the \
                    replicas of wide. Add or uncordon a node, or lower the replication factor with \
                    `tidelog topic alter TOPIC --replicas N`.";
    assert_eq!(decommission(&mut test, 1), Err(expected.to_owned()));
    alter(&mut test, change(Some(4), CORDONED_LOG_DIRS, None)).unwrap();
    cordon(&mut test, 2);
    assert_eq!(decommission(&mut test, 1), Ok(()), "a cordoned broker keeps its replicas");
    assert!(decommission(&mut test, 3).is_err(), "broker 1 no longer counts");
    assert!(decommission(&mut test, 4).is_err(), "it has no replica yet, but broker 1 needs it");
}

#[test]
fn internal_topics_shrink_to_the_brokers_that_remain() {
    let mut test = cluster(3);
    test.create(&[topic_on(OFFSETS, &[1, 2, 3]), topic_on("two", &[1, 3])]);
    let factors = |test: &ControllerTest| {
        let partitions = test.image.layout(|_| 0, |_| None).partitions;
        partitions.iter().map(|partition| partition.replication_factor).collect::<Vec<_>>()
    };
    cordon(&mut test, 3);
    assert_eq!(factors(&test), [3, 2]);
    decommission(&mut test, 3).unwrap();
    assert_eq!(factors(&test), [2, 2]);
}

#[test]
fn a_growing_topic_shrinks_to_the_brokers_that_remain_but_not_below_an_explicit_minimum() {
    for (is_pending, minimum, factor) in [(true, "1", 1), (true, "2", 2), (false, "1", 2)] {
        let mut test = cluster(2);
        test.create(&[topic_on("early", &[1, 2])]);
        let resource = ConfigResource::Topic("early".to_owned());
        let records = vec![
            MetadataRecord::GrowTopic { topic_id: test.topic_id("early"), is_pending },
            MetadataRecord::Config {
                resource,
                key: crate::MIN_INSYNC.into(),
                value: Some(minimum.into()),
            },
        ];
        test.play(ControllerResult { records, response: () });
        let is_accepted = decommission(&mut test, 2).is_ok();
        let planned = test.image.layout(|_| 0, |_| None).partitions[0].replication_factor;
        assert_eq!((is_accepted, planned), (factor == 1, factor), "{is_pending} {minimum}");
    }
}

#[test]
fn a_broker_is_removed_only_without_replicas_and_vote_and_after_redirecting_clients() {
    let (mut test, mut progress) = (cluster(3), Decommissions::default());
    test.create(&[topic_on("topic", &[1, 3])]);
    cordon(&mut test, 3);
    decommission(&mut test, 3).unwrap();
    assert_eq!(may_vote(&test), [1, 2, 3]);
    for second in [0, 100] {
        assert_eq!(finish(&mut test, &mut progress, &[1], second), [], "it has a replica");
    }
    reassign(&mut test, "topic", &[1]).unwrap();
    assert_eq!(may_vote(&test), [1, 2]);
    for second in [100, 102] {
        assert_eq!(finish(&mut test, &mut progress, &[1], second), [], "clients may still come");
    }
    assert_eq!(finish(&mut test, &mut progress, &[1, 2, 3], 200), [], "it votes");
    assert_eq!(finish(&mut test, &mut progress, &[1], 200), ids(&[3]));
    assert_eq!(test.image.cluster().broker(BrokerId(3)), None);
    assert_eq!(test.image.configs().get(&ConfigResource::Broker(Some(BrokerId(3)))), None);
}

#[test]
fn a_cancelled_decommission_gives_the_vote_back() {
    let (mut test, mut progress) = (cluster(3), Decommissions::default());
    decommission(&mut test, 3).unwrap();
    assert_eq!((finish(&mut test, &mut progress, &[1], 0), may_vote(&test)), (vec![], vec![1, 2]));
    alter(&mut test, change(Some(3), DECOMMISSION, None)).unwrap();
    assert_eq!(finish(&mut test, &mut progress, &[1], 100), []);
    assert_eq!(may_vote(&test), [1, 2, 3]);
}

#[test]
fn the_id_of_a_removed_broker_returns_only_with_a_new_directory_and_then_stays() {
    let mut test = cluster(3);
    decommission(&mut test, 3).unwrap();
    test.fence(3).unwrap();
    let planned = test.controller.unregister_broker(BrokerId(3));
    test.play(planned).unwrap();
    test.restart();
    assert_eq!(test.join(3, 2, 0), Err(ControllerError::Decommissioned { broker_id: BrokerId(3) }));
    test.join(3, 1, 1).unwrap();
    assert_eq!(test.image.placement(BrokerId(3)), Placement::Open);
}

#[test]
fn a_removed_broker_that_has_registered_itself_as_the_controller_can_restart() {
    let mut test = cluster(3);
    decommission(&mut test, 3).unwrap();
    test.fence(3).unwrap();
    let planned = test.controller.unregister_broker(BrokerId(3));
    test.play(planned).unwrap();
    let own = registration(3, 2);
    let planned = test.controller.register_broker(&own, &own);
    test.play(planned).unwrap();
    assert_eq!(test.join(3, 3, 0).err(), None);
}

#[test]
fn the_throttle_is_deleted_once_it_was_unchanged_and_unused_for_five_seconds() {
    let (mut test, mut expiry) = (cluster(3), ThrottleExpiry::default());
    let mut expires_at = |test: &ControllerTest, seconds: &[u64]| {
        let mut seconds = seconds.iter().copied();
        seconds.find(|second| expiry.plan(&test.controller, Duration::from_secs(*second)).is_some())
    };
    test.create(&[topic_on("moved", &[1]), topic_on("drained", &[1, 3])]);
    assert_eq!(expires_at(&test, &[0, 10]), None, "there is no throttle");
    alter(&mut test, change(None, REASSIGNMENT_THROTTLE, Some("1000"))).unwrap();
    assert_eq!(expires_at(&test, &[10, 14]), None);
    alter(&mut test, change(None, REASSIGNMENT_THROTTLE, Some("2000"))).unwrap();
    assert_eq!(expires_at(&test, &[15, 19]), None, "a new rate restarts the timer");
    reassign(&mut test, "moved", &[2]).unwrap();
    assert_eq!(expires_at(&test, &[20, 100]), None, "a replica moves");
    test.delete(&[TopicReference::Name("moved".to_owned())]);
    decommission(&mut test, 3).unwrap();
    assert_eq!(expires_at(&test, &[100, 200]), None, "a replica has yet to move");
    reassign(&mut test, "drained", &[1]).unwrap();
    assert_eq!(expires_at(&test, &[200, 204, 205]), Some(205));
}
