//! Cuts the power while the WAL and the metadata log open a released data directory for the first
//! time. That start replaces the checkpoint, and adds the files and stamps that the release lacked.

use std::{fs, io::IoSlice, path::Path, sync::Arc, time::Instant};

use bytes::Bytes;
use prometheus::Registry;
use tidelog_journal::env::{Caching, FileSystem, OpenMode, mem::MemFileSystem, write_all_at};
use tidelog_raft::{Inspection, NoTransport, RaftConfig, RaftMetrics, SteppedNode, eraftpb::Entry};
use tidelog_testkit::by_size;
use tidelog_tests::external_programs::{files_below, root, unpack};
use tidelog_wal::{RecoveredPartition, SteppedWal, WalConfig, WalMetrics, inspect};

const DATA: &str = "/data";
const METADATA: &str = "/data/raft/group-0";
/// One release for each set of formats: checkpoint 2 without a list of files, checkpoint 3 without
/// stamps in unused files, and the latest. A small run takes the first, whose start changes most.
const RELEASES: [&str; 3] = ["00eec95", "9704db1", "5cd7bcc"];

#[test]
fn a_released_wal_survives_a_power_cut_at_each_write_of_its_first_start() {
    for_each_power_cut(open_wal, |fs| {
        let recovered = open_wal(fs).expect("the next start succeeds");
        let verified = inspect::verify(&shared(fs), DATA.as_ref()).expect("readable files");
        assert_eq!(verified.damage, []);
        assert!(recovered.iter().any(|partition| partition.log_end_offset.0 > 0));
        recovered
    });
}

#[test]
fn a_released_metadata_log_survives_a_power_cut_at_each_write_of_its_first_start() {
    for_each_power_cut(open_metadata_log, |fs| {
        open_metadata_log(fs).expect("the next start succeeds");
        let log = Inspection::read(fs, METADATA.as_ref(), 0).expect("a readable log");
        assert!(log.last_index > 0);
        StoredMetadata {
            term: log.term,
            vote: log.vote,
            entries: log.entries(0, u64::MAX),
            snapshot: log.snapshot_data,
        }
    });
}

#[derive(Debug, PartialEq)]
struct StoredMetadata {
    term: u64,
    vote: u64,
    entries: Vec<Entry>,
    snapshot: Option<Bytes>,
}

/// Interrupts `start` at each call of the file system. `restart` must then find the same as it does
/// in the untouched directory.
fn for_each_power_cut<S, T: PartialEq>(
    start: impl Fn(&MemFileSystem) -> Result<S, String>,
    restart: impl Fn(&MemFileSystem) -> T,
) {
    for release in &RELEASES[..by_size(1, 3, 3)] {
        for archive in ["stopped.tar.zst", "killed.tar.zst"] {
            let stored = load(&root().join("tests/formats").join(release).join(archive));
            let expected = restart(&stored.fork());
            for call in 1.. {
                let interrupted = stored.fork();
                interrupted.crash_at(interrupted.calls() + call);
                let started = start(&interrupted);
                if !interrupted.is_off() {
                    assert!(started.is_ok() && call > 5, "{release}/{archive}: {call} calls");
                    break;
                }
                for seed in 0..by_size(1, 1, 8) {
                    let fs = interrupted.fork();
                    fs.crash(call * 8 + seed);
                    assert!(restart(&fs) == expected, "{release}/{archive}: call {call}, {seed}");
                }
            }
        }
    }
}

fn open_wal(fs: &MemFileSystem) -> Result<Vec<RecoveredPartition>, String> {
    let config =
        WalConfig { file_bytes: 1 << 20, first_file_bytes: 1 << 20, ..WalConfig::new(DATA) };
    let metrics = WalMetrics::register(&Registry::new()).expect("new names");
    match SteppedWal::open(config, shared(fs), metrics) {
        Ok((_, recovered)) => Ok(recovered.partitions),
        Err(error) => Err(error.to_string()),
    }
}

fn open_metadata_log(fs: &MemFileSystem) -> Result<(), String> {
    let identity = String::from_utf8(fs.contents("/data/identity").expect("a file")).expect("text");
    let raft_id = identity.lines().find_map(|line| line.strip_prefix("raft_id=")).expect("an id");
    let config = RaftConfig::sole_voter(raft_id.parse().expect("a number"), METADATA.into());
    let metrics = RaftMetrics::register(&Registry::new()).expect("new names");
    let (events, _received) = crossbeam::channel::bounded(1024);
    let transport = Box::new(NoTransport);
    let opened = SteppedNode::open(config, shared(fs), transport, events, metrics, Instant::now());
    opened.map(drop).map_err(|error| error.to_string())
}

fn shared(fs: &MemFileSystem) -> Arc<dyn FileSystem> {
    Arc::new(fs.clone())
}

/// Returns a file system in memory on which the archive's files are durable.
fn load(archive: &Path) -> MemFileSystem {
    let unpacked = tempfile::tempdir().expect("a temporary directory");
    unpack(archive, unpacked.path());
    let mem = MemFileSystem::new();
    for real in files_below(unpacked.path()) {
        let path =
            Path::new("/").join(real.strip_prefix(unpacked.path()).expect("a file below it"));
        mem.create_dir_all(path.parent().expect("a directory")).expect("a new directory");
        let file = mem.open(&path, OpenMode::CreateNew, Caching::Buffered).expect("a new file");
        let bytes = fs::read(real).expect("a file");
        write_all_at(&*file, &mut [IoSlice::new(&bytes)], 0).expect("room");
        file.sync().expect("no fault");
        path.ancestors().skip(1).for_each(|dir| mem.sync_dir(dir).expect("no fault"));
    }
    mem
}
