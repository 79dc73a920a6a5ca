//! What the process says, and to whom: log lines to stderr, as text or JSON.
//!
//! The level can change while the process runs. A line that repeats is left out after a while.

use std::{
    env::{self, VarError},
    io::{self, IsTerminal as _},
    sync::{Mutex, PoisonError},
};

use tracing::info;
use tracing_subscriber::{
    EnvFilter, Registry,
    filter::LevelFilter,
    fmt,
    layer::SubscriberExt as _,
    reload::{self, Handle},
    util::SubscriberInitExt as _,
};

use crate::monitoring::log_throttle::Throttled;

/// Chooses levels in the usual form: `debug`, `info,tidelog_raft=trace`. Wins over the setting that
/// the process is started with, not over what it was changed to while brokers ran.
const VARIABLE: &str = "TIDELOG_LOG";

/// How lines look.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// For people.
    Plain,
    /// One JSON object a line, for machines.
    Json,
}

impl Format {
    /// What the setting `logging.format` asks for.
    pub fn of(setting: Option<&str>) -> Format {
        if setting == Some("json") { Format::Json } else { Format::Plain }
    }
}

/// The level of what is logged, changed at run time.
pub struct Level {
    /// What the environment or the setting asked for at start.
    started_with: String,
    in_force: Mutex<String>,
    handle: Handle<EnvFilter, Registry>,
}

impl Level {
    fn new(started_with: String, handle: Handle<EnvFilter, Registry>) -> Level {
        Level { in_force: Mutex::new(started_with.clone()), started_with, handle }
    }

    /// Heeds what `logging.level` was changed to; without a change, what the process was started
    /// with.
    pub fn follow(&self, changed: Option<&str>) {
        let wanted = changed.unwrap_or(&self.started_with);
        let mut in_force = self.in_force.lock().unwrap_or_else(PoisonError::into_inner);
        if *in_force == wanted {
            return;
        }
        match filter(wanted) {
            Ok(filter) => {
                let reloaded = self.handle.reload(filter);
                reloaded.expect("the subscriber lives as long as the process");
                info!(level = wanted, "logging.level was changed");
                wanted.clone_into(&mut in_force);
            }
            Err(expected) => tracing::warn!(level = wanted, "logging.level: {expected}"),
        }
    }
}

/// Starts logging; `setting` is the value of `logging.level`.
///
/// # Errors
/// When the environment or the setting asks for something that is no level.
pub fn start(format: Format, setting: &str) -> Result<Level, String> {
    let (origin, text) = match env::var(VARIABLE) {
        Ok(text) if !text.trim().is_empty() => (VARIABLE, text),
        Ok(_) | Err(VarError::NotPresent) => ("logging.level", setting.to_owned()),
        Err(VarError::NotUnicode(text)) => (VARIABLE, text.to_string_lossy().into_owned()),
    };
    let filter = filter(&text).map_err(|expected| format!("{origin}={text:?}: {expected}"))?;
    let (filter, handle) = reload::Layer::new(filter);
    let lines = fmt::layer().with_writer(io::stderr);
    let registry = tracing_subscriber::registry().with(filter);
    match format {
        Format::Plain => {
            let ansi = io::stderr().is_terminal();
            let lines = lines.with_ansi(ansi).with_target(false);
            let format = fmt::format().with_ansi(ansi).with_target(false);
            registry.with(lines.event_format(Throttled::new(format))).init();
        }
        Format::Json => {
            let format = fmt::format().json().flatten_event(true);
            registry.with(lines.json().event_format(Throttled::new(format))).init();
        }
    }
    Ok(Level::new(text, handle))
}

/// Writes an ERROR line, whatever the level: the process cannot go on.
pub fn tell_in_json(message: &str) {
    let lines = fmt().json().flatten_event(true).with_writer(io::stderr).finish();
    tracing::subscriber::with_default(lines, || tracing::error!("{message}"));
}

/// A lone word must be a level: otherwise it would name a module, and nothing at all be logged.
fn filter(text: &str) -> Result<EnvFilter, &'static str> {
    const EXPECTED: &str =
        "expected off, error, warn, info, debug or trace, or module=level, separated by commas";
    let is_lawful = |part: &str| part.contains('=') || part.parse::<LevelFilter>().is_ok();
    let parts: Vec<&str> = text.split(',').map(str::trim).collect();
    if !parts.iter().all(|part| !part.is_empty() && is_lawful(part)) {
        return Err(EXPECTED);
    }
    EnvFilter::try_new(parts.join(",")).map_err(|_| EXPECTED)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_level_is_read_and_anything_else_refused() {
        for text in ["info", "debug", "OFF", "info,tidelog_raft=trace", "warn, tidelog_wal=debug"] {
            assert!(filter(text).is_ok(), "{text}");
        }
        for text in ["bogus", "tidelog_raft", "info,bogus", "tidelog_raft=loud", ""] {
            assert!(filter(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_level_changes_while_lines_are_written() {
        let (layer, handle) = reload::Layer::new(filter("info").expect("a level"));
        let level = Level::new("info".to_owned(), handle);
        let subscriber = tracing_subscriber::registry().with(layer);
        tracing::subscriber::with_default(subscriber, || {
            assert!(!tracing::enabled!(tracing::Level::DEBUG));
            level.follow(Some("debug"));
            assert!(tracing::enabled!(tracing::Level::DEBUG));
            level.follow(Some("no level"));
            assert!(tracing::enabled!(tracing::Level::DEBUG), "what cannot be heeded is not");
            level.follow(Some("info"));
            assert!(!tracing::enabled!(tracing::Level::DEBUG));
        });
    }

    #[test]
    fn a_changed_level_wins_over_the_environments_until_the_change_is_taken_back() {
        let (layer, handle) = reload::Layer::new(filter("debug").expect("a level"));
        let level = Level::new("debug".to_owned(), handle);
        let subscriber = tracing_subscriber::registry().with(layer);
        tracing::subscriber::with_default(subscriber, || {
            for (changed, logs_debug) in [(None, true), (Some("info"), false), (None, true)] {
                level.follow(changed);
                assert_eq!(tracing::enabled!(tracing::Level::DEBUG), logs_debug, "{changed:?}");
            }
        });
    }
}
