//! Where the other nodes are, and which of them are here now.
//!
//! Pure. What a node says of itself counts most, then what metadata says, then what others say.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use tidelog_types::{BrokerId, Uuid};

use crate::{
    discovery::{
        behind::{has_forgotten, left_out},
        introduction::{Introduction, KnownPeer},
    },
    wire::{Hello, PROTOCOL_VERSION_MIN, Purpose},
};

/// Most nodes that are remembered, beside those that are connected.
pub(crate) const NODES_MAX: usize = 1000;

/// What is known of every other node, by its Raft id.
#[derive(Debug, Default)]
pub(crate) struct Book {
    nodes: BTreeMap<u64, Node>,
    /// The incarnation of each Raft id in the metadata on disk, known before Raft replays it.
    pub(crate) stored_incarnations: BTreeMap<u64, Uuid>,
}

#[derive(Debug, Default)]
struct Node {
    node_id: BrokerId,
    /// As it introduced itself, with the address that it gave.
    heard: Option<Introduction>,
    /// By the metadata.
    recorded: Option<String>,
    /// The start of its directory with which it last registered.
    registered: Option<Uuid>,
    /// By another node.
    told: Option<String>,
    /// The machine that its last hello came from, with the port that it gave.
    came_from: Option<String>,
    /// Connections that it holds open to this node.
    open: usize,
    /// Whether it was connected at all while this node ran.
    was_here: bool,
    /// Whether nobody listened where it was last looked for.
    is_refused: bool,
}

impl Node {
    /// Whether it is no member, and not connected either.
    fn is_gone(&self) -> bool {
        self.recorded.is_none() && self.open == 0
    }
}

impl Book {
    /// A node introduced itself. Whether that is news: it may be worth dialling again at once.
    pub(crate) fn hear(&mut self, from: &Introduction) -> bool {
        if !self.nodes.contains_key(&from.raft_id) {
            self.make_room();
        }
        let node = self.nodes.entry(from.raft_id).or_default();
        node.node_id = from.node_id;
        let is_news = node.heard.as_ref() != Some(from);
        node.heard = Some(from.clone());
        is_news
    }

    /// A node that introduced itself did so from this machine. So it is found there, whatever
    /// becomes of the name that it gave.
    pub(crate) fn comes_from(&mut self, it: &Introduction, ip: IpAddr) {
        let port = it.address.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
        if let (Some(node), Some(port)) = (self.nodes.get_mut(&it.raft_id), port) {
            node.came_from = Some(SocketAddr::new(ip.to_canonical(), port).to_string());
        }
    }

    /// Another node says where this one is. Whether that is news.
    pub(crate) fn hear_of(&mut self, known: KnownPeer) -> bool {
        if self.nodes.len() >= NODES_MAX && !self.nodes.contains_key(&known.raft_id) {
            return false;
        }
        let node = self.nodes.entry(known.raft_id).or_default();
        if node.heard.is_none() {
            node.node_id = known.node_id;
        }
        let told = Some(known.address);
        std::mem::replace(&mut node.told, told.clone()) != told
    }

    /// Members whose process [has ended](Book::has_died).
    pub(crate) fn dead(&self) -> Vec<BrokerId> {
        let members = self.nodes.iter().filter(|(_, node)| node.recorded.is_some());
        members.filter(|(id, _)| self.has_died(**id)).map(|(_, node)| node.node_id).collect()
    }

    /// The Raft id and the `node.id` of each other member.
    pub(crate) fn members(&self) -> Vec<(u64, BrokerId)> {
        let members = self.nodes.iter().filter(|(_, node)| node.recorded.is_some());
        members.map(|(raft_id, node)| (*raft_id, node.node_id)).collect()
    }

    /// Another node is at this address now. Whoever has no other is forgotten.
    pub(crate) fn is_not_at(&mut self, raft_id: u64, address: &str) {
        let Some(node) = self.nodes.get_mut(&raft_id) else { return };
        node.heard.take_if(|heard| heard.address == address);
        node.told.take_if(|told| told == address);
        node.came_from.take_if(|came_from| came_from == address);
        if node.open == 0 && self.addresses(raft_id).is_empty() {
            self.nodes.remove(&raft_id);
        }
    }

    /// The metadata has these members. Who isn't one and isn't connected is forgotten.
    pub(crate) fn record(&mut self, members: Vec<KnownPeer>) {
        for node in self.nodes.values_mut() {
            node.recorded = None;
        }
        for member in members {
            let node = self.nodes.entry(member.raft_id).or_default();
            node.node_id = member.node_id;
            node.recorded = Some(member.address);
        }
        self.nodes.retain(|_, node| !node.is_gone());
    }

    /// With which start of its directory a member last registered, by the metadata.
    pub(crate) fn remember(&mut self, raft_id: u64, incarnation_id: Uuid) {
        if let Some(node) = self.nodes.get_mut(&raft_id) {
            node.registered = Some(incarnation_id);
        }
    }

    /// Whether a node doesn't know of a start of its own directory that the metadata knows of.
    pub(crate) fn has_forgotten(&self, it: &Introduction) -> bool {
        self.is_forgetful(it.raft_id, &it.incarnation_id)
    }

    /// As [`Book::has_forgotten`], of the directory with this Raft id in this start.
    pub(crate) fn is_forgetful(&self, raft_id: u64, start: &Uuid) -> bool {
        let registered = self.nodes.get(&raft_id).and_then(|node| node.registered);
        let mut remembered = registered.iter().chain(self.stored_incarnations.get(&raft_id));
        remembered.any(|remembered| has_forgotten(start, remembered))
    }

    /// Why a node of this one's cluster may not take part, if that is so. It may ask who is here,
    /// and so learns it.
    pub(crate) fn behind(&self, me: &Introduction, it: &Introduction) -> Option<String> {
        if me.cluster_id.is_none() || me.cluster_id != it.cluster_id {
            return None;
        }
        let forgot = || {
            format!(
                "the data directory of node.id {} at {} was put back from a copy: it has forgotten \
                 what it promised since. It can rejoin only as a restored node",
                it.node_id, it.address
            )
        };
        left_out(me, it).or_else(|| self.has_forgotten(it).then(forgot))
    }

    /// A node can't be reached for long. Unless it is a member, or reaches this one, it is
    /// forgotten.
    pub(crate) fn miss(&mut self, raft_id: u64) {
        if self.nodes.get(&raft_id).is_some_and(Node::is_gone) {
            self.nodes.remove(&raft_id);
        }
    }

    /// Where to look for a node, the best address first.
    pub(crate) fn addresses(&self, raft_id: u64) -> Vec<String> {
        let Some(node) = self.nodes.get(&raft_id) else { return Vec::new() };
        let heard = node.heard.as_ref().map(|heard| &heard.address);
        let others = [&node.recorded, &node.told, &node.came_from].map(Option::as_ref);
        let mut addresses: Vec<String> = Vec::new();
        for address in [heard].into_iter().chain(others).flatten() {
            if !addresses.contains(address) {
                addresses.push(address.clone());
            }
        }
        addresses
    }

    /// The `node.id` behind a Raft id.
    pub(crate) fn node_id(&self, raft_id: u64) -> Option<BrokerId> {
        self.nodes.get(&raft_id).map(|node| node.node_id)
    }

    /// The Raft id behind a `node.id`. Of several directories the metadata knows the right one.
    pub(crate) fn raft_id(&self, node_id: BrokerId) -> Option<u64> {
        let namesakes = self.nodes.iter().filter(|(_, node)| node.node_id == node_id);
        let best = namesakes.max_by_key(|(_, node)| (node.recorded.is_some(), node.open));
        best.map(|(raft_id, _)| *raft_id)
    }

    /// Whether the metadata has any other member.
    pub(crate) fn has_members(&self) -> bool {
        self.nodes.values().any(|node| node.recorded.is_some())
    }

    /// What the log calls a node: its `node.id`, and where it is looked for.
    pub(crate) fn name(&self, raft_id: u64) -> Option<(i32, String)> {
        self.node_id(raft_id).map(|node_id| (node_id.0, self.addresses(raft_id).join(", ")))
    }

    /// Everyone's Raft id, in order.
    pub(crate) fn raft_ids(&self) -> Vec<u64> {
        self.nodes.keys().copied().collect()
    }

    /// Where the others said they are: members first, and no more than one frame holds.
    pub(crate) fn heard(&self) -> Vec<KnownPeer> {
        let (members, strangers): (Vec<&Node>, _) =
            self.nodes.values().partition(|node| node.recorded.is_some());
        let heard = members.into_iter().chain(strangers).filter_map(|node| node.heard.as_ref());
        let known = heard.map(|Introduction { raft_id, node_id, address, .. }| KnownPeer {
            raft_id: *raft_id,
            node_id: *node_id,
            address: address.clone(),
        });
        known.take(NODES_MAX).collect()
    }

    /// A node opened a connection, or one of its connections ended.
    pub(crate) fn count(&mut self, raft_id: u64, is_open: bool) {
        if let Some(node) = self.nodes.get_mut(&raft_id) {
            node.open = if is_open { node.open + 1 } else { node.open.saturating_sub(1) };
            node.was_here |= is_open;
        }
    }

    /// This node has looked for another one, and found it, or nobody who listens.
    pub(crate) fn look(&mut self, raft_id: u64, is_refused: bool) {
        if let Some(node) = self.nodes.get_mut(&raft_id) {
            node.is_refused = is_refused;
            node.was_here |= !is_refused;
        }
    }

    /// Whether a node's process has ended: it was here, holds no connection any more, and nobody
    /// listens where it was. A link that refuses everything looks the same.
    pub(crate) fn has_died(&self, raft_id: u64) -> bool {
        let node = self.nodes.get(&raft_id);
        node.is_some_and(|node| node.was_here && node.is_refused && node.open == 0)
    }

    /// Whether `me` may speak with whoever said this hello, else why not, for both sides to read.
    pub(crate) fn judge(&self, me: &Introduction, hello: &Hello) -> Result<Purpose, String> {
        let it = &hello.me;
        let [mine, its] =
            [me, it].map(|node| format!("node.id {} at {}", node.node_id, node.address));
        if !(PROTOCOL_VERSION_MIN..=me.version_max).contains(&hello.version) {
            return Err(format!(
                "{its} speaks version {} of the protocol between nodes, and {mine} versions \
                 {PROTOCOL_VERSION_MIN} to {}: upgrade the older of the two",
                hello.version, me.version_max,
            ));
        }
        // Whoever asks who is here learns it from the answer, and can tell its operator.
        if let (Some(my_cluster), Some(its_cluster)) = (me.cluster_id, it.cluster_id)
            && my_cluster != its_cluster
            && hello.purpose != Some(Purpose::Greeting)
        {
            return Err(format!(
                "{its} belongs to the cluster {its_cluster}, and {mine} to the cluster \
                 {my_cluster}: check cluster.seeds on both"
            ));
        }
        // The metadata says which of two directories has a node.id. So the one that it names may
        // speak, and any other member may ask: only the metadata leader can tell it that it was
        // replaced and must stop.
        let is_recorded = self.nodes.get(&it.raft_id).is_some_and(|node| node.recorded.is_some());
        let may_ask = me.cluster_id.is_some()
            && it.cluster_id.is_some()
            && matches!(hello.purpose, Some(Purpose::Greeting | Purpose::Questions));
        if !is_recorded
            && !may_ask
            && let Some(namesake) = self.namesake(me, it)
        {
            return Err(format!(
                "node.id {} is taken: the node at {} has it, and the one at {} too, which has \
                 another data directory. Give one of them another node.id",
                it.node_id, namesake.address, it.address,
            ));
        }
        match hello.purpose {
            None => Err(format!("{its} wants something that {mine} does not know")),
            Some(Purpose::Greeting) => Ok(Purpose::Greeting),
            Some(_) if me.cluster_id.is_none() => Err(format!("{mine} has no cluster yet")),
            Some(_) if it.cluster_id.is_none() => Err(format!("{its} has no cluster yet")),
            Some(purpose) => self.behind(me, it).map_or(Ok(purpose), Err),
        }
    }

    /// A living node with the same `node.id` and another directory.
    fn namesake<'a>(&'a self, me: &'a Introduction, it: &Introduction) -> Option<&'a Introduction> {
        let living = self.nodes.values().filter(|node| node.open > 0);
        let mut living = living.filter_map(|node| node.heard.as_ref()).chain([me]);
        living.find(|node| node.node_id == it.node_id && node.directory_id != it.directory_id)
    }

    /// Forgets somebody whom only a hello brought here, so that hellos can't fill the memory.
    fn make_room(&mut self) {
        if self.nodes.len() >= NODES_MAX {
            let stranger = self.nodes.iter().find(|(_, node)| node.is_gone());
            if let Some(raft_id) = stranger.map(|(raft_id, _)| *raft_id) {
                self.nodes.remove(&raft_id);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        discovery::{behind::incarnation, introduction::member},
        wire::{Kind, Welcome},
    };

    fn node(number: u8) -> Introduction {
        member(number, &format!("host{number}:9093"))
    }

    fn known(number: u8, address: &str) -> KnownPeer {
        let Introduction { raft_id, node_id, .. } = node(number);
        KnownPeer { raft_id, node_id, address: address.to_owned() }
    }

    #[test]
    fn a_node_is_looked_for_first_where_it_says_it_is() {
        let mut book = Book::default();
        book.hear_of(known(2, "told:1"));
        book.record(vec![known(2, "recorded:1")]);
        book.hear_of(known(2, "told:1"));
        assert_eq!(book.addresses(102), ["recorded:1", "told:1"]);
        assert!(book.hear(&node(2)) && !book.hear(&node(2)), "only the first hello is news");
        assert_eq!(book.addresses(102), ["host2:9093", "recorded:1", "told:1"]);
        assert_eq!(book.heard(), [known(2, "host2:9093")]);
        for (ip, last) in [("10.0.0.2", "10.0.0.2:9093"), ("::ffff:10.0.0.3", "10.0.0.3:9093")] {
            book.comes_from(&node(2), ip.parse().expect("an address"));
            assert_eq!(book.addresses(102), ["host2:9093", "recorded:1", "told:1", last]);
        }
        let addresses = "host2:9093, recorded:1, told:1, 10.0.0.3:9093".to_owned();
        assert_eq!(book.name(102), Some((2, addresses)));
        assert_eq!((book.addresses(103), book.name(103)), (Vec::new(), None));
    }

    #[test]
    fn who_left_the_cluster_is_forgotten_once_it_is_gone() {
        let mut book = Book::default();
        book.hear(&node(2));
        book.count(102, true);
        book.record(vec![known(3, "host3:9093")]);
        assert_eq!(book.raft_ids(), [102, 103]);
        book.count(102, false);
        book.record(Vec::new());
        assert_eq!(book.raft_ids(), [0_u64; 0]);
    }

    #[test]
    fn whoever_holds_a_connection_or_was_never_here_has_not_died() {
        let mut book = Book::default();
        book.record(vec![known(2, "host2:9093"), known(3, "host3:9093")]);
        book.look(103, true);
        assert!(!book.has_died(103), "it may be about to start");
        book.count(102, true);
        book.look(102, true);
        assert!(!book.has_died(102), "only one direction is refused");
        book.count(102, false);
        assert!(book.has_died(102));
        assert_eq!(book.dead(), [BrokerId(2)]);
        book.look(102, false);
        assert!(!book.has_died(102), "it is back");
    }

    #[test]
    fn a_directory_whose_place_another_took_is_forgotten() {
        let mut book = Book::default();
        book.hear(&node(2));
        assert!(book.hear_of(known(2, "told:1")) && !book.hear_of(known(2, "told:1")));
        book.is_not_at(102, "host2:9093");
        assert_eq!(book.addresses(102), ["told:1"]);
        book.is_not_at(102, "told:1");
        assert_eq!(book.raft_ids(), [0_u64; 0]);
    }

    #[test]
    fn a_member_that_has_forgotten_a_start_may_only_ask_who_is_here() {
        let start =
            |start| Introduction { incarnation_id: incarnation(start, Uuid([7; 16])), ..node(2) };
        let mut book = Book::default();
        book.record(vec![known(2, "host2:9093")]);
        book.remember(102, start(5).incarnation_id);
        for (it, purpose, may) in [
            (start(5), Purpose::Urgent, true),
            (start(6), Purpose::Urgent, true),
            (start(4), Purpose::Urgent, false),
            (start(4), Purpose::Questions, false),
            (start(4), Purpose::Greeting, true),
            (Introduction { generation: 1, ..start(5) }, Purpose::Urgent, false),
            (Introduction { generation: 1, ..start(5) }, Purpose::Greeting, true),
        ] {
            let me = it.clone();
            let hello =
                Hello { version: PROTOCOL_VERSION_MIN, purpose: Some(purpose), me, wanted: None };
            assert_eq!(book.judge(&node(1), &hello).is_ok(), may, "{purpose:?} of {it:?}");
        }
    }

    #[test]
    fn hellos_of_strangers_do_not_fill_the_memory() {
        let mut book = Book::default();
        book.record(vec![known(0, "host0:9093")]);
        for raft_id in 1000..1000 + 2 * NODES_MAX as u64 {
            book.hear(&Introduction { raft_id, ..node(1) });
        }
        assert_eq!(book.nodes.len(), NODES_MAX);
        assert_eq!(book.addresses(100), ["host0:9093"]);
    }

    #[test]
    fn a_welcome_has_room_for_what_a_full_book_says_and_members_come_first() {
        let mut book = Book::default();
        let address = format!("{}:65535", "a".repeat(253));
        let last = u64::MAX;
        for raft_id in last - 2 * NODES_MAX as u64..=last {
            let node_id = BrokerId(-1); // takes most bytes
            book.hear(&Introduction { raft_id, node_id, address: address.clone(), ..node(2) });
            book.count(raft_id, true);
        }
        book.record(vec![KnownPeer { raft_id: last, ..known(2, &address) }]);
        let known = book.heard();
        assert_eq!((known.len(), known[0].raft_id), (NODES_MAX, last));
        let bytes =
            Welcome { me: node(1), known, has_forgotten: true, stored: None }.frame().body.len();
        let longest_me = Kind::Hello.bytes_max();
        assert!(bytes + longest_me <= Kind::Welcome.bytes_max(), "{bytes} bytes");
    }

    #[test]
    fn of_two_directories_with_one_node_id_the_recorded_one_may_speak_and_the_other_ask() {
        let replaced = Introduction { raft_id: 999, directory_id: Uuid([99; 16]), ..node(2) };
        let without_cluster = Introduction { cluster_id: None, ..replaced.clone() };
        let mut book = Book::default();
        for it in [&node(2), &replaced] {
            book.hear(it);
            book.count(it.raft_id, true);
        }
        book.record(vec![known(2, "host2:9093")]);
        for (it, purpose, may) in [
            (&node(2), Purpose::Urgent, true),
            (&node(2), Purpose::Greeting, true),
            (&replaced, Purpose::Urgent, false),
            (&replaced, Purpose::Appends, false),
            (&replaced, Purpose::Snapshots, false),
            (&replaced, Purpose::Questions, true),
            (&replaced, Purpose::Greeting, true),
            (&without_cluster, Purpose::Greeting, false),
        ] {
            let (version, me) = (PROTOCOL_VERSION_MIN, it.clone());
            let hello = Hello { version, purpose: Some(purpose), me, wanted: None };
            let judged = book.judge(&node(1), &hello);
            assert_eq!(judged.is_ok(), may, "{purpose:?} of {it:?}: {judged:?}");
        }
    }

    #[test]
    fn a_hello_is_refused_with_what_both_sides_must_know() {
        let mut book = Book::default();
        book.hear(&node(2));
        book.count(102, true);
        book.hear(&node(3)); // gone since
        let hello = |me: Introduction| Hello {
            version: PROTOCOL_VERSION_MIN,
            purpose: Some(Purpose::Urgent),
            me,
            wanted: None,
        };
        let moved = |number, directory| Introduction {
            directory_id: Uuid([directory; 16]),
            address: "new:1".to_owned(),
            ..node(number)
        };
        let other_cluster = Introduction { cluster_id: Some(Uuid([9; 16])), ..node(4) };
        let without_cluster = Introduction { cluster_id: None, ..node(4) };
        let greeting = Some(Purpose::Greeting);
        let who_is_here = |me| Hello { purpose: greeting, ..hello(me) };
        let my_version = format!("versions 3 to {}", crate::PROTOCOL_VERSION);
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
            match (book.judge(&node(1), &hello), expected) {
                (Err(why), Err(parts)) => {
                    assert!(parts.iter().all(|part| why.contains(part)), "{why}");
                }
                (judged, expected) => assert_eq!(judged, expected.map_err(|e| e.concat())),
            }
        }
    }
}
