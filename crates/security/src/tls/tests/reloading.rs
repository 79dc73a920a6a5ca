//! Renewed certificates and truststores, and their metrics.

use std::{
    sync::{Mutex, mpsc},
    time::SystemTime,
};

use prometheus::{Registry, TextEncoder};
use rustls::{CertificateError, client::Resumption};

use super::*;

/// Kubernetes swaps a link, and a broker that watches the file misses it (koperator#827).
#[test]
fn a_swapped_link_is_followed_and_a_bad_pair_changes_nothing() {
    let (files, now) = (Files::new(), SystemTime::now());
    files.issue("first");
    files.issue("second");
    let expired = files.authority.issue_between("expired", &["localhost"], now - DAY, now - DAY);
    files.write_issued("expired", &expired.unwrap());
    files.run("touch -r first.pem second.pem; cat first.key second.crt > mixed.pem");
    files.run("ln -s first.pem current");
    let server = ServerTls::load(&files.settings("keystore.location=current")).unwrap();
    let client = client_config(&files.settings("truststore.location=ca.crt")).unwrap();
    for (target, outcome, served) in [
        ("first.pem", Some(false), "CN=first"),
        ("expired.pem", None, "CN=first"),
        ("mixed.pem", None, "CN=first"),
        ("missing.pem", None, "CN=first"),
        ("second.pem", Some(true), "CN=second"),
    ] {
        files.run(&format!("ln -sf {target} current"));
        assert_eq!(server.reload(None).ok(), outcome, "{target}");
        let (end, _) = handshake(server.config(), Arc::clone(&client)).unwrap();
        assert_eq!(server.principal(end.peer_certificates().unwrap()).unwrap().name(), served);
    }
}

#[test]
fn a_client_cannot_resume_a_session_past_a_new_truststore() {
    for version in ["TLSv1.2", "TLSv1.3"] {
        let files = Files::new();
        files.issue("node");
        files.run("cp ca.crt trust.pem");
        let words = format!("keystore.location=node.pem client.auth=required protocol={version}");
        let settings = files.settings(&format!("{words} truststore.location=trust.pem"));
        let server = ServerTls::load(&settings).unwrap();
        let mut client = Arc::unwrap_or_clone(client_config(&settings).unwrap());
        client.resumption = Resumption::default();
        let client = Arc::new(client);
        assert_eq!(handshake(server.config(), Arc::clone(&client)).err(), None);

        files.write("trust.pem", CertificateAuthority::generate("new").unwrap().certificate_pem());
        assert_eq!(server.reload(None), Ok(true));
        let error = handshake(server.config(), client).err();
        assert_eq!(error, Some(CertificateError::UnknownIssuer.into()), "{version}");
    }
}

/// Lets a test decide when the reloader's thread reloads.
struct Stepped {
    tls: ServerTls,
    steps: Mutex<mpsc::Receiver<bool>>,
}

impl Reloadable for Stepped {
    fn reload(&self, host: Option<&str>) -> Result<bool, TlsError> {
        let steps = self.steps.lock().expect("one thread");
        while steps.recv() == Ok(false) {}
        self.tls.reload(host)
    }

    fn keystore(&self) -> KeystoreBytes {
        self.tls.keystore()
    }

    fn restore(&self, keystore: KeystoreBytes, host: &str) -> Result<bool, TlsError> {
        self.tls.restore(keystore, host)
    }

    fn certificates(&self) -> Vec<CertificateSummary> {
        self.tls.certificates()
    }
}

#[test]
fn metrics_follow_the_certificates_in_use() {
    let (files, registry) = (Files::new(), Registry::new());
    let start = SystemTime::now() - DAY;
    let renew = |name, days: u32| {
        let issued = files.authority.issue_between(name, &[], start, start + days * DAY);
        files.write_issued("node", &issued.unwrap());
    };
    let expected = |name, days: u64, is_failing: u8| {
        let labels = format!("{{listener=\"L\",store=\"keystore\",subject=\"CN={name}\"}}");
        let end = start.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs() + days * 86_400;
        [
            format!("tidelog_tls_certificate_expiry_timestamp_seconds{labels} {end}"),
            format!("tidelog_tls_certificate_lifetime_seconds{labels} {}", days * 86_400),
            format!("tidelog_tls_reload_failing{{listener=\"L\"}} {is_failing}"),
        ]
    };
    renew("first", 2);
    let tls = ServerTls::load(&files.settings("keystore.location=node.pem")).unwrap();
    let (step, steps) = mpsc::sync_channel(0);
    let tls = Arc::new(Stepped { tls, steps: steps.into() });
    let kept_dir = files.dir.path().join("kept");
    let listeners = vec![ReloadedListener { name: "L".to_owned(), host: None, kept_dir, tls }];
    let _reloader = CertificateReloader::start(listeners, Duration::ZERO, &registry).unwrap();
    let samples = || {
        // The thread receives this message only after it has finished the previous reload.
        step.send(false).unwrap();
        let page = TextEncoder::new().encode_to_string(&registry.gather()).unwrap();
        page.lines().filter(|line| !line.starts_with('#')).map(str::to_owned).collect::<Vec<_>>()
    };
    assert_eq!(samples(), expected("first", 2, 0));
    files.write("node.pem", "");
    step.send(true).unwrap();
    assert_eq!(samples(), expected("first", 2, 1));
    renew("second", 3);
    step.send(true).unwrap();
    assert_eq!(samples(), expected("second", 3, 0));
}

#[test]
fn a_node_keeps_its_certificate_if_the_new_one_has_another_principal() {
    let files = Files::new();
    let renew = |name| files.write_issued("node", &files.authority.issue(name, &[], DAY).unwrap());
    renew("node");
    let settings = files.settings("keystore.location=node.pem truststore.location=ca.crt");
    let tls = NodeTls::load(&settings).unwrap();
    renew("other");
    let message = files.message(&tls.reload(None).unwrap_err());
    assert!(message.contains("for User:CN=other, but this node runs as User:CN=node"), "{message}");
    assert_eq!(tls.own_principal().unwrap().as_str(), "User:CN=node");
    renew("node");
    assert_eq!(tls.reload(None), Ok(true));
}

#[test]
fn a_renewal_must_name_the_advertised_host_as_well_as_its_predecessor() {
    let files = Files::new();
    let renew = |(name, hosts): (&str, &[&str])| {
        files.write_issued("node", &files.authority.issue(name, hosts, DAY).unwrap());
    };
    let host = "a.example.com";
    let (listed, other) = (("node", &[host, "10.0.0.1"][..]), ("node", &["b.example.com"][..]));
    for (advertised, old, new, is_accepted) in [
        (host, listed, other, false),
        ("10.0.0.1", listed, ("node", &[host][..]), false),
        (host, listed, (host, &[]), false),
        (host, (host, &[]), ("node", &[]), false),
        (host, ("*.example.com", &[]), (host, &["b.example.com"]), false),
        (host, listed, ("renamed", &[host]), true),
        (host, listed, ("node", &["*.example.com"]), true),
        (host, (host, &[]), listed, true),
        // The clients of such a listener check no host name, or use another one.
        (host, other, ("node", &[]), true),
    ] {
        renew(old);
        let server = ServerTls::load(&files.settings("keystore.location=node.pem")).unwrap();
        renew(new);
        assert_eq!(server.reload(Some(advertised)).is_ok(), is_accepted, "{old:?} to {new:?}");
    }

    let settings = files.settings("keystore.location=node.pem truststore.location=ca.crt");
    renew(listed);
    let mutual = NodeTls::load(&settings).unwrap();
    let with_login = NodeTls::load_for_login(&settings).unwrap();
    renew(other);
    assert_eq!(mutual.reload(Some(host)), Ok(true), "mutual TLS checks no host names");
    let message = files.message(&with_login.reload(Some(host)).unwrap_err());
    assert!(message.contains("lacks the advertised host a.example.com"), "{message}");
}

#[test]
fn a_copy_of_the_keystore_that_has_failed_is_repeated() {
    let files = Files::new();
    files.issue("node");
    let old = files.read("node.pem");
    let tls = ServerTls::load(&files.settings("keystore.location=node.pem")).unwrap();
    files.write_issued("node", &files.authority.issue("new", &["elsewhere"], DAY).unwrap());
    let (step, steps) = mpsc::sync_channel(0);
    let tls = Arc::new(Stepped { tls, steps: steps.into() });
    let kept_dir = files.dir.path().join("kept");
    std::fs::write(&kept_dir, "a file blocks the copy").unwrap();
    let host = Some("localhost".to_owned());
    let listener = ReloadedListener { name: "L".to_owned(), host, kept_dir: kept_dir.clone(), tls };
    let _reloader = CertificateReloader::start(vec![listener], Duration::ZERO, &Registry::new());
    // The thread receives a step only after it has finished the previous reload.
    let reload = || [true, false].into_iter().for_each(|it| step.send(it).unwrap());
    reload();
    std::fs::remove_file(&kept_dir).unwrap();
    reload();
    assert_eq!(files.read("kept/0"), old);
}

#[test]
fn a_start_uses_the_kept_keystore_only_while_the_renewal_lacks_the_advertised_host() {
    let (files, now) = (Files::new(), SystemTime::now());
    files.issue("old");
    let expired = files.authority.issue_between("expired", &["localhost"], now - DAY, now - DAY);
    files.write_issued("expired", &expired.unwrap());
    files.write_issued("new", &files.authority.issue("new", &["elsewhere"], DAY).unwrap());
    for (kept, advertised, served) in [
        ("old.pem", "localhost", "CN=old"),
        ("old.pem", "elsewhere", "CN=new"),
        ("expired.pem", "localhost", "CN=new"),
    ] {
        let kept_dir = files.dir.path().join("kept/L");
        kept_keystore::write(&kept_dir, &KeystoreBytes(vec![files.read(kept).into()])).unwrap();
        assert_eq!(files.run("stat -c %a kept kept/L/0"), "700\n600\n");
        let tls = Arc::new(ServerTls::load(&files.settings("keystore.location=new.pem")).unwrap());
        let listener = ReloadedListener {
            name: "L".to_owned(),
            host: Some(advertised.to_owned()),
            kept_dir: kept_dir.clone(),
            tls: Arc::clone(&tls) as _,
        };
        let reloader = CertificateReloader::start(vec![listener], DAY, &Registry::new()).unwrap();
        assert_eq!(presented(&*tls), [served], "{kept} {advertised}");
        let is_refused = served == "CN=old";
        let is_failing = !reloader.failing_listeners()().is_empty();
        assert_eq!(
            (is_failing, kept_dir.exists()),
            (is_refused, is_refused),
            "{kept} {advertised}"
        );
    }
}
