//! Decides which logins the console accepts: those of the client listeners on the same address.

use std::{net::IpAddr, sync::Arc};

use tidelog_broker::NodeSettings;
use tidelog_security::tls::ServerTls;
use tidelog_types::Principal;
use tokio_rustls::rustls::pki_types::CertificateDer;

use crate::runtime::{listener_tls::ListenerTls, sockets::ListenerAddresses};

/// What a node's client listeners require of their clients.
#[derive(Default)]
pub struct ConsoleAdmission {
    listeners: Vec<ListenerRule>,
    /// Whether `console.hosts` suggests a proxy, through which other machines reach loopback.
    has_proxy: bool,
    is_anonymous_a_super_user: bool,
}

struct ListenerRule {
    name: String,
    ip: IpAddr,
    has_sasl: bool,
    requires_certificate: bool,
    tls: Option<Arc<ServerTls>>,
}

/// The logins that are open to one connection.
pub struct AcceptedLogins<'a> {
    /// Whether it may enter without a password or token: anonymously, or by its certificate.
    pub without_sasl: bool,
    /// The listeners whose passwords and tokens count.
    pub sasl_listeners: Vec<&'a str>,
}

impl ConsoleAdmission {
    /// Collects the rules of the bound listeners.
    pub fn new(
        settings: &NodeSettings,
        listeners: &[ListenerAddresses],
        tls: &ListenerTls,
    ) -> ConsoleAdmission {
        let rule = |ListenerAddresses { config, listening, .. }: &ListenerAddresses| ListenerRule {
            name: config.name.clone(),
            ip: listening.ip().to_canonical(),
            has_sasl: config.security_protocol.has_sasl(),
            requires_certificate: config.security_protocol.has_tls()
                && settings.tls_for(&config.name).client_auth == "required",
            tls: tls.clients.get(&config.name).cloned(),
        };
        let broker = &settings.broker;
        ConsoleAdmission {
            listeners: listeners.iter().map(rule).collect(),
            has_proxy: !broker.console_hosts.trim().is_empty(),
            is_anonymous_a_super_user: broker.authorizer_class_name.is_set()
                && broker.super_users.0.contains(&Principal::anonymous()),
        }
    }

    /// Returns the names of all client listeners.
    pub fn listener_names(&self) -> Vec<&str> {
        self.listeners.iter().map(|listener| listener.name.as_str()).collect()
    }

    /// Returns the logins for a connection to `local_ip` whose handshake has presented `chain`.
    pub fn accepted(&self, local_ip: IpAddr, chain: &[CertificateDer<'_>]) -> AcceptedLogins<'_> {
        let mut listeners = self.listeners_for(local_ip.to_canonical());
        listeners.retain(|it| {
            !it.requires_certificate || it.tls.as_ref().is_some_and(|tls| tls.trusts(chain))
        });
        let with_sasl = listeners.iter().filter(|it| it.has_sasl);
        AcceptedLogins {
            without_sasl: listeners.iter().any(|it| !it.has_sasl),
            sasl_listeners: with_sasl.map(|it| it.name.as_str()).collect(),
        }
    }

    /// Returns the listeners that a visitor of `local_ip` can reach. If none of them identifies its
    /// clients, the node's strictest listeners count too.
    fn listeners_for(&self, local_ip: IpAddr) -> Vec<&ListenerRule> {
        let is_local = local_ip.is_loopback() && !self.has_proxy;
        let mut found =
            Vec::from_iter(self.listeners.iter().filter(|it| is_local || it.is_on(local_ip)));
        if self.is_anonymous_a_super_user {
            // Such an open listener is meant for brokers, and only a firewall may keep it private.
            found.retain(|it| it.required_proofs() > 0);
        }
        if found.iter().all(|it| it.required_proofs() == 0) {
            let most = self.listeners.iter().map(ListenerRule::required_proofs).max();
            found.extend(self.listeners.iter().filter(|it| Some(it.required_proofs()) == most));
        }
        found
    }
}

impl ListenerRule {
    /// IPv6's wildcard covers IPv4 too.
    fn is_on(&self, ip: IpAddr) -> bool {
        self.ip == ip || (self.ip.is_unspecified() && (self.ip.is_ipv6() || ip.is_ipv4()))
    }

    fn required_proofs(&self) -> u8 {
        u8::from(self.has_sasl) + u8::from(self.requires_certificate)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_open_listener_counts_only_where_the_visitor_can_reach_it() {
        let (private, public) = ("192.0.2.1", "192.0.2.2");
        for (open_ip, visited, has_proxy, is_open) in [
            (private, private, false, true),
            (private, public, false, false),
            (private, "192.0.2.3", false, false),
            (private, "127.0.0.1", false, true),
            (private, "127.0.0.1", true, false),
            ("0.0.0.0", "::ffff:192.0.2.2", false, true),
            ("0.0.0.0", "2001:db8::1", false, false),
            ("::", public, false, true),
        ] {
            let listeners = [(open_ip, false), (public, true)].map(|(ip, has_sasl)| ListenerRule {
                name: ip.to_owned(),
                ip: ip.parse().unwrap(),
                has_sasl,
                requires_certificate: false,
                tls: None,
            });
            let listeners = listeners.into();
            let rules = ConsoleAdmission { listeners, has_proxy, is_anonymous_a_super_user: false };
            let found = rules.accepted(visited.parse().unwrap(), &[]);
            let found = (found.without_sasl, found.sasl_listeners);
            assert_eq!(found, (is_open, vec![public]), "{open_ip} {visited} {has_proxy}");
        }
    }
}
