//! Tests HTTPS and logins on the admin port, with `curl`, `tidelog status` and `tidelog bench`.

use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    net::TcpStream,
    process::Command,
    time::{Duration, Instant, UNIX_EPOCH},
};

use base64::{
    Engine as _,
    prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD},
};
use serde_json::json;
use tempfile::TempDir;
use tidelog_security::tls::CertificateAuthority;
use tidelog_tests::{
    external_programs::{finish, on_path, tidelog, wait_until},
    http,
    node::{NODE_TIMEOUT, Node, Options},
    ports,
    short_loads::run_until_measured,
    status::{succeed, unwrapped},
};

const USERS: &str =
    "SCRAM-SHA-256=[name=root,password=hunter2] SCRAM-SHA-256=[name=alice,password=hunter3]";
const ACLS: [(&str, &str); 2] = [
    ("authorizer.class.name", "org.apache.kafka.metadata.authorizer.StandardAuthorizer"),
    ("super.users", "User:root"),
];
const FAR_FUTURE_SECONDS: u64 = 4_000_000_000;
/// Asks for certificates on the admin port, and makes their CN the user's name.
const CERTIFICATES: [(&str, &str); 3] = [
    ("listener.name.admin.ssl.client.auth", "requested"),
    ("listener.name.admin.ssl.truststore.location", "DIR/ca.pem"),
    ("listener.name.admin.ssl.principal.mapping.rules", "RULE:^CN=(.*)$/$1/"),
];
/// Accepts unsigned tokens besides passwords.
const TOKENS: [(&str, &str); 2] = [
    ("sasl.enabled.mechanisms", "SCRAM-SHA-256,OAUTHBEARER"),
    (
        "listener.name.sasl_ssl.oauthbearer.sasl.jaas.config",
        "org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule required \
         unsecuredLoginStringClaim_sub=\"broker\";",
    ),
];

/// A node whose only listener is SASL_SSL, and a directory with keys and client settings.
struct ClosedNode {
    node: Node,
    dir: TempDir,
    authority: CertificateAuthority,
    bootstrap: String,
    /// The URL of the admin port.
    url: String,
}

impl ClosedNode {
    /// `DIR` in a setting's value stands for the directory.
    fn start(scheme: &str, settings: &[(&str, &str)]) -> ClosedNode {
        let dir = TempDir::new().expect("a directory");
        let authority = CertificateAuthority::generate("CA").expect("a CA");
        let path = dir.path().display().to_string();
        let node = Node::at(dir.path().join("data"), Options::default());
        let bootstrap = format!("127.0.0.1:{}", ports::free());
        let url = format!("{scheme}://127.0.0.1:{}", node.admin_port());
        let mut closed = ClosedNode { node, dir, authority, bootstrap, url };
        closed.write("ca.pem", closed.authority.certificate_pem());
        closed.issue("node.pem", "node");
        for (user, password) in [("root", "hunter2"), ("alice", "hunter3")] {
            closed.issue(&format!("{user}.pem"), user);
            let properties = format!(
                "security.protocol=SASL_SSL\nssl.ca.location=ca.pem\n\
                 sasl.mechanism=SCRAM-SHA-256\nsasl.username={user}\nsasl.password={password}\n"
            );
            closed.write(&format!("{user}.properties"), &properties);
        }
        let mut options = Options::default()
            .arguments(&["serve"])
            .set("log.dirs", &format!("{path}/data"))
            .set("listeners", &format!("SASL_SSL://{}", closed.bootstrap))
            .set("admin.listener", &closed.url)
            .set("ssl.keystore.location", &format!("{path}/node.pem"))
            .set("sasl.enabled.mechanisms", "SCRAM-SHA-256")
            .env("KAFKA_SASL_SCRAM_INITIAL_USERS", USERS)
            .expect_log("OAUTHBEARER accepts unsigned tokens")
            .expect_log("settings without effect here: sasl.enabled.mechanisms;")
            .expect_log("cannot reload TLS");
        for (key, value) in settings {
            options = options.set(key, &value.replace("DIR", &path));
        }
        closed.node.change(|_| options);
        closed.node.restart();
        closed
    }

    fn issue(&self, file: &str, name: &str) {
        let hosts = ["localhost", "127.0.0.1"];
        let issued = self.authority.issue(name, &hosts, Duration::from_hours(1)).expect("a key");
        self.write(file, &format!("{}{}", issued.key_pem.expose(), issued.certificate_pem));
    }

    /// Replaces a file atomically, because the node may be reading it.
    fn write(&self, file: &str, content: &str) {
        let new = self.dir.path().join("new");
        fs::write(&new, content).expect("a writable directory");
        fs::rename(new, self.dir.path().join(file)).expect("a writable directory");
    }

    /// Returns the status and the body. The status is 0 without a response.
    fn curl(&self, page: &str, arguments: &str) -> (u16, String) {
        let mut curl = on_path("curl");
        curl.args(["--silent", "--noproxy", "*", "--cacert", "ca.pem", "-w", "%{http_code}"]);
        curl.args(arguments.split_whitespace()).arg(format!("{}{page}", self.url));
        curl.current_dir(&self.dir);
        let mut body = String::from_utf8(finish(curl, "").stdout).expect("text");
        let status = body.split_off(body.len() - 3);
        (status.parse().expect("a status"), body)
    }

    /// Starts a tail of the topic `t`, and returns its further lines unless the node refuses it.
    fn tail(&self, authorization: &str) -> Option<impl Iterator<Item = String> + use<>> {
        let request = format!(
            "GET /console/topics/t/records?tail=1&format=events HTTP/1.1\r\n\
             Host: localhost\r\nAuthorization: {authorization}\r\n\r\n"
        );
        let mut socket = TcpStream::connect(("127.0.0.1", self.node.admin_port())).expect("a node");
        socket.write_all(request.as_bytes()).expect("a running node");
        let deadline = Instant::now() + NODE_TIMEOUT;
        let lines = BufReader::new(socket).lines().map_while(Result::ok);
        let mut lines = lines.take_while(move |_| Instant::now() < deadline);
        lines.any(|line| line.contains("data-state=\"running\"")).then_some(lines)
    }

    /// Runs `tidelog` as a user, and returns its exit code and all its output.
    fn command(&self, user: &str, arguments: &str) -> (i32, String) {
        let mut command = Command::new(tidelog());
        command.args(arguments.split(' ')).args(["--bootstrap-servers", &self.bootstrap]);
        command.args(["--command-config", &format!("{user}.properties")]).current_dir(&self.dir);
        let output = finish(command, "");
        let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("text");
        (output.status.code().expect("an exit"), text)
    }
}

fn basic(user_and_password: &str) -> String {
    format!("Basic {}", BASE64_STANDARD.encode(user_and_password))
}

/// Like [`bearer`], but as a browser sends a token, and beside the name of a super user.
fn as_password(user: &str, expiry_seconds: u64) -> String {
    bearer(user, expiry_seconds).replace("--oauth2-bearer ", "-u root:")
}

/// Returns the arguments with which `curl` sends an unsigned token.
fn bearer(user: &str, expiry_seconds: u64) -> String {
    let parts = [json!({"alg": "none"}), json!({"sub": user, "exp": expiry_seconds})];
    let token = parts.map(|part| BASE64_URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    format!("--oauth2-bearer {token}.")
}

#[test]
fn metrics_need_a_login_and_describe_on_the_cluster() {
    let closed = ClosedNode::start("https", &[&ACLS[..], &CERTIFICATES, &TOKENS].concat());
    let other = CertificateAuthority::generate("other").unwrap();
    let stranger = other.issue("root", &[], Duration::from_hours(1)).unwrap();
    closed.write("stranger.pem", &(stranger.certificate_pem + stranger.key_pem.expose()));
    let alice = ["-u alice:hunter3", "--cert alice.pem", &bearer("alice", FAR_FUTURE_SECONDS)];
    for (arguments, expected) in [
        ("", 401),
        ("-u root:hunter2", 200),
        ("-u root:hunter3", 401),
        ("--cert root.pem", 200),
        ("--cert root.pem -u root:hunter3", 401),
        ("--cert stranger.pem", 0),
        (&bearer("root", FAR_FUTURE_SECONDS), 200),
        (&bearer("root", 1), 401),
        (&as_password("root", FAR_FUTURE_SECONDS), 200),
        (&as_password("root", 1), 401),
        (&as_password("alice", FAR_FUTURE_SECONDS), 403),
    ] {
        let (status, body) = closed.curl("/metrics", arguments);
        assert_eq!((status, body.contains("tidelog_")), (expected, expected == 200), "{arguments}");
    }
    closed.node.wait_for_log("add the CA that signed the certificate to the truststore");
    assert_eq!(closed.curl("/metrics", "-u root:x"), closed.curl("/metrics", "-u nobody:x"));
    for arguments in alice {
        let refusal = (403, "User:alice lacks Describe on the cluster\n".to_owned());
        assert_eq!(closed.curl("/metrics", arguments), refusal);
    }

    let grant = "acl add --user alice --operation Describe --cluster";
    let (code, output) = closed.command("root", grant);
    assert_eq!(code, 0, "{output}");
    assert_eq!(alice.map(|arguments| closed.curl("/metrics", arguments).0), [200; 3]);
    assert!(!closed.node.log_text().contains("hunter"));
}

#[test]
fn probes_need_neither_tls_nor_a_login() {
    let required = [("listener.name.admin.ssl.client.auth", "required")];
    let closed = ClosedNode::start("https", &[&CERTIFICATES[..], &required].concat());
    closed.node.wait_for_log(&format!("metrics   {}/metrics", closed.url));
    let pages = ["/healthz", "/readyz", "/version", "/metrics"];
    let plain = pages.map(|page| http::get(closed.node.admin_port(), page).unwrap().0);
    assert_eq!(plain, [200, 200, 200, 403]);
    assert_eq!(pages.map(|page| closed.curl(page, "").0), [0; 4]);
    assert_eq!(pages.map(|page| closed.curl(page, "--cert alice.pem").0), [200; 4]);
}

#[test]
fn anonymous_readers_are_admitted_only_like_anonymous_clients_or_by_a_setting() {
    let plaintext = || format!("PLAINTEXT://127.0.0.1:{}", ports::free());
    let everyone = ("allow.everyone.if.no.acl.found", "true");
    let public = ("admin.metrics.anonymous", "true");
    for (has_plaintext, settings, expected) in [
        (false, &[][..], 401),
        (false, &[ACLS[0], everyone], 401),
        (false, &[ACLS[0], ACLS[1], public], 200),
        (true, &[], 200),
        (true, &ACLS, 401),
        (true, &[ACLS[0], everyone], 200),
    ] {
        let listeners = format!("SASL_SSL://127.0.0.1:{},{}", ports::free(), plaintext());
        let listeners = has_plaintext.then_some(("listeners", &*listeners));
        let closed = ClosedNode::start("http", &[settings, listeners.as_slice()].concat());
        assert_eq!(closed.curl("/metrics", "").0, expected, "{has_plaintext} {settings:?}");
        assert_eq!(closed.curl("/metrics", "-u root:hunter2").0, 200);
    }
}

#[test]
fn the_admin_port_follows_a_renewed_certificate_and_reports_a_bad_one() {
    let own = ("listener.name.admin.ssl.keystore.location", "DIR/alice.pem");
    let closed = ClosedNode::start("https", &[own, ("ssl.reload.interval.ms", "20")]);
    let wait_for = |sample: &str| {
        let metrics = || closed.curl("/metrics", "-u root:hunter2").1;
        wait_until(sample, NODE_TIMEOUT, || metrics().contains(sample));
    };
    wait_for("{listener=\"admin\",store=\"keystore\",subject=\"CN=alice\"}");
    closed.write("alice.pem", closed.authority.certificate_pem());
    wait_for("tidelog_tls_reload_failing{listener=\"admin\"} 1");
    let (code, output) = closed.command("root", "status");
    let output = unwrapped(&output);
    assert!(code == 5 && output.contains("can't reload the certificates of admin"), "{output}");
    closed.issue("alice.pem", "renewed");
    wait_for("{listener=\"admin\",store=\"keystore\",subject=\"CN=renewed\"}");
    let errors: Vec<_> = closed.node.log().into_iter().filter(|it| it.contains("ERROR")).collect();
    assert!(matches!(&errors[..], [only] if only.contains("alice.pem): there is no private key")));
}

#[test]
fn a_renewal_without_the_advertised_host_is_refused_and_status_names_the_host() {
    let mut closed = ClosedNode::start("https", &[("ssl.reload.interval.ms", "20")]);
    let issued = closed.authority.issue("node", &["localhost"], Duration::from_hours(1)).unwrap();
    closed.write("node.pem", &format!("{}{}", issued.key_pem.expose(), issued.certificate_pem));
    // Both clients check the host name.
    let await_failing = |closed: &ClosedNode, value: u8| {
        for listener in ["admin", "SASL_SSL"] {
            let sample = format!("tidelog_tls_reload_failing{{listener=\"{listener}\"}} {value}");
            wait_until(&sample, NODE_TIMEOUT, || {
                let (status, metrics) = closed.curl("/metrics", "-u root:hunter2");
                assert_eq!(status, 200);
                metrics.contains(&sample)
            });
        }
    };
    await_failing(&closed, 1);
    closed.node.kill();
    closed.node.restart();
    await_failing(&closed, 1);
    let (code, output) = closed.command("root", "status");
    let output = unwrapped(&output);
    assert!(code == 5 && output.contains("lacks the advertised host 127.0.0.1"), "{output}");
    closed.issue("node.pem", "renewed");
    await_failing(&closed, 0);
    let kept = fs::read_dir(closed.node.dir().join("kept-keystores")).expect("a directory");
    assert_eq!(kept.count(), 0);
    assert_eq!(closed.command("root", "status").0, 0);
}

#[test]
fn status_and_bench_read_the_pages_with_the_clients_settings() {
    for scheme in ["http", "https"] {
        let closed = ClosedNode::start(scheme, &ACLS);
        let (_, output) = closed.command("root", "status --output json");
        assert!(output.contains("free_bytes"), "{scheme}: {output}");
        let (code, output) = closed.command("alice", &format!("status --admin {}", closed.url));
        let output = unwrapped(&output);
        assert!(code != 0 && output.contains("User:alice lacks Describe"), "{scheme}: {output}");

        let load = "--warmup 0s --rate 10 --quiet --report report.json";
        run_until_measured(1000, |duration| {
            let line = format!("bench {duration} {load} --metrics {}/metrics", closed.url);
            closed.command("root", &line)
        });
        let report = fs::read_to_string(closed.dir.path().join("report.json")).unwrap();
        assert!(report.contains("tidelog_storage_free_bytes") && !report.contains("hunter2"));
    }
}

#[test]
fn the_console_needs_all_that_a_client_listener_needs() {
    let (password, certificate) = ("-u root:hunter2", "--cert root.pem");
    let both = format!("{password} {certificate}");
    let logins = [password, certificate, &both, "-u root:hunter2 --cert alice.pem"];
    for (protocol, client_auth, expected) in [
        ("sasl_ssl", "required", [403, 401, 200, 403]),
        ("sasl_ssl", "none", [200, 401, 200, 200]),
        ("ssl", "required", [403, 200, 200, 403]),
    ] {
        let listeners = format!("{}://127.0.0.1:{}", protocol.to_uppercase(), ports::free());
        let key = format!("listener.name.{protocol}.ssl.client.auth");
        let only_root = ("ssl.truststore.location", "DIR/root.pem");
        let settings = [("listeners", &*listeners), (&key, client_auth), only_root];
        let closed = ClosedNode::start("https", &[CERTIFICATES, settings].concat());
        let statuses = logins.map(|login| closed.curl("/console/topics", login).0);
        assert_eq!(statuses, expected, "{protocol} {client_auth}");
    }
}

#[test]
fn a_private_plaintext_listener_does_not_open_the_console() {
    for (setting, expected) in [
        (("console.hosts", "proxy.example"), 401),
        (("super.users", "User:ANONYMOUS"), 401),
        (ACLS[1], 200),
    ] {
        let (public, private) = (ports::free(), ports::free());
        let listeners = format!("SASL_SSL://127.0.0.1:{public},PLAINTEXT://127.0.0.2:{private}");
        let closed = ClosedNode::start("http", &[ACLS[0], setting, ("listeners", &listeners)]);
        let statuses = ["", "-u root:hunter2"].map(|login| closed.curl("/console/topics", login).0);
        assert_eq!(statuses, [expected, 200], "{setting:?}");
    }
}

#[test]
fn one_users_tails_leave_room_for_another_user() {
    let closed = ClosedNode::start("http", &[]);
    assert_eq!(closed.command("root", "topic create t").0, 0);
    let tails = ["alice:hunter3", "root:hunter2"]
        .map(|user| Vec::from_iter((0..8).map_while(|_| closed.tail(&basic(user)))));
    assert_eq!(tails.map(|of_user| of_user.len()), [4, 2]);
}

#[test]
fn a_tail_ends_with_its_token_or_its_user() {
    let closed = ClosedNode::start("http", &TOKENS);
    assert_eq!(closed.command("root", "topic create t").0, 0);
    let token = bearer("bob", UNIX_EPOCH.elapsed().unwrap().as_secs() + 6);
    let logins = [token.replace("--oauth2-bearer", "Bearer"), basic("alice:hunter3")];
    let tails = logins.map(|login| closed.tail(&login).unwrap());
    assert_eq!(closed.command("root", "user delete alice --yes").0, 0);
    let ended = tails.map(|mut tail| tail.any(|line| line.contains("your user was deleted")));
    assert_eq!(ended, [true, true]);
}

#[test]
fn the_console_over_https_acts_as_the_user_of_a_token_or_a_certificate() {
    let listeners =
        format!("SASL_SSL://127.0.0.1:{},SSL://127.0.0.1:{}", ports::free(), ports::free());
    let settings = [
        ("console.write", "true"),
        ("listeners", &*listeners),
        ("listener.name.ssl.ssl.client.auth", "required"),
        ("ssl.truststore.location", "DIR/ca.pem"),
    ];
    let closed =
        ClosedNode::start("https", &[&ACLS[..], &CERTIFICATES, &TOKENS, &settings].concat());
    for (topic, [root, alice]) in [
        ("token", ["root", "alice"].map(|user| bearer(user, FAR_FUTURE_SECONDS))),
        ("typed", ["root", "alice"].map(|user| as_password(user, FAR_FUTURE_SECONDS))),
        ("certificate", ["root", "alice"].map(|user| format!("--cert {user}.pem"))),
    ] {
        let post = |login: &str, page: &str, form: &str| {
            let arguments = format!("{login} --header Origin:{} --data {form}", closed.url);
            closed.curl(&format!("/console/{page}"), &arguments).0
        };
        let (name, produce) = (format!("name={topic}"), format!("topics/{topic}/produce"));
        assert_eq!([&alice, &root].map(|it| post(it, "new-topic", &name)), [403, 303], "{topic}");
        assert_eq!([&alice, &root].map(|it| post(it, &produce, "value=payload")), [403, 303]);
        let records = format!("/console/topics/{topic}/records/0/0");
        let (status, page) = closed.curl(&records, &root);
        assert!(status == 200 && page.contains("payload") && page.contains("root<"), "{page}");
        assert_eq!(closed.curl(&records, &alice).0, 403);
    }
}

#[test]
fn the_commands_that_the_console_and_a_tip_suggest_run_as_shown() {
    let closed = ClosedNode::start("https", &ACLS);
    let dir = closed.dir.path();
    // The console can't know the file's name, and uses the manual's.
    fs::copy(dir.join("root.properties"), dir.join("client.properties")).unwrap();
    let run_suggested = |text: &str| {
        let command = text.split('`').find(|part| part.starts_with("tidelog ")).expect(text);
        succeed(&format!("cd {}; {command}", dir.display()))
    };
    fs::write(dir.join("large"), vec![b'x'; 4 << 20]).unwrap();
    assert_eq!(closed.command("root", "produce orders large --create --input whole -z zstd").0, 0);

    let download = "/console/topics/orders/records/download?records=0.0&format=json";
    let (status, refusal) = closed.curl(download, "-u root:hunter2");
    assert_eq!(status, 400);
    assert!(run_suggested(&refusal).len() > 4 << 20);

    let (code, failure) = closed.command("root", "user delete absent --yes");
    assert_eq!(code, 3, "{failure}");
    assert!(run_suggested(&failure).contains("alice"));
}
