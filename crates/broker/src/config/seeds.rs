//! Parses `cluster.seeds`, the addresses at which the nodes of a cluster find each other.

use std::{fmt, net::IpAddr};

use tidelog_types::BrokerId;

use super::{
    BrokerSettings, Endpoint,
    listeners::{ListenerProblem, Listeners, is_wildcard, parts},
    locations::host_and_port,
};

const SEEDS: &str = "cluster.seeds";
const FORM: &str = "expected HOST:PORT of a controller listener, such as kafka-1:9093";

/// One entry of `cluster.seeds`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Seed {
    /// The node id, if the entry has the `id@host:port` form of Kafka's `controller.quorum.voters`.
    pub node_id: Option<BrokerId>,
    /// The address of the node's controller listener.
    pub address: Endpoint,
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.host.contains(':') {
            true => write!(f, "[{}]:{}", self.host, self.port),
            false => write!(f, "{}:{}", self.host, self.port),
        }
    }
}

impl BrokerSettings {
    /// Parses `cluster.seeds`. The list is empty on a standalone node.
    ///
    /// # Errors
    /// Returns every entry that is not a valid address or is a duplicate.
    pub fn seeds(&self) -> Result<Vec<Seed>, Vec<ListenerProblem>> {
        let (mut seeds, mut problems): (Vec<Seed>, _) = (Vec::new(), Vec::new());
        for text in parts(&self.cluster_seeds) {
            let mut reject =
                |problem: &str| problems.push(ListenerProblem::new(SEEDS, text, problem));
            match seed(text) {
                None => reject(FORM),
                Some(seed) if seeds.iter().any(|other| other.address == seed.address) => {
                    reject("the address is listed twice: list each node once");
                }
                Some(seed)
                    if seed.node_id.is_some()
                        && seeds.iter().any(|other| other.node_id == seed.node_id) =>
                {
                    reject("two nodes have this id: node ids must be unique");
                }
                Some(seed) => seeds.push(seed),
            }
        }
        if problems.is_empty() { Ok(seeds) } else { Err(problems) }
    }

    /// Returns whether the only seed is certainly this node, as in Kafka's single-node
    /// configuration.
    #[must_use]
    pub fn is_only_seed(&self) -> bool {
        let Ok(seeds) = self.seeds() else { return false };
        let [Seed { node_id, address }] = &seeds[..] else { return false };
        if let Some(node_id) = node_id {
            return node_id.0 == self.node_id;
        }
        let Ok(listeners) = Listeners::read(self) else { return false };
        if listeners.may_choose_node_port(self) {
            return false;
        }
        let own = listeners.controller_listener(self);
        let is_own_port = own.address.port == address.port;
        own.advertised.as_ref() == Some(address) || is_own_port && is_loopback(&address.host)
    }
}

fn seed(text: &str) -> Option<Seed> {
    let (node_id, address) = match text.split_once('@') {
        Some((node_id, address)) => (Some(BrokerId(node_id.parse().ok()?)), address),
        None => (None, text),
    };
    let address = host_and_port(address)?;
    let is_valid = address.port != 0 && !is_wildcard(&address.host);
    is_valid.then_some(Seed { node_id, address })
}

/// Returns whether `host` is `localhost` or a loopback address.
pub(super) fn is_loopback(host: &str) -> bool {
    host.eq_ignore_ascii_case("localhost") || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(seeds: &str) -> BrokerSettings {
        BrokerSettings { cluster_seeds: seeds.to_owned(), ..BrokerSettings::default() }
    }

    #[test]
    fn seeds_are_parsed_in_kafkas_formats_and_every_error_is_reported() {
        for (text, expected) in [
            ("", Ok(vec![])),
            ("a:1, [::1]:2,", Ok(vec!["a:1", "[::1]:2"])),
            ("1@a:1,2@b:1", Ok(vec!["1@a:1", "2@b:1"])),
            ("a,:1,0.0.0.0:1,a:0,x@a:1", Err([FORM; 5].to_vec())),
            ("a:1,b:1,a:1", Err(vec!["the address is listed twice: list each node once"])),
            ("1@a:1,1@b:1", Err(vec!["two nodes have this id: node ids must be unique"])),
        ] {
            let shown = |Seed { node_id, address }: Seed| match node_id {
                Some(node_id) => format!("{node_id}@{address}"),
                None => address.to_string(),
            };
            let read = settings(text).seeds();
            let read = read.map(|seeds| seeds.into_iter().map(shown).collect::<Vec<_>>());
            let read = read.map_err(|problems| {
                problems.into_iter().map(|problem| problem.problem).collect::<Vec<_>>()
            });
            let owned = |texts: Vec<&str>| texts.into_iter().map(str::to_owned).collect();
            assert_eq!(read, expected.map(owned).map_err(owned), "{text}");
        }
    }

    #[test]
    fn a_node_detects_that_it_is_its_own_only_seed() {
        let both = "PLAINTEXT://:9092,CONTROLLER://:9093";
        for (seeds, listeners, expected) in [
            ("localhost:9093", both, true),
            ("127.0.0.1:9093", "PLAINTEXT://:9092", true),
            ("1@kafka:9093", both, true),
            ("kafka:9093", "PLAINTEXT://:9092,CONTROLLER://kafka:9093", true),
            ("localhost:9094", both, false),
            ("2@localhost:9093", both, false),
            ("kafka:9093", both, false),
            ("localhost:9093,localhost:9094", both, false),
            ("", both, false),
        ] {
            let settings = BrokerSettings { listeners: listeners.to_owned(), ..settings(seeds) };
            assert_eq!(settings.is_only_seed(), expected, "{seeds} {listeners}");
        }
    }
}
