//! Seven libraries and Kafka's tools against a cluster with TLS, SASL, ACLs and quotas.
//!
//! All share one cluster and run at the same time. A full run makes the same checks against Apache
//! Kafka, which confirms the expected errors.

mod deployment;
mod keys;
mod program;
mod restore;

use std::{
    process::Command,
    thread,
    time::{Duration, Instant},
};

use deployment::{Listeners, password};
use keys::Keys;
use program::{CERTIFICATE, Program, Task};
use tidelog_testkit::sized;
use tidelog_tests::{
    cluster::CLUSTER_TIMEOUT,
    external_programs::{finish, java, python, run, tidelog, tool, wait_until},
    machine::expect_jvms,
};

use crate::{java::run_tools, kafkajs::kafkajs, quick_groups};

/// The quota of the client id `throttled`, for each user.
const QUOTA_BYTES_PER_SECOND: u64 = 10_000;
/// Brokers average over ten seconds, so 150,000 bytes exceed the quota by five seconds.
const QUOTA_RECORDS: u64 = 15;
/// The last record is not delayed by its own throttle time, and the window's start is not exact.
const THROTTLED_MIN: Duration = Duration::from_secs(2);

/// A client library. Its name is also that of its user.
struct Library {
    name: &'static str,
    command: fn() -> Command,
    /// What the library reports for a wrong password, a forbidden topic and a forbidden group.
    errors: [&'static str; 3],
    reports_throttling: bool,
    /// Whether its program can observe a re-authentication. These libraries try every mechanism in
    /// an ordinary run too.
    reports_reauthentication: bool,
}

const LIBRARIES: [Library; 7] = [
    Library {
        name: "java",
        command: || java("java", "clients.Secure"),
        errors: [
            "SaslAuthenticationException",
            "TopicAuthorizationException",
            "GroupAuthorizationException",
        ],
        reports_throttling: true,
        reports_reauthentication: true,
    },
    Library {
        name: "librdkafka",
        command: || python_library("librdkafka"),
        errors: ["_AUTHENTICATION", "TOPIC_AUTHORIZATION_FAILED", "GROUP_AUTHORIZATION_FAILED"],
        reports_throttling: true,
        reports_reauthentication: false,
    },
    Library {
        name: "franz",
        command: || Command::new(tool("go/franz-secure")),
        errors: [
            "SASL_AUTHENTICATION_FAILED",
            "TOPIC_AUTHORIZATION_FAILED",
            "GROUP_AUTHORIZATION_FAILED",
        ],
        reports_throttling: true,
        reports_reauthentication: true,
    },
    Library {
        name: "sarama",
        command: || Command::new(tool("go/sarama-secure")),
        errors: [
            "SASL Authentication failed",
            "not authorized to access this topic",
            "not authorized to access this group",
        ],
        reports_throttling: false,
        reports_reauthentication: false,
    },
    Library {
        name: "kafkapython",
        command: || python_library("kafka-python"),
        errors: [
            "Unable to bootstrap",
            "TopicAuthorizationFailedError",
            "GroupAuthorizationFailedError",
        ],
        reports_throttling: false,
        reports_reauthentication: false,
    },
    Library {
        name: "aiokafka",
        command: || python_library("aiokafka"),
        errors: [
            "Unable to bootstrap",
            "TopicAuthorizationFailedError",
            "GroupAuthorizationFailedError",
        ],
        reports_throttling: false,
        reports_reauthentication: false,
    },
    Library {
        name: "kafkajs",
        command: || kafkajs("secure.js"),
        errors: [
            "KafkaJSSASLAuthenticationError",
            "Not authorized to access topics",
            "KafkaJSGroupCoordinatorNotFound",
        ],
        reports_throttling: false,
        reports_reauthentication: false,
    },
];

#[test]
fn seven_libraries_log_in_and_meet_a_wrong_password_a_missing_right_and_a_quota() {
    expect_jvms(2);
    let keys = Keys::generate(&users());
    let (_cluster, listeners) = deployment::start_tidelog(&keys, &users(), 3, quick_groups());
    check_all(&keys, &listeners);
}

#[test]
#[ignore = "needs Apache Kafka"]
fn the_libraries_behave_in_the_same_way_with_apache_kafka() {
    let keys = Keys::generate(&users());
    let (_kafka, listeners) = deployment::start_kafka(&keys, &users());
    check_all(&keys, &listeners);
}

fn users() -> [&'static str; 7] {
    LIBRARIES.map(|library| library.name)
}

fn python_library(name: &str) -> Command {
    let mut command = python("tests/clients/python/secure.py");
    command.arg(name);
    command
}

fn check_all(keys: &Keys, listeners: &Listeners) {
    let admin = deployment::admin_config(keys);
    administer(&admin, &listeners.ssl);
    create_topics(&admin, &listeners.ssl);
    thread::scope(|scope| {
        for library in &LIBRARIES {
            let thread = thread::Builder::new().name(library.name.to_owned());
            thread.spawn_scoped(scope, || library.check(keys, listeners)).expect("a thread");
        }
    });
}

/// Adds the users, their rights and a quota with Kafka's tools. The nodes take turns.
fn administer(admin: &str, servers: &str) {
    let quota = ["consumer_byte_rate", "producer_byte_rate"];
    let quota = quota.map(|key| format!("{key}={QUOTA_BYTES_PER_SECOND}"));
    let everybody = users().map(|user| format!("--allow-principal User:{user}")).join(" ");
    // One request can't change two credentials of a user.
    let add_user = |user: &str| {
        ["SCRAM-SHA-256", "SCRAM-SHA-512"].map(|mechanism| {
            let credential = format!("{mechanism}=[password={}]", password(user));
            (format!("kafka-configs --alter --user {user} --add-config {credential}"), "Completed")
        })
    };
    let add_quota = format!("--user-defaults --client throttled --add-config {}", quota.join(","));
    let grant = "--producer --consumer --resource-pattern-type prefixed --topic allowed- --group";
    let revoked = "--allow-principal User:java --operation All --topic hidden";
    // Each step: a command, and what its output must contain.
    let steps = ["former"].into_iter().chain(users()).flat_map(add_user).chain([
        (format!("kafka-configs --alter {add_quota}"), "Completed"),
        (format!("kafka-acls --add {everybody} {grant} allowed-"), "name=allowed-"),
        (format!("kafka-acls --add {everybody} --operation Read --topic read-only"), "READ"),
        (format!("kafka-acls --add {revoked}"), "name=hidden"),
        ("kafka-configs --alter --user former --delete-config SCRAM-SHA-256".into(), "Completed"),
        ("kafka-configs --describe --user java".into(), "SCRAM-SHA-512=iterations=4096"),
        ("kafka-configs --describe --user-defaults --client throttled".into(), &quota[1]),
        ("kafka-acls --list --topic read-only".into(), "principal=User:sarama"),
        (format!("kafka-acls --remove --force {revoked}"), ""),
    ]);
    let with_server = |((command, expected), server): ((String, _), _)| {
        let command = format!("{command} --bootstrap-server {server} --command-config {admin}");
        ((command.replace(' ', "\t"), 0), expected)
    };
    let (commands, expected): (Vec<_>, Vec<&str>) =
        steps.zip(servers.split(',').cycle()).map(with_server).unzip();
    for (output, expected) in run_tools(&commands).iter().zip(expected) {
        assert!(output.contains(expected), "expected {expected}, saw {output}");
    }
}

/// Creates the topics. A node that has the last one also has all earlier changes.
fn create_topics(admin: &str, servers: &str) {
    let topic = |verb: &str, servers: &str| {
        let mut command = Command::new(tidelog());
        command.args(["topic", verb, "-b", servers, "--command-config", admin]);
        command
    };
    let own = users().map(|user| ["records", "quota"].map(|kind| format!("allowed-{user}-{kind}")));
    let mut create = topic("create", servers);
    create.args(own.as_flattened()).args(["hidden", "read-only"]);
    run(create, "");
    for server in servers.split(',') {
        wait_until("the node has all topics", CLUSTER_TIMEOUT, || {
            String::from_utf8_lossy(&finish(topic("list", server), "").stdout).contains("read-only")
        });
    }
}

impl Library {
    fn check(&self, keys: &Keys, listeners: &Listeners) {
        let mut program = Program::start((self.command)(), keys);
        let own = format!("allowed-{}-records", self.name);
        let task = Task {
            action: "produce",
            bootstrap: &listeners.sasl_ssl,
            mechanism: "SCRAM-SHA-512",
            user: self.name,
            password: &password(self.name),
            topic: &own,
            group: &own,
            client_id: self.name,
            records: 3,
        };
        self.check_logins(&mut program, task, listeners);
        self.check_refusals(&mut program, task);
        self.check_quota(&mut program, task);
        if self.reports_reauthentication {
            let task = Task { action: "reauthenticate", bootstrap: &listeners.expiring, ..task };
            assert_eq!(program.run(task), "reauthenticated");
        }
    }

    /// Each consumer continues at the offset that the one before it has committed.
    fn check_logins(&self, program: &mut Program, task: Task<'_>, listeners: &Listeners) {
        let all = [CERTIFICATE, "SCRAM-SHA-512", "SCRAM-SHA-256", "PLAIN", "OAUTHBEARER"];
        let tried = if sized(self.reports_reauthentication, true) { &all } else { &all[..2] };
        for (round, mechanism) in (0..).zip(tried) {
            let bootstrap = if *mechanism == CERTIFICATE { &listeners.ssl } else { task.bootstrap };
            for action in ["produce", "consume"] {
                let task = Task { action, bootstrap, mechanism, ..task };
                assert_eq!(
                    program.run(task),
                    offsets(round * task.records, task.records),
                    "{task:?}"
                );
            }
        }
    }

    fn check_refusals(&self, program: &mut Program, task: Task<'_>) {
        let [login, topic, group] = self.errors;
        for (task, expected) in [
            (Task { password: "wrong", ..task }, login),
            (Task { password: "wrong", mechanism: "PLAIN", ..task }, login),
            (Task { topic: "hidden", ..task }, topic),
            (Task { topic: "read-only", ..task }, topic),
            (Task { action: "consume", group: "hidden", ..task }, group),
        ] {
            let result = program.run(task);
            assert!(
                result.starts_with("error: ") && result.contains(expected),
                "{task:?}: {result}"
            );
        }
    }

    /// A client beyond its quota is slowed down, and gets no error.
    fn check_quota(&self, program: &mut Program, task: Task<'_>) {
        let own = format!("allowed-{}-quota", self.name);
        let (topic, records) = (own.as_str(), QUOTA_RECORDS);
        let expected =
            offsets(0, records) + if self.reports_throttling { " throttled" } else { "" };
        for action in ["produce", "consume"] {
            let task =
                Task { action, topic, group: topic, client_id: "throttled", records, ..task };
            let start = Instant::now();
            assert_eq!(program.run(task), expected, "{task:?}");
            assert!(start.elapsed() >= THROTTLED_MIN, "{task:?} took only {:?}", start.elapsed());
        }
    }
}

fn offsets(first: u64, count: u64) -> String {
    format!("offsets {:?}", Vec::from_iter(first..first + count))
}
