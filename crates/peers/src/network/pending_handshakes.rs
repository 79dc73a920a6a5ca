//! Limits the accepted connections that have not completed their hello.

use std::{collections::BTreeMap, net::SocketAddr};

use tokio::task::AbortHandle;

/// The maximum number of connections that have not completed their hello.
pub(crate) const HANDSHAKES_MAX: usize = 64;

/// The tasks of the connections that have not completed their hello, oldest first.
#[derive(Default)]
pub(crate) struct PendingHandshakes(Vec<(SocketAddr, AbortHandle)>);

impl PendingHandshakes {
    /// Adds a connection's task. Above the limit, closes the oldest connection of the IP address
    /// that has the most, and returns its source. So silent connections can't keep a node out.
    pub(crate) fn add(&mut self, from: SocketAddr, task: AbortHandle) -> Option<SocketAddr> {
        self.0.retain(|(_, task)| !task.is_finished());
        self.0.push((from, task));
        if self.0.len() <= HANDSHAKES_MAX {
            return None;
        }
        let mut counts = BTreeMap::new();
        self.0.iter().for_each(|(from, _)| *counts.entry(from.ip()).or_insert(0) += 1);
        let most = *counts.values().max()?;
        let oldest = self.0.iter().position(|(from, _)| counts[&from.ip()] == most)?;
        let (from, task) = self.0.remove(oldest);
        task.abort();
        Some(from)
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    #[tokio::test]
    async fn the_oldest_connection_of_the_busiest_address_makes_room() {
        let from = |host: u8, port: usize| SocketAddr::from(([127, 0, 0, host], port as u16));
        let mut handshakes = PendingHandshakes::default();
        let mut add = |from| handshakes.add(from, tokio::spawn(pending::<()>()).abort_handle());
        assert_eq!(add(from(1, 1)), None);
        for port in 1..HANDSHAKES_MAX {
            assert_eq!(add(from(2, port)), None);
        }
        assert_eq!([add(from(2, 99)), add(from(3, 1))], [Some(from(2, 1)), Some(from(2, 2))]);
    }
}
