//! The commands' queries and changes for the web console: no arguments, prompts or printing.
//!
//! A method that names a command returns what that command prints with `-o json`.

mod cluster;
mod groups;
mod records;
mod topics;

use std::{sync::Arc, time::Duration};

use tidelog_client::{ClientConfig, Cluster, Relay, RetryPolicy};

use crate::{command_error::Failure, connection_errors::RETRY_BACKOFF};

/// The timeout for a response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a page waits for an election, or for a node that it can do without.
const RETRY_TIMEOUT: Duration = Duration::from_secs(3);

/// One user's access to a cluster, for the time of one page.
pub struct Session {
    cluster: Cluster,
}

impl Session {
    /// Starts a session at the node that advertises `server`.
    pub async fn open(server: String, relay: Arc<dyn Relay>) -> Result<Session, Failure> {
        let config = ClientConfig {
            client_id: "tidelog-console".to_owned(),
            request_timeout: REQUEST_TIMEOUT,
            relay: Some(relay),
            ..ClientConfig::default()
        };
        let retry =
            RetryPolicy { timeout: RETRY_TIMEOUT, backoff: RETRY_BACKOFF, is_interruptible: false };
        Ok(Session { cluster: Cluster::connect(vec![server], config, retry).await? })
    }
}
