//! Tests that the groups of a token count on every path, after a restore, and in a mirror.

use std::fs;

use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD};
use kafka_protocol::messages::{SaslAuthenticateRequest, SaslHandshakeRequest};
use serde_json::json;
use tidelog_metadata::MetadataRecord;
use tidelog_tests::{
    batch::Batch,
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_until,
    http,
    mirror::{Commands, SourceFiles},
    node::{Node, Options, STANDARD_AUTHORIZER},
    ports,
    registry::Registry,
    topics::NewTopic,
    wire::{Wire, text},
};

use crate::copied_settings::change_points;

const REFUSED: i16 = 29;
/// Only a group may use the topics `team*`. Everybody but a group may use `open*`.
const ACLS: &[&str] = &[
    "tidelog acl add --principal Group:team --operation all -t team --prefix -g jobs",
    "tidelog acl add --user '*' --operation all -t open --prefix",
    "tidelog acl add --principal Group:interns --deny --operation all -t open --prefix",
];
/// A token's claim, a topic, and whether the ACLs allow it.
const VERDICTS: [(Option<&str>, &str, bool); 6] = [
    (Some("other,team"), "team", true),
    (Some(""), "team", false),
    (None, "team", false),
    (Some(""), "open", true),
    (Some("interns,team"), "open", false),
    (None, "open", false),
];

#[test]
fn groups_count_in_forwarded_requests_the_console_the_registry_and_the_audit_log() {
    let (cluster, ports, registries) = start_cluster();
    let (near, far) = (cluster.follower(), cluster.leader());
    let (node, admin) = (&cluster[near], Commands(cluster[near].bootstrap()));
    for topic in ["team", "open"] {
        NewTopic::on(topic, &[&[far]]).create(node);
        admin.succeed(&[&format!("echo private-value | tidelog produce {topic}")]);
    }
    admin.succeed(ACLS);
    for (number, (groups, topic, is_allowed)) in VERDICTS.into_iter().enumerate() {
        let created =
            connect(ports[near - 1], groups).create_topic(&format!("{topic}{number}"), &[]);
        assert_eq!(created.unwrap(), if is_allowed { 0 } else { REFUSED }, "{number}");
        let page = get(node.admin_port(), &format!("/console/topics/{topic}/records/0/0"), groups);
        assert_eq!(page.1.contains("private-value"), is_allowed, "{number}: {page:?}");
        let subject = format!("/subjects/{topic}-value/versions");
        let schemas = get(registries[near - 1], &subject, groups);
        assert_eq!(schemas.0, if is_allowed { 404 } else { 403 }, "{number}: {schemas:?}");
    }
    admin.check("tidelog acl why", 0, "User:ann (unknown groups)");
    admin.check("tidelog acl why", 0, "sasl.oauthbearer.groups.claim.optional=true");
    admin.check("tidelog acl why --principal Group:interns", 0, "User:ann (in interns, team)");
    let why = "tidelog acl why -u ann --operation read";
    admin.check(&format!("{why} -t team --member-of team"), 0, "Allow Group:team");
    admin.check(&format!("{why} -t open --unknown-groups"), 1, "Deny Group:interns");
    for (file, groups) in [("changes", "Group:team"), ("refusals", "unknown")] {
        let path = cluster[far].dir().join(format!("audit/{file}.log"));
        let field = format!(r#""groups":"{groups}""#);
        wait_until(&field, CLUSTER_TIMEOUT, || {
            fs::read_to_string(&path).is_ok_and(|log| log.contains(&field))
        });
    }
}

#[test]
fn an_open_connection_loses_a_right_by_a_new_token_or_a_new_deny() {
    let (node, port) = start_with_topics(options());
    let mut wire = Wire::connect(port).unwrap();
    for (groups, expected) in [("team", 0), ("other", REFUSED), ("team", 0)] {
        log_in(&mut wire, Some(groups));
        assert_eq!(produce(&mut wire, "team"), expected, "{groups}");
    }
    for typo in ["group:team", "Group: team", "Group:"] {
        let deny = format!("tidelog acl add --principal '{typo}' --deny --operation write -t team");
        Commands(node.bootstrap()).check(&deny, 0, "warning: no client");
    }
    let deny = "tidelog acl add --principal Group:team --deny --operation write -t team";
    Commands(node.bootstrap()).check(deny, 0, "who have no groups");
    assert_eq!(produce(&mut wire, "team"), REFUSED);
}

#[test]
fn status_warns_of_unsigned_tokens_beside_an_authorizer() {
    let (node, _) = start_node(options());
    Commands(node.bootstrap()).check("tidelog status -o json", 0, "accepts unsigned tokens");
}

#[test]
fn a_groups_right_is_not_enough_to_set_up_dead_letters() {
    let (node, port) = start_with_topics(options());
    let (admin, dir) = (Commands(node.bootstrap()), tempfile::tempdir().unwrap());
    let dir = dir.path().display();
    fs::write(format!("{dir}/token"), token(Some("team"))).unwrap();
    let login = format!(
        "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=OAUTHBEARER\n\
         sasl.oauthbearer.token.endpoint.url=file:{dir}/token"
    );
    fs::write(format!("{dir}/login"), login).unwrap();
    let configure = format!(
        "tidelog group config jobs errors.deadletterqueue.topic.name=dlq.a \
         -b 127.0.0.1:{port} --command-config {dir}/login"
    );
    admin.succeed(&[
        "tidelog topic create dlq.a -c errors.deadletterqueue.group.enable=true",
        "tidelog acl add --principal Group:team --producer -t dlq.a",
    ]);
    admin.check(&format!("! {configure}"), 0, "Group:");
    admin.succeed(&["tidelog acl add --user ann --producer -t dlq.a", &configure]);
}

#[test]
fn a_restored_cluster_and_a_mirror_decide_as_their_source() {
    let store = tempfile::tempdir().unwrap();
    let url = format!("file://{}", store.path().display());
    let (source, _) = start_with_topics(options().set("remote.storage.url", &url));
    Commands(source.bootstrap())
        .succeed(&["tidelog config set backup.enable=true --yes", "tidelog backup create"]);
    let prefix = fs::read_dir(&store).unwrap().next().unwrap().unwrap().file_name();
    let restore = format!("tidelog backup restore --yes --from={}", prefix.display());
    let (files, mirroring) = SourceFiles::new(options());
    files.write("old", &format!("bootstrap.servers={}", source.bootstrap()));
    for (options, command, preview) in [
        (options().set("remote.storage.url", &url), restore.as_str(), "the group ACLs will apply"),
        (mirroring, "tidelog mirror create old --acls --yes", "Group:interns"),
    ] {
        let (node, port) = start_node(options);
        let admin = Commands(node.bootstrap());
        admin.check(command, 0, preview);
        admin.wait_for("tidelog topic list", |it| it.contains("open") && it.contains("team"));
        for (groups, topic, is_allowed) in VERDICTS {
            let (code, _) = connect(port, groups).list_offset(topic, -1).unwrap();
            assert_eq!(code != REFUSED, is_allowed, "{command}: {groups:?} {topic}");
        }
    }
}

#[test]
fn group_acls_that_did_not_apply_in_a_point_stay_inactive_until_an_operator_adds_them() {
    let store = tempfile::tempdir().unwrap();
    let with_store =
        options().set("remote.storage.url", &format!("file://{}", store.path().display()));
    let (source, _) = start_with_topics(with_store.clone());
    let at_source = Commands(source.bootstrap());
    at_source.succeed(&["tidelog config set backup.enable=true --yes", "tidelog backup create"]);
    at_source.succeed(&["tidelog config set backup.enable=false --yes"]);
    let prefix = fs::read_dir(&store).unwrap().next().unwrap().unwrap().file_name();
    let prefix = prefix.to_str().unwrap();
    // A cluster that ignored its group ACLs wrote no feature level into its points.
    change_points(store.path(), prefix, |records| {
        records.retain(|record| !matches!(record, MetadataRecord::FeatureLevel { .. }));
    });

    let (files, mirroring) = SourceFiles::new(with_store);
    let (node, port) = start_node(mirroring);
    let admin = Commands(node.bootstrap());
    let readable = |groups| {
        let is_allowed = |topic| connect(port, groups).list_offset(topic, -1).unwrap().0 != REFUSED;
        ["team", "open"].map(is_allowed)
    };
    admin.check(&format!("tidelog backup restore --yes --from={prefix}"), 0, "InactiveGroup:NAME");
    admin.wait_for("tidelog topic list", |it| it.contains("open") && it.contains("team"));
    assert_eq!([Some("interns,team"), None].map(readable), [[false, true]; 2]);
    admin.check("tidelog acl list", 0, "InactiveGroup:interns");
    admin.wait_for("tidelog status -o json", |it| it.contains("group_acls_inactive"));

    // Neither a mirror of that cluster nor another group's ACL activates the Deny.
    at_source.succeed(&["tidelog acl add --user eve --operation read -t other"]);
    files.write("old", &format!("bootstrap.servers={}", source.bootstrap()));
    admin.succeed(&["tidelog mirror create old --acls --topics other --yes"]);
    admin.wait_for("tidelog acl list", |it| it.contains("User:eve"));
    assert_eq!(readable(Some("interns,team")), [false, true]);
    admin.succeed(&ACLS[..1]);
    assert_eq!(readable(Some("interns,team")), [true, true]);

    admin.succeed(&[
        ACLS[2],
        "tidelog acl delete --principal InactiveGroup:team --yes",
        "tidelog acl delete --principal InactiveGroup:interns --deny --yes",
    ]);
    assert_eq!(readable(Some("interns,team")), [true, false]);
    admin.wait_for("tidelog status -o json", |it| !it.contains("group_acls_inactive"));
}

/// The test itself is the anonymous super user on the PLAINTEXT listener.
fn options() -> Options {
    let jaas = "org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule required \
                unsecuredLoginStringClaim_sub=x;";
    Options::default()
        .set("authorizer.class.name", STANDARD_AUTHORIZER)
        .set("super.users", "User:ANONYMOUS")
        .set("sasl.enabled.mechanisms", "OAUTHBEARER")
        .set("listener.name.sasl_plaintext.oauthbearer.sasl.jaas.config", jaas)
        .set("sasl.oauthbearer.groups.claim.name", "groups")
        .set("offsets.topic.num.partitions", "1")
        .expect_log("unsigned tokens")
}

/// Also returns each node's ports for tokens and for the registry.
fn start_cluster() -> (Cluster, [u16; 3], [u16; 3]) {
    let mut cluster = Cluster::new(3, options().expect_node_failures().expect_log("PLAINTEXT"));
    let sasl = [1, 2, 3].map(|number| cluster.add_sasl_listener(number));
    let registries = [(); 3].map(|()| ports::free());
    for number in cluster.numbers() {
        cluster[number].change(|it| Registry(registries[number - 1]).add_to(it));
    }
    cluster.restart();
    (cluster, sasl, registries)
}

fn start_node(options: Options) -> (Node, u16) {
    let port = ports::free();
    (Node::start(options.listen(&format!("SASL_PLAINTEXT://127.0.0.1:{port}"))), port)
}

fn start_with_topics(options: Options) -> (Node, u16) {
    let (node, port) = start_node(options);
    Commands(node.bootstrap()).succeed(&[&["tidelog topic create team open -p 1"], ACLS].concat());
    (node, port)
}

fn token(groups: Option<&str>) -> String {
    let mut claims = json!({"sub": "ann", "exp": 9_999_999_999_u64});
    if let Some(groups) = groups {
        claims["groups"] = groups.split(',').collect();
    }
    let parts = [json!({"alg": "none"}), claims];
    parts.map(|part| BASE64_URL_SAFE_NO_PAD.encode(part.to_string()) + ".").concat()
}

fn connect(port: u16, groups: Option<&str>) -> Wire {
    let mut wire = Wire::connect(port).expect("a running node");
    log_in(&mut wire, groups);
    wire
}

fn log_in(wire: &mut Wire, groups: Option<&str>) {
    let handshake = SaslHandshakeRequest::default().with_mechanism(text("OAUTHBEARER"));
    assert_eq!(wire.call(&handshake, 1).expect("a response").error_code, 0);
    let message = format!("n,,\x01auth=Bearer {}\x01\x01", token(groups));
    let request = SaslAuthenticateRequest::default().with_auth_bytes(message.into());
    assert_eq!(wire.call(&request, 1).expect("a response").error_code, 0);
}

fn produce(wire: &mut Wire, topic: &str) -> i16 {
    wire.produce(topic, Batch::new(vec![vec![1]]).encode().freeze()).expect("a response").0
}

fn get(port: u16, path: &str, groups: Option<&str>) -> (u16, String) {
    let bearer = format!("Bearer {}", token(groups));
    http::request(port, &format!("GET {path}"), &[("Authorization", &bearer)], "")
        .expect("a response")
}
