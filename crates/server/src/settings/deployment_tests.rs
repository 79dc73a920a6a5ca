//! Tests of the files and variables that deployments of Kafka and of earlier releases have.

use std::{fs, os::unix::fs::symlink};

use tidelog_security::tls::CertificateAuthority;

use super::{report, tests::StartupInput, toml};
use crate::tools::inspect::Output;

const SASL: &str = "listeners=SASL_PLAINTEXT://:9092";
const PROVIDERS: &str = "config.providers=file, dir,env,vault
    config.providers.file.class=org.apache.kafka.common.config.provider.FileConfigProvider
    config.providers.dir.class=org.apache.kafka.common.config.provider.DirectoryConfigProvider
    config.providers.env.class=org.apache.kafka.common.config.provider.EnvVarConfigProvider
    config.providers.vault.class=com.example.Vault
    config.providers.file.param.allowed.paths=DIR/allowed
    config.providers.dir.param.allowed.paths=DIR/allowed
    config.providers.env.param.allowlist.pattern=MY_\\\\w+";

fn properties(text: &str) -> StartupInput<'_> {
    StartupInput { file: Some(("server.properties", text)), ..StartupInput::default() }
}

#[test]
fn the_settings_files_of_all_releases_keep_their_meaning() {
    for text in [
        include_str!("testdata/release-1.toml"),
        include_str!("testdata/release-2.toml"),
        include_str!("testdata/release-3.toml"),
        r#""broker.rack" = ' ${zone:a}\\b '
           "log.dirs" = "/data/${HOSTNAME}"
           listeners = "PLAINTEXT://0.0.0.0:9092""#,
    ] {
        let input = StartupInput { file: Some(("node.toml", text)), ..StartupInput::default() };
        let (loaded, _) = input.load();
        assert_eq!(loaded.problems, []);
        for entry in toml::read(text).0 {
            assert_eq!(loaded.settings.get(&entry.key), Some(entry.value), "{}", entry.key);
        }
    }
}

#[test]
fn backslashes_in_kafkas_variables_continue_lines_and_escape_and_others_warn() {
    for (prefix, written, expected, warnings) in [
        ("KAFKA", "a \\\n   b\\\r\n\tc\\\n", "a bc", 0),
        ("KAFKA", r#"\\w \"a\" \\\\"#, r#"\w "a" \\"#, 0),
        ("KAFKA", r"\w\n\\.\", r"\w\n\.\", 1),
        ("KAFKA", r"-----BEGIN A-----\nb", "-----BEGIN A-----\nb", 0),
        ("TIDELOG", r"\\w\.", r"\\w\.", 0),
    ] {
        let variables = &[(&*format!("{prefix}_BROKER_RACK"), written), ("KAFKA_HOME", r"C:\k")];
        let (loaded, _) = StartupInput { variables, ..StartupInput::default() }.load();
        let found = (&*loaded.settings.broker.broker_rack, loaded.warnings.len());
        assert_eq!(found, (expected, warnings), "{written}");
    }
}

#[test]
fn config_providers_supply_only_the_values_that_their_allow_lists_cover() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name| dir.path().join(name);
    fs::create_dir(path("allowed")).unwrap();
    fs::write(path("allowed/a"), "\u{feff}key=value\r\n").unwrap();
    fs::write(path("allowed-not"), "key=value").unwrap();
    symlink(path("allowed-not"), path("allowed/link")).unwrap();
    let variables = &[("MY_A", "a\\\\"), ("MY_B", "${env:MY_A}"), ("NOT_MY_A", "a")];
    for (written, expected) in [
        ("${file:DIR/allowed/a:key}-${env:MY_A}${b}", Ok("value-a\\\\${b}")),
        ("<${dir:DIR/allowed:a}>", Ok("<key=value>")),
        ("${env:MY_B}", Ok("${env:MY_A}")),
        ("${env:MY_C}", Err("the variable is not set")),
        ("${env:NOT_MY_A}", Err("allowlist.pattern")),
        ("${env:path:MY_A}", Err("expected ${env:VARIABLE}")),
        ("${file:DIR/allowed/a:other}", Err("no such key")),
        ("${file:DIR/allowed/../allowed-not:key}", Err("allowed.paths")),
        ("${file:DIR/allowed/link:key}", Err("allowed.paths")),
        ("${dir:DIR:allowed-not}", Err("allowed.paths")),
        ("${dir:DIR/allowed:../allowed-not}", Err("expected ${dir:DIRECTORY:FILE}")),
        ("${dir:DIR/allowed:b}", Err("no such file")),
        ("${vault:a:b}", Err("Java classes")),
        ("${env:MY_A}\nconfig.providers.env.param.allow.list=B", Err("only parameter")),
    ] {
        let text = format!("{PROVIDERS}\nbroker.rack={written}");
        let text = text.replace("DIR", &dir.path().to_string_lossy());
        let (loaded, _) = StartupInput { variables, ..properties(&text) }.load();
        match (report::error_message(&loaded), expected) {
            (None, Ok(value)) => assert_eq!(loaded.settings.broker.broker_rack, value),
            (Some(error), Err(part)) => assert!(error.contains(part), "{written}: {error}"),
            (error, _) => panic!("{written}: {error:?}"),
        }
    }
}

#[test]
fn a_reference_without_a_provider_never_becomes_a_password() {
    let line = "listener.name.sasl_plaintext.plain.sasl.jaas.config=\
        org.apache.kafka.common.security.plain.PlainLoginModule required user_a=\"${env:MY_A}\";";
    let (flags, variables) = ([SASL, line], &[("MY_A", "a")]);
    for (file, set, errors) in [
        (line, &flags[..1], 1),
        (PROVIDERS, &flags[..], 1),
        (&format!("{PROVIDERS}\n{line}"), &flags[..1], 0),
        ("ssl.key.password=${env:A}\nssl.key.password=a\nzookeeper.a=${env:A}", &flags[..1], 0),
    ] {
        let [problems, ..] = StartupInput { set, variables, ..properties(file) }.diagnostics();
        assert_eq!(problems.len(), errors, "{file}: {problems:?}");
        assert!(problems.iter().all(|it| it.contains("config.providers")), "{problems:?}");
    }
}

#[test]
fn no_report_shows_the_query_of_a_url_or_a_secret_under_the_wrong_key() {
    let shows_secret = |line: &&str| {
        let text = format!("{PROVIDERS}\nlisteners=SASL_SSL://:1\n{line}");
        let input = StartupInput { variables: &[("MY_A", "hunter2")], ..properties(&text) };
        let (mut loaded, _) = input.load();
        loaded.load_tls();
        let mut out = Vec::new();
        report::check(&mut out, &loaded, Output::Table).unwrap();
        report::effective(&mut out, &loaded, Output::Json).unwrap();
        String::from_utf8(out).unwrap().contains("hunter2")
    };
    let lines = [
        "sasl.oauthbearer.jwks.endpoint.url=https://localhost/keys?key=hunter2",
        "sasl.oauthbearer.jwks.endpoint.url=\"https://localhost/keys?hunter2\"",
        "listener.name.sasl_ssl.sasl.oauthbearer.jwks.endpoint.url=https://a:hunter2@localhost",
        "sasl.oauthbearer.jwks.endpoint.refresh.ms=https://localhost/keys?hunter2",
        "sasl.enabled.mechanisms=Module required user_a=\"a,hunter2\";",
        "sasl.server.callback.handler.class=Module required clientSecret = hunter2;",
        "sasl.scram.initial.users.file=SCRAM-SHA-256=[name=a,password=hunter2]",
        "ssl.key.location=-----BEGIN PRIVATE KEY-----hunter2",
        "ssl.keystore.location=/a.jks\\\nssl.keystore.password=hunter2",
        "ssl.client.auth=hunter2",
        "num.partitions=${env:MY_A}",
    ];
    assert_eq!(lines.into_iter().filter(shows_secret).collect::<Vec<_>>(), [""; 0]);
}

#[test]
fn leftover_keys_have_no_effect_on_a_secure_node() {
    for key in [
        "sasl.kerberos.service.name",
        "sasl.oauthbearer.header.urlencode",
        "listener.name.unused.ssl.keystore.location",
        "leader.replication.throttled.replicas",
    ] {
        let text = format!("{SASL}\nlistener.security.protocol.map=UNUSED:SSL\n{key}=a");
        let [problems, _, no_effect] = properties(&text).diagnostics();
        assert_eq!((problems, no_effect), (vec![], vec![key.to_owned()]));
    }
}

#[test]
fn an_advertised_listener_without_a_host_gets_the_machines_name() {
    let (loaded, _) = properties("advertised.listeners=PLAINTEXT://:9092").load();
    assert_eq!(loaded.problems, []);
    let host = fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
    let advertised = loaded.settings.broker.advertised_listeners;
    assert!(advertised.starts_with(&format!("PLAINTEXT://{}", host.trim())), "{advertised}");
}

#[test]
fn a_file_may_have_spaces_around_a_number_and_malformed_overrides() {
    let key = "max.connections.per.ip.overrides";
    let text = format!("'num.partitions' = ' 3 '\n'{key}' = 'host:1, 127.0.0.1:2,'");
    let input = StartupInput { file: Some(("node.toml", &text)), ..StartupInput::default() };
    let [problems, warnings, _] = input.diagnostics();
    assert_eq!(problems, [""; 0]);
    assert!(warnings.len() == 1 && warnings[0].contains("\"host:1\""), "{warnings:?}");
    assert_eq!(input.load().0.settings.get(key).unwrap(), "127.0.0.1:2");
}

#[test]
fn javas_truststore_applies_to_token_keys_unless_it_is_unusable() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let path = file.path().to_str().unwrap();
    let variables = &[("KAFKA_OPTS", &*format!("-Xmx1g -Djavax.net.ssl.trustStore='{path}'"))];
    let input = StartupInput { variables, ..properties("sasl.oauthbearer.jwks.endpoint.url=a") };
    let authority = CertificateAuthority::generate("CA").unwrap();
    for (content, expected) in [(authority.certificate_pem(), (path, 0)), ("", ("", 1))] {
        fs::write(path, content).unwrap();
        let (loaded, _) = input.load();
        let truststore = loaded.settings.sasl_for("A").default_truststore;
        assert_eq!((&*truststore.truststore_location, loaded.warnings.len()), expected);
    }
}
