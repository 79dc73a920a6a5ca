//! Tests `raft lead-alone`: after two of three disks are lost, the last node continues alone and
//! new nodes join it.

use std::{
    fs,
    path::Path,
    process::{Command, Output, Stdio},
};

use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::tidelog,
    node::Options,
    status::wait_for_finding,
    topics::NewTopic,
};

use crate::{
    metadata_comparison::common_image,
    metadata_load::alter_config_repeatedly,
    partition_requests::{fetch, partition_of, produce, record},
    voter_changes::voters,
};

/// The message that a node logs when `lead-alone` has excluded it from the cluster.
const LEFT_OUT: &str = "an operator has recovered the cluster without this node";

fn options() -> Options {
    let options = Options::default().short_sessions().expect_torn_tails().expect_node_failures();
    let options = options.set("node.accept.loss", "true");
    let lines = ["rejected a broker", "has no cluster yet", "the cluster was recovered without"];
    lines.iter().fold(options, |options, lines| options.expect_log(lines))
}

#[test]
fn the_last_of_three_nodes_continues_alone_and_new_ones_join_it() {
    let mut cluster = Cluster::start(3, options());
    for topic in ["one", "two"] {
        NewTopic::new(topic, 6, 1).create(&cluster[1]);
    }
    let leader = cluster.leader();
    let (survivor, found_later, lost) = (leader % 3 + 1, leader, (leader + 1) % 3 + 1);
    let partition = partition_of(&cluster, survivor, "one");
    let kept = produce(&mut cluster[survivor].wire(), "one", partition, record("kept"));
    assert_eq!(kept.expect("a response"), (0, 0));
    let before = common_image(&cluster);
    let dir = cluster[survivor].dir().to_owned();
    let rejected = lead_alone(&dir, &["--yes"]);
    let text = String::from_utf8_lossy(&rejected.stderr).into_owned();
    assert!(!rejected.status.success() && text.contains("in use by another process"), "{text}");

    cluster[found_later].kill();
    cluster[lost].kill();
    let flags = format!("-b {}", cluster[survivor].bootstrap());
    let majority_lost = wait_for_finding(&flags, "majority_lost");
    cluster[survivor].kill();
    let aside = cluster.scratch_path("found-later");
    fs::rename(cluster[found_later].dir(), &aside).expect("the same file system");
    cluster[lost].wipe();
    // Without confirmation, the command changes nothing.
    let unconfirmed = lead_alone(&dir, &[]);
    let text = String::from_utf8_lossy(&unconfirmed.stdout).into_owned();
    assert!(!unconfirmed.status.success() && text.contains("| partitions that node"), "{text}");
    let flags = format!("--data-dir {} --yes", dir.display());
    majority_lost.run_quoted("tidelog raft lead-alone", &flags);

    cluster[survivor].restart();
    let mut wire = cluster[survivor].wire();
    assert_eq!(voters(&mut wire).1.keys().copied().collect::<Vec<_>>(), [survivor]);
    assert_eq!(fetch(&mut wire, "one", partition).expect("a response"), (0, 1));
    alter_config_repeatedly(&mut wire, "two", 10);
    NewTopic::new("three", 3, 1).create(&cluster[survivor]);

    cluster.restart();
    let after = common_image(&cluster);
    assert_eq!(after.topics.keys().collect::<Vec<_>>(), ["one", "three", "two"]);
    assert_eq!(after.topics["one"].id, before.topics["one"].id);

    // One of the lost disks is found, and its node is started on it.
    assert!(cluster[found_later].terminate().success());
    let new = cluster.scratch_path("new");
    fs::rename(cluster[found_later].dir(), &new).expect("the same file system");
    fs::rename(&aside, cluster[found_later].dir()).expect("the same file system");
    cluster[found_later].spawn();
    let ended = cluster[found_later].wait_for_exit(CLUSTER_TIMEOUT);
    let log = cluster[found_later].log();
    let mentions = log.iter().filter(|line| line.contains(LEFT_OUT)).count();
    assert!(!ended.success() && mentions == 1, "{ended}: {}", cluster[found_later].log_text());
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
