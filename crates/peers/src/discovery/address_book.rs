//! Tracks the addresses of the other nodes, and which of them are connected.
//!
//! Pure. The address that a node advertises itself is preferred, then the one in the metadata, then
//! one reported by another peer.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use tidelog_types::{BrokerId, Uuid};

use crate::{
    discovery::{
        node_info::{KnownPeer, NodeInfo},
        outdated_nodes::OutdatedNode,
        stale_directory::{generation_mismatch, is_rolled_back},
    },
    wire::{Hello, Purpose},
};

/// The maximum number of nodes to remember. Connected nodes may exceed it.
pub(crate) const NODES_MAX: usize = 1000;

/// The addresses and connection state of every known peer, keyed by Raft id.
#[derive(Debug, Default)]
pub(crate) struct AddressBook {
    nodes: BTreeMap<u64, PeerEntry>,
    /// The incarnation of each Raft id in the metadata on disk, known before Raft replays it.
    pub(crate) stored_incarnations: BTreeMap<u64, Uuid>,
}

#[derive(Debug, Default)]
struct PeerEntry {
    node_id: BrokerId,
    /// The information from the peer's own handshake, including its advertised address.
    advertised: Option<NodeInfo>,
    /// The peer's address in the metadata; `None` if it is not a member.
    metadata_address: Option<String>,
    /// The incarnation id with which the peer last registered.
    registered: Option<Uuid>,
    /// The peer's address as reported by another node.
    gossiped_address: Option<String>,
    /// The source IP of the peer's last hello, combined with its advertised port.
    observed_address: Option<String>,
    /// The number of connections that the peer has open to this node.
    inbound_connections: usize,
    /// Whether the peer has been connected at any time since this node started.
    was_connected: bool,
    /// Whether the last attempt to connect to the peer was refused.
    is_refused: bool,
}

impl PeerEntry {
    /// Returns whether the peer is neither a member nor connected.
    fn is_evictable(&self) -> bool {
        self.metadata_address.is_none() && self.inbound_connections == 0
    }
}

impl AddressBook {
    /// Records the information from a peer's handshake. Returns whether it changed, in which case
    /// an immediate reconnect may succeed.
    pub(crate) fn update_advertised(&mut self, from: &NodeInfo) -> bool {
        if !self.nodes.contains_key(&from.raft_id) {
            self.evict_if_full();
        }
        let node = self.nodes.entry(from.raft_id).or_default();
        node.node_id = from.node_id;
        let is_changed = node.advertised.as_ref() != Some(from);
        node.advertised = Some(from.clone());
        is_changed
    }

    /// Records the source IP of a peer's hello, so that the peer stays reachable even if its
    /// advertised host name stops resolving.
    pub(crate) fn update_observed_ip(&mut self, peer: &NodeInfo, ip: IpAddr) {
        let port = peer.address.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
        if let (Some(node), Some(port)) = (self.nodes.get_mut(&peer.raft_id), port) {
            node.observed_address = Some(SocketAddr::new(ip.to_canonical(), port).to_string());
        }
    }

    /// Records a peer's address as reported by another node. Returns whether it changed.
    pub(crate) fn update_gossiped(&mut self, known: KnownPeer) -> bool {
        if self.nodes.len() >= NODES_MAX && !self.nodes.contains_key(&known.raft_id) {
            return false;
        }
        let node = self.nodes.entry(known.raft_id).or_default();
        if node.advertised.is_none() {
            node.node_id = known.node_id;
        }
        let address = Some(known.address);
        std::mem::replace(&mut node.gossiped_address, address.clone()) != address
    }

    /// Returns the members whose process [has ended](AddressBook::has_died).
    pub(crate) fn dead(&self) -> Vec<BrokerId> {
        let members = self.nodes.iter().filter(|(_, node)| node.metadata_address.is_some());
        members.filter(|(id, _)| self.has_died(**id)).map(|(_, node)| node.node_id).collect()
    }

    /// The Raft id and the `node.id` of each other member.
    pub(crate) fn members(&self) -> Vec<(u64, BrokerId)> {
        let members = self.nodes.iter().filter(|(_, node)| node.metadata_address.is_some());
        members.map(|(raft_id, node)| (*raft_id, node.node_id)).collect()
    }

    /// Removes an address at which a different node responded. Also removes the peer if it has no
    /// other address and is not connected.
    pub(crate) fn remove_address(&mut self, raft_id: u64, address: &str) {
        let Some(node) = self.nodes.get_mut(&raft_id) else { return };
        node.advertised.take_if(|advertised| advertised.address == address);
        node.gossiped_address.take_if(|gossiped| gossiped == address);
        node.observed_address.take_if(|observed| observed == address);
        if node.inbound_connections == 0 && self.addresses(raft_id).is_empty() {
            self.nodes.remove(&raft_id);
        }
    }

    /// Replaces the member list with the one from the metadata. Evicts peers that are neither
    /// members nor connected.
    pub(crate) fn set_members(&mut self, members: Vec<KnownPeer>) {
        for node in self.nodes.values_mut() {
            node.metadata_address = None;
        }
        for member in members {
            let node = self.nodes.entry(member.raft_id).or_default();
            node.node_id = member.node_id;
            node.metadata_address = Some(member.address);
        }
        self.nodes.retain(|_, node| !node.is_evictable());
    }

    /// Records the incarnation id with which a member last registered, according to the metadata.
    pub(crate) fn set_incarnation(&mut self, raft_id: u64, incarnation_id: Uuid) {
        if let Some(node) = self.nodes.get_mut(&raft_id) {
            node.registered = Some(incarnation_id);
        }
    }

    /// Returns whether the metadata knows a start of the peer's data directory that the peer itself
    /// has lost.
    pub(crate) fn is_rolled_back(&self, peer: &NodeInfo) -> bool {
        self.is_stale_incarnation(peer.raft_id, &peer.incarnation_id)
    }

    /// Like [`AddressBook::is_rolled_back`], for a given Raft id and incarnation id.
    pub(crate) fn is_stale_incarnation(&self, raft_id: u64, start: &Uuid) -> bool {
        let registered = self.nodes.get(&raft_id).and_then(|node| node.registered);
        let mut remembered = registered.iter().chain(self.stored_incarnations.get(&raft_id));
        remembered.any(|remembered| is_rolled_back(start, remembered))
    }

    /// Returns the reason why a peer of the same cluster may not participate, if there is one. Such
    /// a peer may still send a greeting, from which it learns that its directory is stale.
    pub(crate) fn stale_reason(&self, me: &NodeInfo, peer: &NodeInfo) -> Option<String> {
        if me.cluster_id.is_none() || me.cluster_id != peer.cluster_id {
            return None;
        }
        let restored_message = || {
            format!(
                "the data directory of node.id {} at {} was restored from a backup and lacks the \
                 Raft votes and metadata written since the backup, so that node cannot rejoin \
                 under its old Raft identity",
                peer.node_id, peer.address
            )
        };
        generation_mismatch(me, peer).or_else(|| self.is_rolled_back(peer).then(restored_message))
    }

    /// Evicts a peer that has long been unreachable, unless it is a member or is connected to this
    /// node.
    pub(crate) fn evict_unreachable(&mut self, raft_id: u64) {
        if self.nodes.get(&raft_id).is_some_and(PeerEntry::is_evictable) {
            self.nodes.remove(&raft_id);
        }
    }

    /// Returns the addresses at which to try a peer, best first.
    pub(crate) fn addresses(&self, raft_id: u64) -> Vec<String> {
        let Some(node) = self.nodes.get(&raft_id) else { return Vec::new() };
        let advertised = node.advertised.as_ref().map(|advertised| &advertised.address);
        let others = [&node.metadata_address, &node.gossiped_address, &node.observed_address]
            .map(Option::as_ref);
        let mut addresses: Vec<String> = Vec::new();
        for address in [advertised].into_iter().chain(others).flatten() {
            if !addresses.contains(address) {
                addresses.push(address.clone());
            }
        }
        addresses
    }

    /// Returns the `node.id` for a Raft id.
    pub(crate) fn node_id(&self, raft_id: u64) -> Option<BrokerId> {
        self.nodes.get(&raft_id).map(|node| node.node_id)
    }

    /// Returns the Raft id for a `node.id`. If several data directories claim the `node.id`, the
    /// one in the metadata wins.
    pub(crate) fn raft_id(&self, node_id: BrokerId) -> Option<u64> {
        let candidates = self.nodes.iter().filter(|(_, node)| node.node_id == node_id);
        let best = candidates
            .max_by_key(|(_, node)| (node.metadata_address.is_some(), node.inbound_connections));
        best.map(|(raft_id, _)| *raft_id)
    }

    /// Whether the metadata has any other member.
    pub(crate) fn has_members(&self) -> bool {
        self.nodes.values().any(|node| node.metadata_address.is_some())
    }

    /// Returns a peer's `node.id` and addresses, for log lines.
    pub(crate) fn log_fields(&self, raft_id: u64) -> Option<(i32, String)> {
        self.node_id(raft_id).map(|node_id| (node_id.0, self.addresses(raft_id).join(", ")))
    }

    /// Returns the Raft ids of all known peers, sorted.
    pub(crate) fn raft_ids(&self) -> Vec<u64> {
        self.nodes.keys().copied().collect()
    }

    /// Returns the peers' advertised addresses, members first, limited to what fits in one frame.
    pub(crate) fn advertised_peers(&self) -> Vec<KnownPeer> {
        let (members, non_members): (Vec<&PeerEntry>, _) =
            self.nodes.values().partition(|node| node.metadata_address.is_some());
        let heard =
            members.into_iter().chain(non_members).filter_map(|node| node.advertised.as_ref());
        let known = heard.map(|NodeInfo { raft_id, node_id, address, .. }| KnownPeer {
            raft_id: *raft_id,
            node_id: *node_id,
            address: address.clone(),
        });
        known.take(NODES_MAX).collect()
    }

    /// Counts an inbound connection from a peer as opened or closed.
    pub(crate) fn count_connection(&mut self, raft_id: u64, is_open: bool) {
        if let Some(node) = self.nodes.get_mut(&raft_id) {
            node.inbound_connections = if is_open {
                node.inbound_connections + 1
            } else {
                node.inbound_connections.saturating_sub(1)
            };
            node.was_connected |= is_open;
        }
    }

    /// Records whether an attempt to connect to a peer succeeded or was refused.
    pub(crate) fn record_dial(&mut self, raft_id: u64, is_refused: bool) {
        if let Some(node) = self.nodes.get_mut(&raft_id) {
            node.is_refused = is_refused;
            node.was_connected |= !is_refused;
        }
    }

    /// Returns whether a peer's process has ended: it was connected before, has no connection left,
    /// and its address refuses connections. A link that refuses all connections looks the same.
    pub(crate) fn has_died(&self, raft_id: u64) -> bool {
        let node = self.nodes.get(&raft_id);
        node.is_some_and(|node| {
            node.was_connected && node.is_refused && node.inbound_connections == 0
        })
    }

    /// Decides whether the local node `me` accepts a hello. The error is a message for the
    /// operators of both nodes.
    pub(crate) fn validate_hello(&self, me: &NodeInfo, hello: &Hello) -> Result<Purpose, String> {
        let peer = &hello.me;
        let [mine, its] =
            [me, peer].map(|node| format!("node.id {} at {}", node.node_id, node.address));
        if let Some(outdated) = OutdatedNode::of(peer) {
            return Err(outdated.to_string());
        }
        if hello.version > me.version_max {
            return Err(format!(
                "{its} needs version {} of the protocol between nodes, but {mine} speaks version \
                 {}: upgrade node.id {}",
                hello.version, me.version_max, me.node_id,
            ));
        }
        // Accept a greeting from another cluster: its sender sees the mismatch in the response, and
        // can report it to the operator.
        if let (Some(my_cluster), Some(its_cluster)) = (me.cluster_id, peer.cluster_id)
            && my_cluster != its_cluster
            && hello.purpose != Some(Purpose::Greeting)
        {
            return Err(format!(
                "{its} belongs to the cluster {its_cluster}, and {mine} to the cluster \
                 {my_cluster}: check cluster.seeds on both"
            ));
        }
        // The metadata decides which of two data directories owns a node.id. The owner may open any
        // connection. Any other node of the cluster may still send requests, because only the
        // controller can notify it that it was replaced and must stop.
        let is_member =
            self.nodes.get(&peer.raft_id).is_some_and(|node| node.metadata_address.is_some());
        let may_send_requests = me.cluster_id.is_some()
            && peer.cluster_id.is_some()
            && matches!(hello.purpose, Some(Purpose::Greeting | Purpose::Requests));
        if !is_member
            && !may_send_requests
            && let Some(duplicate) = self.find_duplicate_node_id(me, peer)
        {
            return Err(format!(
                "node.id {} is taken: the nodes at {} and {} both use it, with different data \
                 directories. Change the node.id of one of them",
                peer.node_id, duplicate.address, peer.address,
            ));
        }
        match hello.purpose {
            None => Err(format!("{its} requested a connection type that {mine} does not support")),
            Some(Purpose::Greeting) => Ok(Purpose::Greeting),
            Some(_) if me.cluster_id.is_none() => {
                Err(format!("{mine} has no cluster yet: it is still waiting to create or join one"))
            }
            Some(_) if peer.cluster_id.is_none() => {
                Err(format!("{its} has no cluster yet: it is still waiting to create or join one"))
            }
            Some(purpose) => self.stale_reason(me, peer).map_or(Ok(purpose), Err),
        }
    }

    /// Returns a live node that has the same `node.id` but a different data directory.
    fn find_duplicate_node_id<'a>(
        &'a self,
        me: &'a NodeInfo,
        peer: &NodeInfo,
    ) -> Option<&'a NodeInfo> {
        let live = self.nodes.values().filter(|node| node.inbound_connections > 0);
        let mut live = live.filter_map(|node| node.advertised.as_ref()).chain([me]);
        live.find(|node| node.node_id == peer.node_id && node.directory_id != peer.directory_id)
    }

    /// If the address book is full, evicts a peer known only from a hello, so that hellos cannot
    /// exhaust memory.
    fn evict_if_full(&mut self) {
        if self.nodes.len() >= NODES_MAX {
            let evictable = self.nodes.iter().find(|(_, node)| node.is_evictable());
            if let Some(raft_id) = evictable.map(|(raft_id, _)| *raft_id) {
                self.nodes.remove(&raft_id);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        discovery::{node_info::member, stale_directory::incarnation},
        wire::{FrameKind, Welcome},
    };

    fn node(number: u8) -> NodeInfo {
        member(number, &format!("host{number}:9093"))
    }

    fn known(number: u8, address: &str) -> KnownPeer {
        let NodeInfo { raft_id, node_id, .. } = node(number);
        KnownPeer { raft_id, node_id, address: address.to_owned() }
    }

    #[test]
    fn the_advertised_address_is_tried_first() {
        let mut book = AddressBook::default();
        book.update_gossiped(known(2, "told:1"));
        book.set_members(vec![known(2, "recorded:1")]);
        book.update_gossiped(known(2, "told:1"));
        assert_eq!(book.addresses(102), ["recorded:1", "told:1"]);
        assert!(
            book.update_advertised(&node(2)) && !book.update_advertised(&node(2)),
            "only the first hello is news"
        );
        assert_eq!(book.addresses(102), ["host2:9093", "recorded:1", "told:1"]);
        assert_eq!(book.advertised_peers(), [known(2, "host2:9093")]);
        for (ip, last) in [("10.0.0.2", "10.0.0.2:9093"), ("::ffff:10.0.0.3", "10.0.0.3:9093")] {
            book.update_observed_ip(&node(2), ip.parse().expect("an address"));
            assert_eq!(book.addresses(102), ["host2:9093", "recorded:1", "told:1", last]);
        }
        let addresses = "host2:9093, recorded:1, told:1, 10.0.0.3:9093".to_owned();
        assert_eq!(book.log_fields(102), Some((2, addresses)));
        assert_eq!((book.addresses(103), book.log_fields(103)), (Vec::new(), None));
    }

    #[test]
    fn a_removed_member_is_evicted_once_it_disconnects() {
        let mut book = AddressBook::default();
        book.update_advertised(&node(2));
        book.count_connection(102, true);
        book.set_members(vec![known(3, "host3:9093")]);
        assert_eq!(book.raft_ids(), [102, 103]);
        book.count_connection(102, false);
        book.set_members(Vec::new());
        assert_eq!(book.raft_ids(), [0_u64; 0]);
    }

    #[test]
    fn a_connected_or_never_seen_peer_is_not_dead() {
        let mut book = AddressBook::default();
        book.set_members(vec![known(2, "host2:9093"), known(3, "host3:9093")]);
        book.record_dial(103, true);
        assert!(!book.has_died(103), "it may be about to start");
        book.count_connection(102, true);
        book.record_dial(102, true);
        assert!(!book.has_died(102), "only one direction is refused");
        book.count_connection(102, false);
        assert!(book.has_died(102));
        assert_eq!(book.dead(), [BrokerId(2)]);
        book.record_dial(102, false);
        assert!(!book.has_died(102), "it is back");
    }

    #[test]
    fn a_peer_is_evicted_when_other_nodes_have_all_its_addresses() {
        let mut book = AddressBook::default();
        book.update_advertised(&node(2));
        assert!(
            book.update_gossiped(known(2, "told:1")) && !book.update_gossiped(known(2, "told:1"))
        );
        book.remove_address(102, "host2:9093");
        assert_eq!(book.addresses(102), ["told:1"]);
        book.remove_address(102, "told:1");
        assert_eq!(book.raft_ids(), [0_u64; 0]);
    }

    #[test]
    fn a_rolled_back_or_excluded_member_may_only_greet() {
        let start =
            |start| NodeInfo { incarnation_id: incarnation(start, Uuid([7; 16])), ..node(2) };
        let mut book = AddressBook::default();
        book.set_members(vec![known(2, "host2:9093")]);
        book.set_incarnation(102, start(5).incarnation_id);
        for (peer, purpose, may) in [
            (start(5), Purpose::Urgent, true),
            (start(6), Purpose::Urgent, true),
            (start(4), Purpose::Urgent, false),
            (start(4), Purpose::Requests, false),
            (start(4), Purpose::Greeting, true),
            (NodeInfo { generation: 1, ..start(5) }, Purpose::Urgent, false),
            (NodeInfo { generation: 1, ..start(5) }, Purpose::Greeting, true),
        ] {
            let hello = Hello::new(peer.clone(), purpose);
            assert_eq!(
                book.validate_hello(&node(1), &hello).is_ok(),
                may,
                "{purpose:?} of {peer:?}"
            );
        }
    }

    #[test]
    fn hellos_from_unknown_peers_do_not_exhaust_memory() {
        let mut book = AddressBook::default();
        book.set_members(vec![known(0, "host0:9093")]);
        for raft_id in 1000..1000 + 2 * NODES_MAX as u64 {
            book.update_advertised(&NodeInfo { raft_id, ..node(1) });
        }
        assert_eq!(book.nodes.len(), NODES_MAX);
        assert_eq!(book.addresses(100), ["host0:9093"]);
    }

    #[test]
    fn a_full_address_book_fits_in_a_welcome_with_members_first() {
        let mut book = AddressBook::default();
        let address = format!("{}:65535", "a".repeat(253));
        let last = u64::MAX;
        for raft_id in last - 2 * NODES_MAX as u64..=last {
            let node_id = BrokerId(-1); // the longest encoding
            book.update_advertised(&NodeInfo {
                raft_id,
                node_id,
                address: address.clone(),
                ..node(2)
            });
            book.count_connection(raft_id, true);
        }
        book.set_members(vec![KnownPeer { raft_id: last, ..known(2, &address) }]);
        let known = book.advertised_peers();
        assert_eq!((known.len(), known[0].raft_id), (NODES_MAX, last));
        let bytes =
            Welcome { me: node(1), known, is_rolled_back: true, stored: None }.frame().body.len();
        let longest_me = FrameKind::Hello.bytes_max();
        assert!(bytes + longest_me <= FrameKind::Welcome.bytes_max(), "{bytes} bytes");
    }

    #[test]
    fn a_duplicate_node_id_that_is_not_in_the_metadata_may_only_send_requests() {
        let replaced = NodeInfo { raft_id: 999, directory_id: Uuid([99; 16]), ..node(2) };
        let without_cluster = NodeInfo { cluster_id: None, ..replaced.clone() };
        let mut book = AddressBook::default();
        for peer in [&node(2), &replaced] {
            book.update_advertised(peer);
            book.count_connection(peer.raft_id, true);
        }
        book.set_members(vec![known(2, "host2:9093")]);
        for (peer, purpose, may) in [
            (&node(2), Purpose::Urgent, true),
            (&node(2), Purpose::Greeting, true),
            (&replaced, Purpose::Urgent, false),
            (&replaced, Purpose::Appends, false),
            (&replaced, Purpose::Snapshots, false),
            (&replaced, Purpose::Requests, true),
            (&replaced, Purpose::Greeting, true),
            (&without_cluster, Purpose::Greeting, false),
        ] {
            let hello = Hello::new(peer.clone(), purpose);
            let judged = book.validate_hello(&node(1), &hello);
            assert_eq!(judged.is_ok(), may, "{purpose:?} of {peer:?}: {judged:?}");
        }
    }

    #[test]
    fn a_rejected_hello_gets_a_message_with_the_details_of_both_nodes() {
        let mut book = AddressBook::default();
        book.update_advertised(&node(2));
        book.count_connection(102, true);
        book.update_advertised(&node(3)); // no longer connected
        let hello = |me| Hello::new(me, Purpose::Urgent);
        let moved = |number, directory| NodeInfo {
            directory_id: Uuid([directory; 16]),
            address: "new:1".to_owned(),
            ..node(number)
        };
        let other_cluster = NodeInfo { cluster_id: Some(Uuid([9; 16])), ..node(4) };
        let without_cluster = NodeInfo { cluster_id: None, ..node(4) };
        let greeting = Some(Purpose::Greeting);
        let who_is_here = |me| Hello { purpose: greeting, ..hello(me) };
        let my_version = format!("speaks version {}", crate::PROTOCOL_VERSION);
        for (hello, expected) in [
            (hello(node(4)), Ok(Purpose::Urgent)),
            (hello(moved(2, 2)), Ok(Purpose::Urgent)),
            (hello(moved(3, 99)), Ok(Purpose::Urgent)),
            (hello(moved(2, 99)), Err(["host2:9093", "new:1"])),
            (hello(moved(1, 99)), Err(["host1:9093", "new:1"])),
            (who_is_here(other_cluster.clone()), Ok(Purpose::Greeting)),
            (hello(other_cluster), Err(["AQEBAQEBAQEBAQEBAQEBAQ", "CQkJCQkJCQkJCQkJCQkJCQ"])),
            (hello(without_cluster.clone()), Err(["host4:9093", "no cluster yet"])),
            (who_is_here(without_cluster), Ok(Purpose::Greeting)),
            (Hello { version: 99, ..hello(node(4)) }, Err(["version 99", &my_version])),
            (Hello { purpose: None, ..hello(node(4)) }, Err(["host4:9093", "host1:9093"])),
        ] {
            match (book.validate_hello(&node(1), &hello), expected) {
                (Err(why), Err(parts)) => {
                    assert!(parts.iter().all(|part| why.contains(part)), "{why}");
                }
                (judged, expected) => assert_eq!(judged, expected.map_err(|e| e.concat())),
            }
        }
    }
}
