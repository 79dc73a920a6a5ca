//! Handles SIGTERM and SIGINT, also during startup, so that a node waiting for its peers stops at
//! once. A node ignores SIGHUP.

use std::{
    future::pending,
    io, mem, process,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use tidelog_base::lock;
use tokio::{
    runtime::Runtime,
    signal::unix::{Signal, SignalKind, signal},
    sync::oneshot,
    task::{self, JoinHandle},
};
use tracing::info;

/// A second signal within this time counts as a duplicate of the first: some tools send it twice.
const SIGNAL_AGAIN_AFTER: Duration = Duration::from_secs(1);

/// The signals that request a shutdown.
pub struct Signals {
    terminate: Signal,
    interrupt: Signal,
    /// SIGHUP, sent when the terminal closes; `None` if it requests no shutdown.
    hangup: Option<Signal>,
}

impl Signals {
    fn new() -> io::Result<Signals> {
        let terminate = signal(SignalKind::terminate())?;
        Ok(Signals { terminate, interrupt: signal(SignalKind::interrupt())?, hangup: None })
    }

    /// Also handles SIGHUP, for a process that must stop its children when its terminal closes.
    ///
    /// # Errors
    /// If a signal handler cannot be installed.
    pub fn with_hangup() -> io::Result<Signals> {
        Ok(Signals { hangup: Some(signal(SignalKind::hangup())?), ..Signals::new()? })
    }

    /// Waits for the next signal and returns its name.
    pub async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
            () = closed(self.hangup.as_mut()) => "SIGHUP",
        }
    }

    /// Waits for a deliberate second signal, ignoring duplicates that closely follow the first.
    pub async fn again(&mut self) -> &'static str {
        let first_at = Instant::now();
        loop {
            let signal = self.next().await;
            if first_at.elapsed() >= SIGNAL_AGAIN_AFTER {
                return signal;
            }
        }
    }
}

async fn closed(hangup: Option<&mut Signal>) {
    match hangup {
        Some(hangup) => _ = hangup.recv().await,
        None => pending().await,
    }
}

/// Signal handling during startup: lets a signal interrupt the wait for other nodes.
pub struct StartupSignals {
    phase: Arc<Mutex<StartupPhase>>,
    ready: oneshot::Sender<()>,
    listener: JoinHandle<Signals>,
}

/// The error for a shutdown signal that arrived before the node was ready.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("received a stop signal before the node was ready")]
pub struct Stopped;

enum StartupPhase {
    /// The node reads its own files. It serves no clients yet, so exiting loses nothing.
    Working,
    /// The node waits for its peers. The callback interrupts the wait.
    Waiting(Box<dyn FnOnce() + Send>),
    /// A signal has arrived.
    Interrupted,
}

impl StartupSignals {
    /// Starts listening for signals.
    ///
    /// # Errors
    /// If a signal handler cannot be installed.
    pub fn begin(runtime: &Runtime) -> io::Result<StartupSignals> {
        let signals = {
            let _entered = runtime.enter();
            runtime.spawn(ignore_hangups(signal(SignalKind::hangup())?));
            Signals::new()?
        };
        let phase = Arc::new(Mutex::new(StartupPhase::Working));
        let (ready, is_ready) = oneshot::channel();
        let listener = runtime.spawn(listen_during_startup(signals, Arc::clone(&phase), is_ready));
        Ok(StartupSignals { phase, ready, listener })
    }

    /// Runs the blocking `wait`. A signal calls `end`, which must make `wait` return.
    ///
    /// # Errors
    /// If a signal arrived. The error includes the result of `wait`.
    pub fn wait<T>(
        &self,
        end: impl FnOnce() + Send + 'static,
        wait: impl FnOnce() -> T,
    ) -> Result<T, (Stopped, T)> {
        *lock(&self.phase) = StartupPhase::Waiting(Box::new(end));
        let result = wait();
        let mut phase = lock(&self.phase);
        if matches!(*phase, StartupPhase::Interrupted) {
            return Err((Stopped, result));
        }
        *phase = StartupPhase::Working;
        Ok(result)
    }

    /// Ends the startup phase and hands the signals over to the serving loop.
    ///
    /// # Errors
    /// If a signal arrived at the last moment.
    pub fn end(self, runtime: &Runtime) -> Result<Signals, Stopped> {
        // If the receiver is gone, a signal is already ending the process.
        let _ = self.ready.send(());
        runtime.block_on(self.listener).map_err(|_| Stopped)
    }
}

/// Tools that rotate logs or renew certificates send SIGHUP, and expect the process to continue.
async fn ignore_hangups(mut hangup: Signal) {
    while hangup.recv().await.is_some() {
        info!("ignoring SIGHUP: certificates reload automatically, and SIGTERM stops the node");
    }
}

async fn listen_during_startup(
    mut signals: Signals,
    phase: Arc<Mutex<StartupPhase>>,
    mut is_ready: oneshot::Receiver<()>,
) -> Signals {
    let signal = tokio::select! {
        biased;
        // A closed channel means that the startup failed and the process is exiting anyway.
        _ = &mut is_ready => return signals,
        signal = signals.next() => signal,
    };
    info!(signal, "stopping before this node was ready");
    let StartupPhase::Waiting(end) = mem::replace(&mut *lock(&phase), StartupPhase::Interrupted)
    else {
        process::exit(0);
    };
    task::spawn_blocking(end);
    signals.again().await;
    process::exit(1);
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use rustix::process::{Signal as Kind, getpid, kill_process};
    use tokio::runtime::Builder;

    use super::*;

    #[test]
    fn only_a_signal_interrupts_the_wait_for_peers() {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.expect("a runtime");
        let start = StartupSignals::begin(&runtime).expect("signals are heard");
        assert_eq!(start.wait(|| panic!("nobody told it to"), || 7).ok(), Some(7));
        let (end, ended) = mpsc::sync_channel(1);
        let waited = start.wait(
            move || end.send(()).expect("somebody waits"),
            || {
                kill_process(getpid(), Kind::TERM).expect("this process");
                ended.recv_timeout(Duration::from_secs(20))
            },
        );
        assert!(matches!(waited, Err((Stopped, Ok(())))), "{waited:?}");
        runtime.shutdown_background();
    }
}
