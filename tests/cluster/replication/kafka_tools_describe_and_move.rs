//! Kafka's own tools say of replicated topics what they say of Apache Kafka's, and move them.

use std::fs;

use tidelog_tests::{
    cluster::Cluster,
    programs::kafka_tools,
    topics::{NewTopic, wait_until_all, wait_until_in_sync},
};

use crate::short_sessions;

/// Who has each topic's one partition. Two replicas have to be in sync, but of `alone` one.
const TOPICS: [(&str, &[usize]); 4] =
    [("alone", &[3]), ("pair", &[3, 1]), ("safe", &[1, 2]), ("trio", &[3, 1, 2])];

#[test]
fn kafkas_tools_name_the_partitions_that_a_dead_node_leaves_behind() {
    let mut cluster = Cluster::start(3, short_sessions());
    create_topics(&cluster);
    let lists = ["under-replicated", "under-min-isr", "at-min-isr", "unavailable"];
    let list = |which: &str| format!("kafka-topics --describe --{which}-partitions");
    let named = |cluster: &Cluster| {
        let said = tools(cluster, &lists.map(list));
        said.iter().map(|(_, said)| topics_of(said)).collect::<Vec<_>>()
    };
    let none = Vec::<String>::new;
    let whole = [none(), none(), words("alone pair safe"), none()];
    assert_eq!(named(&cluster), whole);

    cluster[3].kill();
    for (topic, _) in TOPICS {
        wait_until_all(&cluster, topic, "without node 3", |it| !it.isr.contains(&3));
    }
    let left = ["alone pair trio", "alone pair", "safe trio", "alone"].map(words);
    assert_eq!(named(&cluster), left);
    let elect = |kind: &str, topic: &str| {
        format!("kafka-leader-election --election-type {kind} --topic {topic} --partition 0")
    };
    let [preferred, unclean] = [elect("preferred", "trio"), elect("unclean", "alone")];
    let asks = [preferred.as_str(), &unclean, &elect("preferred", "safe")].map(str::to_owned);
    let answers = [
        (1, "PreferredLeaderNotAvailableException"),
        (1, "EligibleLeadersNotAvailableException"),
        (0, "Valid replica already elected for partitions safe-0"),
    ];
    assert_said(&tools(&cluster, &asks), &answers);

    cluster.restart();
    for (topic, replicas) in TOPICS {
        wait_until_in_sync(&cluster, topic, replicas.len());
    }
    let for_all = "kafka-leader-election --election-type preferred --all-topic-partitions";
    let answers = [
        (0, "Successfully completed leader election (PREFERRED) for partitions trio-0"),
        (0, "Successfully completed leader election (PREFERRED) for partitions pair-0"),
    ];
    assert_said(&tools(&cluster, &[preferred, for_all.to_owned()]), &answers);
    assert_eq!(named(&cluster), whole);
}

#[test]
fn kafkas_tools_move_a_partition_and_limit_it_and_change_their_minds() {
    let cluster = Cluster::start(3, short_sessions());
    NewTopic::on("moved", &[&[1, 2]]).create(&cluster[1]);
    let [plan, topics] = ["plan.json", "topics.json"].map(|name| cluster.beside(name));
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
    // A megabyte goes at once, and the next one 10 s later.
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
    let asks = steps.each_ref().map(|(ask, ..)| ask.clone());
    assert_said(&tools(&cluster, &asks), &steps.map(|(_, status, text)| (status, text)));

    wait_until_all(&cluster, "moved", "on nodes 3 and 2", |partition| {
        partition.replicas == [3, 2] && partition.isr.len() == 2
    });
    let said = tools(&cluster, &[reassign("--verify"), limits]);
    let answers = [(0, "Reassignment of partition moved-0 is completed."), (0, "broker 3 are:")];
    assert_said(&said, &answers);
    assert!(!said[1].1.contains("throttled"), "{}", said[1].1);
}

#[test]
fn kafkas_tools_change_how_many_replicas_must_be_in_sync() {
    let cluster = Cluster::start(3, short_sessions());
    create_topics(&cluster);
    let alter =
        |whose: &str, change: &str| format!("kafka-configs --alter --entity-type {whose} {change}");
    let under = || "kafka-topics --describe --under-min-isr-partitions".to_owned();
    let said = tools(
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
    let statuses: Vec<i32> = said.iter().map(|(status, _)| *status).collect();
    assert_eq!(statuses, [0, 0, 0, 0, 0, 0, 1], "{said:?}");
    let lists = [1, 3, 5].map(|index: usize| topics_of(&said[index].1));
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

/// Runs Kafka's tools on a cluster, with blanks between a command's words.
fn tools(cluster: &Cluster, commands: &[String]) -> Vec<(i32, String)> {
    let at = format!("\t--bootstrap-server\t{}", cluster.bootstrap());
    let commands: Vec<_> = commands.iter().map(|it| it.replace(' ', "\t") + &at).collect();
    kafka_tools(&commands)
}

fn assert_said(said: &[(i32, String)], expected: &[(i32, &str)]) {
    assert_eq!(said.len(), expected.len());
    for ((status, answer), (expected, text)) in said.iter().zip(expected) {
        assert_eq!(status, expected, "{answer}");
        assert!(answer.contains(text), "expected {text:?}, saw {answer}");
    }
}

/// The topics whose partitions `kafka-topics --describe` lists.
fn topics_of(said: &str) -> Vec<String> {
    let topics = said.lines().filter_map(|line| line.strip_prefix("\tTopic: ")?.split_once('\t'));
    let mut topics: Vec<String> = topics.map(|(topic, _)| topic.to_owned()).collect();
    topics.sort_unstable();
    topics
}

fn words(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}
