//! Improves what the parser prints: it wraps help, and replaces the tips of usage errors.

mod habits;
mod typed_line;

use std::{
    ffi::OsString,
    io::{self, IsTerminal as _},
    mem,
    path::Path,
};

use clap::{
    Command, Error,
    error::{ContextKind, ContextValue, ErrorKind},
};
use tidelog_admin::text::shell_word;

use self::typed_line::TypedLine;

/// A line of help text that is longer than this was broken only to fit the source file.
const FULL_LINE_WIDTH: usize = 80;
/// A Compose file still passes `redpanda start` after a swap of the image.
const REDPANDA_TIP: &str = "for `redpanda start`, use `tidelog serve`; \"Replacing Redpanda's \
    image\" in docs/operations/install.md has its flags";

/// Returns what to print for `error`. `root` must not have parsed anything yet.
pub fn improve(error: Error, mut root: Command, arguments: &[OsString]) -> Error {
    let is_terminal = match error.kind() {
        ErrorKind::DisplayVersion => return error,
        ErrorKind::DisplayHelp => io::stdout().is_terminal(),
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => io::stderr().is_terminal(),
        _ => {
            root.build();
            return with_tip(error, &TypedLine::read(&root, arguments));
        }
    };
    if !is_terminal {
        return error;
    }
    root.build();
    join_paragraphs(&mut root);
    root.try_get_matches_from(arguments).err().unwrap_or(error)
}

/// Joins the lines of each paragraph below the flags, so that they wrap evenly.
fn join_paragraphs(command: &mut Command) {
    command.get_subcommands_mut().for_each(join_paragraphs);
    let Some(text) = command.get_after_help().map(ToString::to_string) else { return };
    let is_prose = |line: &str| !line.is_empty() && !line.starts_with(' ');
    let mut joined = String::new();
    for (line, next) in text.lines().zip(text.lines().skip(1).chain([""])) {
        let continues = is_prose(line) && is_prose(next) && line.len() > FULL_LINE_WIDTH;
        joined.extend([line, if continues { " " } else { "\n" }]);
    }
    *command = mem::take(command).after_help(joined);
}

fn with_tip(mut error: Error, line: &TypedLine<'_>) -> Error {
    // The parser suggests `-- --flag`, which would make an unknown flag the name of a topic.
    error.remove(ContextKind::Suggested);
    if let Some(tip) = tip(&error, line) {
        error.remove(ContextKind::SuggestedSubcommand);
        error.remove(ContextKind::SuggestedArg);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

fn tip(error: &Error, line: &TypedLine<'_>) -> Option<String> {
    let context = |kind| error.get(kind).map(ToString::to_string);
    let unknown = match error.kind() {
        ErrorKind::UnknownArgument => context(ContextKind::InvalidArg)?,
        ErrorKind::InvalidValue => {
            let is_output = context(ContextKind::InvalidArg)?.starts_with("--output");
            let tip = "-o is the output format; --from POSITION says where to begin";
            return (is_output && line.path == ["consume"]).then(|| tip.to_owned());
        }
        _ => context(ContextKind::InvalidSubcommand)?,
    };
    if line.path.is_empty() && line.rest.join(" ").contains("redpanda start") {
        return Some(REDPANDA_TIP.to_owned());
    }
    habits::tip(line, &unknown)
        .or_else(|| Some(format!("use `{}`", line.corrected()?)))
        .or_else(|| path_tip(line, &unknown))
}

/// Names the flag that is missing before a path.
fn path_tip(line: &TypedLine<'_>, given: &str) -> Option<String> {
    let path = Path::new(given);
    let word = shell_word(given);
    if !line.has_flag("data-dir") || given.starts_with('-') {
        return None;
    }
    if path.is_dir() {
        return Some(format!("to use this path as the data directory, pass --data-dir {word}"));
    }
    let is_file = path.is_file() || path.extension().is_some() || line.path == ["serve"];
    (is_file && line.has_flag("config"))
        .then(|| format!("to read the settings from this file, pass --config {word}"))
}
