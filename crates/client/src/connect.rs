//! Connects to brokers by name: each address that a name has is tried in turn.

use std::{io, sync::Arc};

use tokio::net::lookup_host;

use crate::{Client, ClientConfig, ClientError};

/// Why there is no connection to a broker that somebody named.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// It is no `host:port`.
    #[error("{server:?} is no address of a broker: expected HOST:PORT, such as localhost:9092")]
    Malformed {
        /// As it was named.
        server: String,
    },
    /// The name has no address here.
    #[error("{server}: the name does not resolve here")]
    Unresolved {
        /// As it was named.
        server: String,
        /// What the resolver said.
        #[source]
        source: io::Error,
    },
    /// Nobody answers there.
    #[error("no broker answers at {server}")]
    Unreachable {
        /// As it was named.
        server: String,
        /// Of the last address that was tried.
        #[source]
        source: ClientError,
    },
}

/// Connects to the first of these brokers that answers.
///
/// # Errors
/// Says it of the last that was tried.
///
/// # Panics
/// Without a name.
pub async fn connect_any(
    servers: &[String],
    config: &ClientConfig,
) -> Result<Client, ConnectError> {
    let mut failure = None;
    for server in servers {
        match connect(server, config).await {
            Ok(client) => return Ok(client),
            Err(error) => failure = Some(error),
        }
    }
    Err(failure.expect("a broker is named"))
}

/// Connects to a broker by `host:port`.
///
/// # Errors
/// [`ConnectError`].
pub async fn connect(server: &str, config: &ClientConfig) -> Result<Client, ConnectError> {
    let owned = || server.to_owned();
    let port = server.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
    if port.is_none() {
        return Err(ConnectError::Malformed { server: owned() });
    }
    let unresolved = |source| ConnectError::Unresolved { server: owned(), source };
    let mut failure = None;
    for address in lookup_host(server).await.map_err(unresolved)? {
        match Client::connect(address, config.clone()).await {
            Ok(client) => return Ok(client),
            Err(error) => failure = Some(error),
        }
    }
    let source = failure
        .unwrap_or_else(|| ClientError::Disconnected(Arc::new(io::ErrorKind::NotFound.into())));
    Err(ConnectError::Unreachable { server: owned(), source })
}
