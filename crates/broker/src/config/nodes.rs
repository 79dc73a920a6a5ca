//! Where the other nodes of a cluster connect to this one, and which settings must fit together.

use tidelog_metadata::record::SecurityProtocol;

use super::{
    BrokerSettings, Endpoint,
    listeners::{
        CONTROLLER, ListenerConfig, ListenerProblem, Listeners, advertised_as, is_every_address,
        parts,
    },
    seeds::{Seed, is_loopback},
    timeouts::HEARTBEATS_PER_TIMEOUT,
};

/// The port for other nodes where nobody chooses one.
const PORT: u16 = 9093;

impl Listeners {
    /// Where other nodes connect. If `listeners` does not have it, it listens where clients find
    /// this node, and never on every address.
    #[must_use]
    pub fn for_nodes(&self, settings: &BrokerSettings) -> ListenerConfig {
        let opened = self.controllers.first();
        let named = parts(&settings.controller_listener_names).next().unwrap_or(CONTROLLER);
        let name = opened.map_or_else(|| named.to_ascii_uppercase(), |opened| opened.name.clone());
        let clients = self.clients.iter().find_map(|client| client.advertised.as_ref());
        let client_host = clients.map_or_else(|| "localhost".to_owned(), |told| told.host.clone());
        let told = advertised_as(settings, &name).or_else(|| own_seed(settings));
        let address = opened.map(|opened| opened.address.clone()).unwrap_or_else(|| {
            let port = told.as_ref().map_or(PORT, |told| told.port);
            Endpoint { host: client_host.clone(), port }
        });
        let told = told.unwrap_or_else(|| {
            let is_vague = is_every_address(&address.host);
            let host = if is_vague { client_host } else { address.host.clone() };
            Endpoint { host, port: address.port }
        });
        ListenerConfig {
            name,
            address,
            ipv6_only: opened.is_some_and(|opened| opened.ipv6_only),
            security_protocol: SecurityProtocol::Plaintext,
            advertised: Some(told),
        }
    }
}

impl BrokerSettings {
    /// Whether this node has no others to find.
    #[must_use]
    pub fn is_alone(&self) -> bool {
        self.seeds().is_ok_and(|seeds| seeds.is_empty()) || self.is_only_seed()
    }

    /// What keeps this node from working with those of `cluster.seeds`. Nothing where it is alone.
    #[must_use]
    pub fn cluster_problems(&self) -> Vec<ListenerProblem> {
        let seeds = match self.seeds() {
            Ok(_) if self.is_alone() => return Vec::new(),
            Ok(seeds) => seeds,
            Err(problems) => return problems,
        };
        let mut problems = Vec::new();
        if let Ok(listeners) = Listeners::read(self) {
            let own = listeners.for_nodes(self);
            let told = own.advertised.as_ref().expect("other nodes are always told");
            problems.extend(self.namesake(&seeds, told));
            // One seed alone may be this machine under another name.
            if seeds.len() > 1 {
                problems.extend(self.unreachable(&seeds, &own));
            }
        }
        let heartbeat = self.broker_heartbeat_interval_ms;
        let (name, timeout) = match (self.broker_silence_timeout_ms, self.broker_session_timeout_ms)
        {
            (silence, session) if silence < session => ("broker.silence.timeout.ms", silence),
            (_, session) => ("broker.session.timeout.ms", session),
        };
        if heartbeat > timeout / i32::from(HEARTBEATS_PER_TIMEOUT) {
            let problem = format!(
                "expected at most a third of {name}, which is {timeout}: a node would be taken for \
                 dead after one or two heartbeats that come late"
            );
            let (key, value) = ("broker.heartbeat.interval.ms", heartbeat.to_string());
            problems.push(ListenerProblem::new(key, &value, problem));
        }
        problems
    }

    /// The listener for other nodes, where it listens on every address of this machine: whoever
    /// reaches its port can speak there.
    #[must_use]
    pub fn open_to_all(&self) -> Option<ListenerConfig> {
        let seeds = self.seeds().ok().filter(|_| !self.is_alone())?;
        let own = Listeners::read(self).ok()?.for_nodes(self);
        let is_opened = self.unreachable(&seeds, &own).is_none();
        (is_opened && is_every_address(&own.address.host)).then_some(own)
    }

    /// Other machines would look for this node on themselves.
    #[must_use]
    pub fn unreachable(&self, seeds: &[Seed], own: &ListenerConfig) -> Option<ListenerProblem> {
        let told = own.advertised.as_ref()?;
        let other = seeds.iter().find(|seed| !is_loopback(&seed.address.host))?;
        is_loopback(&told.host).then(|| {
            let (name, port) = (&own.name, told.port);
            let problem = format!(
                "other machines can't reach this node at {told}: set advertised.listeners to a \
                 name that they know, as in PLAINTEXT://HOST:9092,{name}://HOST:{port}"
            );
            ListenerProblem::new("cluster.seeds", &other.address.to_string(), problem)
        })
    }

    /// This node's own address with the number of another one.
    fn namesake(&self, seeds: &[Seed], told: &Endpoint) -> Option<ListenerProblem> {
        let own = seeds.iter().find(|seed| seed.address == *told)?;
        let number = own.node_id.filter(|number| number.0 != self.node_id)?;
        let problem =
            format!("this is node {}: set node.id to {number}, or mend the list", { self.node_id });
        Some(ListenerProblem::new("cluster.seeds", &format!("{number}@{told}"), problem))
    }
}

/// Where a list with numbers, as in Kafka's `controller.quorum.voters`, has this node.
fn own_seed(settings: &BrokerSettings) -> Option<Endpoint> {
    let seeds = settings.seeds().ok()?;
    let own = |seed: &Seed| seed.node_id.is_some_and(|number| number.0 == settings.node_id);
    seeds.into_iter().find(own).map(|seed| seed.address)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `listeners`, `advertised.listeners` and `cluster.seeds` of node 1.
    fn settings([listeners, advertised, seeds]: [&str; 3]) -> BrokerSettings {
        BrokerSettings {
            listeners: listeners.to_owned(),
            advertised_listeners: advertised.to_owned(),
            cluster_seeds: seeds.to_owned(),
            ..BrokerSettings::default()
        }
    }

    #[test]
    fn other_nodes_find_this_one_where_clients_do_unless_told_otherwise() {
        const SEEDS: &str = "a:9093,b:9093";
        const BOTH: &str = "PLAINTEXT://:9092,CONTROLLER://:19093";
        for (given, listens, told) in [
            (["PLAINTEXT://:9092", "", SEEDS], "localhost:9093", "localhost:9093"),
            (["PLAINTEXT://:9092", "PLAINTEXT://a:9092", SEEDS], "a:9093", "a:9093"),
            (["PLAINTEXT://10.0.0.1:1", "", SEEDS], "10.0.0.1:9093", "10.0.0.1:9093"),
            ([BOTH, "PLAINTEXT://a:9092", SEEDS], ":19093", "a:19093"),
            ([BOTH, "PLAINTEXT://a:9092,CONTROLLER://b:1", SEEDS], ":19093", "b:1"),
            (["PLAINTEXT://:9092,CONTROLLER://b:1", "PLAINTEXT://a:1", SEEDS], "b:1", "b:1"),
            // Kafka's list of voters says where each of them is.
            ([BOTH, "PLAINTEXT://a:9092", "1@c:5,2@d:5"], ":19093", "c:5"),
            (["PLAINTEXT://:9092", "PLAINTEXT://a:9092", "1@c:5,2@d:5"], "a:5", "c:5"),
        ] {
            let settings = settings(given);
            let listeners = Listeners::read(&settings).expect("lawful listeners");
            let found = listeners.for_nodes(&settings);
            let advertised = found.advertised.expect("an address").to_string();
            let expected = ("CONTROLLER".to_owned(), listens.to_owned(), told.to_owned());
            assert_eq!((found.name, found.address.to_string(), advertised), expected, "{given:?}");
        }
    }

    #[test]
    fn what_keeps_nodes_from_working_together_is_told_before_a_start() {
        let heartbeat = BrokerSettings {
            broker_heartbeat_interval_ms: 1001,
            ..settings(["PLAINTEXT://:1", "", "localhost:9093,localhost:9094"])
        };
        let alone = BrokerSettings { cluster_seeds: String::new(), ..heartbeat.clone() };
        for (settings, expected) in [
            (alone, &[][..]),
            (heartbeat, &["broker.heartbeat.interval.ms = \"1001\": expected at most a third"]),
            (settings(["PLAINTEXT://:1", "", "a:9093"]), &[]),
            (settings(["PLAINTEXT://:1", "PLAINTEXT://a:1", "a:9093,b:9093"]), &[]),
            (
                settings(["PLAINTEXT://:1", "", "a:9093,b:9093"]),
                &["cluster.seeds = \"a:9093\": other machines can't reach this node at \
                   localhost:9093: set advertised.listeners"],
            ),
            (
                settings(["PLAINTEXT://:1", "PLAINTEXT://a:1", "2@a:9093,3@b:9093"]),
                &["cluster.seeds = \"2@a:9093\": this is node 1: set node.id to 2, or mend"],
            ),
            (settings(["PLAINTEXT://:1", "", "a"]), &["cluster.seeds = \"a\": expected HOST:PORT"]),
        ] {
            let found = settings.cluster_problems();
            assert_eq!(found.len(), expected.len(), "{found:?}");
            for (problem, expected) in found.iter().zip(expected) {
                assert!(problem.to_string().starts_with(expected), "{problem}");
            }
        }
    }
}
