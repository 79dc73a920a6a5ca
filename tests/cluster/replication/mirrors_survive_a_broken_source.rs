//! Tests that a node names the malformed responses of a scripted source, and keeps running.
//!
//! The source has the API versions of Kafka 2.8, so its fetches name topics and not their ids.

use std::{
    io::{self, Read as _, Write as _},
    net::{Ipv4Addr, TcpListener, TcpStream},
    sync::Arc,
    thread,
    time::Duration,
};

use bytes::{Buf as _, Bytes, BytesMut};
use kafka_protocol::{
    messages::{
        ApiKey, ApiVersionsResponse, BrokerId, DescribeConfigsResponse, FetchRequest,
        FetchResponse, ListGroupsResponse, ListOffsetsRequest, ListOffsetsResponse,
        MetadataRequest, MetadataResponse, OffsetFetchRequest, OffsetFetchResponse, RequestHeader,
        api_versions_response::ApiVersion,
        describe_configs_response::DescribeConfigsResult,
        fetch_response::{FetchableTopicResponse, PartitionData},
        list_groups_response::ListedGroup,
        list_offsets_response::{ListOffsetsPartitionResponse, ListOffsetsTopicResponse},
        metadata_response::{
            MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
        },
        offset_fetch_response::{OffsetFetchResponsePartition, OffsetFetchResponseTopic},
    },
    protocol::{Decodable, Encodable},
};
use tidelog_tests::{
    batch::Batch,
    groups::group_id,
    mirror::{Commands, SourceFiles},
    node::{Node, Options},
    wire::{text, topic_name},
};
use tidelog_types::ErrorCode;
use uuid::Uuid;

const VERSIONS: [(ApiKey, i16); 6] = [
    (ApiKey::Metadata, 11),
    (ApiKey::DescribeConfigs, 4),
    (ApiKey::Fetch, 12),
    (ApiKey::ListOffsets, 6),
    (ApiKey::ListGroups, 4),
    (ApiKey::OffsetFetch, 7),
];

/// The key of an API that the codec lacks.
const STREAMS_GROUP_DESCRIBE: i16 = 89;

/// The responses of a broker with one topic of two records, and the group `g` at offset 1.
struct Script {
    versions: ApiVersionsResponse,
    metadata: MetadataResponse,
    configs: DescribeConfigsResponse,
    fetch: FetchResponse,
    offsets: ListOffsetsResponse,
    groups: ListGroupsResponse,
    committed: OffsetFetchResponse,
    /// The end of the response to StreamsGroupDescribe, from the group's topology on.
    topology: &'static [u8],
    /// Replaces the body of one API's responses.
    raw: Option<(ApiKey, Vec<u8>)>,
    /// Replaces the length of each frame.
    frame_length: Option<i32>,
    /// Whether the topic has another id once a connection has fetched.
    is_recreated: bool,
}

type Fault = fn(&mut Script);

#[test]
fn a_malformed_listing_fails_the_preview() {
    let cases: [(Fault, &str); 16] = [
        (|it| it.frame_length = Some(i32::MAX), "announced a response of 2147483647 bytes"),
        (|it| it.frame_length = Some(-1), "announced a response of -1 bytes"),
        (|it| it.raw = Some((ApiKey::ApiVersions, vec![0, 0, 127, 0, 0, 0])), "is shorter than"),
        (|it| it.raw = Some((ApiKey::Metadata, array(u32::MAX - 1, &[]))), "cannot decode"),
        // The response has a byte for each declared element, which needs 100 times that in memory.
        (|it| it.raw = Some((ApiKey::Metadata, array(20 << 20, &vec![0; 21 << 20]))), "fields"),
        (|it| it.raw = Some((ApiKey::Metadata, array(1 << 19, &BROKER.repeat(1 << 19)))), "fields"),
        (|it| it.versions.api_keys[0].max_version = 9, "needs Kafka 2.8"),
        (|it| it.metadata.cluster_id = None, "no valid cluster id"),
        (|it| it.metadata.brokers.clear(), "a list of 0 brokers"),
        (|it| it.metadata.brokers[0].host = text("unix"), "the broker address unix:"),
        (|it| it.metadata.topics.push(it.metadata.topics[0].clone()), "the topic t twice"),
        (|it| it.metadata.topics[0].topic_id = Uuid::nil(), "has no id"),
        (|it| it.metadata.topics[0].partitions.clear(), "not numbered from 0"),
        (|it| it.metadata.topics[0].partitions[0].partition_index = -1, "not numbered from 0"),
        (|it| it.metadata.topics[0].partitions[0].partition_index = i32::MAX, "not numbered"),
        (|it| it.configs.results[0].resource_name = text("other"), "no settings for the topic"),
    ];
    let (files, options) = SourceFiles::new(Options::default());
    let node = Node::start(options);
    for (fault, expected) in cases {
        files.write("m", &start_source("t", fault));
        Commands(node.bootstrap()).check("tidelog mirror create m --yes", 1, expected);
    }
    assert!(node.peak_resident_bytes() < 1 << 30);
}

#[test]
fn malformed_records_and_offsets_stop_only_their_own_mirror() {
    let cases: [(Fault, &str); 15] = [
        (|it| it.fetch.responses.clear(), "a fetch response without the partition"),
        (|it| fetched(it).partition_index = -1, "a fetch response without the partition"),
        (|it| fetched(it).high_watermark = i64::MIN, "a log from offset 0 to -9"),
        (|it| fetched(it).records = Some(vec![0xff; 100].into()), "a malformed batch"),
        (|it| fetched(it).error_code = 12_345, "error code 12345"),
        (|it| *fetched(it) = redirect(), "redirects the fetch to a follower"),
        (|it| it.is_recreated = true, "a topic with the mirrored topic id"),
        (|it| it.metadata.topics[0].partitions[0].leader_id = BrokerId(7), "has no leader"),
        (|it| it.metadata.topics[0].partitions[0].leader_epoch = i32::MAX, "epoch"),
        (|it| it.offsets.topics.clear(), "no offset for the partition"),
        (|it| it.offsets.topics[0].partitions[0].offset = -1, "the offset -1"),
        (|it| it.groups.error_code = 14, "COORDINATOR_LOAD_IN_PROGRESS"),
        (|it| it.groups.groups[0].group_id = group_id(&"g".repeat(40_000)), "of 40000 bytes"),
        (|it| committed(it).metadata = Some(text(&"m".repeat(40_000))), "too long"),
        (|it| it.metadata.topics.push(leaderless_offsets_topic()), "groups may be missing"),
    ];
    let (files, options) =
        SourceFiles::new(Options::default().set("offsets.topic.num.partitions", "1"));
    let node = Node::start(options);
    let commands = Commands(node.bootstrap());
    let create = |name: &str, fault| {
        files.write(name, &start_source(name, fault));
        commands.succeed(&[&format!("tidelog mirror create {name} --yes")]);
    };
    for (index, (fault, _)) in cases.iter().enumerate() {
        create(&format!("m{index}"), *fault);
    }
    // Its batch is longer than any array may be, and its responses have unrequested entries.
    create("sound", |it| {
        let records = Batch::new(vec![vec![b'a'; 2 << 20], b"last".to_vec()]).encode().freeze();
        fetched(it).records = Some(records);
        it.fetch.responses[0].partitions.push(redirect().with_partition_index(i32::MAX));
    });

    for (index, (_, expected)) in cases.iter().enumerate() {
        let report = commands.wait_for_problem(&format!("m{index}"), expected);
        assert!(report["round_age_ms"].is_null(), "{report}");
    }
    commands.wait_for_mirror("sound", |it| it["round_age_ms"].is_u64());
    let promote = "tidelog mirror promote sound --dry-run";
    commands.wait_for(promote, |preview| preview.contains("g has an open transaction"));
    commands.check("echo [$(tidelog consume sound --group g)]", 0, "[last]");
}

#[test]
fn a_streams_group_without_offsets_blocks_only_the_topics_of_its_topology() {
    // One subtopology has the changelog `a` with a setting, and the other reads `b`.
    const TOPOLOGY: &[u8] = b"\x01\0\0\0\0\x03\
        \x020\x01\x01\x02\x02a\0\0\0\0\0\0\x02\x02k\x02v\0\0\x01\0\
        \x021\x02\x02b\x01\x01\x01\0\0\x01\x80\0\0\0\0\0";
    fn run_streams(script: &mut Script, topology: &'static [u8]) {
        script.versions.api_keys.push(ApiVersion::default().with_api_key(STREAMS_GROUP_DESCRIBE));
        script.groups.groups[0].protocol_type = text("streams");
        script.committed.topics.clear();
        script.topology = topology;
    }
    let cases: [(&str, Fault, &str); 4] = [
        ("a", |it| run_streams(it, TOPOLOGY), "g still reads a at the source"),
        ("b", |it| run_streams(it, TOPOLOGY), "g still reads b at the source"),
        ("hidden", |it| run_streams(it, b"\xff\x01\x80\0\0\0\0\0"), "may read hidden"),
        ("cut", |it| run_streams(it, &TOPOLOGY[..20]), "unexpected end of data"),
    ];
    let (files, options) = SourceFiles::new(Options::default());
    let node = Node::start(options);
    let commands = Commands(node.bootstrap());
    files.write("unrelated", &start_source("unrelated", |it| run_streams(it, TOPOLOGY)));
    commands.succeed(&["tidelog mirror create unrelated -y"]);
    for (name, fault, expected) in cases {
        files.write(name, &start_source(name, fault));
        let line =
            format!("tidelog mirror create {name} -y; tidelog mirror promote {name} --dry-run");
        commands.wait_for(&line, |output| output.contains(expected));
    }
    let is_ready = |preview: &str| preview.contains("dry run") && !preview.contains("not ready");
    commands.wait_for("tidelog mirror promote unrelated --dry-run", is_ready);
}

/// The shortest broker in a Metadata response.
const BROKER: [u8; 11] = [0, 0, 0, 1, 1, 0, 0, 0, 1, 0, 0];

/// Returns a body with a throttle time and a compact array that declares `count` elements.
fn array(count: u32, elements: &[u8]) -> Vec<u8> {
    let more = |shift| if shift < 28 { 0x80 } else { 0 };
    let length = [0, 7, 14, 21, 28].map(|shift| ((count + 1) >> shift) as u8 & 0x7f | more(shift));
    [&[0; 4][..], &length, elements].concat()
}

fn fetched(script: &mut Script) -> &mut PartitionData {
    &mut script.fetch.responses[0].partitions[0]
}

fn committed(script: &mut Script) -> &mut OffsetFetchResponsePartition {
    &mut script.committed.topics[0].partitions[0]
}

fn redirect() -> PartitionData {
    let partition = PartitionData::default().with_log_start_offset(0).with_high_watermark(2);
    partition.with_preferred_read_replica(BrokerId(2))
}

fn leaderless_offsets_topic() -> MetadataResponseTopic {
    topic_metadata("__consumer_offsets", -1).with_topic_id(Uuid::from_u128(3))
}

fn topic_metadata(name: &str, leader: i32) -> MetadataResponseTopic {
    let partition = MetadataResponsePartition::default()
        .with_leader_id(BrokerId(leader))
        .with_leader_epoch(0)
        .with_replica_nodes(vec![BrokerId(1)])
        .with_isr_nodes(vec![BrokerId(1)]);
    let topic = MetadataResponseTopic::default().with_name(Some(topic_name(name)));
    topic.with_topic_id(Uuid::from_u128(1)).with_partitions(vec![partition])
}

/// Serves a script on a loopback port for the rest of the process. Returns a mirror's file for it.
fn start_source(topic: &str, fault: Fault) -> String {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a free port");
    let port = listener.local_addr().expect("a bound socket").port();
    let mut script = Script::new(topic, port);
    fault(&mut script);
    let script = Arc::new(script);
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let script = Arc::clone(&script);
            thread::spawn(move || script.serve(stream));
        }
    });
    format!("bootstrap.servers=127.0.0.1:{port}")
}

impl Script {
    fn new(topic: &str, port: u16) -> Script {
        let name = || topic_name(topic);
        let version = |(key, max): (ApiKey, i16)| {
            ApiVersion::default().with_api_key(key as i16).with_max_version(max)
        };
        let broker = MetadataResponseBroker::default().with_node_id(BrokerId(1));
        let records = Batch::new(vec![b"first".to_vec(), b"last".to_vec()]).encode().freeze();
        let data = PartitionData::default().with_log_start_offset(0).with_high_watermark(2);
        let data = data.with_last_stable_offset(2).with_records(Some(records));
        let offset = ListOffsetsPartitionResponse::default().with_offset(2);
        let committed = OffsetFetchResponsePartition::default().with_committed_offset(1);
        Script {
            versions: ApiVersionsResponse::default().with_api_keys(VERSIONS.map(version).into()),
            metadata: MetadataResponse::default()
                .with_cluster_id(Some(text("scripted")))
                .with_brokers(vec![broker.with_host(text("127.0.0.1")).with_port(port.into())])
                .with_topics(vec![topic_metadata(topic, 1)]),
            configs: DescribeConfigsResponse::default().with_results(vec![
                DescribeConfigsResult::default().with_resource_name(text(topic)),
            ]),
            fetch: FetchResponse::default().with_responses(vec![
                FetchableTopicResponse::default().with_topic(name()).with_partitions(vec![data]),
            ]),
            offsets: ListOffsetsResponse::default().with_topics(vec![
                ListOffsetsTopicResponse::default().with_name(name()).with_partitions(vec![offset]),
            ]),
            groups: ListGroupsResponse::default()
                .with_groups(vec![ListedGroup::default().with_group_id(group_id("g"))]),
            committed: OffsetFetchResponse::default().with_topics(vec![
                OffsetFetchResponseTopic::default()
                    .with_name(name())
                    .with_partitions(vec![committed]),
            ]),
            topology: &[],
            raw: None,
            frame_length: None,
            is_recreated: false,
        }
    }

    /// A request that could change a source panics, which closes the connection and fails the test.
    fn serve(&self, mut stream: TcpStream) -> io::Result<()> {
        let mut has_fetched = false;
        loop {
            let mut length = [0; 4];
            stream.read_exact(&mut length)?;
            let mut frame = vec![0; u32::from_be_bytes(length) as usize];
            stream.read_exact(&mut frame)?;
            let key = match (&frame[..]).get_i16() {
                STREAMS_GROUP_DESCRIBE => ApiKey::ConsumerGroupDescribe, // it has the same header
                key => ApiKey::try_from(key).expect("a known API"),
            };
            let (version, mut frame) = ((&frame[2..]).get_i16(), Bytes::from(frame));
            let header: RequestHeader = decode(&mut frame, key.request_header_version(version));
            has_fetched |= key == ApiKey::Fetch;
            let body = match &self.raw {
                Some((raw_key, body)) if *raw_key == key => body.clone(),
                _ => self.respond((key, version), &mut frame, has_fetched),
            };
            let tags = vec![0; usize::from(key != ApiKey::ApiVersions)];
            let length = self.frame_length.unwrap_or((4 + tags.len() + body.len()) as i32);
            let header = [length, header.correlation_id].map(i32::to_be_bytes).concat();
            stream.write_all(&[header, tags, body].concat())?;
        }
    }

    fn respond(
        &self,
        (key, version): (ApiKey, i16),
        body: &mut Bytes,
        has_fetched: bool,
    ) -> Vec<u8> {
        match key {
            ApiKey::ApiVersions => encode(&self.versions, version),
            ApiKey::DescribeConfigs => encode(&self.configs, version),
            ApiKey::ListGroups => encode(&self.groups, version),
            ApiKey::ConsumerGroupDescribe => {
                [&array(1, b"\0\0\0\x02g\x07Stable")[..], &[0; 8], self.topology].concat()
            }
            ApiKey::Metadata => {
                assert!(!decode::<MetadataRequest>(body, version).allow_auto_topic_creation);
                let mut response = self.metadata.clone();
                if has_fetched && self.is_recreated {
                    response.topics[0].topic_id = Uuid::from_u128(2);
                }
                encode(&response, version)
            }
            ApiKey::Fetch => {
                let request: FetchRequest = decode(body, version);
                let mut response = self.fetch.clone();
                assert_eq!(request.topics[0].partitions[0].current_leader_epoch, 0);
                if request.topics[0].partitions[0].fetch_offset == 2 {
                    thread::sleep(Duration::from_millis(request.max_wait_ms.unsigned_abs().into()));
                    response.responses[0].partitions[0].records = None;
                }
                encode(&response, version)
            }
            ApiKey::ListOffsets => {
                let request: ListOffsetsRequest = decode(body, version);
                let mut response = self.offsets.clone();
                if request.topics[0].partitions[0].timestamp == -2 {
                    response.topics.iter_mut().for_each(|it| it.partitions[0].offset = 0);
                }
                encode(&response, version)
            }
            ApiKey::OffsetFetch => {
                let mut response = self.committed.clone();
                if decode::<OffsetFetchRequest>(body, version).require_stable
                    && !response.topics.is_empty()
                {
                    let partition = &mut response.topics[0].partitions[0];
                    partition.error_code = ErrorCode::UnstableOffsetCommit.code();
                    partition.committed_offset = -1;
                }
                encode(&response, version)
            }
            _ => panic!("a mirror has sent {key:?}"),
        }
    }
}

fn decode<T: Decodable>(bytes: &mut Bytes, version: i16) -> T {
    T::decode(bytes, version).expect("a valid request")
}

fn encode(response: &impl Encodable, version: i16) -> Vec<u8> {
    let mut bytes = BytesMut::new();
    response.encode(&mut bytes, version).expect("an encodable response");
    bytes.into()
}
