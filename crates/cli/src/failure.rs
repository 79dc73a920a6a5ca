//! Why a command failed: what a person is told, and the exit code for programs.

use std::{fmt, io, process::ExitCode};

use tidelog_types::ErrorCode;

/// Exit codes, as `docs/command-line.md` has them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Exit {
    /// The broker refused, something broke, or the answer to a question was no.
    Failed = 1,
    /// The command line asks for what cannot be.
    Usage = 2,
    /// There is no such topic, partition or group.
    NotFound = 3,
    /// No broker could be reached, or none answered in time.
    NoAnswer = 4,
    /// `status` found something that is not well.
    Unwell = 5,
    /// Ctrl-C came before the end.
    Interrupted = 130,
}

/// Why a command ends before it has done what it was asked for.
#[derive(Debug)]
pub(crate) enum Failure {
    /// Whoever read the output has seen enough, as `head` does: no failure to anybody.
    ReaderGone,
    /// All has been said already.
    Silent(Exit),
    /// What went wrong, and what to do about it.
    Told { exit: Exit, what: String, tip: Option<String> },
}

impl Failure {
    pub fn new(exit: Exit, what: impl Into<String>) -> Failure {
        Failure::Told { exit, what: what.into(), tip: None }
    }

    /// What a broker answered to something. Its own words, if it has any, tell more than the code.
    pub fn of_code(code: i16, what: impl fmt::Display, words: Option<&str>) -> Failure {
        let known = ErrorCode::from_wire(code);
        let exit = match known {
            Some(ErrorCode::UnknownTopicOrPartition | ErrorCode::GroupIdNotFound) => Exit::NotFound,
            Some(ErrorCode::RequestTimedOut) => Exit::NoAnswer,
            _ => Exit::Failed,
        };
        Failure::new(exit, format!("{what}: {}", explain(code, words)))
    }

    /// Says what to do about it.
    pub fn tip(self, said: impl Into<String>) -> Failure {
        match self {
            Failure::Told { exit, what, .. } => {
                Failure::Told { exit, what, tip: Some(said.into()) }
            }
            other => other,
        }
    }

    /// Says what else can be done about it.
    pub fn or(self, more: &str) -> Failure {
        match self {
            Failure::Told { exit, what, tip } => {
                let tip = tip.map_or(more.to_owned(), |tip| format!("{tip} {more}"));
                Failure::Told { exit, what, tip: Some(tip) }
            }
            other => other,
        }
    }

    pub fn exit_code(&self) -> ExitCode {
        match self {
            Failure::ReaderGone => ExitCode::SUCCESS,
            Failure::Silent(exit) | Failure::Told { exit, .. } => ExitCode::from(*exit as u8),
        }
    }
}

/// What it means when a broker cannot read its disk for longer than a moment.
pub(crate) const DISK_FAILS: &str =
    "records there are damaged, or the broker's disk is full or fails";

/// An error code in words: the broker's own, else those of the protocol.
pub(crate) fn explain(code: i16, words: Option<&str>) -> String {
    let known = ErrorCode::from_wire(code);
    let name = known.map_or_else(|| format!("error {code}"), ErrorCode::name);
    match words.filter(|words| !words.is_empty()).or(known.map(ErrorCode::text)) {
        Some(words) => format!("{} ({name})", words.trim_end_matches('.')),
        None => name,
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Failure::Told { what, tip, .. } = self else { return Ok(()) };
        writeln!(f, "tidelog: {what}")?;
        tip.iter().try_for_each(|tip| writeln!(f, "  tip: {tip}"))
    }
}

/// Of what is written to standard output.
impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Failure::ReaderGone,
            _ => Failure::new(Exit::Failed, format!("cannot write the output: {error}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_is_told_in_the_brokers_words_where_it_has_some() {
        for (code, words, expected) in [
            (17, Some("no dots"), "cannot: no dots (INVALID_TOPIC_EXCEPTION)"),
            (7, None, "cannot: The request was not done in its time (REQUEST_TIMED_OUT)"),
            (7, Some(""), "cannot: The request was not done in its time (REQUEST_TIMED_OUT)"),
            (9999, None, "cannot: error 9999"),
        ] {
            let said = Failure::of_code(code, "cannot", words).tip("try").to_string();
            assert_eq!(said, format!("tidelog: {expected}\n  tip: try\n"));
        }
    }
}
