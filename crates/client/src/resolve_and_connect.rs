//! Connects to brokers by host name, trying each resolved address in turn.

use std::{io, sync::Arc, time::Duration};

use tokio::{net::lookup_host, task::JoinSet, time::timeout};

use crate::{Client, ClientConfig, ClientError, ServedVersions};

/// How long to wait for a bootstrap server before also trying the next one in parallel.
const NEXT_SERVER_DELAY: Duration = Duration::from_secs(1);

/// A failure to connect to a broker given as `host:port`.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The address is not of the form `host:port`.
    #[error("{server:?} is no address of a broker: expected HOST:PORT, such as localhost:9092")]
    Malformed {
        /// The address as the caller gave it.
        server: String,
    },
    /// The host name does not resolve.
    #[error("{server}: the name does not resolve here")]
    Unresolved {
        /// The address as the caller gave it.
        server: String,
        /// The resolver's error.
        #[source]
        source: io::Error,
    },
    /// None of the resolved addresses accepted the connection.
    #[error("no broker answers at {server}")]
    Unreachable {
        /// The address as the caller gave it.
        server: String,
        /// The error for the last address tried.
        #[source]
        source: ClientError,
    },
    /// The server accepts the connection, but the first request fails.
    #[error("{server} does not respond like a broker")]
    Handshake {
        /// The address as the caller gave it.
        server: String,
        /// Why ApiVersions failed.
        source: ClientError,
    },
}

/// A server's address, the connection to it, and the API versions that it supports.
type Handshake = (String, Client, ServedVersions);

/// Connects to the first reachable broker in `servers`.
///
/// # Errors
/// Returns the error for the last broker tried.
///
/// # Panics
/// If `servers` is empty.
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

/// Connects to the first server that responds. On failure, returns the errors of all servers; there
/// is at least one.
pub(crate) async fn handshake_any(
    servers: &[String],
    config: &ClientConfig,
) -> Result<Handshake, Vec<ConnectError>> {
    let (mut handshakes, mut failures) = (JoinSet::new(), Vec::new());
    let mut servers = servers.iter();
    loop {
        if let Some(server) = servers.next() {
            handshakes.spawn(greet(server.clone(), config.clone()));
        }
        let is_last = servers.as_slice().is_empty();
        let joined = match is_last {
            true => handshakes.join_next().await,
            false => timeout(NEXT_SERVER_DELAY, handshakes.join_next()).await.unwrap_or_default(),
        };
        match joined.map(|joined| joined.expect("greeting does not panic")) {
            Some(Ok(connected)) => return Ok(connected),
            Some(Err(failure)) => failures.push(failure),
            None if is_last => return Err(failures),
            None => {} // no response yet: try the next server too
        }
    }
}

/// Connects and sends ApiVersions. A server that responds to it is a broker.
async fn greet(server: String, config: ClientConfig) -> Result<Handshake, ConnectError> {
    let client = connect(&server, &config).await?;
    match client.served_versions().await {
        Ok(versions) => Ok((server, client, versions)),
        Err(source) => Err(ConnectError::Handshake { server, source }),
    }
}
