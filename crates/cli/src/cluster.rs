//! Connects a command to its cluster, and words the client's errors for the user.

use std::{io, time::Duration};

use tidelog_client::{ClientConfig, ClientError, Cluster, ClusterError, ConnectError, RetryPolicy};

use crate::{
    args::BrokerArgs,
    failure::{Exit, Failure},
    names,
    output::some_of,
};

/// Before what is on its way is looked for again, such as the leader of a new topic.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// How long a broker may fail to read its disk before that is told. Where it was only busy, this
/// passes; damage stays.
pub(crate) const DISK_PATIENCE: Duration = Duration::from_secs(2);
/// For a server that accepts a connection and then says nothing.
const SILENCE_TIP: &str = "a node answers no client while it starts or waits for its cluster. A \
                           new cluster forms once all nodes in cluster.seeds run: start the \
                           others. The node's log says what it waits for, and so does `tidelog \
                           status --admin HOST:PORT` (port 9644 unless it was set)";

/// Connects with the timeouts and the retry policy of the commands.
pub(crate) async fn connect(args: &BrokerArgs) -> Result<Cluster, Failure> {
    let config = ClientConfig {
        client_id: "tidelog-cli".to_owned(),
        connect_timeout: args.timeout.min(ClientConfig::default().connect_timeout),
        request_timeout: args.timeout,
        ..ClientConfig::default()
    };
    let retry = RetryPolicy { timeout: args.timeout, backoff: RETRY_PAUSE, is_interruptible: true };
    Ok(Cluster::connect(args.bootstrap_servers.clone(), config, retry).await?)
}

impl From<ClusterError> for Failure {
    fn from(error: ClusterError) -> Failure {
        match error {
            ClusterError::Bootstrap(errors) => {
                nobody(errors.iter().map(bootstrap_failure).collect())
            }
            ClusterError::BootstrapRequest {
                server,
                source: source @ ClientError::Disconnected(_),
            } => Failure::from(&source).at(&server).tip(
                "it may have lost touch with its cluster: ask another broker. Or it wants its \
                     clients to log in (SASL), which these commands cannot",
            ),
            ClusterError::BootstrapRequest { server, source }
            | ClusterError::Request { server, source } => Failure::from(&source).at(&server),
            ClusterError::Unreachable { id, server, bootstrap, is_only_broker, source } => {
                misled(id.0, &server, &bootstrap, is_only_broker, &reason(&source))
            }
            ClusterError::Unavailable(why) => Failure::new(Exit::NoAnswer, why),
            ClusterError::UnknownTopic { name, existing } => {
                names::unknown("topic", &name, existing.iter().map(String::as_str))
            }
            ClusterError::NoLeader { topic, partitions } => no_leader(&topic, &partitions),
            ClusterError::Code { code, context, message } => {
                Failure::of_code(code, context, message.as_deref())
            }
        }
    }
}

impl Failure {
    /// Says of whom it is told.
    pub fn at(self, server: &str) -> Failure {
        match self {
            Failure::Told { exit, what, tip } => {
                Failure::Told { exit, what: format!("{server}: {what}"), tip }
            }
            other => other,
        }
    }
}

/// Says nothing of whom was asked, and for what: [`Failure::at`] does.
impl From<&ClientError> for Failure {
    fn from(error: &ClientError) -> Failure {
        let (exit, what) = match error {
            ClientError::Disconnected(cause) => (Exit::NoAnswer, in_words(cause)),
            ClientError::TimedOut(_) => (Exit::NoAnswer, error.to_string()),
            _ => (Exit::Failed, error.to_string()),
        };
        Failure::new(exit, what)
    }
}

/// Partitions that nobody can use until a leader is back.
pub(crate) fn no_leader(topic: &str, partitions: &[i32]) -> Failure {
    let what = match partitions {
        [partition] => format!("partition {partition} of topic {topic} has no leader"),
        _ => format!("partitions {} of topic {topic} have no leader", some_of(partitions)),
    };
    Failure::new(Exit::NoAnswer, what).tip("`tidelog status` names the brokers that are missing")
}

/// A broker is not where it tells its clients to connect.
fn misled(id: i32, told: &str, bootstrap: &str, is_only_broker: bool, reason: &str) -> Failure {
    if told == bootstrap {
        return Failure::new(Exit::NoAnswer, format!("{told}: {reason}"));
    }
    if !is_only_broker {
        return Failure::new(
            Exit::NoAnswer,
            format!("broker {id} should be at {told}, but {reason}"),
        )
        .tip("if it runs, its advertised.listeners needs an address that works from here");
    }
    let what =
        format!("the broker at {bootstrap} tells its clients to connect to {told}, but {reason}");
    Failure::new(Exit::NoAnswer, what).tip(format!(
        "start it with an address that works from here: tidelog --advertise {bootstrap} (in Apache \
         Kafka advertised.listeners)"
    ))
}

/// Explains why one bootstrap server can't be used.
fn bootstrap_failure(error: &ConnectError) -> Failure {
    let (failure, source) = match error {
        ConnectError::Malformed { server } => {
            return Failure::new(Exit::Usage, format!("{server:?}: {}", reason(error)));
        }
        ConnectError::Unresolved { server, .. } | ConnectError::Unreachable { server, .. } => {
            return Failure::new(Exit::NoAnswer, format!("{server}: {}", reason(error))).tip(
                "if a node ran there, start it again with its own settings; for a first try, \
                 `tidelog` starts a new one. -b HOST:PORT names another",
            );
        }
        ConnectError::Handshake { server, source } => (Failure::from(source).at(server), source),
    };
    match source {
        ClientError::Disconnected(cause) if cause.kind() == io::ErrorKind::InvalidData => {
            failure.tip("Kafka's clients have a port of their own: 9092 unless it was set")
        }
        ClientError::Disconnected(_) => failure.tip(
            "it may be Tidelog's admin port, or a port for TLS, which these commands do not \
             speak. Or all connections are in use: `tidelog status --admin HOST:PORT` tells, \
             and so do tidelog_connections and tidelog_connections_limit in /metrics",
        ),
        ClientError::TimedOut(_) => failure.tip(SILENCE_TIP),
        _ => failure,
    }
}

/// Why there is no connection, after the name of the server.
fn reason(error: &ConnectError) -> String {
    match error {
        ConnectError::Malformed { .. } => "expected HOST:PORT, such as localhost:9092".to_owned(),
        ConnectError::Unresolved { .. } => "that name has no address here".to_owned(),
        ConnectError::Unreachable { source: ClientError::Disconnected(cause), .. } => {
            in_words(cause)
        }
        ConnectError::Unreachable { source, .. } | ConnectError::Handshake { source, .. } => {
            source.to_string()
        }
    }
}

fn in_words(cause: &io::Error) -> String {
    match cause.kind() {
        io::ErrorKind::ConnectionRefused => "nothing listens there".to_owned(),
        io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => {
            "it closed the connection without an answer".to_owned()
        }
        io::ErrorKind::NotConnected => "the connection has ended".to_owned(),
        _ => cause.to_string(),
    }
}

/// None of the brokers that the command line names has answered.
fn nobody(mut failures: Vec<Failure>) -> Failure {
    if failures.len() == 1 {
        return failures.remove(0);
    }
    let told = failures.iter().filter_map(|failure| match failure {
        Failure::Told { what, .. } => Some(what.as_str()),
        _ => None,
    });
    let told: Vec<&str> = told.collect();
    let failure = Failure::new(Exit::NoAnswer, format!("no broker answers: {}", told.join("; ")));
    let is_silent =
        |one: &Failure| matches!(one, Failure::Told { tip: Some(tip), .. } if tip == SILENCE_TIP);
    if failures.iter().any(is_silent) { failure.tip(SILENCE_TIP) } else { failure }
}

#[cfg(test)]
mod tests;
