//! Connects to brokers by host name or through the operator socket, with TLS and a login.

use std::{io, path::Path, sync::Arc, time::Duration};

use rustls::{ClientConnection, pki_types::ServerName};
use tidelog_security::tls::TlsSession;
use tokio::{net::lookup_host, task::JoinSet, time::timeout};

use crate::{
    Client, ClientConfig, ClientError, SecurityError, ServedVersions, Wire, login::Login,
    socket::Socket,
};

/// How long to wait for a bootstrap server before also trying the next one in parallel.
const NEXT_SERVER_DELAY: Duration = Duration::from_secs(1);

/// A failure to connect to a broker given as `host:port` or `unix:path`.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The address is not of the form `host:port`.
    #[error("{server:?} is not a broker address: expected HOST:PORT, such as localhost:9092")]
    Malformed {
        /// The address as the caller gave it.
        server: String,
    },
    /// The host name does not resolve.
    #[error("{server}: cannot resolve the host name")]
    Unresolved {
        /// The address as the caller gave it.
        server: String,
        /// The resolver's error.
        #[source]
        source: io::Error,
    },
    /// None of the resolved addresses accepted the connection.
    #[error("no broker responds at {server}")]
    Unreachable {
        /// The address as the caller gave it.
        server: String,
        /// The error for the last address tried.
        #[source]
        source: ClientError,
    },
    /// The server accepts the connection, but TLS, the login or the first request fails.
    #[error("cannot use the connection to {server}")]
    Handshake {
        /// The address as the caller gave it.
        server: String,
        /// What failed.
        source: ClientError,
    },
}

impl ConnectError {
    /// Returns whether TLS or the login failed in a way that another attempt won't change.
    #[must_use]
    pub fn is_refusal(&self) -> bool {
        matches!(self, ConnectError::Handshake { source, .. } if source.is_refusal())
    }
}

/// A server's address, the connection to it, and the API versions that it supports.
type Handshake = (String, Client, ServedVersions);

/// Connects to the first reachable broker in `servers`.
///
/// # Errors
/// Returns the first refusal, or else the error for the last broker.
///
/// # Panics
/// If `servers` is empty.
pub async fn connect_any(
    servers: &[String],
    config: &ClientConfig,
) -> Result<Client, ConnectError> {
    let mut failure = None;
    for server in servers {
        match Client::connect(server, config).await {
            Ok(client) => return Ok(client),
            Err(error) if error.is_refusal() => return Err(error),
            Err(error) => failure = Some(error),
        }
    }
    Err(failure.expect("the list of bootstrap servers must not be empty"))
}

/// Returns the path in an address of the form `unix:PATH`.
#[must_use]
pub fn operator_socket(server: &str) -> Option<&Path> {
    server.strip_prefix("unix:").map(Path::new)
}

impl Wire {
    /// Connects to `host:port`, and runs the TLS handshake and the login that `config` asks for. An
    /// operator socket needs neither.
    ///
    /// # Errors
    /// [`ConnectError`].
    pub async fn connect(server: &str, config: &ClientConfig) -> Result<Wire, ConnectError> {
        let owned = || server.to_owned();
        let new_wire = |socket| Wire::new(server, socket, config.response_bytes_max);
        let unreachable = |source| ConnectError::Unreachable { server: owned(), source };
        if let Some(path) = operator_socket(server) {
            let connected = in_time(config, Socket::connect_unix(path)).await;
            return connected.map(new_wire).map_err(unreachable);
        }
        // Kafka's clients also ignore a listener's name: only their settings select TLS and SASL.
        let server = server.split_once("://").map_or(server, |(_, address)| address);
        let host = host_of(server).ok_or_else(|| ConnectError::Malformed { server: owned() })?;
        let unresolved = |source| ConnectError::Unresolved { server: owned(), source };
        let mut connected = Err(io::Error::from(io::ErrorKind::NotFound).into());
        for address in lookup_host(server).await.map_err(unresolved)? {
            connected = in_time(config, Socket::connect_tcp(address)).await;
            if connected.is_ok() {
                break;
            }
        }
        let mut wire = new_wire(connected.map_err(unreachable)?);
        match in_time(config, secure(&mut wire, server, host, config)).await {
            Ok(()) => Ok(wire),
            Err(source) => Err(ConnectError::Handshake { server: owned(), source }),
        }
    }
}

/// Returns the host of `host:port`, without the brackets of an IPv6 address.
fn host_of(server: &str) -> Option<&str> {
    let (host, port) = server.rsplit_once(':')?;
    port.parse::<u16>().ok().map(|_| host.trim_start_matches('[').trim_end_matches(']'))
}

async fn in_time<T>(
    config: &ClientConfig,
    step: impl Future<Output = io::Result<T>>,
) -> Result<T, ClientError> {
    let ended = timeout(config.connect_timeout, step).await;
    Ok(ended.map_err(|_| ClientError::TimedOut(config.connect_timeout))??)
}

async fn secure(
    wire: &mut Wire,
    server: &str,
    host: &str,
    config: &ClientConfig,
) -> io::Result<()> {
    if let Some(tls) = &config.security.tls {
        let name = ServerName::try_from(host.to_owned()).map_err(|_| {
            let problem = "the host name is not valid for TLS".to_owned();
            SecurityError::permanent(server, problem, "use a DNS name or an IP address")
        })?;
        let connection = ClientConnection::new(Arc::clone(tls), name);
        let connection = connection.map_err(|error| SecurityError::from_tls(server, &error))?;
        wire.start_tls(TlsSession::new(connection)).await?;
    }
    if let Some(sasl) = &config.security.sasl {
        wire.log_in(Login::new(Arc::clone(sasl), server, &config.client_id)).await?;
    }
    Ok(())
}

/// Connects to the first server that responds.
///
/// # Errors
/// Returns the errors of all servers.
pub async fn handshake_any(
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
        match joined.map(|joined| joined.expect("the connection task must not panic")) {
            Some(Ok(connected)) => return Ok(connected),
            Some(Err(failure)) => failures.push(failure),
            None if is_last => return Err(failures),
            None => {} // no response yet: try the next server too
        }
    }
}

/// Connects and sends ApiVersions. A server that responds to it is a broker.
async fn greet(server: String, config: ClientConfig) -> Result<Handshake, ConnectError> {
    let client = Client::connect(&server, &config).await?;
    match client.served_versions().await {
        Ok(versions) => Ok((server, client, versions)),
        Err(source) => Err(ConnectError::Handshake { server, source }),
    }
}
