//! Tests the web console in headless Chromium. `node/console/` has the steps and their checks.

use std::{fs, process::Command};

use tidelog_tests::{
    cluster::Cluster,
    external_programs::tidelog,
    interactive_process::InteractiveProcess,
    machine::expect_jvms,
    node::{Node, Options, STANDARD_AUTHORIZER},
    ports,
    producer_load::Load,
    registry::Registry,
    schema_registry::SchemaRegistry,
    status::run_line,
    topics::wait_until_in_sync,
};

use crate::{kafkajs::kafkajs, quick_groups};

/// The schemas with the ids 1 and 2, by which `daily_use.js` encodes records.
const SCHEMAS: [(&str, &str); 2] = [
    (
        "AVRO",
        r#"{"type":"record","name":"Payment","fields":[
            {"name":"id","type":"long"}, {"name":"status","type":"string"},
            {"name":"at","type":{"type":"long","logicalType":"timestamp-millis"}},
            {"name":"labels","type":{"type":"map","values":"string"}}]}"#,
    ),
    ("JSON", "{}"),
];

#[test]
#[ignore = "slow"]
fn a_user_runs_a_cluster_under_load_from_the_console() {
    expect_jvms(2);
    let options = quick_groups().expect_node_failures().expect_torn_tails();
    let options = options.set("console.schema.registry.url", &SchemaRegistry::start(&SCHEMAS).url);
    let mut cluster = Cluster::start(3, options.set("console.write", "true"));
    let bootstrap = cluster.bootstrap();
    let mut daily_use = program("daily_use", &cluster[1]);
    daily_use.env("TIDELOG_BOOTSTRAP_SERVERS", &bootstrap);
    let mut browser = Browser::start(daily_use);

    browser.run(&["start", "tour empty"]);
    let mut load = Load::start_with(&bootstrap, "load", &["--rate", "300"]);
    load.wait_for_each(1);
    browser.run(&["createTopic", "produceAndSearch", "tail"]);
    let consume = || run_line(&format!("tidelog consume orders --group billing -b {bootstrap}"));
    let (exit, records) = consume();
    assert_eq!((exit, records.lines().count()), (0, 6), "{records}");
    browser.run(&[
        "resetGroup",
        "decode",
        "encode",
        "hostileText",
        "tables",
        "tour full",
        "watchOverview",
    ]);

    cluster[1].pause();
    browser.run(&[&format!("isOffline {} {}", cluster[2].admin_port(), cluster[3].admin_port())]);
    cluster[1].resume();
    browser.run(&["isOnline"]);

    wait_until_in_sync(&cluster, "orders", 3);
    cluster[3].kill();
    browser.run(&["nodeIsDown 3"]);
    cluster[3].restart();
    browser.run(&["hasRecovered", "deleteGroup", "deleteTopic"]);
    browser.0.finish();
    load.finish_and_verify(&bootstrap);
}

#[test]
fn a_user_checks_and_registers_schemas_in_the_console() {
    expect_jvms(2);
    let (node, registry) = Registry::start(Options::default().set("console.write", "true"));
    let mut browser = Browser::start(program("daily_use", &node));
    browser.run(&["start", &format!("schemas {}", registry.url())]);
    browser.0.finish();
}

#[test]
#[ignore = "slow"]
fn every_form_applies_what_the_user_saw_and_only_once() {
    expect_jvms(2);
    let (node, _) = Registry::start(quick_groups().set("console.write", "true"));
    let mut browser = Browser::start(program("forms", &node));
    browser.run(&["prepare", "tryEveryForm with-script", "tryEveryForm without-script"]);
    browser.0.finish();
}

#[test]
fn every_page_is_true_on_a_narrow_screen_and_for_users_with_few_rights() {
    expect_jvms(2);
    let users = ["root", "reader", "operator"];
    let users = users.map(|name| format!("SCRAM-SHA-256=[name={name},password=secret]"));
    let with_login = format!("127.0.0.1:{}", ports::free());
    let options = quick_groups()
        .listen(&format!("SASL_PLAINTEXT://{with_login}"))
        .set("sasl.enabled.mechanisms", "SCRAM-SHA-256")
        .set("sasl.scram.initial.users", &users.join(" "))
        .set("authorizer.class.name", STANDARD_AUTHORIZER)
        .set("super.users", "User:root")
        .set("console.write", "true");
    let (node, _) = Registry::start(options);
    let login = node.dir().with_file_name("root.properties");
    let properties = "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=SCRAM-SHA-256\n\
                      sasl.username=root\nsasl.password=secret";
    fs::write(&login, properties).unwrap();
    let mut views = program("views", &node);
    views.env("TIDELOG_BOOTSTRAP_SERVERS", with_login).env("TIDELOG_COMMAND_CONFIG", login);
    let mut browser = Browser::start(views);
    browser.run(&["prepare", "narrowScreen", "fewRights"]);
    browser.0.finish();
}

/// Returns the command for a program in `node/console` that uses this node's console.
fn program(name: &str, node: &Node) -> Command {
    let mut program = kafkajs(&format!("console/{name}.js"));
    program.arg(format!("http://127.0.0.1:{}/console/", node.admin_port()));
    program.env("TIDELOG_BIN", tidelog()).env("TIDELOG_BOOTSTRAP_SERVERS", node.bootstrap());
    program
}

struct Browser(InteractiveProcess);

impl Browser {
    fn start(program: Command) -> Browser {
        Browser(InteractiveProcess::start(program))
    }

    fn run(&mut self, steps: &[&str]) {
        for step in steps {
            assert_eq!(self.0.request(step), "ok", "{step}");
        }
    }
}
