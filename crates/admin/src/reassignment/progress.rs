//! Computes how far moves have come, how long they still take, and what they wait for.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use serde::Serialize;
use tidelog_balancer::Goal;
use tidelog_types::BrokerId;

use super::snapshot::{Snapshot, partition_name};
use crate::{
    offset_lookup::Partition as PartitionKey,
    text::{bytes, count},
};

/// The rate is averaged over this time. Moves that gain nothing in it stand still.
const RATE_WINDOW: Duration = Duration::from_secs(30);
/// The shortest time that gives a rate worth showing.
const RATE_WINDOW_MIN: Duration = Duration::from_secs(2);

/// How much of its bytes a move has copied.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Copied {
    #[serde(rename = "copied_bytes")]
    pub done_bytes: u64,
    pub total_bytes: u64,
}

/// The progress of a set of moves over time.
#[derive(Debug, Default)]
pub struct Progress {
    /// Every move seen so far, also the finished ones.
    moves: BTreeMap<PartitionKey, Copied>,
    pending: usize,
    /// The time and the bytes left, of the updates that span the last [`RATE_WINDOW`].
    samples: VecDeque<(Duration, u64)>,
}

impl Copied {
    /// A move that has not started yet counts as one copy of its partition.
    pub fn of(snapshot: &Snapshot, key: &PartitionKey) -> Copied {
        let Some(partition) = snapshot.partition(key) else { return Copied::default() };
        let size = partition.size_bytes;
        let Some(running) = snapshot.running.get(key) else {
            return Copied { done_bytes: 0, total_bytes: size };
        };
        let done = |id: &BrokerId| match partition.isr.contains(id) {
            true => size,
            false => snapshot.log_dirs.replica_bytes(id.0, key).unwrap_or(0),
        };
        let total_bytes = size * running.adding.len() as u64;
        Copied { done_bytes: running.adding.iter().map(done).sum(), total_bytes }
    }

    pub fn sum(all: impl IntoIterator<Item = Copied>) -> Copied {
        all.into_iter().fold(Copied::default(), |sum, one| Copied {
            done_bytes: sum.done_bytes + one.done_bytes,
            total_bytes: sum.total_bytes + one.total_bytes,
        })
    }

    pub fn to_text(self) -> String {
        format!("{} of {}", bytes(self.done_bytes), bytes(self.total_bytes))
    }
}

impl Progress {
    /// Records which moves are unfinished at `now`. All others that were seen count as done.
    pub fn update(&mut self, now: Duration, snapshot: &Snapshot, pending: &BTreeSet<PartitionKey>) {
        self.moves.values_mut().for_each(|copied| copied.done_bytes = copied.total_bytes);
        self.moves.extend(pending.iter().map(|key| (key.clone(), Copied::of(snapshot, key))));
        let Copied { done_bytes, total_bytes } = self.copied();
        self.samples.push_back((now, total_bytes.saturating_sub(done_bytes)));
        if pending.len() < self.pending && self.gained_bytes().is_some_and(|it| it.0 == 0) {
            // Moves of empty partitions advance without bytes.
            self.samples.drain(..self.samples.len() - 1);
        }
        self.pending = pending.len();
        while self.samples.get(1).is_some_and(|(time, _)| now - *time >= RATE_WINDOW) {
            self.samples.pop_front();
        }
    }

    pub fn copied(&self) -> Copied {
        Copied::sum(self.moves.values().copied())
    }

    pub fn stands_still(&self) -> bool {
        self.gained_bytes().is_some_and(|(gained, time)| gained == 0 && time >= RATE_WINDOW)
    }

    /// Returns by how much the bytes left have shrunk, and in which time. New records count
    /// against the copies, so the time left holds under load too.
    fn gained_bytes(&self) -> Option<(u64, Duration)> {
        let ((start, left_then), (end, left_now)) = (self.samples.front()?, self.samples.back()?);
        Some((left_then.saturating_sub(*left_now), *end - *start))
    }

    pub fn to_text(&self) -> String {
        let (all, copied) = (self.moves.len(), self.copied());
        let moves = count(all as u64, "move");
        let text = format!("{} of {moves} done, {}", all - self.pending, copied.to_text());
        match self.gained_bytes() {
            Some((gained, time)) if gained > 0 && time >= RATE_WINDOW_MIN => {
                let rate = gained as f64 / time.as_secs_f64();
                let left = copied.total_bytes.saturating_sub(copied.done_bytes) as f64 / rate;
                let left = format_duration(Duration::from_secs(left.ceil() as u64));
                format!("{text}, {}/s, {left} left", bytes(rate as u64))
            }
            _ => text,
        }
    }
}

/// Returns what keeps a running move from finishing, other than the time to copy.
pub fn obstacle(snapshot: &Snapshot, key: &PartitionKey) -> Option<String> {
    let (partition, running) = (snapshot.partition(key)?, snapshot.running.get(key)?);
    if partition.leader.is_none() {
        return Some("a leader to copy from".to_owned());
    }
    let is_behind = |id: &&BrokerId| !partition.isr.contains(id);
    let copying: Vec<&BrokerId> = running.adding.iter().filter(is_behind).collect();
    if copying.is_empty() {
        let id = partition.replicas.iter().find(is_behind)?;
        let state = if snapshot.is_alive(*id) { "not in sync" } else { "down" };
        return Some(format!("node {id}, which is {state}"));
    }
    copying.into_iter().find_map(|id| {
        if !snapshot.is_alive(*id) {
            return Some(format!("node {id}, which is down"));
        }
        let copied = snapshot.log_dirs.replica_bytes(id.0, key).unwrap_or(0);
        let lacks_space =
            snapshot.room_for_copies(*id)? < partition.size_bytes.saturating_sub(copied);
        lacks_space.then(|| format!("free disk space on node {id}"))
    })
}

/// Explains why the pending moves can't all finish as things are, if the cluster shows a cause.
pub fn first_obstacle(snapshot: &Snapshot, pending: &BTreeSet<PartitionKey>) -> Option<String> {
    if pending.iter().any(|key| snapshot.running.contains_key(key)) {
        let (key, cause) = pending.iter().find_map(|key| Some((key, obstacle(snapshot, key)?)))?;
        return Some(format!("{} waits for {cause}", partition_name(key)));
    }
    let node = *snapshot.draining().first()?;
    if pending.is_empty() {
        return Some(format!(
            "node {node} has no replicas left; the controller has yet to unregister it"
        ));
    }
    // The controller plans with the same rules.
    let skipped = tidelog_balancer::plan(&snapshot.layout, Goal::Required).skipped;
    // But it shrinks some topics that have more replicas than there are nodes left.
    let staying = snapshot.layout.brokers.len() - snapshot.draining().len();
    let shrinks = |key: &PartitionKey| {
        snapshot.shrinking_topics.contains(&key.0)
            && snapshot.partition(key).is_some_and(|it| it.replication_factor > staying)
    };
    skipped.into_iter().find_map(|skipped| {
        let key = (skipped.topic, skipped.partition);
        let text = format!("{} can't move: {}", partition_name(&key), skipped.reason);
        (pending.contains(&key) && !shrinks(&key)).then_some(text)
    })
}

/// Formats a duration in whole seconds, or from an hour on in whole minutes.
pub fn format_duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let rounded = if seconds >= 3600 { seconds - seconds % 60 } else { seconds };
    humantime::format_duration(Duration::from_secs(rounded)).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reassignment::test_snapshot::{MIB, ids, key, set_size, snapshot, start_move};

    #[test]
    fn progress_counts_finished_moves_and_estimates_the_time_left() {
        let mut cluster = snapshot(3, &[&[1], &[1]]);
        start_move(&mut cluster, 0, &[2]);
        start_move(&mut cluster, 1, &[2, 3]);
        let mut progress = Progress::default();
        progress.update(Duration::ZERO, &cluster, &[key(0), key(1)].into());
        assert_eq!(progress.to_text(), "0 of 2 moves done, 0 B of 3.0 MiB");

        set_size(&mut cluster, 1, 3, MIB / 2);
        progress.update(Duration::from_secs(6), &cluster, &[key(1)].into());
        let expected = "1 of 2 moves done, 1.5 MiB of 3.0 MiB, 256.0 KiB/s, 6s left";
        assert_eq!(progress.to_text(), expected);

        for (seconds, stands_still) in [(35, false), (36, true), (3600, true)] {
            progress.update(Duration::from_secs(seconds), &cluster, &[key(1)].into());
            assert_eq!(progress.stands_still(), stands_still, "after {seconds} s");
        }
        assert_eq!(progress.to_text(), "1 of 2 moves done, 1.5 MiB of 3.0 MiB");
        assert_eq!(progress.samples.len(), 2);
    }

    #[test]
    fn a_move_says_what_it_waits_for() {
        type Fault = fn(&mut Snapshot);
        let cases: [(Fault, Option<&str>); 5] = [
            (|_| (), None),
            (|it| it.layout.partitions[0].leader = None, Some("a leader to copy from")),
            (|it| it.layout.brokers[2].is_alive = false, Some("node 3, which is down")),
            (|it| it.layout.brokers[2].free_bytes = Some(9), Some("free disk space on node 3")),
            (|it| it.layout.partitions[0].isr = ids(&[1, 3]), Some("node 2, which is not in sync")),
        ];
        for (fault, expected) in cases {
            let mut cluster = snapshot(3, &[&[1, 2]]);
            start_move(&mut cluster, 0, &[3, 2]);
            fault(&mut cluster);
            let expected = expected.map(|cause| format!("t-0 waits for {cause}"));
            assert_eq!(first_obstacle(&cluster, &[key(0)].into()), expected);
        }
    }
}
