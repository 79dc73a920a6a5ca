//! Shows how far a node's connections to the other nodes are secured.

use std::collections::BTreeMap;

use serde_json::{Value, json};

const PLAINTEXT_SERIES: &str = "tidelog_peer_plaintext_connections{peer=\"";

/// The state of a node that has TLS between nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PeerSecurity {
    is_tls_required: bool,
    /// The nodes with which it has plaintext connections.
    plaintext_peers: Vec<i32>,
}

impl PeerSecurity {
    /// Reads the state from a node's metrics. Returns `None` if the node has no TLS between nodes.
    pub fn of(metrics: &BTreeMap<&str, f64>) -> Option<PeerSecurity> {
        let is_set = |name| metrics.get(name) == Some(&1.0);
        let peer =
            |name: &&str| name.strip_prefix(PLAINTEXT_SERIES)?.strip_suffix("\"}")?.parse().ok();
        let mut plaintext_peers: Vec<i32> = metrics.keys().filter_map(peer).collect();
        plaintext_peers.sort_unstable();
        let is_tls_required = is_set("tidelog_peer_tls_required");
        is_set("tidelog_peer_tls_enabled")
            .then_some(PeerSecurity { is_tls_required, plaintext_peers })
    }

    pub fn to_text(&self) -> String {
        let peers: Vec<String> = self.plaintext_peers.iter().map(i32::to_string).collect();
        match (self.is_tls_required, peers.is_empty()) {
            (_, false) => format!("plaintext with node.id {}", peers.join(", ")),
            (false, true) => "no plaintext peer, but cluster.plaintext.allowed is true".to_owned(),
            (true, true) => "mutual TLS required".to_owned(),
        }
    }

    pub fn to_json(&self) -> Value {
        json!({ "tls_required": self.is_tls_required, "plaintext": self.plaintext_peers })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_step_towards_tls_has_its_line() {
        let (enabled, required) = ("tidelog_peer_tls_enabled", "tidelog_peer_tls_required");
        let [two, ten] = [2, 10].map(|peer| format!("{PLAINTEXT_SERIES}{peer}\"}}"));
        for (series, expected) in [
            (&[][..], None),
            (&[enabled, &two, &ten], Some("plaintext with node.id 2, 10")),
            (&[enabled], Some("no plaintext peer, but cluster.plaintext.allowed is true")),
            (&[enabled, required], Some("mutual TLS required")),
        ] {
            let metrics = series.iter().map(|name| (*name, 1.0)).collect();
            let line = PeerSecurity::of(&metrics).map(|peers| peers.to_text());
            assert_eq!(line.as_deref(), expected);
        }
    }
}
