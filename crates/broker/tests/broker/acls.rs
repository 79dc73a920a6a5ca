//! Tests of the ACL APIs, observe mode and the audit log.

use std::time::Duration;

use tidelog_broker::{AuditStream, config::authorizer_settings::STANDARD_AUTHORIZER};
use tidelog_metadata::MetadataRecord;
use tidelog_protocol::{
    acl_messages,
    extensions::node_report::NodeReport,
    kafka_protocol::messages::{
        AlterPartitionReassignmentsRequest, AlterUserScramCredentialsRequest, CreateAclsRequest,
        CreatePartitionsRequest, CreateTopicsRequest, DeleteAclsRequest, DeleteGroupsRequest,
        DeleteRecordsRequest, DeleteTopicsRequest, DescribeClusterRequest, GroupId,
        IncrementalAlterConfigsRequest, TopicName, UpdateFeaturesRequest, WriteTxnMarkersRequest,
        alter_partition_reassignments_request::{ReassignablePartition, ReassignableTopic},
        alter_user_scram_credentials_request::ScramCredentialUpsertion,
        create_acls_request::AclCreation,
        create_partitions_request::CreatePartitionsTopic,
        create_topics_request::CreatableTopic,
        delete_records_request::{DeleteRecordsPartition, DeleteRecordsTopic},
        delete_topics_request::DeleteTopicState,
        incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig},
        update_features_request::FeatureUpdateKey,
        write_txn_markers_request::{WritableTxnMarker, WritableTxnMarkerTopic},
    },
};
use tidelog_types::{
    ErrorCode, Identity, Principal,
    acl::{Acl, AclOperation, AclPermission, PatternType, ResourceType},
    acl_filter::{AclFilter, PatternFilter},
};

use crate::{
    admin_apis::delete_records,
    cluster_membership_apis::disk_with,
    harness::{BrokerTest, RUNTIME, text},
    record_helpers::{batch, produce},
    three_broker_cluster::start_three_nodes_with,
};

const AUTHORIZER: (&str, &str) = ("authorizer.class.name", STANDARD_AUTHORIZER);
const AUDIT: (&str, &str) = ("audit.log.enable", "true");
/// The settings with which the test's connection may do everything.
pub const AS_SUPER_USER: &[(&str, &str)] = &[AUTHORIZER, AUDIT, ("super.users", "User:ANONYMOUS")];

pub fn allow(user: &str, operation: AclOperation, topic: &str) -> Acl {
    Acl {
        resource_type: ResourceType::Topic,
        pattern_type: PatternType::Literal,
        resource_name: topic.to_owned(),
        principal: Principal::user(user),
        host: "*".to_owned(),
        operation,
        permission: AclPermission::Allow,
    }
}

fn create_request(acls: &[Acl]) -> CreateAclsRequest {
    CreateAclsRequest::default()
        .with_creations(acls.iter().map(acl_messages::to_creation).collect())
}

impl BrokerTest {
    pub fn create_acls(&self, acls: &[Acl]) -> Vec<i16> {
        self.call(3, &create_request(acls)).results.iter().map(|it| it.error_code).collect()
    }

    pub fn acls(&self, version: i16, filter: &AclFilter) -> Vec<Acl> {
        let response = self.call(version, &acl_messages::to_describe_request(filter));
        assert_eq!(response.error_code, 0);
        acl_messages::from_resources(&response.resources).expect("valid ACLs")
    }

    pub fn set_on_all_brokers(&self, key: &str, value: &str) -> i16 {
        self.set_on_broker("", key, value)
    }

    fn set_on_broker(&self, id: &str, key: &str, value: &str) -> i16 {
        let config = AlterableConfig::default().with_name(text(key)).with_value(Some(text(value)));
        let resource = AlterConfigsResource::default().with_resource_type(4);
        let resource = resource.with_resource_name(text(id)).with_configs(vec![config]);
        let request = IncrementalAlterConfigsRequest::default().with_resources(vec![resource]);
        self.call(1, &request).responses[0].error_code
    }

    /// Returns the lines of one part of the audit log, from their address on.
    fn audited(&self, stream: AuditStream) -> Vec<String> {
        let lines = self.audit.as_ref().expect("an audit log").0.lock().expect("no panic");
        let lines = lines.iter().filter(|(of, _)| *of == stream);
        let rest = |line: &str| Some(line.split_once(r#""127.0.0.1","#)?.1.trim_end().to_owned());
        lines.map(|(_, line)| rest(line).expect("an address")).collect()
    }
}

fn change(api: &str, change: &str, result: &str) -> String {
    format!(
        r#""principal":"User:ANONYMOUS","api":"{api}","change":"{change}","result":"{result}"}}"#
    )
}

#[test]
fn acls_are_created_described_and_deleted_in_every_version() {
    let test = BrokerTest::with(AS_SUPER_USER);
    let prefixed =
        Acl { pattern_type: PatternType::Prefixed, ..allow("bob", AclOperation::All, "or") };
    let acls =
        [allow("ann", AclOperation::Read, "a"), allow("bob", AclOperation::Read, "a"), prefixed];
    let covering_orders = AclFilter {
        resource_name: Some("orders".to_owned()),
        pattern: PatternFilter::Match,
        ..AclFilter::default()
    };
    for version in 1..=3 {
        let created = test.call(version, &create_request(&acls));
        assert!(created.results.iter().all(|it| it.error_code == 0), "{created:?}");
        assert_eq!(test.acls(version, &AclFilter::default()), acls);
        assert_eq!(test.acls(version, &covering_orders), acls[2..]);
        let valid = acl_messages::to_delete_filter(&covering_orders);
        let filters = vec![valid.clone().with_operation(99), valid];
        let response = test.call(version, &DeleteAclsRequest::default().with_filters(filters));
        let results = response.filter_results.iter().map(|it| {
            let deleted = it.matching_acls.iter().flat_map(acl_messages::from_matching_acl);
            (it.error_code, deleted.collect())
        });
        let expected = [(ErrorCode::InvalidRequest.code(), vec![]), (0, acls[2..].to_vec())];
        assert_eq!(results.collect::<Vec<_>>(), expected);
        assert_eq!(test.acls(version, &AclFilter::default()), acls[..2]);
    }
}

#[test]
fn group_acls_that_never_applied_are_renamed_at_the_first_start_and_still_close_their_topic() {
    let of = |principal| Acl {
        principal: Principal::parse(principal).expect("a principal"),
        ..allow("", AclOperation::All, "closed")
    };
    let stored = MetadataRecord::Acl { acl: of("Group:team"), is_present: true };
    let levels = [("tidelog.metadata.version", 3), ("tidelog.security.version", 1)];
    let settings = [AUTHORIZER, ("allow.everyone.if.no.acl.found", "true")];
    let mut test = BrokerTest::start(disk_with(&levels, vec![stored]), &settings);
    test.create_topic("open", 1, &[]);
    for _ in 0..2 {
        assert_eq!(test.acls(3, &AclFilter::default()), [of("InactiveGroup:team")]);
        let codes = ["open", "closed"].map(|topic| produce(&test, topic, batch(&["a"])).0);
        assert_eq!(codes, [0, ErrorCode::TopicAuthorizationFailed.code()]);
        test = BrokerTest::start(test.stop(), &settings);
    }
}

#[test]
fn an_invalid_acl_fails_alone_and_its_error_names_the_field() {
    let test = BrokerTest::with(AS_SUPER_USER);
    let acl = allow("ann", AclOperation::Read, "a");
    let valid = || acl_messages::to_creation(&acl);
    let cases: [(AclCreation, &str); 8] = [
        (valid().with_resource_type(1), "1 is not a valid resource type."),
        (valid().with_resource_name(text("")), "The resource name is empty."),
        (valid().with_resource_pattern_type(2), "2 is not a valid pattern type."),
        (valid(), ""),
        (valid().with_operation(0), "0 is not a valid operation."),
        (valid().with_permission_type(1), "1 is not a valid permission type."),
        (valid().with_principal(text("ann")), "must have the form TYPE:NAME"),
        (valid().with_resource_type(4), "must be named kafka-cluster"),
    ];
    let creations = cases.iter().map(|(creation, _)| creation.clone()).collect();
    let response = test.call(3, &CreateAclsRequest::default().with_creations(creations));
    assert_eq!(response.results.len(), cases.len());
    for (result, (_, expected)) in response.results.iter().zip(cases) {
        let code = if expected.is_empty() { ErrorCode::None } else { ErrorCode::InvalidRequest };
        assert_eq!(result.error_code, code.code(), "{expected}");
        assert!(result.error_message.as_deref().unwrap_or("").contains(expected), "{result:?}");
    }
    assert_eq!(test.acls(3, &AclFilter::default()), [acl]);
}

#[test]
fn a_restarted_broker_has_its_acls_and_its_mode_before_its_first_decision() {
    let settings = [AUTHORIZER, ("authorizer.mode", "observe"), ("super.users", "User:ANONYMOUS")];
    let test = BrokerTest::with(&settings);
    let may_describe = |test: &BrokerTest, user| {
        let user = Identity::without_groups(Principal::user(user));
        test.broker.may_describe_cluster(&user, [127, 0, 0, 1].into())
    };
    let acl = allow("ann", AclOperation::Alter, "kafka-cluster");
    assert_eq!(test.create_acls(&[Acl { resource_type: ResourceType::Cluster, ..acl }]), [0]);
    assert_eq!([may_describe(&test, "ann"), may_describe(&test, "bob")], [true, true]);
    assert_eq!(test.set_on_all_brokers("authorizer.mode", "enforce"), 0);
    assert_eq!([may_describe(&test, "ann"), may_describe(&test, "bob")], [true, false]);
    let fs = test.fs.fork();
    fs.crash(1);
    let test = BrokerTest::start(fs, &settings);
    assert_eq!([may_describe(&test, "ann"), may_describe(&test, "bob")], [true, false]);
}

#[test]
fn access_control_is_switched_for_all_brokers_and_only_with_an_authorizer() {
    let invalid = ErrorCode::InvalidConfig.code();
    let test = BrokerTest::with(AS_SUPER_USER);
    let me = test.metadata(12).brokers[0].node_id.0.to_string();
    assert_eq!(test.set_on_broker(&me, "authorizer.mode", "observe"), invalid);
    assert_eq!(test.set_on_broker(&me, "cluster.plaintext.allowed", "true"), invalid);
    assert_eq!(test.metric("tidelog_authorizer_observing"), 0.0);
    assert_eq!(test.set_on_all_brokers("authorizer.mode", "observe"), 0);
    assert_eq!(test.metric("tidelog_authorizer_observing"), 1.0);
    assert_eq!(BrokerTest::new().set_on_all_brokers("authorizer.mode", "enforce"), invalid);
}

#[test]
fn a_repeated_partition_does_not_hide_a_deletion_of_records() {
    let test = BrokerTest::with(AS_SUPER_USER);
    test.create_topic("a", 1, &[]);
    let partitions = [0, 99].map(|offset| DeleteRecordsPartition::default().with_offset(offset));
    let topic = DeleteRecordsTopic::default().with_name(TopicName(text("a")));
    let request = DeleteRecordsRequest::default().with_timeout_ms(10_000);
    test.call(2, &request.with_topics(vec![topic.with_partitions(partitions.into())]));
    let deleted = change("DeleteRecords", "delete records of a-0 before offset 0", "OK");
    assert!(test.audited(AuditStream::Changes).contains(&deleted));
}

#[test]
fn a_node_sends_its_report_only_on_request_and_with_describe_on_the_cluster() {
    let plain = DescribeClusterRequest::default();
    let asking = plain.clone().with_unknown_tagged_fields(NodeReport::request_fields());
    for (settings, expected) in [(&[AUTHORIZER][..], [false; 2]), (AS_SUPER_USER, [false, true])] {
        let test = BrokerTest::with(settings);
        let fields = [&plain, &asking].map(|request| test.call(1, request).unknown_tagged_fields);
        assert_eq!(fields.map(|it| NodeReport::from_tagged_fields(&it).is_some()), expected);
    }
}

#[test]
fn a_client_without_rights_cannot_write_to_the_log_of_changes() {
    let test = BrokerTest::with(&[AUTHORIZER, AUDIT]);
    let topic = WritableTxnMarkerTopic::default().with_name(TopicName(text("a")));
    let topics = vec![topic.with_partition_indexes(vec![0])];
    let markers = vec![WritableTxnMarker::default().with_topics(topics)];
    drop(test.send(1, &WriteTxnMarkersRequest::default().with_markers(markers)));
    assert_eq!(test.audited(AuditStream::Changes), [""; 0]);
}

#[test]
fn changes_are_audited_with_their_results_and_without_secrets() {
    let test = BrokerTest::with(AS_SUPER_USER);
    test.create_topic("a", 2, &[("retention.ms", "5")]);
    test.metadata_of("b");
    test.create_acls(&[allow("ann", AclOperation::Read, "a")]);
    let filters = vec![acl_messages::to_delete_filter(&AclFilter::default())];
    test.call(3, &DeleteAclsRequest::default().with_filters(filters));
    test.set_on_all_brokers("max.connections", "99");
    test.set_on_all_brokers("listener.name.a.ssl.key.password", "hunter2");
    let upsertion = ScramCredentialUpsertion::default()
        .with_name(text("ann"))
        .with_mechanism(1)
        .with_salt("hunter2".into())
        .with_salted_password("hunter2".into());
    test.call(0, &AlterUserScramCredentialsRequest::default().with_upsertions(vec![upsertion]));
    let made = [
        ("CreateTopics", "create topic a: partitions=2 replicas=-1 retention.ms=5"),
        ("Metadata", "create topic b automatically"),
        ("CreateAcls", "create ACL: Allow User:ann from * to Read Topic a"),
        ("DeleteAcls", "delete ACL: Allow User:ann from * to Read Topic a"),
        ("IncrementalAlterConfigs", "all brokers: set max.connections=99"),
    ];
    assert_eq!(test.audited(AuditStream::Changes), made.map(|(api, it)| change(api, it, "OK")));
    let [config, user] = &test.audited(AuditStream::Refusals)[..] else { panic!("two lines") };
    let hidden = "all brokers: set listener.name.a.ssl.key.password=[hidden]";
    assert_eq!(*config, change("IncrementalAlterConfigs", hidden, "INVALID_CONFIG"));
    assert!(user.contains(r#""set the SCRAM-SHA-256 credential of user ann","result""#), "{user}");
}

#[test]
fn every_kind_of_admin_request_is_audited_unless_it_only_validates() {
    let test = BrokerTest::with(AS_SUPER_USER);
    let id = test.create_topic("a", 1, &[]);
    let name = || TopicName(text("a"));
    for validate_only in [true, false] {
        let topic = CreatePartitionsTopic::default().with_name(name()).with_count(2);
        let request = CreatePartitionsRequest::default().with_timeout_ms(10_000);
        let request = request.with_topics(vec![topic.with_assignments(None)]);
        test.call(3, &request.with_validate_only(validate_only));
    }
    let partitions = [0, 7].map(|it| DeleteRecordsPartition::default().with_partition_index(it));
    let topic = DeleteRecordsTopic::default().with_name(name()).with_partitions(partitions.into());
    test.call(2, &DeleteRecordsRequest::default().with_topics(vec![topic]).with_timeout_ms(10_000));
    let partitions = vec![ReassignablePartition::default().with_replicas(None)];
    let topic = ReassignableTopic::default().with_name(name()).with_partitions(partitions);
    let request = AlterPartitionReassignmentsRequest::default().with_timeout_ms(10_000);
    test.call(0, &request.with_topics(vec![topic]));
    let update = FeatureUpdateKey::default().with_feature(text("f")).with_max_version_level(1);
    test.call(1, &UpdateFeaturesRequest::default().with_feature_updates(vec![update]));
    test.call(2, &DeleteGroupsRequest::default().with_groups_names(vec![GroupId(text("g"))]));
    let topic = DeleteTopicState::default().with_topic_id(uuid::Uuid::from_bytes(id.0));
    test.call(6, &DeleteTopicsRequest::default().with_topics(vec![topic]).with_timeout_ms(10_000));
    let made = [
        ("CreateTopics", "create topic a: partitions=1 replicas=-1"),
        ("CreatePartitions", "grow topic a to 2 partitions"),
        ("DeleteRecords", "delete records of a-0 before offset 0"),
        ("DeleteTopics", "delete topic a"),
    ];
    assert_eq!(test.audited(AuditStream::Changes), made.map(|(api, it)| change(api, it, "OK")));
    let rejected = [
        ("DeleteRecords", "delete records of a-7 before offset 0", "UNKNOWN_TOPIC_OR_PARTITION"),
        (
            "AlterPartitionReassignments",
            "cancel the reassignment of a-0",
            "NO_REASSIGNMENT_IN_PROGRESS",
        ),
        ("UpdateFeatures", "set feature f to level 1", "INVALID_UPDATE_VERSION"),
        ("DeleteGroups", "delete group g", "NOT_COORDINATOR"),
    ];
    assert_eq!(test.audited(AuditStream::Refusals), rejected.map(|it| change(it.0, it.1, it.2)));
}

/// Kafka Streams purges each partition of its repartition topics every 30 seconds.
#[test]
fn only_the_first_of_repeated_trims_is_among_the_changes() {
    let test = BrokerTest::with(AS_SUPER_USER);
    for topic in ["purged", "other"] {
        test.create_topic(topic, 1, &[]);
        (0..3).for_each(|_| _ = produce(&test, topic, batch(&["a"])));
    }
    for (topic, offset) in [("purged", 1), ("purged", 1), ("purged", 2), ("other", 3)] {
        assert_eq!(delete_records(&test, topic, offset), (0, offset));
    }
    let trim = |(topic, offset)| {
        let text = format!("delete records of {topic}-0 before offset {offset}");
        change("DeleteRecords", &text, "OK")
    };
    let mut changes = test.audited(AuditStream::Changes);
    changes.retain(|line| line.contains("DeleteRecords"));
    assert_eq!(changes, [("purged", 1), ("other", 3)].map(trim));
    assert_eq!(test.audited(AuditStream::RepeatedTrims), [("purged", 1), ("purged", 2)].map(trim));
}

#[test]
fn a_refused_change_is_audited_only_as_a_refusal_and_once_a_minute() {
    let test = BrokerTest::with(&[AUTHORIZER, AUDIT]);
    let topics = vec![CreatableTopic::default().with_name(TopicName(text("a")))];
    let request = CreateTopicsRequest::default().with_topics(topics);
    let refusal = concat!(
        r#""principal":"User:ANONYMOUS","listener":"PLAINTEXT","client_id":"test","#,
        r#""api":"CreateTopics","operation":"Create","resource_type":"Topic","resource":"a","#,
        r#""rule":"no ACL allows it"}"#
    );
    for (pause_ms, lines) in [(0, 1), (1000, 1), (60_000, 2)] {
        test.advance_ms(pause_ms);
        test.call(7, &request);
        assert_eq!(test.audited(AuditStream::Refusals), vec![refusal; lines]);
    }
    assert_eq!(test.metric("tidelog_authorizer_refusals_total"), 3.0);
    assert_eq!(test.audited(AuditStream::Changes), [""; 0]);
}

#[test]
fn a_client_cannot_hide_a_change_by_disconnecting() {
    let test = BrokerTest::with(AS_SUPER_USER);
    let _runtime = RUNTIME.enter();
    drop(test.send(3, &create_request(&[allow("ann", AclOperation::Read, "a")])));
    let audited = RUNTIME.block_on(async {
        let mut ticks = tokio::time::interval(Duration::from_millis(5));
        while test.audited(AuditStream::Changes).is_empty() {
            ticks.tick().await; // the broker's own timeout ends the wait
        }
        test.audited(AuditStream::Changes)
    });
    let created = "create ACL: Allow User:ann from * to Read Topic a";
    assert_eq!(audited, [change("CreateAcls", created, "OK")]);
}

#[test]
fn any_broker_creates_acls_and_one_audits_them() {
    let nodes = start_three_nodes_with(AS_SUPER_USER);
    let term = || nodes.iter().map(|node| node.test.raft.status().term).max();
    let first_term = term();
    for node in &nodes {
        let acl = allow("ann", AclOperation::Read, &node.id.to_string());
        assert_eq!(node.test.create_acls(std::slice::from_ref(&acl)), [0]);
        assert!(node.test.acls(3, &AclFilter::default()).contains(&acl));
    }
    let audited = nodes.iter().flat_map(|node| node.test.audited(AuditStream::Changes));
    let mut audited: Vec<String> = audited.filter(|line| line.ends_with(r#""OK"}"#)).collect();
    audited.sort();
    if term() != first_term {
        audited.dedup(); // a new controller executes and audits a request again
    }
    let created = |id| format!("create ACL: Allow User:ann from * to Read Topic {id}");
    assert_eq!(audited, [1, 2, 3].map(|id| change("CreateAcls", &created(id), "OK")));
}
