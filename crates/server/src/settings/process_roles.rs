//! Completes and checks the files of Kafka's brokers and controllers, which have one role each.

use tidelog_broker::{NodeSettings, config::listeners::Listeners};

use super::{Diagnostic, LoadedSettings, addresses::with_host_name};

/// The settings that Kafka reads on a broker when it creates a topic automatically.
const CREATION_KEYS: [&str; 9] = [
    "num.partitions",
    "default.replication.factor",
    "offsets.topic.num.partitions",
    "offsets.topic.replication.factor",
    "offsets.topic.segment.bytes",
    "transaction.state.log.min.isr",
    "transaction.state.log.num.partitions",
    "transaction.state.log.replication.factor",
    "transaction.state.log.segment.bytes",
];

impl LoadedSettings {
    /// Makes a controller advertise this machine's name if no setting has its host, as Kafka does.
    pub(super) fn advertise_controller_host(&mut self) {
        let broker = &mut self.settings.broker;
        let (Ok(listeners), Ok(seeds)) = (Listeners::read(broker), broker.seeds()) else { return };
        let own = listeners.controller_listener(broker);
        let has_no_host = listeners.clients.is_empty()
            && broker.advertised_listeners.is_empty()
            && matches!(own.address.host.as_str(), "" | "0.0.0.0" | "::");
        if has_no_host && broker.unreachable(&seeds, &own).is_some() {
            let listener = format!("{}://:{}", own.name, own.address.port);
            broker.advertised_listeners = with_host_name(&listener);
        }
    }

    /// Warns where a broker's file means something else than in Kafka.
    pub(super) fn warn_about_broker_file(&mut self) {
        let (settings, broker) = (&self.settings, &self.settings.broker);
        let Some(listeners) = Listeners::read(broker).ok().filter(|_| broker.is_only_broker())
        else {
            return;
        };
        if listeners.may_choose_node_port(broker) {
            let own = listeners.controller_listener(broker);
            let text = format!(
                "unlike in Kafka, a broker also listens for other nodes: on {}, or on a free port \
                 if that port is in use or a controller shares the machine. To use a fixed port, \
                 as a firewall needs, add {}://HOST:PORT to listeners",
                own.address, own.name
            );
            self.warnings.push(Diagnostic { origin: self.origin("listeners").clone(), text });
        }
        let defaults = NodeSettings::default();
        for key in CREATION_KEYS.into_iter().filter(|key| settings.get(key) != defaults.get(key)) {
            let text = format!("controllers create all topics: set {key} on the controllers too");
            self.warnings.push(Diagnostic { origin: self.origin(key).clone(), text });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns where a node listens for other nodes and what it advertises, or its problem's key.
    fn node_addresses(lines: &str) -> String {
        let mut loaded = LoadedSettings::default();
        for (key, value) in lines.split_whitespace().filter_map(|line| line.split_once('=')) {
            loaded.settings.set(key, value).unwrap();
        }
        loaded.advertise_controller_host();
        let broker = &loaded.settings.broker;
        assert!(!broker.is_standalone(), "{lines}");
        let own = Listeners::read(broker).unwrap().controller_listener(broker);
        match broker.cluster_problems().first() {
            Some(problem) => problem.key.to_owned(),
            None => format!("{} ://{}", own.address, own.advertised.unwrap()),
        }
    }

    #[test]
    fn a_node_with_one_role_finds_its_address_in_kafkas_file() {
        let controller = "process.roles=controller listeners=CONTROLLER://:9093";
        let broker = "process.roles=broker node.id=4 listeners=SSL://:9092,PLAINTEXT://:19092 \
                      advertised.listeners=SSL://localhost:9092,PLAINTEXT://b:19092";
        let of_machine = format!(":9093 {}", with_host_name("://:9093"));
        for (file, more, expected) in [
            (controller, "cluster.seeds=1@c:9093", ":9093 ://c:9093"),
            (controller, "cluster.seeds=localhost:9093", ":9093 ://localhost:9093"),
            (controller, "cluster.seeds=c:9093", &of_machine),
            (broker, "cluster.seeds=c:9093,d:9093", "b:9093 ://b:9093"),
            (broker, "cluster.seeds=1@b:9093", "b:9093 ://b:9093"),
            (
                broker,
                "cluster.seeds=c:1 listener.security.protocol.map=CONTROLLER:SSL",
                ":9093 ://b:9093",
            ),
            (broker, "cluster.seeds=4@b:9093", "process.roles"),
            (broker, "", "process.roles"),
        ] {
            assert_eq!(node_addresses(&format!("{file} {more}")), expected, "{file} {more}");
        }
    }
}
