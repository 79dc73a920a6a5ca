//! Tests that damage found by a segment read stays reported, across restarts too, until the bytes
//! are restored.

use std::sync::{Arc, Mutex};

use tidelog_base::lock;
use tidelog_journal::env::{FileSystem, mem::MemFileSystem};
use tidelog_types::{Offset, replication_messages::DamagedReplica};

use super::support::*;
use crate::{Log, LogDamage, ReadError, ReadOutcome};

/// A position inside the records of the first segment's second batch.
const DAMAGED_BYTE: u64 = 961 + 100;

fn segment(partition: i32) -> String {
    let id = id(partition);
    format!("/data/topics/{}/{}/{:020}.log", id.topic_id, id.partition, 0)
}

/// Reads one batch at `from` as a client would, and returns its end offset or the error.
pub(super) fn read(node: &mut Node, log: &Log, from: i64) -> Result<Offset, ReadError> {
    let upper = log.log_end_offset();
    let read = match log.read(Offset(from), upper, 1, true)? {
        ReadOutcome::Entries(entries) => return Ok(entries[0].batch_header().next_offset()),
        ReadOutcome::Cold(read) => read,
    };
    let response = Arc::new(Mutex::new(None));
    let done = Arc::clone(&response);
    log.read_cold(read, Box::new(move |read| *lock(&done) = Some(read)))?;
    node.steppers.reader.step();
    let read = lock(&response).take().expect("answered")?;
    Ok(last_batch_end(&read[0]))
}

#[test]
fn damage_found_by_a_read_is_reported_until_the_bytes_are_restored() {
    let mem = MemFileSystem::new();
    let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
    let mut node = Node::open(&fs, small_config()).unwrap();
    let (log, _) = node.log(0);
    for tag in 0..4 {
        node.append(&log, 2, 900, tag);
        node.write().unwrap();
    }
    node.spill().unwrap();
    drop((node, log));
    mem.kill();
    mem.flip(segment(0), DAMAGED_BYTE, 0).unwrap();
    let known = LogDamage { is_suspect: false, ranges: vec![Offset(2)..Offset(4)] };
    let damaged = DamagedReplica::new(id(0), false);

    let mut node = Node::open(&fs, small_config()).unwrap();
    let (log, _) = node.log(0);
    assert_eq!((log.damage(), read(&mut node, &log, 0).unwrap()), (None, Offset(2)));
    for _ in 0..2 {
        let refused = read(&mut node, &log, 2).unwrap_err();
        assert!(matches!(&refused, ReadError::Damaged { range } if *range == known.ranges[0]));
        assert_eq!(log.damage(), Some(known.clone()));
        assert_eq!(node.wal.damaged_logs(), [damaged]);
    }
    node.spill().unwrap();
    drop((node, log));
    mem.kill();

    let mut node = Node::open(&fs, small_config()).unwrap();
    let (log, _) = node.log(0);
    assert_eq!(log.damage(), Some(known), "before anybody reads");
    assert_eq!(node.wal.damaged_logs(), [damaged]);
    assert!(matches!(read(&mut node, &log, 2), Err(ReadError::Damaged { .. })));
    assert_eq!(read(&mut node, &log, 4).unwrap(), Offset(6));
    mem.flip(segment(0), DAMAGED_BYTE, 0).unwrap();
    assert_eq!((read(&mut node, &log, 2).unwrap(), log.damage()), (Offset(4), None));
    assert_eq!(node.wal.damaged_logs(), []);
    node.spill().unwrap();
    drop((node, log));
    mem.kill();
    let node = Node::open(&fs, small_config()).unwrap();
    assert_eq!(node.log(0).0.damage(), None);
}

#[test]
fn damage_in_deleted_records_is_not_reported() {
    let mem = MemFileSystem::new();
    let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
    let mut node = Node::open(&fs, small_config()).unwrap();
    let (log, _) = node.log(0);
    for tag in 0..4 {
        node.append(&log, 2, 900, tag);
        node.write().unwrap();
    }
    node.spill().unwrap();
    drop((node, log));
    mem.kill();
    mem.flip(segment(0), DAMAGED_BYTE, 0).unwrap();
    let mut node = Node::open(&fs, small_config()).unwrap();
    let (log, _) = node.log(0);
    assert!(read(&mut node, &log, 2).is_err() && log.damage().is_some());
    log.advance_log_start(Offset(3), Box::new(|| {}));
    assert!(log.damage().is_some(), "one record of it is left");
    log.advance_log_start(Offset(4), Box::new(|| {}));
    assert_eq!(log.damage(), None);
}
