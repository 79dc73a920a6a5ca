//! Tests that Kafka's own tools describe and reassign replicated topics as they do on Apache Kafka.

use std::fs;

use tidelog_tests::{
    cluster::Cluster,
    external_programs::kafka_tools,
    machine::expect_jvms,
    topics::{NewTopic, wait_until_all, wait_until_in_sync},
};

use crate::options;

/// The replicas of each topic's single partition. `min.insync.replicas` is 2, except 1 for `alone`.
const TOPICS: [(&str, &[usize]); 4] =
    [("alone", &[3]), ("pair", &[3, 1]), ("safe", &[1, 2]), ("trio", &[3, 1, 2])];

#[test]
#[ignore = "slow"]
fn kafkas_tools_name_the_partitions_that_a_dead_node_leaves_behind() {
    expect_jvms(1);
    let mut cluster = Cluster::start(3, options());
    create_topics(&cluster);
    let lists = ["under-replicated", "under-min-isr", "at-min-isr", "unavailable"];
    let list = |which: &str| format!("kafka-topics --describe --{which}-partitions");
    let named = |cluster: &Cluster| {
        let output_text = tools(cluster, &lists.map(list));
        output_text.iter().map(|(_, output_text)| topics_of(output_text)).collect::<Vec<_>>()
    };
    let none = Vec::<String>::new;
    let healthy = [none(), none(), words("alone pair safe"), none()];
    assert_eq!(named(&cluster), healthy);

    cluster[3].kill();
    for (topic, _) in TOPICS {
        wait_until_all(&cluster, topic, "without node 3", |it| !it.isr.contains(&3));
    }
    let left = ["alone pair trio", "alone pair", "safe trio", "alone"].map(words);
    assert_eq!(named(&cluster), left);
    // This tool's default timeout of 30 s includes the time in which the JVM loads its classes.
    let config = cluster.scratch_path("admin.properties");
    fs::write(&config, "default.api.timeout.ms=600000\nrequest.timeout.ms=600000\n")
        .expect("a writable scratch directory");
    let election = format!("kafka-leader-election --command-config {}", config.display());
    let elect = |kind: &str, topic: &str| {
        format!("{election} --election-type {kind} --topic {topic} --partition 0")
    };
    let [preferred, unclean] = [elect("preferred", "trio"), elect("unclean", "alone")];
    let commands = [preferred.as_str(), &unclean, &elect("preferred", "safe")].map(str::to_owned);
    let expected = [
        (1, "PreferredLeaderNotAvailableException"),
        (1, "EligibleLeadersNotAvailableException"),
        (0, "Valid replica already elected for partitions safe-0"),
    ];
    assert_outputs(&tools(&cluster, &commands), &expected);

    cluster.restart();
    for (topic, replicas) in TOPICS {
        wait_until_in_sync(&cluster, topic, replicas.len());
    }
    let for_all = format!("{election} --election-type preferred --all-topic-partitions");
    let expected = [
        (0, "Successfully completed leader election (PREFERRED) for partitions trio-0"),
        (0, "Successfully completed leader election (PREFERRED) for partitions pair-0"),
    ];
    assert_outputs(&tools(&cluster, &[preferred, for_all]), &expected);
    assert_eq!(named(&cluster), healthy);
}

#[test]
fn kafkas_tools_execute_throttle_and_cancel_a_reassignment() {
    expect_jvms(1);
    let cluster = Cluster::start(3, options());
    NewTopic::on("moved", &[&[1, 2]]).create(&cluster[1]);
    let [plan, topics] = ["plan.json", "topics.json"].map(|name| cluster.scratch_path(name));
    let moves = r#"{"version":1,"partitions":[{"topic":"moved","partition":0,"replicas":[3,2]}]}"#;
    fs::write(&plan, moves).expect("a place of the test's own");
    fs::write(&topics, r#"{"version":1,"topics":[{"topic":"moved"}]}"#).expect("as above");
    let reassign = |what: &str| {
        let file = plan.display();
        format!("kafka-reassign-partitions --reassignment-json-file {file} {what}")
    };
    let generate = format!(
        "kafka-reassign-partitions --generate --broker-list 2,3 --topics-to-move-json-file {}",
        topics.display()
    );
    let list = "kafka-reassign-partitions --list".to_owned();
    let describe = "kafka-topics --describe --topic moved".to_owned();
    let limits = "kafka-configs --describe --entity-type brokers --entity-name 3".to_owned();
    // The throttle lets the first megabyte through at once, and the next one 10 s later.
    let write = "kafka-producer-perf-test --topic moved --num-records 4000 --record-size 1000 \
                 --throughput -1 --command-property acks=all";
    let steps = [
        (write.to_owned(), 0, "4000 records sent"),
        (generate, 0, "Proposed partition reassignment configuration"),
        (reassign("--execute --throttle 100000"), 0, "Successfully started"),
        (list.clone(), 0, "moved-0: replicas: 3,2,1. adding: 3. removing: 1."),
        (describe.clone(), 0, "Adding Replicas: 3\tRemoving Replicas: 1"),
        (limits.clone(), 0, "follower.replication.throttled.rate=100000 "),
        (reassign("--execute"), 1, "there is an existing partition assignment"),
        (reassign("--verify"), 0, "Reassignment of partition moved-0 is still in progress."),
        (reassign("--cancel"), 0, "Successfully cancelled partition reassignment for: moved-0"),
        (list, 0, "No partition reassignments found."),
        (describe, 0, "Leader: 1\tReplicas: 2,1\t"),
        (reassign("--execute"), 0, "Successfully started partition reassignment for moved-0"),
    ];
    let commands = steps.each_ref().map(|(command, ..)| command.clone());
    assert_outputs(&tools(&cluster, &commands), &steps.map(|(_, status, text)| (status, text)));

    wait_until_all(&cluster, "moved", "on nodes 3 and 2", |partition| {
        partition.replicas == [3, 2] && partition.isr.len() == 2
    });
    let output_text = tools(&cluster, &[reassign("--verify"), limits]);
    let expected = [(0, "Reassignment of partition moved-0 is completed."), (0, "broker 3 are:")];
    assert_outputs(&output_text, &expected);
    assert!(!output_text[1].1.contains("throttled"), "{}", output_text[1].1);
}

#[test]
fn kafkas_tools_change_how_many_replicas_must_be_in_sync() {
    expect_jvms(1);
    let cluster = Cluster::start(3, options());
    create_topics(&cluster);
    let alter = |entity: &str, change: &str| {
        format!("kafka-configs --alter --entity-type {entity} {change}")
    };
    let under = || "kafka-topics --describe --under-min-isr-partitions".to_owned();
    let output_text = tools(
        &cluster,
        &[
            alter("topics --entity-name pair", "--add-config min.insync.replicas=3"),
            under(),
            alter("topics --entity-name pair", "--delete-config min.insync.replicas"),
            under(),
            alter("brokers --entity-default", "--add-config min.insync.replicas=3"),
            under(),
            alter("brokers --entity-name 2", "--add-config min.insync.replicas=1"),
        ],
    );
    let statuses: Vec<i32> = output_text.iter().map(|(status, _)| *status).collect();
    assert_eq!(statuses, [0, 0, 0, 0, 0, 0, 1], "{output_text:?}");
    let lists = [1, 3, 5].map(|index: usize| topics_of(&output_text[index].1));
    assert_eq!(lists, ["pair", "", "pair safe"].map(words));
}

fn create_topics(cluster: &Cluster) {
    for (topic, replicas) in TOPICS {
        let new = NewTopic::on(topic, &[replicas]);
        let new = if topic == "alone" { new.set("min.insync.replicas", "1") } else { new };
        new.create(&cluster[1]);
        wait_until_in_sync(cluster, topic, replicas.len());
    }
}

/// Runs Kafka's tools against a cluster. The arguments of each command are separated by spaces.
fn tools(cluster: &Cluster, commands: &[String]) -> Vec<(i32, String)> {
    let bootstrap = format!("\t--bootstrap-server\t{}", cluster.bootstrap());
    let commands: Vec<_> = commands.iter().map(|it| it.replace(' ', "\t") + &bootstrap).collect();
    kafka_tools(&commands)
}

fn assert_outputs(outputs: &[(i32, String)], expected: &[(i32, &str)]) {
    assert_eq!(outputs.len(), expected.len());
    for ((status, output), (expected, text)) in outputs.iter().zip(expected) {
        assert_eq!(status, expected, "{output}");
        assert!(output.contains(text), "expected {text:?}, saw {output}");
    }
}

/// Returns the topics whose partitions appear in the output of `kafka-topics --describe`.
fn topics_of(output_text: &str) -> Vec<String> {
    let topics =
        output_text.lines().filter_map(|line| line.strip_prefix("\tTopic: ")?.split_once('\t'));
    let mut topics: Vec<String> = topics.map(|(topic, _)| topic.to_owned()).collect();
    topics.sort_unstable();
    topics
}

fn words(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}
