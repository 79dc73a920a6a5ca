//! The table of supported APIs and versions, and the ApiVersions response built from it.

use bytes::Bytes;
use kafka_protocol::messages::{
    ApiVersionsRequest, ApiVersionsResponse,
    api_versions_response::{ApiVersion, FinalizedFeatureKey, SupportedFeatureKey},
};
use kafka_protocol::protocol::StrBytes;
use tidelog_types::{BrokerId, ErrorCode};

use crate::{
    RequestHeader,
    encoded_response::Outgoing,
    error::RequestError,
    newest_requests::{ApiVersionsWithIds, decode_api_versions},
    request_schema_check, response,
    response::EncodeError,
};

/// One row of the API table: an API's supported versions and size limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Api {
    /// The API key.
    pub key: ApiKey,
    /// The API's name in Kafka.
    pub name: &'static str,
    /// The lowest version advertised in ApiVersions responses.
    pub advertised_min: i16,
    /// The lowest version served. A request with a lower version closes the connection.
    pub served_min: i16,
    /// The highest version advertised and served.
    pub max: i16,
    /// First version with compact lengths and tagged fields (KIP-482); `i16::MAX` is none.
    pub flexible_from: i16,
    /// The maximum request frame size in bytes. With `usize::MAX`, only the listener's limit
    /// applies.
    pub frame_bytes_max: usize,
    /// Which node handles it.
    pub route: Route,
}

/// Which node of a cluster handles a request that a broker receives (KIP-590).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Route {
    /// That broker.
    Local,
    /// The active controller.
    Forward,
    /// That broker, or the active controller if a topic has to be created first.
    ForwardToCreate,
}

macro_rules! apis {
    ($($name:ident = $key:literal, advertised $least:literal, served $min:literal to $max:literal,
       flexible $flexible:expr, frame $frame:expr, $route:ident;)*) => {
        /// An API that is served.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[repr(i16)]
        #[allow(missing_docs, reason = "the names are Kafka's own")]
        pub enum ApiKey { $($name = $key,)* }

        /// All served APIs, ordered by key. Request dispatch, ApiVersions and the docs use this
        /// table.
        pub const TABLE: &[Api] = &[$(Api {
            key: ApiKey::$name, name: stringify!($name), advertised_min: $least, served_min: $min,
            max: $max, flexible_from: $flexible, frame_bytes_max: $frame, route: Route::$route,
        },)*];

        impl ApiKey {
            /// Converts a numeric API key. Returns `None` for an API that is not served.
            #[must_use]
            pub fn from_wire(key: i16) -> Option<ApiKey> {
                match key { $($key => Some(ApiKey::$name),)* _ => None }
            }

            /// Returns this API's row of the API table.
            #[must_use]
            pub fn api(self) -> &'static Api {
                &TABLE[self.row()]
            }

            /// Returns this API's index in the API table.
            #[must_use]
            pub fn row(self) -> usize {
                enum Row { $($name,)* }
                match self { $(ApiKey::$name => Row::$name as usize,)* }
            }
        }
    };
}

const MIB: usize = 1024 * 1024;
/// Enough for 100,000 topics with names of the greatest length.
const ALL_TOPICS: usize = 32 * MIB;
const UNLIMITED: usize = usize::MAX;
const NEVER: i16 = i16::MAX;

apis! {
    Produce = 0, advertised 0, served 3 to 13, flexible 9, frame UNLIMITED, Local;
    Fetch = 1, advertised 4, served 4 to 18, flexible 12, frame 8 * MIB, Local;
    ListOffsets = 2, advertised 1, served 1 to 11, flexible 6, frame ALL_TOPICS, Local;
    Metadata = 3, advertised 0, served 0 to 13, flexible 9, frame ALL_TOPICS, ForwardToCreate;
    OffsetCommit = 8, advertised 2, served 2 to 10, flexible 8, frame ALL_TOPICS, Local;
    OffsetFetch = 9, advertised 1, served 1 to 10, flexible 6, frame ALL_TOPICS, Local;
    FindCoordinator = 10, advertised 0, served 0 to 6, flexible 3, frame 8 * MIB, ForwardToCreate;
    JoinGroup = 11, advertised 0, served 0 to 9, flexible 6, frame 8 * MIB, Local;
    Heartbeat = 12, advertised 0, served 0 to 4, flexible 4, frame MIB, Local;
    LeaveGroup = 13, advertised 0, served 0 to 5, flexible 4, frame MIB, Local;
    SyncGroup = 14, advertised 0, served 0 to 5, flexible 4, frame 8 * MIB, Local;
    DescribeGroups = 15, advertised 0, served 0 to 6, flexible 5, frame 8 * MIB, Local;
    ListGroups = 16, advertised 0, served 0 to 5, flexible 3, frame MIB, Local;
    SaslHandshake = 17, advertised 0, served 0 to 1, flexible NEVER, frame MIB, Local;
    ApiVersions = 18, advertised 0, served 0 to 5, flexible 3, frame MIB, Local;
    CreateTopics = 19, advertised 2, served 2 to 7, flexible 5, frame 8 * MIB, Forward;
    DeleteTopics = 20, advertised 1, served 1 to 6, flexible 4, frame 8 * MIB, Forward;
    DeleteRecords = 21, advertised 0, served 0 to 2, flexible 2, frame ALL_TOPICS, Local;
    InitProducerId = 22, advertised 0, served 0 to 5, flexible 2, frame MIB, Local;
    OffsetForLeaderEpoch = 23, advertised 2, served 2 to 4, flexible 4, frame ALL_TOPICS, Local;
    AddPartitionsToTxn = 24, advertised 0, served 0 to 5, flexible 3, frame MIB, Local;
    AddOffsetsToTxn = 25, advertised 0, served 0 to 4, flexible 3, frame MIB, Local;
    EndTxn = 26, advertised 0, served 0 to 5, flexible 3, frame MIB, Local;
    WriteTxnMarkers = 27, advertised 1, served 1 to 1, flexible 1, frame MIB, Local;
    TxnOffsetCommit = 28, advertised 0, served 0 to 6, flexible 3, frame MIB, Local;
    DescribeAcls = 29, advertised 1, served 1 to 3, flexible 2, frame MIB, Local;
    CreateAcls = 30, advertised 1, served 1 to 3, flexible 2, frame MIB, Forward;
    DeleteAcls = 31, advertised 1, served 1 to 3, flexible 2, frame MIB, Forward;
    DescribeConfigs = 32, advertised 1, served 1 to 4, flexible 4, frame ALL_TOPICS, Local;
    AlterConfigs = 33, advertised 0, served 0 to 2, flexible 2, frame 8 * MIB, Forward;
    AlterReplicaLogDirs = 34, advertised 1, served 1 to 2, flexible 2, frame MIB, Local;
    DescribeLogDirs = 35, advertised 1, served 1 to 5, flexible 2, frame ALL_TOPICS, Local;
    SaslAuthenticate = 36, advertised 0, served 0 to 2, flexible 2, frame MIB, Local;
    CreatePartitions = 37, advertised 0, served 0 to 3, flexible 2, frame 8 * MIB, Forward;
    CreateDelegationToken = 38, advertised 1, served 1 to 3, flexible 2, frame MIB, Local;
    RenewDelegationToken = 39, advertised 1, served 1 to 2, flexible 2, frame MIB, Local;
    ExpireDelegationToken = 40, advertised 1, served 1 to 2, flexible 2, frame MIB, Local;
    DescribeDelegationToken = 41, advertised 1, served 1 to 3, flexible 2, frame MIB, Local;
    DeleteGroups = 42, advertised 0, served 0 to 3, flexible 2, frame 8 * MIB, Local;
    ElectLeaders = 43, advertised 0, served 0 to 2, flexible 2, frame 8 * MIB, Forward;
    IncrementalAlterConfigs = 44, advertised 0, served 0 to 1, flexible 1, frame 8 * MIB, Forward;
    AlterPartitionReassignments = 45, advertised 0, served 0 to 1, flexible 0, frame 8 * MIB,
        Forward;
    ListPartitionReassignments = 46, advertised 0, served 0 to 0, flexible 0, frame ALL_TOPICS,
        Local;
    OffsetDelete = 47, advertised 0, served 0 to 0, flexible NEVER, frame 8 * MIB, Local;
    DescribeClientQuotas = 48, advertised 0, served 0 to 1, flexible 1, frame MIB, Local;
    AlterClientQuotas = 49, advertised 0, served 0 to 1, flexible 1, frame MIB, Forward;
    DescribeUserScramCredentials = 50, advertised 0, served 0 to 0, flexible 0, frame MIB, Local;
    AlterUserScramCredentials = 51, advertised 0, served 0 to 0, flexible 0, frame MIB, Forward;
    DescribeQuorum = 55, advertised 0, served 0 to 2, flexible 0, frame MIB, Forward;
    UpdateFeatures = 57, advertised 0, served 0 to 2, flexible 0, frame MIB, Forward;
    DescribeCluster = 60, advertised 0, served 0 to 2, flexible 0, frame MIB, Local;
    DescribeProducers = 61, advertised 0, served 0 to 0, flexible 0, frame ALL_TOPICS, Local;
    UnregisterBroker = 64, advertised 0, served 0 to 0, flexible 0, frame MIB, Forward;
    DescribeTransactions = 65, advertised 0, served 0 to 0, flexible 0, frame 8 * MIB, Local;
    ListTransactions = 66, advertised 0, served 0 to 2, flexible 0, frame MIB, Local;
    ConsumerGroupHeartbeat = 68, advertised 0, served 0 to 1, flexible 0, frame MIB,
        ForwardToCreate;
    ConsumerGroupDescribe = 69, advertised 0, served 0 to 1, flexible 0, frame 8 * MIB, Local;
    ListConfigResources = 74, advertised 0, served 0 to 1, flexible 0, frame MIB, Local;
    DescribeTopicPartitions = 75, advertised 0, served 0 to 0, flexible 0, frame ALL_TOPICS, Local;
    ShareGroupHeartbeat = 76, advertised 1, served 1 to 1, flexible 1, frame MIB, ForwardToCreate;
    ShareGroupDescribe = 77, advertised 1, served 1 to 1, flexible 1, frame 8 * MIB, Local;
    ShareFetch = 78, advertised 1, served 1 to 2, flexible 1, frame MIB, Local;
    ShareAcknowledge = 79, advertised 1, served 1 to 2, flexible 1, frame MIB, Local;
    AddRaftVoter = 80, advertised 0, served 0 to 0, flexible 0, frame MIB, Forward;
    RemoveRaftVoter = 81, advertised 0, served 0 to 0, flexible 0, frame MIB, Forward;
    StreamsGroupHeartbeat = 88, advertised 0, served 0 to 1, flexible 0, frame 8 * MIB,
        ForwardToCreate;
    StreamsGroupDescribe = 89, advertised 0, served 0 to 1, flexible 0, frame 8 * MIB, Local;
    DescribeShareGroupOffsets = 90, advertised 0, served 0 to 1, flexible 0, frame 8 * MIB, Local;
    AlterShareGroupOffsets = 91, advertised 0, served 0 to 0, flexible 0, frame MIB,
        ForwardToCreate;
    DeleteShareGroupOffsets = 92, advertised 0, served 0 to 0, flexible 0, frame MIB, Local;
    StreamsGroupTopologyDescriptionUpdate = 93, advertised 0, served 0 to 0, flexible 0, frame MIB,
        Local;
}

impl ApiKey {
    /// Returns the numeric API key used on the wire.
    #[must_use]
    pub fn code(self) -> i16 {
        self as i16
    }

    /// Returns the API's name in Kafka.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.api().name
    }

    /// Returns whether the broker serves this version of the API.
    #[must_use]
    pub fn serves(self, version: i16) -> bool {
        (self.api().served_min..=self.api().max).contains(&version)
    }

    /// Returns whether this version has compact lengths and tagged fields (KIP-482).
    #[must_use]
    pub fn is_flexible(self, version: i16) -> bool {
        version >= self.api().flexible_from
    }
}

/// A feature as reported in an ApiVersions response (KIP-584).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Feature<'a> {
    /// Kafka's name, such as `metadata.version`.
    pub name: &'a str,
    /// The lowest feature level that this broker supports.
    pub min: i16,
    /// The highest feature level that this broker supports.
    pub max: i16,
    /// The cluster's finalized level, or `None` if the feature is disabled.
    pub finalized: Option<i16>,
}

/// The result of handling an ApiVersions request.
#[derive(Debug)]
pub struct ApiVersionsOutcome {
    /// The encoded response. An error indicates a bug in the broker.
    pub outgoing: Result<Outgoing, EncodeError>,
    /// The client's software name and version, if the request has valid ones (KIP-511).
    pub software: Option<String>,
}

/// The node that a client means to connect to (KIP-1242).
#[derive(Debug, Clone, Copy)]
pub struct IntendedNode<'a> {
    /// The id of its cluster.
    pub cluster_id: &'a str,
    /// Its id.
    pub node_id: BrokerId,
    /// The client's software name and version.
    pub client_software: &'a str,
}

/// Builds the response to an ApiVersions request of any version, including unknown versions.
///
/// `finalized_epoch` is the metadata offset at which the features were finalized, or -1 if unknown.
/// A client that names a node must bootstrap again, unless `accepts` returns true for that node.
///
/// # Errors
/// If the request is malformed. The caller must close the connection.
pub fn respond(
    header: &RequestHeader,
    body: Bytes,
    features: &[Feature<'_>],
    finalized_epoch: i64,
    accepts: impl FnOnce(IntendedNode<'_>) -> bool,
) -> Result<ApiVersionsOutcome, RequestError> {
    if !ApiKey::ApiVersions.serves(header.api_version) {
        let version = 0; // the only version that every client can parse
        let rejection = ApiVersionsResponse::default()
            .with_error_code(ErrorCode::UnsupportedVersion.code())
            .with_api_keys(vec![advertised(ApiKey::ApiVersions.api())]);
        let outgoing = response::encode_as(header, version, &rejection);
        return Ok(ApiVersionsOutcome { outgoing, software: None });
    }
    request_schema_check::check(ApiKey::ApiVersions, header.api_version, &body)?;
    let ApiVersionsWithIds { request, cluster_id, node_id } =
        decode_api_versions(header.api_version, body)?;
    if !has_valid_software(header.api_version, &request)
        || cluster_id.is_some() != node_id.is_some()
    {
        return Ok(rejection(header, ErrorCode::InvalidRequest));
    }
    let (name, version) = (request.client_software_name, request.client_software_version);
    let software = (!name.is_empty()).then(|| format!("{} {}", name.as_str(), version.as_str()));
    let client_software = software.as_deref().unwrap_or_default();
    if let Some((cluster_id, node_id)) = cluster_id.as_deref().zip(node_id.map(BrokerId))
        && !accepts(IntendedNode { cluster_id, node_id, client_software })
    {
        return Ok(rejection(header, ErrorCode::RebootstrapRequired));
    }
    let supported = build_response(header.api_version, features, finalized_epoch);
    Ok(ApiVersionsOutcome { outgoing: response::encode(header, &supported), software })
}

fn rejection(header: &RequestHeader, code: ErrorCode) -> ApiVersionsOutcome {
    let rejection = ApiVersionsResponse::default().with_error_code(code.code());
    ApiVersionsOutcome { outgoing: response::encode(header, &rejection), software: None }
}

/// Builds the successful response, which lists all advertised APIs and features.
fn build_response(
    version: i16,
    features: &[Feature<'_>],
    finalized_epoch: i64,
) -> ApiVersionsResponse {
    let response =
        ApiVersionsResponse::default().with_api_keys(TABLE.iter().map(advertised).collect());
    if version < 3 {
        return response;
    }
    // Clients before version 4 fail on a minimum feature level of 0 (KAFKA-17011).
    let supported = features.iter().filter(|feature| version >= 4 || feature.min > 0);
    let finalized = features.iter().filter_map(|feature| Some((feature.name, feature.finalized?)));
    response
        .with_supported_features(supported.map(supported_key).collect())
        .with_finalized_features_epoch(finalized_epoch)
        .with_finalized_features(finalized.map(finalized_key).collect())
}

fn advertised(api: &Api) -> ApiVersion {
    ApiVersion::default()
        .with_api_key(api.key.code())
        .with_min_version(api.advertised_min)
        .with_max_version(api.max)
}

fn supported_key(feature: &Feature<'_>) -> SupportedFeatureKey {
    SupportedFeatureKey::default()
        .with_name(StrBytes::from_string(feature.name.to_owned()))
        .with_min_version(feature.min)
        .with_max_version(feature.max)
}

fn finalized_key((name, level): (&str, i16)) -> FinalizedFeatureKey {
    FinalizedFeatureKey::default()
        .with_name(StrBytes::from_string(name.to_owned()))
        .with_min_version_level(level)
        .with_max_version_level(level)
}

/// Validates the client software name and version, sent since version 3. They may contain letters,
/// digits, dots and dashes (KIP-511).
fn has_valid_software(version: i16, request: &ApiVersionsRequest) -> bool {
    let names = [&request.client_software_name, &request.client_software_version];
    version < 3 || names.into_iter().all(|name| is_valid_name(name))
}

fn is_valid_name(name: &str) -> bool {
    let is_valid_end = |end: Option<u8>| end.is_some_and(|letter| letter.is_ascii_alphanumeric());
    let bytes = name.as_bytes();
    is_valid_end(bytes.first().copied())
        && is_valid_end(bytes.last().copied())
        && bytes.iter().all(|letter| letter.is_ascii_alphanumeric() || b"-.".contains(letter))
}

#[cfg(test)]
mod tests {
    use bytes::Buf as _;
    use kafka_protocol::{
        messages as codec,
        protocol::{Decodable as _, Encodable as _, HeaderVersion, Message},
    };

    use super::*;

    const FEATURES: &[Feature<'static>] = &[
        Feature { name: "metadata.version", min: 7, max: 29, finalized: Some(29) },
        Feature { name: "group.version", min: 0, max: 1, finalized: None },
    ];

    fn header(api_version: i16) -> RequestHeader {
        let api_key = ApiKey::ApiVersions;
        RequestHeader { api_key, api_version, correlation_id: 5, client_id: None }
    }

    fn request(version: i16, name: &str, software_version: &str) -> Bytes {
        let own = |text: &str| StrBytes::from_string(text.to_owned());
        let mut request = ApiVersionsRequest::default();
        if version >= 3 {
            request = request
                .with_client_software_name(own(name))
                .with_client_software_version(own(software_version));
        }
        let mut body = Vec::new();
        request.encode(&mut body, version).unwrap();
        body.into()
    }

    /// Handles a request and decodes the response, whose header never has tagged fields.
    fn round_trip(version: i16, body: Bytes, response_version: i16) -> ApiVersionsResponse {
        let answer = respond(&header(version), body, FEATURES, 3, |_| true).unwrap();
        let mut frame = answer.outgoing.unwrap().to_bytes();
        assert_eq!(frame.get_i32() as usize, frame.len());
        assert_eq!(frame.get_i32(), 5);
        let response = ApiVersionsResponse::decode(&mut frame, response_version).unwrap();
        assert!(frame.is_empty());
        response
    }

    #[test]
    fn every_served_version_gets_the_api_table() {
        for version in 0..=4 {
            let response = round_trip(version, request(version, "librdkafka", "2.16.0"), version);
            assert_eq!(response.error_code, 0);
            let listed = response.api_keys.iter().map(|api| (api.api_key, api.min_version));
            let table = TABLE.iter().map(|api| (api.key.code(), api.advertised_min));
            assert!(listed.eq(table), "version {version}");
        }
    }

    #[test]
    fn an_unknown_version_gets_a_version_0_response_with_the_supported_range() {
        for version in [6, 99, i16::MAX, -1] {
            let response = round_trip(version, Bytes::from_static(b"who knows"), 0);
            assert_eq!(response.error_code, ErrorCode::UnsupportedVersion.code());
            assert_eq!(response.api_keys, vec![advertised(ApiKey::ApiVersions.api())]);
        }
    }

    #[test]
    fn features_are_sent_from_version_3_and_a_min_level_of_0_from_version_4() {
        for (version, supported) in [(2, 0), (3, 1), (4, 2)] {
            let response = round_trip(version, request(version, "kcat", "1.7"), version);
            assert_eq!(response.supported_features.len(), supported, "version {version}");
            assert_eq!(response.finalized_features.len(), usize::from(version >= 3));
            let epoch = if version >= 3 { 3 } else { -1 };
            assert_eq!(response.finalized_features_epoch, epoch, "version {version}");
        }
    }

    #[test]
    fn an_invalid_client_software_name_or_version_is_rejected() {
        let cases = [
            ("apache-kafka-java", "4.2.0", true),
            ("a", "1", true),
            ("", "1", false),
            ("kafka", "", false),
            ("-kafka", "1", false),
            ("kafka.", "1", false),
            ("kafka client", "1", false),
            ("kafka_client", "1", false),
            ("käfka", "1", false),
        ];
        for (name, software_version, is_valid) in cases {
            let response = round_trip(4, request(4, name, software_version), 4);
            let code = if is_valid { ErrorCode::None } else { ErrorCode::InvalidRequest };
            assert_eq!(response.error_code, code.code(), "{name:?} {software_version:?}");
            let outcome =
                respond(&header(4), request(4, name, software_version), FEATURES, 3, |_| true);
            let expected = is_valid.then(|| format!("{name} {software_version}"));
            assert_eq!(outcome.unwrap().software, expected);
        }
        assert_eq!(
            respond(&header(2), request(2, "", ""), FEATURES, 3, |_| true).unwrap().software,
            None
        );
    }

    #[test]
    fn the_table_is_in_order_and_each_row_is_found() {
        assert!(TABLE.is_sorted_by_key(|api| api.key.code()));
        for api in TABLE {
            assert_eq!(ApiKey::from_wire(api.key.code()), Some(api.key));
            assert_eq!(api.key.api(), api);
            assert!(api.advertised_min <= api.served_min, "{}", api.name);
        }
    }

    /// Returns the kafka-protocol crate's minimum, maximum and first flexible version of a request.
    /// The crate lacks the latest version of some APIs; `codec_version` and `newest_requests`
    /// handle those versions.
    fn codec_range<R: Message + HeaderVersion>() -> (i16, i16, i16) {
        let versions = R::VERSIONS.min..=R::VERSIONS.max;
        let flexible = versions.clone().find(|version| R::header_version(*version) == 2);
        (*versions.start(), *versions.end(), flexible.unwrap_or(i16::MAX))
    }

    #[test]
    fn the_table_agrees_with_the_codec() {
        let codec = [
            (ApiKey::Produce, codec_range::<codec::ProduceRequest>()),
            (ApiKey::Fetch, codec_range::<codec::FetchRequest>()),
            (ApiKey::ListOffsets, codec_range::<codec::ListOffsetsRequest>()),
            (ApiKey::Metadata, codec_range::<codec::MetadataRequest>()),
            (ApiKey::OffsetCommit, codec_range::<codec::OffsetCommitRequest>()),
            (ApiKey::OffsetFetch, codec_range::<codec::OffsetFetchRequest>()),
            (ApiKey::FindCoordinator, codec_range::<codec::FindCoordinatorRequest>()),
            (ApiKey::JoinGroup, codec_range::<codec::JoinGroupRequest>()),
            (ApiKey::Heartbeat, codec_range::<codec::HeartbeatRequest>()),
            (ApiKey::LeaveGroup, codec_range::<codec::LeaveGroupRequest>()),
            (ApiKey::SyncGroup, codec_range::<codec::SyncGroupRequest>()),
            (ApiKey::DescribeGroups, codec_range::<codec::DescribeGroupsRequest>()),
            (ApiKey::ListGroups, codec_range::<codec::ListGroupsRequest>()),
            (ApiKey::DeleteGroups, codec_range::<codec::DeleteGroupsRequest>()),
            (ApiKey::OffsetDelete, codec_range::<codec::OffsetDeleteRequest>()),
            (ApiKey::ApiVersions, codec_range::<codec::ApiVersionsRequest>()),
            (ApiKey::CreateTopics, codec_range::<codec::CreateTopicsRequest>()),
            (ApiKey::DeleteTopics, codec_range::<codec::DeleteTopicsRequest>()),
            (ApiKey::InitProducerId, codec_range::<codec::InitProducerIdRequest>()),
            (ApiKey::OffsetForLeaderEpoch, codec_range::<codec::OffsetForLeaderEpochRequest>()),
            (ApiKey::DescribeConfigs, codec_range::<codec::DescribeConfigsRequest>()),
            (ApiKey::DescribeCluster, codec_range::<codec::DescribeClusterRequest>()),
            (ApiKey::DeleteRecords, codec_range::<codec::DeleteRecordsRequest>()),
            (ApiKey::AlterConfigs, codec_range::<codec::AlterConfigsRequest>()),
            (ApiKey::DescribeLogDirs, codec_range::<codec::DescribeLogDirsRequest>()),
            (ApiKey::CreatePartitions, codec_range::<codec::CreatePartitionsRequest>()),
            (
                ApiKey::IncrementalAlterConfigs,
                codec_range::<codec::IncrementalAlterConfigsRequest>(),
            ),
            (ApiKey::DescribeQuorum, codec_range::<codec::DescribeQuorumRequest>()),
            (ApiKey::UpdateFeatures, codec_range::<codec::UpdateFeaturesRequest>()),
            (ApiKey::DescribeProducers, codec_range::<codec::DescribeProducersRequest>()),
            (ApiKey::ListConfigResources, codec_range::<codec::ListConfigResourcesRequest>()),
            (
                ApiKey::DescribeTopicPartitions,
                codec_range::<codec::DescribeTopicPartitionsRequest>(),
            ),
            (ApiKey::SaslHandshake, codec_range::<codec::SaslHandshakeRequest>()),
            (ApiKey::AddPartitionsToTxn, codec_range::<codec::AddPartitionsToTxnRequest>()),
            (ApiKey::AddOffsetsToTxn, codec_range::<codec::AddOffsetsToTxnRequest>()),
            (ApiKey::EndTxn, codec_range::<codec::EndTxnRequest>()),
            (ApiKey::WriteTxnMarkers, codec_range::<codec::WriteTxnMarkersRequest>()),
            (ApiKey::TxnOffsetCommit, codec_range::<codec::TxnOffsetCommitRequest>()),
            (ApiKey::DescribeAcls, codec_range::<codec::DescribeAclsRequest>()),
            (ApiKey::CreateAcls, codec_range::<codec::CreateAclsRequest>()),
            (ApiKey::DeleteAcls, codec_range::<codec::DeleteAclsRequest>()),
            (ApiKey::AlterReplicaLogDirs, codec_range::<codec::AlterReplicaLogDirsRequest>()),
            (ApiKey::SaslAuthenticate, codec_range::<codec::SaslAuthenticateRequest>()),
            (ApiKey::CreateDelegationToken, codec_range::<codec::CreateDelegationTokenRequest>()),
            (ApiKey::RenewDelegationToken, codec_range::<codec::RenewDelegationTokenRequest>()),
            (ApiKey::ExpireDelegationToken, codec_range::<codec::ExpireDelegationTokenRequest>()),
            (
                ApiKey::DescribeDelegationToken,
                codec_range::<codec::DescribeDelegationTokenRequest>(),
            ),
            (ApiKey::ElectLeaders, codec_range::<codec::ElectLeadersRequest>()),
            (
                ApiKey::AlterPartitionReassignments,
                codec_range::<codec::AlterPartitionReassignmentsRequest>(),
            ),
            (
                ApiKey::ListPartitionReassignments,
                codec_range::<codec::ListPartitionReassignmentsRequest>(),
            ),
            (ApiKey::DescribeClientQuotas, codec_range::<codec::DescribeClientQuotasRequest>()),
            (ApiKey::AlterClientQuotas, codec_range::<codec::AlterClientQuotasRequest>()),
            (
                ApiKey::DescribeUserScramCredentials,
                codec_range::<codec::DescribeUserScramCredentialsRequest>(),
            ),
            (
                ApiKey::AlterUserScramCredentials,
                codec_range::<codec::AlterUserScramCredentialsRequest>(),
            ),
            (ApiKey::UnregisterBroker, codec_range::<codec::UnregisterBrokerRequest>()),
            (ApiKey::DescribeTransactions, codec_range::<codec::DescribeTransactionsRequest>()),
            (ApiKey::ListTransactions, codec_range::<codec::ListTransactionsRequest>()),
            (ApiKey::ConsumerGroupDescribe, codec_range::<codec::ConsumerGroupDescribeRequest>()),
            (ApiKey::ShareGroupDescribe, codec_range::<codec::ShareGroupDescribeRequest>()),
            (ApiKey::ConsumerGroupHeartbeat, codec_range::<codec::ConsumerGroupHeartbeatRequest>()),
            (ApiKey::ShareGroupHeartbeat, codec_range::<codec::ShareGroupHeartbeatRequest>()),
            (ApiKey::ShareFetch, codec_range::<codec::ShareFetchRequest>()),
            (ApiKey::ShareAcknowledge, codec_range::<codec::ShareAcknowledgeRequest>()),
            (ApiKey::AlterShareGroupOffsets, codec_range::<codec::AlterShareGroupOffsetsRequest>()),
            (ApiKey::AddRaftVoter, codec_range::<codec::AddRaftVoterRequest>()),
            (ApiKey::RemoveRaftVoter, codec_range::<codec::RemoveRaftVoterRequest>()),
            (
                ApiKey::DescribeShareGroupOffsets,
                codec_range::<codec::DescribeShareGroupOffsetsRequest>(),
            ),
            (
                ApiKey::DeleteShareGroupOffsets,
                codec_range::<codec::DeleteShareGroupOffsetsRequest>(),
            ),
        ];
        // The kafka-protocol crate doesn't support the three APIs of Streams groups.
        assert_eq!(codec.len() + 3, TABLE.len());
        for (key, (min, max, flexible_from)) in codec {
            let api = key.api();
            let is_behind = matches!(
                key,
                ApiKey::ListOffsets
                    | ApiKey::ApiVersions
                    | ApiKey::DeleteGroups
                    | ApiKey::DescribeLogDirs
                    | ApiKey::TxnOffsetCommit
                    | ApiKey::OffsetCommit
                    | ApiKey::OffsetFetch
                    | ApiKey::ShareFetch
                    | ApiKey::ShareAcknowledge
                    | ApiKey::DescribeShareGroupOffsets
            );
            let max = if is_behind { max + 1 } else { max };
            assert_eq!((api.served_min, api.max), (min, max), "{}", api.name);
            assert_eq!(api.flexible_from, flexible_from, "{}", api.name);
        }
    }
}
