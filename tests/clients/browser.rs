//! Tests the web console in headless Chromium. `node/console.js` has the steps and their checks.

use tidelog_tests::{
    cluster::Cluster, interactive_process::InteractiveProcess, machine::expect_jvms, node::Options,
    producer_load::Load, registry::Registry, schema_registry::SchemaRegistry, status::run_line,
    topics::wait_until_in_sync,
};

use crate::{kafkajs::kafkajs, quick_groups};

/// The schemas with the ids 1 and 2, by which `console.js` encodes records.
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
fn a_user_runs_a_cluster_under_load_from_the_console() {
    expect_jvms(2);
    let options = quick_groups().expect_node_failures().expect_torn_tails();
    let options = options.set("console.schema.registry.url", &SchemaRegistry::start(&SCHEMAS).url);
    let mut cluster = Cluster::start(3, options.set("console.write", "true"));
    let bootstrap = cluster.bootstrap();
    let mut program = kafkajs("console.js");
    program.arg(format!("http://127.0.0.1:{}/console/", cluster[1].admin_port())).arg(&bootstrap);
    let mut browser = InteractiveProcess::start(program);
    let mut run =
        |steps: &[&str]| steps.iter().for_each(|it| assert_eq!(browser.request(it), "ok"));

    run(&["tour empty"]);
    let mut load = Load::start_with(&bootstrap, "load", &["--rate", "300"]);
    load.wait_for_each(1);
    run(&["createTopic", "produceAndSearch", "tail"]);
    let consume = || run_line(&format!("tidelog consume orders --group billing -b {bootstrap}"));
    let (exit, records) = consume();
    assert_eq!((exit, records.lines().count()), (0, 6), "{records}");
    run(&["resetGroup", "decode", "encode", "hostileText", "tables", "tour full", "watchOverview"]);

    wait_until_in_sync(&cluster, "orders", 3);
    cluster[3].kill();
    run(&["nodeIsDown 3"]);
    cluster[3].restart();
    run(&["hasRecovered", "deleteGroup", "deleteTopic"]);
    browser.finish();
    load.finish_and_verify(&bootstrap);
}

#[test]
fn a_user_checks_and_registers_schemas_in_the_console() {
    expect_jvms(2);
    let (node, registry) = Registry::start(Options::default().set("console.write", "true"));
    let mut program = kafkajs("console.js");
    program.arg(format!("http://127.0.0.1:{}/console/", node.admin_port()));
    let mut browser = InteractiveProcess::start(program);
    assert_eq!(browser.request(&format!("schemas {}", registry.url())), "ok");
    browser.finish();
}
