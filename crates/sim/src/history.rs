//! What a person sees of a history: the log lines of all nodes, each with its time.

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
    filter::Targets,
    fmt::{format::Writer, layer as fmt_layer, time::FormatTime},
    layer::SubscriberExt as _,
    util::SubscriberInitExt as _,
};

/// Exit code of a history that broke a rule.
pub const BROKEN: i32 = 1;
/// What a task says that would end its process.
const PROCESS_ENDS: &str = "the process ends";

/// The time of all, in microseconds since the beginning.
static NOW: AtomicU64 = AtomicU64::new(0);
/// Whose turn it is; 0 for the world around the nodes.
static NODE: AtomicI32 = AtomicI32::new(0);
static HAS_ENDED: AtomicBool = AtomicBool::new(false);

/// How much is told.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Detail {
    /// Only what is wrong.
    Nothing,
    /// What an operator would hear, and all faults.
    Short,
    /// Everything.
    All,
}

/// Begins to tell, and ends this process where something is wrong.
pub fn begin(seed: u64, detail: Detail) {
    let level = match detail {
        Detail::Nothing => None,
        Detail::Short => Some(Level::INFO),
        Detail::All => Some(Level::DEBUG),
    };
    if let Some(level) = level {
        let lines = fmt_layer().with_ansi(false).with_target(false).with_timer(Stamp);
        // What raft-rs says of its own timers is never heeded, and random.
        let some = Targets::new().with_default(level).with_target("raft", Level::INFO);
        tracing_subscriber::registry().with(lines.with_writer(io::stdout).with_filter(some)).init();
    }
    panic::set_hook(Box::new(move |panic| on_panic(seed, panic)));
}

/// Says whose turn it is, for the lines that follow.
pub fn at(now: Duration, node: Option<BrokerId>) {
    NOW.store(now.as_micros() as u64, Ordering::Relaxed);
    NODE.store(node.map_or(0, |id| id.0), Ordering::Relaxed);
}

/// The simulated time of the current step.
pub fn now() -> Duration {
    Duration::from_micros(NOW.load(Ordering::Relaxed))
}

/// Whether a task would have ended its process since the last call.
///
/// # Errors
/// If so.
pub fn ended_process() -> anyhow::Result<()> {
    if HAS_ENDED.swap(false, Ordering::Relaxed) {
        bail!("the cluster will not have it")
    }
    Ok(())
}

/// Every panic is a broken rule, those in tasks included. No other code runs after it.
fn on_panic(seed: u64, panic: &PanicHookInfo<'_>) {
    let message = panic.payload_as_str().unwrap_or("no message");
    if message == PROCESS_ENDS {
        HAS_ENDED.store(true, Ordering::Relaxed);
        return;
    }
    let place = panic.location().map(ToString::to_string).unwrap_or_default();
    let mut out = io::stderr().lock();
    let _ = writeln!(out, "seed {seed}: {Stamp}{message}\n  {place}");
    process::exit(BROKEN)
}

/// The time, and whose line it is.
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
