//! The SASL requests of one connection: the first login, and re-authentication (KIP-368).
//!
//! This module has no socket. [`Wire`](crate::Wire) sends its requests and passes it the responses.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use bytes::Bytes;
use kafka_protocol::{
    messages::{SaslAuthenticateRequest, SaslHandshakeRequest},
    protocol::{Request, StrBytes},
};
use tidelog_security::sasl::{SaslClient, SaslClientConfig, SaslClientError};
use tidelog_types::ErrorCode;
use tokio::task::{JoinHandle, spawn_blocking};

use crate::{
    connection::decode_within,
    encode_request,
    security_error::{SecurityError, escaped},
};

/// The version of SaslHandshake and SaslAuthenticate. Kafka has both since 2.2.
const VERSION: i16 = 1;
/// Tells a login's responses from those to earlier requests. Kafka's Java client reserves it too.
const CORRELATION_ID: i32 = i32::MAX;
/// The part of a session's lifetime after which the next request waits for a new login.
const RENEWAL_FRACTION: f64 = 0.8;
/// The most mechanisms, or bytes of a challenge, in a response.
const RESPONSE_FIELDS_MAX: usize = 1 << 20;

/// The login of one connection.
pub(crate) struct Login {
    config: Arc<SaslClientConfig>,
    server: String,
    client_id: String,
    phase: LoginPhase,
}

enum LoginPhase {
    /// No request is in flight. The next one needs a login from this time on, if there is one.
    Idle {
        renew_at: Option<Instant>,
    },
    /// A thread prepares the credentials, because it may have to fetch a token.
    Preparing(JoinHandle<Result<SaslClient, SaslClientError>>),
    Handshake(SaslClient),
    Authenticate(SaslClient),
}

impl Login {
    pub fn new(config: Arc<SaslClientConfig>, server: &str, client_id: &str) -> Login {
        let (server, client_id) = (server.to_owned(), client_id.to_owned());
        Login { config, server, client_id, phase: LoginPhase::Idle { renew_at: None } }
    }

    pub fn is_in_progress(&self) -> bool {
        !matches!(self.phase, LoginPhase::Idle { .. })
    }

    /// Returns whether the session expires too soon for another request.
    pub fn needs_renewal(&self) -> bool {
        matches!(self.phase, LoginPhase::Idle { renew_at: Some(time) } if time <= Instant::now())
    }

    /// Returns whether a frame responds to a request of a login.
    pub fn is_response(frame: &[u8]) -> bool {
        frame.starts_with(&CORRELATION_ID.to_be_bytes())
    }

    pub fn start(&mut self) {
        let config = Arc::clone(&self.config);
        self.phase = LoginPhase::Preparing(spawn_blocking(move || config.start()));
    }

    /// Returns the first request of a login that has started, once its credentials are ready.
    pub fn first_request(&mut self, cx: &mut Context<'_>) -> io::Result<Option<Bytes>> {
        let LoginPhase::Preparing(preparing) = &mut self.phase else { return Ok(None) };
        let Poll::Ready(prepared) = Pin::new(preparing).poll(cx)? else { return Ok(None) };
        let client = prepared.map_err(|error| self.failure(&error.to_string()))?;
        self.phase = LoginPhase::Handshake(client);
        let mechanism = StrBytes::from_static_str(self.config.mechanism().name());
        Ok(Some(self.encode(&SaslHandshakeRequest::default().with_mechanism(mechanism))))
    }

    /// Handles a response. Returns the next request, or `None` once the login is complete.
    pub fn on_response(&mut self, frame: Bytes) -> io::Result<Option<Bytes>> {
        let idle = LoginPhase::Idle { renew_at: None };
        let (mut client, challenge, lifetime_ms) = match std::mem::replace(&mut self.phase, idle) {
            LoginPhase::Idle { .. } | LoginPhase::Preparing(_) => {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "received an unexpected response during the SASL login",
                ));
            }
            LoginPhase::Handshake(client) => {
                let response = decode::<SaslHandshakeRequest>(frame)?;
                self.check_handshake(response.error_code, &response.mechanisms)?;
                (client, Bytes::new(), 0)
            }
            LoginPhase::Authenticate(client) => {
                let response = decode::<SaslAuthenticateRequest>(frame)?;
                if response.error_code != 0 {
                    let code = format!("error code {}", response.error_code);
                    let reason = response.error_message.as_deref().unwrap_or(&code);
                    return Err(self.failure(reason).into());
                }
                (client, response.auth_bytes, response.session_lifetime_ms)
            }
        };
        let step = client.step(&challenge).map_err(|error| self.failure(&error.to_string()))?;
        let Some(token) = step else {
            self.phase = LoginPhase::Idle { renew_at: renewal_time(lifetime_ms) };
            return Ok(None);
        };
        self.phase = LoginPhase::Authenticate(client);
        Ok(Some(self.encode(&SaslAuthenticateRequest::default().with_auth_bytes(token.into()))))
    }

    fn check_handshake(&self, code: i16, enabled: &[StrBytes]) -> Result<(), SecurityError> {
        let (problem, remedy) = match ErrorCode::from_wire(code) {
            Some(ErrorCode::None) => return Ok(()),
            Some(ErrorCode::UnsupportedSaslMechanism) => {
                let enabled: Vec<String> = enabled.iter().map(|name| escaped(name)).collect();
                let (ours, enabled) = (self.config.mechanism().name(), enabled.join(", "));
                (
                    format!("the broker has no mechanism {ours}, only {enabled}"),
                    "set sasl.mechanism in --command-config to one of the broker's mechanisms",
                )
            }
            _ => (
                format!("it accepts no SASL login (error code {code})"),
                "connect to a port with SASL, or set security.protocol to PLAINTEXT or SSL",
            ),
        };
        Err(SecurityError::permanent(&self.server, problem, remedy))
    }

    fn failure(&self, reason: &str) -> SecurityError {
        let mechanism = self.config.mechanism().name();
        let problem = format!("the {mechanism} login failed: {}", escaped(reason));
        let remedy = "check the user and the password or token in --command-config; the broker's \
                      log has the reason";
        SecurityError::permanent(&self.server, problem, remedy)
    }

    fn encode(&self, request: &impl Request) -> Bytes {
        let frame = encode_request(request, VERSION, CORRELATION_ID, &self.client_id);
        frame.expect("a SASL request must be encodable in this version")
    }
}

fn decode<R: Request>(frame: Bytes) -> io::Result<R::Response> {
    decode_within::<R>(frame, VERSION, RESPONSE_FIELDS_MAX)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Returns when to renew a session that begins now. A lifetime of 0 means that it never expires.
fn renewal_time(lifetime_ms: i64) -> Option<Instant> {
    let lifetime_ms = u64::try_from(lifetime_ms).ok().filter(|ms| *ms > 0)?;
    Instant::now().checked_add(Duration::from_millis(lifetime_ms).mul_f64(RENEWAL_FRACTION))
}
