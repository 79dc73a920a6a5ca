//! A Kafka protocol client that pipelines typed requests or raw frames over one connection.
//!
//! This module has no retries, metadata or connection pool. The caller chooses the broker.

use std::{
    collections::{BTreeMap, VecDeque},
    future::poll_fn,
    io,
    ops::RangeInclusive,
    pin::pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicI32, AtomicUsize, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use kafka_protocol::{
    messages::{
        ApiVersionsRequest, ApiVersionsResponse, ConsumerGroupDescribeRequest, GroupId,
        RequestHeader, ResponseHeader, ShareFetchRequest, ShareFetchResponse,
    },
    protocol::{Encodable, HeaderVersion, Request, StrBytes},
};
use tidelog_base::lock;
use tidelog_protocol::{
    ApiKey,
    share_groups::with_record_limit,
    streams_groups::{self, GroupDescription},
};
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, sleep_until, timeout},
};

use crate::{
    ClientSecurity, ConnectError, Relay, ResponseMemory, SecurityError, Wire, response_lengths,
    response_memory::{LARGE_BYTES_MIN, Reservation},
};

/// The maximum number of requests queued for sending.
const CALLS_MAX: usize = 1024;
/// The bytes that must arrive within a request timeout for a response to count as still arriving.
const PROGRESS_BYTES_MIN: usize = 64 << 10;

/// The client's id, timeouts, response size limit and credentials.
#[derive(Debug, Clone)]
pub struct ClientConfig {
    /// Sent with every request.
    pub client_id: String,
    /// The timeout for establishing the connection, and again for TLS and the login.
    pub connect_timeout: Duration,
    /// The timeout for each response. It begins again if a large response is still arriving.
    pub request_timeout: Duration,
    /// The maximum response size. A larger response closes the connection.
    pub response_bytes_max: usize,
    /// The most fields in a response, and elements in one array. A field takes up to 250 bytes of
    /// memory. In versions that are not flexible, this also limits the size of records.
    pub response_fields_max: usize,
    /// The budget for the large responses of all connections with these settings.
    pub response_memory: Option<ResponseMemory>,
    /// How to encrypt and to log in.
    pub security: ClientSecurity,
    /// Carries the requests of each [`Client`], which then opens no connection.
    pub relay: Option<Arc<dyn Relay>>,
}

impl Default for ClientConfig {
    fn default() -> ClientConfig {
        ClientConfig {
            client_id: "tidelog".to_owned(),
            connect_timeout: Duration::from_secs(10),
            request_timeout: Duration::from_secs(30),
            response_bytes_max: 256 << 20,
            response_fields_max: usize::MAX,
            response_memory: None,
            security: ClientSecurity::default(),
            relay: None,
        }
    }
}

impl ClientConfig {
    /// The request timeout, for requests that pass it on to the broker.
    pub fn timeout_ms(&self) -> i32 {
        i32::try_from(self.request_timeout.as_millis()).unwrap_or(i32::MAX)
    }
}

/// Why a call failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ClientError {
    /// The connection failed or was closed. The broker may have executed in-flight requests.
    #[error("no connection to the broker")]
    Disconnected(#[source] Arc<io::Error>),
    /// No response arrived in time. The broker may still execute the request.
    #[error("no response within {0:?}")]
    TimedOut(Duration),
    /// The request cannot be written in this version.
    #[error("cannot encode the request as version {version} of API {api_key}: {reason}")]
    Unencodable {
        /// The request's API key.
        api_key: i16,
        /// The request's API version.
        version: i16,
        /// The encoder's error message.
        reason: String,
    },
    /// The response cannot be decoded.
    #[error("cannot decode the response of API {api_key} version {version}: {reason}")]
    Undecodable {
        /// The request's API key.
        api_key: i16,
        /// The request's API version.
        version: i16,
        /// The decoder's error message.
        reason: String,
    },
    /// The broker responded to ApiVersions with this error code.
    #[error("the ApiVersions request failed with error code {0}")]
    Refused(i16),
    /// TLS or a login failed, which has closed the connection.
    #[error(transparent)]
    Security(Box<SecurityError>),
}

impl ClientError {
    /// Returns whether a later attempt on a new connection may succeed.
    #[must_use]
    pub fn is_retriable(&self) -> bool {
        match self {
            ClientError::Disconnected(_) | ClientError::TimedOut(_) => true,
            ClientError::Security(error) => error.is_retriable,
            ClientError::Unencodable { .. }
            | ClientError::Undecodable { .. }
            | ClientError::Refused(_) => false,
        }
    }

    /// Returns whether TLS or the login failed in a way that another attempt won't change.
    #[must_use]
    pub fn is_refusal(&self) -> bool {
        matches!(self, ClientError::Security(error) if !error.is_retriable)
    }
}

/// Converts an error of a [`Wire`].
impl From<io::Error> for ClientError {
    fn from(error: io::Error) -> ClientError {
        match error.downcast() {
            Ok(error) => ClientError::Security(Box::new(error)),
            Err(error) => ClientError::Disconnected(Arc::new(error)),
        }
    }
}

/// One connection to a broker, shared by its clones. Calls are pipelined: several may be in
/// flight, in the order they were made.
#[derive(Debug, Clone)]
pub struct Client {
    config: Arc<ClientConfig>,
    route: Route,
    correlation_ids: Arc<AtomicI32>,
    /// The time until which the broker has asked for no requests.
    throttled_until: Arc<Mutex<Instant>>,
}

/// How a client's requests reach its broker.
#[derive(Debug, Clone)]
enum Route {
    Socket {
        calls: mpsc::Sender<Call>,
        is_local: bool,
        /// The bytes that have arrived of the response that is being received.
        arrived: Arc<AtomicUsize>,
    },
    Relay {
        relay: Arc<dyn Relay>,
        server: Arc<str>,
    },
}

/// The API versions that a broker supports, by API key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServedVersions(BTreeMap<i16, RangeInclusive<i16>>);

#[derive(Debug)]
struct Call {
    frame: Bytes,
    correlation_id: i32,
    response_sender: ResponseSender,
}

type ResponseSender = oneshot::Sender<Result<Bytes, ClientError>>;

impl Client {
    /// Connects as [`Wire::connect`] does.
    ///
    /// # Errors
    /// [`ConnectError`].
    pub async fn connect(server: &str, config: &ClientConfig) -> Result<Client, ConnectError> {
        let route = match config.relay.clone() {
            Some(relay) => Route::Relay { relay, server: server.into() },
            None => {
                let wire = Wire::connect(server, config).await?;
                let is_local = wire.is_local();
                let (calls, waiting) = mpsc::channel(CALLS_MAX);
                let (memory, arrived) = (config.response_memory.clone(), Arc::default());
                tokio::spawn(run_client(wire, waiting, memory, Arc::clone(&arrived)));
                Route::Socket { calls, is_local, arrived }
            }
        };
        Ok(Client {
            config: Arc::new(config.clone()),
            route,
            correlation_ids: Arc::default(),
            throttled_until: Arc::new(Mutex::new(Instant::now())),
        })
    }

    /// Delays later calls by a response's `throttle_time_ms` (KIP-219). The broker doesn't read the
    /// connection for so long, and that must not count towards a request's timeout.
    pub fn throttle(&self, throttle_time_ms: i32) {
        let end = Instant::now() + throttle_time(throttle_time_ms);
        let mut until = lock(&self.throttled_until);
        *until = end.max(*until);
    }

    /// Returns whether the connection has closed, for example after an idle timeout.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        matches!(&self.route, Route::Socket { calls, .. } if calls.is_closed())
    }

    /// Returns whether the client has a socket to a broker on this machine.
    #[must_use]
    pub fn is_local(&self) -> bool {
        matches!(self.route, Route::Socket { is_local: true, .. })
    }

    /// Sends a request and waits for its response.
    ///
    /// # Errors
    /// Any [`ClientError`]. The caller must check the error codes inside the response.
    pub async fn call<R: Request>(
        &self,
        request: &R,
        version: i16,
    ) -> Result<R::Response, ClientError> {
        let correlation_id = self.correlation_ids.fetch_add(1, Ordering::Relaxed);
        let frame = encode_request(request, version, correlation_id, &self.config.client_id)?;
        let response = self.exchange(frame, correlation_id).await?;
        decode_within::<R>(response, version, self.config.response_fields_max)
    }

    /// Sends ShareFetch in version 2, which the codec lacks, so that the broker locks no more than
    /// `max_records` (KIP-1206).
    ///
    /// # Errors
    /// As [`Client::call`].
    pub async fn share_fetch(
        &self,
        request: &ShareFetchRequest,
    ) -> Result<ShareFetchResponse, ClientError> {
        let correlation_id = self.correlation_ids.fetch_add(1, Ordering::Relaxed);
        let frame = encode_request(request, 1, correlation_id, &self.config.client_id)?;
        let frame = with_record_limit(&frame).expect("an encoded request must be complete");
        decode_response::<ShareFetchRequest>(self.exchange(frame, correlation_id).await?, 1)
    }

    /// Sends StreamsGroupDescribe in version 0, which the codec lacks.
    ///
    /// # Errors
    /// As [`Client::call`].
    pub async fn describe_streams(&self, group: GroupId) -> Result<GroupDescription, ClientError> {
        let correlation_id = self.correlation_ids.fetch_add(1, Ordering::Relaxed);
        let (api_key, version) =
            (ApiKey::StreamsGroupDescribe as i16, streams_groups::TWIN_VERSION);
        let twin = ConsumerGroupDescribeRequest::default().with_group_ids(vec![group]);
        let mut frame =
            encode_request(&twin, version, correlation_id, &self.config.client_id)?.to_vec();
        frame[4..6].copy_from_slice(&api_key.to_be_bytes());
        let group =
            GroupDescription::decode_first(&self.exchange(frame.into(), correlation_id).await?);
        group.map_err(|it| ClientError::Undecodable { api_key, version, reason: it.to_string() })
    }

    /// Sends a raw, length-prefixed frame whose header carries `correlation_id`. Returns the
    /// response frame without its length prefix.
    ///
    /// # Errors
    /// [`ClientError::Disconnected`], [`ClientError::TimedOut`] or [`ClientError::Security`].
    pub async fn exchange(&self, frame: Bytes, correlation_id: i32) -> Result<Bytes, ClientError> {
        let throttled_until = *lock(&self.throttled_until);
        if throttled_until > Instant::now() {
            sleep_until(throttled_until).await;
        }
        let exchange = async {
            match &self.route {
                Route::Relay { relay, server } => {
                    Ok(relay.exchange(server, frame.slice(4..)).await?)
                }
                Route::Socket { calls, .. } => {
                    let (response_sender, response) = oneshot::channel();
                    let call = Call { frame, correlation_id, response_sender };
                    calls.send(call).await.map_err(|_| disconnected())?;
                    response.await.map_err(|_| disconnected())?
                }
            }
        };
        let (mut exchange, mut before) = (pin!(exchange), 0);
        loop {
            if let Ok(result) = timeout(self.config.request_timeout, &mut exchange).await {
                return result;
            }
            let arrived = match &self.route {
                Route::Socket { arrived, .. } => arrived.load(Ordering::Relaxed),
                Route::Relay { .. } => 0,
            };
            if arrived < std::mem::replace(&mut before, arrived) + PROGRESS_BYTES_MIN {
                return Err(ClientError::TimedOut(self.config.request_timeout));
            }
        }
    }

    /// Queries the broker's supported API versions with ApiVersions v0.
    ///
    /// # Errors
    /// As [`Client::call`], and [`ClientError::Refused`].
    pub async fn served_versions(&self) -> Result<ServedVersions, ClientError> {
        let response: ApiVersionsResponse = self.call(&ApiVersionsRequest::default(), 0).await?;
        if response.error_code != 0 {
            return Err(ClientError::Refused(response.error_code));
        }
        let ranges =
            response.api_keys.iter().map(|api| (api.api_key, api.min_version..=api.max_version));
        Ok(ServedVersions(ranges.collect()))
    }

    /// Returns whether the broker supports any version of the request `R`.
    pub async fn serves<R: Request>(&self) -> Result<bool, ClientError> {
        Ok(self.served_versions().await?.0.contains_key(&R::KEY))
    }
}

impl ServedVersions {
    /// Returns the newest version of an API that both sides support, if any.
    #[must_use]
    pub fn newest(&self, api_key: i16, ours: RangeInclusive<i16>) -> Option<i16> {
        let served = self.0.get(&api_key)?;
        let newest = *served.end().min(ours.end());
        (newest >= *served.start() && newest >= *ours.start()).then_some(newest)
    }
}

/// Converts a response's `throttle_time_ms`.
#[must_use]
pub fn throttle_time(throttle_time_ms: i32) -> Duration {
    Duration::from_millis(u64::try_from(throttle_time_ms).unwrap_or(0))
}

/// Encodes a request as a length-prefixed frame.
///
/// # Errors
/// [`ClientError::Unencodable`].
pub fn encode_request<R: Request>(
    request: &R,
    version: i16,
    correlation_id: i32,
    client_id: &str,
) -> Result<Bytes, ClientError> {
    let header = RequestHeader::default()
        .with_request_api_key(R::KEY)
        .with_request_api_version(version)
        .with_correlation_id(correlation_id)
        .with_client_id(Some(StrBytes::from_string(client_id.to_owned())));
    let mut frame = BytesMut::new();
    frame.put_i32(0); // placeholder for the length
    let encoded = header
        .encode(&mut frame, <R as HeaderVersion>::header_version(version))
        .and_then(|()| request.encode(&mut frame, version));
    let unencodable = |reason| ClientError::Unencodable { api_key: R::KEY, version, reason };
    encoded.map_err(|error| unencodable(error.to_string()))?;
    let length = i32::try_from(frame.len() - 4);
    let length = length.map_err(|error| unencodable(error.to_string()))?;
    frame[..4].copy_from_slice(&length.to_be_bytes());
    Ok(frame.freeze())
}

/// Decodes a response from a frame without its length prefix.
///
/// # Errors
/// [`ClientError::Undecodable`].
pub fn decode_response<R: Request>(frame: Bytes, version: i16) -> Result<R::Response, ClientError> {
    decode_within::<R>(frame, version, usize::MAX)
}

/// Decodes a response within a [`ClientConfig::response_fields_max`].
pub(crate) fn decode_within<R: Request>(
    mut frame: Bytes,
    version: i16,
    fields_max: usize,
) -> Result<R::Response, ClientError> {
    let header_version = <R::Response as HeaderVersion>::header_version(version);
    response_lengths::decode::<ResponseHeader>(&mut frame, header_version, fields_max)
        .and_then(|_| response_lengths::decode(&mut frame, version, fields_max))
        .map_err(|reason| ClientError::Undecodable { api_key: R::KEY, version, reason })
}

/// Runs the task that owns the connection: sends requests and delivers responses in order.
async fn run_client(
    mut wire: Wire,
    mut calls: mpsc::Receiver<Call>,
    memory: Option<ResponseMemory>,
    arrived: Arc<AtomicUsize>,
) {
    wire.hand_over_from(LARGE_BYTES_MIN);
    let mut reservation = Reservation::new(memory);
    let mut in_flight: VecDeque<(i32, ResponseSender)> = VecDeque::new();
    let ended = poll_fn(|cx| {
        let polled = poll_client(&mut wire, &mut calls, &mut in_flight, &mut reservation, cx);
        arrived.store(wire.arrived_bytes(), Ordering::Relaxed);
        polled
    })
    .await;
    let error = ended.err().map_or_else(disconnected, ClientError::from);
    // A send fails only if the caller has stopped waiting.
    for (_, answer) in in_flight {
        let _ = answer.send(Err(error.clone()));
    }
}

/// Drives the connection. Ready once it fails, or all clients are dropped and no caller waits
/// for a response.
fn poll_client(
    wire: &mut Wire,
    calls: &mut mpsc::Receiver<Call>,
    in_flight: &mut VecDeque<(i32, ResponseSender)>,
    reservation: &mut Reservation,
    cx: &mut Context<'_>,
) -> Poll<io::Result<()>> {
    let abandoned = take_calls(wire, calls, in_flight, cx);
    let flushed = wire.poll_flush(cx)?;
    // A broker that has died may never respond to a request that has timed out.
    if abandoned && in_flight.iter().all(|(_, it)| it.is_closed()) && flushed.is_ready() {
        return Poll::Ready(Ok(()));
    }
    let mut mismatch = None;
    ready!(reservation.poll_reserve(wire.incoming_bytes(), cx));
    let polled = wire.poll_owned_frames(cx, |frame| {
        if let Err(error) = complete_next_call(in_flight, reservation.take_frame(frame)) {
            mismatch = Some(error);
        }
    })?;
    if let Some(error) = mismatch {
        return Poll::Ready(Err(error));
    }
    if polled.is_ready() {
        cx.waker().wake_by_ref();
    }
    Poll::Pending
}

/// Moves queued requests to the connection. Returns true once all clients have been dropped.
fn take_calls(
    wire: &mut Wire,
    calls: &mut mpsc::Receiver<Call>,
    in_flight: &mut VecDeque<(i32, ResponseSender)>,
    cx: &mut Context<'_>,
) -> bool {
    while wire.unsent() < CALLS_MAX && in_flight.len() < CALLS_MAX {
        match calls.poll_recv(cx) {
            Poll::Ready(Some(call)) => {
                wire.push(call.frame);
                in_flight.push_back((call.correlation_id, call.response_sender));
            }
            Poll::Ready(None) => return true,
            Poll::Pending => return false,
        }
    }
    false
}

fn complete_next_call(
    in_flight: &mut VecDeque<(i32, ResponseSender)>,
    frame: Bytes,
) -> io::Result<()> {
    let correlation_id = (frame.len() >= 4).then(|| (&frame[..4]).get_i32());
    let front = in_flight.pop_front_if(|(expected, _)| Some(*expected) == correlation_id);
    let Some((_, answer)) = front else {
        let message =
            format!("received a response with the unknown correlation id {correlation_id:?}");
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    };
    // The caller may have given up.
    let _ = answer.send(Ok(frame));
    Ok(())
}

fn disconnected() -> ClientError {
    ClientError::Disconnected(Arc::new(io::ErrorKind::NotConnected.into()))
}
