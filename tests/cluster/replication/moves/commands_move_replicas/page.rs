//! Runs the `tidelog` commands of the pages on clusters, upgrades and failures against a cluster.

use std::fs;

use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::{root, wait_until},
    topics::{NewTopic, wait_until_in_sync},
};

use super::{Cli, RECORDS, orders, replicas_by_node};
use crate::options;

/// Commands that start a node or need a stopped one. The tests of the quorum cover them.
const OFFLINE: [&str; 2] = ["serve ", "raft lead-alone "];

#[test]
fn the_commands_of_the_cluster_page_work_as_written() {
    let mut cluster = Cluster::start(3, options());
    let mut page = Page::read(Cli(cluster[1].bootstrap()));
    page.run("Form a cluster");

    NewTopic::on("orders", &[&[1][..]; 4]).create(&cluster[1]);
    wait_until_in_sync(&cluster, "orders", 1);
    page.cli.fill("orders", 4, 1);
    page.run("Give topics three replicas");
    assert_eq!(replicas_by_node(&orders(&cluster)), [4, 4, 4, 0]);
    assert!(orders(&cluster).iter().any(|it| it.leader != Some(1)), "others lead too");

    cluster.join(options());
    wait_until("node 1 knows node 4", CLUSTER_TIMEOUT, || {
        page.cli.ok("cluster rebalance --dry-run").contains("\n3 moves, ")
    });
    page.run("Add a node");
    assert_eq!(replicas_by_node(&orders(&cluster)), [3, 3, 3, 3]);
    page.run("Restart all nodes");

    page.run("Remove a node");
    assert!(cluster[3].wait_for_exit(CLUSTER_TIMEOUT).success());
    assert_eq!(replicas_by_node(&orders(&cluster)), [4, 4, 0, 4]);

    NewTopic::on("large", &[&[4]]).create(&cluster[1]);
    wait_until_in_sync(&cluster, "large", 1);
    page.cli.fill("large", 1, RECORDS);
    page.cli.ok("topic alter large --replicas 2 --throttle 1KB --no-wait --yes");
    page.run("Watch, throttle or cancel moves");
    wait_until_in_sync(&cluster, "large", 2);

    while let Some((heading, _)) = page.commands.first().cloned() {
        page.run(&heading);
    }
}

struct Page {
    cli: Cli,
    /// The commands that have not run yet, each with its heading and without the program's name.
    commands: Vec<(String, String)>,
}

impl Page {
    fn read(cli: Cli) -> Page {
        let folder = root().join("docs/operations");
        let read = |name: &str| fs::read_to_string(folder.join(name)).expect("the page");
        let text = ["cluster.md", "upgrade.md", "failures.md"].map(read).concat();
        let (mut heading, mut block, mut commands) = ("", None, Vec::new());
        for line in text.lines().map(str::trim) {
            match (block, line.strip_prefix("```")) {
                (None, Some(language)) => block = Some(language),
                (Some(_), Some(_)) => block = None,
                (None, None) if line.starts_with('#') => heading = line.trim_matches(['#', ' ']),
                (Some("sh"), None) => {
                    let command =
                        line.split(" #").next().and_then(|it| it.strip_prefix("tidelog "));
                    let command = command.filter(|it| !OFFLINE.iter().any(|of| it.starts_with(of)));
                    commands.extend(command.map(|it| (heading.to_owned(), it.to_owned())));
                }
                _ => {}
            }
        }
        Page { cli, commands }
    }

    /// Runs the commands below a heading, and confirms their questions.
    fn run(&mut self, heading: &str) {
        let commands: Vec<_> = self.commands.extract_if(.., |(of, _)| of == heading).collect();
        assert!(!commands.is_empty(), "the page has no commands below {heading:?}");
        for (_, command) in commands {
            let command = command.replace("localhost:9092", &self.cli.0);
            let takes_yes = self.cli.ok(&format!("{command} --help")).contains("-y, --yes");
            let yes = if takes_yes && !command.contains("--yes") { "--yes" } else { "" };
            self.cli.ok(&format!("{command} {yes}"));
        }
    }
}
