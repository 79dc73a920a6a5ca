//! The safety invariants checked after each simulation step, and the liveness check after faults
//! stop.

use std::collections::BTreeMap;

use tidelog_types::Offset;

use super::{
    NODES, World,
    disk::{Log, StoredBatch},
    node::Node,
    random::Random,
};
use crate::AppendVerdict;

/// Values at or above this mark filler records, which compaction may remove.
pub(super) const NOISE: u64 = 1 << 40;

/// The checker's record of past events, which no node in the simulation can see.
#[derive(Debug, Default)]
pub(super) struct History {
    /// The offset of each acknowledged write, by value.
    acknowledged: BTreeMap<u64, Offset>,
    /// The value that consumers may have read at each offset.
    committed: BTreeMap<Offset, u64>,
    /// Records below this offset were deliberately deleted.
    start: Offset,
    /// The highest latest offset that any current leader could have reported.
    latest: Offset,
    /// For each node, whether its disk was replaced without the controller knowing yet.
    pub has_lost_disk: [bool; NODES],
}

impl History {
    pub fn acknowledge(&mut self, value: u64, base_offset: Offset) {
        let before = self.acknowledged.insert(value, base_offset);
        assert!(before.is_none_or(|before| before == base_offset), "{value} is there twice");
    }

    pub fn delete_below(&mut self, start: Offset) {
        self.start = self.start.max(start);
    }
}

pub(super) fn check(world: &World) {
    let History { acknowledged, start, has_lost_disk, .. } = &world.history;
    let metadata = world.controller.latest();
    let kept = acknowledged.iter().filter(|(_, offset)| **offset >= *start);
    for complete in metadata.isr.iter().chain(&metadata.elr).filter(|id| !has_lost_disk[**id]) {
        // Every ISR and ELR member has all acknowledged records, and only those members are
        // elected. This includes records that a stale leader acknowledges late, based on reports
        // from before the election (invariants I2, I3 and I10).
        let synced = &world.nodes[*complete].disk.synced;
        for (value, offset) in kept.clone() {
            let has_it = batch_at(synced, *offset).is_some_and(|written| written.value == *value);
            assert!(has_it, "{complete} lost {value}, acknowledged at {offset}");
        }
    }
    check_nodes(world);
    world.nodes.iter().filter(|node| node.is_up).for_each(|node| check_leader(world, node));
    check_pairs(world);
}

/// Checks that each running node's in-memory state agrees with its log.
pub(super) fn check_nodes(world: &World) {
    world.nodes.iter().filter(|node| node.is_up).for_each(check_node);
}

pub(super) fn check_pairs(world: &World) {
    for pair in [[0, 1], [0, 2], [1, 2]] {
        check_pair(pair.map(|id| &world.nodes[id]));
    }
}

/// Records the values below each leader's high watermark, and checks that they never change.
pub(super) fn note_committed(world: &mut World) {
    for node in world.nodes.iter().filter(|node| node.is_up) {
        let Some(leader) = node.replica.leader() else { continue };
        let high_watermark = node.replica.high_watermark();
        let history = &mut world.history;
        for written in below(&node.disk.log, high_watermark) {
            // A committed record never changes (invariants I7 and I8).
            let before = history.committed.insert(written.batch.base_offset, written.value);
            let is_same = before.is_none_or(|before| before == written.value);
            assert!(is_same, "what was read at {:?} has changed", written.batch);
        }
        // The latest offset that leaders report never decreases (invariant I9).
        let is_current = leader.leader_epoch().0 == world.controller.latest().leader_epoch;
        if is_current && node.replica.is_high_watermark_current() {
            assert!(high_watermark >= history.latest, "the latest offset went back");
            history.latest = high_watermark;
        }
    }
}

fn check_node(node: &Node) {
    let (replica, log) = (&node.replica, &node.disk.log);
    assert_eq!(replica.log_end_offset(), log.end);
    assert_eq!(replica.durable_end_offset(), node.disk.durable_end());
    assert!(replica.high_watermark() <= replica.durable_end_offset());
    let mut sequences = BTreeMap::new();
    for StoredBatch { batch, .. } in &log.batches {
        // The leader epoch cache agrees with the batches in the log (invariant I6).
        let offset = batch.base_offset.max(log.start);
        let epoch = replica.leader_epochs().epoch_of(offset);
        assert_eq!(epoch, Some(batch.leader_epoch), "{} at {offset}", node.me);
        if batch.producer_id.0 < 0 {
            continue;
        }
        // Each producer's sequences have no gaps or duplicates (invariant I14).
        let before = sequences.insert(batch.producer_id, batch);
        if let Some(before) = before.filter(|b| b.producer_epoch == batch.producer_epoch) {
            let next = before.base_sequence + before.last_offset_delta + 1;
            assert_eq!(batch.base_sequence, next, "a batch is missing or there twice");
        }
    }
    for last in sequences.values() {
        let verdict = replica.producers().check(last, 1);
        let is_known = matches!(verdict, Ok(AppendVerdict::Duplicate { base_offset, .. })
            if base_offset == last.base_offset);
        assert!(is_known, "{} forgot {last:?}: {verdict:?}", node.me);
    }
}

/// Checks that the high watermark waits for every replica that could be elected (invariant I4).
fn check_leader(world: &World, node: &Node) {
    let metadata = world.controller.latest();
    let Some(leader) = node.replica.leader() else { return };
    if leader.leader_epoch().0 != metadata.leader_epoch || leader.is_under_min_isr() {
        return;
    }
    for id in metadata.isr.iter().chain(&metadata.elr) {
        let counts = leader.isr().maximal_contains(tidelog_types::BrokerId(*id as i32));
        assert!(counts, "{id} may be elected, and {leader:?} doesn't wait for it");
    }
}

/// Checks that two logs are identical below both high watermarks, except for compacted records
/// (invariant I5).
fn check_pair(nodes: [&Node; 2]) {
    if !nodes.iter().all(|node| node.is_up) {
        return;
    }
    let [a, b] = nodes.map(|node| &node.disk.log);
    let upper = nodes[0].replica.high_watermark().min(nodes[1].replica.high_watermark());
    let start = a.start.max(b.start);
    let kept = |log: &Log| -> Vec<StoredBatch> {
        let both = below(log, upper).filter(|written| written.batch.base_offset >= start);
        both.filter(|written| written.value < NOISE).copied().collect()
    };
    assert_eq!(kept(a), kept(b), "{} and {} differ", nodes[0].me, nodes[1].me);
}

/// Picks a record that compaction may remove: another record follows it below the high watermark,
/// and its batch is not the first of a leader epoch.
pub(super) fn compactable(node: &Node, random: &mut Random) -> Option<u64> {
    let safe: Vec<&StoredBatch> = below(&node.disk.log, node.replica.high_watermark()).collect();
    let (_, older) = safe.split_last()?;
    let begins_none =
        older.windows(2).filter(|two| two[0].batch.leader_epoch == two[1].batch.leader_epoch);
    let noise: Vec<u64> =
        begins_none.map(|two| two[1].value).filter(|value| *value >= NOISE).collect();
    noise.get(random.below(noise.len())).copied()
}

/// Stops all faults, and checks that every replica rejoins the ISR and that writes are acknowledged
/// again.
pub(super) fn heal(world: &mut World) {
    for node in 0..NODES {
        world.restart(node);
        if world.controller.latest().brokers[node].is_fenced {
            world.register(node);
        }
    }
    let before: Vec<_> = world.producers.iter().map(|producer| producer.acknowledged).collect();
    for _ in 0..40_000 {
        world.step(0);
        let all = world.controller.latest().isr.len() == NODES;
        let mut producers = world.producers.iter().zip(&before);
        if all && producers.all(|(producer, before)| producer.acknowledged > before + 5) {
            return;
        }
    }
    let states: Vec<_> = world.nodes.iter().map(describe).collect();
    panic!("the cluster doesn't recover: {:?} {states:#?}", world.controller.latest());
}

fn describe(node: &Node) -> String {
    let Node { me, replica, disk, applied, .. } = node;
    let ends = [replica.high_watermark(), disk.durable_end(), disk.log.end].map(|end| end.0);
    let leads = replica.leader();
    format!("{me}: from {}, ends {ends:?}, metadata {applied}, leads {leads:?}", disk.log.start)
}

fn below(log: &Log, upper: Offset) -> impl Iterator<Item = &StoredBatch> {
    log.batches.iter().take_while(move |written| written.batch.next_offset() <= upper)
}

fn batch_at(log: &Log, offset: Offset) -> Option<&StoredBatch> {
    let index = log.batches.binary_search_by_key(&offset, |written| written.batch.base_offset);
    Some(&log.batches[index.ok()?])
}
