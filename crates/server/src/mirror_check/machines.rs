//! Estimates the machines for a load, by the rules of `docs/operations/costs.md` and the examples
//! of `docs/operations/production.md`.
//!
//! Architecture invariant: pure.

use serde::Serialize;

use super::load::Load;

/// The replicas of a new topic, and so the fewest nodes.
pub(super) const REPLICAS: u32 = 3;
/// A node writes small batches twice, and needs 15 % more for padding and metadata.
const DISK_WRITES_PER_BYTE: f64 = 2.0 * 1.15;
/// The examples have at least half as much room again as their records take.
const DISK_PER_STORED_BYTE: f64 = 1.5;
/// The write-ahead log, the reserve, and deleted segments that are kept for reuse.
const DISK_OVERHEAD_BYTES: u64 = 4 << 30;

/// An example of three machines, and the load that it is for.
struct Example {
    written_bytes_per_second: f64,
    partitions: f64,
    cores: u32,
    memory_gib: u64,
}

const EXAMPLES: [Example; 3] = [
    Example { written_bytes_per_second: 1e6, partitions: 100.0, cores: 2, memory_gib: 2 },
    Example { written_bytes_per_second: 20e6, partitions: 2000.0, cores: 4, memory_gib: 8 },
    Example { written_bytes_per_second: 100e6, partitions: 5000.0, cores: 8, memory_gib: 32 },
];

/// A number of nodes, and what each of them needs.
#[derive(Debug, PartialEq, Serialize)]
pub(super) struct Machines {
    pub nodes: u32,
    pub cores: u32,
    pub memory_bytes: u64,
    pub disk_bytes: u64,
    pub disk_bytes_per_second: u64,
    /// In the busier direction. `None` if the reads are unknown.
    pub network_bytes_per_second: Option<u64>,
}

impl Machines {
    /// Takes the smallest example that carries the load, or else the largest. Only a higher rate
    /// adds nodes, because a partition takes little memory.
    pub fn estimate(load: &Load) -> Option<Machines> {
        let written = load.written_bytes_per_second?;
        let partitions = load.partitions? as f64;
        let fits = |example: &&Example| {
            written <= example.written_bytes_per_second && partitions <= example.partitions
        };
        let [.., largest] = &EXAMPLES;
        let example = EXAMPLES.iter().find(fits).unwrap_or(largest);
        let replicas = f64::from(REPLICAS);
        let nodes = (replicas * written / example.written_bytes_per_second).ceil().max(replicas);

        let ingest = written * replicas / nodes;
        let stored = load.stored_bytes? as f64 * replicas / nodes;
        let sent = |read: f64| (written * (replicas - 1.0) + read) / nodes;
        let network = load.read_bytes_per_second.map(|read| sent(read).max(ingest));
        Some(Machines {
            nodes: nodes as u32,
            cores: example.cores,
            memory_bytes: example.memory_gib << 30,
            disk_bytes: ((stored * DISK_PER_STORED_BYTE) as u64)
                .saturating_add(DISK_OVERHEAD_BYTES),
            disk_bytes_per_second: (ingest * DISK_WRITES_PER_BYTE).round() as u64,
            network_bytes_per_second: network.map(|bytes| bytes.round() as u64),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;

    /// Returns a load with 1,000 MB of records and four readers.
    fn load(written_mb: u64, partitions: usize) -> Load {
        Load {
            partitions: Some(partitions),
            stored_bytes: Some(1000 * MB),
            written_bytes_per_second: Some((written_mb * MB) as f64),
            read_bytes_per_second: Some((4 * written_mb * MB) as f64),
            ..Load::default()
        }
    }

    #[test]
    fn the_rate_or_the_partitions_choose_the_machines() {
        for (written_mb, partitions, nodes, cores, memory_gib, disk_mb, disk_rate, network) in [
            (0, 1, 3, 2, 2, 1500, 0, 0),
            (10, 12, 3, 4, 8, 1500, 23, 20),
            (0, 2001, 3, 8, 32, 1500, 0, 0),
            (200, 12, 6, 8, 32, 750, 230, 200),
            (0, 10_000, 3, 8, 32, 1500, 0, 0),
        ] {
            let expected = Machines {
                nodes,
                cores,
                memory_bytes: memory_gib << 30,
                disk_bytes: disk_mb * MB + DISK_OVERHEAD_BYTES,
                disk_bytes_per_second: disk_rate * MB,
                network_bytes_per_second: Some(network * MB),
            };
            assert_eq!(Machines::estimate(&load(written_mb, partitions)), Some(expected));
        }
        let unknown = Load { written_bytes_per_second: None, ..load(1, 1) };
        assert_eq!(Machines::estimate(&unknown), None);
    }

    #[test]
    fn the_examples_are_those_of_the_manual() {
        let page = include_str!("../../../../docs/operations/production.md").replace(',', "");
        for Example { written_bytes_per_second, partitions, cores, memory_gib } in EXAMPLES {
            let rate = written_bytes_per_second / 1e6;
            let row = format!("| {rate} MB/s {partitions} partitions | {cores} | {memory_gib} GiB");
            assert!(page.contains(&row), "{row}");
        }
    }
}
