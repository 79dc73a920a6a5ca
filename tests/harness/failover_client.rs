//! A minimal client that fails over to the next node when its current node fails.

use std::{io, time::Duration};

use crate::{cluster::Cluster, wire::Wire};

/// The backoff before a retry, as in stock clients.
pub const RETRY_BACKOFF: Duration = Duration::from_millis(20);

/// A connection that rotates through the nodes of a cluster.
pub struct FailoverClient {
    /// The client ports of all nodes. The first is the current node's.
    ports: Vec<u16>,
    wire: Option<Wire>,
}

impl FailoverClient {
    /// Creates a client that connects to node `first` first.
    #[must_use]
    pub fn of(cluster: &Cluster, first: usize) -> FailoverClient {
        let mut ports: Vec<u16> = cluster.numbers().map(|node| cluster[node].port()).collect();
        ports.rotate_left(first - 1);
        FailoverClient { ports, wire: None }
    }

    /// Returns the connection to the current node, connecting if necessary.
    ///
    /// # Errors
    /// If the connection fails.
    ///
    /// # Panics
    /// Never.
    pub fn wire(&mut self) -> io::Result<&mut Wire> {
        if self.wire.is_none() {
            self.wire = Some(Wire::connect(self.ports[0])?);
        }
        Ok(self.wire.as_mut().expect("it was just connected"))
    }

    /// Drops the connection and switches to the next node.
    pub fn next_node(&mut self) {
        self.wire = None;
        self.ports.rotate_left(1);
    }
}
