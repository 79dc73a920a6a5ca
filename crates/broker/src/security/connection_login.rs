//! The login state of one connection on a SASL listener. It decides which requests are admitted.
//!
//! Architecture invariant: pure. The time and the credentials are arguments.

use std::{mem, time::Duration};

use tidelog_metadata::image::scram::ScramImage;
use tidelog_protocol::ApiKey;
use tidelog_security::sasl::{LoginError, Mechanism, SaslServer, SaslServerConfig};
use tidelog_types::{ErrorCode, Identity, Principal, scram_credential::ScramMechanism};

/// A connection's current session, and the login that it has in progress. It has both during a
/// re-authentication (KIP-368).
#[derive(Debug, Default)]
pub(crate) struct ConnectionLogin {
    session: Option<Session>,
    exchange: Exchange,
}

/// A completed login.
#[derive(Debug)]
pub(super) struct Session {
    pub identity: Identity,
    pub mechanism: Mechanism,
    /// The stored credential that verified the password. The session ends when it is deleted.
    pub credential: Option<ScramMechanism>,
    /// When the session ends, on the monotonic clock.
    pub expiry: Option<Duration>,
}

#[derive(Debug, Default)]
enum Exchange {
    #[default]
    None,
    AwaitsMessage(Mechanism, SaslServer),
    /// A message is being verified, or the login has failed. No request is admitted.
    Blocked,
}

/// Why a request closes its connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Refusal {
    NotLoggedIn,
    SessionExpired,
    UserDeleted,
}

impl ConnectionLogin {
    /// Returns the identity under which a request of this API is handled.
    pub(super) fn admit(
        &self,
        api_key: ApiKey,
        now: Duration,
        credentials: &ScramImage,
    ) -> Result<Identity, Refusal> {
        match (&self.exchange, &self.session, api_key) {
            (Exchange::None, None, ApiKey::ApiVersions)
            | (Exchange::None, _, ApiKey::SaslHandshake)
            | (Exchange::AwaitsMessage(..), _, ApiKey::SaslAuthenticate) => {
                Ok(Identity::without_groups(Principal::anonymous()))
            }
            (Exchange::None, Some(session), _) => {
                session.check(now, credentials).map(|()| session.identity.clone())
            }
            _ => Err(Refusal::NotLoggedIn),
        }
    }

    /// Begins a login for a SaslHandshake request. `mechanism` is `None` if its name is unknown.
    pub(super) fn begin(
        &mut self,
        config: &SaslServerConfig,
        mechanism: Option<Mechanism>,
        uses_bare_tokens: bool,
    ) -> Result<(), ErrorCode> {
        assert!(
            matches!(self.exchange, Exchange::None),
            "a SASL handshake was accepted during another SASL exchange"
        );
        let session = self.session.as_ref();
        if session.is_some_and(|session| session.expiry.is_none() || uses_bare_tokens) {
            return Err(ErrorCode::IllegalSaslState);
        }
        self.exchange = Exchange::Blocked;
        let mechanism = mechanism.filter(|new| session.is_none_or(|old| old.mechanism == *new));
        let started = mechanism.and_then(|mechanism| Some((mechanism, config.start(mechanism)?)));
        let (mechanism, server) = started.ok_or(ErrorCode::UnsupportedSaslMechanism)?;
        self.exchange = Exchange::AwaitsMessage(mechanism, server);
        Ok(())
    }

    /// Takes the login that waits for a message, if there is one. The connection is then blocked
    /// until [`Self::resume`] or [`Self::complete`].
    pub(super) fn take_server(&mut self) -> Option<(Mechanism, SaslServer)> {
        match mem::replace(&mut self.exchange, Exchange::Blocked) {
            Exchange::AwaitsMessage(mechanism, server) => Some((mechanism, server)),
            other => {
                self.exchange = other;
                None
            }
        }
    }

    pub(super) fn resume(&mut self, mechanism: Mechanism, server: SaslServer) {
        self.exchange = Exchange::AwaitsMessage(mechanism, server);
    }

    pub(super) fn complete(&mut self, session: Session) -> Result<(), LoginError> {
        let user = &session.identity.principal;
        if self.session.as_ref().is_some_and(|earlier| earlier.identity.principal != *user) {
            return Err(LoginError::rejected("a re-authentication can't change the user"));
        }
        *self = ConnectionLogin { session: Some(session), exchange: Exchange::None };
        Ok(())
    }
}

impl Session {
    pub(super) fn check(&self, now: Duration, credentials: &ScramImage) -> Result<(), Refusal> {
        if self.expiry.is_some_and(|expiry| now >= expiry) {
            return Err(Refusal::SessionExpired);
        }
        let user = self.identity.principal.name();
        let is_deleted = |stored| credentials.credential(user, stored).is_none();
        if self.credential.is_some_and(is_deleted) { Err(Refusal::UserDeleted) } else { Ok(()) }
    }
}
