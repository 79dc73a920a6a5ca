//! Derives the defaults of the memory budgets from the memory that the node may use.
//!
//! Architecture invariant: pure. The server detects the memory. Settings that are never fitted, as
//! in the simulator, keep the defaults of the settings tables, which are those of a large machine.

use super::NodeSettings;

/// The key of the memory that the budgets follow.
pub const NODE_MEMORY: &str = "node.memory.bytes";
const SCHEMA_PROCESS: &str = "schema.process.memory.max.bytes";
const WAL_SIZE: &str = "wal.max.bytes";

const MIB: i64 = 1 << 20;
const GIB: i64 = 1 << 30;
/// The lowest `node.memory.bytes`. A lower value was probably meant in another unit.
pub const NODE_MEMORY_MIN: i64 = 32 * MIB;
/// The lowest default of `wal.max.bytes`.
const WAL_BYTES_MIN: i64 = GIB;

/// The budgets that are a share of the memory. Together they are 94 % of it, and more where their
/// minimums apply. The rest is for the partitions, the allocator, sockets and the page cache.
const BUDGETS: [(&str, Share); 15] = [
    // A start after a crash replays what the tail cache held, so a larger one would slow it down.
    ("wal.tail.max.bytes", Share::bytes(8, 24 * MIB, GIB)),
    // Queued records are part of the tail cache. A longer queue would only add latency.
    ("wal.queue.max.bytes", Share::bytes(32, 8 * MIB, 32 * MIB)),
    ("queued.max.request.bytes", Share::bytes(16, 8 * MIB, 256 * MIB)),
    ("queued.max.response.bytes", Share::bytes(16, 8 * MIB, 256 * MIB)),
    ("group.memory.max.bytes", Share::bytes(16, 8 * MIB, 256 * MIB)),
    ("transaction.memory.max.bytes", Share::bytes(16, 8 * MIB, 256 * MIB)),
    ("producer.memory.max.bytes", Share::bytes(16, 4 * MIB, GIB)),
    ("share.memory.max.bytes", Share::bytes(64, 2 * MIB, 64 * MIB)),
    ("log.cleaner.dedupe.buffer.size", Share::bytes(16, 4 * MIB, 128 * MIB)),
    // Only a node with tiered topics or backups uses it.
    ("remote.memory.max.bytes", Share::bytes(16, 48 * MIB, 512 * MIB)),
    // Only a node with mirrors uses it.
    ("mirror.memory.max.bytes", Share::bytes(32, 4 * MIB, 256 * MIB)),
    // Only a node with a schema registry uses it.
    ("registry.memory.max.bytes", Share::bytes(16, 4 * MIB, 256 * MIB)),
    // Kubernetes ends all processes of a container that exceeds its limit.
    (SCHEMA_PROCESS, Share::bytes(16, 32 * MIB, 256 * MIB)),
    ("raft.cold.cache.bytes", Share::bytes(64, 2 * MIB, 16 * MIB)),
    (
        "max.incremental.fetch.session.cache.partitions",
        Share { divisor: 32, item_bytes: 500, min: 10_000, max: 1_000_000 },
    ),
];

/// The memory for batches that lookups by timestamp read. It has no setting.
const TIMESTAMP_SEARCHES: Share = Share::bytes(32, 4 * MIB, 64 * MIB);

/// The threads for small batches, and as many for medium ones. A pair takes up to 16 MiB.
const DECOMPRESSION_THREADS: Share = Share { divisor: 8, item_bytes: 16 * MIB, min: 1, max: 32 };
/// The threads for large batches. Each may hold a batch of 64 MiB, its copies and a zstd window.
const LARGE_BATCH_THREADS: Share = Share { divisor: 8, item_bytes: 256 * MIB, min: 1, max: 32 };
/// The threads that serve clients.
const WORKER_THREADS: Share = Share { divisor: 1, item_bytes: 256 * MIB, min: 2, max: 256 };
/// The allocator's arenas. Cached records move among them, and each keeps its largest size.
const HEAP_ARENAS: Share = Share { divisor: 1, item_bytes: GIB, min: 2, max: 256 };
/// The part of the tail cache that keeps spilled batches for readers that lag slightly.
const CACHED_BATCHES: Share = Share::bytes(128, 0, 16 * GIB);

/// A fraction of the node's memory, clamped to a range.
#[derive(Debug, Clone, Copy)]
struct Share {
    divisor: i64,
    /// The size of what the budget counts; 1 if it counts bytes.
    item_bytes: i64,
    min: i64,
    max: i64,
}

/// Returns the keys of the settings whose default follows the memory.
pub fn budget_keys() -> impl Iterator<Item = &'static str> {
    BUDGETS.iter().map(|(key, _)| *key).chain([WAL_SIZE])
}

/// Describes a default that follows the memory, in words that hold on every machine.
#[must_use]
pub fn default_rule(key: &str) -> Option<String> {
    if key == WAL_SIZE {
        return Some(format!("twice `wal.tail.max.bytes`, at least {}", size(WAL_BYTES_MIN)));
    }
    let Share { divisor, item_bytes, min, max } = share_of(key)?;
    Some(match item_bytes {
        1 => format!("1/{divisor} of the node's memory, from {} to {}", size(min), size(max)),
        _ => format!("as many as fit into 1/{divisor} of the node's memory, from {min} to {max}"),
    })
}

impl NodeSettings {
    /// Sets the budgets that the operator left unset. They follow `node.memory.bytes`, which
    /// becomes `detected_bytes` if it is -1.
    pub fn fit_to_memory(&mut self, detected_bytes: u64) {
        if self.broker.node_memory_bytes < 0 {
            self.broker.node_memory_bytes = i64::try_from(detected_bytes).unwrap_or(i64::MAX);
        }
        for key in budget_keys() {
            if !self.is_explicit(key) {
                let value = self.fitted_default(key).expect("the node's memory size must be known");
                self.set(key, &value.to_string()).expect("a default memory budget must be valid");
                self.explicit.remove(key);
            }
        }
    }

    /// Returns the key and the error message if `node.memory.bytes` is implausibly low.
    #[must_use]
    pub fn memory_problem(&self) -> Option<(&'static str, String)> {
        let bytes = self.broker.node_memory_bytes;
        let text = format!(
            "{NODE_MEMORY} = {bytes}: expected a number of bytes, at least {NODE_MEMORY_MIN} ({}), \
             or -1 to detect the memory",
            size(NODE_MEMORY_MIN)
        );
        (0..NODE_MEMORY_MIN).contains(&bytes).then_some((NODE_MEMORY, text))
    }

    /// Returns a setting's default on this node, if that follows the memory.
    pub(crate) fn fitted_default(&self, key: &str) -> Option<i64> {
        let memory_bytes = self.memory_bytes()?;
        match key {
            NODE_MEMORY => (!self.is_explicit(key)).then_some(memory_bytes),
            // With many partitions, the unspilled batches span twice their size in the WAL. A
            // smaller WAL would leave a part of the tail cache unused.
            WAL_SIZE => Some(self.broker.wal_tail_max_bytes.saturating_mul(2).max(WAL_BYTES_MIN)),
            _ => Some(share_of(key)?.of(memory_bytes)),
        }
    }

    /// Returns the memory limit for batches that lookups by timestamp read.
    pub(crate) fn timestamp_search_bytes(&self) -> usize {
        self.fitted_share(TIMESTAMP_SEARCHES)
    }

    /// Returns how many threads may decompress small or medium batches, whatever the host's cores.
    pub(crate) fn decompression_threads_max(&self) -> usize {
        self.fitted_share(DECOMPRESSION_THREADS)
    }

    /// Returns the same for large batches.
    pub(crate) fn large_batch_threads_max(&self) -> usize {
        self.fitted_share(LARGE_BATCH_THREADS)
    }

    /// Returns the number of threads that serve clients. They leave one core to the WAL's thread.
    #[must_use]
    pub fn worker_threads(&self, cores: usize) -> usize {
        cores.saturating_sub(1).clamp(1, self.fitted_share(WORKER_THREADS))
    }

    /// Returns the limit on the allocator's arenas. That of glibc is eight for each core.
    #[must_use]
    pub fn heap_arenas(&self, cores: usize) -> usize {
        self.fitted_share(HEAP_ARENAS).min(8 * cores)
    }

    /// Returns the bytes of spilled batches that stay cached, at most half of the tail cache.
    #[must_use]
    pub fn cached_batch_bytes(&self) -> u64 {
        (self.fitted_share(CACHED_BATCHES) as u64)
            .min(self.broker.wal_tail_max_bytes.unsigned_abs() / 2)
    }

    fn fitted_share(&self, share: Share) -> usize {
        let amount = share.of(self.memory_bytes().unwrap_or(i64::MAX));
        usize::try_from(amount).expect("a memory budget must fit a usize")
    }

    fn memory_bytes(&self) -> Option<i64> {
        Some(self.broker.node_memory_bytes).filter(|bytes| *bytes >= 0)
    }
}

impl Share {
    const fn bytes(divisor: i64, min: i64, max: i64) -> Share {
        Share { divisor, item_bytes: 1, min, max }
    }

    /// Rounds down to whole MiB first, because a machine's memory is not a round number.
    fn of(self, memory_bytes: i64) -> i64 {
        let bytes = memory_bytes / self.divisor / MIB * MIB;
        (bytes / self.item_bytes).clamp(self.min, self.max)
    }
}

fn share_of(key: &str) -> Option<Share> {
    BUDGETS.iter().find(|(known, _)| *known == key).map(|(_, share)| *share)
}

fn size(bytes: i64) -> String {
    match bytes % GIB {
        0 => format!("{} GiB", bytes / GIB),
        _ => format!("{} MiB", bytes / MIB),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TAIL: &str = "wal.tail.max.bytes";
    const REQUESTS: &str = "queued.max.request.bytes";

    fn fitted(detected_bytes: i64, given: &[(&str, i64)]) -> NodeSettings {
        let mut settings = NodeSettings::default();
        for (key, value) in given {
            settings.set(key, &value.to_string()).expect("a valid value");
        }
        settings.fit_to_memory(detected_bytes.unsigned_abs());
        settings
    }

    fn value(settings: &NodeSettings, key: &str) -> i64 {
        settings.get(key).and_then(|text| text.parse().ok()).expect("a number")
    }

    #[test]
    fn the_memory_limits_the_threads_that_decompress() {
        let nodes = [32 * MIB, 256 * MIB, 4 * GIB].map(|memory| fitted(memory, &[]));
        let threads =
            nodes.map(|it| (it.decompression_threads_max(), it.large_batch_threads_max()));
        assert_eq!(threads, [(1, 1), (2, 1), (32, 2)]);
    }

    #[test]
    fn budgets_follow_the_memory_within_their_ranges() {
        for (memory, expected) in [
            (0, [24 * MIB, 8 * MIB, GIB]),
            (256 * MIB, [32 * MIB, 16 * MIB, GIB]),
            (2 * GIB - 4096, [255 * MIB, 127 * MIB, GIB]),
            (6 * GIB, [768 * MIB, 256 * MIB, 1536 * MIB]),
            (i64::MAX, [GIB, 256 * MIB, 2 * GIB]),
        ] {
            let settings = fitted(memory, &[]);
            assert_eq!([TAIL, REQUESTS, WAL_SIZE].map(|key| value(&settings, key)), expected);
            assert!(!budget_keys().any(|key| settings.is_explicit(key)));
        }
    }

    #[test]
    fn an_explicit_setting_overrides_the_memory() {
        for (given, expected) in [
            ((NODE_MEMORY, 512 * MIB), [512 * MIB, 64 * MIB, 32 * MIB, GIB]),
            ((NODE_MEMORY, -1), [GIB, 128 * MIB, 64 * MIB, GIB]),
            ((TAIL, 3 * GIB), [GIB, 3 * GIB, 64 * MIB, 6 * GIB]),
            ((TAIL, i64::MAX), [GIB, i64::MAX, 64 * MIB, i64::MAX]),
            ((REQUESTS, -1), [GIB, 128 * MIB, -1, GIB]),
            ((WAL_SIZE, 16 * MIB), [GIB, 128 * MIB, 64 * MIB, 16 * MIB]),
        ] {
            let settings = fitted(GIB, &[given]);
            let found = [NODE_MEMORY, TAIL, REQUESTS, WAL_SIZE].map(|key| value(&settings, key));
            assert_eq!(found, expected, "{given:?}");
        }
    }

    #[test]
    fn the_manual_has_the_sums_of_all_budgets() {
        let manual = include_str!("../../../../docs/operations/running.md");
        let sum = |memory: i64, omitted: &[&str]| {
            // The queue is a part of the tail cache.
            let counts = |key: &str| key != "wal.queue.max.bytes" && !omitted.contains(&key);
            let shares = BUDGETS.iter().filter(|(key, _)| counts(key)).map(|(_, share)| *share);
            let parsers = share_of(SCHEMA_PROCESS).filter(|_| counts(SCHEMA_PROCESS));
            let shares = shares.chain([TIMESTAMP_SEARCHES]).chain(parsers).chain(parsers);
            let bytes: i64 = shares.map(|share| share.of(memory) * share.item_bytes).sum();
            (bytes * 100 + memory / 2) / memory
        };
        for (memory, ordinary, all, with_children) in [
            (128 * MIB, 66, 113, 188),
            (256 * MIB, 59, 87, 125),
            (512 * MIB, 59, 78, 97),
            (GIB, 59, 75, 94),
            (4 * GIB, 54, 69, 88),
            (64 * GIB, 6, 7, 9),
        ] {
            let optional = [
                SCHEMA_PROCESS,
                "remote.memory.max.bytes",
                "mirror.memory.max.bytes",
                "registry.memory.max.bytes",
            ];
            let sums = [&optional[..], &optional[..1], &[]].map(|omitted| sum(memory, omitted));
            assert_eq!(sums, [ordinary, all, with_children], "{memory}");
            let row = format!("| {} | {ordinary} % | {all} % | {with_children} % |", size(memory));
            assert!(manual.contains(&row), "running.md lacks the row {row}");
        }
    }

    #[test]
    fn the_settings_tables_have_the_defaults_of_a_large_machine() {
        let (large, unfitted) = (fitted(i64::MAX, &[]), NodeSettings::default());
        for key in budget_keys() {
            assert_eq!(large.get(key), unfitted.get(key), "{key}");
        }
        assert_eq!(large.timestamp_search_bytes(), unfitted.timestamp_search_bytes());
    }

    #[test]
    fn a_memory_size_in_another_unit_is_rejected() {
        for (bytes, is_rejected) in [(-1, false), (0, true), (4096, true), (32 * MIB, false)] {
            let problem = fitted(GIB, &[(NODE_MEMORY, bytes)]).memory_problem();
            assert_eq!(problem.is_some(), is_rejected, "{bytes}");
        }
    }

    #[test]
    fn memory_bounds_the_workers_and_arenas_and_sizes_the_cache() {
        for (gib, cores, expected) in [
            (2, 1, (1, 2, 16)),
            (2, 96, (8, 2, 16)),
            (32, 2, (1, 16, 256)),
            (256, 96, (95, 256, 512)),
        ] {
            let mut settings = NodeSettings::default();
            settings.fit_to_memory(gib << 30);
            let cached_mib = settings.cached_batch_bytes() >> 20;
            assert_eq!(
                (settings.worker_threads(cores), settings.heap_arenas(cores), cached_mib),
                expected
            );
        }
    }
}
