//! Parses Kafka's listener settings into the addresses that a broker binds and advertises.
//!
//! All problems are reported, not only the first, so that the operator can fix them in one go.

use std::{collections::BTreeMap, net::IpAddr};

use tidelog_metadata::record::SecurityProtocol;

use super::{BrokerSettings, Endpoint, locations::host_and_port};

const LISTENERS: &str = "listeners";
const ADVERTISED: &str = "advertised.listeners";
const PROTOCOLS: &str = "listener.security.protocol.map";
const CONTROLLERS: &str = "controller.listener.names";
/// The default name of the controller listener.
pub const CONTROLLER: &str = "CONTROLLER";
const FORM: &str = "expected NAME://HOST:PORT, such as PLAINTEXT://localhost:9092";

/// All listeners of a broker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listeners {
    /// The client listeners, in the order of `listeners`. Only a controller may have none.
    pub clients: Vec<ListenerConfig>,
    /// The listeners in `controller.listener.names`, in that order. A standalone node opens none of
    /// them. In a cluster, other nodes connect to the first.
    pub controllers: Vec<ListenerConfig>,
    /// The name and the configured protocol of the listener for other nodes, which `listeners` may
    /// omit.
    pub(super) for_nodes: (String, SecurityProtocol),
}

/// The configuration of one listener.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListenerConfig {
    /// The listener name, in upper case.
    pub name: String,
    /// The bind address.
    pub address: Endpoint,
    /// Whether IPv4 on the same port belongs to another listener.
    pub ipv6_only: bool,
    /// The listener's security protocol.
    pub security_protocol: SecurityProtocol,
    /// The advertised address, in which port 0 stands for the bound port. `None` if
    /// `advertised.listeners` omits the listener: its clients then get an empty broker list.
    pub advertised: Option<Endpoint>,
}

/// One problem in the listener settings.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{key} = {value:?}: {problem}")]
pub struct ListenerProblem {
    /// The setting's key.
    pub key: &'static str,
    /// The part of the value that is invalid.
    pub value: String,
    /// A description of the problem and of the expected value.
    pub problem: String,
}

impl Listeners {
    /// Parses the listener settings with Kafka's semantics.
    ///
    /// # Errors
    /// Returns all problems, in the order in which they appear in the settings.
    pub fn read(settings: &BrokerSettings) -> Result<Listeners, Vec<ListenerProblem>> {
        let mut problems = Vec::new();
        let mut controller_names: Vec<String> =
            parts(&settings.controller_listener_names).map(str::to_ascii_uppercase).collect();
        if controller_names.is_empty() && !settings.cluster_seeds.is_empty() {
            controller_names.push(CONTROLLER.to_owned());
        }
        let protocols = protocols(settings, &controller_names, &mut problems);
        let declared = named_endpoints(LISTENERS, &settings.listeners, &mut problems);
        check_ports(&declared, &mut problems);
        let mut advertised = advertised(settings, &declared, &controller_names, &mut problems);
        let (mut clients, mut controllers) = (Vec::new(), Vec::new());
        for listener in &declared {
            let protocol = protocol_of(listener, &protocols, &mut problems);
            let (Some(address), Some(security_protocol)) = (&listener.endpoint, protocol) else {
                continue;
            };
            let is_controller = controller_names.contains(&listener.name);
            let listeners = if is_controller { &mut controllers } else { &mut clients };
            listeners.push(ListenerConfig {
                name: listener.name.clone(),
                address: address.clone(),
                ipv6_only: is_ipv6(address)
                    && declared.iter().any(|o| o.has_ipv4_port(address.port)),
                security_protocol,
                advertised: match &mut advertised {
                    Some(advertised) => advertised.remove(&listener.name),
                    None => Some(derived(address)),
                },
            });
        }
        if parts(&settings.listeners).next().is_none() {
            problems.push(ListenerProblem::new(LISTENERS, &settings.listeners, FORM));
        } else if problems.is_empty() && clients.is_empty() && !settings.is_only_controller() {
            let problem = format!("{CONTROLLERS} leaves no listener for clients");
            problems.push(ListenerProblem::new(LISTENERS, &settings.listeners, problem));
        }
        // Other nodes connect to the first name, whatever the order of `listeners`.
        controllers.sort_by_key(|it| controller_names.iter().position(|name| *name == it.name));
        if !problems.is_empty() {
            return Err(problems);
        }
        let name = controllers.first().map(|first| &first.name).or(controller_names.first());
        let name = name.map_or(CONTROLLER, String::as_str).to_owned();
        let protocol = protocols.get(&name).copied().flatten();
        let for_nodes = (name, protocol.unwrap_or(SecurityProtocol::Plaintext));
        Ok(Listeners { clients, controllers, for_nodes })
    }
}

impl ListenerConfig {
    /// Returns the advertised address, given the port that was actually bound.
    #[must_use]
    pub fn advertised_endpoint(&self, listening_port: u16) -> Option<Endpoint> {
        let Endpoint { host, port } = self.advertised.clone()?;
        Some(Endpoint { host, port: if port == 0 { listening_port } else { port } })
    }
}

impl ListenerProblem {
    pub(super) fn new(
        key: &'static str,
        value: &str,
        problem: impl Into<String>,
    ) -> ListenerProblem {
        ListenerProblem { key, value: value.to_owned(), problem: problem.into() }
    }
}

/// One entry in a list of listeners. It keeps its name even if its address is invalid, so that one
/// mistake is reported only once.
struct NamedEndpoint<'a> {
    /// The entry as the operator wrote it.
    text: &'a str,
    name: String,
    endpoint: Option<Endpoint>,
}

impl NamedEndpoint<'_> {
    fn has_ipv4_port(&self, port: u16) -> bool {
        self.endpoint.as_ref().is_some_and(|other| {
            other.port == port && port != 0 && matches!(other.host.parse(), Ok(IpAddr::V4(_)))
        })
    }
}

/// Splits a comma-separated list and trims its entries.
pub(super) fn parts(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|part| !part.is_empty())
}

/// Parses a list of `NAME://HOST:PORT` entries with unique names.
fn named_endpoints<'a>(
    key: &'static str,
    list: &'a str,
    problems: &mut Vec<ListenerProblem>,
) -> Vec<NamedEndpoint<'a>> {
    let mut endpoints: Vec<NamedEndpoint<'_>> = Vec::new();
    for text in parts(list) {
        let mut reject = |problem: String| problems.push(ListenerProblem::new(key, text, problem));
        let named = text.split_once("://").filter(|(name, _)| is_valid_name(name));
        let Some((name, address)) = named else {
            reject(FORM.to_owned());
            continue;
        };
        let name = name.to_ascii_uppercase();
        if endpoints.iter().any(|other| other.name == name) {
            reject(format!("{name} is listed twice: listener names must be unique"));
            continue;
        }
        let endpoint = endpoint(address).map_err(|expected| reject(format!("expected {expected}")));
        endpoints.push(NamedEndpoint { text, name, endpoint: endpoint.ok() });
    }
    endpoints
}

/// Checks a listener name. Names appear in setting keys and in metric labels.
fn is_valid_name(name: &str) -> bool {
    !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
}

fn endpoint(text: &str) -> Result<Endpoint, &'static str> {
    let Some((host, port)) = text.rsplit_once(':') else {
        return Err("a port after the host, such as PLAINTEXT://localhost:9092");
    };
    if port.parse::<u16>().is_err() {
        return Err("a port from 0 to 65535");
    }
    if host.parse::<std::net::Ipv6Addr>().is_ok() {
        return Err("brackets around an IPv6 address, such as PLAINTEXT://[::1]:9092");
    }
    host_and_port(text).ok_or("a name or an address as the host")
}

/// Returns the protocol of each listener name, or `None` for a name whose entry is invalid.
pub(super) fn protocols(
    settings: &BrokerSettings,
    controller_names: &[String],
    problems: &mut Vec<ListenerProblem>,
) -> BTreeMap<String, Option<SecurityProtocol>> {
    let map = &settings.listener_security_protocol_map;
    let mut by_name: BTreeMap<String, Option<SecurityProtocol>> = BTreeMap::new();
    for text in parts(map) {
        let mut reject =
            |problem: String| problems.push(ListenerProblem::new(PROTOCOLS, text, problem));
        let (name, protocol) = text.rsplit_once(':').unwrap_or((text, ""));
        let name = name.trim().to_ascii_uppercase();
        let protocol = SecurityProtocol::from_name(protocol.trim());
        if protocol.is_none() {
            reject(
                "expected NAME:PROTOCOL, the protocol being PLAINTEXT, SSL, SASL_PLAINTEXT or \
                 SASL_SSL"
                    .to_owned(),
            );
        }
        if by_name.get(&name).is_some_and(|other| *other != protocol) {
            reject(format!("{name} is listed twice: each listener has one protocol"));
        }
        by_name.insert(name, protocol);
    }
    for protocol in SecurityProtocol::ALL {
        by_name.entry(protocol.name().to_owned()).or_insert(Some(protocol));
    }
    if *map == BrokerSettings::default().listener_security_protocol_map {
        for name in controller_names {
            by_name.entry(name.clone()).or_insert(Some(SecurityProtocol::Plaintext));
        }
    }
    by_name
}

/// Returns the listener's protocol, or reports that it has none.
fn protocol_of(
    listener: &NamedEndpoint<'_>,
    protocols: &BTreeMap<String, Option<SecurityProtocol>>,
    problems: &mut Vec<ListenerProblem>,
) -> Option<SecurityProtocol> {
    let name = &listener.name;
    if let Some(protocol) = protocols.get(name) {
        return *protocol; // an invalid entry was reported for the protocol map
    }
    let problem = format!("{PROTOCOLS} has no entry for this listener: add {name}:PLAINTEXT there");
    problems.push(ListenerProblem::new(LISTENERS, listener.text, problem));
    None
}

/// Checks for duplicate ports. Only one IPv4 and one IPv6 listener may share a port.
fn check_ports(declared: &[NamedEndpoint<'_>], problems: &mut Vec<ListenerProblem>) {
    let mut by_port: BTreeMap<u16, Vec<&NamedEndpoint<'_>>> = BTreeMap::new();
    for listener in declared {
        let port = listener.endpoint.as_ref().map_or(0, |endpoint| endpoint.port);
        if port != 0 {
            by_port.entry(port).or_default().push(listener);
        }
    }
    for (port, listeners) in by_port.iter().filter(|(_, listeners)| listeners.len() > 1) {
        let of_ipv6 = listeners.iter().filter(|l| l.endpoint.as_ref().is_some_and(is_ipv6)).count();
        let of_ipv4 = listeners.iter().filter(|l| l.has_ipv4_port(*port)).count();
        if (listeners.len(), of_ipv4, of_ipv6) != (2, 1, 1) {
            let texts: Vec<&str> = listeners.iter().map(|listener| listener.text).collect();
            let problem = format!(
                "port {port} is used more than once: only an IPv4 and an IPv6 address can share a \
                 port"
            );
            problems.push(ListenerProblem::new(LISTENERS, &texts.join(","), problem));
        }
    }
}

fn is_ipv6(endpoint: &Endpoint) -> bool {
    matches!(endpoint.host.parse(), Ok(IpAddr::V6(_)))
}

/// Parses `advertised.listeners` into a map by name. Returns `None` if the setting is empty.
fn advertised(
    settings: &BrokerSettings,
    declared: &[NamedEndpoint<'_>],
    controller_names: &[String],
    problems: &mut Vec<ListenerProblem>,
) -> Option<BTreeMap<String, Endpoint>> {
    let list = &settings.advertised_listeners;
    parts(list).next()?;
    let mut by_name = BTreeMap::new();
    for NamedEndpoint { text, name, endpoint } in named_endpoints(ADVERTISED, list, problems) {
        let is_known = |name| declared.iter().any(|listener| listener.name == name);
        // Kafka brokers may advertise the controller listener without having it in `listeners`.
        if !declared.is_empty() && !is_known(name.as_str()) && !controller_names.contains(&name) {
            let names: Vec<&str> = declared.iter().map(|listener| listener.name.as_str()).collect();
            let names = names.join(", ");
            let problem = format!("{LISTENERS} does not have {name}, only {names}");
            problems.push(ListenerProblem::new(ADVERTISED, text, problem));
        }
        let Some(endpoint) = endpoint else { continue };
        if is_wildcard(&endpoint.host) {
            let problem = "expected a host that clients can reach";
            problems.push(ListenerProblem::new(ADVERTISED, text, problem));
        }
        by_name.insert(name, endpoint);
    }
    Some(by_name)
}

/// Returns a listener's address from `advertised.listeners`, even if `listeners` doesn't have it.
pub(super) fn advertised_as(settings: &BrokerSettings, name: &str) -> Option<Endpoint> {
    let advertised = named_endpoints(ADVERTISED, &settings.advertised_listeners, &mut Vec::new());
    advertised.into_iter().find(|advertised| advertised.name == name)?.endpoint
}

/// Derives a listener's default advertised address. A wildcard address is advertised as
/// `localhost`. That works for local clients; remote clients need an explicit name.
fn derived(address: &Endpoint) -> Endpoint {
    let everywhere = is_wildcard(&address.host);
    let host = if everywhere { "localhost".to_owned() } else { address.host.clone() };
    Endpoint { host, port: address.port }
}

/// Returns whether `host` is a wildcard address, which can be bound but not connected to.
pub(super) fn is_wildcard(host: &str) -> bool {
    host.is_empty() || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The values of `listeners`, `advertised.listeners`, `listener.security.protocol.map` and
    /// `controller.listener.names`. An empty map stands for the default.
    type Given = [&'static str; 4];

    fn read([listeners, advertised, map, controllers]: Given) -> Result<Listeners, Vec<String>> {
        let mut settings = BrokerSettings {
            listeners: listeners.to_owned(),
            advertised_listeners: advertised.to_owned(),
            controller_listener_names: controllers.to_owned(),
            ..BrokerSettings::default()
        };
        if !map.is_empty() {
            settings.listener_security_protocol_map = map.to_owned();
        }
        let problems = |problems: Vec<_>| problems.iter().map(ToString::to_string).collect();
        Listeners::read(&settings).map_err(problems)
    }

    /// Formats each listener as `NAME bind-address advertised-address`.
    fn format_listeners(listeners: &[ListenerConfig]) -> Vec<String> {
        let show = |listener: &ListenerConfig| {
            let Endpoint { host, port } = &listener.address;
            let only = if listener.ipv6_only { " (IPv6 only)" } else { "" };
            let advertised = listener
                .advertised_endpoint(49152)
                .map(|advertised| format!("{}:{}", advertised.host, advertised.port));
            let advertised = advertised.as_deref().unwrap_or("nothing");
            format!("{} {host}:{port}{only} {advertised}", listener.name)
        };
        listeners.iter().map(show).collect()
    }

    #[test]
    fn listeners_are_read_as_kafka_reads_them() {
        const MAPPED: &str = "PLAINTEXT:PLAINTEXT,PLAINTEXT_HOST:PLAINTEXT,CONTROLLER:PLAINTEXT";
        let cases: [(Given, &[&str], &[&str]); 17] = [
            (["PLAINTEXT://:9092", "", "", ""], &["PLAINTEXT :9092 localhost:9092"], &[]),
            (["PLAINTEXT://[::]:9092", "", "", ""], &["PLAINTEXT :::9092 localhost:9092"], &[]),
            (
                ["PLAINTEXT://10.0.0.1:9092", "", "", ""],
                &["PLAINTEXT 10.0.0.1:9092 10.0.0.1:9092"],
                &[],
            ),
            // With port 0, the bound port is advertised, whichever setting names the host.
            (["PLAINTEXT://a:0", "", "", ""], &["PLAINTEXT a:0 a:49152"], &[]),
            (["PLAINTEXT://:0", "PLAINTEXT://b:0", "", ""], &["PLAINTEXT :0 b:49152"], &[]),
            (["PLAINTEXT://:0", "PLAINTEXT://b:1", "", ""], &["PLAINTEXT :0 b:1"], &[]),
            // Names and protocols are case-insensitive, and spaces around commas are ignored.
            (
                [
                    " plaintext://:1 , Out://:2,",
                    "OUT://b:2 ,plainText://a:1",
                    "out : plaintext",
                    "",
                ],
                &["PLAINTEXT :1 a:1", "OUT :2 b:2"],
                &[],
            ),
            // The listeners of Kafka's default `server.properties`.
            (
                [
                    "PLAINTEXT://:9092,CONTROLLER://:9093",
                    "PLAINTEXT://localhost:9092,CONTROLLER://localhost:9093",
                    "CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,SSL:SSL,SASL_SSL:SASL_SSL",
                    "CONTROLLER",
                ],
                &["PLAINTEXT :9092 localhost:9092"],
                &["CONTROLLER :9093 localhost:9093"],
            ),
            // The single-node example of the Apache Kafka Docker image.
            (
                [
                    "CONTROLLER://:29093,PLAINTEXT_HOST://:9092,PLAINTEXT://:19092",
                    "PLAINTEXT_HOST://localhost:9092,PLAINTEXT://broker:19092",
                    MAPPED,
                    "CONTROLLER",
                ],
                &["PLAINTEXT_HOST :9092 localhost:9092", "PLAINTEXT :19092 broker:19092"],
                &["CONTROLLER :29093 nothing"],
            ),
            // With the default protocol map, a controller listener needs no entry.
            (
                ["PLAINTEXT://:1,RAFT://:2", "", "", "raft"],
                &["PLAINTEXT :1 localhost:1"],
                &["RAFT :2 localhost:2"],
            ),
            // Kafka brokers name the controller listener without opening it, and may also advertise
            // it.
            (
                ["PLAINTEXT://:1", "PLAINTEXT://a:1,CONTROLLER://a:2", "", "CONTROLLER"],
                &["PLAINTEXT :1 a:1"],
                &[],
            ),
            (
                ["PLAINTEXT://:1,PLAINTEXT_HOST://:2", "PLAINTEXT://a:1", MAPPED, ""],
                &["PLAINTEXT :1 a:1", "PLAINTEXT_HOST :2 nothing"],
                &[],
            ),
            // Two listeners behind a load balancer advertise the same port.
            (
                [
                    "PLAINTEXT://:1,PLAINTEXT_HOST://:2",
                    "PLAINTEXT://a:1,PLAINTEXT_HOST://a:1",
                    MAPPED,
                    "",
                ],
                &["PLAINTEXT :1 a:1", "PLAINTEXT_HOST :2 a:1"],
                &[],
            ),
            (
                ["PLAINTEXT://0.0.0.0:1,PLAINTEXT_HOST://[::]:1", "", MAPPED, ""],
                &["PLAINTEXT 0.0.0.0:1 localhost:1", "PLAINTEXT_HOST :::1 (IPv6 only) localhost:1"],
                &[],
            ),
            (
                ["PLAINTEXT://0.0.0.0:0,PLAINTEXT_HOST://[::]:0", "", MAPPED, ""],
                &["PLAINTEXT 0.0.0.0:0 localhost:49152", "PLAINTEXT_HOST :::0 localhost:49152"],
                &[],
            ),
            (["SSL://:1", "", "SSL:PLAINTEXT", ""], &["SSL :1 localhost:1"], &[]),
            (["PLAINTEXT://:1", "", "OTHER:SSL,OTHER:SSL", ""], &["PLAINTEXT :1 localhost:1"], &[]),
        ];
        for (given, clients, controllers) in cases {
            let read = read(given).unwrap_or_else(|problems| panic!("{given:?}: {problems:?}"));
            assert_eq!(format_listeners(&read.clients), clients, "{given:?}");
            assert_eq!(format_listeners(&read.controllers), controllers, "{given:?}");
        }
    }

    #[test]
    fn every_problem_is_named_with_the_part_that_is_wrong() {
        let cases: [(Given, &[&str]); 18] = [
            (["", "", "", ""], &["listeners = \"\": FORM"]),
            (["9092", "PLAINTEXT://a:1", "", ""], &["listeners = \"9092\": FORM"]),
            (["a b://:9092", "", "", ""], &["listeners = \"a b://:9092\": FORM"]),
            (
                ["PLAINTEXT://a", "", "", ""],
                &["listeners = \"PLAINTEXT://a\": expected a port after the host, such as \
                   PLAINTEXT://localhost:9092"],
            ),
            (
                ["PLAINTEXT://a:99999", "PLAINTEXT://a:-1", "", ""],
                &[
                    "listeners = \"PLAINTEXT://a:99999\": expected a port from 0 to 65535",
                    "advertised.listeners = \"PLAINTEXT://a:-1\": expected a port from 0 to 65535",
                ],
            ),
            (
                ["PLAINTEXT://::1:9092", "", "", ""],
                &["listeners = \"PLAINTEXT://::1:9092\": expected brackets around an IPv6 \
                   address, such as PLAINTEXT://[::1]:9092"],
            ),
            (
                ["PLAINTEXT://a/b:9092", "", "", ""],
                &["listeners = \"PLAINTEXT://a/b:9092\": expected a name or an address as \
                     the host"],
            ),
            (
                ["PLAINTEXT://:1,plaintext://:2", "", "", ""],
                &["listeners = \"plaintext://:2\": PLAINTEXT is listed twice: listener names \
                   must be unique"],
            ),
            (
                [
                    "OUT://:1,SSL://:2,IN://:3",
                    "OUT://0.0.0.0:1,IN://:2,ELSE://a:1",
                    "IN:SASL_SSL",
                    "",
                ],
                &[
                    "advertised.listeners = \"OUT://0.0.0.0:1\": expected a host that clients can \
                     reach",
                    "advertised.listeners = \"IN://:2\": expected a host that clients can reach",
                    "advertised.listeners = \"ELSE://a:1\": listeners does not have ELSE, only \
                     OUT, SSL, IN",
                    "listeners = \"OUT://:1\": listener.security.protocol.map has no entry \
                     for this listener: add OUT:PLAINTEXT there",
                ],
            ),
            (
                ["OUT://:1", "", "OUT:TLS", ""],
                &["listener.security.protocol.map = \"OUT:TLS\": expected NAME:PROTOCOL, the \
                   protocol being PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL"],
            ),
            (
                ["OUT://:1", "", "OUT", ""],
                &["listener.security.protocol.map = \"OUT\": expected NAME:PROTOCOL, the \
                     protocol being PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL"],
            ),
            (
                ["OUT://:1", "", "OUT:SSL,out:PLAINTEXT", ""],
                &["listener.security.protocol.map = \"out:PLAINTEXT\": OUT is listed twice: each \
                   listener has one protocol"],
            ),
            (
                ["PLAINTEXT://:1,SSL://b:1", "", "SSL:PLAINTEXT", ""],
                &["listeners = \"PLAINTEXT://:1,SSL://b:1\": TAKEN"],
            ),
            (
                ["PLAINTEXT://127.0.0.1:1,SSL://127.0.0.2:1", "", "SSL:PLAINTEXT", ""],
                &["listeners = \"PLAINTEXT://127.0.0.1:1,SSL://127.0.0.2:1\": TAKEN"],
            ),
            (
                [
                    "PLAINTEXT://127.0.0.1:1,SSL://[::1]:1,OUT://a:1",
                    "",
                    "SSL:PLAINTEXT,OUT:PLAINTEXT",
                    "",
                ],
                &["listeners = \"PLAINTEXT://127.0.0.1:1,SSL://[::1]:1,OUT://a:1\": TAKEN"],
            ),
            (
                ["CONTROLLER://:1", "", "", "CONTROLLER"],
                &["listeners = \"CONTROLLER://:1\": controller.listener.names leaves no listener \
                   for clients"],
            ),
            // A custom protocol map must include the controller listener.
            (
                ["PLAINTEXT://:1,CONTROLLER://:2", "", "PLAINTEXT:PLAINTEXT", "CONTROLLER"],
                &["listeners = \"CONTROLLER://:2\": listener.security.protocol.map has no entry \
                   for this listener: add CONTROLLER:PLAINTEXT there"],
            ),
            (
                ["PLAINTEXT://:1", "PLAINTEXT://a:1,PLAINTEXT://b:1", "", ""],
                &["advertised.listeners = \"PLAINTEXT://b:1\": PLAINTEXT is listed twice: \
                   listener names must be unique"],
            ),
        ];
        let port = "port 1 is used more than once: only an IPv4 and an IPv6 address can \
                    share a port";
        for (given, problems) in cases {
            let expected = problems.iter().map(|text| text.replace("FORM", FORM));
            let expected: Vec<String> = expected.map(|text| text.replace("TAKEN", port)).collect();
            assert_eq!(read(given), Err(expected), "{given:?}");
        }
    }
}
