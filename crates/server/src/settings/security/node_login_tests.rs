//! Tests which settings make nodes log in to each other, and as which user.

use std::{fs, time::Duration};

use tidelog_security::tls::CertificateAuthority;

use crate::settings::{LoadedSettings, tests::StartupInput};

/// Loads a broker's file with the protocols of `IN` and `CONTROLLER`, and further settings. Returns
/// the node's user, or "mutual TLS", or the problem.
fn load([inter_broker, controller]: [&str; 2], set: &[&str]) -> (String, LoadedSettings) {
    let (dir, ca) = (tempfile::tempdir().unwrap(), CertificateAuthority::generate("ca").unwrap());
    let issued = ca.issue("node", &[], Duration::from_secs(3600)).unwrap();
    let (dir, package) = (dir.path().display(), "org.apache.kafka.common.security");
    let keystore = [issued.key_pem.expose(), &issued.certificate_pem].concat();
    fs::write(format!("{dir}/node.pem"), keystore).unwrap();
    fs::write(format!("{dir}/ca.pem"), ca.certificate_pem()).unwrap();
    let text = format!(
        "listeners=IN://:1
        cluster.seeds=localhost:2,localhost:3
        controller.listener.names=CONTROLLER
        inter.broker.listener.name=IN
        listener.security.protocol.map=IN:{inter_broker},CONTROLLER:{controller}
        ssl.keystore.location={dir}/node.pem
        ssl.truststore.location={dir}/ca.pem
        sasl.mechanism.controller.protocol=PLAIN
        sasl.mechanism.inter.broker.protocol=SCRAM-SHA-512
        listener.name.controller.plain.sasl.jaas.config=\
            {package}.plain.PlainLoginModule required username=c password=x;
        listener.name.in.scram-sha-512.sasl.jaas.config=\
            {package}.scram.ScramLoginModule required username=b password=y;"
    );
    let file = Some(("server.properties", &*text));
    let (mut loaded, _) = StartupInput { file, set, ..StartupInput::default() }.load();
    let outcome = match loaded.load_tls().map(|tls| tls.node_login) {
        Some(Some(login)) => format!("login as {}", login.credentials.user),
        Some(None) => "mutual TLS".to_owned(),
        None => loaded.problems[0].text.clone(),
    };
    (outcome, loaded)
}

#[test]
fn a_node_logs_in_unless_its_certificate_identifies_it_and_stops_if_nothing_does() {
    const SASL: [&str; 2] = ["SASL_SSL", "PLAINTEXT"];
    let unlisted = "the list lacks this node's own certificate";
    for (protocols, set, expected) in [
        (SASL, &[][..], "login as b"),
        (["SASL_SSL", "SASL_PLAINTEXT"], &[], "login as c"),
        (["SASL_SSL", "SSL"], &["cluster.node.principals=User:CN=node"], "mutual TLS"),
        (["SSL", "PLAINTEXT"], &["super.users=User:CN=node;User:c"], "mutual TLS"),
        (["SSL", "PLAINTEXT"], &["super.users=User:c"], "login as c"),
        (["SASL_SSL", "SSL"], &["super.users=User:admin"], "login as b"),
        (["SSL", "PLAINTEXT"], &["super.users=User:admin"], unlisted),
        (["SASL_SSL", "SSL"], &["cluster.node.principals=User:CN=typo"], unlisted),
        (SASL, &["cluster.node.principals=User:CN=node"], "add User:b to"),
        (SASL, &["sasl.mechanism.inter.broker.protocol=OAUTHBEARER"], "write PLAIN, SCRAM"),
        (SASL, &["sasl.mechanism.inter.broker.protocol=PLAIN"], "Write listener.name.in.plain."),
    ] {
        let (outcome, _) = load(protocols, set);
        assert!(outcome.contains(expected), "{protocols:?} {set:?}: {outcome}");
    }
}

#[test]
fn an_unlisted_certificate_is_a_nodes_only_if_it_bypasses_no_login_and_no_acl() {
    const ACLS: &str =
        "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer";
    let refused = "This node's is User:CN=node";
    for (protocols, set, expected) in [
        (["SSL", "SSL"], &[ACLS][..], refused),
        (["SSL", "PLAINTEXT"], &[ACLS], refused),
        (["SASL_SSL", "SSL"], &[], refused),
        (["SSL", "SSL"], &[ACLS, "super.users=User:CN=node"], "mutual TLS"),
        (["SSL", "PLAINTEXT"], &["ssl.client.auth=required"], "mutual TLS"),
        (["PLAINTEXT", "SSL"], &[], "mutual TLS"),
        (["SASL_SSL", "SASL_SSL"], &[ACLS], "login as c"),
    ] {
        let (outcome, _) = load(protocols, set);
        assert!(outcome.contains(expected), "{protocols:?} {set:?}: {outcome}");
    }
}

#[test]
fn tls_beside_a_login_checks_what_the_file_asks_for() {
    let required = "ssl.client.auth=required";
    for (protocols, set, expected) in [
        (["SASL_SSL", "SASL_SSL"], required, ["none", "https"]),
        (["SSL", "SASL_SSL"], required, ["required", "https"]),
        (["SASL_SSL", "PLAINTEXT"], "listener.name.in.ssl.client.auth=required", ["required", ""]),
        (
            ["SASL_SSL", "PLAINTEXT"],
            "ssl.endpoint.identification.algorithm=https",
            ["none", "https"],
        ),
        (["SASL_SSL", "PLAINTEXT"], "ssl.truststore.location=", ["none", "https"]),
    ] {
        let settings = load(protocols, &[set]).1.settings;
        let tls = settings.tls_beside_login(&settings.broker.node_tls_listener().unwrap());
        let found = [tls.client_auth, tls.endpoint_identification_algorithm];
        assert_eq!(found, expected, "{protocols:?} {set}");
    }
}

#[test]
fn a_broker_names_the_lines_that_open_controllers_need() {
    assert_eq!(load(["SASL_SSL", "SASL_SSL"], &[]).1.warnings, []);
    let [warning] = &load(["SASL_SSL", "PLAINTEXT"], &[]).1.warnings[..] else { panic!() };
    for line in ["CONTROLLER:SASL_SSL", "controller.protocol=PLAIN", "controller.plain.sasl.jaas"] {
        assert!(warning.text.contains(line), "{}", warning.text);
    }
}
