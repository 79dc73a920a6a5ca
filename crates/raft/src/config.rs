//! The configuration of a Raft node, and the raft-rs options derived from it.

use std::{path::PathBuf, time::Duration};

use raft::{ReadOnlyOption, eraftpb::ConfState};
use tidelog_types::{setting_definition::Kind, settings};

/// The leader's heartbeat interval in milliseconds, unless a tick is longer.
const HEARTBEAT_MS: u128 = 50;
/// The maximum heartbeat interval in ticks: a third of the shortest election timeout.
const HEARTBEAT_TICKS_MAX: u128 = 5;
/// The election timeout of the voter with rank 0, in ticks. It is also the length of the leader's
/// lease.
const ELECTION_TICKS: usize = 15;
/// The extra election timeout per rank, in ticks, which prevents split votes.
const ELECTION_TICKS_PER_RANK: usize = 3;
/// The highest rank with its own election timeout. Higher ranks share it.
const RANK_MAX: usize = 16;
/// The maximum size of the entries in one append message. raft-rs defaults to one entry per
/// message.
const MESSAGE_BYTES_MAX: u64 = 256 << 10;
/// The maximum number of append messages in flight to one follower. Together with
/// `MESSAGE_BYTES_MAX`, it bounds the memory that one peer can pin.
const MESSAGES_IN_FLIGHT_MAX: usize = 64;
/// The maximum size of the committed entries in one Ready, so that a restart applies the log in
/// batches.
const APPLY_BATCH_BYTES_MAX: u64 = 4 << 20;

settings! {
    /// The settings of a Raft node.
    pub struct RaftSettings {
        /// Memory for recent entries of the metadata log, in bytes. Raise it if the alert
        /// `RaftWalFallbackHigh` fires. Changes to topics and settings are refused if entries that
        /// are not applied yet exceed it.
        entries_memory_bytes: u64 = "raft.entries.memory.bytes",
            Kind::Long { min: 1024, max: 8 << 30 }, "16777216";
        /// Recent entries of the metadata log that are kept in memory. Entries that are not applied
        /// yet are always kept.
        entries_memory_max: usize = "raft.entries.memory.max",
            Kind::Int { min: 1, max: i32::MAX as i64 }, "10000";
        /// Size of one file of the metadata log, in bytes.
        segment_bytes: u64 = "raft.segment.bytes",
            Kind::Long { min: 65_536, max: 8 << 20 }, "4194304";
        /// Memory for old entries of the metadata log that were read back from disk, in bytes.
        cold_cache_bytes: u64 = "raft.cold.cache.bytes",
            Kind::Long { min: 0, max: 8 << 30 }, "16777216";
        /// Entries of the metadata log between two snapshots. A starting node replays the entries
        /// after the last snapshot.
        snapshot_entries: u64 = "raft.snapshot.entries",
            Kind::Long { min: 1, max: i64::MAX }, "10000";
        /// Entries of the metadata log retained before the latest snapshot, for nodes that lag.
        tail_entries: u64 = "raft.log.tail.entries",
            Kind::Long { min: 0, max: i64::MAX }, "50000";
        /// Maximum bytes of the metadata log that are retained before the latest snapshot.
        tail_bytes: u64 = "raft.log.tail.bytes",
            Kind::Long { min: 0, max: i64::MAX }, "268435456";
        /// Length of a Raft tick, in milliseconds. A leader sends a heartbeat every 50 ms, but at
        /// most one a tick, and after 5 ticks at the latest. An election begins after 15 or more
        /// ticks without one.
        tick_ms: u64 = "raft.tick.ms",
            Kind::Int { min: 1, max: 10_000 }, "10";
        /// Time that the disk may take to sync the metadata log, in milliseconds. After that the
        /// disk counts as stalled: the node resigns as the active controller, and is not ready
        /// until the disk works again.
        sync_timeout_ms: u64 = "raft.sync.timeout.ms",
            Kind::Int { min: 100, max: i32::MAX as i64 }, "2000";
        /// Maximum number of voters in the metadata group. The other nodes are learners, which can
        /// replace a voter. An even number is rounded down to an odd one.
        voters_max: usize = "controller.quorum.voters.max",
            Kind::Int { min: 1, max: 15 }, "3";
        /// How long a voter may be unreachable before an up-to-date learner replaces it, in
        /// milliseconds. It may become a voter again later.
        voter_replace_after_ms: u64 = "controller.voter.replace.after.ms",
            Kind::Long { min: 1000, max: i64::MAX }, "600000";
    }
}

/// The initial membership of a node with an empty directory. An existing directory uses its stored
/// membership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Bootstrap {
    /// The node is the only voter.
    Founder,
    /// The node knows no members, and waits for a snapshot from the leader.
    Joiner,
    /// The group has these voters from the first index on. Only for tests.
    #[cfg(test)]
    Voters(Vec<u64>),
}

impl Bootstrap {
    /// The members at index 0.
    pub(crate) fn members(&self, raft_id: u64) -> ConfState {
        let voters = match self {
            Bootstrap::Founder => vec![raft_id],
            Bootstrap::Joiner => Vec::new(),
            #[cfg(test)]
            Bootstrap::Voters(voters) => voters.clone(),
        };
        ConfState { voters, ..ConfState::default() }
    }
}

/// The identity, directory and settings of a Raft node.
#[derive(Debug, Clone)]
pub struct RaftConfig {
    /// The id of the Raft group, which appears in every path, message and record. The metadata
    /// group is 0.
    pub group: u32,
    /// This node's id in the group. It differs from `node.id`, so that a wiped disk rejoins as a
    /// new member.
    pub raft_id: u64,
    /// The initial membership, if the directory is empty.
    pub bootstrap: Bootstrap,
    /// The directory of this group's files, created if missing.
    pub dir: PathBuf,
    /// The settings that an operator can configure.
    pub settings: RaftSettings,
    /// Whether to run the node's threads at a high priority, if the system permits. Peers would
    /// consider a node dead that is starved of CPU.
    pub high_priority: bool,
}

impl RaftConfig {
    /// A sole voter of the metadata group with default settings.
    #[must_use]
    pub fn sole_voter(raft_id: u64, dir: PathBuf) -> RaftConfig {
        let settings = RaftSettings::default();
        RaftConfig {
            group: 0,
            raft_id,
            bootstrap: Bootstrap::Founder,
            dir,
            settings,
            high_priority: false,
        }
    }

    /// The length of one tick.
    #[must_use]
    pub fn tick(&self) -> Duration {
        Duration::from_millis(self.settings.tick_ms)
    }

    /// Returns how long a log sync may take before the disk counts as stalled.
    pub(crate) fn sync_timeout(&self) -> Duration {
        Duration::from_millis(self.settings.sync_timeout_ms)
    }

    /// raft-rs's options. `applied` is the index that the restored snapshot covers.
    #[must_use]
    pub(crate) fn options(&self, applied: u64) -> raft::Config {
        raft::Config {
            id: self.raft_id,
            election_tick: ELECTION_TICKS,
            heartbeat_tick: heartbeat_ticks(self.tick()),
            // raft-rs picks a random timeout in this range. The node overrides it with its rank's
            // timeout before each tick.
            min_election_tick: election_ticks(0),
            max_election_tick: election_ticks(RANK_MAX) + 1,
            applied,
            max_size_per_msg: MESSAGE_BYTES_MAX,
            max_inflight_msgs: MESSAGES_IN_FLIGHT_MAX,
            max_uncommitted_size: self.uncommitted_bytes_max(),
            max_committed_size_per_ready: APPLY_BATCH_BYTES_MAX,
            check_quorum: true,
            pre_vote: true,
            // Must stay off: raft-rs 0.7 adds entries to a queued empty append regardless of that
            // message's index. A duplicated rejection then makes the follower acknowledge entries
            // that it never had. Proposals are already batched.
            batch_append: false,
            skip_bcast_commit: false,
            read_only_option: ReadOnlyOption::Safe,
            priority: 0,
        }
    }

    /// Returns a limit high enough that raft-rs never rejects a proposal: later proposals, planned
    /// on top of the rejected one, would still be appended.
    fn uncommitted_bytes_max(&self) -> u64 {
        (self.settings.entries_memory_bytes * 4).max(MESSAGE_BYTES_MAX)
    }
}

/// Returns the heartbeat interval in ticks. It targets a fixed duration, because other members may
/// have shorter ticks.
pub(crate) fn heartbeat_ticks(tick: Duration) -> usize {
    (HEARTBEAT_MS / tick.as_millis().max(1)).clamp(1, HEARTBEAT_TICKS_MAX) as usize
}

/// Returns the election timeout of the voter with this rank, in ticks. The first ranks all differ,
/// which prevents split votes.
pub(crate) fn election_ticks(rank: usize) -> usize {
    ELECTION_TICKS + ELECTION_TICKS_PER_RANK * rank.min(RANK_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_rank_has_its_own_election_timeout_that_raft_accepts() {
        let config = RaftConfig::sole_voter(1, PathBuf::from("/raft/group-0"));
        let options = config.options(0);
        assert!(options.validate().is_ok());
        assert!(!options.batch_append, "it acknowledges entries that nobody has");
        for rank in 0..20 {
            let ticks = election_ticks(rank);
            assert_eq!(ticks as u64 * config.settings.tick_ms, 150 + 30 * rank.min(16) as u64);
            assert!((options.min_election_tick()..options.max_election_tick()).contains(&ticks));
        }
    }

    #[test]
    fn heartbeats_follow_the_clock_and_not_the_ticks() {
        for (tick_ms, ticks) in [(1, 5), (10, 5), (20, 2), (34, 1), (10_000, 1)] {
            let mut config = RaftConfig::sole_voter(1, PathBuf::from("/raft/group-0"));
            config.settings.tick_ms = tick_ms;
            assert_eq!(config.options(0).heartbeat_tick, ticks, "with ticks of {tick_ms} ms");
        }
    }
}
