//! Tells the operator, once, what clients ask for that is not there yet.

use std::{
    net::SocketAddr,
    sync::atomic::{AtomicBool, Ordering},
    time::Instant,
};

use tidelog_net::ClientLog;
use tracing::{field, info};

use super::request_context::{RequestContext, message};

/// What was told of already.
#[derive(Debug, Default)]
pub(crate) struct Absent {
    transactions: AtomicBool,
    logins: ClientLog<()>,
}

impl Absent {
    /// A client asks for a transaction, and is refused.
    pub fn transactions_asked_for(&self, peer: SocketAddr) {
        if is_first(&self.transactions) {
            info!(%peer, "refused a client that asks for transactions: there are none");
        }
    }

    /// A client is set to log in, which it cannot do here.
    pub fn login_asked_for(&self, context: &RequestContext, how: &str) {
        let peer = context.client_address();
        let Some(suppressed) = self.logins.may_tell(peer.ip(), (), Instant::now()) else { return };
        // In quotes, because a client may say anything.
        let quoted = |text: &str| field::debug(message(text.to_owned()).to_string());
        let client_id = context.header.client_id.as_ref().map(|id| quoted(id));
        let software = context.client_software();
        info!(
            %peer, client_id, software, mechanism = quoted(how), suppressed,
            "a client logs in with SASL, and this listener has no logins: set the client's \
             security.protocol to PLAINTEXT"
        );
    }
}

fn is_first(told: &AtomicBool) -> bool {
    // Read first: once told, nobody writes to what every request looks at.
    !told.load(Ordering::Relaxed) && !told.swap(true, Ordering::Relaxed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_is_told_of() {
        let told = AtomicBool::new(false);
        assert_eq!([is_first(&told), is_first(&told), is_first(&told)], [true, false, false]);
    }
}
