//! Rate-limited logging of rejected requests, failed handshakes and connections at a limit.

use std::{collections::BTreeMap, net::SocketAddr, sync::Mutex, time::Instant};

use tidelog_base::{ClientLog, LogThrottle, lock};
use tidelog_protocol::{
    ApiKey, api_versions::Api, compatibility_doc_tables::not_served_name, frame::FrameError,
    header::client_id_of, wrong_protocol_detection::ForeignProtocol,
};
use tracing::{field, info, warn};

use crate::{
    connection_registry::Refusal,
    http_tls_rejection,
    listener::ListenerSecurity,
    request_handler_trait::{CloseReason, ConnectionInfo},
    tls_handshake::HandshakeError,
};

/// The maximum number of bytes of a client id to log.
const NAME_BYTES_MAX: usize = 100;

/// Tracks which rejections were logged recently. Shared by all connections of a listener.
#[derive(Debug, Default)]
pub(crate) struct RejectionLog {
    refused: Mutex<LogThrottle>,
    oversized: Mutex<LogThrottle>,
    closed: Mutex<BTreeMap<CloseReason, LogThrottle>>,
    /// Unsupported requests that were already logged, by client and API key.
    not_served: ClientLog<i16>,
    foreign_protocols: ClientLog<ForeignProtocol>,
    /// Failed handshakes that were already logged, by client and remedy.
    handshakes: ClientLog<Option<&'static str>>,
}

impl RejectionLog {
    /// Logs why a request was rejected, unless that was logged recently. `rest` is the input that
    /// follows the start of the frame.
    pub fn log_rejected(
        &self,
        client: &ConnectionInfo,
        security: &ListenerSecurity,
        error: &FrameError,
        rest: &[u8],
        now: Instant,
    ) {
        match *error {
            FrameError::TooSmall { .. } => {}
            FrameError::Foreign(stranger) => self.log_mismatch(client, security, stranger, now),
            FrameError::NotServed { api_key, api_version } => {
                self.log_not_served(client, api_key, api_version, rest, now);
            }
            FrameError::TooLarge { length, bytes_max } => {
                self.log_oversized(client.peer, i64::from(length), bytes_max, now);
            }
            FrameError::TooLargeForApi { length, bytes_max, .. } => {
                let length = i64::try_from(length).unwrap_or(i64::MAX);
                self.log_oversized(client.peer, length, bytes_max, now);
            }
        }
    }

    /// Logs that a client speaks the wrong protocol, once per client.
    pub fn log_mismatch(
        &self,
        client: &ConnectionInfo,
        security: &ListenerSecurity,
        stranger: ForeignProtocol,
        now: Instant,
    ) {
        http_tls_rejection::log_mismatch(&self.foreign_protocols, client, security, stranger, now);
    }

    /// Logs a failed handshake, once per client and remedy.
    pub fn log_handshake(&self, client: &ConnectionInfo, error: &HandshakeError, now: Instant) {
        let (ConnectionInfo { peer, listener, .. }, remedy) = (client, error.remedy());
        let Some(suppressed) = self.handshakes.should_log(peer.ip(), remedy, now) else { return };
        // Quoted, because the error may contain the subject of the client's certificate.
        let error = field::debug(error.to_string());
        info!(%peer, %listener, error, remedy, suppressed, "a TLS handshake failed");
    }

    /// Logs that a new connection was refused, unless a refusal was logged recently.
    pub fn log_refused(&self, listener: &str, peer: SocketAddr, refusal: Refusal, now: Instant) {
        let Some(suppressed) = lock(&self.refused).should_log(now) else { return };
        let limit = refusal.limit(listener);
        warn!(%listener, %peer, limit, suppressed, "connections are being refused");
    }

    /// Logs that a connection was closed for a timeout or eviction, unless that was logged
    /// recently.
    pub fn log_closed(&self, peer: SocketAddr, reason: CloseReason, now: Instant) {
        let Some(setting) = limit_of(reason) else { return };
        let mut closed = lock(&self.closed);
        let Some(suppressed) = closed.entry(reason).or_default().should_log(now) else { return };
        drop(closed);
        info!(%peer, %reason, setting, suppressed, "closed a connection that reached a limit");
    }

    /// Logs an unsupported API or version. Ignores API keys unknown to Kafka, since their sender is
    /// not a Kafka client.
    fn log_not_served(
        &self,
        client: &ConnectionInfo,
        api_key: i16,
        version: i16,
        rest: &[u8],
        now: Instant,
    ) {
        let served = ApiKey::from_wire(api_key).map(ApiKey::api);
        let name = served.map(|api| api.name).or_else(|| not_served_name(api_key));
        let Some(api) = name else { return };
        let peer = client.peer;
        let Some(suppressed) = self.not_served.should_log(peer.ip(), api_key, now) else { return };
        // Quoted, because the client id is arbitrary text.
        let client_id = client_id_of(rest).map(shortened).map(field::debug);
        let software = client.software.get().map(|name| &**name);
        let Some(Api { served_min, max, .. }) = served else {
            info!(
                %peer, client_id, software, api, api_key, suppressed,
                "a client requested an API that is not supported yet"
            );
            return;
        };
        let age = if version < *served_min { "old" } else { "new" };
        info!(
            %peer, client_id, software, api, version, served = format!("{served_min}–{max}"),
            suppressed,
            "a client is too {age}: its connection is closed, because this broker does not \
             support the request's API version"
        );
    }

    fn log_oversized(&self, peer: SocketAddr, bytes: i64, bytes_max: usize, now: Instant) {
        let Some(suppressed) = lock(&self.oversized).should_log(now) else { return };
        info!(
            %peer, bytes, bytes_max, suppressed,
            "refused a request that is too large; make the client send smaller requests"
        );
    }
}

fn shortened(name: &str) -> &str {
    &name[..name.floor_char_boundary(NAME_BYTES_MAX)]
}

/// Returns the setting behind a close reason that is worth logging. Idle closes are routine.
fn limit_of(reason: CloseReason) -> Option<&'static str> {
    match reason {
        CloseReason::LoginTimeout => Some("connection.login.timeout.ms"),
        CloseReason::Displaced => Some("max.connections.before.login"),
        CloseReason::NoRequest => Some("connection.first.request.timeout.ms"),
        CloseReason::SlowReader => Some("connection.write.stall.timeout.ms"),
        CloseReason::SlowSender => Some("connection.request.timeout.ms"),
        CloseReason::Evicted => Some("queued.max.request.bytes"),
        CloseReason::Disconnected
        | CloseReason::Malformed
        | CloseReason::Oversized
        | CloseReason::Unsupported
        | CloseReason::ProduceFailed
        | CloseReason::Unauthorized
        | CloseReason::HandshakeFailed
        | CloseReason::Internal
        | CloseReason::Idle
        | CloseReason::Superseded
        | CloseReason::Shutdown => None,
    }
}
