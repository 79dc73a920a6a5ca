//! The error type of all commands: a message for the user and an exit code.

use std::{fmt, io, mem};

use tidelog_client::{MISSING_RIGHT_REMEDY, is_authorization_code};
use tidelog_types::ErrorCode;

use crate::{
    advice,
    advice::{Advice, ConnectionFlags},
    text::printable,
};

/// Exit codes, as documented in `docs/command-line.md`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    /// The broker returned an error, an operation failed, or the user declined a prompt.
    Failed,
    /// The broker kept returning an error that ends when the cluster recovers.
    Retriable,
    /// TLS or the login failed, or the user lacks a right.
    Refused,
    /// The command line is invalid.
    Usage,
    /// There is no such topic, partition or group.
    NotFound,
    /// No broker was reachable, or none responded in time.
    Unavailable,
    /// `status` found a problem, or `cluster can-stop` an objection.
    Unhealthy,
    /// Ctrl-C interrupted the command.
    Interrupted,
}

impl Exit {
    fn code(self) -> u8 {
        match self {
            Exit::Failed | Exit::Retriable | Exit::Refused => 1,
            Exit::Usage => 2,
            Exit::NotFound => 3,
            Exit::Unavailable => 4,
            Exit::Unhealthy => 5,
            Exit::Interrupted => 130,
        }
    }
}

/// The reason why a command ended early. The methods escape their text, which may hold any name.
#[derive(Debug)]
pub enum Failure {
    /// The reader of standard output closed the pipe, as `head` does. The command exits with
    /// success.
    BrokenPipe,
    /// Exit with this code and print nothing more.
    Silent(Exit),
    /// An error message, with an optional tip on how to fix the problem. If it quotes a node, the
    /// commands in that node's text still lack their flags.
    #[allow(missing_docs, reason = "the variant describes its fields")]
    Message { exit: Exit, message: String, tip: Option<Advice>, quotes_node: bool },
}

impl Failure {
    /// Builds a failure without a tip.
    pub fn new(exit: Exit, message: impl Into<String>) -> Failure {
        Failure::Message {
            exit,
            message: printable(&message.into()),
            tip: None,
            quotes_node: false,
        }
    }

    /// Builds a failure from a node's text, which may suggest commands.
    pub fn of_node(exit: Exit, message: &str) -> Failure {
        Failure::Message { exit, message: printable(message), tip: None, quotes_node: true }
    }

    /// Builds a failure from a Kafka error code. Prefers the broker's error message, which is more
    /// specific than the code.
    pub fn from_code(
        code: i16,
        context: impl fmt::Display,
        broker_message: Option<&str>,
    ) -> Failure {
        let message = format!("{context}: {}", explain(code, broker_message));
        if is_authorization_code(code) {
            let remedy = Advice::of_node(MISSING_RIGHT_REMEDY);
            return Failure::of_node(Exit::Refused, &message).tip(remedy);
        }
        let exit = match ErrorCode::from_wire(code) {
            Some(ErrorCode::UnknownTopicOrPartition | ErrorCode::GroupIdNotFound) => Exit::NotFound,
            Some(ErrorCode::RequestTimedOut) => Exit::Unavailable,
            Some(code) if code.is_retriable() => Exit::Retriable,
            _ => Exit::Failed,
        };
        Failure::of_node(exit, &message)
    }

    /// Sets the tip that tells the user what to do. A refusal keeps its remedy as a first tip.
    pub fn tip(mut self, advice: impl Into<Advice>) -> Failure {
        if let Failure::Message { exit, tip, .. } = &mut self {
            let advice = advice.into().printable();
            *tip = Some(match tip.take() {
                Some(remedy) if *exit == Exit::Refused => advice![remedy, "\n  tip: ", advice],
                _ => advice,
            });
        }
        self
    }

    /// Appends another suggestion to the tip.
    pub fn append_tip(mut self, more: impl Into<Advice>) -> Failure {
        if let Failure::Message { tip, .. } = &mut self {
            let before = tip.take().map(|tip| tip.and(" ")).unwrap_or_default();
            *tip = Some(before.and(more.into().printable()));
        }
        self
    }

    /// Makes the suggested commands reach the cluster.
    pub fn with_flags(mut self, flags: &ConnectionFlags) -> Failure {
        if let Failure::Message { message, tip, quotes_node, .. } = &mut self {
            *tip = tip.take().map(|tip| tip.with_flags(flags));
            if mem::take(quotes_node) {
                *message = Advice::of_node(message).with_flags(flags).to_string();
            }
        }
        self
    }

    /// Adds a line below the message.
    pub fn detail(mut self, line: &str) -> Failure {
        if let Failure::Message { message, .. } = &mut self {
            *message += &format!("\n  {}", printable(line));
        }
        self
    }

    /// Returns whether TLS or the login failed, or the user lacks a right. No retry changes that.
    pub fn is_refusal(&self) -> bool {
        matches!(self, Failure::Message { exit: Exit::Refused, .. })
    }

    pub fn exit_code(&self) -> u8 {
        match self {
            Failure::BrokenPipe => 0,
            Failure::Silent(exit) | Failure::Message { exit, .. } => exit.code(),
        }
    }
}

/// The explanation shown when a broker keeps returning storage errors.
pub(crate) const STORAGE_ERROR_TEXT: &str =
    "the records are corrupt, the broker's disk is full or failing, or its remote store fails";

/// Describes an error code with the broker's message, or else with the protocol's standard text.
pub(crate) fn explain(code: i16, broker_message: Option<&str>) -> String {
    let known = ErrorCode::from_wire(code);
    let name = known.map_or_else(|| format!("error {code}"), ErrorCode::name);
    match broker_message
        .filter(|broker_message| !broker_message.is_empty())
        .or(known.map(ErrorCode::text))
    {
        Some(broker_message) => format!("{} ({name})", broker_message.trim_end_matches('.')),
        None => name,
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Failure::Message { message, tip, .. } = self else { return Ok(()) };
        writeln!(f, "tidelog: {message}")?;
        tip.iter().try_for_each(|tip| writeln!(f, "  tip: {tip}"))
    }
}

/// Converts an error from writing to standard output.
impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Failure::BrokenPipe,
            _ => Failure::new(Exit::Failed, format!("cannot write the output: {error}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_cannot_add_a_line_to_an_error() {
        let name = "a\n\x1b";
        let failure = Failure::new(Exit::Failed, name).context(name).detail(name);
        let text = failure.tip(name).append_tip(name).to_string();
        assert_eq!(text.replace(r"a\n\u{1b}", "N"), "tidelog: N: N\n  N\n  tip: N N\n");
    }

    #[test]
    fn only_a_nodes_message_has_commands_that_get_flags() {
        let flags = ConnectionFlags { servers: vec!["a:1".to_owned()], command_config: None };
        let text = "see `tidelog status`";
        let shown = |failure: Failure| failure.with_flags(&flags).with_flags(&flags).to_string();
        let of_node = shown(Failure::of_node(Exit::Failed, text));
        assert_eq!(of_node, "tidelog: see `tidelog status -b a:1`\n");
        assert_eq!(shown(Failure::new(Exit::Failed, text)), format!("tidelog: {text}\n"));
    }

    #[test]
    fn an_error_uses_the_brokers_message_if_there_is_one() {
        for (code, error_message, expected) in [
            (17, Some("no dots"), "cannot: no dots (INVALID_TOPIC_EXCEPTION)"),
            (7, None, "cannot: The request timed out (REQUEST_TIMED_OUT)"),
            (7, Some(""), "cannot: The request timed out (REQUEST_TIMED_OUT)"),
            (9999, None, "cannot: error 9999"),
        ] {
            let text = Failure::from_code(code, "cannot", error_message).tip("try").to_string();
            assert_eq!(text, format!("tidelog: {expected}\n  tip: try\n"));
        }
    }
}
