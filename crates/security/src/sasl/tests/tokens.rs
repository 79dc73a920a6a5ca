//! Tests logins with OAUTHBEARER, against files and an identity provider on loopback.

use std::{
    fs,
    io::{self, BufRead as _, BufReader, Read, Write},
    net::TcpListener,
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD};
use ring::{
    rand::SystemRandom,
    signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _},
};
use serde_json::{Value, json};
use tempfile::NamedTempFile;

use super::*;
use crate::tls::{CertificateAuthority, ServerTls, TlsSettings};

const ENABLED: (&str, &str) = ("sasl.enabled.mechanisms", "OAUTHBEARER");
const JWKS_URL: &str = "sasl.oauthbearer.jwks.endpoint.url";
const TOKEN_URL: &str = "sasl.oauthbearer.token.endpoint.url";
const NO_BACKOFF: (&str, &str) = ("sasl.oauthbearer.jwks.endpoint.retry.backoff.max.ms", "1");

struct Issuer {
    key_id: &'static str,
    key: EcdsaKeyPair,
}

impl Issuer {
    fn new(key_id: &'static str) -> Issuer {
        let (algorithm, random) = (&ECDSA_P256_SHA256_FIXED_SIGNING, SystemRandom::new());
        let pkcs8 = EcdsaKeyPair::generate_pkcs8(algorithm, &random).expect("a key");
        let key = EcdsaKeyPair::from_pkcs8(algorithm, pkcs8.as_ref(), &random).expect("a key");
        Issuer { key_id, key }
    }

    fn key_set(&self) -> String {
        let (x, y) = self.key.public_key().as_ref()[1..].split_at(32);
        let [x, y] = [x, y].map(|coordinate| BASE64_URL_SAFE_NO_PAD.encode(coordinate));
        let key = json!({"kid": self.key_id, "kty": "EC", "crv": "P-256", "x": x, "y": y});
        json!({"keys": [{"kty": "oct", "k": "AAAA"}, key]}).to_string()
    }

    fn sign(&self, header: &Value, claims: &Value) -> String {
        let signed = encode(header, claims);
        let signature =
            self.key.sign(&SystemRandom::new(), signed.as_bytes()).expect("a signature");
        format!("{signed}.{}", BASE64_URL_SAFE_NO_PAD.encode(signature))
    }

    fn token(&self, claims: &Value) -> String {
        self.sign(&json!({"alg": "ES256", "kid": self.key_id}), claims)
    }
}

fn encode(header: &Value, claims: &Value) -> String {
    [header, claims].map(|part| BASE64_URL_SAFE_NO_PAD.encode(part.to_string())).join(".")
}

fn alice() -> Value {
    json!({"sub": "alice", "iat": 0, "exp": 2000})
}

fn unsigned() -> String {
    format!("{}.", encode(&json!({"alg": "none"}), &alice()))
}

fn file_with(content: &str) -> (NamedTempFile, String) {
    let file = NamedTempFile::new().expect("a file");
    fs::write(&file, content).expect("a write");
    let url = format!("file://{}", file.path().display());
    (file, url)
}

/// Returns a broker's configuration that has read `key_set`.
fn trusting(key_set: &str, more: &[(&str, &str)]) -> SaslServerConfig {
    let (_file, url) = file_with(key_set);
    let config = server(&[&[ENABLED, (JWKS_URL, &url)], more].concat());
    config.start_key_refresh().expect("valid keys");
    config
}

fn verify(config: &SaslServerConfig, token: &str) -> Result<Authenticated, LoginError> {
    config.verify_token(&Secret::new(token), NOW_MS)
}

/// Retries like a client, while the broker can't decide.
fn verify_eventually(config: &SaslServerConfig, token: &str) -> Result<String, String> {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        match verify(config, token) {
            Err(LoginError::Unavailable(reason)) => assert!(Instant::now() < deadline, "{reason}"),
            decided => return decided.map(|login| login.user).map_err(|error| error.to_string()),
        }
        thread::yield_now();
    }
}

/// Starts an HTTP server that sends one response per connection. Its thread returns the requests.
fn serve(responses: Vec<(u16, String)>) -> (String, JoinHandle<Vec<String>>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("http://{}/path", listener.local_addr().expect("an address"));
    let serve_one = move |(status, body): (u16, String)| {
        respond(listener.accept().expect("a client").0, status, &body).expect("an exchange")
    };
    (url, thread::spawn(move || responses.into_iter().map(serve_one).collect()))
}

/// Responds to one HTTP request, and returns the request. A body that is a URL is the location.
fn respond(stream: impl Read + Write, status: u16, body: &str) -> io::Result<String> {
    let (mut stream, mut request) = (BufReader::new(stream), String::new());
    while !request.ends_with("\r\n\r\n") && stream.read_line(&mut request)? > 0 {}
    let length = request.lines().find_map(|line| line.strip_prefix("content-length: "));
    let length = length.map_or(0, |length| length.parse().expect("a number"));
    stream.by_ref().take(length).read_to_string(&mut request)?;
    let to = if body.starts_with("http:") { body } else { "/moved" };
    let head = format!("HTTP/1.1 {status} X\r\nlocation: {to}\r\ncontent-length: {}", body.len());
    write!(stream.get_mut(), "{head}\r\n\r\n{body}")?;
    stream.get_mut().flush().map(|()| request)
}

#[test]
fn tokens_that_openssl_signed_are_accepted_only_unchanged() {
    let fixture = include_str!("signed_by_openssl.json");
    let config = trusting(fixture, &[]);
    let fixture: Value = serde_json::from_str(fixture).unwrap();
    let tokens: Vec<String> = serde_json::from_value(fixture["tokens"].clone()).unwrap();
    assert_eq!(tokens.len(), 8);
    let admin = BASE64_URL_SAFE_NO_PAD.encode(r#"{"sub":"admin","iat":0,"exp":2000}"#);
    for token in tokens {
        assert_eq!(verify(&config, &token).unwrap().user, "alice");
        let changed = token.replace(token.split('.').nth(1).unwrap(), &admin);
        let invalid = LoginError::rejected("the token's signature is invalid");
        assert_eq!(verify(&config, &changed), Err(invalid));
    }
}

#[test]
fn a_subject_with_unicode_white_space_is_another_user() {
    let issuer = Issuer::new("k");
    let config = trusting(&issuer.key_set(), &[]);
    for (subject, user) in [(" admin\n", "admin"), ("admin\u{a0}", "admin\u{a0}")] {
        let token = issuer.token(&json!({"sub": subject, "iat": 0, "exp": 2000}));
        assert_eq!(verify(&config, &token).unwrap().user, user);
    }
}

#[test]
fn a_tokens_claims_must_fit_the_settings() {
    let issuer = Issuer::new("k");
    let expected = [
        ("sasl.oauthbearer.expected.issuer", "idp"),
        ("oauthbearer.sasl.oauthbearer.expected.audience", "kafka, other"),
        ("sasl.oauthbearer.sub.claim.name", "azp"),
    ];
    let config = trusting(&issuer.key_set(), &expected);
    for (claim, value, expected) in [
        ("aud", json!("other"), Ok(2_000_000)),
        ("aud", json!(["x", "kafka"]), Ok(2_000_000)),
        ("aud", json!(["x"]), Err("audience")),
        ("aud", Value::Null, Err("audience")),
        ("iss", json!("x"), Err("issuer")),
        ("iss", Value::Null, Err("issuer")),
        ("exp", json!(971), Ok(1_001_000)),
        ("exp", json!(970), Err("has expired")),
        ("exp", json!("2000"), Err("not a number")),
        ("exp", Value::Null, Err("no exp")),
        ("iat", Value::Null, Err("no iat")),
        ("nbf", json!(1030), Ok(2_000_000)),
        ("nbf", json!(1031), Err("not valid yet")),
        ("azp", json!(" "), Err("sub.claim.name")),
    ] {
        let mut claims = json!({"azp": "app", "iss": "idp", "aud": "kafka", "iat": 0, "exp": 2000});
        claims[claim] = value;
        claims.as_object_mut().unwrap().retain(|_, value| !value.is_null());
        match (verify(&config, &issuer.token(&claims)), expected) {
            (Ok(login), Ok(end)) => assert_eq!((&*login.user, login.expiry_ms), ("app", Some(end))),
            (Err(error), Err(part)) => assert!(error.to_string().contains(part), "{error}"),
            (outcome, _) => panic!("{claims}: {outcome:?}"),
        }
    }
    let for_others = issuer.token(&json!({"sub": "a", "iat": 0, "exp": 2000, "aud": "x"}));
    assert!(verify(&trusting(&issuer.key_set(), &[]), &for_others).is_err());
}

#[test]
fn a_token_cant_choose_how_it_is_verified() {
    let issuer = Issuer::new("k");
    let config = trusting(&issuer.key_set(), &[]);
    let with_header = |header| issuer.sign(&header, &alice());
    assert!(verify(&config, &with_header(json!({"alg": "ES256"}))).is_ok());
    for (token, part) in [
        (unsigned(), "unsigned"),
        (with_header(json!({"alg": "none"})), "signature is invalid"),
        (with_header(json!({"alg": "HS256"})), "signature is invalid"),
        (with_header(json!({"alg": "ES256", "crit": ["b64"]})), "extension"),
        (Issuer::new("k").token(&alice()), "signature is invalid"),
        ("opaque".to_owned(), "not a JSON web token"),
    ] {
        let error = verify(&config, &token).unwrap_err().to_string();
        assert!(error.contains(part), "{error}");
    }
}

#[test]
fn unsigned_tokens_need_explicit_settings_and_cause_a_warning() {
    let line = format!(r#"{OAUTH_MODULE} unsecuredLoginStringClaim_sub="broker";"#);
    let jaas = ("oauthbearer.sasl.jaas.config", line.as_str());
    let config = server(&[ENABLED, jaas]);
    assert_eq!(verify(&config, &unsigned()).unwrap().user, "alice");
    assert!(config.warnings()[0].contains("any client can log in as any user"));
    // With these settings, Kafka ignores the keys and accepts the token.
    assert!(verify(&trusting(&Issuer::new("k").key_set(), &[jaas]), &unsigned()).is_err());
}

#[test]
fn the_advice_for_an_unknown_handler_never_leads_to_unsigned_tokens() {
    let line = format!("{OAUTH_MODULE} unsecuredLoginStringClaim_sub=unused;");
    let refusal = |class: &str| {
        let handler = ("sasl.server.callback.handler.class", class);
        let settings = settings(&[ENABLED, handler, ("oauthbearer.sasl.jaas.config", &line)]);
        SaslServerConfig::new(&settings).err().unwrap().remove(0)
    };
    let advice = refusal("com.example.Handler").problem;
    assert!(advice.contains(JWKS_URL) && !advice.contains("Remove"), "{advice}");
    let advised = advice.split([' ', ',']).find(|word| word.starts_with("org.apache."));
    assert_eq!(refusal(advised.unwrap()).key, JWKS_URL);
}

#[test]
fn keys_from_another_machine_without_tls_get_a_warning() {
    for (url, is_warned) in [
        ("http://idp.invalid/k", true),
        ("https://idp.invalid/k", false),
        ("http://[::1]/k", false),
    ] {
        let config = server(&[ENABLED, (JWKS_URL, url)]);
        assert_eq!(config.warnings().concat().contains("use https://"), is_warned, "{url}");
    }
}

/// Java and kafkajs never retry a rejected login (tulios/kafkajs#1550).
#[test]
fn a_token_is_not_rejected_while_its_key_may_be_missing() {
    let (old, new) = (Issuer::new("old"), Issuer::new("new"));
    let responses = [(503, String::new()), (200, old.key_set()), (200, new.key_set())];
    let (url, _server) = serve([&responses[..], &responses[2..]].concat());
    let config = server(&[ENABLED, (JWKS_URL, &url), NO_BACKOFF]);
    assert!(matches!(verify(&config, &old.token(&alice())), Err(LoginError::Unavailable(_))));
    let _refresher = config.start_key_refresh().unwrap();
    for issuer in [&old, &new] {
        assert_eq!(verify_eventually(&config, &issuer.token(&alice())).as_deref(), Ok("alice"));
    }
}

/// Starts an HTTPS server that sends one response per connection, and returns its URL.
fn serve_https(authority: &CertificateAuthority, responses: Vec<(u16, String)>) -> String {
    let issued = authority.issue("idp", &["127.0.0.1"], Duration::from_secs(3600)).expect("a key");
    let identity = TlsSettings {
        keystore_certificate_chain: Secret::new(issued.certificate_pem),
        keystore_key: issued.key_pem,
        ..TlsSettings::default()
    };
    let tls = ServerTls::load(&identity).expect("a valid key").config();
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("https://{}/path", listener.local_addr().expect("an address"));
    thread::spawn(move || {
        for (status, body) in responses {
            let session = rustls::ServerConnection::new(tls.clone()).expect("a session");
            let stream = rustls::StreamOwned::new(session, listener.accept().expect("a client").0);
            // The handshake fails if the client doesn't trust the authority.
            let _ = respond(stream, status, &body);
        }
    });
    url
}

#[test]
fn keys_are_read_through_a_redirect_with_the_default_truststore() {
    let (issuer, authority) = (Issuer::new("k"), CertificateAuthority::generate("A").unwrap());
    let url = serve_https(&authority, vec![(302, String::new()), (200, issuer.key_set())]);
    let no_retry =
        [("sasl.oauthbearer.jwks.endpoint.retry.backoff.ms", "600000"), (NO_BACKOFF.0, "600000")];
    let mut settings = settings(&[[ENABLED, (JWKS_URL, &url)], no_retry].concat());
    let (file, _) = file_with(authority.certificate_pem());
    settings.default_truststore.truststore_location = file.path().display().to_string();
    let config = SaslServerConfig::new(&settings).unwrap();
    let _refresher = config.start_key_refresh().unwrap();
    assert_eq!(verify_eventually(&config, &issuer.token(&alice())).as_deref(), Ok("alice"));
}

#[test]
fn an_https_endpoint_is_trusted_by_the_truststore_in_the_jaas_line() {
    let [trusted, other] = ["A", "B"].map(|name| CertificateAuthority::generate(name).unwrap());
    let url = serve_https(&trusted, vec![(200, r#"{"access_token":"opaque"}"#.to_owned()); 2]);
    let token_trusting = |authority: &CertificateAuthority| {
        let (file, _) = file_with(authority.certificate_pem());
        let truststore = format!("ssl.truststore.location=\"{}\"", file.path().display());
        let line = format!("{OAUTH_MODULE} clientId=a clientSecret=b {truststore};");
        let keys =
            [("sasl.mechanism", "OAUTHBEARER"), (TOKEN_URL, &url), ("sasl.jaas.config", &line)];
        client(&keys).unwrap().http_authorization()
    };
    assert_eq!(token_trusting(&trusted), Ok(Secret::new("Bearer opaque")));
    let error = token_trusting(&other).unwrap_err().to_string();
    assert!(error.contains("certificate"), "{error}");
}

#[test]
fn a_key_that_a_later_read_lacks_is_rejected() {
    let (_file, url) = file_with(&Issuer::new("k").key_set());
    let config = server(&[ENABLED, (JWKS_URL, &url), NO_BACKOFF]);
    let _refresher = config.start_key_refresh().unwrap();
    let outcome = verify_eventually(&config, &Issuer::new("other").token(&alice()));
    assert_eq!(outcome.unwrap_err(), "the token's key is not among the issuer's keys");
}

#[test]
fn an_unusable_key_file_fails_the_start_with_its_path() {
    for content in ["", r#"{"keys": []}"#] {
        let (file, url) = file_with(content);
        let error = server(&[ENABLED, (JWKS_URL, &url)]).start_key_refresh().err().unwrap();
        assert!(error.problem.contains(file.path().to_str().unwrap()), "{error}");
    }
}

#[test]
fn a_client_logs_in_with_a_token_from_a_file() {
    let issuer = Issuer::new("k");
    let (_file, url) = file_with(&format!("{}\n", issuer.token(&alice())));
    let extensions = ("sasl.oauthbearer.extensions", "a=b,c=d");
    let client = client(&[("sasl.mechanism", "OAUTHBEARER"), (TOKEN_URL, &url), extensions]);
    let login = log_in(&trusting(&issuer.key_set(), &[]), &Users::default(), &client.unwrap());
    assert_eq!(login.unwrap().user, "alice");
}

#[test]
fn a_client_requests_one_token_with_the_keys_of_java_or_librdkafka() {
    let token = Issuer::new("k").token(&json!({"exp": 1_u64 << 40}));
    let line = format!(r#"{OAUTH_MODULE} clientId="id" clientSecret="hunter2" scope="a b";"#);
    let of_librdkafka = [
        ("sasl.oauthbearer.client.id", "id"),
        ("sasl.oauthbearer.client.secret", "hunter2"),
        ("sasl.oauthbearer.scope", "a b"),
    ];
    for keys in [&[("sasl.jaas.config", line.as_str())][..], &of_librdkafka] {
        let granted = json!({"access_token": token}).to_string();
        let (url, server) = serve(vec![(401, "hunter2".to_owned()), (200, granted)]);
        let config =
            client(&[keys, &[("sasl.mechanism", "OAUTHBEARER"), (TOKEN_URL, &url)]].concat());
        let config = config.unwrap();
        let refused = format!("can't read {url}: HTTP status 401 Unauthorized");
        assert_eq!(config.http_authorization(), Err(SaslClientError::NoToken(refused)));
        for _ in 0..2 {
            assert_eq!(config.http_authorization().unwrap().expose(), format!("Bearer {token}"));
        }
        let request = server.join().unwrap().remove(1);
        assert!(request.contains("authorization: Basic aWQ6aHVudGVyMg==\r\n"), "{request}");
        assert!(request.ends_with("\ngrant_type=client_credentials&scope=a%20b"), "{request}");
    }
}

#[test]
fn groups_need_an_expected_issuer_or_the_opt_out() {
    let groups = ("sasl.oauthbearer.groups.claim.name", "groups");
    let audience = ("sasl.oauthbearer.expected.audience", "kafka");
    for (extra, gaps) in [
        (ENABLED, None),
        (("sasl.oauthbearer.expected.issuer", "idp"), Some(0)),
        (("sasl.oauthbearer.allow.unverified.issuer", "true"), Some(0)),
    ] {
        let config = SaslServerConfig::new(&settings(&[
            ENABLED,
            (JWKS_URL, "file:/k"),
            groups,
            audience,
            extra,
        ]));
        assert_eq!(config.ok().map(|it| it.token_gaps().len()), gaps, "{extra:?}");
    }
}

#[test]
fn strimzis_keys_must_be_for_signatures_and_expire_unless_they_are_read_again() {
    let issuer = Issuer::new("a");
    let (file, url) = file_with(&issuer.key_set());
    let with = |option: &str| {
        let line = format!(
            "{OAUTH_MODULE} oauth.jwks.endpoint.uri=\"{url}\" oauth.check.issuer=false {option} \
             oauth.jwks.refresh.seconds=\"1\" oauth.jwks.expiry.seconds=\"2\";"
        );
        let handler = ("sasl.server.callback.handler.class", strimzi::HANDLER);
        server(&[ENABLED, handler, ("oauthbearer.sasl.jaas.config", &line)])
    };
    assert_eq!(with("").token_gaps(), [TokenGap::StrimziIssuer, TokenGap::StrimziAudience]);
    assert!(with("").check_key_files().is_err());
    let config = with("oauth.jwks.ignore.key.use=true");
    let refresher = config.start_key_refresh().unwrap().unwrap();
    let token = issuer.token(&json!({"sub": "alice", "exp": 2000, "typ": "Bearer"}));
    fs::write(&file, "").unwrap();
    let deadline = Instant::now() + Duration::from_secs(60);
    while refresher.why_no_keys().is_none() {
        assert!(Instant::now() < deadline);
        thread::sleep(Duration::from_millis(50));
    }
    assert!(matches!(verify(&config, &token), Err(LoginError::Unavailable(_))));
    fs::write(&file, issuer.key_set()).unwrap();
    assert_eq!(verify_eventually(&config, &token), Ok("alice".to_owned()));
}

#[test]
fn strimzis_login_for_the_keys_goes_only_to_their_own_server() {
    let (issuer, (file, _)) = (Issuer::new("k"), file_with("pod\n"));
    let secret = "oauth.client.id=id oauth.client.secret=hunter2";
    for (options, expected) in [
        (secret.to_owned(), "Basic aWQ6aHVudGVyMg=="),
        (format!("{secret} oauth.server.bearer.token=fixed"), "Bearer fixed"),
        (format!("oauth.server.bearer.token.location={:?}", file.path()), "Bearer pod"),
    ] {
        let (other_url, other) = serve(vec![(200, issuer.key_set())]);
        let (url, own) = serve(vec![(302, String::new()), (302, other_url)]);
        let line = format!(
            "{OAUTH_MODULE} oauth.jwks.endpoint.uri=\"{url}\" oauth.valid.issuer.uri=idp \
             oauth.jwks.ignore.key.use=true oauth.audience=kafka {options};"
        );
        let handler = ("sasl.server.callback.handler.class", strimzi::HANDLER);
        let config = server(&[ENABLED, handler, ("oauthbearer.sasl.jaas.config", &line)]);
        let _refresher = config.start_key_refresh().unwrap();
        let token = issuer.token(&json!({"sub": "a", "iss": "idp", "exp": 2000, "typ": "Bearer"}));
        assert_eq!(verify_eventually(&config, &token).as_deref(), Ok("a"));
        for request in own.join().unwrap() {
            assert!(request.contains(&format!("authorization: {expected}\r\n")), "{request}");
        }
        assert!(!other.join().unwrap()[0].contains("authorization"));
    }
}

#[test]
fn a_client_takes_strimzis_options_unless_they_name_another_grant() {
    let (url, server) = serve(vec![(200, r#"{"access_token":"granted"}"#.to_owned())]);
    let with = |option: &str| {
        let line = format!(
            "{OAUTH_MODULE} oauth.token.endpoint.uri=\"{url}\" oauth.client.id=id \
             oauth.client.secret=hunter2 {option};"
        );
        let handler = ("sasl.login.callback.handler.class", strimzi::LOGIN_HANDLER);
        let config =
            client(&[("sasl.mechanism", "OAUTHBEARER"), handler, ("sasl.jaas.config", &line)]);
        config.map(|it| it.http_authorization().unwrap())
    };
    assert_eq!(with("oauth.access.token=given"), Ok(Secret::new("Bearer given")));
    assert!(with("oauth.refresh.token=a").unwrap_err().problem.contains("oauth.refresh.token"));
    assert_eq!(with("oauth.audience=kafka"), Ok(Secret::new("Bearer granted")));
    let request = server.join().unwrap().remove(0);
    assert!(
        request.contains("Basic aWQ6aHVudGVyMg==") && request.ends_with("&audience=kafka"),
        "{request}"
    );
}

/// The claims of each provider's access tokens, apart from their times.
const PROVIDERS: &str = r#"{
    "Keycloak": {"iss": "https://HOST/realms/REALM", "aud": ["kafka", "account"], "sub": "1-2",
        "typ": "Bearer", "azp": "app", "realm_access": {"roles": ["r"]}, "groups": ["team"]},
    "Entra ID": {"iss": "https://login.microsoftonline.com/TENANT_ID/v2.0", "aud": "API_CLIENT_ID",
        "sub": "A_b", "oid": "1-2", "tid": "TENANT", "ver": "2.0", "nbf": 0, "groups": ["team"]},
    "Okta": {"iss": "https://DOMAIN/oauth2/default", "aud": "api://default", "sub": "login",
        "ver": 1, "cid": "app", "uid": "00u", "scp": ["kafka"], "groups": ["team"]},
    "Auth0": {"iss": "https://DOMAIN/", "aud": ["API_IDENTIFIER", "https://DOMAIN/userinfo"],
        "sub": "auth0|1", "azp": "app", "scope": "openid", "permissions": ["team"]},
    "Cognito": {"iss": "https://cognito-idp.REGION.amazonaws.com/POOL_ID", "sub": "1-2",
        "client_id": "app", "token_use": "access", "username": "u", "cognito:groups": ["team"]}
}"#;

#[test]
fn each_providers_tokens_log_in_with_the_settings_in_the_manual() {
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/operations/teams.md");
    let (page, issuer) = (fs::read_to_string(page).unwrap(), Issuer::new("k"));
    for (name, mut claims) in serde_json::from_str::<claims::Claims>(PROVIDERS).unwrap() {
        let row = page.lines().find(|line| line.starts_with(&format!("| {name} |"))).unwrap();
        let cells = Vec::from_iter(row.split('|').map(|cell| cell.trim_matches([' ', '`'])));
        let allows_any = row.contains("allow.unverified.audience=true").to_string();
        let config = trusting(
            &issuer.key_set(),
            &[
                ("sasl.oauthbearer.expected.issuer", cells[2]),
                ("sasl.oauthbearer.expected.audience", cells[4]),
                ("sasl.oauthbearer.allow.unverified.audience", &allows_any),
                ("sasl.oauthbearer.groups.claim.name", cells[5]),
                ("sasl.oauthbearer.groups.claim.optional", "true"),
            ],
        );
        assert_eq!(config.token_gaps(), [], "{name}");
        let groups =
            |claims: &Value| verify(&config, &issuer.token(claims)).map(|it| it.groups.names());
        (claims["iat"], claims["exp"]) = (0.into(), 2000.into());
        assert_eq!(groups(&claims), Ok(Some(vec!["team".to_owned()])), "{name}");
        claims.as_object_mut().unwrap().remove(cells[5]);
        assert_eq!(groups(&claims), Ok(Some(Vec::new())), "{name}");
        claims["iss"] = "another tenant".into();
        assert!(groups(&claims).is_err(), "{name}");
    }
}
