//! Brokers on loopback that answer as a test says.

use std::{io, net::Ipv4Addr, sync::Arc};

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
use tidelog_client::requests::topic_name;
use tidelog_types::ErrorCode;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpSocket, TcpStream},
    task::JoinSet,
};

/// What a broker answers to a request. `None` ends the connection. Versions are asked for by every
/// client, and answered here.
pub(crate) type Script = Arc<dyn Fn(ApiKey) -> Option<BytesMut> + Send + Sync>;

/// A broker that runs until this is dropped.
pub(crate) struct Scripted(JoinSet<()>);

impl Scripted {
    pub fn start(listener: TcpListener, script: Script) -> Scripted {
        let mut serving = JoinSet::new();
        serving.spawn(async move {
            let mut clients = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                clients.spawn(answer(client, Arc::clone(&script)));
            }
        });
        Scripted(serving)
    }

    /// Ends it. Nothing listens on its port any more.
    pub async fn stop(mut self) {
        self.0.shutdown().await;
    }
}

/// A free port, and its number.
pub(crate) async fn bind() -> (TcpListener, u16) {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a free port");
    let port = listener.local_addr().expect("bound").port();
    (listener, port)
}

/// A port on which nobody listens, and that nobody else gets while the socket is there.
pub(crate) fn reserve(port: u16) -> (TcpSocket, u16) {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.set_reuseaddr(true).expect("an option that every system has");
    socket.bind((Ipv4Addr::LOCALHOST, port).into()).expect("a free port");
    let port = socket.local_addr().expect("bound").port();
    (socket, port)
}

/// An answer in bytes.
pub(crate) fn encoded(answer: &impl Encodable, version: i16) -> Option<BytesMut> {
    let mut bytes = BytesMut::new();
    answer.encode(&mut bytes, version).expect("a lawful answer");
    Some(bytes)
}

/// Brokers 1, 2 and so on, and a topic `t` with a partition for each of these leaders.
pub(crate) fn metadata(ports: &[u16], leaders: &[i32]) -> MetadataResponse {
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

/// Only what commands look up before they ask for it.
fn versions() -> ApiVersionsResponse {
    let quorum = ApiVersion::default().with_api_key(ApiKey::DescribeQuorum as i16);
    ApiVersionsResponse::default().with_api_keys(vec![quorum.with_max_version(2)])
}

async fn answer(mut client: TcpStream, script: Script) {
    while let Ok(Some((key, correlation_id))) = read_request(&mut client).await {
        let answer = match key {
            ApiKey::ApiVersions => encoded(&versions(), 0),
            _ => script(key),
        };
        let Some(answer) = answer else { return };
        let frame = [&(answer.len() as u32 + 4).to_be_bytes(), &correlation_id, &answer[..]];
        if client.write_all(&frame.concat()).await.is_err() {
            return;
        }
    }
}

/// What is asked, and the number that its answer must carry.
async fn read_request(client: &mut TcpStream) -> io::Result<Option<(ApiKey, [u8; 4])>> {
    let length = client.read_u32().await?;
    let mut frame = vec![0; length as usize];
    client.read_exact(&mut frame).await?;
    let key = ApiKey::try_from(i16::from_be_bytes([frame[0], frame[1]])).ok();
    Ok(key.map(|key| (key, [frame[4], frame[5], frame[6], frame[7]])))
}
