//! Tests files that are corrupted while the broker is down. It must then serve correct data or an
//! error, and unaffected partitions must work.

use std::{
    fs,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
};

use bytes::Bytes;
use tidelog_testkit::sized;
use tidelog_tests::{
    batch::{self, Batch},
    external_programs::{files_below, run, tidelog, wait_until},
    node::{NO_JOURNAL_WARNING, NODE_TIMEOUT, Node, Options},
    seeded_random::Random,
    wire::Wire,
};

const TOPICS: [&str; 3] = ["alpha", "beta", "gamma"];
/// A topic whose records are all in segments before the others get any.
const IDLE: &str = "idle";
const BATCHES: usize = 150;
const BLOCK_BYTES: u64 = 4096;
const OFFSET_OUT_OF_RANGE: i16 = 1;
const OUT_OF_ORDER_SEQUENCE_NUMBER: i16 = 45;

/// A topic's contents before any file was damaged.
struct ExpectedTopic {
    topic: &'static str,
    /// The topic's folder, relative to the data directory.
    folder: PathBuf,
    /// Base offset and bytes of every batch.
    batches: Vec<(i64, Bytes)>,
    end: i64,
}

#[test]
fn damage_after_a_clean_stop_is_never_served_or_silent_and_spares_other_partitions() {
    let test = "damage_after_a_clean_stop_is_never_served_or_silent_and_spares_other_partitions";
    change_files(Random::new(test), Stop::Clean);
}

#[test]
fn damage_after_a_kill_is_never_served_or_silent_and_spares_other_partitions() {
    let test = "damage_after_a_kill_is_never_served_or_silent_and_spares_other_partitions";
    change_files(Random::new(test), Stop::Kill);
}

#[test]
fn accept_loss_discards_lost_records_and_the_partition_continues() {
    let mut node = Node::start(Options::default().expect_log(""));
    let mut wire = node.wire();
    let producer_id = wire.init_producer_id().expect("an id");
    let batch = |topic: &str, producer_epoch, base_sequence| {
        let values = vec![topic.as_bytes().repeat(20); 3];
        Batch { producer_id, producer_epoch, base_sequence, ..Batch::new(values) }.encode().freeze()
    };
    for topic in ["lossy", "whole"] {
        assert_eq!(wire.create_topic(topic, &[]).expect("a response"), 0);
        for sequence in [0, 3, 6] {
            assert_eq!(wire.produce(topic, batch(topic, 0, sequence)).expect("a response").0, 0);
        }
    }
    let refused = accept_loss(&node, &["--yes"]);
    assert!(stream(&refused).contains("stop the node first"), "{refused:?}");
    assert!(node.terminate().success());

    // The last batch is damaged.
    let segment = files_below(&node.dir().join("topics")).into_iter().find(|path| {
        let bytes = fs::read(path).expect("a file of ours");
        bytes.windows(5).any(|window| window == b"lossy")
    });
    let segment = segment.expect("a stop leaves all records in segments");
    let mut bytes = fs::read(&segment).expect("a segment");
    *bytes.last_mut().expect("three batches") ^= 1;
    fs::write(&segment, bytes).expect("a segment");
    let unconfirmed = accept_loss(&node, &[]);
    assert_eq!(
        unconfirmed.status.code(),
        Some(2),
        "nobody is there to answer: {}",
        stream(&unconfirmed)
    );
    for expected in ["| lossy-0 ", "| 6 to 8 ", "--yes"] {
        assert!(stream(&unconfirmed).contains(expected), "no {expected}: {}", stream(&unconfirmed));
    }
    assert!(!stream(&unconfirmed).contains("whole"), "{}", stream(&unconfirmed));
    let done = accept_loss(&node, &["lossy-0", "--yes"]);
    assert!(done.status.success(), "{}", stream(&done));
    assert!(stream(&accept_loss(&node, &[])).contains("nothing is lost"));

    node.restart();
    let mut wire = node.wire();
    assert_eq!(consume(&node, "lossy").lines().count(), 6, "it ends, and has all that is left");
    assert_eq!(consume(&node, "whole").lines().count(), 9);
    let (code, _) = wire.produce("lossy", batch("lossy", 0, 9)).expect("a response");
    assert_eq!(code, OUT_OF_ORDER_SEQUENCE_NUMBER, "what it sent before is gone");
    let (code, offset) = wire.produce("lossy", batch("lossy", 1, 0)).expect("a response");
    assert!(code == 0 && offset >= 9, "the producer starts over: {code}, {offset}");
    assert_eq!(consume(&node, "lossy").lines().count(), 9);
}

#[test]
fn a_partition_with_unknown_losses_continues_above_every_acknowledged_offset() {
    let mut node = Node::start(Options::default().expect_log(""));
    let mut wire = node.wire();
    let batch = || Batch::new(vec![vec![b'v'; 100]]).encode().freeze();
    for topic in ["lossy", "whole"] {
        assert_eq!(wire.create_topic(topic, &[]).expect("a response"), 0);
        assert_eq!(wire.produce(topic, batch()).expect("a response"), (0, 0));
    }
    let topic_id = wire.topic_id("lossy").expect("an id");
    node.kill();
    // A frame's header, and each copy of it, names the frame's topic id. Corrupt all of them.
    for path in files_below(&node.wal_files_dir()) {
        let mut bytes = fs::read(&path).expect("a file of ours");
        let is_header = |at: &usize| bytes[*at..].starts_with(topic_id.as_bytes());
        let headers: Vec<usize> = (0..bytes.len()).filter(is_header).collect();
        if path.extension().is_some_and(|extension| extension == "wal") && !headers.is_empty() {
            headers.into_iter().for_each(|at| bytes[at] ^= 1);
            fs::write(&path, bytes).expect("a file of ours");
        }
    }
    let done = accept_loss(&node, &["--yes"]);
    assert!(done.status.success(), "{}", stream(&done));
    for expected in ["| lossy-0 ", "unknown offsets", "4294967296"] {
        assert!(stream(&done).contains(expected), "no {expected}: {}", stream(&done));
    }
    node.restart();
    let mut wire = node.wire();
    assert_eq!(wire.produce("lossy", batch()).expect("a response"), (0, 1 << 32));
    assert_eq!(wire.produce("whole", batch()).expect("a response"), (0, 1));
    assert_eq!(consume(&node, "lossy").lines().count(), 1);
}

#[test]
fn accept_loss_rejects_a_missing_wal_directory() {
    let mut node = Node::start(Options::default().expect_torn_tails());
    let mut wire = node.wire();
    assert_eq!(wire.create_topic("kept", &[]).expect("a response"), 0);
    let batch = Batch::new(vec![vec![b'v'; 100]]).encode().freeze();
    assert_eq!(wire.produce("kept", batch).expect("a response"), (0, 0));
    node.kill();
    // As if the disk of wal/ were not mounted.
    let (wal, away) = (node.dir().join("wal"), node.dir().join("away"));
    fs::rename(&wal, &away).expect("a directory of ours");
    fs::create_dir(&wal).expect("a name that is free");
    let refused = accept_loss(&node, &["--yes"]);
    assert_eq!(refused.status.code(), Some(1), "{}", stream(&refused));
    assert!(stream(&refused).contains("is the disk of wal/ mounted?"), "{}", stream(&refused));
    assert_eq!(files_below(&wal), [] as [PathBuf; 0], "a start is still refused");

    fs::remove_dir(&wal).expect("nothing is in it");
    fs::rename(&away, &wal).expect("a name that is free");
    node.restart();
    assert_eq!(consume(&node, "kept").lines().count(), 1);
}

#[test]
fn accept_loss_fails_while_the_identity_or_metadata_is_unreadable() {
    let mut node = Node::start(Options::default());
    assert!(node.terminate().success());
    let identity = node.dir().join("identity");
    let whole = fs::read(&identity).expect("a file of ours");
    fs::write(&identity, &whole[1..]).expect("a file of ours");
    let refused = accept_loss(&node, &["--yes"]);
    assert_eq!(refused.status.code(), Some(1), "{}", stream(&refused));
    assert!(stream(&refused).contains("identity: damaged"), "{}", stream(&refused));
    fs::write(&identity, &whole).expect("a file of ours");

    let metadata = node.dir().join("raft/group-0");
    fs::rename(metadata.join("log"), metadata.join("away")).expect("a directory of ours");
    let refused = accept_loss(&node, &["--yes"]);
    assert_eq!(refused.status.code(), Some(1), "{}", stream(&refused));
    assert!(stream(&refused).contains("no metadata log here"), "{}", stream(&refused));
}

pub(crate) fn accept_loss(node: &Node, arguments: &[&str]) -> Output {
    let mut command = Command::new(tidelog());
    command.args(["wal", "accept-loss", "--data-dir"]).arg(node.dir()).args(arguments);
    command.stdin(Stdio::null()).output().expect("tidelog runs")
}

pub(crate) fn stream(output: &Output) -> String {
    let [out, error] =
        [&output.stdout, &output.stderr].map(|logged| String::from_utf8_lossy(logged));
    format!("{out}{error}")
}

/// All records of a topic, a line each.
pub(crate) fn consume(node: &Node, topic: &str) -> String {
    let mut command = Command::new(tidelog());
    command.args(["consume", topic, "--bootstrap-servers", &node.bootstrap()]);
    run(command, "")
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stop {
    Clean,
    Kill,
}

fn change_files(mut random: Random, stop: Stop) {
    // Allow any warning in the log; `check_outcome` examines the log below.
    let mut node = Node::start(Options::default().small_bounds().expect_log(""));
    let expected_topics = fill(&mut node, &mut random);
    match stop {
        Stop::Clean => assert!(node.terminate().success()),
        Stop::Kill => node.kill(),
    }
    let pristine = tempfile::tempdir().expect("a temporary directory");
    copy(node.dir(), pristine.path());
    // The files of a `wal.dir` are in `wal/` until one file is damaged.
    let separate = node.wal_dir().map(|dir| files_below(&dir)).unwrap_or_default();
    let merged = |dir: &Path, file: &Path| dir.join("wal").join(file.file_name().expect("a name"));
    for file in &separate {
        fs::copy(file, merged(pristine.path(), file)).expect("a file of ours");
    }
    let mut outcomes = [0; 3];
    let changes = sized(20, 60);
    for _ in 0..changes {
        node.wipe();
        copy(pristine.path(), node.dir());
        let damage = damage_one_file(node.dir(), &mut random);
        for file in separate.iter().filter(|file| merged(node.dir(), file).exists()) {
            fs::create_dir_all(node.wal_files_dir()).expect("a directory of ours");
            fs::rename(merged(node.dir(), file), file).expect("a file of ours");
        }
        let lines = node.log().len();
        node.spawn();
        let reach = allowed_impact(&damage, stop, &expected_topics);
        let outcome =
            check_outcome(&mut node, &expected_topics, lines, &format!("{damage:?}"), reach);
        outcomes[outcome as usize] += 1;
    }
    let [unharmed, reported, refused] = outcomes;
    eprintln!("{unharmed} harmless, {reported} reported, {refused} kept it from starting");
}

/// The permitted impact of a corruption. All other partitions must serve every record and accept a
/// write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AllowedImpact {
    Nothing,
    Topic(&'static str),
    /// Any one of [`TOPICS`].
    OneBusyTopic,
    /// The node may even refuse to start.
    Everything,
}

fn allowed_impact(damage: &Damage, stop: Stop, expected_topics: &[ExpectedTopic]) -> AllowedImpact {
    let Damage { file, change } = damage;
    if let Some(expected_topic) =
        expected_topics.iter().find(|expected_topic| file.starts_with(&expected_topic.folder))
    {
        return AllowedImpact::Topic(expected_topic.topic);
    }
    let is_local = matches!(change, Change::BitFlipped { .. } | Change::BlockZeroed { .. });
    let is_wal_file = file.extension().is_some_and(|extension| extension == "wal");
    match file.iter().next().and_then(|folder| folder.to_str()) {
        // All records are in segments.
        Some("wal" | "early") if stop == Stop::Clean => AllowedImpact::Nothing,
        // The checkpoint has a second copy, and the WAL files' headers repeat the contents of the
        // file list.
        Some("wal") if !is_wal_file => AllowedImpact::Nothing,
        // Recovery can't tell which partitions the lost frames belonged to.
        Some("wal") if !is_local => AllowedImpact::Everything,
        // Each batch was written alone, so no block and no early file has records of two topics.
        Some("wal" | "early") => AllowedImpact::OneBusyTopic,
        _ => AllowedImpact::Everything,
    }
}

#[derive(Clone, Copy)]
enum Outcome {
    Unharmed = 0,
    Reported = 1,
    NotStarted = 2,
}

fn check_outcome(
    node: &mut Node,
    expected_topics: &[ExpectedTopic],
    lines: usize,
    damage: &str,
    reach: AllowedImpact,
) -> Outcome {
    let Some(mut wire) = wait_until_served_or_ended(node, expected_topics.len()) else {
        let logged = node.log()[lines..].join("\n");
        let says_why = logged.contains("ERROR") || logged.contains("tidelog: ");
        assert!(says_why && reach == AllowedImpact::Everything, "{damage}: ended with {logged:?}");
        return Outcome::NotStarted;
    };
    let harms = expected_topics
        .iter()
        .map(|expected_topic| (expected_topic.topic, examine(&mut wire, expected_topic, damage)));
    let harms: Vec<_> = harms.filter(|(_, harm)| *harm != Harm::default()).collect();
    node.kill(); // also drains the node's log output
    let logged = node.log()[lines..].join("\n");
    let mut reports = logged.lines().filter(|line| !line.contains(NO_JOURNAL_WARNING));
    let is_reported = reports.any(|line| line.contains("WARN") || line.contains("ERROR"));
    let has_vanished = harms.iter().any(|(_, harm)| harm.vanished > 0);
    assert!(is_reported || !has_vanished, "{damage}: silently {harms:?}, log:\n{logged}");
    let is_contained = match (reach, harms.as_slice()) {
        (AllowedImpact::Everything, _) | (_, []) => true,
        (AllowedImpact::Topic(touched), [(harmed, _)]) => *harmed == touched,
        (AllowedImpact::OneBusyTopic, [(harmed, _)]) => *harmed != IDLE,
        _ => false,
    };
    assert!(is_contained, "{damage} may cost {reach:?}, but: {harms:?}, log:\n{logged}");
    if harms.is_empty() { Outcome::Unharmed } else { Outcome::Reported }
}

/// The number of failed requests for one topic.
#[derive(Debug, Default, PartialEq, Eq)]
struct Harm {
    /// Requests that got an error.
    rejected: usize,
    /// Requests whose response looked as if some records had never existed.
    vanished: usize,
}

/// Reads every batch of a topic, writes another one, and reads that too.
fn examine(wire: &mut Wire, expected_topic: &ExpectedTopic, damage: &str) -> Harm {
    let ExpectedTopic { topic, batches, end, .. } = expected_topic;
    let mut harm = Harm::default();
    for (base_offset, expected) in batches {
        match read(wire, topic, *base_offset) {
            Served::Bytes(bytes) => {
                assert!(bytes == expected, "{damage}: {topic} at {base_offset}: wrong bytes");
            }
            Served::Rejected => harm.rejected += 1,
            Served::Nothing => harm.vanished += 1,
        }
    }
    let (code, latest) = wire.list_offset(topic, -1).expect("a response");
    harm.rejected += usize::from(code != 0);
    harm.vanished += usize::from(code == 0 && latest < *end);
    let value = b"after the damage".to_vec();
    let new = Batch::new(vec![value.clone()]).encode().freeze();
    let (code, offset) = wire.produce(topic, new).expect("a response");
    if code != 0 {
        harm.rejected += 1;
        return harm;
    }
    harm.vanished += usize::from(offset < *end);
    let Served::Bytes(bytes) = read(wire, topic, offset) else {
        panic!("{damage}: {topic} acknowledged {offset} and does not serve it");
    };
    let found: Vec<_> = batch::records(&bytes).into_iter().map(|it| (it.0, it.2)).collect();
    assert_eq!(found, [(offset, Some(value))], "{damage}: {topic}");
    harm
}

/// The outcome of a consumer's fetch of one offset.
enum Served {
    Bytes(Bytes),
    /// The consumer gets an error code.
    Rejected,
    /// No error and no record, as at the end of a log.
    Nothing,
}

fn read(wire: &mut Wire, topic: &str, offset: i64) -> Served {
    let fetched = wire.fetch(topic, offset, 1).expect("a response");
    match batch::split(fetched.records).into_iter().next() {
        _ if fetched.error_code == OFFSET_OUT_OF_RANGE => Served::Nothing,
        _ if fetched.error_code != 0 => Served::Rejected,
        Some((_, bytes)) => Served::Bytes(bytes),
        None => Served::Nothing,
    }
}

fn wait_until_served_or_ended(node: &mut Node, partitions: usize) -> Option<Wire> {
    let mut has_ended = false;
    wait_until("it serves or ends", NODE_TIMEOUT, || {
        has_ended = node.exit_status().is_some();
        // A node whose partitions are all unavailable responds to clients, but is not ready.
        let refusing = || node.metric("tidelog_partitions_unavailable");
        has_ended || node.is_ready() || refusing().is_ok_and(|count| count == partitions as f64)
    });
    if has_ended {
        node.kill(); // also drains the node's log output
        return None;
    }
    Some(node.wire())
}

/// Writes enough data for several segments per topic, and for the WAL to reuse its files.
fn fill(node: &mut Node, random: &mut Random) -> Vec<ExpectedTopic> {
    write(node, &[IDLE], BATCHES / 10, random);
    assert!(node.terminate().success());
    node.restart();
    write(node, &TOPICS, BATCHES, random);
    let busy = TOPICS.map(|topic| read_expected(node, topic, BATCHES));
    busy.into_iter().chain([read_expected(node, IDLE, BATCHES / 10)]).collect()
}

fn write(node: &Node, topics: &[&str], batches: usize, random: &mut Random) {
    let mut wire = node.wire();
    for topic in topics {
        assert_eq!(
            wire.create_topic(topic, &[("segment.bytes", "300000")]).expect("a response"),
            0
        );
    }
    for number in 0..batches {
        for topic in topics {
            let filler = vec![random.bits().to_le_bytes()[0]; 1 + random.index(40_000)];
            let values = vec![format!("{topic} {number}").into_bytes(), filler];
            let (code, _) =
                wire.produce(topic, Batch::new(values).encode().freeze()).expect("a response");
            assert_eq!(code, 0, "{topic} {number}");
        }
    }
}

fn read_expected(node: &Node, topic: &'static str, written: usize) -> ExpectedTopic {
    let mut wire = node.wire();
    let (_, end) = wire.list_offset(topic, -1).expect("a response");
    let mut batches = Vec::new();
    let mut offset = 0;
    while offset < end {
        let fetched = wire.fetch(topic, offset, 1 << 20).expect("a response");
        assert_eq!(fetched.error_code, 0, "an undamaged log is readable");
        for (base_offset, bytes) in batch::split(fetched.records) {
            offset = batch::next_offset(&bytes);
            batches.push((base_offset, bytes));
        }
    }
    assert_eq!(batches.len(), written);
    ExpectedTopic { topic, folder: node.topic_folder(topic), batches, end }
}

#[derive(Debug)]
struct Damage {
    /// The damaged file, relative to the data directory.
    file: PathBuf,
    change: Change,
}

#[derive(Debug, Clone, Copy)]
enum Change {
    BitFlipped { position: u64, bit: u64 },
    BlockZeroed { position: u64 },
    Truncated { length: u64 },
    Deleted,
}

/// Damages a randomly chosen file. Small files are as likely as large ones.
fn damage_one_file(dir: &Path, random: &mut Random) -> Damage {
    // Partitions have most of the files, and get half of the damage.
    let is_of_a_partition = random.below(2) == 0;
    let files: Vec<PathBuf> = files_below(dir)
        .into_iter()
        .filter(|path| path.starts_with(dir.join("topics")) == is_of_a_partition)
        .filter(|path| fs::metadata(path).is_ok_and(|metadata| metadata.len() > 0))
        .collect();
    let path = &files[random.index(files.len())];
    let file = fs::File::options().read(true).write(true).open(path).expect("a file of ours");
    let length = file.metadata().expect("a file of ours").len();
    let position = written_position(&file, length, random);
    let change = match random.below(5) {
        0 | 1 => Change::BitFlipped { position, bit: random.below(8) },
        2 => Change::BlockZeroed { position: position - position % BLOCK_BYTES },
        3 => Change::Truncated { length: position },
        _ => Change::Deleted,
    };
    let changed = match change {
        Change::BitFlipped { position, bit } => {
            let mut byte = [0];
            file.read_exact_at(&mut byte, position).expect("a byte");
            file.write_all_at(&[byte[0] ^ (1 << bit)], position)
        }
        Change::BlockZeroed { position } => {
            file.write_all_at(&vec![0; BLOCK_BYTES.min(length - position) as usize], position)
        }
        Change::Truncated { length } => file.set_len(length),
        Change::Deleted => fs::remove_file(path),
    };
    changed.expect("a file of ours");
    Damage { file: path.strip_prefix(dir).expect("below the directory").to_owned(), change }
}

/// Returns a random position near written data, if a few tries find one. Most of a preallocated
/// file is zeros that are never read.
fn written_position(file: &fs::File, length: u64, random: &mut Random) -> u64 {
    const TRIES: usize = 30;
    let mut position = random.below(length);
    for _ in 0..TRIES {
        let mut near = [0; 64];
        let read = file.read_at(&mut near, position - position % 64).expect("bytes");
        if near[..read].iter().any(|byte| *byte != 0) {
            break;
        }
        position = random.below(length);
    }
    position
}

pub(crate) fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a directory");
    for entry in fs::read_dir(from).expect("a directory of ours") {
        let path = entry.expect("an entry").path();
        let target = to.join(path.file_name().expect("a name"));
        if path.is_dir() {
            copy(&path, &target);
        } else {
            fs::copy(&path, &target).expect("a file of ours");
        }
    }
}
