//! What an offset commit costs its shard: planning it, writing it down and replaying it.

use std::{hint::black_box, time::Duration};

use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use tidelog_coordinator::{
    Event, GroupRequest, GroupResponse, GroupSettings, GroupShard, Now, RequestId,
    request::{CommitOffsets, OffsetToCommit},
};
use tidelog_types::{ErrorCode, LeaderEpoch, Offset, TopicId};

const NOW: Now = Now { elapsed: Duration::from_secs(1), wall_ms: 1_700_000_000_000, expiry_ms: 0 };
/// Groups of the shard, one of which commits.
const GROUPS: usize = 1000;

/// As a client without a group's generation sends it.
fn commit(group: usize, partitions: i32) -> GroupRequest {
    let offset = |partition| OffsetToCommit {
        topic: "orders".to_owned(),
        topic_id: TopicId::ZERO,
        partition,
        offset: Offset(1_000_000),
        leader_epoch: LeaderEpoch(3),
        metadata: String::new(),
    };
    GroupRequest::CommitOffsets(CommitOffsets {
        group_id: format!("consumers-of-orders-{group}"),
        generation_id: -1,
        member_id: String::new(),
        group_instance_id: None,
        retention: None,
        unknown_group: ErrorCode::GroupIdNotFound,
        offsets: (0..partitions).map(offset).collect(),
    })
}

/// As the coordinator's loop does it, but for the log.
fn happen(shard: &mut GroupShard, request: &GroupRequest) -> Vec<(RequestId, GroupResponse)> {
    let planned = shard.plan(RequestId(0), request, NOW);
    for event in &planned.events {
        if let Event::Record(record) = event {
            black_box(record.encode());
        }
        shard.replay(event);
    }
    planned.replies
}

fn offset_commit(criterion: &mut Criterion) {
    let mut benches = criterion.benchmark_group("offset_commit");
    for partitions in [1, 10, 100] {
        let mut shard = GroupShard::new(GroupSettings::default());
        (0..GROUPS).for_each(|group| drop(happen(&mut shard, &commit(group, partitions))));
        let request = commit(GROUPS / 2, partitions);
        let accepted = GroupResponse::CommitOffsets(vec![ErrorCode::None; partitions as usize]);
        assert_eq!(happen(&mut shard, &request), [(RequestId(0), accepted)]);
        benches.throughput(Throughput::Elements(partitions as u64));
        benches.bench_function(format!("{partitions} partitions"), |bencher| {
            bencher.iter(|| happen(&mut shard, black_box(&request)));
        });
    }
}

criterion_group!(benches, offset_commit);
criterion_main!(benches);
