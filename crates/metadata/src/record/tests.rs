//! Tests of the record codec: every record round-trips, and unknown data is rejected.

use bytes::Bytes;
use proptest::prelude::*;
use protobuf::{CodedOutputStream, Message};
use tidelog_types::{
    BrokerEpoch, BrokerId, LeaderEpoch, Offset, PartitionEpoch, Principal, ProducerEpoch,
    ProducerId, Uuid,
    acl::{AclOperation, AclPermission, PatternType, ResourceType},
    backup::{PointName, RestoreSource},
    mirror::{CutOver, Stop, StopCause},
    remote_log::{KeptPoint, ObjectId, RemoteRecords, SweepEpoch},
    transaction_messages::{ProducerIdAndEpoch, TransactionVersion},
};

use super::*;
use crate::error::DecodeError;
use crate::image::backup::{PreparedCommit, RestorePhase};

fn uuid() -> impl Strategy<Value = Uuid> {
    any::<[u8; 16]>().prop_map(Uuid)
}

fn uuids() -> impl Strategy<Value = Vec<Uuid>> {
    prop::collection::vec(uuid(), 0..3)
}

fn ids() -> impl Strategy<Value = Vec<BrokerId>> {
    prop::collection::vec(any::<i32>().prop_map(BrokerId), 0..4)
}

fn endpoint() -> impl Strategy<Value = Endpoint> {
    (".*", ".*", any::<u16>(), 0..4).prop_map(|(listener, host, port, protocol)| Endpoint {
        listener,
        host,
        port,
        security_protocol: SecurityProtocol::from_number(protocol).expect("one of four"),
    })
}

fn register() -> impl Strategy<Value = MetadataRecord> {
    let feature = (".*", any::<i16>(), any::<i16>())
        .prop_map(|(name, min_level, max_level)| SupportedFeature { name, min_level, max_level });
    let lists =
        (prop::collection::vec(endpoint(), 0..3), uuids(), prop::collection::vec(feature, 0..3));
    let fields = (any::<i32>(), any::<i64>(), uuid(), prop::option::of(".*"), any::<[bool; 3]>());
    let raft_ids = prop::option::of((any::<u64>(), prop::option::of(any::<u64>())));
    (fields, lists, raft_ids).prop_map(|(fields, lists, raft_ids)| {
        let (id, epoch, incarnation_id, rack, flags) = fields;
        MetadataRecord::RegisterBroker(RegisterBroker {
            broker_id: BrokerId(id),
            broker_epoch: BrokerEpoch(epoch),
            incarnation_id,
            endpoints: lists.0,
            rack,
            fenced: flags[0],
            in_controlled_shutdown: flags[1],
            directories: lists.1,
            features: lists.2,
            raft_id: raft_ids.map(|(raft_id, _)| raft_id),
            replaced_raft_id: raft_ids.and_then(|(_, replaced)| replaced),
            is_cordoned: flags[2],
            only_role: None,
        })
    })
}

fn recovery_state() -> impl Strategy<Value = LeaderRecoveryState> {
    prop_oneof![Just(LeaderRecoveryState::Recovered), Just(LeaderRecoveryState::Recovering)]
}

fn partition() -> impl Strategy<Value = MetadataRecord> {
    let fields = (uuid(), any::<i32>(), any::<[i32; 2]>(), prop::option::of(any::<i32>()));
    let lists = (ids(), ids(), ids(), ids(), ids(), ids(), uuids());
    (fields, lists, recovery_state()).prop_map(|(fields, lists, leader_recovery_state)| {
        let (topic_id, partition, [leader_epoch, partition_epoch], leader) = fields;
        let (replicas, isr, elr, last_known_elr, adding_replicas, removing_replicas, directories) =
            lists;
        let registration = PartitionRegistration {
            replicas,
            isr,
            leader: leader.map(BrokerId),
            leader_epoch: LeaderEpoch(leader_epoch),
            partition_epoch: PartitionEpoch(partition_epoch),
            elr,
            last_known_elr,
            adding_replicas,
            removing_replicas,
            leader_recovery_state,
            directories,
        };
        MetadataRecord::Partition { topic_id, partition, registration }
    })
}

fn partition_change() -> impl Strategy<Value = MetadataRecord> {
    use prop::option::of;
    let fields = (uuid(), any::<i32>(), any::<i32>(), of(any::<i32>()), of(of(any::<i32>())));
    let lists = (of(ids()), of(ids()), of(ids()), of(ids()), of(ids()), of(ids()), of(uuids()));
    (fields, lists, of(recovery_state())).prop_map(|(fields, lists, leader_recovery_state)| {
        let (topic_id, partition, partition_epoch, leader_epoch, leader) = fields;
        let (replicas, isr, elr, last_known_elr, adding_replicas, removing_replicas, directories) =
            lists;
        MetadataRecord::PartitionChange(PartitionChange {
            topic_id,
            partition,
            partition_epoch: PartitionEpoch(partition_epoch),
            leader_epoch: leader_epoch.map(LeaderEpoch),
            leader: leader.map(|leader| leader.map(BrokerId)),
            replicas,
            isr,
            elr,
            last_known_elr,
            adding_replicas,
            removing_replicas,
            leader_recovery_state,
            directories,
        })
    })
}

fn config() -> impl Strategy<Value = MetadataRecord> {
    let resource = prop_oneof![
        ".*".prop_map(ConfigResource::Topic),
        prop::option::of(any::<i32>()).prop_map(|id| ConfigResource::Broker(id.map(BrokerId))),
    ];
    (resource, ".*", prop::option::of(".*"))
        .prop_map(|(resource, key, value)| MetadataRecord::Config { resource, key, value })
}

fn small() -> impl Strategy<Value = MetadataRecord> {
    let broker = || (any::<i32>().prop_map(BrokerId), any::<i64>().prop_map(BrokerEpoch));
    let flag = || prop::option::of(any::<bool>());
    prop_oneof![
        (".*", any::<i16>()).prop_map(|(name, level)| MetadataRecord::FeatureLevel { name, level }),
        uuid().prop_map(|cluster_id| MetadataRecord::Cluster { cluster_id }),
        broker().prop_map(|(broker_id, broker_epoch)| MetadataRecord::UnregisterBroker {
            broker_id,
            broker_epoch
        }),
        (broker(), flag(), flag()).prop_map(|((broker_id, broker_epoch), fenced, shutdown)| {
            let in_controlled_shutdown = shutdown;
            MetadataRecord::BrokerChange { broker_id, broker_epoch, fenced, in_controlled_shutdown }
        }),
        (".*", uuid()).prop_map(|(name, topic_id)| MetadataRecord::Topic { name, topic_id }),
        uuid().prop_map(|topic_id| MetadataRecord::RemoveTopic { topic_id }),
        (broker(), any::<i64>()).prop_map(|((broker_id, broker_epoch), next)| {
            let next_producer_id = ProducerId(next);
            MetadataRecord::ProducerIds { broker_id, broker_epoch, next_producer_id }
        }),
        (broker(), any::<bool>()).prop_map(|((broker_id, _), may_vote)| {
            MetadataRecord::VoterRule { broker_id, may_vote }
        }),
        any::<u32>().prop_map(|tick_ms| MetadataRecord::TickLength { tick_ms }),
    ]
}

fn defaults() -> impl Strategy<Value = MetadataRecord> {
    prop_oneof![
        any::<[u32; 2]>().prop_map(|[replication_factor, min_insync_replicas]| {
            let defaults = ClusterDefaults { replication_factor, min_insync_replicas };
            MetadataRecord::ClusterDefaults(defaults)
        }),
        (uuid(), any::<bool>())
            .prop_map(|(topic_id, is_pending)| MetadataRecord::GrowTopic { topic_id, is_pending }),
        uuid().prop_map(|directory_id| MetadataRecord::DecommissionedDirectory { directory_id }),
    ]
}

fn security() -> impl Strategy<Value = MetadataRecord> {
    use prop::{option, sample::select};
    let codes = (
        select(ResourceType::ALL),
        select(PatternType::ALL),
        select(AclOperation::ALL),
        select(AclPermission::ALL),
    );
    let acl =
        (codes, any::<[String; 3]>(), any::<bool>()).prop_map(|(codes, texts, is_present)| {
            let (resource_type, pattern_type, operation, permission) = codes;
            let [resource_name, user, host] = texts;
            let principal = Principal::user(&user);
            let acl = Acl {
                resource_type,
                pattern_type,
                resource_name,
                principal,
                host,
                operation,
                permission,
            };
            MetadataRecord::Acl { acl, is_present }
        });
    let keys =
        any::<([Vec<u8>; 3], u32)>().prop_map(|([salt, stored_key, server_key], iterations)| {
            ScramCredential { salt, stored_key, server_key, iterations }
        });
    let credential = (any::<String>(), select(&ScramMechanism::ALL), option::of(keys)).prop_map(
        |(user, mechanism, credential)| MetadataRecord::ScramCredential {
            user,
            mechanism,
            credential,
        },
    );
    let entities = [
        &[("user", Some("a")), ("client-id", None)][..],
        &[("user", None)],
        &[("client-id", Some("c"))],
        &[("ip", Some("::1"))],
        &[("ip", None)],
    ];
    let entities = entities.map(|it| QuotaEntity::from_components(it.to_vec()).expect("valid"));
    let quota = (select(entities.to_vec()), select(&QuotaKind::ALL), any::<f64>()).prop_map(
        |(entity, kind, value)| MetadataRecord::ClientQuota {
            entity,
            kind,
            value: QuotaValue::new(value),
        },
    );
    let secret = any::<[u8; 32]>().prop_map(|bytes| MetadataRecord::SaltSecret(SaltSecret(bytes)));
    prop_oneof![acl, credential, quota, secret]
}

fn remote() -> impl Strategy<Value = MetadataRecord> {
    use prop::{collection::vec, option};
    let object = || {
        any::<(u32, u64)>()
            .prop_map(|(epoch, random)| ObjectId { epoch: SweepEpoch(epoch), random })
    };
    let records = (any::<([i64; 3], i32, u64)>(), object()).prop_map(|(fields, manifest)| {
        let ([end, first_end, first_chunk_ms], epoch, bytes) = fields;
        let (end, first_chunk_end, last_epoch) =
            (Offset(end), Offset(first_end), LeaderEpoch(epoch));
        RemoteRecords { end, last_epoch, bytes, first_chunk_end, first_chunk_ms, manifest }
    });
    let log = (uuid(), any::<i32>(), any::<i64>(), option::of(records)).prop_map(
        |(topic_id, partition, start, records)| MetadataRecord::RemoteLog {
            id: TopicIdPartition { topic_id, partition },
            log: RemoteLog { start: Offset(start), records },
        },
    );
    let name = || {
        (any::<(u64, i64, bool)>(), object()).prop_map(|((sequence, time_ms, is_complete), id)| {
            PointName { sequence, time_ms, id, is_complete }
        })
    };
    let chain = || {
        (any::<(u64, Option<i64>)>(), option::of(name()), option::of(name())).prop_map(
            |((sequence, current_ms), latest, complete)| BackupChain {
                sequence,
                latest,
                complete,
                current_ms,
            },
        )
    };
    let range =
        (uuid(), any::<(i32, i64, i64)>()).prop_map(|(topic_id, (partition, start, end))| {
            let id = TopicIdPartition { topic_id, partition };
            tidelog_types::backup::DamagedRange { id, start: Offset(start), end: Offset(end) }
        });
    let texts = any::<(String, Option<String>)>();
    let restore = (texts, name(), option::of((uuid(), ".*")), 0..5_usize, vec(range, 0..3))
        .prop_map(|((prefix, error), point, topic, phase, left_out)| {
            let (source, phase) =
                (RestoreSource { prefix, point, topic }, RestorePhase::ALL[phase]);
            MetadataRecord::Restore(Restore { source, phase, error, left_out })
        });
    let commit = any::<(i32, i64, i16, bool)>().prop_map(|(partition, id, epoch, is_v2)| {
        let producer = ProducerIdAndEpoch { id: ProducerId(id), epoch: ProducerEpoch(epoch) };
        let version = if is_v2 { TransactionVersion::V2 } else { TransactionVersion::V1 };
        PreparedCommit { partition, producer, version }
    });
    let state = (uuid(), vec(commit, 0..3), any::<Option<i64>>()).prop_map(
        |(source_id, commits, retained_until_ms)| RestoredTopic {
            source_id,
            commits,
            retained_until_ms,
        },
    );
    let restored = (uuid(), option::of(state))
        .prop_map(|(topic_id, state)| MetadataRecord::RestoredTopic { topic_id, state });
    let point = (object(), any::<u64>(), any::<bool>(), chain()).prop_map(
        |(id, running_ms, is_swept, backups)| KeptPoint { id, running_ms, is_swept, backups },
    );
    let lists = (vec(point, 0..3), vec(".*", 0..3), vec(".*", 0..3));
    let fields = any::<(String, [u32; 2], [u64; 2], [bool; 3])>();
    let store = (fields, uuid(), option::of(uuid()), lists).prop_map(
        |((prefix, epochs, times, flags), token, next_token, (points, sources, finished_holds))| {
            MetadataRecord::RemoteStore(StoreState {
                prefix,
                first_epoch: SweepEpoch(epochs[0]),
                epoch: SweepEpoch(epochs[1]),
                token,
                is_claimed: flags[0],
                next_token,
                running_ms: times[0],
                epoch_start_ms: times[1],
                points,
                is_fork_requested: flags[1],
                sources,
                finished_holds,
                is_in_data_dir: flags[2],
            })
        },
    );
    prop_oneof![log, store, chain().prop_map(MetadataRecord::BackupChain), restore, restored]
}

fn mirrors() -> impl Strategy<Value = MetadataRecord> {
    use prop::{collection::btree_map, option, sample::select};
    let fields = any::<([String; 2], [bool; 2], i64, u64, Option<i64>)>();
    let mirror = (fields, btree_map(".*", ".*", 0..3)).prop_map(|(fields, configs)| {
        let ([pattern, source_cluster_id], flags, created_ms, rounds, last_round_ms) = fields;
        Mirror {
            exclude: flags[0].then(|| pattern.clone()),
            promoted_patterns: configs.keys().cloned().collect(),
            pattern,
            source_cluster_id,
            copies_acls: flags[0],
            configs,
            is_promoted: flags[1],
            created_ms,
            rounds,
            last_round_ms,
        }
    });
    let mirror = (".*", option::of(mirror))
        .prop_map(|(name, mirror)| MetadataRecord::Mirror { name, mirror });
    let fields = any::<(Option<String>, [i32; 2], i64, Option<i64>, bool)>();
    let topic = (uuid(), uuid(), fields).prop_map(|(topic_id, source_id, fields)| {
        let (mirror, [epoch, partitions], created_ms, promoted_ms, is_forced) = fields;
        let first_epoch = LeaderEpoch(epoch);
        let topic = MirroredTopic {
            mirror,
            source_id,
            first_epoch,
            partitions,
            created_ms,
            promoted_ms,
            is_forced,
        };
        MetadataRecord::MirroredTopic { topic_id, topic }
    });
    let offset = || any::<i64>().prop_map(Offset);
    let stop =
        (select(&StopCause::ALL), offset()).prop_map(|(cause, offset)| Stop { cause, offset });
    let cut_over = (offset(), any::<i32>())
        .prop_map(|(offset, epoch)| CutOver { offset, leader_epoch: LeaderEpoch(epoch) });
    let partition =
        (uuid(), any::<i32>(), option::of(stop), option::of(offset()), option::of(cut_over))
            .prop_map(|(topic_id, partition, stop, unverified_below, cut_over)| {
                let state = MirroredPartition {
                    stop,
                    unverified_below,
                    missed_below: stop.map(|it| it.offset),
                    cut_over,
                };
                let id = TopicIdPartition { topic_id, partition };
                MetadataRecord::MirroredPartition { id, state }
            });
    let item = security().prop_filter_map("an ACL or a quota", AccessItem::changed_by);
    let access = (".*", item).prop_map(|(mirror, (item, is_copied))| {
        MetadataRecord::MirroredAccess { mirror, item, is_copied }
    });
    prop_oneof![mirror, topic, partition, access]
}

fn record() -> impl Strategy<Value = MetadataRecord> {
    prop_oneof![
        small(),
        security(),
        remote(),
        mirrors(),
        defaults(),
        register(),
        partition(),
        partition_change(),
        config()
    ]
}

proptest! {
    #[test]
    fn every_record_round_trips(records in prop::collection::vec(record(), 0..8)) {
        prop_assert_eq!(decode_records(&encode_records(&records)), Ok(records));
    }

    #[test]
    fn decoding_a_corrupted_entry_never_panics(
        records in prop::collection::vec(record(), 1..4),
        index: prop::sample::Index,
        byte: u8,
        end: prop::sample::Index,
    ) {
        let mut bytes = encode_records(&records).to_vec();
        let index = index.index(bytes.len());
        bytes[index] = byte;
        bytes.truncate(end.index(bytes.len() + 1));
        let _ = decode_records(&Bytes::from(bytes)); // must not panic
    }

    #[test]
    fn decoding_arbitrary_bytes_never_panics(bytes: Vec<u8>) {
        let _ = decode_records(&Bytes::from(bytes));
    }
}

fn rejection(envelope: &proto::Envelope) -> String {
    let mut bytes = Vec::new(); // written unchecked: a required field may be missing
    let mut stream = CodedOutputStream::vec(&mut bytes);
    envelope.compute_size();
    envelope.write_to_with_cached_sizes(&mut stream).unwrap();
    stream.flush().unwrap();
    drop(stream);
    decode_records(&Bytes::from(bytes)).expect_err("a refusal").to_string()
}

fn envelope(records: Vec<proto::Record>) -> proto::Envelope {
    let mut envelope = proto::Envelope::new();
    envelope.set_version(RECORD_VERSION);
    envelope.set_records(records.into());
    envelope
}

#[test]
fn data_from_a_later_release_is_rejected_and_never_skipped() {
    let mut later = envelope(vec![]);
    later.set_version(RECORD_VERSION + 1);
    assert_eq!(
        rejection(&later),
        "metadata records have version 4; this release reads versions up to 3"
    );

    let mut kind = proto::Record::new();
    kind.mut_unknown_fields().add_length_delimited(99, vec![]);
    assert_eq!(
        rejection(&envelope(vec![kind])),
        "Record has field 99, which this release does not know"
    );

    let mut field = proto::Record::new();
    field.mut_remove_topic().set_topic_id(Bytes::from_static(&[1; 16]));
    field.mut_remove_topic().mut_unknown_fields().add_varint(7, 1);
    assert_eq!(
        rejection(&envelope(vec![field])),
        "RemoveTopic has field 7, which this release does not know"
    );
}

#[test]
fn an_invalid_field_is_named_in_the_error() {
    let mut id = proto::Record::new();
    id.mut_remove_topic().set_topic_id(Bytes::from_static(&[1; 15]));
    let mut level = proto::Record::new();
    level.mut_feature_level().set_name("f".to_owned());
    level.mut_feature_level().set_level(40_000);
    let mut missing = proto::Record::new();
    missing.mut_topic().set_name("t".to_owned());
    for (record, text) in [
        (id, "invalid metadata field: RemoveTopic.topic_id is 15 bytes"),
        (level, "invalid metadata field: FeatureLevel.level is 40000"),
        (missing, "malformed metadata: not all message fields set"),
        (proto::Record::new(), "invalid metadata field: Record.kind is nothing"),
    ] {
        assert_eq!(rejection(&envelope(vec![record])), text);
    }
    let empty = decode_records(&Bytes::new());
    assert!(matches!(empty, Err(DecodeError::Malformed(_))), "{empty:?}");
}

/// One record of each kind, every field set.
fn one_of_each() -> Vec<MetadataRecord> {
    let [topic_id, directory] = [Uuid([0x11; 16]), Uuid([0x22; 16])];
    let [one, two, three] = [BrokerId(1), BrokerId(2), BrokerId(3)];
    let broker_epoch = BrokerEpoch(9);
    let registration = PartitionRegistration {
        replicas: vec![one, two, three],
        isr: vec![one],
        leader: Some(one),
        leader_epoch: LeaderEpoch(4),
        partition_epoch: PartitionEpoch(5),
        elr: vec![two],
        last_known_elr: vec![three],
        adding_replicas: vec![two],
        removing_replicas: vec![three],
        leader_recovery_state: LeaderRecoveryState::Recovering,
        directories: vec![directory; 3],
    };
    let change = PartitionChange {
        leader_epoch: Some(LeaderEpoch(5)),
        leader: Some(None),
        replicas: Some(vec![one, two]),
        isr: Some(vec![two]),
        elr: Some(vec![]),
        last_known_elr: Some(vec![]),
        adding_replicas: Some(vec![]),
        removing_replicas: Some(vec![]),
        leader_recovery_state: Some(LeaderRecoveryState::Recovered),
        directories: Some(vec![]),
        ..PartitionChange::new(topic_id, 0, PartitionEpoch(6))
    };
    let endpoint = Endpoint {
        listener: "CLIENTS".to_owned(),
        host: "broker.example".to_owned(),
        port: 9092,
        security_protocol: SecurityProtocol::SaslSsl,
    };
    let feature = SupportedFeature { name: "feature".to_owned(), min_level: 1, max_level: 2 };
    let key = "segment.bytes".to_owned();
    vec![
        MetadataRecord::FeatureLevel { name: "feature".to_owned(), level: 2 },
        MetadataRecord::Cluster { cluster_id: Uuid([0x33; 16]) },
        MetadataRecord::RegisterBroker(RegisterBroker {
            broker_id: one,
            broker_epoch,
            incarnation_id: Uuid([0x44; 16]),
            endpoints: vec![endpoint],
            rack: Some("rack".to_owned()),
            fenced: true,
            in_controlled_shutdown: true,
            directories: vec![directory],
            features: vec![feature],
            raft_id: None,
            replaced_raft_id: None,
            is_cordoned: false,
            only_role: None,
        }),
        MetadataRecord::BrokerChange {
            broker_id: one,
            broker_epoch,
            fenced: Some(false),
            in_controlled_shutdown: Some(false),
        },
        MetadataRecord::UnregisterBroker { broker_id: one, broker_epoch },
        MetadataRecord::Topic { name: "topic".to_owned(), topic_id },
        MetadataRecord::Partition { topic_id, partition: 0, registration },
        MetadataRecord::PartitionChange(change),
        MetadataRecord::Config {
            resource: ConfigResource::Topic("topic".to_owned()),
            key: key.clone(),
            value: Some("1024".to_owned()),
        },
        MetadataRecord::Config { resource: ConfigResource::Broker(Some(one)), key, value: None },
        MetadataRecord::RemoveTopic { topic_id },
        MetadataRecord::ProducerIds {
            broker_id: one,
            broker_epoch,
            next_producer_id: ProducerId(1000),
        },
    ]
}

/// Asserts that the encoding matches the stored bytes, whose version may be lower. If this fails,
/// existing clusters can't be opened.
fn assert_stored(records: &[MetadataRecord], stored: &str) {
    let hex: String = stored.split_whitespace().collect();
    let byte = |at: usize| u8::from_str_radix(&hex[at..at + 2], 16).expect("hexadecimal digits");
    let mut stored = Vec::from_iter((0..hex.len()).step_by(2).map(byte));
    assert_eq!(decode_records(&stored.clone().into()).as_deref(), Ok(records));
    stored[1] = RECORD_VERSION as u8;
    assert_eq!(encode_records(records), stored);
}

#[test]
fn the_encoding_of_version_1_records_is_unchanged() {
    assert_stored(&one_of_each(), include_str!("../../tests/data/records_v1.hex"));
}

#[test]
fn the_encoding_of_version_2_records_is_unchanged() {
    let broker_id = BrokerId(1);
    let mut records = one_of_each().split_off(2);
    records.truncate(1);
    let MetadataRecord::RegisterBroker(broker) = &mut records[0] else { panic!("{records:?}") };
    (broker.raft_id, broker.replaced_raft_id) = (Some(0x1122_3344_5566), Some(7));
    records.push(MetadataRecord::VoterRule { broker_id, may_vote: false });
    records.push(MetadataRecord::TickLength { tick_ms: 20 });
    assert_stored(&records, include_str!("../../tests/data/records_v2.hex"));
}
