//! Two of three disks are gone for good. An operator lets the third node go on alone, and new ones
//! join it.

use std::{
    fs,
    path::Path,
    process::{Command, Output, Stdio},
};

use tidelog_tests::{
    cluster::{Cluster, PATIENCE},
    node::Options,
    programs::tidelog,
    topics::NewTopic,
};

use crate::{
    changes::change,
    image::common_image,
    partitions::{fetch, partition_of, produce, record},
    short_sessions,
    voters::voters,
};

/// What a node says that the cluster has gone on without.
const LEFT_OUT: &str = "an operator has let the cluster go on without it";

fn options() -> Options {
    let options = short_sessions().expect_torn_tails().expect_absences();
    let options = options.set("node.accept.loss", "true");
    let said = ["a broker is refused", "has no cluster yet", "the cluster has gone on without"];
    said.iter().fold(options, |options, said| options.expect_log(said))
}

#[test]
fn the_last_of_three_nodes_goes_on_alone_and_new_ones_join_it() {
    let mut cluster = Cluster::start(3, options());
    for topic in ["one", "two"] {
        NewTopic::new(topic, 6, 1).create(&cluster[1]);
    }
    let leader = cluster.leader();
    let (left, found_later, lost) = (leader % 3 + 1, leader, (leader + 1) % 3 + 1);
    let partition = partition_of(&cluster, left, "one");
    let kept = produce(&mut cluster[left].wire(), "one", partition, record("kept"));
    assert_eq!(kept.expect("an answer"), (0, 0));
    let before = common_image(&cluster);
    let dir = cluster[left].dir().to_owned();
    let refused = lead_alone(&dir, &["--yes"]);
    let said = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(!refused.status.success() && said.contains("in use by another process"), "{said}");

    cluster.kill();
    let aside = cluster.beside("found-later");
    fs::rename(cluster[found_later].dir(), &aside).expect("the same file system");
    cluster[lost].wipe();
    // Without a word it changes nothing.
    let asks = lead_alone(&dir, &[]);
    let said = String::from_utf8_lossy(&asks.stdout).into_owned();
    assert!(!asks.status.success() && said.contains("| partitions that node"), "{said}");
    let done = lead_alone(&dir, &["--yes"]);
    assert!(done.status.success(), "{done:?}");

    cluster[left].restart();
    let mut wire = cluster[left].wire();
    assert_eq!(voters(&mut wire).1.keys().copied().collect::<Vec<_>>(), [left]);
    assert_eq!(fetch(&mut wire, "one", partition).expect("an answer"), (0, 1));
    change(&mut wire, "two", 10);
    NewTopic::new("three", 3, 1).create(&cluster[left]);

    cluster.restart();
    let after = common_image(&cluster);
    assert_eq!(after.topics.keys().collect::<Vec<_>>(), ["one", "three", "two"]);
    assert_eq!(after.topics["one"].id, before.topics["one"].id);

    // The old disk of one of them turns up, and the node is started on it.
    assert!(cluster[found_later].terminate().success());
    let new = cluster.beside("new");
    fs::rename(cluster[found_later].dir(), &new).expect("the same file system");
    fs::rename(&aside, cluster[found_later].dir()).expect("the same file system");
    cluster[found_later].spawn();
    let ended = cluster[found_later].wait_for_exit(PATIENCE);
    let log = cluster[found_later].log();
    let told = log.iter().filter(|line| line.contains(LEFT_OUT)).count();
    assert!(!ended.success() && told == 1, "{ended}: {}", cluster[found_later].log_text());
    cluster[found_later].wipe();
    fs::rename(&new, cluster[found_later].dir()).expect("the same file system");
    cluster.restart();
    assert_eq!(common_image(&cluster).topics.len(), 3);
}

fn lead_alone(dir: &Path, more: &[&str]) -> Output {
    let mut command = Command::new(tidelog());
    command.args(["raft", "lead-alone", "--data-dir"]).arg(dir).args(more).stdin(Stdio::null());
    command.output().expect("the command runs")
}
