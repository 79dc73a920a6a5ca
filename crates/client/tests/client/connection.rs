//! Tests the client against a listener: pipelining, ordering and error reporting.

use std::{
    fs,
    time::{Duration, Instant},
};

use kafka_protocol::{
    messages::{MetadataRequest, MetadataResponse, metadata_response::MetadataResponseTopic},
    protocol::Encodable as _,
};
use tidelog_client::{Client, ClientConfig, ClientError, decode_response};
use tidelog_types::OPERATOR_SOCKET;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream, UnixListener},
};

use crate::{config_from, frame};

/// Returns a client and the broker's end of its connection.
async fn connect(config: ClientConfig) -> (Client, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("bound");
    let client = Client::connect(&address.to_string(), &config).await.expect("a listener");
    (client, listener.accept().await.expect("a client").0)
}

/// Reads a request without padding and returns its correlation id.
async fn receive(broker: &mut TcpStream) -> i32 {
    assert_eq!(broker.read_u32().await.expect("a request"), 4);
    broker.read_i32().await.expect("a whole request")
}

#[tokio::test]
async fn calls_of_all_clones_are_pipelined_and_answered_in_order() {
    let (client, mut broker) = connect(ClientConfig::default()).await;
    let responses = [(1, 0), (2, 10), (3, 3_000_000)];
    let calls = responses.map(|(id, _)| {
        let client = client.clone();
        tokio::spawn(async move { client.exchange(frame(id, 0), id).await })
    });
    for (id, _) in responses {
        assert_eq!(receive(&mut broker).await, id, "all are in flight");
    }
    for (call, (id, padding)) in calls.into_iter().zip(responses) {
        broker.write_all(&frame(id, padding)).await.expect("an open connection");
        let answer = call.await.expect("no panic").expect("a response");
        assert!(answer == frame(id, padding)[4..], "response {id}");
    }
    drop(client);
    assert_eq!(broker.read(&mut [0]).await.expect("a clean close"), 0);
}

#[tokio::test]
async fn a_disconnect_fails_in_flight_requests() {
    let (client, mut broker) = connect(ClientConfig::default()).await;
    let close = async move {
        assert_eq!([receive(&mut broker).await, receive(&mut broker).await], [1, 2]);
    };
    let (waiting, ending) = (client.exchange(frame(1, 0), 1), client.exchange(frame(2, 0), 2));
    let (waiting, ending, ()) = tokio::join!(waiting, ending, close);
    assert!(matches!(waiting, Err(ClientError::Disconnected(_))), "{waiting:?}");
    assert!(matches!(ending, Err(ClientError::Disconnected(_))), "{ending:?}");
    assert!(client.is_closed());
    let late = client.exchange(frame(3, 0), 3).await;
    assert!(matches!(late, Err(ClientError::Disconnected(_))), "{late:?}");
}

#[tokio::test]
async fn a_mismatched_correlation_id_closes_the_connection() {
    let (client, mut broker) = connect(ClientConfig::default()).await;
    let respond = async {
        receive(&mut broker).await;
        broker.write_all(&frame(1, 0)).await.expect("an open connection");
    };
    let (answer, ()) = tokio::join!(client.exchange(frame(7, 0), 7), respond);
    let Err(ClientError::Disconnected(cause)) = answer else { panic!("{answer:?}") };
    assert!(cause.to_string().contains("unknown correlation id"), "{cause}");
}

#[tokio::test]
async fn a_large_response_times_out_only_when_it_stalls() {
    const PART_BYTES: usize = 100_000;
    let request_timeout = Duration::from_millis(500);
    let (client, mut broker) =
        connect(ClientConfig { request_timeout, ..Default::default() }).await;
    for (id, parts) in [(1, usize::MAX), (2, 3)] {
        let response = frame(id, 30 * PART_BYTES);
        let respond = async {
            receive(&mut broker).await;
            for part in response.chunks(PART_BYTES).take(parts) {
                broker.write_all(part).await.expect("an open connection");
                tokio::time::sleep(request_timeout / 10).await; // the link's rate
            }
        };
        let (received, ()) = tokio::join!(client.exchange(frame(id, 0), id), respond);
        let outcome = received.map(|it| it.len() + 4).map_err(|error| error.to_string());
        let expected = if id == 1 { Ok(response.len()) } else { Err("no response within 500ms") };
        assert_eq!(outcome, expected.map_err(str::to_owned));
    }
}

#[tokio::test]
async fn a_call_times_out() {
    let request_timeout = Duration::from_millis(30);
    let (client, mut broker) =
        connect(ClientConfig { request_timeout, ..Default::default() }).await;
    let silent = client.exchange(frame(1, 0), 1).await;
    assert!(matches!(silent, Err(ClientError::TimedOut(_))), "{silent:?}");
    // The late response is discarded and does not affect the next call.
    tokio::spawn(async move {
        let (mut requests, mut responses) = broker.split();
        tokio::io::copy(&mut requests, &mut responses).await
    });
    for id in 2..1000 {
        match client.exchange(frame(id, 0), id).await {
            Err(ClientError::TimedOut(_)) => {} // a busy machine
            next => return assert_eq!(next.expect("a response")[..4], id.to_be_bytes()),
        }
    }
    panic!("no later request got a response");
}

#[tokio::test]
async fn a_throttle_time_delays_the_next_request() {
    let (client, mut broker) = connect(ClientConfig::default()).await;
    let start = Instant::now();
    client.throttle(100);
    client.throttle(0);
    tokio::spawn(async move { client.exchange(frame(1, 0), 1).await });
    assert_eq!(receive(&mut broker).await, 1);
    assert!(start.elapsed() >= Duration::from_millis(100));
}

#[tokio::test]
async fn the_operator_socket_is_found_in_a_directory_with_a_long_path_and_needs_no_login() {
    let root = tempfile::tempdir().unwrap();
    let (short, long) = (root.path().join("s"), root.path().join("l".repeat(200)));
    fs::create_dir(&short).unwrap();
    let listener = UnixListener::bind(short.join(OPERATOR_SOCKET)).unwrap();
    fs::rename(&short, &long).unwrap();
    let config = config_from(
        "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=PLAIN\nsasl.username=u\nsasl.password=p",
    );
    for path in [long.join(OPERATOR_SOCKET), long] {
        let client = Client::connect(&format!("unix:{}", path.display()), &config).await.unwrap();
        let mut broker = listener.accept().await.unwrap().0;
        tokio::spawn(async move { client.exchange(frame(9, 0), 9).await });
        assert_eq!(broker.read_u64().await.unwrap(), 4 << 32 | 9);
    }
}

#[test]
fn a_huge_number_is_decoded_but_a_huge_array_length_is_an_error() {
    let response = MetadataResponse::default()
        .with_throttle_time_ms(i32::MAX)
        .with_topics(vec![MetadataResponseTopic::default(); 200]);
    for (version, header_bytes, huge) in
        [(8, 4, &[0x7f, 0xff, 0xff, 0xff][..]), (12, 5, &[0xff, 0xff, 0xff, 0xff, 0x0f])]
    {
        let decode = |frame: Vec<u8>| decode_response::<MetadataRequest>(frame.into(), version);
        let mut frame = vec![0; header_bytes];
        response.encode(&mut frame, version).unwrap();
        assert_eq!(decode(frame.clone()).unwrap(), response);
        for position in 0..100 {
            let decoded = decode([&frame[..position], huge].concat());
            assert!(matches!(decoded, Err(ClientError::Undecodable { .. })), "{position}");
        }
    }
}
