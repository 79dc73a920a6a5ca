//! The context of a request: its header and listener, and helpers that encode and count the
//! response.

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex, OnceLock},
    time::Instant,
};

use kafka_protocol::protocol::{Encodable, StrBytes};
use tidelog_net::{
    Transport,
    request_handler_trait::{CloseReason, ConnectionInfo, Handled, Reply},
};
use tidelog_protocol::{
    ApiKey, Outgoing, RequestError, RequestHeader,
    extensions::activity::ClientIdentity,
    response::{self, EncodeError},
};
use tidelog_types::{ErrorCode, Groups, Identity, Principal};
use tracing::error;

use super::{
    broker::Broker,
    handlers::produce::DecompressionUsage,
    routing::{
        forwarding::RawRequest, silent_brokers::HintState, stuck_producers::MisdirectedPartitions,
    },
};
use crate::{
    metadata::controller_handle::FailureSlot,
    metrics::{
        BrokerMetrics,
        activity::{client_load::LoadCounters, connected_clients::ListedConnection},
        client_software::CountedConnection,
    },
    partition::rejected_batches::Rejections,
    security::{
        connection_login::ConnectionLogin,
        grant_cache::GrantCache,
        quotas::{ClientQuotas, QuotaCache},
    },
    share::ShareSession,
};

/// The maximum number of topics, partitions or other items in a request that the generic codec
/// decodes.
const ITEMS_MAX: usize = 100_000;
/// The maximum length of an error message, in bytes.
const MESSAGE_BYTES_MAX: usize = 1024;

/// The context of one request while it is handled.
#[derive(Debug, Clone)]
pub(crate) struct RequestContext {
    /// The request header: API key, version, correlation id and client id.
    pub header: RequestHeader,
    /// The client's connection, or what a forwarding broker reported about it.
    pub origin: Origin,
    /// The client's principal.
    pub principal: Principal,
    /// The groups of the client's login.
    pub groups: Groups,
    /// The size of the request's frame, which any slice of it keeps in memory.
    pub frame_bytes: usize,
    /// The client's quotas, if it has any.
    pub quotas: Option<Arc<ClientQuotas>>,
    /// The raw request, kept in case it must be forwarded to the controller.
    pub raw_request: Option<RawRequest>,
    /// Set if forwarding failed. Controller operations then fail with this error code.
    pub forward_error: Option<ErrorCode>,
    /// Receives the reason why the local controller failed the request, so that it can be retried
    /// on the next one.
    pub failure_slot: Option<FailureSlot>,
    started: Instant,
}

/// How a request reached this broker.
#[derive(Debug, Clone)]
pub(crate) enum Origin {
    /// On a client's connection to this broker.
    Connection(ClientConnection),
    /// Through forwarding. Only the client's listener and address are known.
    Forwarded { listener: Arc<str>, client: SocketAddr },
}

/// A client's connection and the state that the broker keeps for it.
#[derive(Debug, Clone)]
pub(crate) struct ClientConnection {
    pub info: Arc<ConnectionInfo>,
    pub state: Arc<ConnectionState>,
}

/// The state that the broker keeps for each client connection.
#[derive(Debug, Default)]
pub struct ConnectionState {
    pub(crate) rejections: Arc<Rejections>,
    /// Unused on a listener without SASL.
    pub(crate) login: Mutex<ConnectionLogin>,
    pub(crate) quotas: QuotaCache,
    pub(crate) grants: Mutex<GrantCache>,
    /// The share sessions that were opened on this connection, and end with it.
    pub(crate) share_sessions: Mutex<Vec<Arc<ShareSession>>>,
    pub(crate) decompression: DecompressionUsage,
    pub(crate) hints: HintState,
    pub(crate) misdirected: Mutex<MisdirectedPartitions>,
    /// Set by ApiVersions.
    pub(crate) counted: Mutex<Option<CountedConnection>>,
    /// Set by the first request after the login.
    listed: OnceLock<ListedConnection>,
    /// How many TxnOffsetCommit requests in a row have named an unknown topic id.
    pub(crate) unknown_topic_commits: Mutex<u32>,
}

impl RequestContext {
    /// Creates the context for a request that was read from its connection at `started`.
    pub fn new(
        header: RequestHeader,
        frame_bytes: usize,
        origin: Origin,
        Identity { principal, groups }: Identity,
        started: Instant,
    ) -> RequestContext {
        RequestContext {
            header,
            origin,
            principal,
            groups,
            frame_bytes,
            quotas: None,
            raw_request: None,
            forward_error: None,
            failure_slot: None,
            started,
        }
    }

    /// The listener on which the request arrived. It determines the addresses in the response.
    pub fn listener(&self) -> &Arc<str> {
        match &self.origin {
            Origin::Connection(connection) => &connection.info.listener,
            Origin::Forwarded { listener, .. } => listener,
        }
    }

    /// The client's principal and groups.
    pub fn identity(&self) -> Identity {
        Identity { principal: self.principal.clone(), groups: self.groups.clone() }
    }

    /// The client's principal, unless it is anonymous.
    pub fn user(&self) -> Option<Principal> {
        (!self.principal.is_anonymous()).then(|| self.principal.clone())
    }

    /// The client's address.
    pub fn client_address(&self) -> SocketAddr {
        match &self.origin {
            Origin::Connection(connection) => connection.info.peer,
            Origin::Forwarded { client, .. } => *client,
        }
    }

    /// The client library and its version, if the client has named them on this connection.
    pub fn client_software(&self) -> Option<&str> {
        match &self.origin {
            Origin::Connection(connection) => connection.info.software.get().map(|name| &**name),
            Origin::Forwarded { .. } => None,
        }
    }

    /// The client's connection. Only for handlers of APIs that are never forwarded.
    pub fn connection(&self) -> &ClientConnection {
        match &self.origin {
            Origin::Connection(connection) => connection,
            Origin::Forwarded { .. } => {
                unreachable!("a forwarded request has no client connection")
            }
        }
    }

    /// Returns whether a web console has sent the request.
    pub fn is_from_console(&self) -> bool {
        let Origin::Connection(connection) = &self.origin else { return false };
        matches!(connection.info.transport, Transport::Console(_))
    }

    /// Returns whether clients send this kind of request before they have logged in.
    pub fn precedes_login(&self) -> bool {
        use ApiKey::{ApiVersions, SaslAuthenticate, SaslHandshake};
        matches!(self.header.api_key, ApiVersions | SaslHandshake | SaslAuthenticate)
    }

    /// Counts the request for its client, which the connection's first request adds to the list.
    pub fn count_for_client(&self, metrics: &BrokerMetrics) {
        if !self.precedes_login() && !self.is_from_console() {
            let ClientConnection { info, state } = self.connection();
            let client_id = || self.header.client_id.as_deref().unwrap_or_default();
            let add = || metrics.clients.add(info, &self.principal, client_id());
            let produce_bytes =
                (self.header.api_key == ApiKey::Produce).then_some(self.frame_bytes);
            state.listed.get_or_init(add).load.requested(produce_bytes);
        }
    }

    /// Returns the counters of the request's client, if that is listed on this node.
    pub fn client_load(&self) -> Option<&LoadCounters> {
        let Origin::Connection(connection) = &self.origin else { return None };
        connection.state.listed.get().map(|listed| &*listed.load)
    }

    /// Returns the request's client, if that is listed on this node.
    pub fn listed_client(&self) -> Option<&Arc<ClientIdentity>> {
        let Origin::Connection(connection) = &self.origin else { return None };
        connection.state.listed.get().map(|listed| &listed.identity)
    }

    /// As [`Rejections::on_stale_request`]. A forwarded request has no connection to close.
    pub fn note_cut_off(&self) -> Result<(), CloseReason> {
        match &self.origin {
            Origin::Connection(connection) => connection.state.rejections.on_stale_request(),
            Origin::Forwarded { .. } => Ok(()),
        }
    }

    /// Returns the request's API version.
    pub fn version(&self) -> i16 {
        self.header.api_version
    }

    /// Returns when handling of the request began.
    pub fn started(&self) -> Instant {
        self.started
    }

    /// Rejects a request with too many items. Each item's result can be a hundred times as large as
    /// its part of the request.
    ///
    /// # Errors
    /// Fails above the limit. The connection must then be closed.
    pub fn check_items(&self, items: usize) -> Result<(), RequestError> {
        self.check_count(items, ITEMS_MAX)
    }

    fn check_count(&self, items: usize, items_max: usize) -> Result<(), RequestError> {
        if items <= items_max {
            return Ok(());
        }
        Err(RequestError::TooMany { api: self.header.api_key.name(), items, items_max })
    }

    /// Encodes a response that is ready now.
    pub fn respond<R: Encodable>(&self, metrics: &BrokerMetrics, response: &R) -> Handled {
        self.respond_encoded(metrics, response::encode(&self.header, response))
    }

    /// As [`RequestContext::respond`], for a response that the caller has encoded.
    pub fn respond_encoded(
        &self,
        metrics: &BrokerMetrics,
        encoded: Result<Outgoing, EncodeError>,
    ) -> Handled {
        match self.finish_encoded(metrics, encoded) {
            Ok(outgoing) => Handled::Reply(Reply::Ready(outgoing)),
            Err(reason) => Handled::Close(reason),
        }
    }

    /// Encodes a response and records its metrics.
    pub fn encode<R: Encodable>(
        &self,
        metrics: &BrokerMetrics,
        response: &R,
    ) -> Result<Outgoing, CloseReason> {
        self.finish_encoded(metrics, response::encode(&self.header, response))
    }

    /// As [`RequestContext::finish`], or closes the connection if the encoding has failed.
    pub fn finish_encoded(
        &self,
        metrics: &BrokerMetrics,
        encoded: Result<Outgoing, EncodeError>,
    ) -> Result<Outgoing, CloseReason> {
        match encoded {
            Ok(outgoing) => Ok(self.finish(metrics, outgoing)),
            Err(refused) => {
                error!(%refused, "cannot encode a response");
                Err(CloseReason::Internal)
            }
        }
    }

    /// Throttles the client if it is over a quota, and records the metrics of an encoded response.
    pub fn finish(&self, metrics: &BrokerMetrics, mut outgoing: Outgoing) -> Outgoing {
        self.throttle_response(&mut outgoing);
        let bytes = outgoing.remaining();
        metrics.api(self.header.api_key).responded(bytes, self.started.elapsed());
        outgoing
    }

    /// Counts an error code in the response, and returns its wire value.
    pub fn error(&self, metrics: &BrokerMetrics, code: ErrorCode) -> i16 {
        if code != ErrorCode::None {
            metrics.api(self.header.api_key).error(code);
        }
        code.code()
    }
}

impl Broker {
    /// As [`RequestContext::check_items`], but the request may always name every topic and every
    /// partition of the cluster.
    pub(crate) fn check_topic_items(
        &self,
        context: &RequestContext,
        items: usize,
    ) -> Result<(), RequestError> {
        let partitions = self.image.load().topics().partition_count() as usize;
        context.check_count(items, ITEMS_MAX.max(2 * partitions))
    }
}

/// Maps a request error to the reason for closing the connection.
pub(crate) fn close_reason(error: &RequestError) -> CloseReason {
    match error {
        RequestError::NotServed { .. } => CloseReason::Unsupported,
        RequestError::TooLarge { .. } => CloseReason::Oversized,
        RequestError::TooCostly { .. }
        | RequestError::TooMany { .. }
        | RequestError::Malformed(_) => CloseReason::Malformed,
    }
}

/// Truncates an error message. It may quote client input, and wire strings have a maximum length.
pub(crate) fn message(mut text: String) -> StrBytes {
    text.truncate(text.floor_char_boundary(MESSAGE_BYTES_MAX));
    StrBytes::from_string(text)
}
