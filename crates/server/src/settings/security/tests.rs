//! Tests of security settings as users of Kafka write them.

use std::fs;

use tidelog_security::tls::CertificateAuthority;

use super::*;
use crate::{
    settings::{report, tests::StartupInput},
    tools::inspect::Output,
};

const SASL: &str = "listeners=SASL_PLAINTEXT://:9092";
const PLAIN_MODULE: &str = "org.apache.kafka.common.security.plain.PlainLoginModule required";

fn properties(text: &str) -> StartupInput<'_> {
    StartupInput { file: Some(("server.properties", text)), ..StartupInput::default() }
}

fn environment<'a>(variables: &'a [(&'a str, &'a str)]) -> StartupInput<'a> {
    StartupInput { variables, ..StartupInput::default() }
}

#[test]
fn the_ssl_cluster_example_of_kafkas_image_encrypts_records_between_nodes() {
    let dir = tempfile::tempdir().unwrap();
    let credentials = dir.path().join("creds").display().to_string();
    fs::write(&credentials, "abcdefgh\n").unwrap();
    let (loaded, _) = environment(&[
        ("KAFKA_NODE_ID", "1"),
        ("KAFKA_PROCESS_ROLES", "broker,controller"),
        ("KAFKA_LISTENER_SECURITY_PROTOCOL_MAP", "SSL:SSL,CONTROLLER:PLAINTEXT,SSL-INTERNAL:SSL"),
        ("KAFKA_CONTROLLER_QUORUM_VOTERS", "1@kafka-1:29092,2@kafka-2:29092,3@kafka-3:29092"),
        ("KAFKA_LISTENERS", "SSL-INTERNAL://:19093,CONTROLLER://kafka-1:29092,SSL://:9093"),
        ("KAFKA_INTER_BROKER_LISTENER_NAME", "SSL-INTERNAL"),
        ("KAFKA_SECURITY_PROTOCOL", "SSL"),
        ("KAFKA_ADVERTISED_LISTENERS", "SSL-INTERNAL://kafka-1:19093,SSL://localhost:29093"),
        ("KAFKA_CONTROLLER_LISTENER_NAMES", "CONTROLLER"),
        ("KAFKA_SSL_KEYSTORE_FILENAME", "kafka01.keystore.jks"),
        ("KAFKA_SSL_KEYSTORE_CREDENTIALS", &credentials),
        ("KAFKA_SSL_KEY_CREDENTIALS", &credentials),
        ("KAFKA_SSL_TRUSTSTORE_FILENAME", "kafka.truststore.jks"),
        ("KAFKA_SSL_TRUSTSTORE_CREDENTIALS", &credentials),
        ("KAFKA_SSL_CLIENT_AUTH", "required"),
        ("KAFKA_SSL_ENDPOINT_IDENTIFICATION_ALGORITHM", ""),
    ])
    .load();
    assert_eq!(loaded.problems, []);
    assert_eq!(loaded.settings.broker.node_tls_listener().unwrap(), "SSL-INTERNAL");
    let tls = loaded.settings.tls_for("SSL-INTERNAL");
    assert_eq!(tls.keystore_location, "/etc/kafka/secrets/kafka01.keystore.jks");
    assert_eq!(tls.truststore_location, "/etc/kafka/secrets/kafka.truststore.jks");
    let passwords = [&tls.keystore_password, &tls.key_password, &tls.truststore_password];
    assert_eq!(passwords.map(Secret::expose), ["abcdefgh"; 3]);
}

#[test]
fn every_spelling_of_a_listeners_variable_overrides_its_key_in_the_file() {
    let key = "listener.name.sasl_host.scram-sha-256.connections.max.reauth.ms";
    let text = format!(
        "listeners=SASL_HOST://:1\nlistener.security.protocol.map=SASL_HOST:SASL_PLAINTEXT\n{key}=1"
    );
    for name in [
        "KAFKA_LISTENER_NAME_SASL__HOST_SCRAM___SHA___256_CONNECTIONS_MAX_REAUTH_MS",
        "KAFKA_LISTENER_NAME_SASL_HOST_SCRAM-SHA-256_CONNECTIONS_MAX_REAUTH_MS",
        "TIDELOG_LISTENER_NAME_SASL_HOST_SCRAM_SHA_256_CONNECTIONS_MAX_REAUTH_MS",
    ] {
        let (loaded, _) = StartupInput { variables: &[(name, "2")], ..properties(&text) }.load();
        assert_eq!((&loaded.problems, &loaded.no_effect), (&vec![], &vec![]), "{name}");
        assert_eq!(loaded.settings.get(key).unwrap(), "2", "{name}");
    }
}

#[test]
fn the_jaas_file_of_kafka_opts_is_read_and_its_errors_name_it() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("jaas.conf");
    let options = format!("-Xmx1g \"-Djava.security.auth.login.config={}\"", path.display());
    let variables = [("KAFKA_OPTS", &*options), ("KAFKA_SASL_ENABLED_MECHANISMS", "PLAIN")];
    let load = |listeners| StartupInput { set: &[listeners], ..environment(&variables) }.load().0;
    let missing = format!("KAFKA_OPTS: {}: no such file", path.display());
    assert_eq!(report::error_message(&load(SASL)), Some(missing));
    let open = load("listeners=PLAINTEXT://:1");
    assert_eq!((open.problems, &*open.no_effect[0].key), (vec![], JAAS_FILE));

    fs::write(&path, format!("KafkaServer {{ {PLAIN_MODULE} user_a=\"hunter2\"; }};")).unwrap();
    let config = SaslServerConfig::new(&load(SASL).settings.sasl_for("SASL_PLAINTEXT"));
    assert!(!config.unwrap().uses_credential_store(tidelog_security::sasl::Mechanism::Plain));

    fs::write(&path, format!("KafkaServer {{ {PLAIN_MODULE} user_a=\"hunter2")).unwrap();
    let error = report::error_message(&load(SASL)).unwrap();
    assert!(error.starts_with(&*path.to_string_lossy()) && !error.contains("hunter2"), "{error}");
}

#[test]
fn a_bad_security_setting_stops_a_secure_node_and_is_reported_on_an_open_one() {
    for (line, advice) in [
        ("sasl.enabled.mechanisms=GSSAPI", "Kerberos) is not supported. Write SCRAM-SHA-256"),
        ("sasl.enabled.mechanisms=DIGEST-MD5", "Write SCRAM-SHA-256"),
        ("delegation.token.secret.key=x", "create SCRAM users"),
        ("principal.builder.class=com.example.Builder", "ssl.principal.mapping.rules"),
        ("ssl.engine.factory.class=com.example.Factory", "remove it"),
        ("sasl.server.callback.handler.class=com.example.Handler", "Write org.apache.kafka"),
        ("listener.name.sasl_plaintext.plain.sasl.login.class=com.example.Login", "remove it"),
        ("ssl.client.auth=true", "expected one of required, requested, none"),
        ("ssl.client.auht=required", "did you mean \"ssl.client.auth\""),
        ("sls.client.auth=required", "did you mean \"ssl.client.auth\""),
        ("listener.name.a.ssl.client.auht=none", "mean \"listener.name.a.ssl.client.auth\""),
        ("listener.name.typo.ssl.client.auth=required", "listeners has no listener TYPO"),
        ("ssl.client.authentication=REQUIRED", "is not a Kafka or Tidelog setting"),
        ("super.users=admin", "such as User:admin"),
    ] {
        let [problems, ..] = properties(&format!("{line}\n{SASL}")).diagnostics();
        let is_advice =
            |it: &String| it.starts_with("server.properties:1: ") && it.contains(advice);
        assert!(!problems.is_empty() && problems.iter().all(is_advice), "{line}: {problems:?}");
        // Earlier releases started with these lines.
        let [problems, warnings, no_effect] = properties(line).diagnostics();
        assert_eq!((problems, warnings.len() + no_effect.len()), (vec![], 1), "{line}");
    }
}

#[test]
fn strimzis_settings_start_a_node_unless_it_would_check_less() {
    let file = |option: &str, line: &str| {
        let (prefix, strimzi) =
            ("listener.name.sasl_plaintext.oauthbearer.sasl", "io.strimzi.kafka.oauth");
        format!(
            "{SASL}\nsasl.enabled.mechanisms=OAUTHBEARER\n{line}\n\
             principal.builder.class={strimzi}.server.OAuthKafkaPrincipalBuilder\n\
             {prefix}.login.callback.handler.class=\
             {strimzi}.client.JaasClientOauthLoginCallbackHandler\n\
             {prefix}.server.callback.handler.class=\
             {strimzi}.server.JaasServerOauthValidatorCallbackHandler\n\
             {prefix}.jaas.config=\
             org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule required \
             oauth.jwks.endpoint.uri=\"https://localhost/keys\" oauth.valid.issuer.uri=\"idp\" \
             oauth.client.secret=\"hunter2\" unsecuredLoginStringClaim_sub=\"x\" {option};"
        )
    };
    let authorizer = "authorizer.class.name=io.strimzi.kafka.oauth.server.OAuthSessionAuthorizer";
    for (option, line, variable, expected) in [
        ("", "", None, None),
        ("", "", Some(("OAUTH_SERVICE_HOST", "10.0.0.1")), None),
        ("", "", Some(("OAUTH_CHECK_AUDIENCE", "true")), Some("OAUTH_CHECK_AUDIENCE")),
        ("", "", Some(("KAFKA_OPTS", "-Doauth.check.audience=true")), Some("KAFKA_OPTS")),
        ("", authorizer, None, Some("StandardAuthorizer")),
        ("oauth.custom.claim.check=hunter2", "", None, Some("oauth.custom.claim.check")),
        ("oauth.introspection.endpoint.uri=x", "", None, Some("oauth.introspection")),
        ("oauth.check.audiance=true", "", None, Some("oauth.check.audiance")),
        ("oauth.groups.claim=\"$..roles\"", "", None, Some("oauth.groups.claim")),
    ] {
        let (text, variables) = (file(option, line), variable.as_slice());
        let error =
            report::error_message(&StartupInput { variables, ..properties(&text) }.load().0);
        assert_eq!(error.is_some(), expected.is_some(), "{option}{line}{variable:?}: {error:?}");
        let error = error.unwrap_or_default();
        assert!(
            error.contains(expected.unwrap_or_default()) && !error.contains("hunter2"),
            "{error}"
        );
    }
}

/// Returns what `config check` says about a listener for tokens on a new directory.
fn check_tokens(lines: &str) -> LoadedSettings {
    let dir = tempfile::tempdir().expect("a directory");
    let text = format!(
        "{SASL}\nlog.dirs={}\nsasl.enabled.mechanisms=OAUTHBEARER\n\
         sasl.oauthbearer.jwks.endpoint.url=http://localhost/keys\n{lines}",
        dir.path().display()
    );
    let (mut loaded, _) = properties(&text).load();
    loaded.check_without_starting();
    loaded
}

#[test]
fn an_unverified_issuer_or_audience_stops_the_start_unless_the_operator_accepts_it() {
    for claim in ["issuer", "audience"] {
        let allow = format!("sasl.oauthbearer.allow.unverified.{claim}");
        let expect = format!("sasl.oauthbearer.expected.{claim}");
        for (lines, expected) in [
            (String::new(), [1, 0]),
            (format!("{allow}=true"), [0, 0]),
            (format!("{allow}=true\nlistener.name.sasl_plaintext.{allow}=false"), [1, 0]),
            (format!("{allow}=false\nlistener.name.sasl_plaintext.{allow}=true"), [0, 0]),
            (format!("{allow}=false\n{expect}=a"), [0, 0]),
        ] {
            let LoadedSettings { problems, warnings, .. } = check_tokens(&lines);
            let count =
                |all: Vec<Diagnostic>| all.iter().filter(|it| it.text.contains(&expect)).count();
            assert_eq!([problems, warnings].map(count), expected, "{lines}");
        }
    }
}

#[test]
fn a_node_that_restricts_clients_admits_unchecked_nodes_only_with_consent() {
    const ACLS: &str =
        "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer";
    let dir = tempfile::tempdir().unwrap();
    let log_dirs = format!("log.dirs={}", dir.path().display());
    // The resolver reads this as 127.0.0.1, but the settings alone don't show that it is local.
    let own_seed = "cluster.seeds=127.1:9093";
    let advertised = "advertised.listeners=PLAINTEXT://a:9092";
    for (lines, expected) in [
        (&[][..], "in a cluster"),
        (&["listeners=SSL://:9092"], "in a cluster"),
        (&["listeners=PLAINTEXT://:1,SASL_PLAINTEXT://:2"], "in a cluster"),
        (&[SASL], "refused"),
        (&[ACLS], "refused"),
        (&["listeners=SSL://:9092", "ssl.client.auth=required"], "refused"),
        (&[ACLS, "process.roles=controller", "listeners=CONTROLLER://:1"], "refused"),
        (&[SASL, "cluster.plaintext.allowed=true"], "in a cluster"),
        (&[ACLS, "super.users=User:admin;User:ANONYMOUS"], "in a cluster"),
        (&[ACLS, "listener.security.protocol.map=CONTROLLER:SSL"], "in a cluster"),
        (&[SASL, "cluster.seeds=localhost:9093"], "standalone"),
        (&[ACLS, own_seed, advertised], "standalone"),
        (&[ACLS, "cluster.seeds=127.1:1", advertised], "refused"),
    ] {
        let set = [&[&*log_dirs, "cluster.seeds=localhost:1,localhost:2"], lines].concat();
        let (mut loaded, _) = StartupInput { set: &set, ..StartupInput::default() }.load();
        assert_eq!(loaded.problems, [], "{lines:?}");
        loaded.check_setup();
        let found = match (loaded.problems.is_empty(), loaded.settings.broker.is_standalone()) {
            (false, _) => "refused",
            (true, true) => "standalone",
            (true, false) => "in a cluster",
        };
        assert_eq!(found, expected, "{lines:?}");
    }
}

#[test]
fn config_check_warns_that_a_token_can_name_a_user_with_a_password() {
    for (mechanisms, expected) in
        [("OAUTHBEARER", false), ("PLAIN", false), ("PLAIN,OAUTHBEARER", true)]
    {
        let key = "listener.name.sasl_plaintext.sasl.enabled.mechanisms";
        let warnings =
            check_tokens(&format!("super.users=User:admin\n{key}={mechanisms}")).warnings;
        let is_warned = warnings.iter().any(|it| it.text.contains("for admin is a super user"));
        assert_eq!(is_warned, expected, "{mechanisms}");
    }
}

#[test]
fn kafkas_defaults_and_its_own_classes_start_a_secure_node() {
    let lines = include_str!("../kafka-4.4.properties").lines().filter(|line| line.contains('='));
    let text =
        format!("{}\n{SASL}\nsasl.enabled.mechanisms=PLAIN", lines.collect::<Vec<_>>().join("\n"));
    assert_eq!(properties(&text).load().0.problems, []);
}

#[test]
fn a_security_setting_that_nothing_uses_is_reported() {
    for key in [
        "ssl.keystore.location",
        "listener.name.sasl_plaintext.ssl.keystore.location",
        "listener.name.sasl_plaintext.plain.sasl.jaas.config",
        "listener.name.controller.sasl.enabled.mechanisms",
        "listener.name.sasl_plaintext.connections.max.idle.ms",
        "sasl.mechanism.inter.broker.protocol",
        "super.users",
    ] {
        let [problems, _, no_effect] = properties(&format!("{SASL}\n{key}=User:a")).diagnostics();
        assert_eq!((problems, no_effect), (vec![], vec![key.to_owned()]));
    }
}

#[test]
fn a_listener_that_is_weaker_than_it_looks_gets_a_warning() {
    let text = "listeners=SASL_SSL://:9092\nssl.client.auth=required";
    let [problems, warnings, _] = properties(text).diagnostics();
    assert_eq!(problems, [""; 0]);
    let expected = "set listener.name.sasl_ssl.ssl.client.auth";
    assert!(warnings.len() == 1 && warnings[0].contains(expected), "{warnings:?}");
}

#[test]
fn bitnamis_secure_environment_never_starts_a_new_open_node() {
    const USERS: (&str, &str) = ("KAFKA_CLIENT_USERS", "user");
    for (variables, starts) in [
        (&[("KAFKA_CFG_LISTENERS", "SASL_SSL://:9092,CONTROLLER://:9093")][..], false),
        (&[("KAFKA_CFG_LISTENERS", "SASL_PLAINTEXT://:9092"), USERS], false),
        (&[("KAFKA_CFG_AUTHORIZER_CLASS_NAME", "org.example.Authorizer")], false),
        (&[("KAFKA_CFG_LISTENER_SECURITY_PROTOCOL_MAP", "PLAINTEXT:PLAINTEXT,SSL:SSL")], true),
        (&[USERS], true),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let set = [&*format!("log.dirs={}", dir.path().display())];
        let (mut loaded, _) = StartupInput { set: &set, ..environment(variables) }.load();
        assert_eq!(loaded.load_tls().is_some(), starts, "{variables:?}: {:?}", loaded.problems);
    }
}

#[test]
fn a_keystore_error_names_the_line_the_listener_and_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("node.pem");
    let text =
        format!("listeners=SSL://:1\nlistener.name.ssl.ssl.keystore.location={}", path.display());
    let authority = CertificateAuthority::generate("CA").unwrap();
    let issued = authority.issue("node", &[], std::time::Duration::from_hours(1)).unwrap();
    fs::write(&path, issued.key_pem.expose()).unwrap();
    let (mut loaded, _) = properties(&text).load();
    assert!(loaded.load_tls().is_none());
    let error = report::error_message(&loaded).unwrap();
    assert!(error.contains("server.properties:2: listener SSL: "), "{error}");
    assert!(error.contains(&*path.to_string_lossy()), "{error}");

    fs::write(&path, issued.certificate_pem + issued.key_pem.expose()).unwrap();
    assert_eq!(properties(&text).load().0.load_tls().unwrap().clients.len(), 1);
}

#[test]
fn an_https_listener_without_a_keystore_is_reported_at_its_own_line() {
    for name in ["admin", "registry"] {
        let text = format!("listeners=PLAINTEXT://:1\n{name}.listener=https://127.0.0.1:2");
        let (mut loaded, _) = properties(&text).load();
        assert!(loaded.load_tls().is_none());
        let error = report::error_message(&loaded).unwrap();
        assert!(error.contains(&format!("server.properties:2: listener {name}: ")), "{error}");
    }
}

#[test]
fn no_report_shows_a_secret_however_it_was_miswritten() {
    let file = |name, text| StartupInput { file: Some((name, text)), ..StartupInput::default() };
    let flag = |set| StartupInput { set, ..StartupInput::default() };
    for input in [
        properties("ssl.key.password=hunter2\nlistener.name.a.ssl.key.password=\"hunter2\""),
        properties("ssl.key.pasword=hunter2\ndelegation.token.secret.key=hunter2"),
        properties("ssl.key.password=\nhunter2\nssl.key.passwordhunter2"),
        properties("ssl.keystore.key=-----BEGIN PRIVATE KEY-----\nMIhunter2/+a==\nhunter2 a"),
        properties("sasl.jaas.config=Module required\n  user_a=\"hunter2\";\n\"hunter2\";"),
        properties("ssl.key.password=hunter2\nssl.key.password=hunter2b\\u"),
        properties("listener.name.sasl_plaintext.scram-sha-256.sasl.jaas.config=hunter2 hunter2"),
        file("node.toml", "\"ssl.key.password\" = hunter2\n\"ssl.keystore.password\" = \"hunter2"),
        flag(&["ssl.key.password:hunter2", "ssl.key.password hunter2=a"]),
        environment(&[
            ("KAFKA_SSL_KEY_CREDENTIALS", "hunter2"),
            ("KAFKA_CFG_SSL_KEY_PASSWORD", "hunter2"),
            ("KAFKA_CLIENT_PASSWORDS", "hunter2"),
            ("TIDELOG_SSL_KEY_PASWORD", "hunter2"),
        ]),
    ] {
        let set = [input.set, &[SASL]].concat();
        let (loaded, _) = StartupInput { set: &set, ..input }.load();
        let mut out = format!("{loaded:?}").into_bytes();
        report::check(&mut out, &loaded, Output::Table).unwrap();
        report::effective(&mut out, &loaded, Output::Json).unwrap();
        let out = String::from_utf8(out).unwrap();
        assert_eq!(out.lines().find(|line| line.contains("hunter2")), None);
    }
}

#[test]
fn unusable_initial_users_stop_the_start_with_their_source_and_without_their_password() {
    let dir = tempfile::tempdir().unwrap();
    let [broken, empty, missing] =
        ["a", "b", "c"].map(|it| dir.path().join(it).display().to_string());
    let entry = "SCRAM-SHA-256=[password=hunter2]";
    fs::write(&broken, entry).unwrap();
    fs::write(&empty, "\n").unwrap();
    for (key, value, problem) in [
        (INITIAL_USERS, entry, "entry 1: add name=NAME".to_owned()),
        (INITIAL_USERS_FILE, &broken, format!("{broken}: entry 1: add name=NAME")),
        (INITIAL_USERS_FILE, &empty, format!("{empty}: the file has no user")),
        (INITIAL_USERS_FILE, &missing, format!("{missing}: no such file")),
    ] {
        let (loaded, _) = properties(&format!("{key}={value}")).load();
        let problems: Vec<_> = loaded.problems.into_iter().map(|it| it.text).collect();
        assert_eq!(problems, [format!("{key}: {problem}")]);
    }
}
