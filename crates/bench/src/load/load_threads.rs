//! Runs a workload's connections on load threads with a shared measurement window, and collects
//! their statistics.

use std::{
    cell::RefCell,
    rc::Rc,
    sync::mpsc::{Receiver, SyncSender, sync_channel},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow};
use tidelog_client::{ClientConfig, Wire};
use tokio::{
    select,
    task::{JoinHandle, JoinSet, LocalSet, spawn_local},
    time::{sleep_until, timeout_at},
};

use super::{
    connection::{ClientLoop, Connection, ConnectionOptions},
    pacer::{ConnectionWaker, Pace, Schedule, run_pacer},
};
use crate::{
    args::{BrokerArgs, LoadArgs},
    measure::{
        broker_monitor::{BrokerMonitor, SampleSources},
        stats_collector::Collector,
        thread_stats::{Stats, StatsUpdate, Window},
    },
    progress_display::Progress,
    report::BrokerStats,
    run::runtime,
    shutdown_signal,
};

/// The maximum number of concurrent connection attempts per thread. More would overflow a broker's
/// listen backlog.
const CONNECTS_MAX: usize = 64;
/// The timeout for one connection. It allows for the retries after a listen backlog has overflowed.
const CONNECT_TIMEOUT: Duration = Duration::from_mins(2);
/// The delay between establishing the last connection and sending the first request.
const START_DELAY: Duration = Duration::from_millis(20);
/// How long to wait for outstanding responses after the measurement window ends.
pub(super) const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum response size. A larger response is treated as a broker error.
const RESPONSE_BYTES_MAX: usize = 512 << 20;
/// The capacity of the channel that carries per-second statistics from the load threads to the
/// collector.
const STATS_UPDATES_MAX: usize = 64;

/// A connection to open, with the client loops that will use it.
pub(crate) struct ConnectionSpec {
    pub address: String,
    pub clients: Vec<Box<dyn ClientLoop>>,
    pub options: ConnectionOptions,
    /// The target rate and this connection's index in the schedule. `None` in a closed loop.
    pub paced: Option<(Pace, usize)>,
    /// How long into the measured time the connection sends nothing.
    pub start_delay: Option<Duration>,
}

/// The measurements of a finished run.
pub(crate) struct LoadResult {
    /// The end of the measured time.
    pub ended: Instant,
    pub seconds: f64,
    pub collector: Collector,
    /// The broker's resource usage and metrics, or an error if monitoring failed before the run
    /// ended.
    pub broker: Result<Option<BrokerStats>>,
}

impl LoadResult {
    /// Returns the CPU use of the tool's busiest thread, in percent of one core.
    pub fn tool_cpu_percent(&self) -> f64 {
        self.collector.cpu_time_of_busiest().as_secs_f64() / self.seconds.max(1e-9) * 100.0
    }
}

type Connected = Vec<(ConnectionSpec, Wire)>;

/// Opens all connections, then starts the load on all of them at the same instant.
pub(crate) fn drive(
    specs: Vec<ConnectionSpec>,
    args: &LoadArgs,
    broker: &BrokerArgs,
    progress: Progress,
) -> Result<LoadResult> {
    let threads = args.threads.min(specs.len());
    let config = ClientConfig {
        connect_timeout: CONNECT_TIMEOUT,
        response_bytes_max: RESPONSE_BYTES_MAX,
        ..args.client_config()
    };
    let specs = split(specs, threads).into_iter().map(|specs| (specs, config.clone()));
    run_workers(specs.collect(), run_thread, args, broker, progress)
}

/// Spawns one thread per spec, starts all threads at the same instant, and collects their
/// statistics.
pub(super) fn run_workers<S: Send + 'static>(
    specs: Vec<S>,
    run: fn(S, WorkerChannels) -> Result<()>,
    args: &LoadArgs,
    broker: &BrokerArgs,
    mut progress: Progress,
) -> Result<LoadResult> {
    let sources = SampleSources::open(broker, &args.client_config().security)?;
    let threads = specs.len();
    let (ready, connected) = sync_channel(threads);
    let (sender, updates) = sync_channel(STATS_UPDATES_MAX);
    let mut workers = Vec::new();
    for (thread, spec) in specs.into_iter().enumerate() {
        let (start, started) = sync_channel(1);
        let channels =
            WorkerChannels { thread, ready: ready.clone(), started, updates: sender.clone() };
        let work = move || run(spec, channels);
        workers.push((start, thread::Builder::new().name(format!("load-{thread}")).spawn(work)?));
    }
    drop((ready, sender));
    for _ in 0..threads {
        // On an error, dropping `workers` makes the threads that already connected exit.
        connected.recv().context("a load thread panicked")??;
    }
    let begin = Instant::now() + START_DELAY;
    let start = begin + args.warmup();
    let window = Window { begin, start, end: start + args.duration };
    workers.iter().try_for_each(|(start, _)| start.send(window))?;
    let watch = BrokerMonitor::start(sources, window);
    let mut collector = Collector::new(threads, window);
    let mut now = Instant::now();
    for update in updates {
        now = Instant::now();
        progress.show(collector.add_update(&update), window.seconds_until(now));
    }
    let ended = measured_until(args, window, collector.totals().unread, now);
    collector.finish(now.max(ended), ended);
    for (_, thread) in workers {
        thread.join().map_err(|_| anyhow!("a load thread panicked"))??;
    }
    Ok(LoadResult {
        ended,
        seconds: window.seconds_until(ended),
        collector,
        broker: watch.finish(),
    })
}

/// Returns the end of the measured time for a run that finished at `now`. A run that lost all its
/// connections is still measured to the end of the window, so that the idle time counts.
fn measured_until(args: &LoadArgs, window: Window, left: u64, now: Instant) -> Instant {
    let has_read_all = args.reads_once() && left == 0;
    if has_read_all || shutdown_signal::is_requested() { now.min(window.end) } else { window.end }
}

/// Distributes the connections over the threads round-robin.
fn split(specs: Vec<ConnectionSpec>, threads: usize) -> Vec<Vec<ConnectionSpec>> {
    let mut split: Vec<Vec<ConnectionSpec>> = (0..threads).map(|_| Vec::new()).collect();
    for (index, spec) in specs.into_iter().enumerate() {
        split[index % threads].push(spec);
    }
    split
}

/// The channels between a load thread and the coordinating thread.
pub(super) struct WorkerChannels {
    thread: usize,
    ready: SyncSender<Result<()>>,
    started: Receiver<Window>,
    updates: SyncSender<StatsUpdate>,
}

impl WorkerChannels {
    /// Reports whether this thread connected, and waits for the start signal. Returns `None` if any
    /// thread failed to connect.
    pub fn begin<C>(self, connected: Result<C>) -> Result<Option<(C, Window, Stats)>> {
        let connected = match connected {
            Ok(connected) => connected,
            Err(error) => return Ok(self.ready.send(Err(error)).map(|()| None)?),
        };
        self.ready.send(Ok(()))?;
        let Ok(window) = self.started.recv() else { return Ok(None) };
        Ok(Some((connected, window, Stats::new(self.thread, window, self.updates))))
    }
}

/// Runs a load thread: connects, reports readiness, and generates load once it receives the
/// measurement window.
fn run_thread(
    (specs, config): (Vec<ConnectionSpec>, ClientConfig),
    channels: WorkerChannels,
) -> Result<()> {
    let (runtime, tasks) = (runtime()?, LocalSet::new());
    let connected = tasks.block_on(&runtime, connect_all(specs, &config));
    let Some((connected, window, stats)) = channels.begin(connected)? else { return Ok(()) };
    let stats = Rc::new(RefCell::new(stats));
    tasks.block_on(&runtime, run_connections(connected, window, &stats))?;
    stats.borrow_mut().finish();
    Ok(())
}

async fn connect_all(specs: Vec<ConnectionSpec>, config: &ClientConfig) -> Result<Connected> {
    let mut specs = specs.into_iter();
    let mut connecting = JoinSet::new();
    let mut connected = Vec::new();
    loop {
        while connecting.len() < CONNECTS_MAX
            && let Some(spec) = specs.next()
        {
            connecting.spawn_local(connect(spec, config.clone()));
        }
        let Some(result) = connecting.join_next().await else { return Ok(connected) };
        connected.push(result??);
    }
}

async fn connect(spec: ConnectionSpec, config: ClientConfig) -> Result<(ConnectionSpec, Wire)> {
    let wire = Wire::connect(&spec.address, &config).await?;
    Ok((spec, wire))
}

/// Runs a thread's connections until all have finished or the drain timeout expires.
async fn run_connections(
    connected: Connected,
    window: Window,
    stats: &Rc<RefCell<Stats>>,
) -> Result<()> {
    let (mut wakers, mut pace) = (Vec::new(), None);
    let mut connections = Vec::new();
    for (spec, wire) in connected {
        let schedule = match spec.paced {
            None => Schedule::closed_loop(window),
            Some((total_pace, index)) => {
                let waker = Rc::new(ConnectionWaker::default());
                wakers.push((index, Rc::clone(&waker)));
                pace = Some(total_pace);
                Schedule::open_loop(window, total_pace, index, waker)
            }
        };
        let stats = Rc::clone(stats);
        let connection = Connection::new(wire, spec.clients, spec.options, schedule, window, stats);
        connections.push(start_at(spec.start_delay.map(|delay| window.start + delay), connection));
    }
    sleep_until(window.begin.into()).await;
    let flushing = spawn_local(report_intervals(Rc::clone(stats)));
    let tasks: Vec<_> = connections.into_iter().map(spawn_local).collect();
    let pacing = pace.map(|pace| {
        wakers.sort_by_key(|(index, _)| *index);
        spawn_local(run_pacer(wakers, pace, window))
    });
    join(tasks, window).await?;
    flushing.abort();
    if let Some(pacing) = pacing {
        // All clients may have finished before the window ends, while the pacer is still running.
        if !pacing.is_finished() {
            pacing.abort();
            return Ok(());
        }
        pacing.await??;
    }
    Ok(())
}

/// Runs a connection from `start` on, or at once if there is none or the user stops the run.
async fn start_at(start: Option<Instant>, connection: Connection) {
    if let Some(start) = start {
        select! {
            () = sleep_until(start.into()) => {}
            () = shutdown_signal::requested() => {}
        }
    }
    connection.await;
}

/// Sends the statistics to the collector at the end of each interval, even if the connections are
/// idle.
pub(super) async fn report_intervals(stats: Rc<RefCell<Stats>>) {
    loop {
        let Some(end) = stats.borrow().interval_end() else { return };
        sleep_until(end.into()).await;
        stats.borrow_mut().roll_intervals(Instant::now());
    }
}

/// Waits for all connections, and aborts those that still have requests in flight at the drain
/// timeout.
async fn join(tasks: Vec<JoinHandle<()>>, window: Window) -> Result<()> {
    let deadline = window.end + DRAIN_TIMEOUT;
    for mut task in tasks {
        if let Ok(ended) = timeout_at(deadline.into(), &mut task).await {
            ended?;
        } else {
            task.abort();
            let _ = task.await; // dropping it counts its unanswered requests
        }
    }
    Ok(())
}
