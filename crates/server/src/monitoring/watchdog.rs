//! Finds the threads that are stuck, and tells them from those that are only slow.
//!
//! A thread is stuck if its pulse has stopped and the kernel shows it in one and the same wait. A
//! thread that computes, waits for a processor or the disk, or makes many slow calls gets much more
//! time, and so does one that may wait for such a thread. Time is counted in checks, so a pause of
//! the whole process counts as one.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex,
        mpsc::{RecvTimeoutError, SyncSender, sync_channel},
    },
    thread,
};

use tidelog_base::lock;
use tidelog_broker::{Broker, NodeSettings, Pulse};
use tokio::runtime::{Builder, Runtime};

/// The name of the threads that serve clients.
pub const DATA_THREAD: &str = "data";
/// How many times `broker.session.timeout.ms` a thread may be blocked.
const BLOCKED_SESSIONS_MAX: u64 = 3;
/// The lower bound of that timeout, well above the interval of an idle thread's beats.
const BLOCKED_CHECKS_MIN: u64 = 4;
/// How many times longer a thread may run without a beat, before that counts as an endless loop.
const ENDLESS_FACTOR: u64 = 20;

/// The watched threads.
#[derive(Clone, Default)]
pub struct Watchdog(Arc<Mutex<Vec<WatchedThread>>>);

struct WatchedThread {
    name: &'static str,
    pulse: Pulse,
    /// The folder in `/proc` of a single worker, which beats whenever it parks or unparks. `None`
    /// stands for all threads of this name.
    worker: Option<PathBuf>,
    stall: Stall,
}

/// What the checks since a thread's last beat have found.
#[derive(Default)]
struct Stall {
    beats: u64,
    checks: u64,
    /// The number of the thread's current wait, and for how many checks it has lasted.
    wait: Option<u64>,
    blocked_checks: u64,
}

impl Watchdog {
    /// Watches each worker of a runtime, because the others keep its pulse going if one blocks.
    pub fn watch_workers(&self, runtime: &mut Builder) {
        thread_local!(static PULSE: Pulse = Pulse::default());
        let watchdog = self.clone();
        runtime.on_thread_unpark(|| PULSE.with(Pulse::beat)).on_thread_park(move || {
            PULSE.with(|pulse| {
                if pulse.beats() == 0
                    && let Ok(folder) = fs::canonicalize("/proc/thread-self")
                {
                    watchdog.watch(DATA_THREAD, pulse.clone(), Some(folder));
                }
                pulse.beat();
            });
        });
    }

    /// Starts the checks, which go on until the result is dropped.
    ///
    /// # Errors
    /// If the thread can't be spawned.
    pub fn start(
        self,
        broker: Arc<Broker>,
        runtime: &Runtime,
        settings: &NodeSettings,
    ) -> io::Result<SyncSender<()>> {
        let data = Pulse::default();
        runtime.spawn(data.clone().keep_beating());
        self.watch(DATA_THREAD, data, None);
        broker.pulses().into_iter().for_each(|(name, pulse)| self.watch(name, pulse, None));
        let session_ms = u64::from(settings.broker.broker_session_timeout_ms.unsigned_abs());
        let checks_max = session_ms * BLOCKED_SESSIONS_MAX / Pulse::INTERVAL.as_millis() as u64;
        let (running, stopped) = sync_channel(0);
        thread::Builder::new().name("watchdog".to_owned()).spawn(move || {
            while stopped.recv_timeout(Pulse::INTERVAL) == Err(RecvTimeoutError::Timeout) {
                // A disk that hangs blocks threads too, and has a failover of its own.
                if !broker.check_disk() {
                    broker.set_stuck_thread(self.check(checks_max.max(BLOCKED_CHECKS_MIN)));
                }
            }
        })?;
        Ok(running)
    }

    fn watch(&self, name: &'static str, pulse: Pulse, worker: Option<PathBuf>) {
        lock(&self.0).push(WatchedThread { name, pulse, worker, stall: Stall::default() });
    }

    /// Checks every thread, and returns the name of one that is stuck.
    fn check(&self, checks_max: u64) -> Option<&'static str> {
        let mut threads = lock(&self.0);
        threads.iter_mut().for_each(WatchedThread::update);
        // A slow thread's lock or full queue can block others, but not before its last beat. The
        // data threads' common pulse also stops if a blocked worker holds their timers.
        let slow = (threads.iter())
            .filter(|it| it.name != DATA_THREAD && it.stall.blocked_checks < checks_max);
        let slow_checks = slow.map(|it| it.stall.checks + 1).max().unwrap_or(0);
        let is_stuck = |WatchedThread { stall, worker, .. }: &&WatchedThread| {
            // A worker under full load never parks.
            let is_endless = worker.is_none() && stall.checks >= checks_max * ENDLESS_FACTOR;
            stall.blocked_checks >= checks_max.max(slow_checks + 1) || is_endless
        };
        threads.iter().find(is_stuck).map(|thread| thread.name)
    }
}

impl WatchedThread {
    fn update(&mut self) {
        let (beats, stall) = (self.pulse.beats(), &mut self.stall);
        let is_parked = self.worker.is_some() && beats % 2 == 1;
        if beats != stall.beats || is_parked {
            *stall = Stall { beats, ..Stall::default() };
            return;
        }
        let wait = self.worker.as_deref().map_or_else(|| common_wait(self.name), current_wait);
        stall.blocked_checks = match wait {
            None => 0,
            Some(_) if wait == stall.wait => stall.blocked_checks + 1,
            Some(_) => 1,
        };
        (stall.wait, stall.checks) = (wait, stall.checks + 1);
    }
}

/// As [`current_wait`], for all threads of this name together.
fn common_wait(name: &str) -> Option<u64> {
    let has_name = |folder: &PathBuf| {
        fs::read_to_string(folder.join("comm")).is_ok_and(|comm| comm.trim_end() == name)
    };
    let folders = fs::read_dir("/proc/self/task").ok()?.flatten().map(|entry| entry.path());
    folders.filter(has_name).map(|folder| current_wait(&folder)).reduce(|a, b| Some(a? + b?))?
}

/// Returns a number that identifies the wait of a blocked thread. `None` if the thread runs, could
/// run or waits for the disk, or if the kernel doesn't count its waits.
fn current_wait(folder: &Path) -> Option<u64> {
    let status = fs::read_to_string(folder.join("status")).ok()?;
    let field = |name| status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
    let waits = field("voluntary_ctxt_switches:")?.parse().ok()?;
    (waits > 0 && !field("State:")?.starts_with(['R', 'D'])).then_some(waits)
}

#[cfg(test)]
mod tests {
    use std::{
        sync::mpsc::{Receiver, TryRecvError},
        time::{Duration, Instant},
    };

    use super::*;

    const CHECKS_MAX: u64 = 4;

    fn wait_until(condition: impl Fn() -> bool) {
        let started = Instant::now();
        while !condition() {
            assert!(started.elapsed() < Duration::from_secs(60), "timed out");
            thread::yield_now();
        }
    }

    #[test]
    fn a_slow_thread_gets_twenty_times_as_long_as_a_blocked_one() {
        let blocks: fn(Receiver<()>) = |calls| calls.iter().for_each(drop);
        let computes: fn(Receiver<()>) =
            |calls| while calls.try_recv() != Err(TryRecvError::Disconnected) {};
        for (name, work, expected) in
            [("blocks", blocks, 4), ("slow-calls", blocks, 80), ("computes", computes, 80)]
        {
            let (watchdog, pulse) = (Watchdog::default(), Pulse::default());
            let (end_call, calls) = sync_channel(0);
            thread::Builder::new().name(name.to_owned()).spawn(move || work(calls)).unwrap();
            end_call.send(()).unwrap();
            watchdog.watch(name, pulse.clone(), None);
            let stuck_at = (1..100).find(|_| {
                if name == "slow-calls" {
                    end_call.send(()).unwrap();
                }
                wait_until(|| name == "computes" || common_wait(name).is_some());
                watchdog.check(CHECKS_MAX) == Some(name)
            });
            assert_eq!(stuck_at, Some(expected), "{name}");
            pulse.beat();
            assert_eq!(watchdog.check(CHECKS_MAX), None, "{name}");
        }
    }

    #[test]
    fn waiting_for_the_disk_or_for_a_slow_thread_is_not_stuck() {
        // The metadata thread blocks at check 3. The publisher has this state after its last beat.
        for (state, last_beat, expected) in [
            ("D (disk sleep)", 0, None),
            ("R (running)", 3, None),
            ("R (running)", 4, Some((6, "metadata"))),
            ("S (sleeping)", 0, Some((4, "publisher"))),
        ] {
            let watchdog = Watchdog::default();
            let threads = [("publisher", state, last_beat), ("metadata", "S (sleeping)", 2)];
            let threads = threads.map(|(name, state, last_beat)| {
                let (folder, pulse) = (tempfile::tempdir().unwrap(), Pulse::default());
                let status = format!("State: {state}\nvoluntary_ctxt_switches: 1\n");
                fs::write(folder.path().join("status"), status).unwrap();
                watchdog.watch(name, pulse.clone(), Some(folder.path().to_owned()));
                (folder, pulse, last_beat)
            });
            let stuck = (1..CHECKS_MAX * ENDLESS_FACTOR).find_map(|check| {
                for (_, pulse, _) in threads.iter().filter(|it| check <= it.2) {
                    pulse.beat();
                    pulse.beat(); // an odd count means parked
                }
                Some((check, watchdog.check(CHECKS_MAX)?))
            });
            assert_eq!(stuck, expected, "{state} {last_beat}");
        }
    }

    #[test]
    fn one_blocked_worker_of_two_is_stuck_and_idle_ones_are_not() {
        let (watchdog, mut builder) = (Watchdog::default(), Builder::new_multi_thread());
        watchdog.watch_workers(&mut builder);
        let runtime = builder.worker_threads(2).build().unwrap();
        wait_until(|| lock(&watchdog.0).iter().filter(|it| it.pulse.beats() > 0).count() == 2);
        assert_eq!((0..100).find_map(|_| watchdog.check(CHECKS_MAX)), None);
        let (release, released) = sync_channel::<()>(0);
        runtime.spawn(async move { released.recv() });
        wait_until(|| watchdog.check(CHECKS_MAX) == Some(DATA_THREAD));
        drop(release);
        wait_until(|| watchdog.check(CHECKS_MAX).is_none());
    }
}
