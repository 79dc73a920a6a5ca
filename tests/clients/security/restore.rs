//! Tests that Kafka Streams continues exactly once, and that users keep their rights, after a
//! secured cluster has lost all its disks and was restored from a bucket.

use std::{collections::BTreeMap, io::Write as _, process::Command, thread, time::Duration};

use serde_json::Value;
use tidelog_tests::{
    cluster::Cluster,
    external_programs::{PROGRAM_TIMEOUT, finish, java, on_path, run, wait_until},
    machine::expect_jvms,
    s3_server::S3Server,
    status::run_line,
    store_server::{CloudServer, StoreServer},
    tiered_log::STORE_FAILED,
};

use super::{
    deployment::{admin_config, password, start_tidelog},
    keys::{Keys, STORE_PASSWORD},
};
use crate::{quick_groups, running::Running};

const INPUT: &str = "input";
const OUTPUT: &str = "copy.input";
const KEYS: usize = 25;
/// The output that must be committed before the last point that the test asks for.
const RECORDS_MIN: usize = 500;
/// The users, with their rights. The application's id is `counter`.
const RIGHTS: [(&str, &str); 5] = [
    ("feeder", "--producer --topic input"),
    ("auditor", "--operation read --topic input --topic copy.input"),
    ("counter", "--operation read --topic input"),
    ("counter", "--operation write --topic copy.input"),
    (
        "counter",
        "--operation all --prefix --topic counter --group counter --transactional-id counter",
    ),
];

/// The number of records of each key.
type Counts = BTreeMap<String, usize>;

#[test]
#[ignore = "slow"]
fn streams_continues_exactly_once_after_a_restore_into_three_nodes_and_into_one() {
    expect_jvms(1);
    restore_and_continue(S3Server::start());
}

#[test]
#[ignore = "slow"]
fn streams_continues_exactly_once_after_a_restore_through_azurite() {
    expect_jvms(1);
    restore_and_continue(CloudServer::azurite());
}

fn restore_and_continue(store: impl StoreServer) {
    let keys = Keys::generate(&["java"]);
    let mut source = Site::start(&store, &keys, 3);
    source.tidelog(&format!("topic create {INPUT} {OUTPUT} --partitions 3"));
    for user in ["feeder", "auditor", "counter"] {
        let file = keys.write("password", &password(user));
        source.tidelog(&format!("user create {user} --password-stdin <{file}"));
    }
    for (user, rights) in RIGHTS {
        source.tidelog(&format!("acl add --user {user} {rights}"));
    }
    let security = source.security();
    let (acknowledged, prefix) = source.lose_all_disks_in_mid_run();

    for nodes in [3, 1] {
        let target = Site::start(&store, &keys, nodes);
        target.tidelog(&format!("backup restore --from {prefix} --at now --yes"));
        assert_eq!(target.security(), security);
        target.assert_rights();
        let (input, output) = (target.counts(INPUT), target.counts(OUTPUT));
        for (key, count) in &acknowledged {
            assert!((*count..=input[key]).contains(&output[key]), "{key}: {input:?}, {output:?}");
        }

        let mut streams = target.streams();
        let next: String = input.iter().map(|(key, it)| format!("{key} {}\n", it + 1)).collect();
        run(target.feeder(), &next);
        let expected: Counts = input.into_iter().map(|(key, count)| (key, count + 1)).collect();
        wait_until("the counts equal the input", PROGRAM_TIMEOUT, || {
            streams.assert_running();
            target.counts(OUTPUT) == expected
        });
        assert_eq!(target.counts(INPUT), expected);
    }
}

/// A secured cluster with backups.
struct Site<'a> {
    cluster: Cluster,
    keys: &'a Keys,
    admin_flags: String,
    /// The bootstrap servers for SCRAM over TLS.
    servers: String,
}

impl<'a> Site<'a> {
    fn start(store: &impl StoreServer, keys: &'a Keys, nodes: usize) -> Site<'a> {
        let options = store
            .configure(quick_groups())
            .set("backup.enable", "true")
            .set("backup.interval.ms", "1000")
            .set("transaction.state.log.num.partitions", "3")
            .set("log.cleaner.backoff.ms", "500")
            .expect_log("without effect here: listener.name.controller") // on a single node
            .expect_log(STORE_FAILED);
        let (cluster, listeners) = start_tidelog(keys, &[], nodes, options);
        let admin_flags = format!("-b {} --command-config {}", listeners.ssl, admin_config(keys));
        Site { cluster, keys, admin_flags, servers: listeners.sasl_ssl }
    }

    /// Returns the output that was committed before a complete point, and the cluster's prefix.
    fn lose_all_disks_in_mid_run(&mut self) -> (Counts, String) {
        let mut streams = self.streams();
        let mut feeder = Running::start(self.feeder());
        let mut input = feeder.take_input();
        // It ends when the producer is killed.
        let writer = thread::spawn(move || {
            let round = |n| String::from_iter((0..KEYS).map(|key| format!("{key} {n}\n")));
            (1..).try_for_each(|number| {
                thread::sleep(Duration::from_millis(100)); // limits the rate
                input.write_all(round(number).as_bytes())
            })
        });
        let mut acknowledged = Counts::new();
        wait_until("the application is busy", PROGRAM_TIMEOUT, || {
            streams.assert_running();
            feeder.assert_running();
            acknowledged = self.try_counts(OUTPUT).unwrap_or_default();
            acknowledged.len() == KEYS && acknowledged.values().sum::<usize>() >= RECORDS_MIN
        });
        let mut point = Value::Null;
        // A new SeaweedFS may take no data for its first seconds.
        wait_until("a point is complete", PROGRAM_TIMEOUT, || {
            let (_, output) =
                run_line(&format!("tidelog backup create -o json {}", self.admin_flags));
            point = serde_json::from_str(&output)
                .inspect_err(|_| eprintln!("{output}"))
                .unwrap_or_default();
            point["complete"] == true
        });
        self.cluster.kill();
        self.cluster.numbers().for_each(|node| self.cluster[node].wipe());
        drop((streams, feeder));
        writer.join().expect("no panic").expect_err("the pipe is closed");
        (acknowledged, point["prefix"].as_str().expect("a prefix").to_owned())
    }

    fn tidelog(&self, arguments: &str) -> String {
        let (exit, output) = run_line(&format!("tidelog {arguments} {}", self.admin_flags));
        assert_eq!(exit, 0, "{arguments}: {output}");
        output
    }

    /// Returns the users and the ACLs, once every node has the same.
    fn security(&self) -> String {
        let admin = admin_config(self.keys);
        let servers = self.admin_flags.split(' ').nth(1).expect("the servers").split(',');
        let list = |server| {
            let flags = format!("-b {server} --command-config {admin}");
            let (exit, output) =
                run_line(&format!("tidelog user list {flags} && tidelog acl list {flags}"));
            assert_eq!(exit, 0, "{output}");
            output
        };
        let mut lists = Vec::new();
        wait_until("the nodes agree", PROGRAM_TIMEOUT, || {
            lists = servers.clone().map(list).collect();
            lists.iter().all(|list| *list == lists[0])
        });
        lists.remove(0)
    }

    fn assert_rights(&self) {
        for (user, secret, mode, expected) in [
            ("auditor", "wrong".to_owned(), "-C", "Authentication failed"),
            ("auditor", password("auditor"), "-P", "Topic authorization failed"),
            ("feeder", password("feeder"), "-C", "Topic authorization failed"),
        ] {
            let mut kcat = self.kcat(user, &secret);
            kcat.args([mode, "-t", INPUT, "-c", "1"]);
            let errors = String::from_utf8_lossy(&finish(kcat, "forbidden\n").stderr).into_owned();
            assert!(errors.contains(expected), "{user} {mode}: {errors}");
        }
    }

    /// Starts the application with empty local state. If its commits take longer than their
    /// interval, as on a busy machine, Streams processes only a few records in each.
    fn streams(&self) -> Running {
        let settings = format!(
            "commit.interval.ms=1000
            security.protocol=SASL_SSL
            ssl.truststore.location={}
            ssl.truststore.password={STORE_PASSWORD}
            sasl.mechanism=SCRAM-SHA-512
            sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required \
                username=\"counter\" password=\"{}\";",
            self.keys.path("ca.jks"),
            password("counter"),
        );
        let mut streams = java("streams", "StreamsCounter");
        streams.args([&self.servers, "state", &self.keys.write("streams.properties", &settings)]);
        Running::start(streams)
    }

    fn feeder(&self) -> Command {
        let mut kcat = self.kcat("feeder", &password("feeder"));
        kcat.args(["-P", "-t", INPUT, "-K", " ", "-X", "enable.idempotence=true"]);
        kcat
    }

    fn counts(&self, topic: &str) -> Counts {
        self.try_counts(topic).unwrap_or_else(|errors| panic!("cannot read {topic}: {errors}"))
    }

    /// Reads the committed records, and asserts that each key has the values 1, 2, 3 and so on.
    fn try_counts(&self, topic: &str) -> Result<Counts, String> {
        let mut kcat = self.kcat("auditor", &password("auditor"));
        kcat.args(["-C", "-t", topic, "-e", "-f", "%k %s\n"]);
        kcat.args(["-X", "isolation.level=read_committed", "-X", "fetch.wait.max.ms=1"]);
        let (output, mut counts) = (finish(kcat, ""), Counts::new());
        if !output.status.success() {
            return Err(String::from_utf8_lossy(&output.stderr).into_owned());
        }
        for line in String::from_utf8_lossy(&output.stdout).lines() {
            let (key, value) = line.split_once(' ').expect("a key and a value");
            let count = counts.entry(key.to_owned()).or_default();
            *count += 1;
            assert_eq!(value, count.to_string(), "the next value of key {key} in {topic}");
        }
        Ok(counts)
    }

    fn kcat(&self, user: &str, password: &str) -> Command {
        let settings = [
            "security.protocol=SASL_SSL".to_owned(),
            format!("ssl.ca.location={}", self.keys.path("ca.pem")),
            "sasl.mechanism=SCRAM-SHA-512".to_owned(),
            format!("sasl.username={user}"),
            format!("sasl.password={password}"),
        ];
        let mut kcat = on_path("kcat");
        kcat.args(["-b", &self.servers]).args(settings.iter().flat_map(|it| ["-X", it]));
        kcat
    }
}
