//! Detects host names that resolve in a way that keeps a node from its cluster.

use std::net::{IpAddr, SocketAddr, TcpListener, ToSocketAddrs as _};

use anyhow::bail;
use tidelog_broker::config::{
    BrokerSettings, Endpoint,
    listeners::{ListenerConfig, Listeners},
};
use tracing::warn;

/// Checks the seeds against the bound address of the controller listener, which a standalone node
/// doesn't have.
///
/// # Errors
/// If a new node couldn't be part of its cluster. A node with data only logs a warning.
pub fn check(
    settings: &BrokerSettings,
    listening: Option<SocketAddr>,
    is_new: bool,
) -> anyhow::Result<()> {
    let problem = match listening {
        Some(_) if is_new && settings.is_only_seed() => alone_behind_shared_name(settings, resolve),
        Some(listening) => hidden_on_loopback(settings, listening, resolve),
        None if is_new => alone_behind_shared_name(settings, resolve),
        None => None,
    };
    match problem {
        Some(problem) if is_new => bail!(problem),
        Some(problem) => warn!("{problem}"),
        None => {}
    }
    Ok(())
}

/// Returns whether a host resolves to this machine, and to no other.
pub fn is_only_this_machine(endpoint: &Endpoint) -> bool {
    let HostAddresses { local, remote } = resolve(endpoint);
    !local.is_empty() && remote.is_empty()
}

/// The addresses of a host name.
struct HostAddresses {
    /// Those of this machine.
    local: Vec<IpAddr>,
    remote: Vec<IpAddr>,
}

/// Debian's installer maps a machine's own name to 127.0.1.1.
fn hidden_on_loopback(
    settings: &BrokerSettings,
    listening: SocketAddr,
    resolve: fn(&Endpoint) -> HostAddresses,
) -> Option<String> {
    let listeners = Listeners::read(settings).ok()?;
    let ListenerConfig { name, address: Endpoint { host, port }, .. } =
        listeners.controller_listener(settings);
    // An operator who writes a loopback address may have a proxy in front of it.
    let is_intended = host.parse::<IpAddr>().is_ok() || host.eq_ignore_ascii_case("localhost");
    if is_intended || !listening.ip().is_loopback() {
        return None;
    }
    let mut seeds = settings.seeds().ok()?.into_iter().map(|seed| seed.address);
    let seed = seeds.find(|seed| !resolve(seed).remote.is_empty())?;
    let others = listeners.clients.iter().map(|it| format!("{}://{}", it.name, it.address));
    let line = Vec::from_iter(others.chain([format!("{name}://:{port}")])).join(",");
    Some(format!(
        "{host} resolves to the loopback address {} on this machine, so the seed {seed} can't \
         reach the listener {name}. In /etc/hosts, give {host} this machine's network address. Or \
         listen on every address: listeners={line}",
        listening.ip()
    ))
}

/// A node is standalone if its only seed is itself. Other machines with that name would be too.
fn alone_behind_shared_name(
    settings: &BrokerSettings,
    resolve: fn(&Endpoint) -> HostAddresses,
) -> Option<String> {
    let seed = settings.seeds().ok()?.pop().filter(|seed| seed.node_id.is_none())?.address;
    let HostAddresses { local, remote } = resolve(&seed);
    let has_version_of = |other: &&IpAddr| {
        local.iter().any(|own| !own.is_loopback() && own.is_ipv6() == other.is_ipv6())
    };
    let other = remote.iter().find(has_version_of)?;
    Some(format!(
        "{seed}, the only address in cluster.seeds, resolves to both this machine and {other}, so \
         each machine would create a cluster of its own. Give each node its own host in \
         advertised.listeners. For a standalone node, remove cluster.seeds"
    ))
}

fn resolve(Endpoint { host, port }: &Endpoint) -> HostAddresses {
    let addresses = (host.as_str(), *port).to_socket_addrs().into_iter().flatten();
    // Binding succeeds only for a local address.
    let is_local = |ip: &IpAddr| ip.is_loopback() || TcpListener::bind((*ip, 0)).is_ok();
    let (local, remote) = addresses.map(|address| address.ip()).partition(is_local);
    HostAddresses { local, remote }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hosts(endpoint: &Endpoint) -> HostAddresses {
        let [own, other] = [1, 2].map(|last| vec![IpAddr::from([192, 0, 2, last])]);
        match endpoint.host.as_str() {
            "far" => HostAddresses { local: vec![], remote: other },
            "pods" => HostAddresses { local: own, remote: other },
            _ => HostAddresses { local: own, remote: vec![] },
        }
    }

    #[test]
    fn a_name_on_loopback_is_a_problem_only_beside_a_remote_seed() {
        let line = "PLAINTEXT://:9092,CONTROLLER://:9093";
        for (controller, listening, seeds, expected) in [
            ("", "127.0.1.1:9093", "own:9093,far:9093", Some(line)),
            ("CONTROLLER://own:9093", "127.0.1.1:9093", "pods:9093", Some(line)),
            ("", "127.0.1.1:9093", "own:9093,near:9193", None),
            ("CONTROLLER://:9093", "[::]:9093", "own:9093,far:9093", None),
            ("CONTROLLER://127.0.0.1:9093", "127.0.0.1:9093", "own:9093,far:9093", None),
        ] {
            let settings = BrokerSettings {
                listeners: format!("PLAINTEXT://:9092,{controller}"),
                advertised_listeners: "PLAINTEXT://own:9092".to_owned(),
                cluster_seeds: seeds.to_owned(),
                ..BrokerSettings::default()
            };
            let problem = hidden_on_loopback(&settings, listening.parse().unwrap(), hosts);
            let line = problem.as_ref().map(|text| text.split_once("listeners=").unwrap().1);
            assert_eq!(line, expected, "{controller} {seeds}");
        }
    }

    #[test]
    fn a_standalone_node_does_not_share_its_seed_with_other_machines() {
        for (seeds, expected) in [("pods:1", true), ("own:1", false), ("far:1", false), ("", false)]
        {
            let settings =
                BrokerSettings { cluster_seeds: seeds.to_owned(), ..BrokerSettings::default() };
            assert_eq!(alone_behind_shared_name(&settings, hosts).is_some(), expected, "{seeds}");
        }
    }
}
