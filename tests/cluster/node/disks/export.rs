//! Tests `tidelog wal export` and `wal dump` on the directory of a killed node.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    time::SystemTime,
};

use tidelog_tests::{
    external_programs::{files_below, page_blocks},
    node::{Node, Options},
    status::{run_line, succeed},
    topics::NewTopic,
};

use crate::disks::disk_corruption::copy;

/// Records with every kind of field. Partition 0 gets three, and partition 1 two.
const RECORDS: &str = r#"{"partition":0,"key":null,"value":""}
{"partition":0,"key":"","value":null}
{"partition":1,"key_base64":"/wA=","value_base64":"gAo=","timestamp":4000000000}
{"partition":0,"value":"{\"a\": 1}\n","headers":["h","","h",null]}
{"partition":1,"value":"\u0000é","headers":[{"name":"b","value_base64":"/w=="}]}
"#;

#[test]
fn the_manuals_commands_supply_exactly_what_another_cluster_lacks() {
    let work = tempfile::tempdir().expect("a temporary directory");
    let within = |line: &str| format!("set -e -o pipefail; cd {}; {line}", work.path().display());
    fs::write(work.path().join("records"), RECORDS).expect("a file of ours");
    let mut node = Node::start(options().two_directories());
    let other = Node::start(options());
    let produce = |node: &Node, topic: &str| {
        let flags = format!("--input json --keep-partitions -z lz4 -b {}", node.bootstrap());
        succeed(&within(&format!("tidelog produce {topic} records {flags}")));
    };
    create(&node, "payments");
    produce(&node, "payments");
    assert_eq!(node.wire().delete_topic("payments").expect("a response"), 0);
    for topic in ["orders", "payments"] {
        create(&node, topic);
        create(&other, topic);
    }
    produce(&node, "orders");
    let [from, to] = [&node, &other].map(Node::bootstrap);
    succeed(&format!(
        "tidelog consume orders -o json -b {from} | tidelog produce orders --input json \
         --keep-partitions -b {to}"
    ));
    assert!(node.terminate().success());
    node.restart();
    for topic in ["orders", "payments", "orders"] {
        produce(&node, topic); // These stay in the WAL.
    }
    let expected = records(&node);
    assert_eq!(expected.lines().count(), 20);
    let dir = node.dir().to_owned();
    let (code, refusal) = run_line(&format!("tidelog wal export --data-dir {}", dir.display()));
    assert!(code == 1 && refusal.contains("a node is using this directory"), "{refusal}");
    let folder = dir.join(node.topic_folder("orders"));
    node.kill();
    let wal_dir = node.wal_dir().expect("two directories");
    let before = [snapshot(&dir), snapshot(&wal_dir)];

    let dump = format!("tidelog wal dump {}/0/*.log | wc -l", folder.display());
    assert_eq!(succeed(&within(&dump)), "9\n");
    copy(&dir, &work.path().join("moved"));
    copy(&wal_dir, &work.path().join("moved-wal"));
    let (code, refusal) = run_line(&within("tidelog wal export --data-dir moved"));
    assert!(code == 1 && refusal.contains("name it with --wal-dir"), "{refusal}");
    let moved = "tidelog wal export --data-dir moved --wal-dir moved-wal 2>/dev/null | sort";
    assert_eq!(succeed(&within(moved)), expected);

    let block = |word: &str| within(&manual_block(word, &node, &other));
    assert!(succeed(&block("> ends.json")).contains("exported 15 records of 2 topics"));
    // The first attempt is interrupted after two records.
    succeed(&within(&format!(
        "head -2 rest/orders.jsonl | tidelog produce orders --input json --keep-partitions -b {to}"
    )));
    let (code, refusal) = run_line(&block("--written"));
    assert!(code == 1 && refusal.contains("rest: not empty"), "{refusal}");
    fs::remove_dir_all(work.path().join("rest")).expect("a directory of ours");
    assert!(succeed(&block("--written")).contains("exported 13 records of 2 topics"));
    succeed(&block("rest/*.jsonl"));
    assert_eq!(records(&other), expected);
    assert!([snapshot(&dir), snapshot(&wal_dir)] == before, "the export has changed a file");
}

#[test]
fn the_manuals_commands_supply_new_topics_new_partitions_and_large_records() {
    let work = tempfile::tempdir().expect("a temporary directory");
    let within = |line: &str| format!("set -e -o pipefail; cd {}; {line}", work.path().display());
    let mut node = Node::start(options());
    let other = Node::start(options());
    for topic in ["orders", "payments", "unused"] {
        create(&node, topic);
    }
    NewTopic::on("orders", &[&[1]]).create(&other);
    // Either cluster accepts this record only compressed.
    fs::write(work.path().join("large"), "x".repeat(3_000_000)).expect("a file of ours");
    let [from, to] = [&node, &other].map(Node::bootstrap);
    succeed(&within(&format!(
        "tidelog produce orders large -p 1 -z zstd -b {from}; echo a | tidelog produce payments \
         -b {from}"
    )));
    let expected = records(&node);
    node.kill();

    let ends = succeed(&format!("tidelog topic describe orders -o json -b {to}"));
    let utf16 = Vec::from_iter(format!("\u{feff}{ends}").encode_utf16().flat_map(u16::to_le_bytes));
    fs::write(work.path().join("utf16.json"), utf16).expect("a file of ours");
    let export =
        format!("tidelog wal export --data-dir {} --from utf16.json", node.dir().display());
    let (code, output) = run_line(&within(&format!("{export} > /dev/null")));
    let lacks = "incomplete: not exported, because the file of --from lacks them: payments\n";
    assert!(code == 1 && output.contains(lacks), "{output}");
    succeed(&within(&format!("{export} orders > /dev/null")));

    let alter = output.split('`').find(|part| part.starts_with("tidelog topic alter"));
    succeed(&format!("{} --yes -b {to}", alter.expect("advice for the new partition")));
    create(&other, "payments");
    for word in ["> ends.json", "rest/*.jsonl"] {
        succeed(&within(&manual_block(word, &node, &other)));
    }
    assert!(records(&other) == expected, "the clusters have different records");
}

#[test]
fn damage_fails_the_export_and_hides_no_intact_record() {
    let mut node = Node::start(options().set("log.index.interval.bytes", "1"));
    NewTopic::on("orders", &[&[1]]).create(&node);
    for value in ["first", "second", "third"] {
        succeed(&format!("echo {value} | tidelog produce orders -b {}", node.bootstrap()));
    }
    let folder = node.dir().join(node.topic_folder("orders"));
    assert!(node.terminate().success());
    let segment = folder.join("0/00000000000000000000.log");
    let bytes = fs::read(&segment).expect("a segment");
    let position = bytes.windows(6).position(|bytes| bytes == b"second").expect("the record");
    let file = fs::File::options().write(true).open(segment).expect("a segment");
    file.write_all_at(b"?", position as u64).expect("a file of ours");

    let export = format!("tidelog wal export --data-dir {}", node.dir().display());
    let assert_fails_with = |problem: &str| {
        let (code, output) = run_line(&export);
        let has_rest = output.contains("\"first\"") && output.contains("\"third\"");
        assert!(code == 1 && has_rest && output.contains(problem), "{output}");
    };
    assert_fails_with("orders-0: cannot read offsets 1 to 1");
    assert!(succeed(&format!("{export} --from 2")).contains("exported 1 record of 1 topic"));
    fs::remove_dir_all(node.dir().join("raft")).expect("a directory of ours");
    assert_fails_with("topics are named by their ids");
}

/// Returns the manual's commands that contain `word`, for the export from `node` to `other`.
fn manual_block(word: &str, node: &Node, other: &Node) -> String {
    let blocks = page_blocks("docs/operations/way-back.md", "sh");
    let block = blocks.iter().find(|block| block.contains(word)).expect("the manual has it");
    let dirs = "--data-dir node1 --data-dir node2 --data-dir node3";
    let block = block.replace(dirs, &format!("--data-dir {}", node.dir().display()));
    format!("OLD={}; {block}", other.bootstrap())
}

/// Retention would delete the record with an old timestamp.
fn options() -> Options {
    Options::default().set("log.retention.ms", "-1")
}

fn create(node: &Node, topic: &str) {
    NewTopic::on(topic, &[&[1], &[1]]).create(node);
}

/// Returns the sorted JSON lines of both topics.
fn records(node: &Node) -> String {
    let consume = format!("tidelog consume $topic -o json -b {} 2>/dev/null", node.bootstrap());
    succeed(&format!("for topic in orders payments; do {consume}; done | sort"))
}

/// Returns each file's contents, and the modification times of the file and its directory.
fn snapshot(dir: &Path) -> BTreeMap<PathBuf, (Vec<u8>, [SystemTime; 2])> {
    let modified = |path: &Path| path.metadata().and_then(|it| it.modified()).expect("a time");
    let files = files_below(dir).into_iter().filter(|path| path.is_file()).map(|path| {
        let times = [modified(&path), modified(path.parent().expect("a directory"))];
        let contents = fs::read(&path).expect("a file of ours");
        (path, (contents, times))
    });
    files.collect()
}
