//! Tests of precedence and validation across the configuration file, the environment and flags.

use std::fs;

use tempfile::TempDir;
use tidelog_types::setting_definition::Kind;

use super::*;

/// The configuration file, variables and flags of one simulated startup.
#[derive(Default)]
pub(super) struct StartupInput<'a> {
    /// The file's name and content.
    pub file: Option<(&'a str, &'a str)>,
    pub variables: &'a [(&'a str, &'a str)],
    pub set: &'a [&'a str],
}

impl StartupInput<'_> {
    pub fn load(&self) -> (LoadedSettings, TempDir) {
        let dir = tempfile::tempdir().expect("a directory");
        let config = self.file.map(|(name, text)| {
            let path = dir.path().join(name);
            fs::write(&path, text).expect("a file");
            path
        });
        let set = self.set.iter().map(|&text| text.to_owned()).collect();
        let args = ServeArgs { config, set, ..ServeArgs::default() };
        let variables = self.variables.iter().map(|(name, value)| (name.into(), value.into()));
        (LoadedSettings::read_with(&args, variables), dir)
    }

    /// Returns the errors, warnings and keys without effect, with the directory removed from file
    /// paths.
    pub fn diagnostics(&self) -> [Vec<String>; 3] {
        let (loaded, dir) = self.load();
        let dir = format!("{}/", dir.path().display());
        let short = |remark: &Diagnostic| remark.to_string().replace(&dir, "");
        [
            loaded.problems.iter().map(short).collect(),
            loaded.warnings.iter().map(short).collect(),
            loaded.no_effect.iter().map(|idle| idle.key.clone()).collect(),
        ]
    }
}

fn problems(name: &str, text: &str) -> Vec<String> {
    let [problems, _, _] =
        StartupInput { file: Some((name, text)), ..StartupInput::default() }.diagnostics();
    problems
}

#[test]
fn a_later_source_wins_and_each_value_knows_its_source() {
    let key = "num.partitions";
    let file = Some(("node.toml", "\n\"num.partitions\" = 3"));
    let variables = [
        ("TIDELOG_FALLBACK_NUM_PARTITIONS", "2"),
        ("KAFKA_NUM_PARTITIONS", "4"),
        ("TIDELOG_NUM_PARTITIONS", "5"),
    ];
    let start = StartupInput::default();
    for (start, expected) in [
        (StartupInput { ..start }, "1 default"),
        (StartupInput { variables: &variables[..1], ..start }, "2 TIDELOG_FALLBACK_NUM_PARTITIONS"),
        (StartupInput { file, variables: &variables[..1], ..start }, "3 node.toml:2"),
        (StartupInput { file, variables: &variables[..2], ..start }, "4 KAFKA_NUM_PARTITIONS"),
        (StartupInput { file, variables: &variables, ..start }, "5 TIDELOG_NUM_PARTITIONS"),
        (StartupInput { file, variables: &variables, set: &["num.partitions=6"] }, "6 --set"),
        (StartupInput { set: &["num.partitions=6", "num.partitions=7"], ..start }, "7 --set"),
    ] {
        let (loaded, dir) = start.load();
        let value = loaded.settings.get(key).expect("a setting");
        let found = format!("{value} {}", loaded.origin(key));
        assert_eq!(found.replace(&format!("{}/", dir.path().display()), ""), expected);
        assert_eq!(loaded.problems, [], "{expected}");
        assert_eq!(loaded.settings.is_explicit(key), expected != "1 default");
    }
}

#[test]
fn only_the_effective_value_is_validated() {
    let file = Some(("node.toml", "\"num.partitions\" = \"many\""));
    let [problems, ..] =
        StartupInput { file, set: &["num.partitions=6"], ..StartupInput::default() }.diagnostics();
    assert_eq!(problems, [""; 0]);
}

#[test]
fn a_bad_setting_is_named_with_its_value_and_line() {
    for (text, message) in [
        (
            "\"num.partitons\" = 3",
            "unknown setting \"num.partitons\"; did you mean \"num.partitions\"?",
        ),
        ("\"nobodys\" = 1", "unknown setting \"nobodys\": `tidelog settings` lists all settings"),
        ("\"num.partitions\" = 0", "num.partitions = \"0\": expected a whole number from 1 to MAX"),
        ("\"num.partitions\" = [1]", "num.partitions: expected text, a number, true or false"),
        (
            "\"num.partitions\" = 3.5",
            "num.partitions = \"3.5\": expected a whole number from 1 to MAX",
        ),
        (
            "\"log.dirs\" = \"/a,/b\"",
            "log.dirs = \"/a,/b\": expected one directory: several are not supported",
        ),
        (
            "\"log.dirs\" = '\"/data\"'",
            "log.dirs = \"/data\": the quotes are part of the value; remove them",
        ),
        (
            "\"admin.listener\" = \"9644\"",
            "admin.listener = \"9644\": expected host:port or https://host:port, such as \
             127.0.0.1:9644",
        ),
        (
            "\"retention.ms\" = 1",
            "\"retention.ms\" is a topic's setting, given when it is created; to set a default, \
             use \"log.retention.ms\"",
        ),
        (
            "\"unclean.leader.election.enable\" = true",
            "unclean.leader.election.enable = \"true\": this is configured per topic; set false \
             here, and set it on the topics that need it",
        ),
    ] {
        let property = NodeSettings::property("num.partitions").expect("a setting");
        let Kind::Int { max, .. } = property.kind else { panic!("a number is a number") };
        let message = message.replace("MAX", &max.to_string());
        assert_eq!(problems("node.toml", text), [format!("node.toml:1: {message}")], "{text}");
    }
    let [problems, ..] =
        StartupInput { set: &["num.partitons=3"], ..StartupInput::default() }.diagnostics();
    let message = "--set: unknown setting \"num.partitons\"; did you mean \"num.partitions\"?";
    assert_eq!(problems, [message]);
}

#[test]
fn all_problems_are_reported_at_once_in_source_order() {
    let text = "a = = 1\n\"num.partitions\" = 0\n\"log.dirs\" = \"\"\nlisteners = \"TLS://:9092\"\n\
                \"authorizer.class.name\" = \"A\"";
    let start = StartupInput {
        file: Some(("node.toml", text)),
        variables: &[("TIDELOG_NO_SUCH", "1"), ("KAFKA_NODE_ID", "x")],
        set: &["nonsense", "node.rack=1"],
    };
    let [problems, ..] = start.diagnostics();
    let places = ["node.toml:1", "node.toml:2", "node.toml:3", "node.toml:4", "node.toml:5"];
    let places = places.iter().chain(&["KAFKA_NODE_ID", "TIDELOG_NO_SUCH", "--set", "--set"]);
    let found: Vec<&str> = problems.iter().filter_map(|p| Some(p.split_once(": ")?.0)).collect();
    assert_eq!(found, places.copied().collect::<Vec<_>>(), "{problems:#?}");
}

#[test]
fn old_names_map_to_new_ones_and_duplicates_are_reported() {
    let loaded = |text| {
        StartupInput { file: Some(("server.properties", text)), ..StartupInput::default() }.load().0
    };
    let found = loaded("broker.id=7\nlog.dir=/data");
    assert_eq!((found.settings.broker.node_id, &*found.settings.broker.log_dirs), (7, "/data"));
    assert_eq!(loaded("broker.id=-1").settings.broker.node_id, 1, "Kafka's word for none");
    let text = "node.id=1\nbroker.id=2\nbroker.rack=a\nbroker.rack=b\nlog.dir=c\nlog.dirs=c";
    let start = StartupInput { file: Some(("server.properties", text)), ..StartupInput::default() };
    assert_eq!(start.load().0.settings.broker.node_id, 1);
    let [problems, warnings, _] = start.diagnostics();
    assert_eq!(problems, [""; 0]);
    let expected = [
        "server.properties:1: node.id overrides broker.id in line 2",
        "server.properties:4: broker.rack overrides broker.rack in line 3",
    ];
    assert_eq!(warnings, expected);
}

#[test]
fn an_unknown_key_in_a_kafka_file_is_a_warning_unless_it_is_a_typo() {
    let text = "cruise.control.metrics.topic=x\nnum.partitons=3";
    let [problems, warnings, _] =
        StartupInput { file: Some(("server.properties", text)), ..StartupInput::default() }
            .diagnostics();
    let slip = "unknown setting \"num.partitons\"; did you mean \"num.partitions\"?";
    assert_eq!(problems, [format!("server.properties:2: {slip}")]);
    let unknown = "\"cruise.control.metrics.topic\" is not a Kafka or Tidelog setting";
    assert_eq!(warnings, [format!("server.properties:1: {unknown}")]);
}

#[test]
fn an_empty_file_gets_a_warning() {
    for (text, expected) in [(" \n", &["node.toml: empty"][..]), ("# nothing yet", &[])] {
        let [problems, warnings, _] =
            StartupInput { file: Some(("node.toml", text)), ..StartupInput::default() }
                .diagnostics();
        assert_eq!(problems, [""; 0], "{text:?}");
        assert_eq!(warnings, expected, "{text:?}");
    }
}

#[test]
fn a_file_that_is_not_there_is_named_once() {
    let args = ServeArgs { config: Some("/nowhere/node.toml".into()), ..ServeArgs::default() };
    let loaded = LoadedSettings::read_with(&args, []);
    let said: Vec<String> = loaded.problems.iter().map(Diagnostic::to_string).collect();
    assert_eq!(said, ["/nowhere/node.toml: no such file"]);
}

#[test]
fn the_environment_names_the_file_where_no_flag_does() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("node.toml");
    fs::write(&path, "\"node.id\" = 7").expect("a file");
    let variable = (OsString::from("TIDELOG_CONFIG"), path.into_os_string());
    let loaded = LoadedSettings::read_with(&ServeArgs::default(), [variable]);
    assert_eq!(loaded.settings.broker.node_id, 7);
}

#[test]
fn a_variable_that_overrides_the_files_data_directory_gets_a_warning() {
    let file = Some(("node.toml", "\"log.dirs\" = \"/data\""));
    let warnings = |value| {
        let variables = &[("KAFKA_LOG_DIRS", value)];
        let [_, warnings, _] =
            StartupInput { file, variables, ..StartupInput::default() }.diagnostics();
        warnings
    };
    assert_eq!(warnings("/data"), Vec::<String>::new());
    let expected_text = "KAFKA_LOG_DIRS: this variable overrides the configuration file, so \
                         data is in /other, not in /data as node.toml:1 says";
    assert_eq!(warnings("/other"), [expected_text]);
}

#[test]
fn a_replication_factor_above_one_gets_a_warning_on_a_standalone_node() {
    let file = Some(("server.properties", "default.replication.factor=3\nnum.partitions=2"));
    let [problems, warnings, _] = StartupInput { file, ..StartupInput::default() }.diagnostics();
    assert_eq!(problems, Vec::<String>::new());
    let expected_text = "server.properties:1: default.replication.factor = 3: there is one node";
    assert!(warnings.len() == 1 && warnings[0].starts_with(expected_text), "{warnings:?}");
}

#[test]
fn kafkas_names_for_seeds_lead_to_one_setting_and_must_agree() {
    const VOTERS: &str = "controller.quorum.voters=1@a:9093,2@b:9093";
    const SERVERS: &str = "controller.quorum.bootstrap.servers=b:9093, a:9093";
    const HOST: &str = "advertised.listeners=PLAINTEXT://a:9092";
    let said = |lines: &[&str]| {
        let text = [lines, &[HOST]].concat().join("\n");
        let start =
            StartupInput { file: Some(("server.properties", &text)), ..StartupInput::default() };
        (start.load().0.settings.broker.cluster_seeds, start.diagnostics())
    };
    for (lines, seeds) in [
        (&[VOTERS][..], "1@a:9093,2@b:9093"),
        (&["controller.quorum.voters=", SERVERS], "b:9093, a:9093"),
        (&[VOTERS, SERVERS], "b:9093, a:9093"),
    ] {
        let (found, [problems, warnings, idle]) = said(lines);
        assert_eq!(found, seeds);
        assert_eq!([problems, warnings, idle], [vec![], vec![], vec![]] as [Vec<String>; 3]);
    }
    let (_, [problems, ..]) = said(&[VOTERS, "cluster.seeds=a:9093"]);
    let expected_text = "server.properties:2: cluster.seeds = \"a:9093\" and \
                controller.quorum.voters = \"1@a:9093,2@b:9093\" (server.properties:1) name \
                different nodes: remove one of them";
    assert_eq!(problems, [expected_text]);
}

#[test]
fn a_wildcard_controller_listener_gets_a_warning_only_in_a_cluster() {
    let warnings = |seeds: &str| {
        let set = [
            "listeners=PLAINTEXT://:9092,CONTROLLER://:9093",
            "controller.listener.names=CONTROLLER",
            seeds,
        ];
        let [problems, warnings, _] =
            StartupInput { set: &set, ..StartupInput::default() }.diagnostics();
        assert_eq!(problems, [""; 0]);
        warnings
    };
    assert_eq!(warnings("cluster.seeds=localhost:9093"), [""; 0]);
    let warnings = warnings("cluster.seeds=localhost:9093,localhost:9094");
    let expected_text =
        "--set: CONTROLLER listens on every address: anyone who reaches port 9093 can act";
    assert!(warnings.len() == 1 && warnings[0].starts_with(expected_text), "{warnings:?}");
}

/// Returns how many errors and how many warnings mention `cluster.seeds` for these variables.
fn count_seed_diagnostics(variables: &[(&str, &str)], is_in_use: bool) -> (usize, usize) {
    let dir = tempfile::tempdir().expect("a directory");
    if is_in_use {
        fs::write(dir.path().join("identity"), "").expect("a file");
    }
    let log_dirs = format!("log.dirs={}", dir.path().display());
    let (mut loaded, _) = StartupInput { variables, set: &[&log_dirs], file: None }.load();
    loaded.check_setup();
    let count =
        |all: &[Diagnostic]| all.iter().filter(|it| it.text.contains("cluster.seeds")).count();
    assert_eq!(count(&loaded.problems), loaded.problems.len(), "{:?}", loaded.problems);
    (loaded.problems.len(), count(&loaded.warnings))
}

#[test]
fn an_unread_list_of_other_nodes_stops_a_new_and_a_used_directory() {
    const THREE: &str = "0@a:9093,1@b:9093,2@c:9093";
    for variables in [
        &[("KAFKA_KRAFT_QUORUM_BOOTSTRAP_SERVERS", "a:9093, b:9093")][..],
        &[("KAFKA_KRAFT_QUORUM_VOTERS", "0@a:9093"), ("KAFKA_KRAFT_NODE_ID", "1")],
        &[("KAFKA_KRAFT_QUORUM_VOTERS", "1@a:9093"), ("KAFKA_BROKER_ID", "2")],
        &[("KAFKA_KRAFT_CLUSTER_SEEDS", "a:9093,b:9093")],
        &[("KAFKA_INITIAL_CONTROLLERS", "0@a:9093:bcdefghijklmnopqrstuvw,1@b:9093:cdefghijklm")],
        &[("KAFKA_KRAFT_QUORUM_VOTERS", THREE)],
        &[("KAFKA_CONTROLLER_QUORUM_VOTER", THREE)],
        &[("CONTROLLER_QUORUM_VOTERS", THREE)],
        &[("controller.quorum.voters", THREE)],
    ] {
        assert_eq!(count_seed_diagnostics(variables, false), (1, 0), "{variables:?}");
        assert_eq!(count_seed_diagnostics(variables, true), (1, 0), "{variables:?}");
    }
}

#[test]
fn settings_that_may_mean_one_node_start_and_warn_only_if_they_may_mean_a_cluster() {
    const VOTERS: &str = "KAFKA_KRAFT_QUORUM_VOTERS";
    for (variables, warnings) in [
        (&[(VOTERS, "0@kafka:9093"), ("KAFKA_CFG_NODE_ID", "0")][..], 0),
        (&[(VOTERS, "1@127.0.0.1:9093"), ("KAFKA_BROKER_ID", "1")], 0),
        (&[(VOTERS, "1@127.0.0.1:9093")], 0),
        (&[(VOTERS, "")], 0),
        (&[("KAFKA_CONTROLLER_QUORUM_VOTERS", "1@kafka:9093")], 0),
        (&[("CASSANDRA_CLUSTER_SEEDS", "a:7000,b:7000")], 0),
        (&[("KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR", "1")], 0),
        (&[("KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR", "3")], 1),
        (&[("KAFKA_KRAFT_QUORUM_BOOTSTRAP_SERVERS", "kafka:9093")], 1),
        (&[("KAFKA_ZOOKEEPER_CONNECT", "z:2181"), ("KAFKA_CLUSTER_SEEDS", "localhost:1")], 0),
    ] {
        assert_eq!(count_seed_diagnostics(variables, false), (0, warnings), "{variables:?}");
    }
}

#[test]
fn an_unread_address_stops_a_node_only_beside_a_second_sign_of_a_cluster() {
    const CONTROLLER: (&str, &str) = ("KAFKA_KRAFT_QUORUM_BOOTSTRAP_SERVERS", "kafka-0:9093");
    const ZOOKEEPER: (&str, &str) = ("KAFKA_ZOOKEEPER_CONNECT", "z:2181");
    const SECOND: (&str, &str) = ("KAFKA_BROKER_ID", "2");
    for (variables, errors) in [
        (&[ZOOKEEPER][..], 0),
        (&[ZOOKEEPER, ("KAFKA_BROKER_ID", "1"), ("KAFKA_DEFAULT_REPLICATION_FACTOR", "1")], 0),
        (&[SECOND], 0),
        (&[SECOND, ("REGISTRY_ZOOKEEPER_CONNECT", "z:2181")], 0),
        (&[SECOND, ZOOKEEPER, ("KAFKA_CLUSTER_SEEDS", "localhost:1,localhost:2")], 0),
        (&[CONTROLLER, ("KAFKA_BROKER_ID", "1")], 0),
        (&[SECOND, CONTROLLER], 1),
        (&[CONTROLLER, ("KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR", "3")], 1),
        (&[SECOND, ZOOKEEPER], 1),
        (&[SECOND, ("KAFKA_CFG_ZOOKEEPER_CONNECT", "z:2181")], 1),
        (&[ZOOKEEPER, ("KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR", "3")], 1),
        (&[ZOOKEEPER, ("KAFKA_TRANSACTION_STATE_LOG_REPLICATION_FACTOR", "2")], 1),
        (&[ZOOKEEPER, ("KAFKA_DEFAULT_REPLICATION_FACTOR", "2")], 1),
    ] {
        for is_in_use in [false, true] {
            assert_eq!(count_seed_diagnostics(variables, is_in_use).0, errors, "{variables:?}");
        }
    }
}

#[test]
fn the_default_listener_is_on_loopback_unless_clients_come_from_elsewhere() {
    const IMAGE: (&str, &str) = ("TIDELOG_IMAGE_LISTENS_EVERYWHERE", "true");
    for (variables, secure, expected) in [
        (&[][..], false, "PLAINTEXT://localhost:9092"),
        (&[], true, "SASL_SSL://localhost:9092"),
        (&[("TIDELOG_ADVERTISED_LISTENERS", "PLAINTEXT://a:1")], false, "PLAINTEXT://:9092"),
        (&[("TIDELOG_ADVERTISED_LISTENERS", "SASL_SSL://a:1")], true, "SASL_SSL://:9092"),
        (&[IMAGE], false, "PLAINTEXT://:9092"),
        (&[IMAGE], true, "SASL_SSL://:9092"),
        (&[IMAGE, ("KAFKA_ADVERTISED_LISTENERS", "PLAINTEXT://a:1")], false, "PLAINTEXT://:1"),
        (&[IMAGE, ("KAFKA_LISTENERS", "SSL://localhost:1")], false, "SSL://localhost:1"),
    ] {
        let args = ServeArgs { secure, ..ServeArgs::default() };
        let given = variables.iter().map(|(name, value)| (name.into(), value.into()));
        let loaded = LoadedSettings::read_with(&args, given);
        assert_eq!(loaded.settings.broker.listeners, expected, "{variables:?}");
    }
}

#[test]
fn a_comment_after_a_property_gets_a_warning() {
    for (file, warnings) in [
        (("server.properties", "broker.rack=a # checked"), 1),
        (("server.properties", "broker.rack=a#1"), 0),
        (("node.toml", "broker.rack = 'a #1' # checked"), 0),
    ] {
        let (loaded, _) = StartupInput { file: Some(file), ..StartupInput::default() }.load();
        let found = loaded.warnings.iter().filter(|it| it.text.contains("the # is part of"));
        assert_eq!(found.count(), warnings, "{file:?}");
    }
}
