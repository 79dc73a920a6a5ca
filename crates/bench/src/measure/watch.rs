//! Watches the broker while it is loaded: at the start, every second and at the end.

use std::{
    collections::BTreeMap,
    sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel},
    thread::{self, JoinHandle},
    time::Instant,
};

use anyhow::{Result, anyhow};

use super::{
    process,
    scrape::{Metrics, scrape},
    stats::Window,
};
use crate::{
    args::BrokerArgs,
    report::{BrokerSide, ProcessUse},
};

const MEBIBYTE: f64 = 1_048_576.0;
/// Counters whose rise by the second is told: what we call it, a factor, names that brokers have
/// for it. The `process_` ones are the same with every Prometheus client.
const RATES: &[(&str, f64, &[&str])] = &[
    ("CPU %", 100.0, &["process_cpu_seconds_total"]),
    ("syncs/s", 1.0, &["tidelog_wal_fsync_duration_seconds_count"]),
];
/// Gauges that are told by the second.
const LEVELS: &[(&str, f64, &[&str])] =
    &[("resident MiB", 1.0 / MEBIBYTE, &["process_resident_memory_bytes"])];

/// A thread of its own, so that a slow answer delays nobody.
pub(crate) struct Watch {
    thread: Option<JoinHandle<Result<BrokerSide>>>,
    /// Dropped to end the watch before its time.
    running: SyncSender<()>,
}

/// One look at the broker.
struct Look {
    time: Instant,
    process: Option<ProcessUse>,
    metrics: Metrics,
}

/// Looks once before a load begins, so that what cannot be watched is said at once.
///
/// # Errors
/// When there is no such process or page.
pub(crate) fn check(args: &BrokerArgs) -> Result<()> {
    Look::take(args).map(drop)
}

impl Watch {
    pub fn start(args: &BrokerArgs, window: Window) -> Watch {
        let (running, ended) = sync_channel(0);
        let anything = args.pid.is_some() || args.metrics.is_some();
        let args = args.clone();
        let thread = anything.then(|| thread::spawn(move || watch(&args, window, &ended)));
        Watch { thread, running }
    }

    /// What was seen, if there was anything to watch.
    ///
    /// # Errors
    /// When the broker could not be looked at any more.
    pub fn finish(self) -> Result<Option<BrokerSide>> {
        let Watch { thread, running } = self;
        drop(running);
        let seen = thread.map(|thread| thread.join().map_err(|_| anyhow!("the watch panicked"))?);
        seen.transpose()
    }
}

fn watch(args: &BrokerArgs, window: Window, ended: &Receiver<()>) -> Result<BrokerSide> {
    let mut side = BrokerSide::default();
    wait(ended, window.start);
    let first = Look::take(args)?;
    let mut last = None;
    for second in 0.. {
        let over = wait(ended, window.end_of(second)) || window.end_of(second) == window.end;
        let look = Look::take(args)?;
        for (name, value) in look.series(last.as_ref().unwrap_or(&first)) {
            side.series.entry(name.to_owned()).or_default().push(value);
        }
        last = Some(look);
        if over {
            break;
        }
    }
    let last = last.expect("a window has a second");
    side.process = first.process.zip(last.process).map(|(a, b)| process::since(&a, &b));
    side.counters = last.metrics.risen_since(&first.metrics);
    side.gauges = last.metrics.gauges;
    Ok(side)
}

/// Waits until then; true if the load has ended before.
fn wait(ended: &Receiver<()>, until: Instant) -> bool {
    let left = until.saturating_duration_since(Instant::now());
    // Nothing is ever sent: either the time is up, or the other side is gone.
    ended.recv_timeout(left) == Err(RecvTimeoutError::Disconnected)
}

impl Look {
    fn take(args: &BrokerArgs) -> Result<Look> {
        let metrics = args.metrics.as_deref().map(scrape).transpose()?.unwrap_or_default();
        let process = args.pid.map(process::usage).transpose()?;
        Ok(Look { time: Instant::now(), process, metrics })
    }

    /// What is told by the second. What the kernel says of the process goes before what it says of
    /// itself.
    fn series(&self, earlier: &Look) -> BTreeMap<&'static str, f64> {
        let seconds = (self.time - earlier.time).as_secs_f64().max(f64::EPSILON);
        let mut series = BTreeMap::new();
        let risen = self.metrics.risen_since(&earlier.metrics);
        for (named, values, per) in [(RATES, &risen, seconds), (LEVELS, &self.metrics.gauges, 1.0)]
        {
            for (name, factor, theirs) in named {
                let value = theirs.iter().find_map(|theirs| values.get(*theirs));
                series.extend(value.map(|value| (*name, value * factor / per)));
            }
        }
        if let (Some(now), Some(then)) = (&self.process, &earlier.process) {
            let used = process::since(then, now);
            series.insert("CPU %", used.cpu_seconds / seconds * 100.0);
            series.insert("resident MiB", used.resident_bytes as f64 / MEBIBYTE);
            series.insert("written MiB/s", used.written_bytes as f64 / MEBIBYTE / seconds);
        }
        series
    }
}
