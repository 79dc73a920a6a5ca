//! Tests the SASL login and re-authentication.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use kafka_protocol::{
    messages::{ApiKey, SaslAuthenticateResponse, SaslHandshakeResponse},
    protocol::Encodable,
};
use tidelog_client::{Client, ClientError, ConnectError};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
};

use crate::{config_from, frame, security_error};

/// Connects with PLAIN while `script` plays the broker.
async fn connect(
    script: impl AsyncFnOnce(&mut TcpStream),
) -> (Result<Client, ConnectError>, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let server = listener.local_addr().expect("bound").to_string();
    let config = config_from(
        "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=PLAIN\nsasl.username=alice\n\
         sasl.password=hunter2",
    );
    let broker = async {
        let mut broker = listener.accept().await.expect("a client").0;
        script(&mut broker).await;
        broker
    };
    tokio::join!(Client::connect(&server, &config), broker)
}

async fn receive(broker: &mut TcpStream) -> Bytes {
    let mut request = vec![0; broker.read_u32().await.expect("a request") as usize];
    broker.read_exact(&mut request).await.expect("a whole request");
    request.into()
}

/// Responds to the next request, which must have this API key.
async fn respond(broker: &mut TcpStream, key: ApiKey, response: impl Encodable) {
    let request = receive(broker).await;
    assert_eq!(request[..2], (key as i16).to_be_bytes());
    let mut body = BytesMut::from(&request[4..8]);
    response.encode(&mut body, 1).expect("a valid response");
    let frame = [&(body.len() as u32).to_be_bytes(), &body[..]].concat();
    broker.write_all(&frame).await.expect("an open connection");
}

async fn answer_login(broker: &mut TcpStream, outcome: SaslAuthenticateResponse) {
    respond(broker, ApiKey::SaslHandshake, SaslHandshakeResponse::default()).await;
    respond(broker, ApiKey::SaslAuthenticate, outcome).await;
}

fn session(lifetime_ms: i64) -> SaslAuthenticateResponse {
    SaslAuthenticateResponse::default().with_session_lifetime_ms(lifetime_ms)
}

fn rejection() -> SaslAuthenticateResponse {
    let message = Some("wrong\x1b[2J".into());
    SaslAuthenticateResponse::default().with_error_code(58).with_error_message(message)
}

/// Waits until a session of 1 ms has expired.
async fn expiry() {
    tokio::time::sleep(Duration::from_millis(1)).await;
}

#[tokio::test]
async fn a_request_waits_for_the_renewal_of_an_expired_session() {
    let (client, mut broker) = connect(async |broker| answer_login(broker, session(1)).await).await;
    let client = client.unwrap();
    expiry().await;
    let first = client.exchange(frame(1, 0), 1);
    let second = async {
        // The first request is sent, and its session has expired too.
        answer_login(&mut broker, session(1)).await;
        assert_eq!(receive(&mut broker).await, frame(1, 0)[4..]);
        expiry().await;
        let script = async {
            // The response to the first request arrives in the middle of the renewal.
            respond(&mut broker, ApiKey::SaslHandshake, SaslHandshakeResponse::default()).await;
            broker.write_all(&frame(1, 1)).await.unwrap();
            respond(&mut broker, ApiKey::SaslAuthenticate, session(0)).await;
            assert_eq!(receive(&mut broker).await, frame(2, 0)[4..]);
            broker.write_all(&frame(2, 2)).await.unwrap();
        };
        tokio::join!(client.exchange(frame(2, 0), 2), script).0
    };
    let (first, second) = tokio::join!(first, second);
    assert_eq!([first.unwrap(), second.unwrap()], [frame(1, 1).slice(4..), frame(2, 2).slice(4..)]);
}

#[tokio::test]
async fn a_failed_renewal_fails_the_waiting_request_permanently() {
    let (client, mut broker) = connect(async |broker| answer_login(broker, session(1)).await).await;
    let client = client.unwrap();
    expiry().await;
    let (response, ()) =
        tokio::join!(client.exchange(frame(1, 0), 1), answer_login(&mut broker, rejection()));
    assert!(response.as_ref().is_err_and(ClientError::is_refusal), "{response:?}");
    assert_eq!(broker.read(&mut [0]).await.unwrap(), 0, "the request is never sent");
}

#[tokio::test]
async fn a_failed_login_says_why_and_whether_a_retry_may_help() {
    let handshake = |code| {
        let enabled = vec!["SCRAM-SHA-256".into(), "OAUTHBEARER".into()];
        let response = SaslHandshakeResponse::default().with_mechanisms(enabled);
        async move |broker: &mut _| {
            respond(broker, ApiKey::SaslHandshake, response.with_error_code(code)).await;
        }
    };
    let rejected = connect(async |broker| answer_login(broker, rejection()).await);
    let closed = connect(async |broker| broker.shutdown().await.unwrap());
    for ((connected, _), problem, is_retriable) in [
        (rejected.await, "the PLAIN login failed: wrong\\u{1b}[2J", false),
        (
            connect(handshake(33)).await,
            "the broker has no mechanism PLAIN, only SCRAM-SHA-256, OAUTHBEARER",
            false,
        ),
        (connect(handshake(34)).await, "it accepts no SASL login (error code 34)", false),
        (closed.await, "the broker closed the connection during the SASL login", true),
    ] {
        let error = security_error(connected.unwrap_err());
        assert_eq!((error.problem.as_str(), error.is_retriable), (problem, is_retriable));
    }
}
