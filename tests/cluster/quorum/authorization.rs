//! Compares the authorization of every API with Apache Kafka's.
//!
//! Each scenario is sent in all its versions by several users: one without rights, one with exactly
//! the scenario's rights, one for each right that lacks only that right, and one for each right
//! that has every other. `kafka_responses.txt` has summaries of Kafka's responses. To record them:
//!
//! ```text
//! TIDELOG_REGENERATE=1 scripts/test --full tests/quorum authorization::the_recorded
//! ```

mod beyond_kafka;
mod fixture;
mod requests;
mod response_summary;
mod rights;
mod scenario;
mod scenario_table;

use std::{collections::BTreeSet, env, fs, path::PathBuf};

use tidelog_tests::{apache_kafka::ApacheKafka, external_programs::root, ports};

use self::{
    fixture::{Fixture, NodePorts, sasl_listener, settings, start_cluster},
    rights::User,
    scenario::Scenario,
    scenario_table::scenarios,
};

/// An API without a check is a security hole, as CVE-2025-30215 was in NATS. So is one that looks
/// for a topic before it authorizes (apache/kafka#19632).
#[test]
fn every_api_is_authorized_as_by_kafka_directly_and_forwarded() {
    let (scenarios, users) = scenarios_and_users();
    let (cluster, nodes) = start_cluster(3, &users);
    let served = cluster[1].wire().api_versions().unwrap();
    let covered: BTreeSet<i16> = scenarios.iter().map(|scenario| scenario.api_key).collect();
    let missing: Vec<_> = served.iter().filter(|(key, ..)| !covered.contains(key)).collect();
    assert!(missing.is_empty(), "these APIs have no scenario: {missing:?}");

    let mut fixture = Fixture::create(nodes, &users);
    let recorded = fs::read_to_string(recorded_path()).unwrap();
    let controller_and_follower = [cluster.leader(), cluster.follower()];
    let mut differences = Vec::new();
    for scenario in &scenarios {
        let expected = scenario.with_known_difference(section(&recorded, &scenario.title));
        for node in fixture.nodes_for(scenario.target, controller_and_follower) {
            let actual = scenario.run(&mut fixture, node);
            if actual != expected {
                let title = &scenario.title;
                differences.push(format!("{title}\nKafka:\n{expected}node {node}:\n{actual}"));
            }
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[test]
#[ignore = "needs Apache Kafka"]
fn the_recorded_responses_are_those_of_kafka() {
    let (scenarios, users) = scenarios_and_users();
    let sasl = ports::free();
    let kafka = ApacheKafka::start(&sasl_listener(sasl), &settings(&users));
    let mut fixture = Fixture::create(vec![NodePorts { admin: kafka.port(), sasl }], &users);
    let mut run = |it: &Scenario| format!("{}\n{}", it.title, it.run(&mut fixture, 1));
    let responses: String = scenarios.iter().map(&mut run).collect();
    if env::var_os("TIDELOG_REGENERATE").is_some() {
        fs::write(recorded_path(), &responses).unwrap();
    }
    let recorded = fs::read_to_string(recorded_path()).unwrap();
    for Scenario { title, .. } in &scenarios {
        assert_eq!(section(&responses, title), section(&recorded, title), "{title}");
    }
    assert_eq!(responses, recorded);
}

fn scenarios_and_users() -> (Vec<Scenario>, BTreeSet<User>) {
    let scenarios = scenarios();
    let users = scenarios.iter().flat_map(Scenario::users).collect();
    (scenarios, users)
}

fn recorded_path() -> PathBuf {
    root().join("tests/cluster/quorum/authorization/kafka_responses.txt")
}

/// Returns the indented lines below a title.
fn section(text: &str, title: &str) -> String {
    let below = text.lines().skip_while(|line| *line != title).skip(1);
    below.take_while(|line| line.starts_with(' ')).map(|line| format!("{line}\n")).collect()
}
