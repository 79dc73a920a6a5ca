//! Samples the broker's resource usage and metrics during a run: at the start, every second and at
//! the end.

use std::{
    collections::BTreeMap,
    sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel},
    thread::{self, JoinHandle},
    time::Instant,
};

use anyhow::{Result, anyhow};
use tidelog_client::ClientSecurity;

use super::{
    process_usage,
    prometheus_scraper::{Metrics, Scraper},
    thread_stats::Window,
};
use crate::{
    args::BrokerArgs,
    report::{BrokerStats, ProcessUsage},
};

const MEBIBYTE: f64 = 1_048_576.0;
/// The counters that are reported as per-second rates: the series name, a scale factor, and the
/// brokers' metric names. The `process_` metrics are standard in all Prometheus clients.
const RATES: &[(&str, f64, &[&str])] = &[
    ("CPU %", 100.0, &["process_cpu_seconds_total"]),
    ("syncs/s", 1.0, &["tidelog_wal_fsync_duration_seconds_count"]),
];
/// The gauges that are reported every second, in the same form as `RATES`.
const GAUGES: &[(&str, f64, &[&str])] =
    &[("resident MiB", 1.0 / MEBIBYTE, &["process_resident_memory_bytes"])];

/// Monitors the broker on a dedicated thread, so that a slow scrape does not delay the load.
pub(crate) struct BrokerMonitor {
    thread: Option<JoinHandle<Result<BrokerStats>>>,
    /// Dropping this sender stops the monitoring thread early.
    running: SyncSender<()>,
}

/// One sample of the broker's resource usage and metrics.
struct BrokerSample {
    time: Instant,
    process: Option<ProcessUsage>,
    metrics: Metrics,
}

/// The process and the metrics page from which samples are taken.
pub(crate) struct SampleSources {
    pid: Option<u32>,
    scraper: Option<Scraper>,
}

impl SampleSources {
    /// Takes one sample before the run, so that a wrong `--pid` or `--metrics` fails immediately.
    ///
    /// # Errors
    /// When the process or the metrics endpoint cannot be read.
    pub fn open(args: &BrokerArgs, security: &ClientSecurity) -> Result<SampleSources> {
        let scraper = args.metrics.as_deref().map(|url| Scraper::new(url, security)).transpose()?;
        let mut sources = SampleSources { pid: args.pid, scraper };
        BrokerSample::take(&mut sources)?;
        Ok(sources)
    }
}

impl BrokerMonitor {
    pub fn start(mut sources: SampleSources, window: Window) -> BrokerMonitor {
        let (running, ended) = sync_channel(0);
        let anything = sources.pid.is_some() || sources.scraper.is_some();
        let thread =
            anything.then(|| thread::spawn(move || run_monitor(&mut sources, window, &ended)));
        BrokerMonitor { thread, running }
    }

    /// Stops monitoring and returns the results, or `None` if monitoring was not configured.
    ///
    /// # Errors
    /// When a sample failed during the run.
    pub fn finish(self) -> Result<Option<BrokerStats>> {
        let BrokerMonitor { thread, running } = self;
        drop(running);
        let seen = thread.map(|thread| {
            thread.join().map_err(|_| anyhow!("the broker monitoring thread panicked"))?
        });
        seen.transpose()
    }
}

fn run_monitor(
    sources: &mut SampleSources,
    window: Window,
    ended: &Receiver<()>,
) -> Result<BrokerStats> {
    let mut stats = BrokerStats::default();
    wait(ended, window.start);
    let first = BrokerSample::take(sources)?;
    let mut last = None;
    for second in 0.. {
        let over = wait(ended, window.end_of(second)) || window.end_of(second) == window.end;
        let sample = BrokerSample::take(sources)?;
        for (name, value) in sample.series(last.as_ref().unwrap_or(&first)) {
            stats.series.entry(name.to_owned()).or_default().push(value);
        }
        last = Some(sample);
        if over {
            break;
        }
    }
    let last = last.expect("the broker monitor must have taken a sample");
    stats.process = first.process.zip(last.process).map(|(a, b)| process_usage::since(&a, &b));
    stats.counters = last.metrics.increases_since(&first.metrics);
    stats.gauges = last.metrics.gauges;
    Ok(stats)
}

/// Waits until `until`, and returns true if the run ended earlier.
fn wait(ended: &Receiver<()>, until: Instant) -> bool {
    let left = until.saturating_duration_since(Instant::now());
    // Nothing is sent on this channel: the wait ends by timeout or because the sender was dropped.
    ended.recv_timeout(left) == Err(RecvTimeoutError::Disconnected)
}

impl BrokerSample {
    fn take(sources: &mut SampleSources) -> Result<BrokerSample> {
        let metrics =
            sources.scraper.as_mut().map(Scraper::scrape).transpose()?.unwrap_or_default();
        let process = sources.pid.map(process_usage::usage).transpose()?;
        Ok(BrokerSample { time: Instant::now(), process, metrics })
    }

    /// Computes the per-second values since an earlier sample. Values from `/proc` take precedence
    /// over the broker's own metrics.
    fn series(&self, earlier: &BrokerSample) -> BTreeMap<&'static str, f64> {
        let seconds = (self.time - earlier.time).as_secs_f64().max(f64::EPSILON);
        let mut series = BTreeMap::new();
        let increases = self.metrics.increases_since(&earlier.metrics);
        for (named, values, per) in
            [(RATES, &increases, seconds), (GAUGES, &self.metrics.gauges, 1.0)]
        {
            for (name, factor, metric_names) in named {
                let value = metric_names.iter().find_map(|metric_names| values.get(*metric_names));
                series.extend(value.map(|value| (*name, value * factor / per)));
            }
        }
        if let (Some(now), Some(then)) = (&self.process, &earlier.process) {
            let used = process_usage::since(then, now);
            series.insert("CPU %", used.cpu_seconds / seconds * 100.0);
            series.insert("resident MiB", used.resident_bytes as f64 / MEBIBYTE);
            series.insert("written MiB/s", used.written_bytes as f64 / MEBIBYTE / seconds);
        }
        series
    }
}
