//! Tests that an erasure leaves no deleted record in the WAL's files or in a reused file.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    path::PathBuf,
};

use tidelog_base::lock;
use tidelog_journal::env::{fault_injection::Call, mem::MemFileSystem};
use tidelog_types::Offset;

use super::{early_files::Test, support::*};
use crate::{Log, threads::Step};

const SECRET: &[u8] = b"home address";

fn files_with_secret(mem: &MemFileSystem) -> Vec<PathBuf> {
    let has_secret = |bytes: Vec<u8>| bytes.windows(SECRET.len()).any(|part| part == SECRET);
    mem.files().into_iter().filter(|path| has_secret(mem.contents(path).unwrap())).collect()
}

/// Steps all threads for longer than it takes the spill to find the WAL idle.
fn settle(node: &mut Node) {
    for _ in 0..30 {
        node.steppers.writer.step().unwrap();
        node.steppers.preallocator.step().unwrap();
        while node.steppers.spill.step().unwrap() == Step::Worked {}
        node.remove().unwrap();
    }
}

/// Writes secrets to another log, both through the WAL and to early files.
fn write_secrets(test: &mut Test) -> Log {
    let (log, observer) = test.node.log(1);
    for repeats in [2, 70].repeat(15) {
        let entry = with_records(log.log_end_offset(), 1, SECRET.repeat(repeats));
        let mut reservation = test.node.wal.try_reserve(entry.memory_bytes()).unwrap().unwrap();
        log.append(EPOCH, [entry], &mut reservation).unwrap();
        settle(&mut test.node);
    }
    *lock(&observer.high_watermark) = log.durable_end_offset();
    log
}

#[test]
fn a_removed_logs_files_are_not_reused_and_an_erasure_replaces_the_wal_files() {
    for restarts in [false, true] {
        let mut test = Test::new();
        let secrets = write_secrets(&mut test);
        test.node.wal.remove_log(secrets.id()).unwrap();
        drop(secrets);
        settle(&mut test.node);
        if restarts {
            test = test.restart(1);
            settle(&mut test.node);
        }
        let left = files_with_secret(&test.mem);
        assert!(!left.is_empty() && left.iter().all(|it| it.starts_with("data/wal")), "{left:?}");
        test.node.wal.run_erasure();
        settle(&mut test.node);
        assert_eq!(files_with_secret(&test.mem), Vec::<PathBuf>::new());
        test.restart(2).check();
    }
}

#[test]
fn an_erasure_removes_trimmed_records_from_the_files_that_await_or_found_reuse() {
    for is_reused in [false, true] {
        let mut test = Test::new();
        let secrets = write_secrets(&mut test);
        secrets.advance_log_start(secrets.log_end_offset(), Box::new(|| {}));
        settle(&mut test.node);
        if is_reused {
            let entry = test.node.append(&test.log, 1, 400, 1);
            test.written.extend([&entry.header[..], &entry.records].concat());
            test.node.write().unwrap();
        }
        assert!(files_with_secret(&test.mem).iter().any(|it| it.starts_with("data/early")));
        test.node.wal.run_erasure();
        settle(&mut test.node);
        assert_eq!(files_with_secret(&test.mem), Vec::<PathBuf>::new(), "{is_reused}");
        test.restart(1).check();
    }
}

#[test]
fn an_idle_node_writes_nothing_for_further_erasures() {
    let mut test = Test::new();
    let writes = [(); 3].map(|()| {
        test.node.wal.run_erasure();
        settle(&mut test.node);
        test.faults.calls(Call::Write)
    });
    assert_eq!(writes, [writes[0]; 3]);
}

#[test]
fn an_erasure_prepares_no_early_files_for_appends_that_have_ended() {
    let mut test = Test::new();
    write_secrets(&mut test);
    let files = [(); 2].map(|()| {
        test.node.wal.run_erasure();
        settle(&mut test.node);
        test.mem.files()
    });
    assert_eq!(files[0], files[1]);
}

/// Crash rule 46. A batch becomes durable in the reused file after the spill has chosen its work.
pub(super) fn an_erasure_spares_the_batches_that_frames_point_to() -> bool {
    let (mut test, file) = Test::with_recycled_file();
    test.append(1);
    let entry = test.node.append(&test.log, 1, 900, 1);
    test.written.extend([&entry.header[..], &entry.records].concat());
    test.node.spill().unwrap();
    test.node.write().unwrap();
    test.node.wal.run_erasure();
    assert_eq!(test.log.durable_end_offset(), Offset(3));
    while test.node.steppers.spill.step().unwrap() != Step::Idle {}
    drop(file);
    catch_unwind(AssertUnwindSafe(|| test.restart(1).check())).is_ok()
}
