//! Completes and checks the addresses in settings where Kafka accepts more than the broker does.

use std::fs;

use tidelog_broker::config::{Endpoint, listeners::Listeners};
use tidelog_net::config::PerIpOverrides;
use tidelog_types::setting_definition::PropertyValue as _;

use super::{
    Diagnostic, LoadedSettings, Origin, RawSetting, environment::on_all_interfaces, secure_mode,
};

impl LoadedSettings {
    /// Moves the default listener from loopback to every address, if clients come from elsewhere:
    /// the node advertises an address, or runs in the image, whose published ports are not on
    /// loopback.
    pub(super) fn widen_default_listener(&mut self, is_in_image: bool) {
        let is_default = [Origin::Default, secure_mode::ORIGIN].contains(self.origin("listeners"));
        let broker = &mut self.settings.broker;
        if is_default && (is_in_image || !broker.advertised_listeners.trim().is_empty()) {
            broker.listeners = on_all_interfaces(&broker.listeners);
        }
    }

    /// Warns about listeners on `0.0.0.0`, which in Java accept IPv6 too.
    pub(super) fn warn_about_ipv4_wildcards(&mut self) {
        let broker = &self.settings.broker;
        let Ok(listeners) = Listeners::read(broker) else { return };
        let all = [listeners.clients, listeners.controllers].concat();
        let addresses = all.iter().map(|listener| ("listeners", listener.address.clone()));
        let admin = broker.admin().ok().flatten().map(|address| ("admin.listener", address));
        let registry = broker.registry().ok().flatten().map(|it| ("registry.listener", it));
        for (key, Endpoint { host, port }) in addresses.chain(admin).chain(registry) {
            let has_ipv6 = all.iter().any(|other| other.ipv6_only && other.address.port == port);
            if host == "0.0.0.0" && !has_ipv6 {
                let text = format!(
                    "{key}: 0.0.0.0:{port} accepts only IPv4, unlike in Kafka; for IPv6 too, leave \
                     the host empty, as in :{port}"
                );
                self.warnings.push(Diagnostic { origin: self.origin(key).clone(), text });
            }
        }
    }

    /// Returns the valid entries of `max.connections.per.ip.overrides`, and warns about the others.
    pub(super) fn valid_overrides(&mut self, given: &RawSetting) -> String {
        let entries = given.value.split(',').map(str::trim).filter(|entry| !entry.is_empty());
        let (valid, malformed): (Vec<_>, Vec<_>) =
            entries.partition(|entry| PerIpOverrides::read(entry).is_some());
        for entry in malformed {
            let text = format!(
                "{}: {entry:?} is ignored; write an IP address and a limit, such as 127.0.0.1:200",
                given.key
            );
            self.warnings.push(Diagnostic { origin: given.origin.clone(), text });
        }
        valid.join(",")
    }
}

/// Gives each advertised listener without a host the name of this machine, as Kafka does.
pub(super) fn with_host_name(advertised: &str) -> String {
    let complete = |listener: &str| match listener.split_once("://:") {
        Some((name, port)) if !port.contains(':') => {
            let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
            let hosts = fs::read_to_string("/etc/hosts").unwrap_or_default();
            format!("{name}://{}:{port}", qualified(&host, &hosts))
        }
        _ => listener.to_owned(),
    };
    advertised.split(',').map(complete).collect::<Vec<_>>().join(",")
}

/// Adds the domain that a hosts file gives a name. Other pods need it to resolve a pod's name.
fn qualified<'a>(host: &'a str, hosts: &'a str) -> &'a str {
    let lines = hosts.lines().filter_map(|line| line.split('#').next());
    let own = lines.filter(|line| line.split_whitespace().any(|name| name == host));
    let mut canonical = own.filter_map(|line| line.split_whitespace().nth(1));
    canonical.find(|name| name.starts_with(&format!("{host}."))).unwrap_or(host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_name_gets_its_domain_from_the_hosts_file() {
        let hosts = "127.0.0.1 localhost a\n#10.0.0.1 b.old b\n10.0.0.2\tb.kafka.svc\tb";
        assert_eq!(["a", "b", "c"].map(|host| qualified(host, hosts)), ["a", "b.kafka.svc", "c"]);
    }
}
