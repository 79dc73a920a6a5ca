//! The scenarios: for each API, its requests and the rights that they need.
//!
//! A scenario leaves no trace that a later one can see, except those that create and delete topics,
//! which come last. So most use `validate_only`, or fail after authorization.

use std::{fmt::Debug, io};

use bytes::Bytes;
use kafka_protocol::{
    messages::*,
    protocol::{Decodable as _, Request, StrBytes},
};
use tidelog_tests::{
    batch::{Batch, update_crc},
    cluster::CLUSTER_TIMEOUT,
    external_programs::wait_until,
    groups::group_id,
    streams_member::StreamsMember,
    wire::{Wire, encode, produce_request, text, topic_name},
};
use uuid::Uuid;

use super::{
    fixture::{Fixture, TRANSACTION_TIMEOUT_MS, Topic, describe_acls},
    requests::{
        TIMEOUT_MS, batch, epoch_ends, fetch, find_coordinator, offset_commit, offset_fetch, one,
        produce, transaction,
    },
    response_summary::summarize,
    rights::User,
    scenario::{
        Scenario,
        Target::{Leader, TransactionCoordinator},
    },
};

const GROUPS: [&str; 4] = ["mine-group", "mine-missing", "other-group", "other-missing"];
const TRANSACTIONS: [&str; 4] = ["mine-open", "mine-missing", "other-open", "other-missing"];
/// A producer id that no transactional id has.
const WRONG_PRODUCER: ProducerId = ProducerId(1 << 40);

pub fn scenarios() -> Vec<Scenario> {
    let parts = [
        records,
        metadata,
        groups,
        offsets,
        newer_groups,
        transactions,
        configs,
        cluster,
        security,
        topic_changes,
    ];
    parts.into_iter().flat_map(|part: fn() -> Vec<Scenario>| part()).collect()
}

fn records() -> Vec<Scenario> {
    vec![
        Scenario::new("Write T", |fixture, _| produce(fixture, batch())).at(Leader),
        Scenario::new("Write X, Write T", |fixture, _| {
            let batch = Batch {
                producer_id: WRONG_PRODUCER.0,
                producer_epoch: 0,
                base_sequence: 0,
                ..Batch::new(vec![Vec::new()])
            };
            let mut batch = batch.encode();
            batch[22] |= 0x10; // the attribute of transactional batches
            update_crc(&mut batch);
            produce(fixture, batch.freeze()).with_transactional_id(Some(transaction("mine-open")))
        })
        .case("transactional")
        .at(Leader),
        Scenario::custom::<ProduceRequest>("Write T", |_, wire, version| {
            wire.send_one_way(&produce_request("mine-topic", batch(), 0), version)?;
            wire.api_versions().map(|_| "open".to_owned())
        })
        .case("acks=0")
        .versions(3..=12)
        .at(Leader),
        Scenario::new("Read T", |fixture, version| fetch(fixture, version, -1)).at(Leader),
        Scenario::new("Read T", |fixture, version| fetch(fixture, version, -2))
            .case("debugging")
            .at(Leader),
        Scenario::new("ClusterAction C", |fixture, version| {
            // Kafka would also reject an existing partition, because broker 9 is no replica of it.
            let mut request = fetch(fixture, version, 9);
            request.topics.iter_mut().for_each(|topic| topic.partitions[0].partition = 1);
            request
        })
        .case("as a replica")
        .at(Leader),
        Scenario::custom::<FetchRequest>("Read T", |fixture, wire, version| {
            let full = fetch(fixture, version, -1).with_session_epoch(0);
            let session_id = wire.call(&full, version)?.session_id;
            let incremental = full.with_session_id(session_id).with_session_epoch(1);
            let response = wire.call(&incremental.with_topics(Vec::new()), version)?;
            Ok(summarize(&response, &fixture.topic_names))
        })
        .case("in a session")
        .versions(7..=18)
        .at(Leader),
        Scenario::new("Describe T", |fixture, _| {
            use list_offsets_request::*;
            let latest = ListOffsetsPartition::default().with_timestamp(-1);
            ListOffsetsRequest::default().with_replica_id(BrokerId(-1)).with_topics(
                fixture.each_topic(|it| {
                    ListOffsetsTopic::default()
                        .with_name(it.name)
                        .with_partitions(vec![latest.clone()])
                }),
            )
        })
        .at(Leader),
        Scenario::new("Describe T", epoch_ends).at(Leader),
        Scenario::new("ClusterAction C", epoch_ends).case("as a replica").at(Leader),
        Scenario::new("Delete T", |fixture, _| {
            use delete_records_request::*;
            DeleteRecordsRequest::default().with_timeout_ms(TIMEOUT_MS).with_topics(
                fixture.each_topic(|it| {
                    DeleteRecordsTopic::default().with_name(it.name).with_partitions(one())
                }),
            )
        })
        .at(Leader),
        Scenario::new("Read T", |fixture, _| {
            use describe_producers_request::*;
            DescribeProducersRequest::default().with_topics(fixture.each_topic(|it| {
                TopicRequest::default().with_name(it.name).with_partition_indexes(vec![0])
            }))
        })
        .at(Leader),
    ]
}

fn metadata() -> Vec<Scenario> {
    use metadata_request::MetadataRequestTopic;
    let with_operations = |topics, version| {
        MetadataRequest::default()
            .with_topics(topics)
            .with_include_topic_authorized_operations(version >= 8)
            .with_include_cluster_authorized_operations((8..=10).contains(&version))
    };
    vec![
        Scenario::new("Describe T", |fixture, _| {
            let topics =
                fixture.each_topic(|it| MetadataRequestTopic::default().with_name(Some(it.name)));
            MetadataRequest::default()
                .with_topics(Some(topics))
                .with_allow_auto_topic_creation(false)
        })
        .versions(4..=13),
        Scenario::new("Describe T", move |fixture, version| {
            let topics =
                fixture.each_topic(|it| MetadataRequestTopic::default().with_topic_id(it.id));
            with_operations(Some(topics), version)
        })
        .case("by id")
        .versions(12..=13),
        Scenario::new("Write T, Describe C", move |_, version| {
            with_operations((version == 0).then(Vec::new), version)
        })
        .case("all topics"),
        Scenario::new("Describe T", |fixture, _| {
            use describe_topic_partitions_request::*;
            let topics = fixture.each_topic(|it| TopicRequest::default().with_name(it.name));
            DescribeTopicPartitionsRequest::default().with_topics(topics)
        })
        // Tidelog reports no operations for a topic that doesn't exist.
        .differs("3 mine-absent operations:0x100", "3 mine-absent"),
        // The page is full after my topic, and the cursor must not name the other.
        Scenario::new("Read T", |_, _| {
            DescribeTopicPartitionsRequest::default().with_response_partition_limit(1)
        })
        .case("all topics"),
        Scenario::new("Alter C", |_, _| {
            DescribeClusterRequest::default().with_include_cluster_authorized_operations(true)
        }),
        Scenario::new("Describe G", |_, version| find_coordinator(0, GROUPS, version))
            .case("group"),
        Scenario::new("Describe X", |_, version| find_coordinator(1, TRANSACTIONS, version))
            .case("transaction")
            .versions(1..=6),
        Scenario::new("", |_, version| find_coordinator(2, GROUPS, version))
            .case("share group")
            .versions(5..=6),
    ]
}

fn groups() -> Vec<Scenario> {
    let (group, member) = (|| group_id("mine-group"), || text("unknown"));
    let scenarios = [
        Scenario::new("Read G", move |_, _| {
            let protocol = join_group_request::JoinGroupRequestProtocol::default();
            JoinGroupRequest::default()
                .with_group_id(group())
                .with_member_id(member())
                .with_session_timeout_ms(TIMEOUT_MS)
                .with_protocol_type(text("consumer"))
                .with_protocols(vec![protocol.with_name(text("range"))])
        }),
        Scenario::new("Read G", move |_, _| {
            SyncGroupRequest::default()
                .with_group_id(group())
                .with_member_id(member())
                .with_protocol_type(Some(text("consumer")))
                .with_protocol_name(Some(text("range")))
        }),
        Scenario::new("Read G", move |_, _| {
            HeartbeatRequest::default().with_group_id(group()).with_member_id(member())
        }),
        Scenario::new("", |_, _| HeartbeatRequest::default()).case("empty group id"),
        Scenario::new("Read G", move |_, version| {
            let request = LeaveGroupRequest::default().with_group_id(group());
            let leaving = leave_group_request::MemberIdentity::default().with_member_id(member());
            match version {
                ..3 => request.with_member_id(member()),
                _ => request.with_members(vec![leaving]),
            }
        }),
        Scenario::new("Describe G", |_, version| {
            DescribeGroupsRequest::default()
                .with_groups(GROUPS.map(group_id).into())
                .with_include_authorized_operations(version >= 3)
        }),
        Scenario::new("Describe G", |_, _| ListGroupsRequest::default()),
        Scenario::new("Describe C", |_, _| ListGroupsRequest::default()).case("all groups"),
        Scenario::new("Delete G", |_, _| {
            DeleteGroupsRequest::default()
                .with_groups_names(GROUPS[1..].iter().map(|it| group_id(it)).collect())
        }),
    ];
    scenarios.map(|scenario| scenario.at(Leader)).into()
}

fn offsets() -> Vec<Scenario> {
    let all_offsets = |_: &mut Fixture, version| {
        let mut request = offset_fetch(Vec::new(), version);
        request.topics = request.topics.filter(|_| version >= 8);
        request.groups.iter_mut().for_each(|group| group.topics = None);
        request
    };
    let named_offsets =
        |fixture: &mut Fixture, version| offset_fetch(fixture.each_topic(|it| it.name), version);
    let scenarios = [
        Scenario::new("Read G, Read T", offset_commit),
        with_topic_ids("Read G, Read T", offset_commit),
        Scenario::new("Describe G, Describe T", named_offsets),
        with_topic_ids("Describe G, Describe T", named_offsets),
        Scenario::new("Describe G, Describe T", all_offsets).case("all topics").versions(2..=9),
        with_topic_ids("Describe G, Describe T", all_offsets).case("all topics"),
        Scenario::new("Delete G, Read T", |fixture, _| {
            use offset_delete_request::*;
            OffsetDeleteRequest::default().with_group_id(group_id("mine-group")).with_topics(
                fixture.each_topic(|it| {
                    OffsetDeleteRequestTopic::default().with_name(it.name).with_partitions(one())
                }),
            )
        }),
    ];
    scenarios.map(|scenario| scenario.at(Leader)).into()
}

fn newer_groups() -> Vec<Scenario> {
    let describe =
        || ConsumerGroupDescribeRequest::default().with_group_ids(GROUPS.map(group_id).into());
    // The codec lacks StreamsGroupDescribe, whose request has the fields of ConsumerGroupDescribe.
    let mut streams =
        Scenario::custom::<ConsumerGroupDescribeRequest>("Describe G", move |_, wire, _| {
            let mut frame =
                encode(&describe().with_group_ids(vec![group_id("mine-missing")]), 0, 0);
            frame[..2].copy_from_slice(&89_i16.to_be_bytes());
            wire.send_frame(&frame)?;
            // The group's error code follows the header, the throttle time and the count of groups.
            let response = wire.receive_frame()?;
            Ok(i16::from_be_bytes([response[10], response[11]]).to_string())
        });
    (streams.api_key, streams.title) = (89, "StreamsGroupDescribe".to_owned());
    let mut heartbeat =
        Scenario::custom::<ConsumerGroupHeartbeatRequest>("Read G, Describe T", |_, wire, _| {
            let member = StreamsMember::new("mine-missing", "mine-topic");
            Ok(StreamsMember { epoch: -3, ..member }.heartbeat(wire)?.error_code.to_string())
        });
    (heartbeat.api_key, heartbeat.title) = (88, "StreamsGroupHeartbeat".to_owned());
    let scenarios = [
        Scenario::new("Describe G", move |_, _| describe()),
        Scenario::new("Describe G", |_, _| {
            ShareGroupDescribeRequest::default().with_group_ids(GROUPS.map(group_id).into())
        }),
        streams.versions(0..=0),
        // With the rights, these requests fail later, and so change nothing.
        heartbeat.versions(0..=0),
        topology_description(),
        Scenario::new("Read G, Describe T", |_, _| {
            ConsumerGroupHeartbeatRequest::default()
                .with_group_id(group_id("mine-missing"))
                .with_member_epoch(-3)
                .with_subscribed_topic_names(Some(vec![text("mine-topic").into()]))
        }),
        Scenario::new("Read G, Describe T", |_, _| {
            ShareGroupHeartbeatRequest::default()
                .with_group_id(group_id("mine-missing"))
                .with_member_id(text("member"))
                .with_member_epoch(-3)
                .with_subscribed_topic_names(Some(vec![text("mine-topic").into()]))
        }),
        Scenario::new("Read G", |_, _| {
            ShareFetchRequest::default()
                .with_group_id(Some(group_id("mine-missing")))
                .with_member_id(Some(text("member")))
                .with_share_session_epoch(1)
        }),
        Scenario::new("Read G", |_, _| {
            ShareAcknowledgeRequest::default()
                .with_group_id(Some(group_id("mine-missing")))
                .with_member_id(Some(text("member")))
                .with_share_session_epoch(1)
        }),
        Scenario::new("Read G", |_, _| {
            AlterShareGroupOffsetsRequest::default().with_group_id(group_id("mine-group"))
        }),
        Scenario::new("Describe G, Describe T", |fixture, _| {
            use describe_share_group_offsets_request::*;
            // For my existing topic, Kafka would need its share coordinator.
            let mut topics = fixture.each_topic(|it| {
                DescribeShareGroupOffsetsRequestTopic::default()
                    .with_topic_name(it.name)
                    .with_partitions(vec![0])
            });
            let group = DescribeShareGroupOffsetsRequestGroup::default()
                .with_group_id(group_id("mine-missing"))
                .with_topics(Some(topics.split_off(1)));
            DescribeShareGroupOffsetsRequest::default().with_groups(vec![group])
        }),
        Scenario::new("Delete G, Read T", |fixture, _| {
            use delete_share_group_offsets_request::*;
            DeleteShareGroupOffsetsRequest::default()
                .with_group_id(group_id("mine-missing"))
                .with_topics(fixture.each_topic(|it| {
                    DeleteShareGroupOffsetsRequestTopic::default().with_topic_name(it.name)
                }))
        }),
    ];
    scenarios.map(|scenario| scenario.at(Leader)).into()
}

fn transactions() -> Vec<Scenario> {
    let id = || transaction("mine-open");
    let init = |id| {
        InitProducerIdRequest::default()
            .with_transactional_id(id)
            .with_transaction_timeout_ms(TRANSACTION_TIMEOUT_MS)
    };
    let partitions = |fixture: &Fixture| {
        let topic = add_partitions_to_txn_request::AddPartitionsToTxnTopic::default;
        fixture.each_topic(|it| topic().with_name(it.name).with_partitions(vec![0]))
    };
    let add = move |topics| {
        AddPartitionsToTxnRequest::default()
            .with_v3_and_below_transactional_id(id())
            .with_v3_and_below_producer_id(WRONG_PRODUCER)
            .with_v3_and_below_topics(topics)
    };
    let abort = |_: &mut Fixture, _| {
        use write_txn_markers_request::*;
        let topic = WritableTxnMarkerTopic::default().with_name(topic_name("other-absent"));
        let topics = vec![topic.with_partition_indexes(vec![0])];
        WriteTxnMarkersRequest::default()
            .with_markers(vec![WritableTxnMarker::default().with_topics(topics)])
    };
    vec![
        // CLUSTER_AUTHORIZATION_FAILED ends a librdkafka producer for good (redpanda#3366).
        Scenario::new("Write T", move |_, _| init(None)),
        Scenario::new("IdempotentWrite C", move |_, _| init(None)).case("with the old right"),
        Scenario::new("Write X", move |_, _| init(Some(transaction("mine-idle"))))
            .case("transactional")
            .at(TransactionCoordinator),
        Scenario::new("Write X, Write T", move |fixture, _| add(partitions(fixture)))
            .versions(0..=3)
            .at(TransactionCoordinator),
        Scenario::new("Write X, Write T", move |fixture, _| add(partitions(fixture)[..1].to_vec()))
            .case("only my topic")
            .versions(0..=3)
            .at(TransactionCoordinator),
        Scenario::new("ClusterAction C", move |fixture, _| {
            let transaction =
                add_partitions_to_txn_request::AddPartitionsToTxnTransaction::default()
                    .with_transactional_id(id())
                    .with_topics(partitions(fixture));
            AddPartitionsToTxnRequest::default().with_transactions(vec![transaction])
        })
        .case("as a broker")
        .versions(4..=5)
        .at(TransactionCoordinator),
        Scenario::new("Write X, Read G", move |_, _| {
            AddOffsetsToTxnRequest::default()
                .with_transactional_id(id())
                .with_producer_id(WRONG_PRODUCER)
                .with_group_id(group_id("mine-group"))
        })
        .at(TransactionCoordinator),
        Scenario::new("Write X, Read G, Read T", move |fixture, _| {
            use txn_offset_commit_request::*;
            TxnOffsetCommitRequest::default()
                .with_transactional_id(id())
                .with_producer_id(WRONG_PRODUCER)
                .with_group_id(group_id("mine-group"))
                .with_topics(fixture.each_topic(|it| {
                    TxnOffsetCommitRequestTopic::default().with_name(it.name).with_partitions(one())
                }))
        })
        .at(Leader),
        Scenario::new("Write X", move |_, _| {
            EndTxnRequest::default().with_transactional_id(id()).with_producer_id(WRONG_PRODUCER)
        })
        .at(TransactionCoordinator),
        Scenario::new("Alter C", abort),
        Scenario::new("ClusterAction C", abort).case("as a broker"),
        Scenario::new("Describe X, Describe T", |_, _| {
            DescribeTransactionsRequest::default()
                .with_transactional_ids(TRANSACTIONS.map(transaction).into())
        })
        .at(TransactionCoordinator),
        Scenario::new("Describe X", |_, _| ListTransactionsRequest::default())
            .at(TransactionCoordinator),
    ]
}

fn configs() -> Vec<Scenario> {
    let of_topics = |fixture: &mut Fixture| fixture.each_topic(|it| (2, it.name.0));
    let of_groups = |_: &mut Fixture| GROUPS.map(|name| (32, text(name))).into();
    let of_brokers = |_: &mut Fixture| vec![(4, text(""))];
    let of_client_metrics = |_: &mut Fixture| vec![(16, text("metrics"))];
    let [describe_topics, alter_topics, increment_topics] =
        config_apis("topics", ["DescribeConfigs T", "AlterConfigs T"], of_topics);
    let [describe_brokers, alter_brokers, increment_brokers] =
        config_apis("brokers", ["DescribeConfigs C", "AlterConfigs C"], of_brokers);
    let [describe_groups, alter_groups, increment_groups] =
        config_apis("groups", ["DescribeConfigs G", "AlterConfigs G"], of_groups);
    let [describe_metrics, alter_metrics, increment_metrics] =
        config_apis("client metrics", ["DescribeConfigs C", "AlterConfigs C"], of_client_metrics);
    vec![
        describe_topics,
        alter_topics,
        increment_topics,
        describe_brokers,
        // Kafka keeps a cluster-wide `min.insync.replicas` here, and refuses to remove it.
        alter_brokers.differs("[40]", "ok"),
        increment_brokers,
        describe_groups,
        alter_groups,
        increment_groups,
        describe_metrics,
        // Tidelog has no settings for client metrics.
        alter_metrics.differs("[metrics]", "[42 metrics]"),
        increment_metrics.differs("[metrics]", "[42 metrics]"),
        Scenario::new("DescribeConfigs C", |_, version| {
            let client_metrics = if version == 0 { Vec::new() } else { vec![16] };
            ListConfigResourcesRequest::default().with_resource_types(client_metrics)
        }),
    ]
}

/// Returns the scenarios of DescribeConfigs, AlterConfigs and IncrementalAlterConfigs for resources
/// of one type.
fn config_apis(
    case: &str,
    [describe, alter]: [&'static str; 2],
    resources: fn(&mut Fixture) -> Vec<(i8, StrBytes)>,
) -> [Scenario; 3] {
    let scenarios = [
        Scenario::new(describe, move |fixture, _| {
            let resources = resources(fixture).into_iter().map(|(kind, name)| {
                describe_configs_request::DescribeConfigsResource::default()
                    .with_resource_type(kind)
                    .with_resource_name(name)
                    .with_configuration_keys(Some(vec![text("retention.ms")]))
            });
            DescribeConfigsRequest::default().with_resources(resources.collect())
        }),
        Scenario::new(alter, move |fixture, _| {
            let resources = resources(fixture).into_iter().map(|(kind, name)| {
                alter_configs_request::AlterConfigsResource::default()
                    .with_resource_type(kind)
                    .with_resource_name(name)
            });
            AlterConfigsRequest::default()
                .with_validate_only(true)
                .with_resources(resources.collect())
        }),
        Scenario::new(alter, move |fixture, _| {
            let resources = resources(fixture).into_iter().map(|(kind, name)| {
                incremental_alter_configs_request::AlterConfigsResource::default()
                    .with_resource_type(kind)
                    .with_resource_name(name)
            });
            IncrementalAlterConfigsRequest::default()
                .with_validate_only(true)
                .with_resources(resources.collect())
        }),
    ];
    scenarios.map(|scenario| scenario.case(case))
}

fn cluster() -> Vec<Scenario> {
    let topic = || topic_name("other-topic");
    let wrong_cluster = || Some(text("AAAAAAAAAAAAAAAAAAAAAQ"));
    vec![
        Scenario::new("", |_, _| {
            ApiVersionsRequest::default()
                .with_client_software_name(text("test"))
                .with_client_software_version(text("1"))
        }),
        Scenario::new("Describe C", move |_, _| {
            let topic =
                describe_log_dirs_request::DescribableLogDirTopic::default().with_topic(topic());
            DescribeLogDirsRequest::default()
                .with_topics(Some(vec![topic.with_partitions(vec![0])]))
        })
        .at(Leader),
        Scenario::new("Alter C", move |_, _| {
            use alter_replica_log_dirs_request::*;
            let topic =
                AlterReplicaLogDirTopic::default().with_name(topic()).with_partitions(vec![0]);
            let dir = AlterReplicaLogDir::default().with_path(text("/missing"));
            AlterReplicaLogDirsRequest::default().with_dirs(vec![dir.with_topics(vec![topic])])
        })
        .at(Leader),
        Scenario::new("Alter C", |fixture, _| {
            let topics = fixture.each_topic(|it| {
                elect_leaders_request::TopicPartitions::default()
                    .with_topic(it.name)
                    .with_partitions(vec![0])
            });
            ElectLeadersRequest::default().with_topic_partitions(Some(topics))
        }),
        Scenario::new("Alter C", |fixture, _| {
            use alter_partition_reassignments_request::*;
            AlterPartitionReassignmentsRequest::default().with_topics(fixture.each_topic(|it| {
                ReassignableTopic::default().with_name(it.name).with_partitions(one())
            }))
        }),
        Scenario::new("Describe C", |_, _| ListPartitionReassignmentsRequest::default()),
        Scenario::new("Describe C", |_, _| {
            let log = describe_quorum_request::TopicData::default()
                .with_topic_name(topic_name("__cluster_metadata"));
            DescribeQuorumRequest::default().with_topics(vec![log.with_partitions(one())])
        }),
        Scenario::new("Alter C", |_, _| {
            let update =
                update_features_request::FeatureUpdateKey::default().with_feature(text("missing"));
            UpdateFeaturesRequest::default()
                .with_feature_updates(vec![update.with_max_version_level(1)])
        }),
        Scenario::new("Alter C", |_, _| {
            UnregisterBrokerRequest::default().with_broker_id(BrokerId(9))
        }),
        Scenario::new("Alter C", move |_, _| {
            AddRaftVoterRequest::default()
                .with_cluster_id(wrong_cluster())
                .with_timeout_ms(TIMEOUT_MS)
        }),
        Scenario::new("Alter C", move |_, _| {
            RemoveRaftVoterRequest::default().with_cluster_id(wrong_cluster())
        }),
    ]
}

fn security() -> Vec<Scenario> {
    vec![
        Scenario::new("", |_, _| SaslHandshakeRequest::default().with_mechanism(text("PLAIN")))
            .versions(1..=1),
        Scenario::new("", |_, _| SaslAuthenticateRequest::default()),
        Scenario::new("", |_, _| CreateDelegationTokenRequest::default()),
        Scenario::new("", |_, _| RenewDelegationTokenRequest::default()),
        Scenario::new("", |_, _| ExpireDelegationTokenRequest::default()),
        Scenario::new("", |_, _| DescribeDelegationTokenRequest::default()),
        Scenario::new("Describe C", |_, _| describe_acls(Some("User:ReadT"))),
        Scenario::new("Alter C", |_, _| {
            let acl = User::With(vec!["Read T"]).acls().remove(0);
            CreateAclsRequest::default()
                .with_creations(vec![acl.with_principal(text("User:unused"))])
        }),
        Scenario::new("Alter C", |_, _| {
            let filter = delete_acls_request::DeleteAclsFilter::default()
                .with_resource_type_filter(2)
                .with_operation(3)
                .with_permission_type(3)
                .with_principal_filter(Some(text("User:missing")));
            DeleteAclsRequest::default().with_filters(vec![filter])
        }),
        Scenario::new("Describe C", |_, _| {
            let user = describe_user_scram_credentials_request::UserName::default();
            DescribeUserScramCredentialsRequest::default()
                .with_users(Some(vec![user.with_name(text("missing"))]))
        }),
        Scenario::new("Alter C", |_, _| {
            let deletion = alter_user_scram_credentials_request::ScramCredentialDeletion::default();
            let deletion = deletion.with_name(text("missing")).with_mechanism(1);
            AlterUserScramCredentialsRequest::default().with_deletions(vec![deletion])
        }),
        Scenario::new("DescribeConfigs C", |_, _| DescribeClientQuotasRequest::default()),
        Scenario::new("AlterConfigs C", |_, _| {
            use alter_client_quotas_request::*;
            let entity = EntityData::default()
                .with_entity_type(text("user"))
                .with_entity_name(Some(text("missing")));
            let removal = OpData::default().with_key(text("producer_byte_rate")).with_remove(true);
            let entry = EntryData::default().with_entity(vec![entity]).with_ops(vec![removal]);
            AlterClientQuotasRequest::default().with_validate_only(true).with_entries(vec![entry])
        }),
    ]
}

fn topic_changes() -> Vec<Scenario> {
    let create = |fixture: &mut Fixture, _| {
        let topic = create_topics_request::CreatableTopic::default;
        let topics = fixture.each_topic(|it| {
            topic().with_name(it.name).with_num_partitions(1).with_replication_factor(1)
        });
        CreateTopicsRequest::default().with_validate_only(true).with_topics(topics)
    };
    let delete = |topics: Vec<Topic>, version| {
        let names = topics.into_iter().map(|it| it.name);
        let state = |name| delete_topics_request::DeleteTopicState::default().with_name(Some(name));
        let request = DeleteTopicsRequest::default().with_timeout_ms(TIMEOUT_MS);
        match version {
            ..6 => request.with_topic_names(names.collect()),
            _ => request.with_topics(names.map(state).collect()),
        }
    };
    let delete_by_name =
        move |fixture: &mut Fixture, version| delete(fixture.disposable_topics(), version);
    let delete_by_id = |fixture: &mut Fixture, _| {
        let state =
            |it: Topic| delete_topics_request::DeleteTopicState::default().with_topic_id(it.id);
        let topics = fixture.disposable_topics().into_iter().map(state).collect();
        DeleteTopicsRequest::default().with_timeout_ms(TIMEOUT_MS).with_topics(topics)
    };
    vec![
        Scenario::new("Create T, DescribeConfigs T", create),
        Scenario::new("Create C", create).case("with the cluster's right"),
        Scenario::new("", move |fixture, version| {
            let mut request = create(fixture, version);
            request.topics.extend_from_within(..);
            request
        })
        .case("duplicates"),
        Scenario::new("Alter T", |fixture, _| {
            let topic = create_partitions_request::CreatePartitionsTopic::default;
            let topics = fixture
                .each_topic(|it| topic().with_name(it.name).with_count(2).with_assignments(None));
            CreatePartitionsRequest::default()
                .with_validate_only(true)
                .with_timeout_ms(TIMEOUT_MS)
                .with_topics(topics)
        }),
        Scenario::new("", move |fixture, version| delete(fixture.each_topic(|it| it), version))
            .case("all versions"),
        Scenario::new("Delete T, Describe T", delete_by_name).versions(6..=6),
        Scenario::new("Delete C", delete_by_name).case("with the cluster's right").versions(5..=5),
        Scenario::new("Delete T, Describe T", delete_by_id).case("by id").versions(6..=6),
        Scenario::custom::<MetadataRequest>("Create T, Describe T", create_automatically)
            .case("creating")
            .versions(12..=12),
        Scenario::custom::<MetadataRequest>("Create C, Describe T", create_automatically)
            .case("creating with the cluster's right")
            .versions(3..=3),
    ]
}

/// Requests new topics until none is being created. Kafka responds before it creates them.
fn create_automatically(
    fixture: &mut Fixture,
    wire: &mut Wire,
    version: i16,
) -> io::Result<String> {
    let topic = |name: String| {
        metadata_request::MetadataRequestTopic::default().with_name(Some(topic_name(&name)))
    };
    let request =
        MetadataRequest::default().with_topics(Some(fixture.new_names().map(topic).into()));
    let mut response = MetadataResponse::default();
    wait_until("the topics are created or refused", CLUSTER_TIMEOUT, || {
        response = wire.call(&request, version).expect("a response");
        response.topics.iter().all(|topic| !matches!(topic.error_code, 3 | 5))
    });
    Ok(summarize(&response, &fixture.topic_names))
}

/// Creates a scenario for version 10 of OffsetCommit or OffsetFetch, which the codec lacks. It is
/// version 9 with ids in place of topic names.
fn with_topic_ids<R: Request<Response: Debug>>(
    rights: &'static str,
    request: impl Fn(&mut Fixture, i16) -> R + 'static,
) -> Scenario {
    let exchange = move |fixture: &mut Fixture, wire: &mut Wire, _| {
        let mut frame = encode(&request(fixture, 9), 9, 0);
        frame[3] = 10;
        let compact = |name: &str| [&[name.len() as u8 + 1], name.as_bytes()].concat();
        let topics: Vec<(Vec<u8>, Uuid)> = fixture.each_topic(|it| (compact(&it.name), it.id));
        wire.send_frame(
            &topics.iter().fold(frame, |it, (name, id)| replace(it, name, id.as_bytes())),
        )?;
        let body = wire.receive_frame()?.split_off(5).to_vec();
        let body = topics.iter().fold(body, |it, (name, id)| replace(it, id.as_bytes(), name));
        let response = R::Response::decode(&mut Bytes::from(body), 9).map_err(io::Error::other)?;
        Ok(summarize(&response, &fixture.topic_names))
    };
    Scenario::custom::<R>(rights, exchange).case("by id").versions(10..=10)
}

fn replace(mut bytes: Vec<u8>, old: &[u8], new: &[u8]) -> Vec<u8> {
    while let Some(start) = bytes.windows(old.len()).position(|window| window == old) {
        bytes.splice(start..start + old.len(), new.iter().copied());
    }
    bytes
}

fn topology_description() -> Scenario {
    let mut scenario = Scenario::custom::<ConsumerGroupHeartbeatRequest>("Read G", |_, wire, _| {
        wire.send_frame(&StreamsMember::new("mine-missing", "mine-topic").description_frame())?;
        let response = wire.receive_frame()?;
        Ok(i16::from_be_bytes([response[9], response[10]]).to_string())
    });
    (scenario.api_key, scenario.title) = (93, "StreamsGroupTopologyDescriptionUpdate".to_owned());
    scenario.versions(0..=0)
}
