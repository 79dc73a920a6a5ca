//! Tests logins with SCRAM and PLAIN.

use super::*;

const ENABLED: (&str, &str) = ("sasl.enabled.mechanisms", "PLAIN, SCRAM-SHA-256,SCRAM-SHA-512");

fn users() -> Users {
    let text = "SCRAM-SHA-256=[name=a=b,password=pä ss,iterations=4097] \
                SCRAM-SHA-512=[name=bob,password=other]";
    Users(parse_initial_users(&Secret::new(text)).expect("valid users"))
}

/// Returns the stored credential that was used, or the reason for the rejection.
fn try_password(
    config: &SaslServerConfig,
    [mechanism, user, password]: [&str; 3],
) -> Result<Option<ScramMechanism>, Rejection> {
    let keys =
        [("sasl.mechanisms", mechanism), ("sasl.username", user), ("sasl.password", password)];
    match log_in(config, &users(), &client(&keys).expect("valid settings")) {
        Ok(login) => {
            assert_eq!((login.user.as_str(), login.expiry_ms), (user, None));
            Ok(login.credential)
        }
        Err(LoginError::Rejected { reason, .. }) => Err(reason),
        Err(LoginError::Unavailable(reason)) => panic!("{reason}"),
    }
}

#[test]
fn scram_and_plain_verify_passwords_against_the_stored_credentials() {
    let config = server(&[ENABLED]);
    let [sha_256, sha_512] = ScramMechanism::ALL.map(|mechanism| Ok(Some(mechanism)));
    for (login, expected) in [
        (["SCRAM-SHA-256", "a=b", "pä ss"], sha_256),
        (["SCRAM-SHA-512", "bob", "other"], sha_512),
        (["SCRAM-SHA-512", "bob", "pä ss"], Err(Rejection::WrongPassword)),
        (["SCRAM-SHA-256", "bob", "other"], Err(Rejection::UnknownUser)),
        (["PLAIN", "a=b", "pä ss"], sha_256),
        (["PLAIN", "bob", "other"], sha_512),
        (["PLAIN", "bob", "pä ss"], Err(Rejection::WrongPassword)),
        (["PLAIN", "eve", "other"], Err(Rejection::UnknownUser)),
    ] {
        assert_eq!(try_password(&config, login), expected, "{login:?}");
    }
}

#[test]
fn jaas_users_replace_the_stored_credentials_for_plain() {
    let line = format!(r#"{PLAIN_MODULE} username="me" password="mine" user_carol="c";"#);
    let config = server(&[ENABLED, ("plain.sasl.jaas.config", &line)]);
    for (login, expected) in [
        (["PLAIN", "carol", "c"], Ok(None)),
        (["PLAIN", "carol", "cc"], Err(Rejection::WrongPassword)),
        (["PLAIN", "me", "mine"], Err(Rejection::UnknownUser)),
        (["PLAIN", "bob", "other"], Err(Rejection::UnknownUser)),
        (["SCRAM-SHA-256", "carol", "c"], Err(Rejection::UnknownUser)),
    ] {
        assert_eq!(try_password(&config, login), expected, "{login:?}");
    }
    let admits = |(user, password)| config.verify_password(&users(), user, &Secret::new(password));
    let logins = [("carol", "c"), ("bob", "other"), ("bob", "c")];
    assert_eq!(logins.map(|login| admits(login).is_ok()), [true, true, false]);
}

#[test]
fn a_jaas_user_with_an_empty_password_cannot_log_in_over_http() {
    let line = format!(r#"{PLAIN_MODULE} user_carol="";"#);
    let config = server(&[ENABLED, ("plain.sasl.jaas.config", &line)]);
    let outcome = config.verify_password(&users(), "carol", &Secret::default());
    assert_eq!(outcome, Err(LoginError::rejected("the password is empty")));
}

#[test]
fn the_listeners_section_of_a_jaas_file_takes_precedence() {
    let file = format!(
        r#"KafkaServer {{ {SCRAM_MODULE} user_s="p"; {PLAIN_MODULE} user_a="p"; }};
           inner.KafkaServer {{ {PLAIN_MODULE} user_b="p"; }};
           Client {{ org.apache.zookeeper.server.auth.DigestLoginModule required; }};"#
    );
    for (listener, expected) in [("OUTER", [true, false, false]), ("INNER", [false, true, false])] {
        let mut settings = settings(&[ENABLED]);
        settings.set_jaas_file(listener, Secret::new(&file));
        let config = SaslServerConfig::new(&settings).unwrap();
        let admits = |user| try_password(&config, ["PLAIN", user, "p"]).is_ok();
        assert_eq!(["a", "b", "s"].map(admits), expected, "{listener}");
    }
}

#[test]
fn an_unknown_user_gets_a_stable_salt_and_a_real_users_iteration_count() {
    let (config, users) = (server(&[]), users());
    let salt_and_count = |user: &str| {
        let server = config.start(Mechanism::Scram(ScramMechanism::Sha256)).unwrap();
        let first = format!("n,,n={user},r=nonce");
        let Ok(Step::Challenge(_, challenge)) = server.step(&config, &users, first.as_bytes(), 0)
        else {
            panic!("no challenge for {user}")
        };
        String::from_utf8(challenge).unwrap().split_once(",s=").unwrap().1.to_owned()
    };
    assert_eq!(salt_and_count("eve"), salt_and_count("eve"));
    assert_ne!(salt_and_count("eve"), salt_and_count("mallory"));
    assert!(salt_and_count("eve").ends_with(",i=4097"));
}

#[test]
fn an_invalid_first_message_is_rejected_with_its_reason() {
    let (config, users) = (server(&[ENABLED]), users());
    let incomplete = "a PLAIN message must have a username and a password";
    let impersonates = "the authorization id differs from the username";
    for (mechanism, message, reason) in [
        ("PLAIN", "\0bob\0", incomplete),
        ("PLAIN", "bob\0other", incomplete),
        ("PLAIN", "\0bob\0other\0", incomplete),
        ("PLAIN", "admin\0bob\0other", impersonates),
        ("PLAIN", &"x".repeat(65_537), "the SASL message is longer than 64 KiB"),
        ("SCRAM-SHA-512", "n,a=admin,n=bob,r=x", impersonates),
        ("SCRAM-SHA-512", "n,,n=bob,r=x,tokenauth=true", "delegation tokens are not supported"),
        ("SCRAM-SHA-512", "", "the first SCRAM message is malformed"),
    ] {
        let server = config.start(Mechanism::from_name(mechanism).unwrap()).unwrap();
        let error = server.step(&config, &users, message.as_bytes(), 0).err().unwrap();
        assert_eq!(error.to_string(), reason);
    }
}

#[test]
fn a_client_reads_a_jaas_line_and_never_prints_its_password() {
    let line = format!(r#"{SCRAM_MODULE} username="bob" password="other";"#);
    let config =
        client(&[("sasl.mechanism", "SCRAM-SHA-512"), ("sasl.jaas.config", &line)]).unwrap();
    assert_eq!(log_in(&server(&[]), &users(), &config).unwrap().user, "bob");
    assert_eq!(config.http_authorization().unwrap().expose(), "Basic Ym9iOm90aGVy");
    assert!(!format!("{config:?}").contains("other"));
}
