//! Tests `tidelog backup` and `tidelog topic restore` on single nodes.

use std::fs;

use serde_json::{Value, json};
use tidelog_tests::{
    external_programs::{files_below, wait_until},
    node::{NODE_TIMEOUT, Node, Options},
    status::run_line,
    tiered_log::{STORE_FAILED, prefixes},
};

/// Runs each line with the node as its broker, and checks its exit code and a part of its output.
fn check(node: &Node, steps: &[(&str, i32, &str)]) {
    for (line, expected_exit, text) in steps {
        let bootstrap = node.bootstrap();
        let (exit, output) =
            run_line(&format!("export TIDELOG_BOOTSTRAP_SERVERS={bootstrap}; {line}"));
        assert!(exit == *expected_exit && output.contains(text), "{line}: {exit}: {output}");
    }
}

#[test]
fn a_hold_is_listed_and_released_only_after_a_confirmation() {
    let node = Node::start(Options::default());
    let run = |line: &str| run_line(&format!("tidelog {line} -b {}", node.bootstrap()));
    let own = || {
        let (_, output) = run("backup list -o json");
        serde_json::from_str::<Value>(&output).expect(&output)[0].clone()
    };
    check(&node, &[("tidelog backup check", 0, "the remote store works")]);
    assert_eq!(fs::read_dir(node.dir().join("remote")).unwrap().count(), 0);
    assert_eq!(own(), Value::Null);
    assert_eq!(run("topic create t --config remote.storage.enable=true").0, 0);
    wait_until("the cluster has a prefix", NODE_TIMEOUT, || own()["prefix"].is_string());
    let holds = node.dir().join("remote").join(own()["prefix"].as_str().unwrap()).join("holds");
    fs::create_dir_all(&holds).unwrap();
    fs::write(holds.join("copy"), "").unwrap();

    for (line, expected_exit, text, left) in [
        ("backup list", 0, " own ", json!(["copy"])),
        ("backup release other --yes", 3, "other has no hold", json!(["copy"])),
        ("backup release copy --dry-run", 0, "loses the records", json!(["copy"])),
        ("backup release copy", 2, "--yes", json!(["copy"])),
        ("backup release copy --yes", 0, "released the hold of copy", json!([])),
    ] {
        let (exit, output) = run(line);
        assert!(exit == expected_exit && output.contains(text), "{line}: {exit}: {output}");
        assert_eq!(own()["holds"], left, "{line}");
    }
}

#[test]
fn a_deleted_topic_is_restored_beside_a_new_one_of_its_name() {
    let node = Node::start(Options::default());
    check(
        &node,
        &[
            ("tidelog backup create", 1, "backup.enable"),
            ("tidelog config set backup.enable=true --yes", 0, ""),
            ("tidelog topic create t && seq 5 | tidelog produce t", 0, ""),
            ("tidelog topic trim t --before 2 --yes", 0, ""),
            ("tidelog backup create", 0, "1 topic, 1 partition"),
            ("tidelog status", 0, "backups  the last complete restore point is"),
            ("echo 6 | tidelog produce t", 0, ""),
            ("tidelog topic delete t --yes", 0, "`tidelog topic restore t` brings it back until"),
            ("echo new | tidelog produce t --create", 0, ""),
            ("tidelog topic restore t --yes", 1, "--as"),
            ("tidelog topic restore other --yes", 3, "has no topic other"),
            ("tidelog topic restore t --as old", 2, "--yes"),
            ("tidelog topic restore t --as old --yes", 0, "restored topic old"),
            ("echo [$(tidelog consume old)] [$(tidelog consume t)]", 0, "[3 4 5 6] [new]"),
            ("tidelog consume old -o json | head -1", 0, r#""offset":2,"#),
            ("tidelog topic describe old", 0, "restored records are exempt from retention.ms"),
            ("tidelog status", 0, "deletes no promoted or restored records of old"),
            ("tidelog topic alter old --unset retention.ms --yes", 0, "no longer exempt"),
            ("tidelog topic describe old | grep -c exempt", 1, "0"),
        ],
    );
}

#[test]
fn a_cluster_is_restored_only_into_an_empty_one_and_damage_is_named() {
    let store = tempfile::tempdir().unwrap();
    let options = Options::default().store_directory(store.path()).expect_log(STORE_FAILED);
    let mut source = Node::start(options.clone().set("backup.enable", "true"));
    check(
        &source,
        &[
            ("seq 3 | tidelog produce t --create && tidelog topic create empty", 0, ""),
            ("tidelog backup create", 0, "took the restore point of"),
            ("tidelog backup verify", 0, "is complete and intact"),
        ],
    );
    source.kill();
    let folder = prefixes(store.path()).remove(0);
    let from = format!("--from {}", folder.file_name().unwrap().display());
    let restore = format!("tidelog backup restore {from}");

    let target = Node::start(options);
    check(
        &target,
        &[
            ("tidelog backup list --points", 0, " complete"),
            ("tidelog backup restore --from ../other --yes", 3, "not a cluster's prefix"),
            (&format!("{restore} --at 2001-01-01 --yes"), 3, "no complete restore point at or"),
            (&format!("tidelog topic create own && {restore} --yes"), 1, "cannot restore"),
            (&format!("tidelog topic delete own --yes && {restore} --dry-run"), 0, "2 topics"),
            (&format!("{restore} --yes"), 0, "restored the cluster"),
            (&format!("{restore}/ --yes"), 1, "has finished"),
            ("echo 4 | tidelog produce t && echo [$(tidelog consume t)]", 0, "[1 2 3 4]"),
        ],
    );

    for pack in files_below(&folder.join("packs")) {
        let flipped: Vec<u8> = fs::read(&pack).unwrap().iter().map(|byte| !byte).collect();
        fs::write(pack, flipped).unwrap();
    }
    let intact = format!("tidelog topic restore t --as intact {from} --skip-damaged");
    check(
        &target,
        &[
            (&format!("tidelog backup verify {from}"), 1, "is damaged in 1 partition"),
            (&format!("{intact} --dry-run"), 0, "t-0: offsets 0 to 2"),
            (&format!("{intact} --yes"), 0, "restored topic intact without the damaged records"),
            (&format!("tidelog topic restore empty --as later {from} --yes"), 0, "restored topic"),
            ("tidelog status", 0, "restore has skipped damaged records"),
        ],
    );
}

#[test]
fn a_deletion_warns_of_a_failing_backup_and_cancels_a_restore_that_cannot_begin() {
    let store = tempfile::tempdir().unwrap();
    let options = Options::default().store_directory(store.path()).expect_log(STORE_FAILED);
    let options = options.expect_log("cannot delete the hold").set("backup.enable", "true");
    let node = Node::start(options);
    check(&node, &[("seq 3 | tidelog produce t --create && tidelog backup create", 0, "")]);
    // Files take the places of the folders, so that nothing can be written there.
    let folder = prefixes(store.path()).remove(0);
    fs::write(folder.join("holds"), "").unwrap();
    let stalled = "tidelog topic restore t --as u --yes 2>&1 & until tidelog backup cancel \
                   --dry-run >/dev/null 2>&1 || ! kill -0 $!; do sleep 0.05; done";
    let preview = "tidelog topic delete u --dry-run";
    check(
        &node,
        &[
            ("tidelog backup cancel --yes", 3, "no restore is in progress"),
            (&format!("{stalled}; tidelog backup cancel --yes; wait $!"), 1, "it was cancelled"),
            (&format!("{stalled}; {preview} && tidelog backup cancel -y && ! wait $!"), 0, "would"),
            (&format!("{stalled}; tidelog topic delete u --yes; wait $!"), 1, "it was cancelled"),
        ],
    );
    fs::remove_dir_all(folder.join("packs")).unwrap();
    fs::write(folder.join("packs"), "").unwrap();
    let delete = "echo 4 | tidelog produce t && tidelog topic delete t";
    check(&node, &[(delete, 2, "warning: the backup may lack records of t: ")]);
}
