//! Tests the SCRAM APIs, and the stored credentials' use on the admin port.

use tidelog_protocol::kafka_protocol::messages::{
    AlterUserScramCredentialsRequest, DescribeUserScramCredentialsRequest,
    alter_user_scram_credentials_request::{ScramCredentialDeletion, ScramCredentialUpsertion},
    describe_user_scram_credentials_request::UserName,
};
use tidelog_types::{ErrorCode, Principal, Secret};

use crate::harness::{BrokerTest, RUNTIME, text};

const ALICE: (&str, &str) = ("sasl.scram.initial.users", "SCRAM-SHA-512=[name=alice,password=a]");

/// Returns each user with its error code and its mechanisms' iteration counts.
pub fn describe(test: &BrokerTest, names: &[&str]) -> Vec<String> {
    let users = names.iter().map(|name| UserName::default().with_name(text(name)));
    let request = DescribeUserScramCredentialsRequest::default().with_users(Some(users.collect()));
    let results = test.call(0, &request).results.into_iter().map(|result| {
        let infos = result.credential_infos.iter().map(|it| (it.mechanism, it.iterations));
        format!("{} {} {:?}", &*result.user, result.error_code, infos.collect::<Vec<_>>())
    });
    results.collect()
}

#[test]
fn credentials_are_altered_and_described_with_kafkas_errors() {
    let test = BrokerTest::with(&[ALICE]);
    let cases = [
        ("alice", 1, 8192, 32, ErrorCode::None),
        ("b", 0, 4096, 32, ErrorCode::UnsupportedSaslMechanism),
        ("c", 1, -1, 32, ErrorCode::UnacceptableCredential),
        ("d", 1, 4096, 0, ErrorCode::UnacceptableCredential),
    ];
    let upsertions = cases.map(|(name, mechanism, iterations, bytes, _)| {
        ScramCredentialUpsertion::default()
            .with_name(text(name))
            .with_mechanism(mechanism)
            .with_iterations(iterations)
            .with_salted_password(vec![1; bytes].into())
    });
    let deletion = ScramCredentialDeletion::default().with_name(text("e")).with_mechanism(1);
    let request = AlterUserScramCredentialsRequest::default()
        .with_upsertions(upsertions.into())
        .with_deletions(vec![deletion]);
    let codes = test.call(0, &request).results.into_iter().map(|result| result.error_code);
    let expected = cases.map(|case| case.4).into_iter().chain([ErrorCode::ResourceNotFound]);
    assert_eq!(codes.collect::<Vec<_>>(), expected.map(ErrorCode::code).collect::<Vec<_>>());
    let test = test.restart();
    assert_eq!(describe(&test, &[]), ["alice 0 [(1, 8192), (2, 4096)]"]);
    assert_eq!(describe(&test, &["alice", "b", "alice"]), ["alice 92 []", "b 91 []"]);
}

#[test]
fn the_admin_port_admits_only_users_whom_a_listener_admits() {
    let log_in = |test: &BrokerTest, password| {
        let client = ([127, 0, 0, 1], 1).into();
        let (password, listeners) = (Secret::new(password), ["SASL_PLAINTEXT", "PLAINTEXT"]);
        let login = test.broker.authenticate_password("alice", password, client, &listeners);
        RUNTIME.block_on(login).map(|login| login.identity().principal.clone())
    };
    let test = BrokerTest::with(&[ALICE, ("listeners", "SASL_PLAINTEXT://:9092")]);
    assert_eq!(log_in(&test, "a"), Ok(Principal::user("alice")));
    assert_eq!(log_in(&test, "b").unwrap_err().to_string(), "Invalid username or password");
    let refused = log_in(&BrokerTest::with(&[ALICE]), "a").unwrap_err();
    assert_eq!(refused.to_string(), "no listener accepts this kind of login");
}
