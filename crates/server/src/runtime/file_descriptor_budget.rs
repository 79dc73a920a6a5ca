//! Divides the process's file descriptor limit: the node's own files come first, then clients.
//!
//! Architecture invariant: pure. Under a low limit every share shrinks, down to the minimum that a
//! node needs.

use tidelog_broker::NodeSettings;
use tidelog_net::{OperatorSocket, limits::DescriptorLimits};
use tidelog_wal::{SegmentFilesMax, WalConfig};

use crate::remote_store::{BUCKET_REQUESTS_MAX, location::Cloud};

/// Descriptors that are always open: standard streams, event queues, signals, locks, disks.
const ALWAYS: u64 = 28;
/// Descriptors for short-lived files of all threads: directories, checkpoints, snapshots, system
/// information. No connection may keep one of this many highest descriptors, in case the node has
/// more files open than expected.
const TRANSIENT: u64 = 20;
/// WAL files beyond the configured limit: those being created, and a second descriptor for the
/// newest.
const WAL_EXTRA: u64 = 8;
/// The minimum number of WAL files that a node needs, regardless of the WAL's size limit.
const WAL_MIN: u64 = 16;
/// The most metadata log files budgeted for, and the extra files being written or recycled.
const RAFT_TAIL_MAX: u64 = 256;
const RAFT_EXTRA: u64 = 8;
/// The maximum number of segment files open for writing. A share of them is for early files.
const WRITING_MAX: u64 = 768;
/// The maximum number of segment files open for `sendfile`. Data from further files is copied.
const SENDING_MAX: u64 = 1024;

/// Descriptors reserved for connections to other nodes at startup, when the cluster's size is
/// unknown.
const NODES: u64 = 64;
/// Connections with one other node, in both directions: Raft's heartbeats, entries and snapshots,
/// requests, and records.
const PER_PEER: u64 = 10;
/// The part of [`NODES`] for the listener, DNS lookups and connections that are being replaced.
const PEER_OVERHEAD: u64 = 14;
/// The operator socket, its connections, and one more that is being refused.
const OPERATOR: u64 = OperatorSocket::CONNECTIONS_MAX as u64 + 2;
/// The schema registry's listener, its two event queues, and its child process.
const REGISTRY: u64 = 16;
/// The minimum number of client connections that a node needs.
const CLIENTS_MIN: u64 = 8;

/// The file descriptors that a node needs according to its settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DescriptorNeeds {
    /// The number of listening sockets.
    pub listeners: u64,
    /// Connections to other nodes; 0 on a standalone node.
    pub nodes: u64,
    /// The operator socket and its connections; 0 on a node without security settings.
    pub operator: u64,
    /// Connections to the remote store; 0 on a node without a bucket.
    pub remote_store: u64,
    /// Whether the schema registry is on.
    pub has_registry: bool,
    /// WAL files: `wal.max.bytes` divided by `wal.file.bytes`.
    pub wal_files: u64,
    /// Metadata log files: `raft.log.tail.bytes` divided by `raft.segment.bytes`.
    pub raft_files: u64,
    /// Segments that are kept open for reading: `wal.open.files.max`.
    pub reading: u64,
}

impl DescriptorNeeds {
    /// Computes the needs of a node with these settings.
    #[must_use]
    pub fn of(settings: &NodeSettings, wal: &WalConfig) -> DescriptorNeeds {
        let listeners = settings.broker.listeners.split(',').count() as u64;
        let raft = &settings.raft;
        let has_bucket = Cloud::of(&settings.broker.remote_storage_url).is_some();
        DescriptorNeeds {
            listeners: listeners + u64::from(!settings.broker.admin_listener.is_empty()),
            nodes: if settings.broker.is_standalone() { 0 } else { NODES },
            operator: if settings.has_security() { OPERATOR } else { 0 },
            remote_store: if has_bucket { BUCKET_REQUESTS_MAX as u64 } else { 0 },
            has_registry: matches!(settings.broker.registry(), Ok(Some(_))),
            wal_files: wal.files_max() as u64,
            // A ratio above the cap means small files that are seldom full.
            raft_files: (raft.tail_bytes / raft.segment_bytes).min(RAFT_TAIL_MAX) + RAFT_EXTRA,
            reading: wal.open_files_max.reading as u64,
        }
    }
}

/// The file descriptor budget for each use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OpenFiles {
    /// The process's limit on open files.
    pub allowed: u64,
    /// The maximum number of client connections.
    pub clients: u64,
    /// The maximum number of connections to the admin port.
    pub admin: usize,
    /// The same for the schema registry.
    pub registry: usize,
    /// The limits on open segment files.
    pub segments: SegmentFilesMax,
}

/// The limit on open files is too low for a node to start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "this process may open {allowed} files and needs at least {needed}: raise the limit \
     (`ulimit -n`, LimitNOFILE= of a systemd service)"
)]
pub struct TooFewFiles {
    /// The process's limit on open files.
    pub allowed: u64,
    /// The lowest limit with which the node would start.
    pub needed: u64,
}

/// One use's share of the descriptors: a fraction of the remainder, clamped to a range.
struct Share {
    divisor: u64,
    min: u64,
    max: u64,
}

impl Share {
    fn of(&self, left: u64) -> u64 {
        (left / self.divisor).clamp(self.min, self.max.max(self.min))
    }
}

impl OpenFiles {
    /// Divides `allowed` descriptors among the uses.
    ///
    /// # Errors
    /// If `allowed` is too low for the node itself and a few clients.
    pub fn share(allowed: u64, needs: DescriptorNeeds) -> Result<OpenFiles, TooFewFiles> {
        let sockets = 2 * needs.listeners + needs.nodes + needs.operator + needs.remote_store;
        let per_registry = |files| if needs.has_registry { files } else { 0 };
        let always = ALWAYS + TRANSIENT + sockets + WAL_EXTRA + per_registry(REGISTRY);
        // If the WAL has no descriptor for a new file, producers wait until one is free.
        let wal = Share { divisor: 4, min: needs.wal_files.min(WAL_MIN), max: needs.wal_files };
        let admin = Share { divisor: 16, min: 4, max: 64 };
        let registry = Share { divisor: 4, min: per_registry(4), max: per_registry(4096) };
        let raft = Share { divisor: 12, min: 6, max: needs.raft_files };
        let segments_most = WRITING_MAX + SENDING_MAX + needs.reading;
        let segments = Share { divisor: 4, min: 16, max: segments_most };
        let needed = always + wal.min + admin.min + raft.min + segments.min + CLIENTS_MIN;
        // Above its minimum, the registry takes a share of what the clients would get.
        let needed = needed + registry.min;
        if allowed < needed {
            return Err(TooFewFiles { allowed, needed });
        }
        let left = allowed - always;
        let left = left - wal.of(left);
        let (admin, raft, segments) = (admin.of(left), raft.of(left), segments.of(left));
        let writing = (segments / 2).min(WRITING_MAX);
        let sending = (segments - writing).div_ceil(2).min(SENDING_MAX);
        let reading = (segments - writing - sending).min(needs.reading);
        let sending = segments - writing - reading;
        let count = |files: u64| usize::try_from(files).unwrap_or(usize::MAX);
        let clients = left - admin - raft - segments;
        let registry = registry.of(clients);
        Ok(OpenFiles {
            allowed,
            clients: clients - registry,
            registry: count(registry),
            admin: count(admin),
            segments: SegmentFilesMax {
                reading: count(reading),
                writing: count(writing),
                sending: count(sending),
            },
        })
    }

    /// Returns how many of the clients' descriptors go to other nodes in a cluster of this size.
    #[must_use]
    pub fn reserved_for_peers(&self, brokers: usize) -> usize {
        let needed = PER_PEER * (brokers as u64).saturating_sub(1) + PEER_OVERHEAD;
        let reserved = needed.saturating_sub(NODES).min(self.clients.saturating_sub(CLIENTS_MIN));
        usize::try_from(reserved).unwrap_or(usize::MAX)
    }

    /// Returns the limits for client connections.
    #[must_use]
    pub fn client_limits(&self) -> DescriptorLimits {
        let connections_max = usize::try_from(self.clients).unwrap_or(usize::MAX);
        DescriptorLimits { connections_max, descriptors_end: self.allowed - TRANSIENT }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEEDS: DescriptorNeeds = DescriptorNeeds {
        listeners: 2,
        nodes: 0,
        operator: 0,
        remote_store: 0,
        has_registry: false,
        wal_files: 16,
        raft_files: 72,
        reading: 16_384,
    };

    fn share(allowed: u64) -> OpenFiles {
        OpenFiles::share(allowed, NEEDS).expect("enough for a node")
    }

    #[test]
    fn clients_get_what_the_nodes_own_files_leave() {
        let segments = |reading, writing, sending| SegmentFilesMax { reading, writing, sending };
        for (allowed, clients, admin, files) in [
            (128, 26, 4, segments(4, 8, 4)),
            (1024, 580, 59, segments(59, 118, 60)),
            (20_000, 14_807, 64, segments(3189, 768, 1024)),
            (1 << 20, 1_030_188, 64, segments(16_384, 768, 1024)),
        ] {
            let shared = share(allowed);
            assert_eq!((shared.clients, shared.admin, shared.segments), (clients, admin, files));
        }
    }

    #[test]
    fn no_descriptor_is_budgeted_twice() {
        for allowed in (112..5000).chain([1 << 20, u64::MAX]) {
            let OpenFiles { clients, admin, segments, .. } = share(allowed);
            let SegmentFilesMax { reading, writing, sending } = segments;
            let own = ALWAYS + TRANSIENT + 4 + 16 + WAL_EXTRA;
            let given =
                [own, clients, admin as u64, reading as u64, writing as u64, sending as u64];
            let given = given.into_iter().fold(0_u64, u64::saturating_add);
            assert!(given < allowed && clients >= 8, "{given} of {allowed}, {clients} clients");
        }
    }

    #[test]
    fn peers_get_their_descriptors_before_clients() {
        let alone = share(1024);
        let among =
            OpenFiles::share(1024, DescriptorNeeds { nodes: NODES, ..NEEDS }).expect("enough");
        let given = |shared: OpenFiles| {
            let SegmentFilesMax { reading, writing, sending } = shared.segments;
            shared.clients + (shared.admin + reading + writing + sending) as u64
        };
        assert!(given(among) <= given(alone) - NODES / 2, "{among:?} {alone:?}");
    }

    #[test]
    fn each_broker_beyond_the_sixth_takes_descriptors_from_clients() {
        let shared =
            OpenFiles::share(1024, DescriptorNeeds { nodes: NODES, ..NEEDS }).expect("enough");
        let reserved =
            [0, 3, 6, 7, 17, 1000].map(|brokers| shared.reserved_for_peers(brokers) as u64);
        assert_eq!(reserved, [0, 0, 0, 10, 110, shared.clients - CLIENTS_MIN]);
    }

    #[test]
    fn the_schema_registry_takes_a_quarter_of_the_clients_descriptors() {
        let needs = DescriptorNeeds { has_registry: true, ..NEEDS };
        let needed = OpenFiles::share(0, needs).expect_err("too few").needed;
        for allowed in needed..5000 {
            let OpenFiles { clients, registry, .. } = OpenFiles::share(allowed, needs).unwrap();
            assert!(clients >= CLIENTS_MIN && registry as u64 >= (clients / 4).max(4), "{allowed}");
        }
    }

    #[test]
    fn a_large_wal_does_not_prevent_startup() {
        let needs = DescriptorNeeds { wal_files: 16_384, ..NEEDS };
        let shared = OpenFiles::share(1024, needs).expect("enough for a node");
        assert!(shared.clients > 300, "{shared:?}");
    }

    #[test]
    fn a_limit_that_is_too_low_is_rejected_and_the_reported_minimum_suffices() {
        let refused = OpenFiles::share(64, NEEDS).expect_err("too few");
        assert!(OpenFiles::share(refused.needed, NEEDS).is_ok());
        assert!(OpenFiles::share(refused.needed - 1, NEEDS).is_err());
        let said = refused.to_string();
        assert!(said.contains("may open 64 files and needs at least 110: raise"), "{said}");
    }
}
