//! Shares out the files that this process may open: the node's own come first, then clients.
//!
//! Architecture invariant: pure. Where few are allowed, everybody gets less, down to what a node
//! cannot work without.

use tidelog_broker::NodeSettings;
use tidelog_net::limits::Places;
use tidelog_wal::{SegmentFilesMax, WalConfig};

/// Open whatever is set: standard streams, queues of events, signals, locks, disks.
const ALWAYS: u64 = 28;
/// Opened for a moment, by all threads together: directories, checkpoints, snapshots, what the
/// system tells of itself. No connection keeps one of the last so many descriptors, should more
/// files of the node be open than expected.
const FOR_A_MOMENT: u64 = 20;
/// Files of the log of records beyond its bound: those being made, and the newest a second time.
const WAL_BESIDE: u64 = 8;
/// Files of the log of records with which a node works, whatever its bound.
const WAL_LEAST: u64 = 16;
/// Files of the metadata log that are counted on at most, and those being written or used again.
const RAFT_TAIL_MAX: u64 = 256;
const RAFT_BESIDE: u64 = 8;
/// Files open for writing, at most: a sync of everything covers them at once.
const WRITING_MAX: u64 = 256;
/// Files of which parts are being sent, at most: parts of others are copied.
const SENDING_MAX: u64 = 1024;

/// Connections with other nodes that are reserved at the start, when the cluster's size is unknown.
const NODES: u64 = 64;
/// Connections with one other node, in both directions: Raft's heartbeats, entries and snapshots,
/// requests, and records.
const PER_PEER: u64 = 10;
/// The part of [`NODES`] for the listener, the name server and connections that are being replaced.
const BESIDE_PEERS: u64 = 14;
/// Connections of clients with which a node works.
const CLIENTS_LEAST: u64 = 8;

/// What a node needs descriptors for, as far as its settings say.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Needs {
    /// Sockets that it listens on.
    pub listeners: u64,
    /// Connections with other nodes; 0 where it is alone.
    pub nodes: u64,
    /// Files of the log of records: `wal.max.bytes` by `wal.file.bytes`.
    pub wal_files: u64,
    /// Files of the metadata log: `raft.log.tail.bytes` by `raft.segment.bytes`.
    pub raft_files: u64,
    /// Segments that are kept open for reading: `wal.open.files.max`.
    pub reading: u64,
}

impl Needs {
    /// What a node with these settings needs.
    #[must_use]
    pub fn of(settings: &NodeSettings, wal: &WalConfig) -> Needs {
        let listeners = settings.broker.listeners.split(',').count() as u64;
        let raft = &settings.raft;
        Needs {
            listeners: listeners + u64::from(!settings.broker.admin_listener.is_empty()),
            nodes: if settings.broker.is_alone() { 0 } else { NODES },
            wal_files: wal.files_max() as u64,
            // Who keeps more than this keeps it in files that are small and seldom full.
            raft_files: (raft.tail_bytes / raft.segment_bytes).min(RAFT_TAIL_MAX) + RAFT_BESIDE,
            reading: wal.open_files_max.reading as u64,
        }
    }
}

/// Who may have how many open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OpenFiles {
    /// How many the system allows.
    pub allowed: u64,
    /// Connections of clients.
    pub clients: u64,
    /// Connections to the admin pages.
    pub admin: usize,
    /// Files of segments.
    pub segments: SegmentFilesMax,
}

/// The system allows fewer than a node works with.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "this process may open {allowed} files and needs at least {needed}: raise the limit \
     (`ulimit -n`, LimitNOFILE= of a systemd service)"
)]
pub struct TooFewFiles {
    /// How many the system allows.
    pub allowed: u64,
    /// With how many it would start.
    pub needed: u64,
}

/// What one use gets: a part of what is left, within its bounds.
struct Share {
    part: u64,
    least: u64,
    most: u64,
}

impl Share {
    fn of(&self, left: u64) -> u64 {
        (left / self.part).clamp(self.least, self.most.max(self.least))
    }
}

impl OpenFiles {
    /// Shares out `allowed` files.
    ///
    /// # Errors
    /// Where they are too few for the node itself and a handful of clients.
    pub fn share(allowed: u64, needs: Needs) -> Result<OpenFiles, TooFewFiles> {
        let always = ALWAYS + FOR_A_MOMENT + 2 * needs.listeners + needs.nodes + WAL_BESIDE;
        // Where there is no descriptor for another file, producers wait until one is free again.
        let wal = Share { part: 4, least: needs.wal_files.min(WAL_LEAST), most: needs.wal_files };
        let admin = Share { part: 16, least: 4, most: 64 };
        let raft = Share { part: 12, least: 6, most: needs.raft_files };
        let segments_most = WRITING_MAX + SENDING_MAX + needs.reading;
        let segments = Share { part: 4, least: 16, most: segments_most };
        let needed = always + wal.least + admin.least + raft.least + segments.least + CLIENTS_LEAST;
        if allowed < needed {
            return Err(TooFewFiles { allowed, needed });
        }
        let left = allowed - always;
        let left = left - wal.of(left);
        let (admin, raft, segments) = (admin.of(left), raft.of(left), segments.of(left));
        let writing = (segments / 2).min(WRITING_MAX);
        let reading = ((segments - writing) / 2).min(needs.reading);
        let sending = segments - writing - reading;
        let count = |files: u64| usize::try_from(files).unwrap_or(usize::MAX);
        Ok(OpenFiles {
            allowed,
            clients: left - admin - raft - segments,
            admin: count(admin),
            segments: SegmentFilesMax {
                reading: count(reading),
                writing: count(writing),
                sending: count(sending),
            },
        })
    }

    /// How many of the clients' descriptors go to other nodes in a cluster of this size.
    #[must_use]
    pub fn reserved_for_peers(&self, brokers: usize) -> usize {
        let needed = PER_PEER * (brokers as u64).saturating_sub(1) + BESIDE_PEERS;
        let reserved = needed.saturating_sub(NODES).min(self.clients.saturating_sub(CLIENTS_LEAST));
        usize::try_from(reserved).unwrap_or(usize::MAX)
    }

    /// What is left for clients.
    #[must_use]
    pub fn places(&self) -> Places {
        let connections_max = usize::try_from(self.clients).unwrap_or(usize::MAX);
        Places { connections_max, descriptors_end: self.allowed - FOR_A_MOMENT }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEEDS: Needs =
        Needs { listeners: 2, nodes: 0, wal_files: 16, raft_files: 72, reading: 1024 };

    fn share(allowed: u64) -> OpenFiles {
        OpenFiles::share(allowed, NEEDS).expect("enough for a node")
    }

    #[test]
    fn clients_get_what_the_nodes_own_files_leave() {
        let segments = |reading, writing, sending| SegmentFilesMax { reading, writing, sending };
        for (allowed, clients, admin, files) in [
            (128, 26, 4, segments(4, 8, 4)),
            (1024, 580, 59, segments(59, 118, 60)),
            (1 << 20, 1_046_060, 64, segments(1024, 256, 1024)),
        ] {
            let shared = share(allowed);
            assert_eq!((shared.clients, shared.admin, shared.segments), (clients, admin, files));
        }
    }

    #[test]
    fn nothing_is_given_out_twice() {
        for allowed in (112..5000).chain([1 << 20, u64::MAX]) {
            let OpenFiles { clients, admin, segments, .. } = share(allowed);
            let SegmentFilesMax { reading, writing, sending } = segments;
            let own = ALWAYS + FOR_A_MOMENT + 4 + 16 + WAL_BESIDE;
            let given =
                [own, clients, admin as u64, reading as u64, writing as u64, sending as u64];
            let given = given.into_iter().fold(0_u64, u64::saturating_add);
            assert!(given < allowed && clients >= 8, "{given} of {allowed}, {clients} clients");
        }
    }

    #[test]
    fn other_nodes_get_theirs_before_clients_do() {
        let alone = share(1024);
        let among = OpenFiles::share(1024, Needs { nodes: NODES, ..NEEDS }).expect("enough");
        let given = |shared: OpenFiles| {
            let SegmentFilesMax { reading, writing, sending } = shared.segments;
            shared.clients + (shared.admin + reading + writing + sending) as u64
        };
        assert!(given(among) <= given(alone) - NODES / 2, "{among:?} {alone:?}");
    }

    #[test]
    fn each_broker_beyond_the_sixth_takes_descriptors_from_clients() {
        let shared = OpenFiles::share(1024, Needs { nodes: NODES, ..NEEDS }).expect("enough");
        let reserved =
            [0, 3, 6, 7, 17, 1000].map(|brokers| shared.reserved_for_peers(brokers) as u64);
        assert_eq!(reserved, [0, 0, 0, 10, 110, shared.clients - CLIENTS_LEAST]);
    }

    #[test]
    fn a_large_log_of_records_keeps_no_node_from_starting() {
        let needs = Needs { wal_files: 16_384, ..NEEDS };
        let shared = OpenFiles::share(1024, needs).expect("enough for a node");
        assert!(shared.clients > 300, "{shared:?}");
    }

    #[test]
    fn too_few_are_refused_and_as_many_as_is_said_suffice() {
        let refused = OpenFiles::share(64, NEEDS).expect_err("too few");
        assert!(OpenFiles::share(refused.needed, NEEDS).is_ok());
        assert!(OpenFiles::share(refused.needed - 1, NEEDS).is_err());
        let said = refused.to_string();
        assert!(said.contains("may open 64 files and needs at least 110: raise"), "{said}");
    }
}
