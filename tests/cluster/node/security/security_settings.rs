//! Tests security settings in a real process: `serve --secure`, `cert new`, and secrets in output.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::{Command, Output},
};

use kafka_protocol::messages::{
    DescribeConfigsRequest, describe_configs_request::DescribeConfigsResource,
};
use tidelog_tests::{
    alter_configs::{ConfigResource, alter},
    external_programs::{files_below, finish, run, tidelog, wait_until},
    node::{NODE_TIMEOUT, Node, Options, STANDARD_AUTHORIZER},
    ports,
    wire::{Wire, text},
};

const INVALID_REQUEST: i16 = 42;

fn command(arguments: &[&str]) -> Command {
    let mut command = Command::new(tidelog());
    command.args(arguments);
    command
}

fn text_of(path: &Path) -> &str {
    path.to_str().expect("a temporary path")
}

/// Makes a node start with these flags after the usual ones.
fn with_flags(node: &mut Node, flags: &[&str]) {
    let (dir, listen) = (node.dir().to_owned(), node.bootstrap());
    let admin = format!("127.0.0.1:{}", node.admin_port());
    let usual = ["serve", "--data-dir", text_of(&dir), "--listen", &listen, "--admin", &admin];
    node.change(|options| options.arguments(&[&usual, flags].concat()));
}

fn client_properties(node: &Node) -> PathBuf {
    node.dir().join("security/client.properties")
}

/// Asserts that the admin can log in, and that a client without TLS gets no response.
fn assert_is_closed(node: &Node) {
    let (broker, config) = (node.bootstrap(), client_properties(node));
    run(command(&["topic", "list", "-b", &broker, "--command-config", text_of(&config)]), "");
    assert!(node.wire().api_versions().is_err());
}

fn secure_node(dir: &Path) -> Node {
    // Clients without TLS are logged.
    Node::at(dir.join("data"), Options::default().expect_log("TLS"))
}

fn failed_start(node: &mut Node) -> String {
    node.spawn();
    assert_eq!(node.wait_for_exit(NODE_TIMEOUT).code(), Some(2), "{}", node.log_text());
    node.log().pop().expect("an error")
}

#[test]
fn one_flag_secures_an_empty_directory_for_good() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = secure_node(dir.path());
    with_flags(&mut node, &["--secure"]);
    node.restart();
    node.wait_for_log("  Java ");
    let log = node.log();
    let example = |name| log.iter().find_map(|line| line.strip_prefix(name)).expect(name);
    let mut produce = Command::new("sh");
    produce.args(["-c", example("  produce ")]);
    run(produce, "");
    assert_is_closed(&node);
    for file in files_below(&node.dir().join("security")) {
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600, "{file:?}");
    }
    let librdkafka = fs::read_to_string(node.dir().join("security/librdkafka.properties")).unwrap();
    let password = librdkafka.lines().find_map(|line| line.strip_prefix("sasl.password=")).unwrap();

    node.kill();
    with_flags(&mut node, &[]);
    node.restart();
    assert_is_closed(&node);
    assert!(!node.log_text().contains(password));

    node.kill();
    with_flags(&mut node, &["--listen", "PLAINTEXT://127.0.0.1:0"]);
    assert!(failed_start(&mut node).contains("the listener PLAINTEXT must be SASL_SSL"));
    fs::remove_dir_all(node.dir().join("security")).unwrap();
    for flags in [&[][..], &["--secure"]] {
        with_flags(&mut node, flags);
        assert!(failed_start(&mut node).contains("restore it from a backup"));
    }
}

#[test]
fn an_interrupted_first_start_is_completed_without_the_flag() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = secure_node(dir.path());
    fs::create_dir_all(node.dir().join("security.new")).unwrap();
    for file in ["secured", "security.new/ca.pem", "security.new/ca.key.new"] {
        fs::write(node.dir().join(file), "").unwrap();
    }
    node.restart();
    assert_is_closed(&node);
    assert!(!node.dir().join("security.new").exists());
}

#[test]
fn the_flag_leaves_the_directory_of_an_open_node_unchanged() {
    let mut node = Node::start(Options::default());
    node.terminate();
    with_flags(&mut node, &["--secure"]);
    assert!(failed_start(&mut node).contains("this node was not created with --secure"));
    with_flags(&mut node, &[]);
    node.restart();
    assert_eq!(node.wire().create_topic("open", &[]).unwrap(), 0);
}

/// A renewed certificate must be used without a restart: banzaicloud/koperator#827.
#[test]
fn cert_new_admits_a_client_and_renews_a_running_node() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = secure_node(dir.path());
    let mutual = format!("127.0.0.1:{}", ports::free());
    let listener = format!("SSL://{mutual}");
    with_flags(
        &mut node,
        &["--secure", "--listen", &listener, "--set", "ssl.reload.interval.ms=10"],
    );
    node.restart();
    let cert_new = |arguments: &[&str]| {
        run(command(&[&["cert", "new", "--data-dir", text_of(node.dir())], arguments].concat()), "")
    };
    cert_new(&["--node", "--days", "1"]);
    wait_until("both listeners have the new certificate", NODE_TIMEOUT, || {
        node.log().iter().filter(|line| line.contains("loaded the TLS certificates")).count() == 4
    });
    for (user, may_create) in [("admin", true), ("alice", false)] {
        cert_new(&["--client", user, "--out", text_of(dir.path())]);
        let config = dir.path().join(format!("client-{user}.properties"));
        let connection = ["-b", &mutual, "--command-config", text_of(&config)];
        run(command(&[&["topic", "list"], &connection[..]].concat()), "");
        let created = finish(command(&[&["topic", "create", user], &connection[..]].concat()), "");
        assert_eq!(created.status.success(), may_create, "{created:?}");
    }
}

#[test]
fn no_output_and_no_stored_file_has_a_secret_from_the_settings() {
    const SECRET: &str = "hunter2";
    let dir = tempfile::tempdir().unwrap();
    let module = "org.apache.kafka.common.security.plain.PlainLoginModule required";
    let (file, jaas) = (dir.path().join("server.properties"), dir.path().join("jaas.conf"));
    fs::write(&jaas, format!("KafkaServer {{ {module} user_bob=\"{SECRET}\"; }};")).unwrap();
    let mut node = Node::at(dir.path().join("data"), Options::default());
    let jaas_key = "listener.name.in.plain.sasl.jaas.config";
    let lines = format!(
        "log.dirs={}\nadmin.listener=127.0.0.1:{}\nlogging.level=trace\n\
         listeners=PLAINTEXT://{},IN://127.0.0.1:0\n\
         listener.security.protocol.map=IN:SASL_PLAINTEXT\n\
         sasl.enabled.mechanisms=PLAIN\n{jaas_key}={module} user_alice=\"{SECRET}\";\n\
         ssl.key.password={SECRET}\nsasl.oauthbearer.client.credentials.client.secret={SECRET}\n\
         {SECRET}\n",
        node.dir().display(),
        node.admin_port(),
        node.bootstrap()
    );
    fs::write(&file, lines).unwrap();
    let variables = [
        ("KAFKA_OPTS", format!("-Djava.security.auth.login.config={}", jaas.display())),
        ("KAFKA_SSL_KEYSTORE_PASSWORD", SECRET.to_owned()),
        ("KAFKA_SASL_SCRAM_INITIAL_USERS", format!("SCRAM-SHA-256=[name=a,password={SECRET}]")),
    ];
    for (name, value) in &variables {
        node.change(|options| options.env(name, value));
    }
    node.change(|options| {
        let options = options.arguments(&["--config", text_of(&file)]);
        options.expect_log("settings without effect").expect_log("may be part of a secret")
    });
    node.restart();

    let mut wire = node.wire();
    for key in ["ssl.key.password", jaas_key] {
        assert_eq!(alter(&mut wire, ConfigResource::Node(1), key, Some(SECRET)), INVALID_REQUEST);
    }
    let limit = "listener.name.in.max.connections";
    assert_eq!(alter(&mut wire, ConfigResource::Node(1), limit, Some("7")), 0);
    let broker =
        DescribeConfigsResource::default().with_resource_type(4).with_resource_name(text("1"));
    let request = DescribeConfigsRequest::default().with_resources(vec![broker]);
    let described = wire.call(&request.with_include_synonyms(true), 4).unwrap().results.remove(0);
    let entry = |key: &str| {
        let config =
            described.configs.iter().find(|config| config.name.as_str() == key).expect(key);
        (config.is_sensitive, config.value.as_deref())
    };
    let expected = [(true, None), (true, None), (false, Some("7"))];
    assert_eq!(["ssl.key.password", jaas_key, limit].map(entry), expected);
    node.terminate();

    let mut seen = vec![node.log_text().into_bytes(), format!("{described:?}").into_bytes()];
    let path = text_of(&file);
    for arguments in [&["config", "check", path][..], &["settings", "--effective", "-c", path]] {
        let mut command = command(arguments);
        command.envs(variables.clone());
        let Output { status, stdout, stderr } = finish(command, "");
        assert!(status.success(), "{}", String::from_utf8_lossy(&stderr));
        seen.extend([stdout, stderr]);
    }
    seen.extend(files_below(&node.dir().join("raft")).iter().map(|it| fs::read(it).unwrap()));
    for bytes in seen {
        assert_eq!(String::from_utf8_lossy(&bytes).lines().find(|it| it.contains(SECRET)), None);
    }
}

#[test]
fn other_users_cannot_read_new_or_existing_directories() {
    let store = tempfile::tempdir().unwrap();
    let url = format!("file://{}", store.path().display());
    let mut node =
        Node::start(Options::default().two_directories().set("remote.storage.url", &url));
    let dirs = [node.dir(), &node.dir().join("raft"), &node.wal_files_dir(), store.path()]
        .map(Path::to_owned);
    let modes =
        || dirs.each_ref().map(|dir| fs::metadata(dir).unwrap().permissions().mode() & 0o777);
    assert_eq!(modes()[..3].iter().map(|mode| mode & 0o007).max(), Some(0));
    assert!(node.terminate().success());
    for dir in &dirs {
        fs::set_permissions(dir, fs::Permissions::from_mode(0o775)).unwrap();
    }
    node.restart();
    wait_until("only the others have lost their rights", NODE_TIMEOUT, || modes() == [0o770; 4]);
}

#[test]
fn a_node_without_settings_has_only_loopback_addresses() {
    let output = command(&["settings", "--effective", "-o", "json"]).output().unwrap();
    let settings: Vec<serde_json::Value> = serde_json::from_slice(&output.stdout).unwrap();
    let value = |key| &settings.iter().find(|it| it["key"] == key).unwrap()["value"];
    assert_eq!(value("listeners"), "PLAINTEXT://localhost:9092");
    assert_eq!(value("admin.listener"), "127.0.0.1:9644");
}

#[test]
fn a_listener_on_localhost_needs_both_addresses_and_has_one_limit_for_them() {
    /// The limit, and the places that local clients have beyond it.
    const ADMITTED: usize = 2 + 5;
    let port = ports::free();
    let [ipv4, ipv6] = [IpAddr::from(Ipv4Addr::LOCALHOST), Ipv6Addr::LOCALHOST.into()]
        .map(|ip| SocketAddr::new(ip, port));
    let Ok(other_program) = TcpListener::bind(ipv6) else {
        return; // this machine has no IPv6
    };
    let options = Options::default()
        .listen(&format!("LOCAL://localhost:{port}"))
        .set("listener.security.protocol.map", "LOCAL:PLAINTEXT")
        .set("listener.name.local.max.connections", "2");
    let dir = tempfile::tempdir().unwrap();
    let options = options.expect_log("cannot listen").expect_log("refus");
    let mut node = Node::at(dir.path().join("data"), options);
    node.spawn();
    assert_eq!(node.wait_for_exit(NODE_TIMEOUT).code(), Some(1));
    node.wait_for_log(&format!("cannot listen on {ipv6}"));

    drop(other_program);
    node.restart();
    let serve = |address| {
        let mut wire = Wire::connect_to(address)?;
        wire.api_versions().map(|_| wire)
    };
    let mut served = vec![serve(ipv6).unwrap()];
    served.extend((1..ADMITTED).map(|_| serve(ipv4).unwrap()));
    assert_eq!([ipv4, ipv6].map(|address| serve(address).is_ok()), [false, false]);
    drop(served);
}

#[test]
fn a_directory_with_acls_needs_the_authorizer_or_an_empty_setting() {
    const REFUSAL: &str = "the cluster has ACLs, but authorizer.class.name is not set";
    let options = Options::default().set("authorizer.class.name", STANDARD_AUTHORIZER);
    let mut node = Node::start(options.set("super.users", "User:ANONYMOUS"));
    let server = node.bootstrap();
    run(command(&["acl", "add", "-u", "shop", "--producer", "-t", "orders", "-b", &server]), "");
    assert!(node.terminate().success());

    let file = node.dir().with_file_name("server.properties");
    for (line, code) in [("", 2), ("authorizer.class.name=", 0)] {
        fs::write(&file, format!("log.dirs={}\n{line}", node.dir().display())).unwrap();
        let output = finish(command(&["config", "check", text_of(&file)]), "");
        assert_eq!(output.status.code(), Some(code), "{output:?}");
    }
    node.change(|_| Options::default().expect_log("the cluster has ACLs"));
    node.spawn();
    assert_eq!(node.wait_for_exit(NODE_TIMEOUT).code(), Some(1));
    node.wait_for_log(REFUSAL);
    node.change(|options| options.env("KAFKA_AUTHORIZER_CLASS_NAME", ""));
    node.restart();
}

#[test]
fn a_setup_that_defeats_its_settings_fails_the_check_and_the_start_and_changes_no_file() {
    let mut node = Node::start(Options::default());
    assert!(node.terminate().success());
    let files = || Vec::from_iter(files_below(node.dir()).into_iter().map(|it| fs::read(it).ok()));
    let before = files();
    let file = node.dir().with_file_name("server.properties");
    let logins = format!("listeners=SASL_PLAINTEXT://{}", node.bootstrap());
    for (lines, remedy) in [
        ("cluster.seeds=127.0.0.1:1,127.0.0.1:2", "set cluster.plaintext.allowed=true"),
        ("zookeeper.connect=z:1\ndefault.replication.factor=3", "remove zookeeper.connect"),
        (
            "sasl.enabled.mechanisms=OAUTHBEARER\n\
             sasl.oauthbearer.jwks.endpoint.url=https://127.0.0.1:1/keys",
            "set sasl.oauthbearer.allow.unverified.issuer=true",
        ),
    ] {
        fs::write(&file, format!("log.dirs={}\n{logins}\n{lines}", node.dir().display())).unwrap();
        for [first, second] in [["config", "check"], ["serve", "--config"]] {
            let output = finish(command(&[first, second, text_of(&file)]), "");
            let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
            assert_eq!(output.status.code(), Some(2), "{text}");
            assert!(text.contains("server.properties:3: ") && text.contains(remedy), "{text}");
        }
    }
    assert!(files() == before);
}
