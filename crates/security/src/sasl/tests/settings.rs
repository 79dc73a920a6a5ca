//! Tests that unusable settings are refused with what to write instead.

use std::time::Duration;

use super::*;

const MECHANISMS: &str = "sasl.enabled.mechanisms";
const KERBEROS: &str = r#"com.sun.security.auth.module.Krb5LoginModule required p="hunter2";"#;

fn assert_refused(error: &SaslConfigError, key: &str, part: &str) {
    assert!(error.key == key && error.problem.contains(part), "{error}");
    assert!(!error.problem.contains("hunter2"), "{error}");
}

#[test]
fn a_broker_refuses_unknown_mechanisms_and_classes_by_name() {
    let handler = "plain.sasl.server.callback.handler.class";
    let (jaas, url) = ("plain.sasl.jaas.config", "sasl.oauthbearer.jwks.endpoint.url");
    for (enabled, key, value, part) in [
        ("PLAIN", MECHANISMS, "PLAIN,GSSAPI", "GSSAPI (Kerberos) is not supported. Write SCRAM"),
        ("PLAIN", MECHANISMS, "SCRAM-SHA-1", "\"SCRAM-SHA-1\" is not a supported mechanism"),
        ("PLAIN", MECHANISMS, "", "the list is empty"),
        ("PLAIN", handler, "com.example.Ldap", "\"com.example.Ldap\" is refused"),
        ("PLAIN", jaas, KERBEROS, "Kerberos is not supported. Write org.apache.kafka"),
        ("PLAIN", jaas, "com.example.Ldap required;", "\"com.example.Ldap\" is refused"),
        ("PLAIN", jaas, "A required user_a=hunter2", "line 1, column 26"),
        ("OAUTHBEARER", url, "", "needs the keys that sign tokens"),
        ("OAUTHBEARER", url, "ftp://hunter2@localhost", "starts with https://"),
        ("OAUTHBEARER", "sasl.oauthbearer.jwt.validator.class", "a.B", "\"a.B\" is refused"),
    ] {
        let refused = SaslServerConfig::new(&settings(&[(MECHANISMS, enabled), (key, value)]));
        assert_refused(&refused.err().unwrap()[0], key, part);
    }
}

#[test]
fn a_problem_in_the_jaas_file_is_reported_once() {
    for (file, part) in [
        (format!("KafkaServer {{ {KERBEROS} }};"), "Kerberos is not supported"),
        ("KafkaClient { };".to_owned(), "add a section KafkaServer or l.KafkaServer"),
        (format!("KafkaServer {{ {PLAIN_MODULE} user_a=\"${{hunter2}}\"; }};"), "user_a refers"),
        ("KafkaServer {\n}".to_owned(), "line 2, column 2"),
    ] {
        let mut settings = settings(&[]);
        settings.set_jaas_file("L", Secret::new(file));
        let errors = SaslServerConfig::new(&settings).err().unwrap();
        assert_eq!(errors.len(), 1, "{errors:?}");
        assert_refused(&errors[0], "java.security.auth.login.config", part);
    }
}

#[test]
fn a_mechanisms_prefix_overrides_the_listeners_value() {
    let line = format!(r#"{PLAIN_MODULE} user_a="hunter2";"#);
    let settings = settings(&[
        (MECHANISMS, "PLAIN,SCRAM-SHA-256"),
        ("connections.max.reauth.ms", "5"),
        ("scram-sha-256.connections.max.reauth.ms", "0"),
        ("sasl.jaas.config", &line),
        ("scram-sha-256.sasl.jaas.config", &line),
    ]);
    let config = SaslServerConfig::new(&settings).unwrap();
    let lifetimes: Vec<_> = config.mechanisms().map(|m| config.session_lifetime_max(m)).collect();
    assert_eq!(lifetimes, [None, Some(Duration::from_millis(5))]);
    assert!(config.uses_credential_store(Mechanism::Plain));
    assert!(config.warnings()[0].starts_with("sasl.jaas.config is ignored"));
    assert_eq!(settings.get("scram-sha-256.sasl.jaas.config").as_deref(), Some(Secret::HIDDEN));
    assert!(!format!("{settings:?}").contains("hunter2"));
}

#[test]
fn a_client_names_the_key_that_it_lacks_or_refuses() {
    let (jaas, url) = ("sasl.jaas.config", "sasl.oauthbearer.token.endpoint.url");
    let handler = "sasl.login.callback.handler.class";
    let token = format!("{SCRAM_MODULE} username=a password=hunter2 tokenauth=true;");
    let client_id = "sasl.oauthbearer.client.credentials.client.id";
    for (mechanism, pair, key, part) in [
        ("", (jaas, ""), "sasl.mechanism", "it is not set"),
        ("GSSAPI", (jaas, ""), "sasl.mechanism", "Kerberos"),
        ("PLAIN", ("sasl.password", "hunter2"), jaas, "PlainLoginModule required username="),
        ("PLAIN", (jaas, KERBEROS), jaas, "Krb5LoginModule"),
        ("SCRAM-SHA-256", (jaas, &token), jaas, "delegation tokens are not supported"),
        ("OAUTHBEARER", (handler, "a.B"), handler, "\"a.B\" is refused"),
        ("OAUTHBEARER", (url, ""), url, "file:PATH"),
        ("OAUTHBEARER", (url, "http://localhost"), client_id, "clientId"),
    ] {
        assert_refused(&client(&[("sasl.mechanism", mechanism), pair]).unwrap_err(), key, part);
    }
}
