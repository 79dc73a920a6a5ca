//! Drives a load: connections on threads, one window for all, what they measure collected.

use std::{
    cell::RefCell,
    net::SocketAddr,
    rc::Rc,
    sync::mpsc::{Receiver, SyncSender, sync_channel},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow};
use tidelog_client::Wire;
use tokio::{
    task::{JoinHandle, JoinSet, LocalSet, spawn_local},
    time::{sleep_until, timeout_at},
};

use super::{
    connection::{Client, Connection, Terms},
    pacer::{Bell, Pace, Schedule, run_pacer},
};
use crate::{
    args::{BrokerArgs, LoadArgs},
    measure::{
        collect::Collector,
        stats::{Handover, Stats, Window},
        watch::{self, Watch},
    },
    progress::Progress,
    report::BrokerSide,
    run::runtime,
    stop,
};

/// Connections that one thread makes at a time: more would overflow a broker's backlog.
const CONNECTS_MAX: usize = 64;
/// From the last connection made to the first request.
const START_TIME: Duration = Duration::from_millis(20);
/// What answers get after the last request was sent.
pub(super) const ANSWER_TIME: Duration = Duration::from_secs(30);
/// A longer response is a mistake of the broker's.
const RESPONSE_BYTES_MAX: usize = 512 << 20;
/// Seconds that threads may hand over before they are collected.
const HANDOVERS_MAX: usize = 64;

/// A connection to be made, and who uses it.
pub(crate) struct Seat {
    pub address: SocketAddr,
    pub clients: Vec<Box<dyn Client>>,
    pub terms: Terms,
    /// `None` in a closed loop; else its place in the schedule.
    pub paced: Option<(Pace, usize)>,
}

/// What a load came to.
pub(crate) struct Driven {
    pub seconds: f64,
    pub collector: Collector,
    /// An error where the broker could not be watched to the end.
    pub broker: Result<Option<BrokerSide>>,
}

impl Driven {
    /// How busy the tool's busiest thread was, in percent of one processor.
    pub fn tool_cpu_percent(&self) -> f64 {
        self.collector.cpu_time_of_busiest().as_secs_f64() / self.seconds.max(1e-9) * 100.0
    }
}

type Connected = Vec<(Seat, Wire)>;

/// Makes all connections, then loads the broker from one moment on.
pub(crate) fn drive(
    seats: Vec<Seat>,
    args: &LoadArgs,
    broker: &BrokerArgs,
    progress: Progress,
) -> Result<Driven> {
    let threads = args.threads.min(seats.len());
    run_crew(split(seats, threads), run_thread, args, broker, progress)
}

/// Has each seat's work done by a thread of its own, all from one moment on.
pub(super) fn run_crew<S: Send + 'static>(
    seats: Vec<S>,
    run: fn(S, Line) -> Result<()>,
    args: &LoadArgs,
    broker: &BrokerArgs,
    mut progress: Progress,
) -> Result<Driven> {
    watch::check(broker)?;
    let threads = seats.len();
    let (ready, connected) = sync_channel(threads);
    let (sender, handovers) = sync_channel(HANDOVERS_MAX);
    let mut crew = Vec::new();
    for (thread, seat) in seats.into_iter().enumerate() {
        let (start, started) = sync_channel(1);
        let line = Line { thread, ready: ready.clone(), started, handovers: sender.clone() };
        let work = move || run(seat, line);
        crew.push((start, thread::Builder::new().name(format!("load-{thread}")).spawn(work)?));
    }
    drop((ready, sender));
    for _ in 0..threads {
        // Dropping `crew` sends those home who are ready.
        connected.recv().context("a load thread panicked")??;
    }
    let begin = Instant::now() + START_TIME;
    let start = begin + args.warmup();
    let window = Window { begin, start, end: start + args.duration };
    crew.iter().try_for_each(|(start, _)| start.send(window))?;
    let watch = Watch::start(broker, window);
    let mut collector = Collector::new(threads, window);
    let mut now = Instant::now();
    for handover in handovers {
        now = Instant::now();
        progress.show(collector.take(&handover), window.seconds_until(now));
    }
    let ended = measured_until(args, window, collector.totals().left, now);
    collector.finish(now.max(ended), ended);
    for (_, thread) in crew {
        thread.join().map_err(|_| anyhow!("a load thread panicked"))??;
    }
    Ok(Driven { seconds: window.seconds_until(ended), collector, broker: watch.finish() })
}

/// When the measured time ended for a load that has ended now. One that lost all its connections
/// did nothing with the rest of the time, and that counts.
fn measured_until(args: &LoadArgs, window: Window, left: u64, now: Instant) -> Instant {
    let has_read_all = args.reads_once() && left == 0;
    if has_read_all || stop::is_asked() { now.min(window.end) } else { window.end }
}

/// Deals connections to threads in turn.
fn split(seats: Vec<Seat>, threads: usize) -> Vec<Vec<Seat>> {
    let mut split: Vec<Vec<Seat>> = (0..threads).map(|_| Vec::new()).collect();
    for (index, seat) in seats.into_iter().enumerate() {
        split[index % threads].push(seat);
    }
    split
}

/// What a thread of a load hears, and where it is heard.
pub(super) struct Line {
    thread: usize,
    ready: SyncSender<Result<()>>,
    started: Receiver<Window>,
    handovers: SyncSender<Handover>,
}

impl Line {
    /// Says whether the thread has connected, and waits for the others. Nothing comes back if one
    /// of them could not.
    pub fn begin<C>(self, connected: Result<C>) -> Result<Option<(C, Window, Stats)>> {
        let connected = match connected {
            Ok(connected) => connected,
            Err(error) => return Ok(self.ready.send(Err(error)).map(|()| None)?),
        };
        self.ready.send(Ok(()))?;
        let Ok(window) = self.started.recv() else { return Ok(None) };
        Ok(Some((connected, window, Stats::new(self.thread, window, self.handovers))))
    }
}

/// Connects, says so, and works once it is told the window.
fn run_thread(seats: Vec<Seat>, line: Line) -> Result<()> {
    let (runtime, tasks) = (runtime()?, LocalSet::new());
    let connected = tasks.block_on(&runtime, connect_all(seats));
    let Some((connected, window, stats)) = line.begin(connected)? else { return Ok(()) };
    let stats = Rc::new(RefCell::new(stats));
    tasks.block_on(&runtime, work(connected, window, &stats))?;
    stats.borrow_mut().finish();
    Ok(())
}

async fn connect_all(seats: Vec<Seat>) -> Result<Connected> {
    let mut seats = seats.into_iter();
    let mut connecting = JoinSet::new();
    let mut connected = Vec::new();
    loop {
        while connecting.len() < CONNECTS_MAX
            && let Some(seat) = seats.next()
        {
            connecting.spawn_local(connect(seat));
        }
        let Some(made) = connecting.join_next().await else { return Ok(connected) };
        connected.push(made??);
    }
}

async fn connect(seat: Seat) -> Result<(Seat, Wire)> {
    let wire = Wire::connect(seat.address, RESPONSE_BYTES_MAX).await;
    let wire = wire.with_context(|| format!("cannot connect to {}", seat.address))?;
    Ok((seat, wire))
}

/// Runs a thread's connections until all have ended or patience has.
async fn work(connected: Connected, window: Window, stats: &Rc<RefCell<Stats>>) -> Result<()> {
    let (mut bells, mut pace) = (Vec::new(), None);
    let mut connections = Vec::new();
    for (seat, wire) in connected {
        let schedule = match seat.paced {
            None => Schedule::closed_loop(window),
            Some((of_all, place)) => {
                let bell = Rc::new(Bell::default());
                bells.push((place, Rc::clone(&bell)));
                pace = Some(of_all);
                Schedule::open_loop(window, of_all, place, bell)
            }
        };
        let stats = Rc::clone(stats);
        connections.push(Connection::new(wire, seat.clients, seat.terms, schedule, window, stats));
    }
    sleep_until(window.begin.into()).await;
    let turning = spawn_local(turn_parts(Rc::clone(stats)));
    let tasks: Vec<_> = connections.into_iter().map(spawn_local).collect();
    let pacing = pace.map(|pace| {
        bells.sort_by_key(|(place, _)| *place);
        spawn_local(run_pacer(bells, pace, window))
    });
    join(tasks, window).await?;
    turning.abort();
    if let Some(pacing) = pacing {
        // All may have had what they wanted before the end.
        if !pacing.is_finished() {
            pacing.abort();
            return Ok(());
        }
        pacing.await??;
    }
    Ok(())
}

/// Hands over each part of the time when it ends, however little happens.
async fn turn_parts(stats: Rc<RefCell<Stats>>) {
    loop {
        let Some(end) = stats.borrow().part_end() else { return };
        sleep_until(end.into()).await;
        stats.borrow_mut().turn(Instant::now());
    }
}

/// Waits for all connections; what has no answer by then has none.
async fn join(tasks: Vec<JoinHandle<()>>, window: Window) -> Result<()> {
    let patience = window.end + ANSWER_TIME;
    for mut task in tasks {
        if let Ok(ended) = timeout_at(patience.into(), &mut task).await {
            ended?;
        } else {
            task.abort();
            let _ = task.await; // it counts what it has no answer to
        }
    }
    Ok(())
}
