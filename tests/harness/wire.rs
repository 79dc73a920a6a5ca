//! A minimal Kafka protocol client, for requests that no stock client would send.

use std::{
    io::{self, Read, Write},
    net::{Ipv4Addr, SocketAddr, TcpStream},
    time::{Duration, Instant},
};

use bytes::{Buf as _, Bytes, BytesMut};
use kafka_protocol::{
    messages::{
        ApiVersionsRequest, BrokerId, CreateTopicsRequest, DeleteTopicsRequest, FetchRequest,
        InitProducerIdRequest, ListOffsetsRequest, MetadataRequest, ProduceRequest, RequestHeader,
        ResponseHeader, SaslAuthenticateRequest, SaslHandshakeRequest, TopicName,
        create_topics_request::{CreatableTopic, CreatableTopicConfig},
        fetch_request::{FetchPartition, FetchTopic},
        list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic},
        metadata_request::MetadataRequestTopic,
        metadata_response::MetadataResponseTopic,
        produce_request::{PartitionProduceData, TopicProduceData},
    },
    protocol::{
        Decodable as _, Encodable, HeaderVersion as _, Request, StrBytes,
        encode_request_header_into_buffer,
    },
};
use uuid::Uuid;

/// How long a test waits for a response before it considers the broker stuck.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// One connection, one request at a time unless a test writes frames itself.
pub struct Wire<S = TcpStream> {
    /// The address for a reconnect, unless the test made the stream itself.
    address: Option<SocketAddr>,
    stream: S,
    /// The number of requests sent that expect a response.
    requests_sent: i32,
    responses_received: i32,
}

/// One partition's part of a Fetch response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fetched {
    /// Kafka's error code.
    pub error_code: i16,
    /// The high watermark in the response.
    pub high_watermark: i64,
    /// The log start offset in the response.
    pub log_start_offset: i64,
    /// The record batches, concatenated.
    pub records: Bytes,
}

impl Wire {
    /// Connects to a broker of this machine.
    ///
    /// # Errors
    /// If nothing listens there.
    pub fn connect(port: u16) -> io::Result<Wire> {
        Wire::connect_to((Ipv4Addr::LOCALHOST, port).into())
    }

    /// Connects to a broker at this address.
    ///
    /// # Errors
    /// If nothing listens there.
    pub fn connect_to(address: SocketAddr) -> io::Result<Wire> {
        let stream = TcpStream::connect_timeout(&address, RESPONSE_TIMEOUT)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        stream.set_write_timeout(Some(RESPONSE_TIMEOUT))?;
        Ok(Wire { address: Some(address), ..Wire::over(stream) })
    }

    /// Connects again, to the same broker.
    ///
    /// # Errors
    /// As [`Wire::connect`].
    pub fn reconnect(&mut self) -> io::Result<()> {
        *self = Wire::connect_to(self.address.expect("the wire made its own connection"))?;
        Ok(())
    }
}

impl<S: Read + Write> Wire<S> {
    /// Uses a connected stream, such as a TLS session or a Unix socket.
    pub fn over(stream: S) -> Wire<S> {
        Wire { address: None, stream, requests_sent: 0, responses_received: 0 }
    }

    /// Returns the raw socket, for tests that violate the protocol.
    pub fn stream(&mut self) -> &mut S {
        &mut self.stream
    }

    /// Sends bytes as they are, with their length in front.
    ///
    /// # Errors
    /// If the broker has closed the connection.
    pub fn send_frame(&mut self, frame: &[u8]) -> io::Result<()> {
        let length = i32::try_from(frame.len()).expect("a small frame");
        self.stream.write_all(&[&length.to_be_bytes(), frame].concat())
    }

    /// The next response frame, without its length.
    ///
    /// # Errors
    /// If the broker closes the connection or stays silent.
    pub fn receive_frame(&mut self) -> io::Result<Bytes> {
        let mut length = [0; 4];
        self.stream.read_exact(&mut length)?;
        let length = usize::try_from(i32::from_be_bytes(length)).map_err(io::Error::other)?;
        let mut frame = vec![0; length];
        self.stream.read_exact(&mut frame)?;
        Ok(Bytes::from(frame))
    }

    /// Sends a request and waits for its response.
    ///
    /// # Errors
    /// If the connection closes, or the response can't be decoded.
    pub fn call<R: Request>(&mut self, request: &R, version: i16) -> io::Result<R::Response> {
        self.send(request, version)?;
        self.receive::<R>(version)
    }

    /// Sends a request. Read its response with [`Wire::receive`].
    ///
    /// # Errors
    /// If the broker has closed the connection.
    pub fn send<R: Request>(&mut self, request: &R, version: i16) -> io::Result<()> {
        self.requests_sent += 1;
        self.send_frame(&encode(request, version, self.requests_sent))
    }

    /// Sends a request that gets no response, such as a produce with `acks=0`.
    ///
    /// # Errors
    /// If the broker has closed the connection.
    pub fn send_one_way<R: Request>(&mut self, request: &R, version: i16) -> io::Result<()> {
        self.send_frame(&encode(request, version, 0))
    }

    /// Receives the response to the oldest outstanding request.
    ///
    /// # Errors
    /// If the connection closes, or the response can't be decoded.
    pub fn receive<R: Request>(&mut self, version: i16) -> io::Result<R::Response> {
        let mut frame = self.receive_frame()?;
        self.responses_received += 1;
        let header_version = R::Response::header_version(version);
        let header =
            ResponseHeader::decode(&mut frame, header_version).map_err(io::Error::other)?;
        assert_eq!(header.correlation_id, self.responses_received, "answers come in order");
        let response = R::Response::decode(&mut frame, version).map_err(io::Error::other)?;
        assert_eq!(frame.remaining(), 0, "nothing follows the answer");
        Ok(response)
    }

    /// Logs in with PLAIN.
    ///
    /// # Errors
    /// `PermissionDenied` if the broker rejects the login, else as [`Wire::call`].
    pub fn log_in(&mut self, user: &str, password: &str) -> io::Result<()> {
        let handshake = SaslHandshakeRequest::default().with_mechanism(text("PLAIN"));
        assert_eq!(self.call(&handshake, 1)?.error_code, 0, "the listener offers PLAIN");
        let message = format!("\0{user}\0{password}").into();
        let response =
            self.call(&SaslAuthenticateRequest::default().with_auth_bytes(message), 1)?;
        let message = response.error_message.unwrap_or_default().to_string();
        match response.error_code {
            0 => Ok(()),
            _ => Err(io::Error::new(io::ErrorKind::PermissionDenied, message)),
        }
    }

    /// Every API that the broker offers: key, lowest and highest version.
    ///
    /// # Errors
    /// As [`Wire::call`].
    pub fn api_versions(&mut self) -> io::Result<Vec<(i16, i16, i16)>> {
        let response = self.call(&ApiVersionsRequest::default(), 0)?;
        assert_eq!(response.error_code, 0, "ApiVersions succeeds");
        let ranges = response.api_keys.iter();
        Ok(ranges.map(|api| (api.api_key, api.min_version, api.max_version)).collect())
    }

    /// Creates a topic with one partition, and returns the error code.
    ///
    /// # Errors
    /// As [`Wire::call`].
    pub fn create_topic(&mut self, name: &str, settings: &[(&str, &str)]) -> io::Result<i16> {
        let configs = settings.iter().map(|(key, value)| {
            CreatableTopicConfig::default().with_name(text(key)).with_value(Some(text(value)))
        });
        let topic = CreatableTopic::default()
            .with_name(topic_name(name))
            .with_num_partitions(1)
            .with_replication_factor(1)
            .with_configs(configs.collect());
        let request =
            CreateTopicsRequest::default().with_timeout_ms(30_000).with_topics(vec![topic]);
        Ok(self.call(&request, 5)?.topics[0].error_code)
    }

    /// Deletes a topic, and returns the error code.
    ///
    /// # Errors
    /// As [`Wire::call`].
    pub fn delete_topic(&mut self, name: &str) -> io::Result<i16> {
        let request = DeleteTopicsRequest::default()
            .with_topic_names(vec![topic_name(name)])
            .with_timeout_ms(30_000);
        Ok(self.call(&request, 4)?.responses[0].error_code)
    }

    /// The leader epoch of partition 0.
    ///
    /// # Errors
    /// As [`Wire::call`].
    pub fn leader_epoch(&mut self, topic: &str) -> io::Result<i32> {
        Ok(self.describe_topic(topic)?.partitions[0].leader_epoch)
    }

    /// The topic's id.
    ///
    /// # Errors
    /// As [`Wire::call`].
    pub fn topic_id(&mut self, topic: &str) -> io::Result<Uuid> {
        Ok(self.describe_topic(topic)?.topic_id)
    }

    fn describe_topic(&mut self, topic: &str) -> io::Result<MetadataResponseTopic> {
        let topic = MetadataRequestTopic::default().with_name(Some(topic_name(topic)));
        let request = MetadataRequest::default().with_topics(Some(vec![topic]));
        let topic = self.call(&request, 12)?.topics.remove(0);
        assert_eq!(topic.error_code, 0, "the topic exists");
        Ok(topic)
    }

    /// Produces one batch to partition 0 with acks=all: error code and base offset.
    ///
    /// # Errors
    /// As [`Wire::call`].
    pub fn produce(&mut self, topic: &str, records: Bytes) -> io::Result<(i16, i64)> {
        let response = self.call(&produce_request(topic, records, -1), 9)?;
        let partition = &response.responses[0].partition_responses[0];
        Ok((partition.error_code, partition.base_offset))
    }

    /// Fetches from partition 0 without waiting.
    ///
    /// # Errors
    /// As [`Wire::call`].
    pub fn fetch(&mut self, topic: &str, offset: i64, bytes_max: i32) -> io::Result<Fetched> {
        let response = self.call(&fetch_request(topic, offset, bytes_max), 11)?;
        assert_eq!(response.error_code, 0, "a fetch without a session succeeds");
        let partition = &response.responses[0].partitions[0];
        Ok(Fetched {
            error_code: partition.error_code,
            high_watermark: partition.high_watermark,
            log_start_offset: partition.log_start_offset,
            records: partition.records.clone().unwrap_or_default(),
        })
    }

    /// The offset of a timestamp, or of a special one (-1 latest, -2 earliest).
    ///
    /// # Errors
    /// As [`Wire::call`].
    pub fn list_offset(&mut self, topic: &str, timestamp: i64) -> io::Result<(i16, i64)> {
        let partition = ListOffsetsPartition::default().with_timestamp(timestamp);
        let topic = ListOffsetsTopic::default()
            .with_name(topic_name(topic))
            .with_partitions(vec![partition]);
        let request =
            ListOffsetsRequest::default().with_replica_id(BrokerId(-1)).with_topics(vec![topic]);
        let response = self.call(&request, 7)?;
        let partition = &response.topics[0].partitions[0];
        Ok((partition.error_code, partition.offset))
    }

    /// Returns the cluster's persistent identifiers: its id, and each topic's name and id.
    ///
    /// # Errors
    /// As [`Wire::call`].
    pub fn describe(&mut self) -> io::Result<Vec<String>> {
        let response = self.call(&MetadataRequest::default().with_topics(None), 12)?;
        let cluster = response.cluster_id.iter().map(|id| id.to_string());
        let topics =
            response.topics.iter().map(|topic| format!("{:?} {}", topic.name, topic.topic_id));
        Ok(cluster.chain(topics).collect())
    }

    /// A new producer id.
    ///
    /// # Errors
    /// As [`Wire::call`].
    pub fn init_producer_id(&mut self) -> io::Result<i64> {
        let request = InitProducerIdRequest::default()
            .with_transactional_id(None)
            .with_transaction_timeout_ms(60_000);
        // A broker that has just started may still be fetching its ids.
        const COORDINATOR_LOAD_IN_PROGRESS: i16 = 14;
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        loop {
            let response = self.call(&request, 2)?;
            if response.error_code != COORDINATOR_LOAD_IN_PROGRESS || Instant::now() > deadline {
                assert_eq!(response.error_code, 0, "an idempotent producer gets an id");
                return Ok(response.producer_id.0);
            }
        }
    }
}

/// Encodes a request with its header, without the frame's length prefix.
pub fn encode<R: Request + Encodable>(request: &R, version: i16, correlation_id: i32) -> Vec<u8> {
    let header = RequestHeader::default()
        .with_request_api_key(R::KEY)
        .with_request_api_version(version)
        .with_correlation_id(correlation_id)
        .with_client_id(Some(StrBytes::from_static_str("test")));
    let mut frame = BytesMut::new();
    encode_request_header_into_buffer(&mut frame, &header).expect("a header of ours");
    request.encode(&mut frame, version).expect("a request of ours");
    frame.to_vec()
}

/// Builds a Produce request with one batch for partition 0.
pub fn produce_request(topic: &str, records: Bytes, acks: i16) -> ProduceRequest {
    let partition = PartitionProduceData::default().with_index(0).with_records(Some(records));
    let topic = TopicProduceData::default()
        .with_name(topic_name(topic))
        .with_partition_data(vec![partition]);
    ProduceRequest::default().with_acks(acks).with_timeout_ms(30_000).with_topic_data(vec![topic])
}

/// Builds a Fetch request for partition 0 from `offset` that doesn't wait for records.
pub fn fetch_request(topic: &str, offset: i64, bytes_max: i32) -> FetchRequest {
    let partition = FetchPartition::default()
        .with_fetch_offset(offset)
        .with_current_leader_epoch(-1)
        .with_partition_max_bytes(bytes_max);
    let topic =
        FetchTopic::default().with_topic(topic_name(topic)).with_partitions(vec![partition]);
    FetchRequest::default()
        .with_replica_id(BrokerId(-1))
        .with_max_wait_ms(0)
        .with_max_bytes(bytes_max)
        .with_session_epoch(-1)
        .with_topics(vec![topic])
}

/// Converts a topic name to the codec's type.
pub fn topic_name(name: &str) -> TopicName {
    TopicName(text(name))
}

/// Converts a string to the codec's type.
pub fn text(text: &str) -> StrBytes {
    StrBytes::from_string(text.to_owned())
}
