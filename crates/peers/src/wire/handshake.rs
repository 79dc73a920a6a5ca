//! The handshake messages between nodes. They use protobuf, so that any two releases can parse
//! them.

use bytes::Bytes;
use tidelog_types::{
    BrokerId, Uuid,
    protobuf_nesting_guard::{FLAT, Shape},
};

use super::{ConnectionError, Frame, FrameKind, frame_codec::HEADER_BYTES, proto};
use crate::discovery::{
    backup_restore_detection::{Provenance, StoredState},
    node_info::{KnownPeer, NodeInfo},
};

/// The version of the peer protocol. Raise it with every change to a request or a response.
pub const PROTOCOL_VERSION: u32 = 7;
/// The lowest version that a hello offers. Every release accepts this one, so that its welcome
/// shows which version it speaks. No connection uses it.
const HELLO_VERSION: u32 = 3;

const HELLO: Shape = Shape(&[(3, FLAT)]);
const WELCOME: Shape = Shape(&[(1, FLAT), (2, FLAT), (20, FLAT)]);

/// The maximum length of an address: a host name (253 bytes), a colon and a port.
const ADDRESS_BYTES_MAX: usize = 259;

/// The kind of traffic for which a connection is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub(crate) enum Purpose {
    /// Only the handshake, to learn the peer's identity.
    Greeting = 0,
    /// Heartbeats and votes.
    Urgent = 1,
    /// Raft log entries and their acknowledgements.
    Appends = 2,
    /// RPC requests and their responses.
    Requests = 3,
    /// Raft snapshots, in chunks.
    Snapshots = 4,
    /// Replica fetches and reports of durable offsets.
    Records = 5,
}

impl Purpose {
    const ALL: [Purpose; 6] = [
        Purpose::Greeting,
        Purpose::Urgent,
        Purpose::Appends,
        Purpose::Requests,
        Purpose::Snapshots,
        Purpose::Records,
    ];
}

/// The first frame of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Hello {
    /// The lowest protocol version that the sender offers. `me` has the highest.
    pub(crate) version: u32,
    /// The connection's purpose; `None` if this release does not know it.
    pub(crate) purpose: Option<Purpose>,
    pub(crate) me: NodeInfo,
    /// The Raft id that the connecting node expects to reach.
    pub(crate) wanted: Option<u64>,
    /// Whether the connecting node can use TLS.
    pub(crate) supports_tls: bool,
    /// Present if the connecting node has a login.
    pub(crate) login_nonce: Option<[u8; 32]>,
}

impl Hello {
    /// Returns the hello of a node without TLS or a login, meant for any node.
    pub(crate) fn new(me: NodeInfo, purpose: Purpose) -> Hello {
        let (version, purpose) = (HELLO_VERSION, Some(purpose));
        Hello { version, purpose, me, wanted: None, supports_tls: false, login_nonce: None }
    }

    pub(crate) fn frame(&self) -> Frame {
        let mut hello = proto::Hello::new();
        hello.set_version(self.version);
        hello.set_purpose(self.purpose.map_or(u32::MAX, |purpose| purpose as u32));
        hello.set_me(node_info_to_proto(&self.me));
        self.wanted.iter().for_each(|wanted| hello.set_wanted(*wanted));
        if self.supports_tls {
            hello.set_supports_tls(true);
        }
        self.login_nonce.iter().for_each(|nonce| hello.set_login_nonce(nonce.to_vec().into()));
        Frame::new(FrameKind::Hello, &hello)
    }

    /// Parses a hello. A rejection frame is returned as an error.
    pub(crate) fn parse(frame: &Frame) -> Result<Hello, ConnectionError> {
        check_not_refused(frame)?;
        let mut hello: proto::Hello = frame.parse(HELLO)?;
        let purpose = hello.get_purpose();
        let login_nonce = hello.has_login_nonce().then(|| login_field(hello.get_login_nonce()));
        Ok(Hello {
            version: hello.get_version(),
            purpose: Purpose::ALL.into_iter().find(|known| *known as u32 == purpose),
            wanted: hello.has_wanted().then(|| hello.get_wanted()),
            supports_tls: hello.get_supports_tls(),
            login_nonce: login_nonce.transpose()?,
            me: node_info_from_proto(hello.take_me())?,
        })
    }
}

/// Returns whether this node's identity fits in a hello that peers will accept.
pub(crate) fn fits_in_hello(me: &NodeInfo) -> bool {
    let hello = Hello::new(me.clone(), Purpose::Greeting);
    let hello =
        Hello { wanted: Some(u64::MAX), supports_tls: true, login_nonce: Some([0; 32]), ..hello };
    let frame = hello.frame();
    frame.body.len() <= FrameKind::Hello.bytes_max() && Hello::parse(&frame).is_ok()
}

/// The request to prove a password.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Challenge {
    pub(crate) nonce: [u8; 32],
    pub(crate) salt: [u8; 32],
    /// The sender's user, if its settings may have no other node's password.
    pub(crate) user: Option<String>,
}

impl Challenge {
    pub(crate) fn frame(&self) -> Frame {
        let mut challenge = proto::Challenge::new();
        challenge.set_nonce(self.nonce.to_vec().into());
        challenge.set_salt(self.salt.to_vec().into());
        self.user.iter().for_each(|user| challenge.set_user(user.clone()));
        Frame::new(FrameKind::Challenge, &challenge)
    }

    pub(crate) fn parse(frame: &Frame) -> Result<Challenge, ConnectionError> {
        let mut challenge: proto::Challenge = frame.parse(FLAT)?;
        Ok(Challenge {
            nonce: login_field(challenge.get_nonce())?,
            salt: login_field(challenge.get_salt())?,
            user: challenge.has_user().then(|| challenge.take_user()),
        })
    }
}

/// Shows that the sender knows a user's password.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Proof {
    pub(crate) user: String,
    pub(crate) hmac: [u8; 32],
}

impl Proof {
    pub(crate) fn frame(&self) -> Frame {
        let mut proof = proto::Proof::new();
        proof.set_user(self.user.clone());
        proof.set_hmac(self.hmac.to_vec().into());
        Frame::new(FrameKind::Proof, &proof)
    }

    pub(crate) fn parse(frame: &Frame) -> Result<Proof, ConnectionError> {
        let mut proof: proto::Proof = frame.parse(FLAT)?;
        Ok(Proof { hmac: login_field(proof.get_hmac())?, user: proof.take_user() })
    }
}

/// The response to an accepted hello.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Welcome {
    pub(crate) me: NodeInfo,
    pub(crate) known: Vec<KnownPeer>,
    /// Whether the responder remembers a later start of the connecting node's data directory.
    pub(crate) is_rolled_back: bool,
    /// The sender's on-disk state at startup. Sent until the sender sees a controller.
    pub(crate) stored: Option<StoredState>,
}

impl Welcome {
    pub(crate) fn frame(&self) -> Frame {
        let mut welcome = proto::Welcome::new();
        welcome.set_me(node_info_to_proto(&self.me));
        welcome.set_has_forgotten(self.is_rolled_back);
        self.stored.iter().for_each(|stored| welcome.set_stored(stored_to_proto(stored)));
        for known in &self.known {
            let mut peer = proto::KnownPeer::new();
            peer.set_raft_id(known.raft_id);
            peer.set_node_id(known.node_id.0);
            peer.set_address(known.address.clone());
            welcome.mut_known().push(peer);
        }
        Frame::new(FrameKind::Welcome, &welcome)
    }

    /// Parses a welcome. A rejection frame is returned as an error.
    pub(crate) fn parse(frame: &Frame) -> Result<Welcome, ConnectionError> {
        check_not_refused(frame)?;
        let mut welcome: proto::Welcome = frame.parse(WELCOME)?;
        let known = welcome.take_known().into_iter().map(|mut peer| {
            Ok(KnownPeer {
                raft_id: peer.get_raft_id(),
                node_id: BrokerId(peer.get_node_id()),
                address: address(peer.take_address())?,
            })
        });
        Ok(Welcome {
            known: known.collect::<Result<_, ConnectionError>>()?,
            is_rolled_back: welcome.get_has_forgotten(),
            stored: welcome.has_stored().then(|| stored_from_proto(welcome.get_stored())),
            me: node_info_from_proto(welcome.take_me())?,
        })
    }
}

/// Builds the frame that rejects a hello, with the reason.
pub(crate) fn rejection_frame(why: &str) -> Frame {
    Frame::new(FrameKind::Refusal, &refusal(why))
}

/// Builds the frame that rejects a plaintext hello and offers TLS. Only a node without TLS logs the
/// reason.
pub(crate) fn tls_offer_frame(why: &str) -> Frame {
    let mut refusal = refusal(why);
    refusal.set_offers_tls(true);
    Frame::new(FrameKind::Refusal, &refusal)
}

/// Builds the frame with which a standalone node rejects every connection.
pub(crate) fn standalone_frame(why: &str) -> Frame {
    let mut refusal = refusal(why);
    refusal.set_is_standalone(true);
    Frame::new(FrameKind::Refusal, &refusal)
}

/// Returns whether these bytes are a [`standalone_frame`].
pub(crate) fn is_standalone_frame(bytes: &[u8]) -> bool {
    let body = bytes.get(HEADER_BYTES..).unwrap_or_default().to_vec().into();
    let frame = Frame { kind: FrameKind::Refusal, body, more: Vec::new() };
    frame.parse(FLAT).is_ok_and(|refusal: proto::Refusal| refusal.get_is_standalone())
}

fn refusal(why: &str) -> proto::Refusal {
    let mut refusal = proto::Refusal::new();
    let end = why.floor_char_boundary(FrameKind::Refusal.bytes_max() - 16);
    refusal.set_why(why[..end].to_owned());
    refusal
}

fn check_not_refused(frame: &Frame) -> Result<(), ConnectionError> {
    if frame.kind != FrameKind::Refusal {
        return Ok(());
    }
    let mut refusal: proto::Refusal = frame.parse(FLAT)?;
    Err(match refusal.get_offers_tls() {
        true => ConnectionError::TlsOffered(refusal.take_why()),
        false => ConnectionError::Rejected(refusal.take_why()),
    })
}

fn node_info_to_proto(me: &NodeInfo) -> proto::Introduction {
    let mut out = proto::Introduction::new();
    me.cluster_id.iter().for_each(|id| out.set_cluster_id(uuid_to_proto(id)));
    out.set_node_id(me.node_id.0);
    out.set_raft_id(me.raft_id);
    out.set_directory_id(uuid_to_proto(&me.directory_id));
    out.set_incarnation_id(uuid_to_proto(&me.incarnation_id));
    out.set_address(me.address.clone());
    out.set_seeds(me.seeds.clone().into());
    out.set_is_new(me.is_new);
    out.set_generation(me.generation);
    out.set_version_max(me.version_max);
    out
}

fn node_info_from_proto(mut me: proto::Introduction) -> Result<NodeInfo, ConnectionError> {
    Ok(NodeInfo {
        cluster_id: me.has_cluster_id().then(|| uuid(me.get_cluster_id())).transpose()?,
        node_id: BrokerId(me.get_node_id()),
        raft_id: me.get_raft_id(),
        directory_id: uuid(me.get_directory_id())?,
        incarnation_id: uuid(me.get_incarnation_id())?,
        address: address(me.take_address())?,
        seeds: me.take_seeds().into_vec(),
        is_new: me.get_is_new(),
        generation: me.get_generation(),
        version_max: me.get_version_max(),
    })
}

fn stored_to_proto(stored: &StoredState) -> proto::StoredState {
    let ids = |ids: &[BrokerId]| ids.iter().map(|id| id.0).collect();
    let mut out = proto::StoredState::new();
    out.set_provenance(match stored.provenance {
        Provenance::Original => 0,
        Provenance::Snapshot => 1,
        Provenance::Copy => 2,
    });
    out.set_generation(stored.generation);
    out.set_last_term(stored.last_term);
    out.set_last_index(stored.last_index);
    out.set_commit_index(stored.commit_index);
    out.set_brokers(ids(&stored.brokers));
    out.set_voters(ids(&stored.voters));
    out
}

fn stored_from_proto(stored: &proto::StoredState) -> StoredState {
    let ids = |ids: &[i32]| ids.iter().copied().map(BrokerId).collect();
    StoredState {
        provenance: match stored.get_provenance() {
            1 => Provenance::Snapshot,
            2 => Provenance::Copy,
            _ => Provenance::Original,
        },
        generation: stored.get_generation(),
        last_term: stored.get_last_term(),
        last_index: stored.get_last_index(),
        commit_index: stored.get_commit_index(),
        brokers: ids(stored.get_brokers()),
        voters: ids(stored.get_voters()),
    }
}

fn uuid_to_proto(id: &Uuid) -> Bytes {
    Bytes::copy_from_slice(&id.0)
}

fn uuid(bytes: &[u8]) -> Result<Uuid, ConnectionError> {
    let id = <[u8; 16]>::try_from(bytes).map(Uuid);
    id.map_err(|_| {
        ConnectionError::Protocol(format!(
            "the peer sent an id of {} bytes; expected 16",
            bytes.len()
        ))
    })
}

fn login_field(bytes: &[u8]) -> Result<[u8; 32], ConnectionError> {
    bytes.try_into().map_err(|_| {
        ConnectionError::Protocol(format!(
            "the peer sent a nonce, salt or proof of {} bytes; expected 32",
            bytes.len()
        ))
    })
}

fn address(address: String) -> Result<String, ConnectionError> {
    match address.len() {
        1..=ADDRESS_BYTES_MAX => Ok(address),
        bytes => Err(ConnectionError::Protocol(format!(
            "the peer sent an address with an invalid length of {bytes} bytes"
        ))),
    }
}
