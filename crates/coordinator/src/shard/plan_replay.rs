//! Replays a whole plan, with one search for each group and topic among its offsets.

use std::sync::Arc;

use super::GroupShard;
use crate::group::offsets::Offsets;
use crate::record::{GroupRecord, OffsetCommitValue};
use crate::request::is_same_topic;
use crate::state_change_events::Event;

/// An offset commit record or its tombstone, outside a transaction.
#[derive(Clone, Copy)]
struct OffsetRecord<'a> {
    group_id: &'a Arc<str>,
    topic: &'a Arc<str>,
    partition: i32,
    value: Option<&'a OffsetCommitValue>,
}

impl GroupShard {
    /// Applies a plan's events in order. Consecutive offsets share the update of their group.
    pub fn replay_all(&mut self, events: &[Event]) {
        // Tombstones may remove the group, so a later commit must not share their update.
        let continues = offsets_match(|a, b| {
            a.group_id == b.group_id && a.value.is_some() == b.value.is_some()
        });
        for run in events.chunk_by(continues) {
            match OffsetRecord::of(&run[0]) {
                Some(first) => self.with_group(first.group_id, |entry| {
                    replay_offsets(&mut entry.offsets, run);
                }),
                None => self.replay(&run[0]),
            }
        }
    }
}

/// Applies events that are either all commits or all tombstones.
fn replay_offsets(offsets: &mut Offsets, events: &[Event]) {
    for of_topic in events.chunk_by(offsets_match(|a, b| is_same_topic(a.topic, b.topic))) {
        let records = of_topic.iter().filter_map(OffsetRecord::of);
        let first = OffsetRecord::of(&of_topic[0]).expect("the event must be an offset's record");
        if first.value.is_some() {
            let commits = records.filter_map(|record| Some((record.partition, record.value?)));
            offsets.replay_commits(first.topic, commits);
        } else {
            offsets.replay_tombstones(first.topic, records.map(|record| record.partition));
        }
    }
}

/// Returns a test for two events that are both records of offsets, and pass `matches`.
fn offsets_match(
    matches: impl Fn(OffsetRecord<'_>, OffsetRecord<'_>) -> bool,
) -> impl Fn(&Event, &Event) -> bool {
    move |a, b| match (OffsetRecord::of(a), OffsetRecord::of(b)) {
        (Some(a), Some(b)) => matches(a, b),
        _ => false,
    }
}

impl OffsetRecord<'_> {
    fn of(event: &Event) -> Option<OffsetRecord<'_>> {
        let Event::Record(GroupRecord::OffsetCommit { group_id, topic, partition, value }) = event
        else {
            return None;
        };
        Some(OffsetRecord { group_id, topic, partition: *partition, value: value.as_ref() })
    }
}
