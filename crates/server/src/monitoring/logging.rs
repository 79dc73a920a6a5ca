//! Sets up logging to stderr, as text or JSON.
//!
//! The level can change at run time. Repeated lines are rate-limited.

use std::{
    env::{self, VarError},
    io::{self, IsTerminal as _},
    sync::Mutex,
};

use tidelog_base::lock;
use tracing::info;
use tracing_subscriber::{
    EnvFilter, Registry,
    filter::LevelFilter,
    fmt,
    layer::SubscriberExt as _,
    reload::{self, Handle},
    util::SubscriberInitExt as _,
};

use crate::monitoring::{log_queue::QueuedStderr, log_throttle::Throttled};

/// The variable that sets the log filter, such as `debug` or `info,tidelog_raft=trace`. It
/// overrides the static `logging.level`, but not a dynamic change of that setting.
const VARIABLE: &str = "TIDELOG_LOG";

/// The format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// Human-readable text.
    Plain,
    /// One JSON object a line, for machines.
    Json,
}

impl Format {
    /// Returns the format for a value of `logging.format`.
    pub fn of(setting: Option<&str>) -> Format {
        if setting == Some("json") { Format::Json } else { Format::Plain }
    }
}

/// A handle for changing the log level at run time.
pub struct Level {
    /// The filter that the environment or the setting specified at startup.
    started_with: String,
    in_force: Mutex<String>,
    handle: Handle<EnvFilter, Registry>,
}

impl Level {
    fn new(started_with: String, handle: Handle<EnvFilter, Registry>) -> Level {
        Level { in_force: Mutex::new(started_with.clone()), started_with, handle }
    }

    /// Applies a dynamic change of `logging.level`. `None` restores the startup level.
    pub fn apply(&self, changed: Option<&str>) {
        let wanted = changed.unwrap_or(&self.started_with);
        let mut in_force = lock(&self.in_force);
        if *in_force == wanted {
            return;
        }
        match filter(wanted) {
            Ok(filter) => {
                let reloaded = self.handle.reload(filter);
                reloaded.expect("the log subscriber must outlive its reload handle");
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
/// If the environment or the setting specifies an invalid level.
pub fn start(format: Format, setting: &str) -> Result<Level, String> {
    let (origin, text) = match env::var(VARIABLE) {
        Ok(text) if !text.trim().is_empty() => (VARIABLE, text),
        Ok(_) | Err(VarError::NotPresent) => ("logging.level", setting.to_owned()),
        Err(VarError::NotUnicode(text)) => (VARIABLE, text.to_string_lossy().into_owned()),
    };
    let filter = filter(&text).map_err(|expected| format!("{origin}={text:?}: {expected}"))?;
    let (filter, handle) = reload::Layer::new(filter);
    let lines = fmt::layer().with_writer(|| QueuedStderr);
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

/// Writes a fatal error as a JSON line, regardless of the log level.
pub fn log_fatal_json(message: &str) {
    let lines = fmt().json().flatten_event(true).with_writer(|| QueuedStderr).finish();
    tracing::subscriber::with_default(lines, || tracing::error!("{message}"));
}

/// Parses a log filter. A bare word must be a level: `EnvFilter` would take it for a module name
/// and log nothing.
fn filter(text: &str) -> Result<EnvFilter, &'static str> {
    const EXPECTED: &str =
        "expected off, error, warn, info, debug or trace, or module=level, separated by commas";
    let is_valid = |part: &str| part.contains('=') || part.parse::<LevelFilter>().is_ok();
    let parts: Vec<&str> = text.split(',').map(str::trim).collect();
    if !parts.iter().all(|part| !part.is_empty() && is_valid(part)) {
        return Err(EXPECTED);
    }
    // The store's client would log each failed attempt. The broker reports failures itself.
    const SILENCED: &str = "object_store=off,rustls_platform_verifier=off";
    EnvFilter::try_new(format!("{SILENCED},{}", parts.join(","))).map_err(|_| EXPECTED)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_levels_are_parsed_and_anything_else_is_rejected() {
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
            level.apply(Some("debug"));
            assert!(tracing::enabled!(tracing::Level::DEBUG));
            level.apply(Some("no level"));
            assert!(tracing::enabled!(tracing::Level::DEBUG), "what cannot be heeded is not");
            level.apply(Some("info"));
            assert!(!tracing::enabled!(tracing::Level::DEBUG));
        });
    }

    #[test]
    fn a_dynamic_level_overrides_the_environment_until_it_is_removed() {
        let (layer, handle) = reload::Layer::new(filter("debug").expect("a level"));
        let level = Level::new("debug".to_owned(), handle);
        let subscriber = tracing_subscriber::registry().with(layer);
        tracing::subscriber::with_default(subscriber, || {
            for (changed, logs_debug) in [(None, true), (Some("info"), false), (None, true)] {
                level.apply(changed);
                assert_eq!(tracing::enabled!(tracing::Level::DEBUG), logs_debug, "{changed:?}");
            }
        });
    }
}
