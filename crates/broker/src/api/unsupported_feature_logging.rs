//! Logs when clients use what the cluster doesn't support: SASL on a listener without it, a
//! transaction timeout that is out of range, or a refused topic.

use std::{net::SocketAddr, sync::Mutex, time::Instant};

use tidelog_base::{ClientLog, LogThrottle, lock};
use tracing::{field, info, warn};

use super::request_context::{RequestContext, message};

/// Tracks which uses of unsupported features were already logged.
#[derive(Debug, Default)]
pub(crate) struct UnsupportedFeatureLog {
    logins: ClientLog<()>,
    /// The refused transaction timeouts, in milliseconds.
    timeouts: ClientLog<i32>,
    topics: Mutex<LogThrottle<10>>,
}

impl UnsupportedFeatureLog {
    /// Logs a refused `transaction.timeout.ms`, once per client and value. The response has no
    /// message, and librdkafka's own names a setting that doesn't exist.
    pub fn on_invalid_transaction_timeout(&self, peer: SocketAddr, timeout_ms: i32, max_ms: i32) {
        if let Some(suppressed) = self.timeouts.should_log(peer.ip(), timeout_ms, Instant::now()) {
            warn!(
                %peer, suppressed,
                "refused a transactional producer: its transaction.timeout.ms is {timeout_ms}, and \
                 must be from 1 to this node's transaction.max.timeout.ms, {max_ms}. Change the \
                 producer's setting, or raise the limit on all nodes"
            );
        }
    }

    /// Logs why a topic wasn't created automatically, which a Metadata response has no room for.
    pub fn on_refused_topic(&self, topic: &str, error: &str) {
        if let Some(suppressed) = lock(&self.topics).should_log(Instant::now()) {
            warn!(topic, error, suppressed, "refused to create a topic automatically");
        }
    }

    /// Logs that a client attempted SASL on a listener without it. Rate-limited per client.
    pub fn on_sasl_request(&self, context: &RequestContext, mechanism: &str) {
        let peer = context.client_address();
        let Some(suppressed) = self.logins.should_log(peer.ip(), (), Instant::now()) else {
            return;
        };
        // Quoted, because the client controls these strings.
        let quoted = |text: &str| field::debug(message(text.to_owned()).to_string());
        let client_id = context.header.client_id.as_ref().map(|id| quoted(id));
        let software = context.client_software();
        info!(
            %peer, client_id, software, mechanism = quoted(mechanism), suppressed,
            "a client tried a SASL login, but this listener doesn't use SASL: set the client's \
             security.protocol to PLAINTEXT or SSL, as on this listener"
        );
    }
}

#[cfg(test)]
mod tests {
    use std::{io, sync::Arc};

    use super::*;

    #[test]
    fn a_refused_timeout_is_logged_once_with_the_limit() {
        let (reader, writer) = io::pipe().expect("a pipe");
        let subscriber = tracing_subscriber::fmt().with_writer(Arc::new(writer)).finish();
        tracing::subscriber::with_default(subscriber, || {
            let log = UnsupportedFeatureLog::default();
            for port in [1, 2] {
                log.on_invalid_transaction_timeout(([127, 0, 0, 1], port).into(), 3_600_000, 900);
            }
        });
        let logged = io::read_to_string(reader).expect("text");
        for part in ["transaction.timeout.ms is 3600000", "transaction.max.timeout.ms, 900."] {
            assert_eq!(logged.matches(part).count(), 1, "{logged}");
        }
    }
}
