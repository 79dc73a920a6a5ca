//! Fake brokers on loopback whose responses a test scripts.

use std::{io, net::Ipv4Addr, sync::Arc, time::Duration};

use bytes::BytesMut;
use kafka_protocol::{
    messages::{
        ApiKey, ApiVersionsResponse, BrokerId, MetadataResponse,
        api_versions_response::ApiVersion,
        metadata_response::{
            MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
        },
    },
    protocol::Encodable,
};
use tidelog_client::{ClientConfig, Cluster, RetryPolicy, request_builders::topic_name};
use tidelog_types::ErrorCode;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpSocket, TcpStream},
    task::JoinSet,
};

use crate::connection_errors::RETRY_BACKOFF;

/// Maps a request's API key to the encoded response; `None` closes the connection. ApiVersions,
/// which every client sends, is handled without the script.
pub type Script = Arc<dyn Fn(ApiKey) -> Option<BytesMut> + Send + Sync>;

/// A fake broker that runs until it is dropped.
pub struct ScriptedBroker(JoinSet<()>);

impl ScriptedBroker {
    pub fn start(listener: TcpListener, script: Script) -> ScriptedBroker {
        let mut serving = JoinSet::new();
        serving.spawn(async move {
            let mut clients = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                clients.spawn(serve_connection(client, Arc::clone(&script)));
            }
        });
        ScriptedBroker(serving)
    }

    /// Stops the broker and closes its port.
    pub async fn stop(mut self) {
        self.0.shutdown().await;
    }
}

/// Binds a listener to a free port, and returns it with the port number.
pub async fn bind() -> (TcpListener, u16) {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))
        .await
        .expect("binding a loopback port must succeed");
    let port = listener.local_addr().expect("a bound socket must have an address").port();
    (listener, port)
}

/// Binds a port without listening on it. Connections are refused, and the port stays reserved while
/// the socket lives.
pub fn reserve(port: u16) -> (TcpSocket, u16) {
    let socket = TcpSocket::new_v4().expect("creating a socket must succeed");
    socket.set_reuseaddr(true).expect("setting SO_REUSEADDR must succeed");
    socket.bind((Ipv4Addr::LOCALHOST, port).into()).expect("binding a loopback port must succeed");
    let port = socket.local_addr().expect("a bound socket must have an address").port();
    (socket, port)
}

/// Encodes a response.
pub fn encoded(response: &impl Encodable, version: i16) -> Option<BytesMut> {
    let mut bytes = BytesMut::new();
    response.encode(&mut bytes, version).expect("the scripted response must be encodable");
    Some(bytes)
}

/// Builds metadata with brokers 1, 2 and so on, and a topic `t` with one partition per entry of
/// `leaders`.
pub fn metadata(ports: &[u16], leaders: &[i32]) -> MetadataResponse {
    let broker = |(id, port): (i32, &u16)| {
        let broker = MetadataResponseBroker::default().with_node_id(BrokerId(id));
        broker.with_host("127.0.0.1".into()).with_port((*port).into())
    };
    let partition = |(index, leader): (i32, &i32)| {
        let code = if *leader < 0 { ErrorCode::LeaderNotAvailable } else { ErrorCode::None };
        MetadataResponsePartition::default()
            .with_partition_index(index)
            .with_leader_id(BrokerId(*leader))
            .with_error_code(code.code())
    };
    let topic = MetadataResponseTopic::default()
        .with_name(Some(topic_name("t")))
        .with_partitions((0..).zip(leaders).map(partition).collect());
    MetadataResponse::default()
        .with_controller_id(BrokerId(1))
        .with_brokers((1..).zip(ports).map(broker).collect())
        .with_topics(vec![topic])
}

/// Advertises only the APIs whose version the tested commands check before use.
fn versions() -> ApiVersionsResponse {
    let quorum = ApiVersion::default().with_api_key(ApiKey::DescribeQuorum as i16);
    ApiVersionsResponse::default().with_api_keys(vec![quorum.with_max_version(2)])
}

async fn serve_connection(mut client: TcpStream, script: Script) {
    while let Ok(Some((key, correlation_id))) = read_request(&mut client).await {
        let response = match key {
            ApiKey::ApiVersions => encoded(&versions(), 0),
            _ => script(key),
        };
        let Some(response) = response else { return };
        let frame = [&(response.len() as u32 + 4).to_be_bytes(), &correlation_id, &response[..]];
        if client.write_all(&frame.concat()).await.is_err() {
            return;
        }
    }
}

/// Reads one request, and returns its API key and correlation id.
async fn read_request(client: &mut TcpStream) -> io::Result<Option<(ApiKey, [u8; 4])>> {
    let length = client.read_u32().await?;
    let mut frame = vec![0; length as usize];
    client.read_exact(&mut frame).await?;
    let key = ApiKey::try_from(i16::from_be_bytes([frame[0], frame[1]])).ok();
    Ok(key.map(|key| (key, [frame[4], frame[5], frame[6], frame[7]])))
}

/// Connects to the broker at this port, with timeouts that a slow machine doesn't reach.
pub async fn connect_to(port: u16) -> Cluster {
    let timeout = Duration::from_hours(1);
    let config = ClientConfig { request_timeout: timeout, ..ClientConfig::default() };
    let retry = RetryPolicy { timeout, backoff: RETRY_BACKOFF, is_interruptible: false };
    let connected = Cluster::connect(vec![format!("127.0.0.1:{port}")], config, retry).await;
    connected.expect("the scripted broker must accept connections")
}
