//! Benchmarks an offset commit in a group shard: planning, record encoding and replay.

use std::{hint::black_box, time::Duration};

use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use tidelog_coordinator::{
    Event, GroupRequest, GroupResponse, GroupSettings, GroupShard, Now, RequestId,
    request::{CommitOffsets, OffsetToCommit},
};
use tidelog_types::{
    ErrorCode, LeaderEpoch, Offset, TopicId, transaction_messages::CoordinatorPosition,
};

const NOW: Now = Now { elapsed: Duration::from_secs(1), wall_ms: 1_700_000_000_000, expiry_ms: 0 };
/// The number of groups in the shard. Only one of them commits during the benchmark.
const GROUPS: usize = 1000;

/// Builds an offset commit from a client that has no group generation.
fn commit(group: usize, partitions: i32) -> GroupRequest {
    let offset = |partition| OffsetToCommit {
        topic: "orders".into(),
        topic_id: TopicId::ZERO,
        partition,
        offset: Offset(1_000_000),
        leader_epoch: LeaderEpoch(3),
        metadata: String::new(),
    };
    GroupRequest::CommitOffsets(CommitOffsets {
        allows_member_epoch: true,
        group_id: format!("consumers-of-orders-{group}"),
        generation_id: -1,
        member_id: String::new(),
        group_instance_id: None,
        retention: None,
        unknown_group: ErrorCode::GroupIdNotFound,
        offsets: (0..partitions).map(offset).collect(),
    })
}

/// Plans and replays a request as the coordinator's loop does, without writing to the log.
fn process(shard: &mut GroupShard, request: &GroupRequest) -> Vec<(RequestId, GroupResponse)> {
    let planned = shard.plan(RequestId(0), request, NOW, CoordinatorPosition::default());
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
        (0..GROUPS).for_each(|group| drop(process(&mut shard, &commit(group, partitions))));
        let request = commit(GROUPS / 2, partitions);
        let accepted = GroupResponse::CommitOffsets(vec![ErrorCode::None; partitions as usize]);
        assert_eq!(process(&mut shard, &request), [(RequestId(0), accepted)]);
        benches.throughput(Throughput::Elements(partitions as u64));
        benches.bench_function(format!("{partitions} partitions"), |bencher| {
            bencher.iter(|| process(&mut shard, black_box(&request)));
        });
    }
}

criterion_group!(benches, offset_commit);
criterion_main!(benches);
