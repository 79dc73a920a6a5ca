//! Graceful shutdown of a command on Ctrl-C or SIGTERM. A second signal exits immediately.
//!
//! Signals are process-wide, so this module holds the crate's only global state.

use std::{
    io, process,
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

use tokio::{
    runtime::Builder,
    select,
    signal::unix::{SignalKind, signal},
    sync::Notify,
};

/// The conventional exit code after SIGINT.
const INTERRUPTED: i32 = 130;

static REQUESTED: AtomicBool = AtomicBool::new(false);
static NOTIFY: Notify = Notify::const_new();

/// Treats SIGINT and SIGTERM as shutdown requests from now on. The first signal calls `on_first` on
/// a dedicated thread.
///
/// # Errors
/// If the signal handlers or the thread cannot be created.
pub fn listen(on_first: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let guard = runtime.enter();
    let (mut interrupt, mut terminate) =
        (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    drop(guard);
    let mut next_signal = async move || {
        select! { _ = interrupt.recv() => (), _ = terminate.recv() => () }
    };
    let listening = move || {
        runtime.block_on(async {
            next_signal().await;
            REQUESTED.store(true, Ordering::SeqCst);
            NOTIFY.notify_waiters();
            on_first();
            next_signal().await;
            process::exit(INTERRUPTED);
        });
    };
    thread::Builder::new().name("signals".to_owned()).spawn(listening).map(drop)
}

/// Returns whether shutdown has been requested.
#[must_use]
pub fn is_requested() -> bool {
    REQUESTED.load(Ordering::Relaxed)
}

/// Waits until shutdown is requested.
pub async fn requested() {
    let mut notified = Box::pin(NOTIFY.notified());
    notified.as_mut().enable();
    if !is_requested() {
        notified.await;
    }
}
