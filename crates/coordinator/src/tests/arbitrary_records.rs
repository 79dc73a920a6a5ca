//! Property test: the shard survives loading arbitrary records from the offsets topic.

use proptest::prelude::*;

use super::{
    arbitrary_requests::{request, resolve},
    *,
};
use crate::record::{GroupMetadataValue, MemberMetadata, OffsetCommitValue};

fn text() -> impl Strategy<Value = String> {
    prop::sample::select(vec!["", "a", "b", "c"]).prop_map(str::to_owned)
}

fn maybe() -> impl Strategy<Value = Option<String>> {
    prop::option::weighted(0.7, text())
}

fn any_ms() -> impl Strategy<Value = i32> {
    prop_oneof![Just(-1), Just(0), Just(10_000), Just(i32::MAX), any::<i32>()]
}

fn member() -> impl Strategy<Value = MemberMetadata> {
    (text(), maybe(), any_ms(), any_ms(), prop::sample::select(vec![0_usize, 3])).prop_map(
        |(member_id, instance_id, rebalance_timeout_ms, session_timeout_ms, length)| {
            MemberMetadata {
                member_id: member_id.as_str().into(),
                group_instance_id: instance_id.as_deref().map(Into::into),
                client_id: "".into(),
                client_host: "".into(),
                rebalance_timeout_ms,
                session_timeout_ms,
                subscription: Bytes::from(vec![0; length]),
                assignment: Bytes::from(member_id),
            }
        },
    )
}

fn group_value() -> impl Strategy<Value = GroupMetadataValue> {
    let numbers = (prop_oneof![Just(0), Just(1), any::<i32>()], prop::option::of(any::<i64>()));
    let types = prop::sample::select(vec!["", "consumer", "connect"]);
    let names = prop::option::weighted(0.9, prop::sample::select(vec!["range", "sticky"]));
    (types, names, maybe(), numbers, prop::collection::vec(member(), 0..4)).prop_map(
        |(protocol_type, name, leader, (generation_id, state_timestamp_ms), members)| {
            GroupMetadataValue {
                protocol_type: protocol_type.into(),
                generation_id,
                protocol_name: name.map(Into::into),
                leader: leader.as_deref().map(Into::into),
                state_timestamp_ms,
                members,
                notes: None,
            }
        },
    )
}

fn offset_value() -> impl Strategy<Value = OffsetCommitValue> {
    (any::<i64>(), any::<i64>(), prop::option::of(any::<i64>())).prop_map(
        |(offset, commit_timestamp_ms, expire_timestamp_ms)| OffsetCommitValue {
            notes: None,
            origin: Default::default(),
            offset: Offset(offset),
            leader_epoch: LeaderEpoch::NONE,
            metadata: String::new(),
            commit_timestamp_ms,
            expire_timestamp_ms,
            topic_id: TopicId::ZERO,
        },
    )
}

fn record() -> impl Strategy<Value = GroupRecord> {
    let group = prop::option::weighted(0.9, group_value())
        .prop_map(|value| GroupRecord::GroupMetadata { group_id: GROUP.into(), value });
    let offset = (text(), any::<i32>(), prop::option::weighted(0.7, offset_value())).prop_map(
        |(topic, partition, value)| GroupRecord::OffsetCommit {
            group_id: GROUP.into(),
            topic: topic.as_str().into(),
            partition,
            value,
        },
    );
    prop_oneof![3 => group, 1 => offset]
}

proptest! {
    #[test]
    fn the_shard_survives_arbitrary_records(
        records in prop::collection::vec(record(), 1..6),
        requests in prop::collection::vec((request(), 0..100_000_u64), 0..20),
    ) {
        let mut test = GroupTest::new();
        for record in records {
            let (key, value) = record.encode();
            // The loader skips records that do not decode.
            if GroupRecord::decode(&key, value.as_ref()).is_ok() {
                test.log.push(Event::Record(record));
            }
        }
        test.restart();
        for (request, ms) in requests {
            test.send(resolve(&test, request));
            test.advance(Duration::from_millis(ms));
        }
        test.restart();
        prop_assert_eq!(test.response_count + test.abandoned.len() as u64, test.request_count);
    }
}
