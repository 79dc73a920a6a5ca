//! The exchange in which two nodes prove a password to each other. Decision 37 has the reasons.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use tidelog_base::lock;
use tidelog_security::sasl::node_login::{NodeCredentials, ProofKey, nonce};
use tidelog_types::{Principal, Secret};
use tokio::runtime::Handle;

use crate::{
    network::{
        connection::{Reader, Writer},
        security::{NodePrincipals, offload},
    },
    wire::{Challenge, ConnectionError, Frame, FrameKind, Proof, Welcome},
};

/// What to do if only one of two nodes has a login.
pub(crate) const NO_LOGIN_REMEDY: &str = "Give all nodes the same protocol for the controller \
    listener in listener.security.protocol.map, and the same SASL settings for it. Until then, set \
    cluster.plaintext.allowed=true on the nodes that use SASL on that listener";
/// How many keys for other nodes' salts are cached.
const CACHED_KEYS_MAX: usize = 1024;

/// The settings for logins between nodes.
#[derive(Debug, Clone)]
pub struct PeerLogin {
    /// The users of the listener's JAAS entry.
    pub credentials: NodeCredentials,
    /// Whether `listeners` has that listener. If not, Kafka's node only logs in there, so the entry
    /// may have no other node's password.
    pub is_listener_declared: bool,
}

/// Keys by salt and user.
type KeyCache = Mutex<BTreeMap<([u8; 32], String), ProofKey>>;

/// Performs the logins of one node, in both directions.
pub(crate) struct Logins {
    /// Its credentials list only nodes.
    settings: PeerLogin,
    salt: [u8; 32],
    /// The users that may log in. This node's own appears twice while its password is changed.
    admitted: Vec<(String, ProofKey)>,
    dialing_keys: Arc<KeyCache>,
    handshakes: Handle,
}

impl Logins {
    /// Derives the keys of the users that are nodes. Blocks.
    pub(crate) fn new(
        mut settings: PeerLogin,
        nodes: &NodePrincipals,
        handshakes: Handle,
    ) -> Logins {
        let NodeCredentials { user, password, listed } = &mut settings.credentials;
        listed.retain(|name, _| name == user || nodes.0.contains(&Principal::user(name)));
        let salt = nonce();
        let admitted = (listed.iter().chain([(&*user, &*password)]))
            .map(|(user, password)| (user.clone(), ProofKey::derive(password, &salt)))
            .collect();
        Logins { settings, salt, admitted, dialing_keys: Arc::default(), handshakes }
    }

    /// Challenges the sender of `hello`. The inner error says why its proof is wrong. That is only
    /// for this node's log, because it reveals which users are nodes.
    pub(crate) async fn challenge(
        &self,
        (reader, writer): &mut (Reader, Writer),
        hello: Frame,
    ) -> Result<Result<VerifiedLogin, String>, ConnectionError> {
        let PeerLogin { credentials, is_listener_declared } = &self.settings;
        let user = (!is_listener_declared).then(|| credentials.user.clone());
        let challenge = Challenge { nonce: nonce(), salt: self.salt, user }.frame();
        writer.write(challenge.clone()).await?;
        reader.accept(&[FrameKind::Proof]);
        let Proof { user, hmac } = Proof::parse(&reader.read().await?)?;
        let transcript = Transcript::new(&user, hello, challenge, reader);
        let keys = || self.admitted.iter().filter(|(name, _)| *name == user).map(|(_, key)| key);
        let name = user.escape_debug();
        Ok(match keys().find(|key| key.verifies(&transcript.of_dialer(), &hmac)) {
            Some(key) => Ok(VerifiedLogin { key: key.clone(), transcript }),
            None if keys().count() > 0 => Err(format!(
                "the peer has another password for the user {name}, or a proxy between the nodes \
                 terminates TLS. Give both nodes the same password"
            )),
            None => Err(format!(
                "the user {name} is not a node's SASL user. To let nodes log in as this user, add \
                 user_{name}=\"PASSWORD\" to the JAAS entry with this node's login, and \
                 User:{name} to cluster.node.principals"
            )),
        })
    }

    /// Responds to a challenge. Returns the welcome once the peer has proved the password too.
    pub(crate) async fn respond(
        &self,
        (reader, writer): &mut (Reader, Writer),
        hello: Frame,
        challenge: Frame,
    ) -> Result<Welcome, ConnectionError> {
        let Challenge { salt, user: requested, .. } = Challenge::parse(&challenge)?;
        let PeerLogin { credentials: own, is_listener_declared } = &self.settings;
        let (user, password) = requested
            .filter(|user| *is_listener_declared && *user != own.user)
            .and_then(|user| own.listed.get_key_value(&user))
            .unwrap_or((&own.user, &own.password));
        let key = self.dialing_key(salt, user, password).await?;
        let transcript = Transcript::new(user, hello, challenge, reader);
        let hmac = key.prove(&transcript.of_dialer());
        writer.write(Proof { user: user.clone(), hmac }.frame()).await?;
        reader.accept(&[FrameKind::Welcome, FrameKind::Refusal]);
        let frame = reader.read().await?;
        let welcome = Welcome::parse(&frame)?;
        reader.accept(&[FrameKind::Proof]);
        let Proof { hmac, .. } = Proof::parse(&reader.read().await?)?;
        match key.verifies(&transcript.of_acceptor(&frame), &hmac) {
            true => Ok(welcome),
            false => Err(ConnectionError::Rejected(
                "the peer accepted the login, but doesn't know the password; check which process \
                 listens at that address"
                    .to_owned(),
            )),
        }
    }

    /// Returns the key for a peer's salt, which is derived once, on the thread for handshakes.
    async fn dialing_key(
        &self,
        salt: [u8; 32],
        user: &str,
        password: &Secret,
    ) -> io::Result<ProofKey> {
        let (cache, id) = (Arc::clone(&self.dialing_keys), (salt, user.to_owned()));
        let password = password.clone();
        let derive = async move {
            if let Some(key) = lock(&cache).get(&id) {
                return key.clone();
            }
            let key = ProofKey::derive(&password, &salt);
            let mut cache = lock(&cache);
            if cache.len() >= CACHED_KEYS_MAX {
                cache.clear();
            }
            cache.insert(id, key.clone());
            key
        };
        offload(&self.handshakes, derive).await
    }
}

/// A login in which the dialer has proved the password, and the acceptor has yet to.
pub(crate) struct VerifiedLogin {
    key: ProofKey,
    transcript: Transcript,
}

impl VerifiedLogin {
    /// Returns the frame that must follow `welcome`.
    pub(crate) fn proof_frame(self, welcome: &Frame) -> Frame {
        let hmac = self.key.prove(&self.transcript.of_acceptor(welcome));
        Proof { user: self.transcript.user, hmac }.frame()
    }
}

/// What both proofs cover, so that neither is valid on another connection.
struct Transcript {
    user: String,
    hello: Bytes,
    challenge: Bytes,
    /// Empty without TLS.
    tls_exporter: Vec<u8>,
}

impl Transcript {
    fn new(user: &str, hello: Frame, challenge: Frame, reader: &Reader) -> Transcript {
        let tls_exporter = reader.tls_exporter.map(Vec::from).unwrap_or_default();
        Transcript {
            user: user.to_owned(),
            hello: hello.body,
            challenge: challenge.body,
            tls_exporter,
        }
    }

    fn of_dialer(&self) -> [&[u8]; 5] {
        [b"dialer", self.user.as_bytes(), &self.hello, &self.challenge, &self.tls_exporter]
    }

    fn of_acceptor<'a>(&'a self, welcome: &'a Frame) -> [&'a [u8]; 6] {
        let [_, user, hello, challenge, tls_exporter] = self.of_dialer();
        [b"acceptor", user, hello, challenge, tls_exporter, &welcome.body]
    }
}
