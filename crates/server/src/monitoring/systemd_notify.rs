//! Reports a node's start, status and shutdown to systemd, for a unit with `Type=notify`.

use std::{
    env, io,
    os::{
        linux::net::SocketAddrExt as _,
        unix::net::{SocketAddr, UnixDatagram},
    },
    sync::{
        Arc, Once,
        mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel},
    },
    thread,
    time::{Duration, Instant},
};

use tracing::warn;

use crate::monitoring::readiness::NodeStatus;

const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// How long `systemctl start` blocks for a node that waits for other nodes. Without a limit, a
/// script that starts the nodes in turn would never get to the second one.
const CLUSTER_WAIT_MAX: Duration = Duration::from_secs(5);

/// Sends notifications to `NOTIFY_SOCKET`, if it is set. Dropping it ends the status updates.
pub struct SystemdNotifier {
    /// Makes the thread update the status at once.
    wake: SyncSender<()>,
}

impl SystemdNotifier {
    /// Starts the thread that keeps the line of `systemctl status` current.
    ///
    /// # Errors
    /// If the thread cannot be started.
    pub fn start(status: &Arc<NodeStatus>) -> io::Result<SystemdNotifier> {
        let (wake, woken) = sync_channel(1);
        if env::var_os("NOTIFY_SOCKET").is_some() {
            let status = Arc::clone(status);
            let thread = thread::Builder::new().name("systemd".to_owned());
            thread.spawn(move || report_status(&status, &woken))?;
        }
        Ok(SystemdNotifier { wake })
    }

    /// Reports that the node serves clients.
    pub fn ready(&self) {
        self.announce("READY=1");
    }

    /// Reports that the node has begun its shutdown.
    pub fn stopping(&self) {
        self.announce("STOPPING=1");
    }

    fn announce(&self, state: &str) {
        send(state);
        // This fails if an update is pending, or if no thread runs.
        let _ = self.wake.try_send(());
    }
}

fn report_status(status: &NodeStatus, woken: &Receiver<()>) {
    let mut reported = String::new();
    let mut wait_began = Instant::now();
    loop {
        let (_, text) = status.readiness();
        if summary(&text) != reported {
            reported = summary(&text).to_owned();
            send(&format!("STATUS={reported}"));
        }
        if !status.is_waiting_for_cluster() {
            wait_began = Instant::now();
        } else if wait_began.elapsed() >= CLUSTER_WAIT_MAX {
            // systemd ignores every READY but the first.
            send("READY=1");
            wait_began = Instant::now();
        }
        if woken.recv_timeout(STATUS_INTERVAL) == Err(RecvTimeoutError::Disconnected) {
            return;
        }
    }
}

/// Shortens the text of `/readyz` to its first clause. The rest may name topics, and every user of
/// the machine can read a unit's status.
fn summary(readiness: &str) -> &str {
    let line = readiness.lines().next().unwrap_or_default();
    line.split_once(": ").map_or(line, |(clause, _)| clause)
}

fn send(state: &str) {
    static WARNING: Once = Once::new();
    if let Err(error) = try_send(state) {
        WARNING.call_once(|| warn!(%error, "cannot notify systemd through NOTIFY_SOCKET"));
    }
}

/// The crate `sd-notify` takes the name of an abstract socket for a path, and fails.
fn try_send(state: &str) -> io::Result<()> {
    let Some(name) = env::var_os("NOTIFY_SOCKET") else { return Ok(()) };
    let address = match name.as_encoded_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(&name)?,
    };
    UnixDatagram::unbound()?.send_to_addr(format!("{state}\n").as_bytes(), &address).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_is_one_line_without_topic_names() {
        for (readiness, expected) in [
            ("ready\n1 of 2 partitions refuse reads: orders-3\n", "ready"),
            ("1 of 1 partitions refuse reads: orders-3\n", "1 of 1 partitions refuse reads"),
            (
                "waiting for the cluster of a:9093: see the log\n",
                "waiting for the cluster of a:9093",
            ),
        ] {
            assert_eq!(summary(readiness), expected);
        }
    }
}
