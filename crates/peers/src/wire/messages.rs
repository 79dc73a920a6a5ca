//! How nodes introduce themselves, to and from protobuf: any two versions understand each other.

use bytes::Bytes;
use tidelog_types::{
    BrokerId, Uuid,
    protobuf_groups::{FLAT, Shape},
};

use super::{Broken, Frame, Kind, proto};
use crate::discovery::{
    introduction::{Introduction, KnownPeer},
    survey::{Provenance, StoredState},
};

/// The newest version of the peer protocol. Raised by every change that an older node would
/// misunderstand.
pub const PROTOCOL_VERSION: u32 = 4;
/// The oldest version of the peer protocol that this release speaks. Every hello names it.
pub(crate) const PROTOCOL_VERSION_MIN: u32 = 3;

const HELLO: Shape = Shape(&[(3, FLAT)]);
const WELCOME: Shape = Shape(&[(1, FLAT), (2, FLAT), (20, FLAT)]);

/// A host's name (253 bytes), a colon and a port.
const ADDRESS_BYTES_MAX: usize = 259;

/// What a connection is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub(crate) enum Purpose {
    /// Only to learn who is there.
    Greeting = 0,
    /// Heartbeats and votes.
    Urgent = 1,
    /// Entries.
    Appends = 2,
    /// Requests and their answers.
    Questions = 3,
    /// Snapshots in pieces.
    Snapshots = 4,
    /// What leaders tell their followers.
    Records = 5,
}

impl Purpose {
    const ALL: [Purpose; 6] = [
        Purpose::Greeting,
        Purpose::Urgent,
        Purpose::Appends,
        Purpose::Questions,
        Purpose::Snapshots,
        Purpose::Records,
    ];
}

/// The first frame of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Hello {
    /// The oldest protocol version that the sender speaks.
    pub(crate) version: u32,
    /// `None` for one that this version does not know.
    pub(crate) purpose: Option<Purpose>,
    pub(crate) me: Introduction,
    /// The Raft id that the opener looks for.
    pub(crate) wanted: Option<u64>,
}

impl Hello {
    pub(crate) fn frame(&self) -> Frame {
        let mut hello = proto::Hello::new();
        hello.set_version(self.version);
        hello.set_purpose(self.purpose.map_or(u32::MAX, |purpose| purpose as u32));
        hello.set_me(introduction_to_proto(&self.me));
        self.wanted.iter().for_each(|wanted| hello.set_wanted(*wanted));
        Frame::new(Kind::Hello, &hello)
    }

    pub(crate) fn parse(frame: &Frame) -> Result<Hello, Broken> {
        let mut hello: proto::Hello = frame.parse(HELLO)?;
        let purpose = hello.get_purpose();
        Ok(Hello {
            version: hello.get_version(),
            purpose: Purpose::ALL.into_iter().find(|known| *known as u32 == purpose),
            wanted: hello.has_wanted().then(|| hello.get_wanted()),
            me: introduction(hello.take_me())?,
        })
    }
}

/// Whether other nodes will read this introduction.
pub(crate) fn can_be_said(me: &Introduction) -> bool {
    let purpose = Some(Purpose::Greeting);
    let hello = Hello { version: PROTOCOL_VERSION_MIN, purpose, me: me.clone(), wanted: Some(0) };
    let frame = hello.frame();
    frame.body.len() <= Kind::Hello.bytes_max() && Hello::parse(&frame).is_ok()
}

/// The answer to a hello.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Welcome {
    pub(crate) me: Introduction,
    pub(crate) known: Vec<KnownPeer>,
    /// Whether whoever said hello has forgotten a later start of its own.
    pub(crate) has_forgotten: bool,
    /// What the sender had on disk at its start, until it sees a controller.
    pub(crate) stored: Option<StoredState>,
}

impl Welcome {
    pub(crate) fn frame(&self) -> Frame {
        let mut welcome = proto::Welcome::new();
        welcome.set_me(introduction_to_proto(&self.me));
        welcome.set_has_forgotten(self.has_forgotten);
        self.stored.iter().for_each(|stored| welcome.set_stored(stored_to_proto(stored)));
        for known in &self.known {
            let mut peer = proto::KnownPeer::new();
            peer.set_raft_id(known.raft_id);
            peer.set_node_id(known.node_id.0);
            peer.set_address(known.address.clone());
            welcome.mut_known().push(peer);
        }
        Frame::new(Kind::Welcome, &welcome)
    }

    /// Reads a welcome, or what stands in its place.
    pub(crate) fn parse(frame: &Frame) -> Result<Welcome, Broken> {
        if frame.kind == Kind::Refusal {
            let mut refusal: proto::Refusal = frame.parse(FLAT)?;
            return Err(Broken::Refused(refusal.take_why()));
        }
        let mut welcome: proto::Welcome = frame.parse(WELCOME)?;
        let known = welcome.take_known().into_iter().map(|mut peer| {
            Ok(KnownPeer {
                raft_id: peer.get_raft_id(),
                node_id: BrokerId(peer.get_node_id()),
                address: address(peer.take_address())?,
            })
        });
        Ok(Welcome {
            known: known.collect::<Result<_, Broken>>()?,
            has_forgotten: welcome.get_has_forgotten(),
            stored: welcome.has_stored().then(|| stored(welcome.get_stored())),
            me: introduction(welcome.take_me())?,
        })
    }
}

/// Says why a connection ends here.
pub(crate) fn refusal(why: &str) -> Frame {
    let mut refusal = proto::Refusal::new();
    let end = why.floor_char_boundary(Kind::Refusal.bytes_max() - 16);
    refusal.set_why(why[..end].to_owned());
    Frame::new(Kind::Refusal, &refusal)
}

fn introduction_to_proto(me: &Introduction) -> proto::Introduction {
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

fn introduction(mut me: proto::Introduction) -> Result<Introduction, Broken> {
    Ok(Introduction {
        cluster_id: me.has_cluster_id().then(|| uuid(me.get_cluster_id())).transpose()?,
        node_id: BrokerId(me.get_node_id()),
        raft_id: me.get_raft_id(),
        directory_id: uuid(me.get_directory_id())?,
        incarnation_id: uuid(me.get_incarnation_id())?,
        address: address(me.take_address())?,
        seeds: me.take_seeds().into_vec(),
        is_new: me.get_is_new(),
        generation: me.get_generation(),
        version_max: me.get_version_max().max(PROTOCOL_VERSION_MIN),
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

fn stored(stored: &proto::StoredState) -> StoredState {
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

fn uuid(bytes: &[u8]) -> Result<Uuid, Broken> {
    let id = <[u8; 16]>::try_from(bytes).map(Uuid);
    id.map_err(|_| Broken::Bad(format!("sent an id of {} bytes", bytes.len())))
}

fn address(address: String) -> Result<String, Broken> {
    match address.len() {
        1..=ADDRESS_BYTES_MAX => Ok(address),
        bytes => Err(Broken::Bad(format!("sent an address of {bytes} bytes"))),
    }
}
