//! A connection to one of the source's brokers, the requests that it may carry, and their errors.

use std::{
    collections::BTreeSet,
    fmt::Display,
    io,
    ops::RangeInclusive,
    sync::{Arc, atomic::Ordering},
};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use kafka_protocol::{
    messages::{
        ConsumerGroupDescribeRequest, DescribeAclsRequest, DescribeClientQuotasRequest,
        DescribeConfigsRequest, DescribeGroupsRequest, DescribeLogDirsRequest,
        DescribeShareGroupOffsetsRequest, DescribeUserScramCredentialsRequest, FetchRequest,
        GroupId, ListGroupsRequest, ListOffsetsRequest, MetadataRequest, OffsetFetchRequest,
    },
    protocol::{Encodable as _, Request},
};
use tidelog_admin::text::printable;
use tidelog_broker::mirror::SourceError;
use tidelog_client::{
    Client, ClientError, ConnectError, ServedVersions, handshake_any, is_authorization_code,
    is_closed_by_peer,
};
use tidelog_protocol::ApiKey;
use tidelog_types::{BrokerId, ErrorCode};

use super::{Result, session::SourceFile};

/// The longest delay for a quota. If the broker wants more, it stops reading by itself.
const THROTTLE_MS_MAX: i32 = 30_000;
const REQUESTS_IN_FLIGHT: usize = 8;
const ERROR_CHARS_MAX: usize = 1000;

/// A request that only reads.
pub(super) trait ReadRequest: Request {
    const NAME: &str;
    /// All are flexible versions, in which the client can bound a response's memory.
    const USABLE: RangeInclusive<i16>;

    fn throttle_time_ms(response: &Self::Response) -> i32;
}

macro_rules! read_requests {
    ($($request:ty: $versions:expr,)*) => {$(
        impl ReadRequest for $request {
            const NAME: &str = stringify!($request);
            const USABLE: RangeInclusive<i16> = $versions;

            fn throttle_time_ms(response: &Self::Response) -> i32 {
                response.throttle_time_ms
            }
        }
    )*};
}

// Kafka 2.8 has the first version of each, except for those of consumer and share groups.
read_requests! {
    MetadataRequest: 10..=12,
    FetchRequest: 12..=13,
    ListOffsetsRequest: 6..=7,
    DescribeConfigsRequest: 4..=4,
    DescribeLogDirsRequest: 2..=4,
    ListGroupsRequest: 4..=5,
    DescribeGroupsRequest: 5..=5,
    ConsumerGroupDescribeRequest: 0..=0,
    OffsetFetchRequest: 7..=8,
    DescribeShareGroupOffsetsRequest: 0..=0,
    DescribeAclsRequest: 2..=3,
    DescribeClientQuotasRequest: 1..=1,
    DescribeUserScramCredentialsRequest: 0..=0,
}

/// A connection, shared by its clones.
#[derive(Clone)]
pub(super) struct Connection {
    pub server: String,
    client: Client,
    versions: Arc<ServedVersions>,
    file: Arc<SourceFile>,
}

impl Connection {
    /// Connects to the first server that responds. `broker` is the one that has advertised them.
    pub async fn open(
        file: &Arc<SourceFile>,
        servers: Vec<String>,
        broker: Option<BrokerId>,
    ) -> Result<Connection> {
        let failures = match handshake_any(&servers, &file.config).await {
            Ok((server, client, versions)) => {
                let (versions, file) = (Arc::new(versions), Arc::clone(file));
                return Ok(Connection { server, client, versions, file });
            }
            Err(failures) => failures,
        };
        let remedy = match broker {
            None => format!("check the source, and bootstrap.servers in {}", file.path.display()),
            Some(id) => format!("source broker {id} advertises that address; make it reachable"),
        };
        // The server that got furthest says the most.
        let furthest = |it: &_| matches!(it, ConnectError::Handshake { .. });
        Err(match failures.into_iter().max_by_key(|it| (it.is_refusal(), furthest(it))) {
            Some(ConnectError::Handshake { server, source }) => explain(file, &server, &source),
            Some(ConnectError::Unreachable { server, source }) => {
                error(format!("cannot reach the source at {server}: {}; {remedy}", cause(&source)))
            }
            Some(other) => error(format!("cannot reach the source at {other}; {remedy}")),
            None => error(remedy),
        })
    }

    pub fn is_closed(&self) -> bool {
        self.client.is_closed()
    }

    /// Returns the version in which [`Connection::call`] sends a request.
    pub fn version<R: ReadRequest>(&self) -> Result<i16> {
        self.versions.newest(R::KEY, R::USABLE).ok_or_else(|| {
            error(format!(
                "the source at {} doesn't support {} from version {}; a mirror needs Kafka 2.8 or \
                 later and a listener for clients, so check the port, upgrade the source or use \
                 MirrorMaker",
                self.server,
                R::NAME.trim_end_matches("Request"),
                R::USABLE.start()
            ))
        })
    }

    pub async fn call<R: ReadRequest>(&self, request: &R) -> Result<R::Response> {
        let (version, file) = (self.version::<R>()?, &self.file);
        let response = self.client.call(request, version).await;
        let response = response.map_err(|failure| explain(file, &self.server, &failure))?;
        self.client.throttle(R::throttle_time_ms(&response).min(THROTTLE_MS_MAX));
        self.count_received(response.compute_size(version).map_err(malformed)?)?;
        Ok(response)
    }

    /// Returns the topics of a Streams group (KIP-1071), or none if the source doesn't show them.
    pub async fn streams_topics(&self, group: GroupId) -> Result<BTreeSet<String>> {
        if self.versions.newest(ApiKey::StreamsGroupDescribe as i16, 0..=0).is_none() {
            return Ok(BTreeSet::new());
        }
        let found = self.client.describe_streams(group).await;
        let found = found.map_err(|failure| explain(&self.file, &self.server, &failure))?;
        let topics = BTreeSet::from_iter(found.group.topology.topics().map(str::to_owned));
        self.count_received(topics.iter().map(|it| size_of::<String>() + it.len()).sum())?;
        Ok(topics)
    }

    fn count_received(&self, bytes: usize) -> Result<()> {
        let bytes_max = self.file.config.response_bytes_max;
        if self.file.received_bytes.fetch_add(bytes, Ordering::Relaxed) > bytes_max {
            return Err(error(format!(
                "the source has sent more than {bytes_max} bytes of metadata or offsets; let the \
                 mirror's user describe fewer topics and groups"
            )));
        }
        Ok(())
    }
}

/// Runs a few requests at a time, until one fails. Returns the results in order.
pub(super) async fn try_join_requests<T>(
    calls: Vec<impl Future<Output = Result<T>>>,
) -> Result<Vec<T>> {
    stream::iter(calls).buffered(REQUESTS_IN_FLIGHT).try_collect().await
}

/// Fails for an error code. The request needs `right` on `resource`.
pub(super) fn check(code: i16, right: &str, resource: impl Display) -> Result<()> {
    let name = match ErrorCode::from_wire(code) {
        Some(ErrorCode::None) => return Ok(()),
        _ if is_authorization_code(code) => {
            return Err(error(format!(
                "the mirror's user lacks the right {right} on {resource}; grant it at the source"
            )));
        }
        Some(known) => format!("{} ({})", known.text().trim_end_matches('.'), known.name()),
        None => format!("error code {code}"),
    };
    Err(error(format!("the source has rejected a request for {resource}: {name}")))
}

/// Returns the error for a response that no correct broker sends.
pub(super) fn malformed(what: impl Display) -> SourceError {
    error(format!("the source has sent {what}; check its brokers' logs"))
}

/// Returns an error whose text is safe to log, whatever the source has put into it.
pub(super) fn error(text: impl Display) -> SourceError {
    SourceError(printable(&String::from_iter(text.to_string().chars().take(ERROR_CHARS_MAX))))
}

fn explain(file: &SourceFile, server: &str, failure: &ClientError) -> SourceError {
    let remedy = match failure {
        ClientError::Security(failure) => failure.remedy,
        ClientError::Disconnected(io) if io.kind() != io::ErrorKind::InvalidData => {
            "unless the broker has stopped, check security.protocol in --command-config"
        }
        ClientError::TimedOut(_) => "check the broker and the network",
        _ => "check that this is a Kafka listener, and the broker's log",
    };
    // The client's texts are written for commands, which take the same file by that flag.
    let text = format!("the source at {server}: {}; {remedy}", cause(failure));
    error(text.replace("--command-config", &file.path.to_string_lossy()))
}

fn cause(failure: &ClientError) -> String {
    match failure {
        ClientError::Security(failure) => failure.problem.clone(),
        ClientError::Disconnected(io)
            if is_closed_by_peer(io) || io.kind() == io::ErrorKind::NotConnected =>
        {
            "the broker closed the connection".to_owned()
        }
        ClientError::Disconnected(io) => io.to_string(),
        other => other.to_string(),
    }
}
