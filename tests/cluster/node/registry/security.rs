//! Tests that the registry has the cluster's TLS, users and ACLs.

use std::{fs, io::ErrorKind};

use tidelog_tests::{
    console::Console,
    mirror::Commands,
    node::{Node, Options},
    ports,
    registry::{Registry, SecureRegistry, numbered_schema},
};

#[test]
fn a_secure_nodes_registry_needs_tls_a_login_and_the_rights_on_the_topic() {
    let secure = SecureRegistry::start();
    let (admin, schema) = (secure.admin(), numbered_schema(1));
    admin.succeed(&[
        &format!("echo '{schema}' | tidelog schema register secret-value -"),
        r#"echo '{"f1":7}' | tidelog produce secret --create"#,
        "tidelog acl add --user shop --producer --topic orders",
    ]);
    admin.check("tidelog consume secret", 0, r#"{"f1":7}"#);

    let curl =
        format!("curl -s --noproxy '*' -w ' %{{http_code}}' --cacert {}", secure.ca().display());
    let (url, plain, shop) = (secure.url(), secure.registry.url(), SecureRegistry::LOGIN);
    let post = r#"-H 'Content-Type: application/json' -d '{"schema":"\"int\""}'"#;
    for (arguments, text) in [
        (format!("{url}/subjects"), "} 401"),
        (format!("{url}/schemas/ids/1"), "} 401"),
        (format!("-u shop:wrong {url}/subjects"), "} 401"),
        (format!("-u {shop} {plain}/subjects"), "https://HOST:PORT\"} 403"),
        (format!("-u {shop} {url}/subjects"), "[] 200"),
        (format!("-u {shop} {url}/schemas/ids/1"), "} 403"),
        (
            format!("-u {shop} {post} {url}/subjects/secret-value/versions"),
            "Write on the topic secret",
        ),
        (format!("-u {shop} {post} {url}/subjects/orders-value/versions"), "} 200"),
        (format!("-u {shop} -X DELETE {url}/subjects/orders-value"), "} 403"),
        // The second request uses the first one's connection.
        (format!("-u {shop} {url}/subjects --next {} {url}/subjects", &curl[5..]), "} 401"),
    ] {
        admin.check(&format!("{curl} {arguments}"), 0, text);
    }
    let audited = format!("cat {}", secure.node.dir().join("audit/changes.log").display());
    let line = r#"shop","api":"SchemaRegistry","change":"POST /subjects/orders-value/versions""#;
    admin.wait_for(&audited, |lines| lines.contains(line));
    admin.succeed(&["tidelog user delete shop --yes"]);
    admin.check(&format!("{curl} -u {shop} {url}/subjects"), 0, "} 401");
}

#[test]
fn a_node_without_users_ignores_the_login_for_an_earlier_registry() {
    let (node, registry) = Registry::start(Options::default());
    let url = registry.url().replace("//", "//old:password@");
    Commands(node.bootstrap()).check(
        &format!("tidelog schema mode --schema-registry {url}"),
        0,
        "READWRITE",
    );
}

#[test]
fn a_web_sites_name_does_not_reach_a_registry_on_loopback() {
    let (node, registry) = Registry::start(Options::default().set("console.hosts", "own.test"));
    for (host, text) in [("site.test", "console.hosts"), ("own.test", "[]"), ("registry", "[]")] {
        let line = format!("curl -s --noproxy '*' -H 'Host: {host}' {}/subjects", registry.url());
        Commands(node.bootstrap()).check(&line, 0, text);
    }
}

#[test]
fn the_consoles_form_obeys_the_settings_and_the_users_rights() {
    let authorizer = "org.apache.kafka.metadata.authorizer.StandardAuthorizer";
    let options =
        Options::default().set("authorizer.class.name", authorizer).expect_log("PLAINTEXT");
    let (mut node, registry) =
        Registry::start(options.set("allow.everyone.if.no.acl.found", "true"));
    Commands(node.bootstrap()).succeed(&[
        "tidelog acl add --user ANONYMOUS --operation describe --topic seen",
        "tidelog acl add --user other --operation describe --topic secret",
    ]);
    let console = Console::of(&node, &[]);
    let submit = |subject: &str, expected: u16, text: &str| {
        let (status, page) =
            console.post("new-schema", &format!("schema=\"int\"&subject={subject}"));
        assert!(status == expected && page.contains(text), "{subject}: {status}: {page}");
    };
    submit("seen-value", 200, "would take");
    submit("secret-value", 403, "Describe on the topic secret");
    submit("a&confirm=1", 403, "console is read-only");
    let mut restart_with = |key, value| {
        node.terminate();
        node.change(|options| options.set(key, value));
        node.restart();
    };
    restart_with("console.write", "true");
    submit("seen-value&confirm=1", 403, "Write on the topic seen");
    submit("b&confirm=1", 303, "");
    restart_with("console.hosts", "proxy.test");
    submit("c&confirm=1", 403, "are hidden");
    assert_eq!(registry.get("/subjects").to_string(), r#"["b"]"#);
}

#[test]
fn the_parser_and_the_decoder_have_no_secret_in_their_environment() {
    let (registry, file) = (Registry(ports::free()), tempfile::NamedTempFile::new().unwrap());
    let login = "basic.auth.user.info=${env:LOGIN}\nconfig.providers=env\n\
        config.providers.env.class=org.apache.kafka.common.config.provider.EnvVarConfigProvider";
    fs::write(&file, login).unwrap();
    let options = Options::default()
        .env("AWS_SECRET_ACCESS_KEY", "made-up")
        .env("LOGIN", "a:made-up")
        .set("console.schema.registry.url", &registry.url().replace("//", "//b:made-up@"))
        .set("console.schema.registry.config", file.path().to_str().unwrap())
        .set("console.write", "true");
    let node = Node::start(registry.add_to(options));
    registry.register("t-value", &numbered_schema(1));
    Commands(node.bootstrap()).succeed(&["tidelog topic create t"]);
    assert_eq!(Console::of(&node, &[]).post("topics/t/produce", "value={}").0, 303);
    let children = node.child_processes();
    assert_eq!(children.len(), 2);
    for path in children.iter().flat_map(|it| [it.join("cmdline"), it.join("environ")]) {
        match fs::read_to_string(&path) {
            Ok(text) => assert!(!text.contains("made-up"), "{} has a secret", path.display()),
            // Only root can read a child's environment.
            Err(error) => assert_eq!(error.kind(), ErrorKind::PermissionDenied),
        }
    }
}
