//! SIGTERM and SIGINT, from the first moment of a start on: one that waits for other nodes ends at
//! once.

use std::{
    future::pending,
    io, mem, process,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use tidelog_journal::lock;
use tokio::{
    runtime::Runtime,
    signal::unix::{Signal, SignalKind, signal},
    sync::oneshot,
    task::{self, JoinHandle},
};
use tracing::info;

/// A signal so soon after the first is the first again: some tools send it twice.
const SIGNAL_AGAIN_AFTER: Duration = Duration::from_secs(1);

/// What asks a process to stop.
pub struct Signals {
    terminate: Signal,
    interrupt: Signal,
    /// The terminal was closed; `None` where that ends the process anyway.
    hangup: Option<Signal>,
}

impl Signals {
    fn new() -> io::Result<Signals> {
        let terminate = signal(SignalKind::terminate())?;
        Ok(Signals { terminate, interrupt: signal(SignalKind::interrupt())?, hangup: None })
    }

    /// For a process that has others to end when its terminal is closed.
    ///
    /// # Errors
    /// As the system says.
    pub fn with_hangup() -> io::Result<Signals> {
        Ok(Signals { hangup: Some(signal(SignalKind::hangup())?), ..Signals::new()? })
    }

    /// The next one's name.
    pub async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
            () = closed(self.hangup.as_mut()) => "SIGHUP",
        }
    }

    /// The next one that somebody sent who has waited since the first.
    pub async fn again(&mut self) -> &'static str {
        let told = Instant::now();
        loop {
            let signal = self.next().await;
            if told.elapsed() >= SIGNAL_AGAIN_AFTER {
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

/// A start that signals can end.
pub struct Start {
    phase: Arc<Mutex<Phase>>,
    ready: oneshot::Sender<()>,
    hearing: JoinHandle<Signals>,
}

/// The node was told to stop before it served anybody.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("told to stop before the node was ready")]
pub struct Stopped;

enum Phase {
    /// It reads its own files. Nobody is served yet, so ending here loses nothing.
    Working,
    /// It waits for other nodes. This ends the wait.
    Waiting(Box<dyn FnOnce() + Send>),
    /// A signal came.
    Ended,
}

impl Start {
    /// Hears signals from now on.
    ///
    /// # Errors
    /// As the system says.
    pub fn begin(runtime: &Runtime) -> io::Result<Start> {
        let signals = {
            let _entered = runtime.enter();
            Signals::new()?
        };
        let phase = Arc::new(Mutex::new(Phase::Working));
        let (ready, is_ready) = oneshot::channel();
        let hearing = runtime.spawn(hear(signals, Arc::clone(&phase), is_ready));
        Ok(Start { phase, ready, hearing })
    }

    /// Waits for other nodes; a signal calls `end`, which must end the wait.
    ///
    /// # Errors
    /// If a signal came, with what the wait has given all the same.
    pub fn wait<T>(
        &self,
        end: impl FnOnce() + Send + 'static,
        wait: impl FnOnce() -> T,
    ) -> Result<T, (Stopped, T)> {
        *lock(&self.phase) = Phase::Waiting(Box::new(end));
        let given = wait();
        let mut phase = lock(&self.phase);
        if matches!(*phase, Phase::Ended) {
            return Err((Stopped, given));
        }
        *phase = Phase::Working;
        Ok(given)
    }

    /// The start is over: whoever serves hears the signals.
    ///
    /// # Errors
    /// If one came at the last moment.
    pub fn end(self, runtime: &Runtime) -> Result<Signals, Stopped> {
        // Where nobody hears it, a signal is ending the process.
        let _ = self.ready.send(());
        runtime.block_on(self.hearing).map_err(|_| Stopped)
    }
}

async fn hear(
    mut signals: Signals,
    phase: Arc<Mutex<Phase>>,
    mut is_ready: oneshot::Receiver<()>,
) -> Signals {
    let signal = tokio::select! {
        biased;
        // An error means that the start has failed: the process ends by itself.
        _ = &mut is_ready => return signals,
        signal = signals.next() => signal,
    };
    info!(signal, "stopping before this node was ready");
    let Phase::Waiting(end) = mem::replace(&mut *lock(&phase), Phase::Ended) else {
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
    fn a_signal_ends_a_wait_for_others_and_nothing_else_does() {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.expect("a runtime");
        let start = Start::begin(&runtime).expect("signals are heard");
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
