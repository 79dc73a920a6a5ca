//! Chooses the replicas of a partition from which the export reads.
//!
//! Architecture invariant: pure.
//!
//! An in-sync replica has every acknowledged record. So has a log with a later last leader epoch,
//! or a longer one in the same epoch.

use std::cmp::Reverse;

use tidelog_types::LeaderEpoch;

use super::stopped_logs::LogExtent;

/// A partition's log in one of the given directories.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplicaLog {
    /// The index of its directory.
    pub node: usize,
    /// Whether the node is in the ISR or the ELR.
    pub is_in_sync: bool,
    pub extent: LogExtent,
    /// The leader epoch of the last batch, if there is a readable one.
    pub last_epoch: Option<LeaderEpoch>,
}

/// The logs that are worth reading.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaChoice {
    /// The best log, and then those that can replace it if it is damaged.
    pub logs: Vec<ReplicaLog>,
    /// Whether each of them ends after the last acknowledged record.
    pub is_complete: bool,
}

/// `has_all_replicas` says that `logs` has a log of each replica of the partition.
pub fn choose(mut logs: Vec<ReplicaLog>, has_all_replicas: bool) -> ReplicaChoice {
    let is_reliable = |log: &ReplicaLog| log.is_in_sync && !log.extent.is_suspect;
    // After unclean restarts no replica may be in sync. The controller then compares all logs too.
    let is_complete = logs.iter().any(is_reliable)
        || (has_all_replicas && logs.iter().all(|log| !log.extent.is_suspect));
    if is_complete {
        logs.retain(|log| !log.extent.is_suspect);
    }
    let all = logs.clone();
    logs.sort_by_key(|log| {
        // Retention may have emptied a log. It then counts as newer than all shorter ones.
        let shorter = all.iter().filter(|other| other.extent.end <= log.extent.end);
        let epoch = log.last_epoch.or(shorter.filter_map(|other| other.last_epoch).max());
        // A replica that was out of sync may have missed a trim.
        (Reverse(epoch), Reverse(log.extent.end), !log.is_in_sync, log.extent.start)
    });
    let best = logs.first().copied();
    logs.retain(|log| Some(*log) == best || is_reliable(log));
    ReplicaChoice { logs, is_complete }
}

#[cfg(test)]
mod tests {
    use tidelog_types::Offset;

    use super::*;

    #[derive(Clone, Copy, PartialEq)]
    enum Health {
        InSync,
        Behind,
        Suspect,
    }
    use Health::{Behind, InSync, Suspect};

    #[test]
    fn the_newest_log_comes_first_and_is_complete_only_beside_an_in_sync_one() {
        for (case, logs, has_all, nodes, is_complete) in [
            ("none", &[][..], false, &[][..], false),
            ("longest", &[(InSync, Some(2), 10), (InSync, Some(2), 12)], false, &[1, 0], true),
            ("diverged", &[(Behind, Some(1), 20), (InSync, Some(2), 12)], false, &[1], true),
            ("catching up", &[(InSync, Some(2), 10), (Behind, Some(2), 11)], false, &[1, 0], true),
            ("equal", &[(Behind, Some(2), 10), (InSync, Some(2), 10)], false, &[1], true),
            ("out of sync", &[(Behind, Some(1), 5), (Behind, Some(1), 7)], false, &[1], false),
            ("no ISR", &[(Behind, Some(1), 5), (Behind, Some(1), 7)], true, &[1], true),
            ("suspect", &[(Suspect, Some(2), 12), (InSync, Some(2), 10)], true, &[1], true),
            ("only suspect", &[(Suspect, Some(2), 12), (Behind, Some(2), 3)], true, &[0], false),
            ("emptied", &[(Behind, Some(1), 5), (InSync, None, 90)], false, &[1], true),
            ("never written", &[(InSync, None, 0), (InSync, Some(0), 1)], false, &[1, 0], true),
        ] {
            let log = |(node, &(health, epoch, end)): (usize, &(Health, Option<i32>, i64))| {
                let is_suspect = health == Suspect;
                ReplicaLog {
                    node,
                    is_in_sync: health != Behind,
                    extent: LogExtent { start: Offset::ZERO, end: Offset(end), is_suspect },
                    last_epoch: epoch.map(LeaderEpoch),
                }
            };
            let choice = choose(logs.iter().enumerate().map(log).collect(), has_all);
            let chosen: Vec<usize> = choice.logs.iter().map(|log| log.node).collect();
            assert_eq!((&chosen[..], choice.is_complete), (nodes, is_complete), "{case}");
        }
    }
}
