//! The output of a simulation: the log lines of all nodes, stamped with simulated time.

use std::{
    fmt,
    io::{self, Write as _},
    panic::{self, PanicHookInfo},
    process,
    sync::atomic::{AtomicBool, AtomicI32, AtomicU64, Ordering},
    time::Duration,
};

use anyhow::bail;
use tidelog_types::BrokerId;
use tracing::Level;
use tracing_subscriber::{
    Layer as _,
    filter::{LevelFilter, Targets},
    fmt::{format::Writer, layer as fmt_layer, time::FormatTime},
    layer::SubscriberExt as _,
    util::SubscriberInitExt as _,
};

use crate::damage_signs::DamageSigns;

/// The exit code of a run that failed a check.
pub const VIOLATION_EXIT_CODE: i32 = 1;
/// The panic message of a task that would terminate a real broker process.
const PROCESS_ENDS: &str = "the process ends";

/// The global simulated time, in microseconds since the start of the run.
static NOW: AtomicU64 = AtomicU64::new(0);
/// The id of the node that is being stepped, or 0 while the simulator itself runs.
static NODE: AtomicI32 = AtomicI32::new(0);
static HAS_ENDED: AtomicBool = AtomicBool::new(false);

/// The verbosity of the output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Detail {
    /// Only violations.
    Nothing,
    /// Info-level logs and all injected faults.
    Short,
    /// Debug-level logs as well.
    All,
}

/// Sets up logging, and installs a panic hook that exits the process on a violation.
pub fn init(seed: u64, detail: Detail) {
    let level = match detail {
        Detail::Nothing => None,
        Detail::Short => Some(Level::INFO),
        Detail::All => Some(Level::DEBUG),
    };
    let output = level.map(|level| {
        let lines = fmt_layer().with_ansi(false).with_target(false).with_timer(Stamp);
        // raft-rs logs its own timers at debug level. They are random and unused, so omit those
        // lines.
        let some = Targets::new().with_default(level).with_target("raft", Level::INFO);
        lines.with_writer(io::stdout).with_filter(some)
    });
    let signs = DamageSigns.with_filter(LevelFilter::WARN);
    tracing_subscriber::registry().with(output).with(signs).init();
    panic::set_hook(Box::new(move |panic| on_panic(seed, panic)));
}

/// Sets the time and node with which the following log lines are stamped.
pub fn set_context(now: Duration, node: Option<BrokerId>) {
    NOW.store(now.as_micros() as u64, Ordering::Relaxed);
    NODE.store(node.map_or(0, |id| id.0), Ordering::Relaxed);
}

/// The simulated time of the current step.
pub fn now() -> Duration {
    Duration::from_micros(NOW.load(Ordering::Relaxed))
}

/// Checks whether a task has tried to terminate its node's process since the last call.
///
/// # Errors
/// If a task has tried to.
pub fn ended_process() -> anyhow::Result<()> {
    if HAS_ENDED.swap(false, Ordering::Relaxed) {
        bail!("a fatal error ended the node's process")
    }
    Ok(())
}

/// Reports a panic, even one inside a task, as a violation and exits, so that no other code runs
/// after it.
fn on_panic(seed: u64, panic: &PanicHookInfo<'_>) {
    let message = panic.payload_as_str().unwrap_or("no message");
    if message == PROCESS_ENDS {
        HAS_ENDED.store(true, Ordering::Relaxed);
        return;
    }
    let location = panic.location().map(ToString::to_string).unwrap_or_default();
    let mut out = io::stderr().lock();
    let _ = writeln!(out, "seed {seed}: {Stamp}{message}\n  {location}");
    process::exit(VIOLATION_EXIT_CODE)
}

/// The prefix of a log line: the simulated time and the node id.
struct Stamp;

impl fmt::Display for Stamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = NOW.load(Ordering::Relaxed) as f64 / 1e6;
        match NODE.load(Ordering::Relaxed) {
            0 => write!(f, "{seconds:8.4}        "),
            node => write!(f, "{seconds:8.4} node {node} "),
        }
    }
}

impl FormatTime for Stamp {
    fn format_time(&self, writer: &mut Writer<'_>) -> fmt::Result {
        write!(writer, "{self}")
    }
}
