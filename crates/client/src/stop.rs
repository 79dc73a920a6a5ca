//! Ctrl-C in a program that wants to end by itself, once it has tidied up. Asked twice, it ends at
//! once.
//!
//! A signal is the whole process's, and so is this: the one thing here that is global.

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

/// What a shell says of a program that Ctrl-C has ended.
const INTERRUPTED: i32 = 130;

static ASKED: AtomicBool = AtomicBool::new(false);
static NEWS: Notify = Notify::const_new();

/// Takes Ctrl-C and a plain `kill` for a wish from now on. The first is told to `on_first`, on a
/// thread of its own.
///
/// # Errors
/// When the system gives no handler or no thread.
pub fn listen(on_first: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let guard = runtime.enter();
    let (mut interrupt, mut terminate) =
        (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    drop(guard);
    let mut wish = async move || {
        select! { _ = interrupt.recv() => (), _ = terminate.recv() => () }
    };
    let listening = move || {
        runtime.block_on(async {
            wish().await;
            ASKED.store(true, Ordering::SeqCst);
            NEWS.notify_waiters();
            on_first();
            wish().await;
            process::exit(INTERRUPTED);
        });
    };
    thread::Builder::new().name("signals".to_owned()).spawn(listening).map(drop)
}

/// Whether the program is to end.
#[must_use]
pub fn is_asked() -> bool {
    ASKED.load(Ordering::Relaxed)
}

/// Waits until it is.
pub async fn asked() {
    let mut news = Box::pin(NEWS.notified());
    news.as_mut().enable();
    if !is_asked() {
        news.await;
    }
}
