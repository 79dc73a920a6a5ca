//! Tests SASL logins, sessions and `tidelog user` on one node.

use std::{
    fs,
    io::{self, ErrorKind, Read as _},
    net::TcpListener,
    process::Command,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD};
use kafka_protocol::messages::{
    DescribeDelegationTokenRequest, MetadataRequest, SaslAuthenticateRequest,
    SaslAuthenticateResponse, SaslHandshakeRequest,
};
use serde_json::json;
use tidelog_security::sasl::{SaslClient, SaslClientConfig};
use tidelog_tests::{
    external_programs::{finish, on_path, run, tidelog, wait_until},
    node::{NODE_TIMEOUT, Node, Options},
    ports,
    wire::{Wire, text},
};
use tidelog_types::Secret;

const UNSUPPORTED_SASL_MECHANISM: i16 = 33;
const ILLEGAL_SASL_STATE: i16 = 34;
const SASL_AUTHENTICATION_FAILED: i16 = 58;
const DELEGATION_TOKEN_AUTH_DISABLED: i16 = 61;

const SCRAM: &str = "SCRAM-SHA-256";
const USERS: &str =
    "SCRAM-SHA-256=[name=alice,password=hunter2] SCRAM-SHA-256=[name=bob,password=hunter3]";

/// A node with a plaintext listener, and a SASL listener on `port`.
struct SaslNode {
    node: Node,
    port: u16,
}

impl SaslNode {
    fn start(settings: &[(&str, &str)]) -> SaslNode {
        let port = ports::free();
        let options = Options::default()
            .listen(&format!("SASL_PLAINTEXT://127.0.0.1:{port}"))
            .set("sasl.enabled.mechanisms", "PLAIN,SCRAM-SHA-256,SCRAM-SHA-512")
            .env("KAFKA_SASL_SCRAM_INITIAL_USERS", USERS)
            .expect_log("SASL_PLAINTEXT");
        let options = settings.iter().fold(options, |it, (key, value)| it.set(key, value));
        SaslNode { node: Node::start(options), port }
    }

    fn connect(&self) -> Wire {
        Wire::connect(self.port).expect("a running node")
    }

    /// Returns the error code of a login on a new connection.
    fn try_login(&self, login: [&str; 3]) -> i16 {
        log_in(&mut self.connect(), login).expect("a response").error_code
    }

    fn logins(&self, result: &str) -> f64 {
        let labels = format!("listener=\"SASL_PLAINTEXT\",result=\"{result}\"");
        self.node.metric(&format!("tidelog_logins_total{{{labels}}}")).expect("a metric")
    }

    /// Runs `tidelog user`, and returns its exit code and output.
    fn user_command(&self, arguments: &str, input: &str) -> (i32, String) {
        let mut command = Command::new(tidelog());
        command.arg("user").args(arguments.split(' ')).args(["-b", &self.node.bootstrap()]);
        let output = finish(command, input);
        (output.status.code().expect("an exit"), String::from_utf8_lossy(&output.stdout).into())
    }
}

fn client([mechanism, user, password]: [&str; 3]) -> SaslClient {
    let keys = [("mechanism", mechanism), ("username", user), ("password", password)];
    let properties = keys.map(|(key, value)| (format!("sasl.{key}"), Secret::new(value)));
    let config = SaslClientConfig::from_properties(&properties.into());
    config.expect("valid settings").start().expect("a password")
}

fn handshake(wire: &mut Wire, mechanism: &str, version: i16) -> i16 {
    let request = SaslHandshakeRequest::default().with_mechanism(text(mechanism));
    wire.call(&request, version).expect("a response").error_code
}

fn authenticate(wire: &mut Wire, message: Vec<u8>) -> io::Result<SaslAuthenticateResponse> {
    wire.call(&SaslAuthenticateRequest::default().with_auth_bytes(message.into()), 2)
}

/// Logs in with a mechanism, user and password. Returns the last response.
fn log_in(wire: &mut Wire, login: [&str; 3]) -> io::Result<SaslAuthenticateResponse> {
    assert_eq!(handshake(wire, login[0], 1), 0);
    let (mut client, mut last) = (client(login), SaslAuthenticateResponse::default());
    while last.error_code == 0
        && let Some(message) = client.step(&last.auth_bytes).expect("a valid challenge")
    {
        last = authenticate(wire, message)?;
    }
    Ok(last)
}

fn log_in_with_token(wire: &mut Wire, expiry: u64) -> io::Result<SaslAuthenticateResponse> {
    let parts = [json!({"alg": "none"}), json!({"sub": "app", "exp": expiry})];
    let token = parts.map(|part| BASE64_URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    assert_eq!(handshake(wire, "OAUTHBEARER", 1), 0);
    authenticate(wire, format!("n,,\x01auth=Bearer {token}.\x01\x01").into())
}

fn is_served(wire: &mut Wire) -> bool {
    wire.call(&MetadataRequest::default(), 1).is_ok()
}

fn is_closed(wire: &mut Wire) -> bool {
    match wire.stream().read(&mut [0]) {
        Ok(bytes) => bytes == 0,
        Err(error) => error.kind() == ErrorKind::ConnectionReset,
    }
}

#[test]
fn only_a_completed_login_admits_other_requests() {
    let sasl = SaslNode::start(&[]);
    for messages in 0..=2 {
        let mut wire = sasl.connect();
        wire.api_versions().unwrap();
        if messages > 0 {
            assert_eq!(handshake(&mut wire, SCRAM, 1), 0);
        }
        if messages > 1 {
            assert_eq!(authenticate(&mut wire, b"n,,n=alice,r=x".into()).unwrap().error_code, 0);
        }
        assert!(!is_served(&mut wire), "after {messages} messages");
    }
    sasl.node.wait_for_log("a client sends requests without a login");
    assert!(authenticate(&mut sasl.connect(), b"\0alice\0hunter2".into()).is_err());

    let mut wire = sasl.connect();
    let response = wire.call(&SaslHandshakeRequest::default().with_mechanism(text("GSSAPI")), 1);
    let response = response.unwrap();
    assert_eq!(response.error_code, UNSUPPORTED_SASL_MECHANISM);
    assert_eq!(response.mechanisms, [SCRAM, "SCRAM-SHA-512", "PLAIN"].map(text));
    assert!(is_closed(&mut wire));

    for mechanism in [SCRAM, "PLAIN"] {
        let mut wire = sasl.connect();
        let response = log_in(&mut wire, [mechanism, "alice", "hunter2"]).unwrap();
        assert_eq!((response.error_code, response.session_lifetime_ms), (0, 0));
        assert_eq!(handshake(&mut wire, mechanism, 1), ILLEGAL_SASL_STATE);
        assert_eq!(authenticate(&mut wire, vec![]).unwrap().error_code, ILLEGAL_SASL_STATE);
        let tokens = wire.call(&DescribeDelegationTokenRequest::default(), 1).unwrap();
        assert_eq!(tokens.error_code, DELEGATION_TOKEN_AUTH_DISABLED);
    }
    assert_eq!(sasl.logins("accepted"), 2.0);
}

#[test]
fn a_wrong_password_and_an_unknown_user_get_the_same_response_after_the_delay() {
    let sasl = SaslNode::start(&[("connection.failed.authentication.delay.ms", "200")]);
    let expected = SaslAuthenticateResponse::default()
        .with_error_code(SASL_AUTHENTICATION_FAILED)
        .with_error_message(Some(text("Authentication failed: Invalid username or password")));
    for mechanism in [SCRAM, "PLAIN"] {
        for user in ["alice", "nobody"] {
            let (mut wire, started) = (sasl.connect(), Instant::now());
            assert_eq!(log_in(&mut wire, [mechanism, user, "hunter3"]).unwrap(), expected);
            assert!(started.elapsed() >= Duration::from_millis(200), "{mechanism} {user}");
            assert!(is_closed(&mut wire));
        }
    }
    assert_eq!(sasl.logins("rejected"), 4.0);
    sasl.node.wait_for_log("a login failed: unknown user");
    assert!(!sasl.node.log_text().contains("hunter"));
}

/// kafka-python and sarama can send SaslHandshake v0, after which tokens have no request header.
#[test]
fn bare_tokens_follow_the_first_version_of_the_handshake() {
    let sasl = SaslNode::start(&[]);
    for mechanism in [SCRAM, "PLAIN"] {
        let (mut wire, mut client) = (sasl.connect(), client([mechanism, "alice", "hunter2"]));
        assert_eq!(handshake(&mut wire, mechanism, 0), 0);
        let mut challenge = Vec::new();
        while let Some(token) = client.step(&challenge).unwrap() {
            wire.send_frame(&token).unwrap();
            challenge = wire.receive_frame().unwrap().into();
        }
        assert!(is_served(&mut wire), "{mechanism}");
    }
    for token in ["\0alice\0wrong", ""] {
        let mut wire = sasl.connect();
        assert_eq!(handshake(&mut wire, "PLAIN", 0), 0);
        wire.send_frame(token.as_bytes()).unwrap();
        assert!(is_closed(&mut wire), "{token:?}");
    }
}

#[test]
fn a_session_expires_unless_the_same_user_authenticates_again() {
    let short = ("listener.name.sasl_plaintext.plain.connections.max.reauth.ms", "50");
    let sasl = SaslNode::start(&[("connections.max.reauth.ms", "3600000"), short]);
    let logged_in = || {
        let mut wire = sasl.connect();
        let response = log_in(&mut wire, [SCRAM, "alice", "hunter2"]).unwrap();
        assert_eq!(response.session_lifetime_ms, 3_600_000);
        wire
    };
    for (user, password, code) in [
        ("alice", "hunter2", 0),
        ("alice", "hunter3", SASL_AUTHENTICATION_FAILED),
        ("bob", "hunter3", SASL_AUTHENTICATION_FAILED),
    ] {
        let mut wire = logged_in();
        assert_eq!(log_in(&mut wire, [SCRAM, user, password]).unwrap().error_code, code);
        assert_eq!(is_served(&mut wire), code == 0, "{user} {password}");
    }
    assert_eq!(handshake(&mut logged_in(), "PLAIN", 1), UNSUPPORTED_SASL_MECHANISM);
    assert_eq!(handshake(&mut logged_in(), SCRAM, 0), ILLEGAL_SASL_STATE);

    let [mut idle, mut busy] = [(); 2].map(|()| sasl.connect());
    for wire in [&mut idle, &mut busy] {
        wire.log_in("alice", "hunter2").unwrap();
    }
    wait_until("the session expires", NODE_TIMEOUT, || !is_served(&mut busy));
    assert_eq!(sasl.node.metric("tidelog_login_sessions_ended_total").unwrap(), 1.0);
    idle.log_in("alice", "hunter2").expect("an expired session can be renewed");
}

#[test]
fn a_tokens_session_lasts_until_the_token_expires() {
    let module = "org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule";
    let line = format!("{module} required unsecuredLoginStringClaim_sub=\"broker\";");
    let jaas = ("listener.name.sasl_plaintext.oauthbearer.sasl.jaas.config", line.as_str());
    let sasl = SaslNode::start(&[("sasl.enabled.mechanisms", "OAUTHBEARER"), jaas]);
    sasl.node.wait_for_log("OAUTHBEARER accepts unsigned tokens");
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    let mut wire = sasl.connect();
    let lifetime_ms = log_in_with_token(&mut wire, now + 3600).unwrap().session_lifetime_ms;
    assert!((3_500_000..=3_600_000).contains(&lifetime_ms), "{lifetime_ms}");
    assert!(is_served(&mut wire));
    let message = log_in_with_token(&mut wire, now - 1).unwrap().error_message;
    assert_eq!(message, Some(text("Authentication failed: the token has expired")));
}

/// Java and kafkajs never retry after SASL_AUTHENTICATION_FAILED (tulios/kafkajs#1550).
#[test]
fn a_login_gets_no_response_while_the_token_keys_are_missing() {
    let silent_provider = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/keys", silent_provider.local_addr().unwrap());
    let mut sasl = SaslNode::start(&[
        ("sasl.enabled.mechanisms", "OAUTHBEARER"),
        ("sasl.oauthbearer.jwks.endpoint.url", &url),
        ("sasl.oauthbearer.expected.issuer", "provider"),
        ("sasl.oauthbearer.expected.audience", "kafka"),
    ]);
    sasl.node.change(|options| options.expect_log("cannot refresh the token keys"));
    let mut wire = sasl.connect();
    assert_eq!(handshake(&mut wire, "OAUTHBEARER", 1), 0);
    let header = BASE64_URL_SAFE_NO_PAD.encode(r#"{"alg":"RS256","kid":"k"}"#);
    let message = format!("n,,\x01auth=Bearer {header}.e30.AAAA\x01\x01");
    assert_eq!(
        authenticate(&mut wire, message.into()).unwrap_err().kind(),
        ErrorKind::UnexpectedEof
    );
    assert_eq!((sasl.logins("unavailable"), sasl.logins("rejected")), (1.0, 0.0));
}

#[test]
fn a_deleted_initial_user_loses_its_connections_and_doesnt_return() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("users");
    fs::write(&path, "SCRAM-SHA-512=[name=carol,password=from a file]\n").unwrap();
    let mut sasl = SaslNode::start(&[("sasl.scram.initial.users.file", path.to_str().unwrap())]);
    let [mut alices, mut bobs] = [(); 2].map(|()| sasl.connect());
    alices.log_in("alice", "hunter2").unwrap();
    bobs.log_in("bob", "hunter3").unwrap();
    assert_eq!(sasl.user_command("delete alice --yes", ""), (0, "deleted the user alice\n".into()));
    assert_eq!([&mut alices, &mut bobs].map(is_served), [false, true]);
    sasl.node.terminate();
    sasl.node.restart();
    assert_eq!(sasl.try_login([SCRAM, "alice", "hunter2"]), SASL_AUTHENTICATION_FAILED);
    assert_eq!(sasl.try_login(["SCRAM-SHA-512", "carol", "from a file"]), 0);
}

#[test]
fn the_user_command_manages_users_with_which_librdkafka_logs_in() {
    let sasl = SaslNode::start(&[]);
    let (code, password) = sasl.user_command("create app --generate", "");
    assert_eq!(code, 0);
    for mechanism in [SCRAM, "SCRAM-SHA-512", "PLAIN"] {
        let mut kcat = on_path("kcat");
        kcat.args(["-L", "-m", "30", "-b", &format!("127.0.0.1:{}", sasl.port)]);
        kcat.args(["-X", "security.protocol=SASL_PLAINTEXT", "-X", "sasl.username=app"]);
        kcat.args(["-X", &format!("sasl.mechanism={mechanism}")]);
        kcat.args(["-X", &format!("sasl.password={}", password.trim())]);
        assert!(run(kcat, "").contains("1 brokers"), "{mechanism}");
    }
    for (arguments, input, code) in [
        ("create app --generate", "", 1),
        ("create other", "", 2),
        ("create other --password-stdin", "\n", 2),
        ("create other --password-stdin", "two\nlines", 2),
        ("create User:other --generate", "", 2),
        ("change-password other --generate", "", 3),
        ("delete other --yes", "", 3),
        ("delete app", "", 2),
        ("change-password bob --password-stdin", "new one\r\n", 0),
    ] {
        assert_eq!(sasl.user_command(arguments, input).0, code, "{arguments}");
    }
    let codes = ["new one", "hunter3"].map(|password| sasl.try_login([SCRAM, "bob", password]));
    assert_eq!(codes, [0, SASL_AUTHENTICATION_FAILED]);
    let table = "NAME   MECHANISMS\nalice  SCRAM-SHA-256\napp    SCRAM-SHA-256,SCRAM-SHA-512\n\
                 bob    SCRAM-SHA-256\n";
    assert_eq!(sasl.user_command("list", ""), (0, table.to_owned()));
}
