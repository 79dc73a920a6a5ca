//! Tests that the WAL retries, loses nothing and keeps running when the process often runs out of
//! file descriptors.

use std::sync::Arc;

use tidelog_base::lock;
use tidelog_journal::env::{
    FileSystem,
    fault_injection::{Call, Fault, FaultFileSystem},
    mem::MemFileSystem,
};
use tidelog_types::Offset;

use super::support::*;
use crate::{LogSettings, WalConfig};

/// Enough partitions for a file-system-wide sync to be preferred.
const PARTITIONS: i32 = 20;
/// The file system calls that need a descriptor.
const CALLS: [Call; 5] = [Call::Open, Call::Create, Call::SyncDir, Call::SyncAll, Call::List];

/// Steps the writer, preallocator and spill until all appends are durable.
fn make_durable(node: &mut Node, log: &crate::Log) {
    for _ in 0..100 {
        node.write().expect("the writer goes on");
        if log.durable_end_offset() == log.log_end_offset() {
            return;
        }
        node.steppers.preallocator.step().expect("the preallocator goes on");
        node.spill().expect("the spill goes on");
    }
    panic!("nothing becomes durable");
}

#[test]
fn running_out_of_descriptors_at_any_call_only_delays_the_wal() {
    for call in CALLS {
        let mem = MemFileSystem::new();
        mem.set_can_sync_all(call == Call::SyncAll);
        let faults = FaultFileSystem::new(Arc::new(mem.clone()));
        let fs: Arc<dyn FileSystem> = Arc::new(faults.clone());
        let config = WalConfig { open_files_max: 1.into(), ..small_config() };
        let mut node = Node::open(&fs, config).unwrap();
        let logs: Vec<_> = (0..PARTITIONS).map(|partition| node.log(partition)).collect();
        let mut expected = vec![Vec::new(); PARTITIONS as usize];
        for tag in 0..12 {
            for ((log, _), expected) in logs.iter().zip(&mut expected) {
                let entry = node.append(log, 1, 300, tag);
                expected.extend([&entry.header[..], &entry.records].concat());
                make_durable(&mut node, log);
            }
            // Fail up to four times in a row, which outlasts the single retry that some calls get.
            faults.inject(Fault::emfile(call).after(tag % 2).times(tag % 5));
            node.spill().expect("the spill goes on");
        }
        let (last, observer) = &logs[PARTITIONS as usize - 1];
        *lock(&observer.high_watermark) = Offset(12);
        let settings = LogSettings { retention_bytes: 0, ..LogSettings::default() };
        node.wal.update_settings(last.id(), settings);
        node.wal.remove_log(logs[0].0.id()).unwrap();
        for turn in 0..20 {
            faults.inject(Fault::emfile(call).after(turn % 3).times(turn % 4));
            node.retain(1_000_000).expect("the spill goes on");
            node.steppers.remover.step().expect("the remover goes on");
        }
        assert!(faults.faults_triggered() > 0, "{call:?} is not called");
        faults.clear();
        node.spill().unwrap();
        for ((log, _), expected) in logs.iter().zip(&expected).skip(1).take(18) {
            assert!(read_all(&mut node, log, Offset(0)) == *expected, "{call:?}");
        }
        assert_eq!(last.log_start_offset(), Offset(12), "{call:?}");
        // Only the WAL's files and one segment should be open. Failed operations must not leak any
        // of the forty segment and index files.
        assert!(mem.open_files() < 15, "{call:?} left {} files open", mem.open_files());
    }
}
