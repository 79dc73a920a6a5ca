//! Tests `kill -9` while large batches are written directly to segment files, new or recycled.
//! Acknowledged records must survive byte for byte, and an export must find what a start does.

use std::{
    io,
    sync::atomic::{AtomicI64, Ordering},
    thread,
};

use kafka_protocol::messages::ProduceRequest;
use tidelog_tests::{
    batch::{self, Batch},
    external_programs::wait_until,
    node::{NODE_TIMEOUT, Node, Options},
    seeded_random::Random,
    status::succeed,
    wire::{Wire, produce_request},
};

const TOPICS: [&str; 3] = ["a", "b", "c"];
/// The number of kills per test.
const KILLS: u32 = 4;
/// Requests in flight for each topic.
const IN_FLIGHT: i64 = 64;
/// Minimum number of batches per topic between two kills, enough for retention to free some files.
const BATCHES_MIN: i64 = 200;
const RETENTION_BYTES: usize = 12 << 20;
const VERSION: i16 = 9;
const OFFSET_OUT_OF_RANGE: i16 = 1;

#[test]
fn large_batches_survive_kills() {
    kill_under_load(Options::default(), Random::new("large_batches_survive_kills"));
}

#[test]
fn large_batches_survive_power_losses() {
    kill_under_load(
        Options::default().power_loss(),
        Random::new("large_batches_survive_power_losses"),
    );
}

#[test]
fn large_batches_survive_power_losses_with_two_directories() {
    kill_under_load(
        Options::default().power_loss().two_directories(),
        Random::new("large_batches_survive_power_losses_with_two_directories"),
    );
}

fn kill_under_load(options: Options, mut random: Random) {
    let options = options.set("log.retention.check.interval.ms", "50").expect_torn_tails();
    let mut node = Node::start(options);
    let retention_bytes = RETENTION_BYTES.to_string();
    let settings = [
        ("segment.bytes", "6291456"),
        ("retention.bytes", &*retention_bytes),
        ("max.message.bytes", "3145728"),
        ("file.delete.delay.ms", "0"),
    ];
    for topic in TOPICS {
        assert_eq!(node.wire().create_topic(topic, &settings).expect("a response"), 0);
    }
    let ends = TOPICS.map(|_| AtomicI64::new(0));
    let mut early_bytes = 0.0;
    for _ in 0..KILLS {
        let more = BATCHES_MIN + random.below(BATCHES_MIN as u64) as i64;
        let wanted = ends.each_ref().map(|end| end.load(Ordering::Relaxed) + more);
        let is_enough =
            || ends.iter().zip(wanted).all(|(end, wanted)| end.load(Ordering::Relaxed) >= wanted);
        let wires = TOPICS.map(|_| node.wire());
        thread::scope(|scope| {
            for ((topic, end), wire) in TOPICS.iter().zip(&ends).zip(wires) {
                scope.spawn(move || produce(wire, topic, end).expect_err("the node dies"));
            }
            let node = KillOnDrop(&mut node);
            wait_until("enough is written", NODE_TIMEOUT, is_enough);
            early_bytes += node.0.metric("tidelog_wal_early_bytes_total").expect("a metric");
        });
        let exported_from = ends[0].load(Ordering::Relaxed) - 2;
        let exported = succeed(&format!(
            "set -o pipefail; tidelog wal export a --from {exported_from} --data-dir {} | wc -l",
            node.dir().display()
        ));
        node.restart();
        for (topic, end) in TOPICS.iter().zip(&ends) {
            let recovered_end = read_all(&mut node.wire(), topic);
            let acknowledged = end.swap(recovered_end, Ordering::Relaxed);
            assert!(
                recovered_end >= acknowledged,
                "{topic} ends at {recovered_end}, not {acknowledged}"
            );
        }
        let recovered = ends[0].load(Ordering::Relaxed) - exported_from;
        assert!(exported.starts_with(&format!("{recovered}\n")), "not {recovered}: {exported}");
    }
    assert!(early_bytes > 0.0, "no batch went to an early file");
    eprintln!("{:.0} MB went to early files", early_bytes / 1e6);
}

/// Kills the node on drop, which stops the producer threads even if the test fails.
struct KillOnDrop<'a>(&'a mut Node);

impl Drop for KillOnDrop<'_> {
    fn drop(&mut self) {
        self.0.kill();
    }
}

/// Produces one-record batches starting at offset `end`, and advances `end` past each acknowledged
/// batch.
fn produce(mut wire: Wire, topic: &str, end: &AtomicI64) -> io::Result<()> {
    let first = end.load(Ordering::Relaxed);
    for offset in first.. {
        let records = Batch::new(vec![value(topic, offset)]).encode().freeze();
        wire.send(&produce_request(topic, records, -1), VERSION)?;
        if offset - first >= IN_FLIGHT {
            let response = wire.receive::<ProduceRequest>(VERSION)?;
            let partition_response = &response.responses[0].partition_responses[0];
            assert_eq!(
                (partition_response.error_code, partition_response.base_offset),
                (0, offset - IN_FLIGHT)
            );
            end.store(partition_response.base_offset + 1, Ordering::Relaxed);
        }
    }
    Ok(())
}

/// Verifies every record that retention has left, and returns the end offset.
fn read_all(wire: &mut Wire, topic: &str) -> i64 {
    let (mut next, mut bytes) = (0, 0);
    loop {
        let fetched = wire.fetch(topic, next, 4 << 20).expect("a response");
        if fetched.error_code == OFFSET_OUT_OF_RANGE {
            let (_, start) = wire.list_offset(topic, -2).expect("a response");
            assert!(start > next, "{topic} begins at {start}, and lacks {next}");
            next = start;
            continue;
        }
        assert_eq!(fetched.error_code, 0, "{topic} at {next}");
        assert!(!fetched.records.is_empty(), "{topic} has nothing at {next}");
        for (_, whole) in batch::split(fetched.records) {
            bytes += whole.len();
            let is_right = batch::records(&whole) == [(next, None, Some(value(topic, next)))];
            assert!(is_right, "{topic} at {next}");
            next += 1;
        }
        if next == fetched.high_watermark {
            // Retention may have counted bytes that were not yet synced and were lost in the kill.
            assert!(bytes >= RETENTION_BYTES / 2, "only {bytes} bytes of {topic} are left");
            return next;
        }
    }
}

/// Returns the record value for `offset`. Most values fit in the staging area. A few are large
/// enough to start a new early file, however slow the producer is.
fn value(topic: &str, offset: i64) -> Vec<u8> {
    let word = format!("{topic}{offset:011} ");
    let words = if offset % 40 == 0 { 170_000 } else { 2000 + offset as usize * 7919 % 4000 };
    word.repeat(words).into_bytes()
}
