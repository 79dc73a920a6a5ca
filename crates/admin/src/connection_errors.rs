//! Converts the client's errors to messages and tips for the user.

use std::{io, time::Duration};

use tidelog_client::{
    ClientError, ClusterError, ConnectError, Retries, is_closed_by_peer, is_retriable_code,
    operator_socket,
};

use crate::{
    advice,
    advice::{Advice, suggest},
    command_error::{Exit, Failure},
    name_suggestions,
    text::{abbreviated_list, printable},
};

/// Backoff between retries, such as while a new topic has no leader yet.
pub const RETRY_BACKOFF: Duration = Duration::from_millis(100);
/// How long a broker's storage error is retried before it is reported. A busy disk recovers within
/// this time; corruption does not.
pub(crate) const STORAGE_ERROR_TIMEOUT: Duration = Duration::from_secs(2);

/// Sleeps before the next attempt if `code` is retriable and time remains. Fails otherwise.
pub async fn backoff_or_fail(retries: Retries, code: i16, what: &str) -> Result<(), Failure> {
    let failure = Failure::from_code(code, what, None);
    if is_retriable_code(code) { retries.backoff(failure).await } else { Err(failure) }
}

impl From<ClusterError> for Failure {
    fn from(error: ClusterError) -> Failure {
        match error {
            ClusterError::Bootstrap(errors) => {
                all_bootstrap_servers_failed(errors.iter().map(bootstrap_failure).collect())
            }
            ClusterError::BootstrapRequest {
                server,
                source: source @ ClientError::Disconnected(_),
            } => Failure::from(&source).context(&server).tip(advice![
                "a broker closes its connections when it stops or loses contact with a majority of \
                 the metadata quorum: ",
                suggest("status"),
                " checks that. Or, if this port requires a login (SASL), pass --command-config \
                 FILE with security.protocol=SASL_PLAINTEXT or SASL_SSL",
            ]),
            ClusterError::BootstrapRequest { server, source }
            | ClusterError::Request { server, source } => Failure::from(&source).context(&server),
            ClusterError::Unreachable { id, server, bootstrap, is_only_broker, source } => {
                advertised_address_failure(
                    id.0,
                    &server,
                    &bootstrap,
                    is_only_broker,
                    &reason(&source),
                )
            }
            ClusterError::Unavailable(why) => Failure::new(Exit::Unavailable, why),
            ClusterError::UnknownTopic { name, existing } => {
                name_suggestions::unknown("topic", &name, existing.iter().map(String::as_str))
            }
            ClusterError::NoLeader { topic, partitions } => no_leader(&topic, &partitions),
            ClusterError::Code { code, context, message } => {
                Failure::from_code(code, context, message.as_deref())
            }
        }
    }
}

impl Failure {
    /// Prefixes the message with the server, or other context, that the error concerns.
    pub fn context(mut self, server: &str) -> Failure {
        if let Failure::Message { message, .. } = &mut self {
            *message = format!("{}: {message}", printable(server));
        }
        self
    }
}

/// The message names neither the server nor the request; [`Failure::context`] adds them.
impl From<&ClientError> for Failure {
    fn from(error: &ClientError) -> Failure {
        let (exit, what) = match error {
            ClientError::Disconnected(cause) => (Exit::Unavailable, describe_io_error(cause)),
            ClientError::TimedOut(_) => (Exit::Unavailable, error.to_string()),
            ClientError::Security(error) => {
                let exit = if error.is_retriable { Exit::Unavailable } else { Exit::Refused };
                return Failure::new(exit, &error.problem).tip(Advice::of_node(error.remedy));
            }
            _ => (Exit::Failed, error.to_string()),
        };
        Failure::new(exit, what)
    }
}

/// Builds the error for partitions that have no leader.
pub fn no_leader(topic: &str, partitions: &[i32]) -> Failure {
    let what = match partitions {
        [partition] => format!("partition {partition} of topic {topic} has no leader"),
        _ => format!("partitions {} of topic {topic} have no leader", abbreviated_list(partitions)),
    };
    let tip = advice![suggest("status"), " names the nodes that are missing"];
    Failure::new(Exit::Unavailable, what).tip(tip)
}

/// Builds the error for a broker that is unreachable at its advertised address.
fn advertised_address_failure(
    id: i32,
    advertised: &str,
    bootstrap: &str,
    is_only_broker: bool,
    reason: &str,
) -> Failure {
    if advertised == bootstrap {
        return Failure::new(Exit::Unavailable, format!("{advertised}: {reason}"));
    }
    if !is_only_broker {
        return Failure::new(
            Exit::Unavailable,
            format!("node {id} should be at {advertised}, but {reason}"),
        )
        .tip(
            "if the broker is running, set its advertised.listeners to an address that this \
              machine can reach",
        );
    }
    let what = format!(
        "the broker at {bootstrap} tells its clients to connect to {advertised}, but {reason}"
    );
    Failure::new(Exit::Unavailable, what).tip(format!(
        "start the broker with an address that this machine can reach: tidelog --advertise \
         {bootstrap} (in Apache Kafka, set advertised.listeners)"
    ))
}

/// Explains why one bootstrap server can't be used.
fn bootstrap_failure(error: &ConnectError) -> Failure {
    let (failure, source) = match error {
        ConnectError::Malformed { server } => {
            return Failure::new(Exit::Usage, format!("{server:?}: {}", reason(error)));
        }
        ConnectError::Unreachable { server, .. } if operator_socket(server).is_some() => {
            return Failure::new(Exit::Unavailable, format!("{server}: {}", reason(error))).tip(
                "with -b unix:DIR, DIR must be the data directory of a running node. Only the \
                 node's own user and root may open its operator socket, the Unix socket in DIR",
            );
        }
        ConnectError::Unresolved { server, .. } | ConnectError::Unreachable { server, .. } => {
            return Failure::new(Exit::Unavailable, format!("{server}: {}", reason(error))).tip(
                "if a node ran at this address, restart it with its settings. To start a new \
                 node, run `tidelog`. To use another broker, pass -b HOST:PORT",
            );
        }
        ConnectError::Handshake { server, source } => {
            (Failure::from(source).context(server), source)
        }
    };
    match source {
        ClientError::Disconnected(cause) if cause.kind() == io::ErrorKind::InvalidData => {
            failure.tip("use the port of a Kafka listener, by default 9092")
        }
        ClientError::Disconnected(_) => failure.tip(advice![
            "if this port has TLS, pass --command-config FILE with security.protocol=SSL or \
             SASL_SSL. Otherwise it may be Tidelog's admin port, or the node may have reached \
             its connection limit (the metric tidelog_connections_limit), which ",
            suggest("status --admin HOST:PORT"),
            " reports",
        ]),
        ClientError::TimedOut(_) => failure.tip(no_response_tip()),
        _ => failure,
    }
}

/// Returns the tip for a server that accepts a connection but never responds.
fn no_response_tip() -> Advice {
    advice![
        "a node doesn't respond to clients while it starts or waits for its cluster. A new cluster \
         forms once all nodes in cluster.seeds run: start the others. The node's log says what it \
         waits for, and so does ",
        suggest("status --admin HOST:PORT"),
        " (port 9644 by default)",
    ]
}

/// Describes a connection error, as text to follow the server's address.
pub(crate) fn reason(error: &ConnectError) -> String {
    match error {
        ConnectError::Malformed { .. } => "expected HOST:PORT, such as localhost:9092".to_owned(),
        ConnectError::Unresolved { .. } => "this machine cannot resolve the host name".to_owned(),
        ConnectError::Unreachable { source: ClientError::Disconnected(cause), .. } => {
            describe_io_error(cause)
        }
        ConnectError::Unreachable { source, .. } | ConnectError::Handshake { source, .. } => {
            source.to_string()
        }
    }
}

pub(crate) fn describe_io_error(cause: &io::Error) -> String {
    match cause.kind() {
        io::ErrorKind::ConnectionRefused => "nothing listens there".to_owned(),
        _ if is_closed_by_peer(cause) => {
            "the server closed the connection without a response".to_owned()
        }
        io::ErrorKind::NotConnected => "the connection is closed".to_owned(),
        _ => cause.to_string(),
    }
}

/// Combines the errors of all bootstrap servers when none of them responded.
fn all_bootstrap_servers_failed(mut failures: Vec<Failure>) -> Failure {
    // The other servers would refuse too, or are down.
    if let Some(index) = failures.iter().position(Failure::is_refusal) {
        return failures.remove(index);
    }
    if failures.len() == 1 {
        return failures.remove(0);
    }
    let messages = failures.iter().filter_map(|failure| match failure {
        Failure::Message { message, .. } => Some(message.as_str()),
        _ => None,
    });
    let messages: Vec<&str> = messages.collect();
    let failure =
        Failure::new(Exit::Unavailable, format!("no broker responds: {}", messages.join("; ")));
    let tips = failures.iter().filter_map(|failure| match failure {
        Failure::Message { tip, .. } => tip.clone(),
        _ => None,
    });
    let tips: Vec<Advice> = tips.collect();
    match tips.as_slice() {
        _ if tips.contains(&no_response_tip()) => failure.tip(no_response_tip()),
        [first, rest @ ..] if rest.iter().all(|tip| tip == first) => failure.tip(first.clone()),
        _ => failure,
    }
}
