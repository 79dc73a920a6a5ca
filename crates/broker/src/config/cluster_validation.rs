//! Derives the controller listener, and validates the settings that a cluster depends on.

use tidelog_metadata::record::SecurityProtocol;

use super::{
    BrokerSettings, Endpoint,
    heartbeat_fencing_timeouts::HEARTBEATS_PER_TIMEOUT,
    listeners::{ListenerConfig, ListenerProblem, Listeners, advertised_as, is_wildcard},
    seeds::{Seed, is_loopback},
};

/// The default port of the controller listener.
const PORT: u16 = 9093;

impl Listeners {
    /// Returns the listener that other nodes connect to. If `listeners` doesn't have one, it binds
    /// to the host that is advertised to clients, never to an unauthenticated wildcard address.
    #[must_use]
    pub fn controller_listener(&self, settings: &BrokerSettings) -> ListenerConfig {
        let declared = self.controllers.first();
        let name = self.for_nodes.0.clone();
        // In a Kafka broker's file, only this listener is known to be reachable by other nodes.
        let inter_broker = self.inter_broker(settings).filter(|_| settings.is_only_broker());
        let inter_broker =
            inter_broker.and_then(|(name, _)| self.clients.iter().find(|it| it.name == name));
        let security_protocol = self.node_protocol(settings);
        let clients = inter_broker
            .into_iter()
            .chain(&self.clients)
            .find_map(|client| client.advertised.as_ref());
        let client_host =
            clients.map_or_else(|| "localhost".to_owned(), |advertised| advertised.host.clone());
        let advertised = advertised_as(settings, &name).or_else(|| own_seed(settings));
        let address = declared.map(|declared| declared.address.clone()).unwrap_or_else(|| {
            let port = advertised.as_ref().map_or(PORT, |advertised| advertised.port);
            let is_protected = security_protocol != SecurityProtocol::Plaintext;
            let host = inter_broker.map(|listener| &listener.address.host);
            let host = host.filter(|host| is_protected || !is_wildcard(host));
            Endpoint { host: host.unwrap_or(&client_host).clone(), port }
        });
        let advertised = advertised.unwrap_or_else(|| {
            let is_unspecified = declared.is_none() || is_wildcard(&address.host);
            let host = if is_unspecified { client_host } else { address.host.clone() };
            Endpoint { host, port: address.port }
        });
        ListenerConfig {
            name,
            address,
            ipv6_only: declared.is_some_and(|declared| declared.ipv6_only),
            security_protocol,
            advertised: Some(advertised),
        }
    }

    /// Returns whether this is a broker whose settings name no port for other nodes, as in Kafka.
    #[must_use]
    pub fn may_choose_node_port(&self, settings: &BrokerSettings) -> bool {
        let named = advertised_as(settings, &self.for_nodes.0).or_else(|| own_seed(settings));
        settings.is_only_broker() && self.controllers.is_empty() && named.is_none()
    }
}

impl BrokerSettings {
    /// Returns whether this node is standalone: it has both roles, and no seed but itself.
    #[must_use]
    pub fn is_standalone(&self) -> bool {
        self.only_role().is_none()
            && (self.seeds().is_ok_and(|seeds| seeds.is_empty()) || self.is_only_seed())
    }

    /// Returns the problems that keep this node from forming a cluster with `cluster.seeds`. A
    /// standalone node has none.
    #[must_use]
    pub fn cluster_problems(&self) -> Vec<ListenerProblem> {
        let seeds = match self.seeds() {
            Ok(_) if self.is_standalone() => return Vec::new(),
            Ok(seeds) => seeds,
            Err(problems) => return problems,
        };
        let mut problems = Vec::from_iter(self.missing_controllers());
        if let Ok(listeners) = Listeners::read(self) {
            let own = listeners.controller_listener(self);
            let advertised =
                own.advertised.as_ref().expect("the controller listener must be advertised");
            if !listeners.may_choose_node_port(self) {
                problems.extend(self.seed_id_mismatch(&seeds, advertised));
            }
            let unprotected = listeners.unprotected_nodes(self);
            problems.extend(unprotected.or_else(|| self.unchecked_node_principals()));
            // A single seed may be this machine under another name.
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
                "expected at most a third of {name}, which is {timeout}: a node would be fenced \
                 after one or two late heartbeats"
            );
            let (key, value) = ("broker.heartbeat.interval.ms", heartbeat.to_string());
            problems.push(ListenerProblem::new(key, &value, problem));
        }
        problems
    }

    /// Returns the controller listener if it binds to a wildcard address without TLS or a login.
    /// Any host that can reach its port can then act as a peer.
    #[must_use]
    pub fn exposed_controller_listener(&self) -> Option<ListenerConfig> {
        let seeds = self.seeds().ok().filter(|_| !self.is_standalone())?;
        let own = Listeners::read(self).ok()?.controller_listener(self);
        let is_reachable = self.unreachable(&seeds, &own).is_none();
        let is_open =
            is_wildcard(&own.address.host) && own.security_protocol == SecurityProtocol::Plaintext;
        (is_reachable && is_open).then_some(own)
    }

    /// Returns a problem if this node advertises a loopback address although a seed is remote.
    #[must_use]
    pub fn unreachable(&self, seeds: &[Seed], own: &ListenerConfig) -> Option<ListenerProblem> {
        let advertised = own.advertised.as_ref()?;
        let other = seeds.iter().find(|seed| !is_loopback(&seed.address.host))?;
        is_loopback(&advertised.host).then(|| {
            let (name, port) = (&own.name, advertised.port);
            let problem = format!(
                "other machines can't reach this node at {advertised}: set advertised.listeners to \
                 a name that they know, as in PLAINTEXT://HOST:9092,{name}://HOST:{port}"
            );
            ListenerProblem::new("cluster.seeds", &other.address.to_string(), problem)
        })
    }

    /// Returns a problem if a seed has this node's address but another node id.
    fn seed_id_mismatch(&self, seeds: &[Seed], advertised: &Endpoint) -> Option<ListenerProblem> {
        let own = seeds.iter().find(|seed| seed.address == *advertised)?;
        let number = own.node_id.filter(|number| number.0 != self.node_id)?;
        let problem = format!(
            "the entry has this node's address, but this is node {}: set node.id to {number}, or \
             correct the list",
            self.node_id
        );
        Some(ListenerProblem::new("cluster.seeds", &format!("{number}@{advertised}"), problem))
    }
}

/// Returns this node's address from a seed list with node ids, like Kafka's
/// `controller.quorum.voters`.
fn own_seed(settings: &BrokerSettings) -> Option<Endpoint> {
    let seeds = settings.seeds().ok()?;
    let own = |seed: &Seed| seed.node_id.is_some_and(|number| number.0 == settings.node_id);
    seeds.into_iter().find(own).map(|seed| seed.address)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds the settings of node 1 from `listeners`, `advertised.listeners` and `cluster.seeds`.
    fn settings([listeners, advertised, seeds]: [&str; 3]) -> BrokerSettings {
        BrokerSettings {
            listeners: listeners.to_owned(),
            advertised_listeners: advertised.to_owned(),
            cluster_seeds: seeds.to_owned(),
            ..BrokerSettings::default()
        }
    }

    #[test]
    fn the_controller_listener_uses_the_advertised_client_host_by_default() {
        const SEEDS: &str = "a:9093,b:9093";
        const BOTH: &str = "PLAINTEXT://:9092,CONTROLLER://:19093";
        for (given, listens, expected_advertised) in [
            (["PLAINTEXT://:9092", "", SEEDS], "localhost:9093", "localhost:9093"),
            (["PLAINTEXT://:9092", "PLAINTEXT://a:9092", SEEDS], "a:9093", "a:9093"),
            (["PLAINTEXT://10.0.0.1:1", "", SEEDS], "10.0.0.1:9093", "10.0.0.1:9093"),
            ([BOTH, "PLAINTEXT://a:9092", SEEDS], ":19093", "a:19093"),
            ([BOTH, "PLAINTEXT://a:9092,CONTROLLER://b:1", SEEDS], ":19093", "b:1"),
            (["PLAINTEXT://:9092,CONTROLLER://b:1", "PLAINTEXT://a:1", SEEDS], "b:1", "b:1"),
            // A seed list with node ids, as in Kafka, gives this node's advertised address.
            ([BOTH, "PLAINTEXT://a:9092", "1@c:5,2@d:5"], ":19093", "c:5"),
            (["PLAINTEXT://:9092", "PLAINTEXT://a:9092", "1@c:5,2@d:5"], "a:5", "c:5"),
        ] {
            let settings = settings(given);
            let listeners = Listeners::read(&settings).expect("valid listeners");
            let found = listeners.controller_listener(&settings);
            let advertised = found.advertised.expect("an address").to_string();
            let expected =
                ("CONTROLLER".to_owned(), listens.to_owned(), expected_advertised.to_owned());
            assert_eq!((found.name, found.address.to_string(), advertised), expected, "{given:?}");
        }
    }

    #[test]
    fn invalid_cluster_settings_are_reported_before_startup() {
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
                &["cluster.seeds = \"2@a:9093\": the entry has this node's address, but this is \
                   node 1: set node.id to 2, or correct"],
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
