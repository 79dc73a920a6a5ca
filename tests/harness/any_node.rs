//! A client by hand that goes to the next node when its own fails.

use std::{io, time::Duration};

use crate::{cluster::Cluster, wire::Wire};

/// As clients wait before they try again.
pub const RETRY_BACKOFF: Duration = Duration::from_millis(20);

/// A connection to one node after the other.
pub struct AnyNode {
    /// Of all nodes; the first one is asked.
    ports: Vec<u16>,
    wire: Option<Wire>,
}

impl AnyNode {
    /// Begins with this node.
    #[must_use]
    pub fn of(cluster: &Cluster, first: usize) -> AnyNode {
        let mut ports: Vec<u16> = cluster.numbers().map(|node| cluster[node].port()).collect();
        ports.rotate_left(first - 1);
        AnyNode { ports, wire: None }
    }

    /// The connection to the present node.
    ///
    /// # Errors
    /// If nothing listens there.
    ///
    /// # Panics
    /// Never.
    pub fn wire(&mut self) -> io::Result<&mut Wire> {
        if self.wire.is_none() {
            self.wire = Some(Wire::connect(self.ports[0])?);
        }
        Ok(self.wire.as_mut().expect("it was just connected"))
    }

    /// Asks the next node from now on.
    pub fn go_on(&mut self) {
        self.wire = None;
        self.ports.rotate_left(1);
    }
}
