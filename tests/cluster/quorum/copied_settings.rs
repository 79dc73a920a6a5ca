//! Tests that a mirrored or restored topic keeps what its source kept, whatever the nodes' files
//! say.

use std::{fs, path::Path};

use serde_json::{Value, json};
use tidelog_metadata::{MetadataRecord, decode_records, encode_records, record::ConfigResource};
use tidelog_remote::{keys, restore_point::RestorePoint};
use tidelog_tests::{
    cluster::Cluster,
    mirror::{Commands, SourceFiles},
    node::{Node, Options},
    status::{wait_for_finding, wait_until_fixed},
    topics::{NewTopic, wait_until_in_sync},
};
use tidelog_types::backup::PointName;

const WEEK_MS: &str = "604800000";

#[test]
fn a_mirror_stores_own_settings_and_the_defaults_that_the_brokers_lack() {
    let source = Node::start(Options::default());
    on(&source).succeed(&["tidelog topic create t -c retention.bytes=-1"]);
    let (_files, options) = mirroring(&source);
    let cluster = controller_and_broker(&options, |it| it.set("log.retention.hours", "24"));
    let new = on(&cluster[2]);
    create_mirror(&new);
    assert_eq!(own_settings(&new), json!({"retention.bytes": "-1", "retention.ms": WEEK_MS}));
}

#[test]
fn a_mirror_takes_the_default_of_the_leader_and_status_reports_brokers_that_differ() {
    let mut source = Cluster::new(2, Options::default());
    source[2].change(|options| options.set("log.retention.ms", "-1"));
    source.restart();
    NewTopic::on("t", &[&[1], &[2]]).create(&source[1]);
    wait_until_in_sync(&source, "t", 1);
    let (_files, options) = mirroring(&source[1]);
    let node = Node::start(options);
    create_mirror(&on(&node));
    assert_eq!(own_settings(&on(&node)), json!({"retention.ms": "-1"}));

    let flags = format!("-b {}", source.bootstrap());
    on(&source[1]).check("tidelog status", 5, "tidelog config set log.retention.ms=-1");
    wait_for_finding(&flags, "defaults_differ").run_command("--yes");
    wait_until_fixed(&flags, "defaults_differ");
}

#[test]
fn the_previews_name_a_default_that_differs_also_once_the_source_is_gone() {
    let mut source = Node::start(Options::default().set("log.retention.hours", "720"));
    on(&source).succeed(&["tidelog topic create t"]);
    let (_files, options) = mirroring(&source);
    let node = Node::start(options);
    let (new, command) = (on(&node), "tidelog config set log.retention.ms=2592000000");
    new.check("tidelog mirror create old --yes", 0, command);
    new.check("tidelog mirror promote old --dry-run", 0, command);
    source.kill();
    new.check("tidelog mirror promote old --dry-run", 0, "not ready");
    new.check("tidelog mirror promote old --force --dry-run", 0, command);
}

#[test]
fn a_forced_promotion_announces_that_it_spares_old_records() {
    let source = Node::start(Options::default());
    on(&source).succeed(&["tidelog topic create t"]);
    let (_files, options) = mirroring(&source);
    let node = Node::start(options);
    create_mirror(&on(&node));
    on(&node).check("tidelog mirror promote old --force --yes", 0, "older than retention.ms");
    on(&node).check("tidelog status -o json", 0, "restored_records_spared");
    on(&node).succeed(&["tidelog topic alter t -c retention.ms=30d --yes"]);
    wait_until_fixed(&format!("-b {}", node.bootstrap()), "restored_records_spared");
}

#[test]
fn two_default_clusters_do_not_differ() {
    let source = Cluster::start(3, Options::default());
    on(&source[1]).succeed(&["tidelog topic create t"]);
    wait_until_in_sync(&source, "t", 3);
    let (_files, options) = mirroring(&source[1]);
    let cluster = Cluster::start(3, options);
    let (new, line) = (on(&cluster[1]), "tidelog mirror create old --dry-run");
    let preview = new.check(line, 0, "");
    assert!(!preview.contains("in this cluster, and"), "{preview}");
    new.check(&format!("{line} -c min.insync.replicas=1"), 0, "min.insync.replicas is 1");
}

#[test]
fn a_restore_keeps_the_brokers_retention_and_compaction_lag() {
    let store = tempfile::tempdir().unwrap();
    let url = format!("file://{}", store.path().display());
    let options = Options::default().set("remote.storage.url", &url);
    let old = controller_and_broker(&options, |it| {
        it.set("log.retention.ms", "-1").set("log.cleanup.policy", "compact")
    });
    let set_lag = "tidelog config set log.cleaner.min.compaction.lag.ms=9";
    on(&old[2]).succeed(&["tidelog topic create t", &format!("{set_lag} --yes")]);
    let (prefix, node) = (back_up(&on(&old[2])), Node::start(options));
    let preview = on(&node).check(&format!("tidelog backup restore --from {prefix} --yes"), 0, "");
    let expected =
        json!({"cleanup.policy": "compact", "min.compaction.lag.ms": "9", "retention.ms": "-1"});
    assert_eq!(own_settings(&on(&node)), expected);
    assert!(preview.contains(set_lag), "{preview}");
}

#[test]
fn a_setting_of_a_later_release_is_reported_and_leaves_the_others_in_effect() {
    let node = Node::start(Options::default());
    let commands = on(&node);
    commands.succeed(&["tidelog topic create t -c max.message.bytes=100"]);
    let prefix = back_up(&commands);
    let (resource, key) = (ConfigResource::Topic("t".into()), "legal.hold".into());
    let record = MetadataRecord::Config { resource, key, value: Some("true".into()) };
    add_to_points(&node.dir().join("remote"), &prefix, &record);
    let preview = commands.check("tidelog topic restore t --as copy --yes", 0, "");
    commands.check("seq -s, 200 | tidelog produce copy", 1, "");
    assert!(preview.contains("legal.hold=true"), "{preview}");
    commands.check("tidelog status", 5, "legal.hold");
    commands.succeed(&["tidelog topic alter copy --unset legal.hold --yes", "tidelog status"]);
}

#[test]
fn a_policy_of_a_later_release_is_reported_until_it_is_replaced() {
    let store = tempfile::tempdir().unwrap();
    let options = Options::default().store_directory(store.path());
    let old = Node::start(options.clone());
    on(&old).succeed(&["tidelog topic create t"]);
    let prefix = back_up(&on(&old));
    let (resource, key) = (ConfigResource::Broker(None), "topic.policy".into());
    let record = MetadataRecord::Config { resource, key, value: Some("[*]\nlegal.hold=1".into()) };
    add_to_points(store.path(), &prefix, &record);
    let node = Node::start(options);
    let commands = on(&node);
    commands.succeed(&[&format!("tidelog backup restore --from {prefix} --yes")]);
    for (line, exit) in [("status", 5), ("topic create u", 1), ("topic policy check", 1)] {
        commands.check(&format!("tidelog {line}"), exit, "legal.hold");
    }
    let replace = "echo '[*]' | tidelog topic policy set /dev/stdin --yes";
    commands.succeed(&[replace, "tidelog topic create u"]);
    wait_until_fixed(&format!("-b {}", node.bootstrap()), "unknown_setting");
}

fn add_to_points(store: &Path, prefix: &str, record: &MetadataRecord) {
    change_points(store, prefix, |records| records.push(record.clone()));
}

/// Changes the metadata of every restore point under a prefix.
pub fn change_points(store: &Path, prefix: &str, change: impl Fn(&mut Vec<MetadataRecord>)) {
    let folder = store.join(keys::restore_points_folder(prefix));
    for file in fs::read_dir(folder).expect("a folder").flatten() {
        let Some(name) = PointName::parse(&file.file_name().to_string_lossy()) else { continue };
        let bytes = fs::read(file.path()).expect("a file");
        let mut point = RestorePoint::decode(name.id, &bytes).expect("a point");
        let mut records = decode_records(&point.metadata).expect("records");
        change(&mut records);
        point.metadata = encode_records(&records);
        fs::write(file.path(), point.encode(name.id)).expect("a writable file");
    }
}

fn on(node: &Node) -> Commands {
    Commands(node.bootstrap())
}

/// Starts node 1 as a controller, and node 2 as a broker with more settings.
fn controller_and_broker(options: &Options, change: fn(Options) -> Options) -> Cluster {
    let with_role = |role| options.clone().expect_node_failures().set("process.roles", role);
    let mut cluster = Cluster::start(1, with_role("controller"));
    cluster.join(change(with_role("broker")));
    cluster
}

/// Returns the options of nodes that have the file of the mirror `old`.
fn mirroring(source: &Node) -> (SourceFiles, Options) {
    let (files, options) = SourceFiles::new(Options::default());
    files.write("old", &format!("bootstrap.servers={}", source.bootstrap()));
    (files, options)
}

fn create_mirror(commands: &Commands) {
    commands.succeed(&["tidelog mirror create old --yes"]);
    commands.wait_for_mirror("old", |report| report["round_age_ms"].is_number());
}

/// Takes a restore point, and returns the cluster's prefix.
fn back_up(commands: &Commands) -> String {
    commands.succeed(&["tidelog config set backup.enable=true --yes", "tidelog backup create"]);
    let list: Value = commands.check("tidelog backup list -o json", 0, "").parse().expect("JSON");
    list[0]["prefix"].as_str().expect("a prefix").to_owned()
}

fn own_settings(commands: &Commands) -> Value {
    let topic: Value =
        commands.check("tidelog topic describe t -o json", 0, "").parse().expect("JSON");
    topic[0]["config"].clone()
}
