//! Certificates for the nodes of a test cluster, and the settings that use them.

use std::{fs, time::Duration};

use tidelog_security::tls::CertificateAuthority;
use tidelog_tests::{cluster::Cluster, node::Options};

/// The common name in the certificates of all nodes.
pub const NODE: &str = "node";
pub const PLAINTEXT_ALLOWED: &str = "cluster.plaintext.allowed";
pub const DAY: Duration = Duration::from_secs(86_400);
/// The warning of a node that starts with TLS, but admits nodes without it.
pub const STILL_OPEN: &str = "cluster.plaintext.allowed is true";

/// Replaces a node's keystore with a new key and certificate.
pub fn issue(
    authority: &CertificateAuthority,
    (cluster, node): (&Cluster, usize),
    common_name: &str,
    validity: Duration,
) {
    let issued = authority.issue(common_name, &["127.0.0.1"], validity).expect("a key");
    let pair = [issued.key_pem.expose(), &issued.certificate_pem].concat();
    replace(cluster, &format!("keystore-{node}.pem"), &pair);
}

/// Replaces a node's truststore.
pub fn trust(authorities: &[&CertificateAuthority], (cluster, node): (&Cluster, usize)) {
    let certificates: String = authorities.iter().map(|it| it.certificate_pem()).collect();
    replace(cluster, &format!("truststore-{node}.pem"), &certificates);
}

/// Gives a node a certificate, and returns what adds TLS between nodes to its options.
pub fn with_tls(
    authority: &CertificateAuthority,
    (cluster, node): (&Cluster, usize),
) -> impl FnOnce(Options) -> Options + use<> {
    issue(authority, (cluster, node), NODE, DAY);
    trust(&[authority], (cluster, node));
    let [keystore, truststore] = ["keystore", "truststore"]
        .map(|store| cluster.scratch_path(&format!("{store}-{node}.pem")).display().to_string());
    move |options| {
        options
            .set("listener.security.protocol.map", "CONTROLLER:SSL")
            .set("ssl.keystore.location", &keystore)
            .set("ssl.truststore.location", &truststore)
            .set("ssl.reload.interval.ms", "50")
            .set("cluster.node.principals", &format!("User:CN={NODE}"))
    }
}

/// Replaces a file atomically, so that a node never reads half of it.
fn replace(cluster: &Cluster, name: &str, text: &str) {
    let temporary = cluster.scratch_path("next.pem");
    fs::write(&temporary, text).expect("a scratch file");
    fs::rename(temporary, cluster.scratch_path(name)).expect("a scratch file");
}
