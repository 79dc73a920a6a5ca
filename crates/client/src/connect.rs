//! Connects to brokers by name: each address that a name has is tried in turn.

use std::{io, sync::Arc, time::Duration};

use tokio::{net::lookup_host, task::JoinSet, time::timeout};

use crate::{Client, ClientConfig, ClientError, ServedVersions};

/// A server that says nothing for so long is not waited for alone: the next one is tried too.
const GREETING_PATIENCE: Duration = Duration::from_secs(1);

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
    /// The server accepts the connection, but the first request fails.
    #[error("{server} does not respond like a broker")]
    Handshake {
        /// As it was named.
        server: String,
        /// Why ApiVersions failed.
        source: ClientError,
    },
}

/// A server, the connection to it, and the versions that it serves.
type Handshake = (String, Client, ServedVersions);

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

/// Finds the first of some servers that answers. The failures are those of all, of one at least.
pub(crate) async fn greet_any(
    servers: &[String],
    config: &ClientConfig,
) -> Result<Handshake, Vec<ConnectError>> {
    let (mut greeting, mut failures) = (JoinSet::new(), Vec::new());
    let mut servers = servers.iter();
    loop {
        if let Some(server) = servers.next() {
            greeting.spawn(greet(server.clone(), config.clone()));
        }
        let is_last = servers.as_slice().is_empty();
        let answered = match is_last {
            true => greeting.join_next().await,
            false => timeout(GREETING_PATIENCE, greeting.join_next()).await.unwrap_or_default(),
        };
        match answered.map(|answered| answered.expect("greeting does not panic")) {
            Some(Ok(found)) => return Ok(found),
            Some(Err(failure)) => failures.push(failure),
            None if is_last => return Err(failures),
            None => {} // silence
        }
    }
}

/// Connects and asks which versions are served: whoever answers that is a broker.
async fn greet(server: String, config: ClientConfig) -> Result<Handshake, ConnectError> {
    let client = connect(&server, &config).await?;
    match client.served_versions().await {
        Ok(versions) => Ok((server, client, versions)),
        Err(source) => Err(ConnectError::Handshake { server, source }),
    }
}
