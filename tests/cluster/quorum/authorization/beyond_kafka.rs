//! Tests of authorization that a comparison of single responses can't cover.

use kafka_protocol::messages::{
    ConsumerGroupHeartbeatRequest, CreateAclsRequest, DescribeQuorumRequest,
    DescribeTopicPartitionsRequest, DescribeTransactionsRequest, FetchRequest,
    FindCoordinatorRequest, InitProducerIdRequest, ListGroupsRequest, ListTransactionsRequest,
    MetadataRequest, OffsetFetchRequest, TransactionalId,
};
use tidelog_tests::{
    alter_configs::{
        ConfigResource::{self, EveryNode},
        alter,
    },
    batch::Batch,
    cluster::Cluster,
    groups::{self, group_id},
    topics::NewTopic,
    wire::{Wire, fetch_request, text},
};

use super::{
    fixture::{Fixture, log_in, start_cluster},
    rights::User,
};

const TOPIC_AUTHORIZATION_FAILED: i16 = 29;
const GROUP_AUTHORIZATION_FAILED: i16 = 30;
const CLUSTER_AUTHORIZATION_FAILED: i16 = 31;
const FETCH_SESSION_ID_NOT_FOUND: i16 = 70;

#[test]
fn a_fetch_session_obeys_its_owners_current_rights_and_serves_no_other_user() {
    let (owner, other) = (User::With(vec!["Read T"]), User::With(vec!["All T"]));
    let (_cluster, fixture) = one_node(&[&owner, &other]);
    let (mut owners, mut others) = (fixture.log_in(1, &owner), fixture.log_in(1, &other));
    let at_end = fetch_request("mine-topic", 1, 1000).with_session_epoch(0);
    let id = owners.call(&at_end, 12).unwrap().session_id;
    let poll = |wire: &mut Wire, epoch| {
        let request = FetchRequest::default().with_session_id(id).with_session_epoch(epoch);
        let response = wire.call(&request, 12).unwrap();
        let partitions = response.responses.iter().flat_map(|topic| &topic.partitions);
        (response.error_code, partitions.map(|it| it.error_code).collect::<Vec<_>>())
    };
    assert_eq!(poll(&mut owners, 1), (0, vec![]), "the partition is idle");

    // The right epoch, a wrong one, and the two that close a session.
    for (epoch, code) in
        [(2, FETCH_SESSION_ID_NOT_FOUND), (7, FETCH_SESSION_ID_NOT_FOUND), (-1, 0), (0, 0)]
    {
        assert_eq!(poll(&mut others, epoch), (code, vec![]), "epoch {epoch}");
    }
    assert_eq!(poll(&mut owners, 2), (0, vec![]));

    let deny = owner.acls().remove(0).with_permission_type(2);
    let created =
        fixture.admin(1).call(&CreateAclsRequest::default().with_creations(vec![deny]), 3);
    assert_eq!(created.unwrap().results[0].error_code, 0);
    assert_eq!(poll(&mut owners, 3), (0, vec![TOPIC_AUTHORIZATION_FAILED]));
}

#[test]
fn a_pattern_finds_only_the_topics_that_the_member_may_describe() {
    let member = User::With(vec!["Read G", "Describe T"]);
    let (_cluster, fixture) = one_node(&[&member]);
    let join = ConsumerGroupHeartbeatRequest::default()
        .with_group_id(group_id("mine-missing"))
        .with_member_id(text("member"))
        .with_rebalance_timeout_ms(1000)
        .with_subscribed_topic_regex(Some(text(".*-topic")))
        .with_topic_partitions(Some(Vec::new()));
    let assignment = fixture.log_in(1, &member).call(&join, 1).unwrap().assignment.unwrap();
    let topics: Vec<_> = assignment.topic_partitions.iter().map(|it| it.topic_id).collect();
    assert_eq!(topics, [fixture.admin(1).topic_id("mine-topic").unwrap()]);
}

/// Clients are idempotent by default, and CLUSTER_AUTHORIZATION_FAILED ends a librdkafka producer
/// for good (redpanda#3366).
#[test]
fn an_idempotent_producer_needs_only_write_and_refused_writes_change_nothing() {
    let producer = User::With(vec!["Write T"]);
    let (_cluster, fixture) = one_node(&[&producer]);
    let mut wire = fixture.log_in(1, &producer);
    let producer_id = wire.init_producer_id().unwrap();
    let batch =
        Batch { producer_id, producer_epoch: 0, base_sequence: 0, ..Batch::new(vec![vec![1]]) };
    for (topic, produced, end_offset) in
        [("mine-topic", (0, 1), 2), ("other-topic", (TOPIC_AUTHORIZATION_FAILED, -1), 1)]
    {
        assert_eq!(wire.produce(topic, batch.encode().freeze()).unwrap(), produced);
        assert_eq!(fixture.admin(1).list_offset(topic, -1).unwrap(), (0, end_offset));
    }
    assert_eq!(
        groups::commit(&mut wire, "mine-group", "mine-topic", 2).unwrap(),
        GROUP_AUTHORIZATION_FAILED
    );
    assert_eq!(groups::committed(&mut fixture.admin(1), "mine-group", "mine-topic"), Some(1));
}

/// Kafka once logged a refusal for every entry that it omitted from a list (apache/kafka#12652).
#[test]
fn omissions_from_lists_are_not_refusals() {
    let user = User::With(vec!["Describe T", "Describe G", "Describe X"]);
    let (cluster, fixture) = one_node(&[&user]);
    let mut wire = fixture.log_in(1, &user);
    let metadata = MetadataRequest::default()
        .with_topics(None)
        .with_include_cluster_authorized_operations(true)
        .with_include_topic_authorized_operations(true);
    let offsets = OffsetFetchRequest::default().with_group_id(group_id("mine-group"));
    let transaction = DescribeTransactionsRequest::default()
        .with_transactional_ids(vec![TransactionalId(text("mine-open"))]);
    let listed = [
        wire.call(&metadata, 10).unwrap().topics.len(),
        wire.call(&DescribeTopicPartitionsRequest::default(), 0).unwrap().topics.len(),
        wire.call(&ListGroupsRequest::default(), 4).unwrap().groups.len(),
        wire.call(&offsets.with_topics(None), 7).unwrap().topics.len(),
        wire.call(&transaction, 0).unwrap().transaction_states[0].topics.len(),
        wire.call(&ListTransactionsRequest::default(), 0).unwrap().transaction_states.len(),
    ];
    assert_eq!(listed, [1, 1, 1, 1, 1, 2]);
    let refusals = || cluster[1].metric("tidelog_authorizer_refusals_total").unwrap();
    assert_eq!(refusals(), 0.0);
    assert_eq!(wire.list_offset("other-topic", -1).unwrap().0, TOPIC_AUTHORIZATION_FAILED);
    assert_eq!(refusals(), 1.0);
}

#[test]
fn only_alter_switches_to_observe_mode_which_counts_the_lack_of_both_alternative_rights() {
    let (configurer, admin) =
        (User::With(vec!["AlterConfigs C"]), User::With(vec!["AlterConfigs C", "Alter C"]));
    let (cluster, fixture) = one_node(&[&configurer, &admin]);
    let decommission = |user| {
        let node = ConfigResource::Node(1);
        alter(&mut fixture.log_in(1, user), node, "broker.decommission.enable", Some("false"))
    };
    assert_eq!([&configurer, &admin].map(decommission), [CLUSTER_AUTHORIZATION_FAILED, 0]);
    let observe =
        |user| alter(&mut fixture.log_in(1, user), EveryNode, "authorizer.mode", Some("observe"));
    assert_eq!([observe(&configurer), observe(&admin)], [CLUSTER_AUTHORIZATION_FAILED, 0]);

    let mut wire = fixture.log_in(1, &configurer);
    let init = InitProducerIdRequest::default().with_transactional_id(None);
    assert_eq!(wire.call(&init, 4).unwrap().error_code, 0);
    assert_eq!(wire.create_topic("new", &[]).unwrap(), 0);
    assert_eq!(cluster[1].metric("tidelog_authorizer_observed_refusals_total").unwrap(), 2.0);
}

#[test]
fn an_internal_topic_is_created_for_an_authorized_key_without_the_right_to_create() {
    let user = User::With(vec!["Describe G"]);
    let (cluster, nodes) = start_cluster(1, &[user.clone()].into());
    grant(&cluster, &user);
    let mut wire = log_in(nodes[0], &user);
    for (group, code, topics) in
        [("other-group", GROUP_AUTHORIZATION_FAILED, 0), ("mine-group", 0, 1)]
    {
        let found = wire.call(&FindCoordinatorRequest::default().with_key(text(group)), 3).unwrap();
        let all =
            cluster[1].wire().call(&MetadataRequest::default().with_topics(None), 12).unwrap();
        assert_eq!((found.error_code, all.topics.len()), (code, topics), "{group}");
    }
}

#[test]
fn a_broker_that_cannot_forward_a_request_authorizes_it_itself() {
    const NOT_LEADER_OR_FOLLOWER: i16 = 6;
    let (nobody, operator) = (User::With(vec![]), User::With(vec!["Describe C"]));
    let (mut cluster, nodes) = start_cluster(3, &[nobody.clone(), operator.clone()].into());
    grant(&cluster, &operator);
    let controller = cluster.leader();
    let [survivor, other] = [controller % 3 + 1, (controller + 1) % 3 + 1];
    // The response waits until this node has the topic, and so the earlier ACL too.
    NewTopic::new("barrier", 1, 1).create(&cluster[survivor]);
    let mut wires = [&nobody, &operator].map(|user| log_in(nodes[survivor - 1], user));
    // In this order, the survivor can't be elected.
    cluster[other].kill();
    cluster[controller].kill();
    wires.iter_mut().for_each(|wire| wire.send(&DescribeQuorumRequest::default(), 2).unwrap());
    let codes = wires.map(|mut wire| wire.receive::<DescribeQuorumRequest>(2).unwrap().error_code);
    assert_eq!(codes, [CLUSTER_AUTHORIZATION_FAILED, NOT_LEADER_OR_FOLLOWER]);
}

fn one_node(users: &[&User]) -> (Cluster, Fixture) {
    let users = users.iter().copied().cloned().collect();
    let (cluster, nodes) = start_cluster(1, &users);
    (cluster, Fixture::create(nodes, &users))
}

fn grant(cluster: &Cluster, user: &User) {
    let request = CreateAclsRequest::default().with_creations(user.acls());
    let created = cluster[1].wire().call(&request, 3).expect("a response");
    assert_eq!(created.results[0].error_code, 0);
}
