//! Logs when clients use what the cluster doesn't support: SASL, or transactions during an upgrade.

use std::{
    net::SocketAddr,
    sync::atomic::{AtomicBool, Ordering},
    time::Instant,
};

use tidelog_net::ClientLog;
use tidelog_types::BrokerId;
use tracing::{field, info, warn};

use super::request_context::{RequestContext, message};

/// Tracks which uses of unsupported features were already logged.
#[derive(Debug, Default)]
pub(crate) struct UnsupportedFeatureLog {
    transactions: AtomicBool,
    logins: ClientLog<()>,
}

impl UnsupportedFeatureLog {
    /// Logs the first rejected transactional request.
    pub fn on_transactional_request(&self, peer: SocketAddr, outdated: BrokerId) {
        if is_first(&self.transactions) {
            warn!(
                %peer,
                "refused a transactional producer: broker {outdated} runs a release without \
                 transactions. Upgrade it, or unregister it"
            );
        }
    }

    /// Logs that a client attempted SASL authentication, which is unsupported. Rate-limited per
    /// client.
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
            "a client logs in with SASL, and this listener has no logins: set the client's \
             security.protocol to PLAINTEXT"
        );
    }
}

fn is_first(logged: &AtomicBool) -> bool {
    // Load first: once the flag is set, requests no longer write to this shared cache line.
    !logged.load(Ordering::Relaxed) && !logged.swap(true, Ordering::Relaxed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn is_first_is_true_only_once() {
        let logged = AtomicBool::new(false);
        assert_eq!([is_first(&logged), is_first(&logged), is_first(&logged)], [true, false, false]);
    }
}
