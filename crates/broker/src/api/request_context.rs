//! What a handler knows of the request it answers, and how it answers.

use std::{net::SocketAddr, sync::Arc, time::Instant};

use kafka_protocol::protocol::{Encodable, StrBytes};
use tidelog_net::service::{CloseReason, ConnectionInfo, Handled, Reply};
use tidelog_protocol::{Outgoing, RequestError, RequestHeader, response};
use tidelog_types::ErrorCode;
use tracing::error;

use super::forwarding::Original;
use crate::{
    metadata::controller_handle::FailureSlot, metrics::BrokerMetrics,
    partition::rejected_batches::Refusals,
};

/// Topics, partitions or other things that one request decoded by the codec may be about.
const ITEMS_MAX: usize = 100_000;
/// Bytes of the longest text that explains an error.
const MESSAGE_BYTES_MAX: usize = 1024;

/// One request on its way to an answer.
#[derive(Debug, Clone)]
pub(crate) struct RequestContext {
    /// Which API, in which version, and the client's number for it.
    pub header: RequestHeader,
    /// The client's connection, or what a forwarding broker reported about it.
    pub origin: Origin,
    /// Kept for as long as the metadata leader may have to answer it.
    pub original: Option<Original>,
    /// Why nothing can be changed for this request: the metadata leader did not answer it.
    pub refusal: Option<ErrorCode>,
    /// Receives why the controller on this node failed the request, if the next one may get it.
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
    pub refusals: Arc<Refusals>,
}

impl RequestContext {
    /// A request that was taken from its connection at `started`.
    pub fn new(header: RequestHeader, origin: Origin, started: Instant) -> RequestContext {
        RequestContext {
            header,
            origin,
            original: None,
            refusal: None,
            failure_slot: None,
            started,
        }
    }

    /// The listener it came in by, which decides what addresses the client is told.
    pub fn listener(&self) -> &Arc<str> {
        match &self.origin {
            Origin::Connection(connection) => &connection.info.listener,
            Origin::Forwarded { listener, .. } => listener,
        }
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
            Origin::Forwarded { .. } => unreachable!("dispatch rejects this API when forwarded"),
        }
    }

    /// As [`Refusals::note_cut_off`]. A forwarded request has no connection to close.
    pub fn note_cut_off(&self) -> Result<(), CloseReason> {
        match &self.origin {
            Origin::Connection(connection) => connection.refusals.note_cut_off(),
            Origin::Forwarded { .. } => Ok(()),
        }
    }

    /// The request's version.
    pub fn version(&self) -> i16 {
        self.header.api_version
    }

    /// When its handling began.
    pub fn started(&self) -> Instant {
        self.started
    }

    /// Refuses a request about more things than one request may be: each costs an answer, which
    /// is a hundred times as large as the few bytes that ask for it.
    ///
    /// # Errors
    /// The connection is to be closed.
    pub fn check_items(&self, items: usize) -> Result<(), RequestError> {
        if items <= ITEMS_MAX {
            return Ok(());
        }
        let api = self.header.api_key.name();
        Err(RequestError::TooMany { api, items, items_max: ITEMS_MAX })
    }

    /// Encodes an answer that is known now.
    pub fn answer<R: Encodable>(&self, metrics: &BrokerMetrics, response: &R) -> Handled {
        match self.encode(metrics, response) {
            Ok(outgoing) => Handled::Reply(Reply::Ready(outgoing)),
            Err(reason) => Handled::Close(reason),
        }
    }

    /// Encodes an answer and counts it.
    pub fn encode<R: Encodable>(
        &self,
        metrics: &BrokerMetrics,
        response: &R,
    ) -> Result<Outgoing, CloseReason> {
        match response::encode(&self.header, response) {
            Ok(outgoing) => Ok(self.finish(metrics, outgoing)),
            Err(refused) => {
                error!(%refused, "an answer of ours could not be encoded");
                Err(CloseReason::Internal)
            }
        }
    }

    /// Counts an answer that is on its way.
    pub fn finish(&self, metrics: &BrokerMetrics, outgoing: Outgoing) -> Outgoing {
        let bytes = outgoing.remaining();
        metrics.api(self.header.api_key).answered(bytes, self.started.elapsed());
        outgoing
    }

    /// Counts an error of the answer, and gives its number on the wire.
    pub fn error(&self, metrics: &BrokerMetrics, code: ErrorCode) -> i16 {
        metrics.api(self.header.api_key).error(code);
        code.code()
    }
}

/// Why a request that gets no answer ends its connection.
pub(crate) fn close_reason(error: &RequestError) -> CloseReason {
    match error {
        RequestError::NotServed { .. } => CloseReason::Unsupported,
        RequestError::TooLarge { .. } => CloseReason::Oversized,
        RequestError::TooCostly { .. }
        | RequestError::TooMany { .. }
        | RequestError::Malformed(_) => CloseReason::Malformed,
    }
}

/// The words that explain an error, cut off where they get long: they may quote what the client
/// sent, and a string on the wire has an end.
pub(crate) fn message(mut text: String) -> StrBytes {
    text.truncate(text.floor_char_boundary(MESSAGE_BYTES_MAX));
    StrBytes::from_string(text)
}
