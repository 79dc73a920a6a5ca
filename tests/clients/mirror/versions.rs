//! Tests that each supported version of Kafka works as a source, for a user with the rights that
//! `docs/operations/mirrors.md` lists.

use std::process::Command;

use tidelog_tests::{
    apache_kafka::NEWEST_VERSION,
    external_programs::{finish, kafka_tools, run},
    node::STANDARD_AUTHORIZER,
    ports,
};

use super::{Migration, STATE, Servers, WORK, sorted, start_kafka};
use crate::quick_groups;

const LOGIN_MODULE: &str = "org.apache.kafka.common.security.plain.PlainLoginModule required";
const RIGHTS: [&str; 6] = [
    "--user mirror --operation read,describe-configs --topic '*'",
    "--user mirror --operation describe --group '*'",
    "--user mirror --operation describe,describe-configs --cluster",
    "--user shop --operation write --topic wor --prefix",
    "--user shop --operation idempotent-write --cluster",
    "--user guest --deny --operation read --topic state",
];

#[test]
#[ignore = "slow"]
fn kafka_2_8_is_a_source() {
    assert_moves("2.8.2", "kafka.security.authorizer.AclAuthorizer");
}

#[test]
#[ignore = "slow"]
fn kafka_3_9_is_a_source() {
    assert_moves("3.9.2", STANDARD_AUTHORIZER);
}

#[test]
fn kafka_4_is_a_source() {
    assert_moves(NEWEST_VERSION, STANDARD_AUTHORIZER);
}

/// Kafka stores a start offset only with a later acknowledgement, so the last records may return.
#[test]
#[ignore = "slow"]
fn a_share_group_continues_at_kafkas_start_offset() {
    let settings = [
        ("share.coordinator.state.topic.replication.factor", "1"),
        ("share.coordinator.state.topic.min.isr", "1"),
        ("share.coordinator.state.topic.num.partitions", "1"),
    ];
    let kafka = start_kafka(NEWEST_VERSION, "", &settings);
    let mut migration = Migration::new(kafka, quick_groups());
    migration.cluster.restart();
    let Migration { old, new, .. } = &migration;
    let consume = format!("consume {WORK} --share-group workers --follow --max");
    old.tidelog(&format!("topic create {WORK}"));
    old.tidelog("group config workers share.auto.offset.reset=earliest");
    new.tidelog("mirror create kafka --yes");
    for value in ["first\n", "second\n"] {
        run(old.producer(WORK), value);
        assert_eq!(old.tidelog(&format!("{consume} 1")), value);
    }
    run(old.producer(WORK), "third\n");
    migration.promote();
    run(new.producer(WORK), "fourth\n");
    let read = new.tidelog(&format!("{consume} 2"));
    assert!(["second\nthird\n", "third\nfourth\n"].contains(&&*read), "{read}");
}

fn assert_moves(version: &'static str, authorizer: &str) {
    let (migration, logins) = start(version, authorizer);
    let Migration { old, new, .. } = &migration;
    old.tidelog(&format!("topic create {WORK} --partitions 3 -c max.message.bytes=123456"));
    old.tidelog(&format!("topic create {STATE} -c cleanup.policy=compact"));
    old.tidelog("topic create recreated");
    for rights in RIGHTS {
        old.tidelog(&format!("acl add {rights}"));
    }
    old.tidelog("quota set --user shop --produce 10MiB");
    run(old.transactions("backlog"), "");
    run(old.producer("recreated"), "first\n");
    let mut read = old.tidelog(&format!("consume {WORK} --group billing --max 20"));

    let preview = new.tidelog("mirror create kafka --acls --yes");
    assert!(!preview.contains("doesn't support"), "{preview}");
    new.wait_for("consume recreated", "first");
    // Kafka reports `log.retention.hours` as a default.
    new.wait_for(&format!("topic describe {WORK}"), "3600000000");
    new.wait_for(&format!("topic describe {WORK}"), "123456");
    new.wait_for(&format!("topic describe {STATE}"), "compact");
    assert_recreated_topic_stops(&migration);

    old.tidelog(&format!("topic alter {WORK} --partitions 4 -c max.message.bytes=654321 --yes"));
    run(old.transactions("live"), "");
    run(shop_producer(&logins), "before the fence\n");
    read += &old.tidelog(&format!("consume {WORK} --group billing --max 20"));
    new.wait_for(&format!("topic describe {WORK}"), "654321");
    let access = |servers: &Servers| ["acl list", "quota list"].map(|it| servers.tidelog(it));
    let copied = access(old);
    assert_fence_stops_producers(&migration, &logins);

    new.tidelog("mirror verify kafka");
    assert_eq!(access(new), copied);
    for topic in [WORK, STATE] {
        migration.assert_copied(topic);
    }
    let written: usize = run(new.transactions("new"), "").trim().parse().expect("a number");
    assert_eq!(new.values().len(), old.values().len() + written);
    read += &new.tidelog(&format!("consume {WORK} --group billing"));
    assert_eq!(sorted(read.lines()), new.values());
    new.tidelog("mirror delete kafka --yes");
}

/// Returns the clusters, and Kafka's listener for logins. The other one is for a super user.
fn start(version: &'static str, authorizer: &str) -> (Migration, Servers) {
    let logins = format!("127.0.0.1:{}", ports::free());
    let users = format!("{LOGIN_MODULE} user_mirror=\"mirror\" user_shop=\"shop\";");
    let settings = [
        ("authorizer.class.name", authorizer),
        ("super.users", "User:ANONYMOUS"),
        ("sasl.enabled.mechanisms", "PLAIN"),
        ("listener.name.sasl_plaintext.plain.sasl.jaas.config", &users),
        ("log.retention.hours", "1000"),
    ];
    let kafka = start_kafka(version, &format!("SASL_PLAINTEXT://{logins}"), &settings);
    let options = quick_groups()
        .set("authorizer.class.name", STANDARD_AUTHORIZER)
        .set("super.users", "User:ANONYMOUS")
        .expect_log("a mirror has stopped copying a partition");
    let mut migration = Migration::new(kafka, options);
    let properties = format!(
        "bootstrap.servers={logins}
        security.protocol=SASL_PLAINTEXT
        sasl.mechanism=PLAIN
        sasl.jaas.config={LOGIN_MODULE} username=\"mirror\" password=\"mirror\";"
    );
    migration.sources.write("kafka", &properties);
    migration.cluster.restart();
    (migration, Servers(logins))
}

/// The new topic is longer than the old one, so that a fetch by name would find records.
fn assert_recreated_topic_stops(Migration { old, new, .. }: &Migration) {
    old.tidelog("topic delete recreated --yes");
    old.wait_for("topic create recreated", "created topic");
    for value in ["second\n", "third\n"] {
        run(old.producer("recreated"), value);
    }
    new.wait_for("mirror describe kafka -o json", "\"stopped\"");
    assert_eq!(new.tidelog("consume recreated"), "first\n");
    new.tidelog("topic delete recreated --yes");
    new.wait_for("consume recreated", "second\nthird\n");
}

/// Promotes the mirror, and runs the command that it prints.
fn assert_fence_stops_producers(migration: &Migration, logins: &Servers) {
    let output = migration.promote();
    let fence = output.lines().find_map(|line| line.split_once("kafka-acls.sh "));
    let (_, flags) = fence.unwrap_or_else(|| panic!("no command in {output}"));
    let flags = flags.replace("SOURCE", &migration.old.0).replace('\'', "").replace(' ', "\t");
    let (exit, output) = kafka_tools(&[format!("kafka-acls\t{flags}")]).remove(0);
    assert_eq!(exit, 0, "{output}");
    migration.old.wait_for("acl list", "User:*");
    let errors = finish(shop_producer(logins), "after the fence\n").stderr;
    let errors = String::from_utf8_lossy(&errors);
    assert!(errors.contains("Topic authorization failed"), "{errors}");
}

fn shop_producer(logins: &Servers) -> Command {
    let mut kcat = logins.producer(WORK);
    kcat.args(["-X", "security.protocol=SASL_PLAINTEXT", "-X", "sasl.mechanism=PLAIN"]);
    kcat.args(["-X", "sasl.username=shop", "-X", "sasl.password=shop"]);
    kcat
}
