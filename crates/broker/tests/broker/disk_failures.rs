//! Tests of the errors that clients get when the disk is full or returns corrupted data.

use std::{
    thread,
    time::{Duration, Instant},
};

use crate::{
    acks_wait_for_sync::with_held_syncs,
    harness::BrokerTest,
    list_offsets::offset_of,
    record_helpers::{Fetch, batch, batches, idempotent, produce, produce_request, produced},
};
use tidelog_journal::env::mem::MemFileSystem;

/// Retries `attempt` until it returns the expected error code, because the WAL detects disk changes
/// asynchronously.
fn until(expected: i16, mut attempt: impl FnMut() -> i16) {
    let deadline = Instant::now() + Duration::from_secs(20);
    loop {
        let code = attempt();
        if code == expected {
            return;
        }
        assert!(Instant::now() < deadline, "answered {code}, never {expected}");
        thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn a_full_disk_rejects_writes_serves_reads_and_recovers_by_itself() {
    let fs = MemFileSystem::new();
    let settings = [("log.segment.bytes", "1000000")];
    let test = BrokerTest::start(fs.clone(), &settings);
    test.create_topic("topic", 1, &[]);
    let value = "x".repeat(100_000);
    let mut acked = Vec::new();
    let mut send = || {
        let (code, base_offset) = produce(&test, "topic", batch(&[&value]));
        if code == 0 {
            acked.push(base_offset);
        }
        code
    };
    assert_eq!(send(), 0);
    fs.set_capacity(8 << 20);
    until(56, &mut send);
    assert_eq!(Fetch::default().call(&test).error_code, 0, "reads go on");
    fs.set_capacity(u64::MAX);
    until(0, &mut send);
    let expected: Vec<i64> = (0..acked.len() as i64).collect();
    assert_eq!(acked, expected, "offsets have no gap where records were refused");
    let mut offset = 0;
    while offset < acked.len() as i64 {
        let found = batches(&Fetch { offset, ..Fetch::default() }.call(&test));
        assert!(!found.is_empty(), "everything acknowledged is there, {offset} too");
        offset += found.len() as i64;
    }
}

#[test]
fn batches_rejected_by_a_full_disk_are_stored_once_after_a_retry() {
    let fs = MemFileSystem::new();
    let test = BrokerTest::start(fs.clone(), &[("log.segment.bytes", "1000000")]);
    test.create_topic("topic", 1, &[]);
    fs.set_capacity(8 << 20);
    let value = "x".repeat(100_000);
    let send = |sequence| {
        let batch = idempotent(7, 0, sequence, &[&value]);
        test.send(9, &produce_request("topic", 1, &[(0, batch)]))
    };
    // Send five batches at a time: the most that an idempotent producer has in flight and a
    // partition tracks.
    let mut next = 0;
    let error_code = loop {
        assert!(next < 200, "the disk was never full: this shows nothing");
        let sent: Vec<_> = (next..next + 5).map(send).collect();
        let results: Vec<_> = sent.into_iter().map(produced).collect();
        next += results.iter().take_while(|(code, _)| *code == 0).count() as i32;
        if let Some((code, _)) = results.into_iter().find(|(code, _)| *code != 0) {
            break code;
        }
    };
    assert_eq!(error_code, 56, "an error that clients try again after");
    fs.set_capacity(u64::MAX);
    for sequence in next..next + 5 {
        until(0, || {
            let (code, base_offset) = produced(send(sequence));
            assert!(code != 0 || base_offset == i64::from(sequence), "once and in order");
            code
        });
    }
}

#[test]
fn batches_acknowledged_as_the_disk_fills_up_survive_a_power_loss() {
    let test = with_held_syncs();
    let value = "x".repeat(100_000);
    let send = |acks| test.send(9, &produce_request("topic", acks, &[(0, batch(&[&value]))]));
    // Send more than the WAL's files can hold, so that only some batches are written.
    let sent: Vec<_> = [-1, 1].into_iter().cycle().take(40).map(send).collect();
    test.fs.set_capacity(0);
    test.syncs.release();
    let results: Vec<_> = sent.into_iter().map(produced).collect();
    let acked = results.iter().take_while(|(code, _)| *code == 0).count();
    assert!((1..40).contains(&acked), "{acked} of 40: this shows nothing");
    assert_eq!(results[acked..], vec![(56, -1); 40 - acked]);
    let disk = test.fs.fork();
    disk.set_capacity(u64::MAX);
    disk.crash(1);
    let (code, end_offset, _) = offset_of(&BrokerTest::start(disk, &[]), 7, -1);
    assert_eq!((code, end_offset), (0, 1 + acked as i64), "one was there before");
}

#[test]
fn a_flipped_bit_is_an_error_and_never_another_record() {
    let test = BrokerTest::with(&[]);
    test.create_topic("topic", 1, &[]);
    for _ in 0..5 {
        produce(&test, "topic", batch(&["the very same value"]));
    }
    let test = test.restart();
    let segment =
        test.fs.files().into_iter().find(|path| path.extension().is_some_and(|e| e == "log"));
    let segment = segment.expect("a clean stop leaves a segment");
    let length = test.fs.contents(&segment).expect("its bytes").len() as u64;
    for position in (0..length).step_by(7) {
        test.fs.flip(&segment, position, 3).expect("a flip");
        let found = Fetch::default().call(&test);
        match found.error_code {
            0 => assert!(batches(&found).iter().enumerate().all(|(i, b)| *b == (i as i64, 1))),
            code => assert_eq!(code, 56, "at byte {position}"),
        }
        test.fs.flip(&segment, position, 3).expect("a flip back");
    }
}

/// The client has no other replica to go to. An immediate error would make it retry in a tight
/// loop.
#[test]
fn records_that_cannot_be_read_do_not_end_a_long_poll() {
    let test = BrokerTest::new();
    test.create_topic("topic", 1, &[]);
    produce(&test, "topic", batch(&["a"]));
    let test = test.restart();
    let files = test.fs.files();
    let segment = files.iter().find(|path| path.extension().is_some_and(|e| e == "log"));
    test.fs.flip(segment.expect("a clean stop leaves a segment"), 65, 3).expect("a flip");
    let started = Instant::now();
    let found = Fetch { max_wait_ms: 50, ..Fetch::default() }.call(&test);
    assert_eq!(found.error_code, 56);
    assert!(started.elapsed() >= Duration::from_millis(50));
}
