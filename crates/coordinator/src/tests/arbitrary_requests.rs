//! Property test: the shard survives arbitrary client requests, including ones with duplicate
//! entries.

use proptest::{collection::vec, option, prelude::*, sample::select};

use super::*;
use crate::request::{DeleteOffsets, ListGroups};

/// A placeholder for the latest generation id that a member received; see [`resolve`].
const LATEST: i32 = i32::MIN;

/// Generates a literal member id, or a `#n` placeholder for an issued one; see [`resolve`].
fn member_id() -> impl Strategy<Value = String> {
    let word = select(vec!["", "a", "b", "c"]).prop_map(str::to_owned);
    prop_oneof![1 => word, 6 => (0..4).prop_map(|index| format!("#{index}"))]
}

fn instance_id() -> impl Strategy<Value = Option<String>> {
    option::weighted(0.2, select(vec!["", "a", "b", "c"]).prop_map(str::to_owned))
}

fn group_id() -> impl Strategy<Value = String> {
    prop_oneof![19 => Just(GROUP), 1 => Just("")].prop_map(str::to_owned)
}

fn generation_id() -> impl Strategy<Value = i32> {
    prop_oneof![8 => Just(LATEST), 1 => -1..4, 1 => any::<i32>()]
}

/// Generates protocol metadata or an assignment.
fn bytes() -> impl Strategy<Value = Bytes> {
    prop_oneof![9 => 0..3_usize, 1 => Just(300)].prop_map(|length| Bytes::from(vec![0; length]))
}

fn duration() -> impl Strategy<Value = Duration> {
    let rare = select(vec![0, 1, 1_800_000, i32::MAX as u64, i64::MAX as u64]);
    prop_oneof![6 => Just(10_000), 1 => rare].prop_map(Duration::from_millis)
}

fn partitions() -> impl Strategy<Value = Vec<(String, i32)>> {
    vec((select(vec!["", "a", "b"]).prop_map(str::to_owned), -1..2), 0..5)
}

fn join() -> impl Strategy<Value = GroupRequest> {
    let names = select(vec!["range", "range", "range", "sticky", ""]).prop_map(str::to_owned);
    let types = prop_oneof![9 => Just("consumer"), 1 => select(vec!["connect", ""])];
    let ids = (group_id(), member_id(), instance_id());
    let params = (types, vec((names, bytes()), 0..5), duration(), duration());
    (ids, params, any::<bool>(), any::<bool>()).prop_map(
        |(ids, params, requires_member_id, can_skip)| {
            GroupRequest::Join(JoinGroup {
                group_id: ids.0,
                group_instance_id: ids.2,
                protocol_type: params.0.into(),
                protocols: params.1,
                session_timeout: params.2,
                rebalance_timeout: params.3,
                requires_known_member_id: requires_member_id,
                supports_skipping_assignment: can_skip,
                hides_kept_partitions: false,
                ..dynamic(&ids.1)
            })
        },
    )
}

fn sync() -> impl Strategy<Value = GroupRequest> {
    let ids = (group_id(), member_id(), instance_id(), generation_id());
    (ids, vec((member_id(), bytes()), 0..5)).prop_map(|(ids, assignments)| {
        let (group_id, group_instance_id) = (ids.0, ids.2);
        let base = follower(&ids.1, ids.3);
        GroupRequest::Sync(SyncGroup { group_id, group_instance_id, assignments, ..base })
    })
}

fn heartbeat() -> impl Strategy<Value = GroupRequest> {
    (group_id(), member_id(), instance_id(), generation_id()).prop_map(
        |(group_id, member_id, group_instance_id, generation_id)| {
            let heartbeat = Heartbeat { group_id, generation_id, member_id, group_instance_id };
            GroupRequest::Heartbeat(heartbeat)
        },
    )
}

fn leave() -> impl Strategy<Value = GroupRequest> {
    let member = (member_id(), instance_id()).prop_map(|(member_id, group_instance_id)| {
        LeavingMember { member_id, group_instance_id, reason: None }
    });
    (group_id(), vec(member, 0..4))
        .prop_map(|(group_id, members)| GroupRequest::Leave(LeaveGroup { group_id, members }))
}

fn commit() -> impl Strategy<Value = GroupRequest> {
    let ids = (group_id(), member_id(), instance_id(), generation_id());
    let params = (partitions(), any::<i64>(), option::of(duration()));
    (ids, params).prop_map(|(ids, (partitions, offset, retention))| {
        let one = |(topic, partition): (String, i32)| {
            non_member_commit(GROUP, &topic, partition, offset).offsets.remove(0)
        };
        GroupRequest::CommitOffsets(CommitOffsets {
            group_id: ids.0,
            group_instance_id: ids.2,
            retention,
            offsets: partitions.into_iter().map(one).collect(),
            ..member_commit(&ids.1, ids.3)
        })
    })
}

fn tool() -> impl Strategy<Value = GroupRequest> {
    let fetch = (group_id(), option::of(partitions())).prop_map(|(group_id, partitions)| {
        let share = |(topic, index): (String, i32)| (topic.into(), index);
        let partitions = partitions.map(|named| named.into_iter().map(share).collect());
        GroupRequest::FetchOffsets(FetchOffsets { partitions, ..fetch_all(&group_id) })
    });
    let delete_offsets = (group_id(), partitions()).prop_map(|(group_id, partitions)| {
        let partitions =
            partitions.into_iter().map(|(topic, index)| (topic.into(), index)).collect();
        GroupRequest::DeleteOffsets(DeleteOffsets { group_id, partitions })
    });
    prop_oneof![
        fetch,
        delete_offsets,
        Just(GroupRequest::List(ListGroups { states: vec![String::new()], types: Vec::new() })),
        group_id().prop_map(|group_id| GroupRequest::Describe { group_id }),
        group_id().prop_map(|group_id| GroupRequest::Delete { group_id }),
    ]
}

/// Generates any group request.
pub(super) fn request() -> impl Strategy<Value = GroupRequest> {
    prop_oneof![
        6 => join(),
        4 => sync(),
        1 => heartbeat(),
        2 => leave(),
        2 => commit(),
        2 => tool(),
    ]
}

/// Replaces a request's placeholders with issued member ids (newest first) and the latest
/// generation id.
pub(super) fn resolve(test: &GroupTest, mut request: GroupRequest) -> GroupRequest {
    let joined = test.responses.values().rev().filter_map(|response| match response {
        GroupResponse::Join(joined) => Some(joined),
        _ => None,
    });
    let latest = joined.clone().map(|joined| joined.generation_id).max().unwrap_or(1);
    let issued = joined.map(|joined| &joined.member_id).filter(|id| id.contains('-'));
    let issued: Vec<&String> = issued.collect();
    let name = |member_id: &mut String| {
        if let Some(index) = member_id.strip_prefix('#') {
            let known = issued.get(index.parse::<usize>().unwrap());
            *member_id = known.map_or_else(String::new, |known| (*known).clone());
        }
    };
    let number = |id: &mut i32| *id = if *id == LATEST { latest } else { *id };
    match &mut request {
        GroupRequest::Join(join) => name(&mut join.member_id),
        GroupRequest::Sync(sync) => {
            name(&mut sync.member_id);
            number(&mut sync.generation_id);
            sync.assignments.iter_mut().for_each(|(member_id, _)| name(member_id));
        }
        GroupRequest::Heartbeat(heartbeat) => {
            name(&mut heartbeat.member_id);
            number(&mut heartbeat.generation_id);
        }
        GroupRequest::Leave(leave) => leave.members.iter_mut().for_each(|m| name(&mut m.member_id)),
        GroupRequest::CommitOffsets(commit) => {
            name(&mut commit.member_id);
            number(&mut commit.generation_id);
        }
        _ => {}
    }
    request
}

proptest! {
    #[test]
    fn the_shard_survives_arbitrary_requests(
        requests in vec((request(), prop_oneof![9 => 0..500_u64, 1 => 0..100_000_u64]), 1..60),
    ) {
        let settings = GroupSettings {
            group_size_max: 3,
            group_record_bytes_max: 1_000,
            initial_rebalance_delay: Duration::ZERO,
            ..GroupSettings::default()
        };
        let mut test = GroupTest::with(settings);
        for (request, ms) in requests {
            test.send(resolve(&test, request));
            test.advance(Duration::from_millis(ms));
        }
        test.restart();
        prop_assert_eq!(test.response_count + test.abandoned.len() as u64, test.request_count);
    }
}
