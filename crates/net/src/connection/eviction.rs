//! Closes a connection whose client holds request memory without sending the rest of its request.

use std::time::Instant;

use super::Connection;
use crate::{
    config::NetConfig,
    connection_timeouts::PROGRESS_BYTES,
    request_handler_trait::{CloseReason, Service},
    socket::Socket,
};

impl<S: Service> Connection<S> {
    /// Carries out or cancels an eviction. The task that requested it saw only when this
    /// connection last read, and the broker itself may have been late with the next read.
    pub(super) fn evict_if_stalled(&mut self, now: Instant) {
        let clock = self.limits().clock(now);
        if self.has_client_stalled(clock) {
            self.close(CloseReason::Evicted);
            self.update_accounting();
        } else {
            self.handle.cancel_eviction();
            self.handle.resume(clock);
        }
        self.account.evicted();
    }

    fn has_client_stalled(&self, clock: u64) -> bool {
        let config = &self.limits().config;
        let is_overdue = |since| since + u64::from(config.request_stall_ms) <= clock;
        self.unfinished_bytes() > 0
            && self.handle.stalled_since().is_some_and(is_overdue)
            && (!self.may_handle() || trickles(&self.socket, self.decoder.missing_bytes(), config))
    }
}

/// Returns whether the socket holds too few bytes of a partial request to count as progress.
pub(super) fn trickles(socket: &Socket, wanted: usize, config: &NetConfig) -> bool {
    let arrived = socket.unread_bytes();
    // The kernel merges packets, and frees their memory only when all of them are read. So the few
    // bytes that a read has left behind can keep the client's window closed.
    if arrived > 0 && socket.was_last_read_full {
        return false;
    }
    // A client cannot send more than the receive buffer holds, and the kernel uses half of that
    // buffer for bookkeeping.
    let capacity = u64::try_from(config.receive_buffer_bytes).map_or(u64::MAX, |bytes| bytes / 2);
    arrived < PROGRESS_BYTES.min(socket.unread_bytes_needed(wanted) as u64).min(capacity)
}

#[cfg(test)]
mod tests {
    use tokio::{io::AsyncWriteExt as _, net::UnixStream};

    use super::*;

    #[tokio::test]
    async fn bytes_that_the_broker_has_left_unread_are_no_trickle() {
        let (mut client, server) = UnixStream::pair().expect("two descriptors");
        client.write_all(&[0; 3000]).await.expect("an open socket");
        server.readable().await.expect("an open socket");
        let mut socket = Socket::unix(server);
        let config = NetConfig::default();

        assert_eq!(socket.read(&mut [0; 2000]).expect("bytes"), 2000);
        assert!(!trickles(&socket, 300_000, &config));

        assert_eq!(socket.read(&mut [0; 2000]).expect("bytes"), 1000);
        client.write_all(&[0; 1000]).await.expect("an open socket");
        assert!(trickles(&socket, 300_000, &config));
    }
}
