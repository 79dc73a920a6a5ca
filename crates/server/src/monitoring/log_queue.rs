//! Writes a node's log through a bounded queue, so that a reader that stalls blocks no thread.
//!
//! A full queue drops its oldest lines, so the reason for an exit is always kept.

use std::{
    collections::VecDeque,
    io::{self, IoSlice, Write},
    mem,
    os::fd::AsFd,
    sync::{Arc, Condvar, Mutex, OnceLock, PoisonError},
    thread,
    time::Duration,
};

use prometheus::{IntCounter, Registry};
use rustix::io::{ReadWriteFlags, pwritev2};
use tidelog_base::{exit_hook::at_exit, lock};
use tracing::warn;

/// How long an exit waits for the reader. A failed node must not stay alive for its log.
pub const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
const QUEUED_BYTES_MAX: usize = 4 << 20;
/// The offset with which `pwritev2` writes at the file's position.
const CURRENT_POSITION: u64 = u64::MAX;

/// The queue of standard error. Offline tools have none.
static QUEUE: OnceLock<Arc<LogQueue<io::Stderr>>> = OnceLock::new();

/// Standard error. After [`start`], a write never blocks, and should consist of whole lines.
pub struct QueuedStderr;

impl Write for QueuedStderr {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let Some(queue) = QUEUE.get() else { return io::stderr().write(line) };
        queue.push(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Starts the queue and its thread. Every `process::exit` then calls [`flush`].
///
/// # Errors
/// If the thread can't be spawned.
pub fn start() -> io::Result<()> {
    extern "C" fn flush_at_exit() {
        flush();
    }
    let queue = LogQueue::<io::Stderr>::start(io::stderr())?;
    assert!(QUEUE.set(queue).is_ok(), "the log queue was started twice");
    at_exit(flush_at_exit);
    Ok(())
}

/// Waits until all lines are written, for at most [`FLUSH_TIMEOUT`].
pub fn flush() {
    QUEUE.get().inspect(|queue| queue.flush(FLUSH_TIMEOUT));
}

/// Registers the counter of dropped lines.
///
/// # Errors
/// If it is registered already.
pub fn register_metrics(registry: &Registry) -> prometheus::Result<()> {
    QUEUE.get().map_or(Ok(()), |queue| registry.register(Box::new(queue.dropped.clone())))
}

struct LogQueue<Output> {
    output: Output,
    backlog: Mutex<Backlog>,
    changed: Condvar,
    dropped: IntCounter,
}

#[derive(Default)]
struct Backlog {
    /// The bytes that the thread writes now. `None` only if `lines` is empty too.
    in_flight: Option<Arc<[u8]>>,
    lines: VecDeque<Arc<[u8]>>,
    /// The size of `lines`.
    bytes: usize,
    /// The dropped lines that the log doesn't mention yet.
    unreported: u64,
}

impl<Output: AsFd + Send + Sync + 'static> LogQueue<Output>
where
    for<'a> &'a Output: Write,
{
    fn start(output: Output) -> io::Result<Arc<Self>> {
        let help = "Log lines that were lost, because standard error was blocked or failed.";
        let dropped = IntCounter::new("tidelog_logging_lines_dropped_total", help);
        let dropped = dropped.map_err(io::Error::other)?;
        let (backlog, changed) = (Mutex::default(), Condvar::new());
        let queue = Arc::new(LogQueue { output, backlog, changed, dropped });
        let writer = Arc::clone(&queue);
        thread::Builder::new().name("log".to_owned()).spawn(move || writer.run())?;
        Ok(queue)
    }

    fn push(&self, line: &[u8]) {
        if line.is_empty() {
            return; // the throttle has suppressed it
        }
        let mut backlog = lock(&self.backlog);
        if backlog.in_flight.is_none() {
            // A line that needs no thread survives a SIGKILL. Pipes and sockets support this.
            let (slices, flags) = ([IoSlice::new(line)], ReadWriteFlags::NOWAIT);
            let written = pwritev2(&self.output, &slices, CURRENT_POSITION, flags).unwrap_or(0);
            if written < line.len() {
                backlog.in_flight = Some(line[written..].into());
                self.changed.notify_all();
            }
            return;
        }
        while backlog.bytes + line.len() > QUEUED_BYTES_MAX && backlog.pop().is_some() {
            backlog.unreported += 1;
            self.dropped.inc();
        }
        backlog.bytes += line.len();
        backlog.lines.push_back(line.into());
    }

    fn flush(&self, timeout: Duration) {
        let is_busy = |backlog: &mut Backlog| backlog.in_flight.is_some();
        drop(self.changed.wait_timeout_while(lock(&self.backlog), timeout, is_busy));
    }

    fn run(&self) {
        loop {
            let (line, lines) = self.next_line();
            if lines > 0 {
                warn!(lines, "dropped log lines, because standard error was not read in time");
            }
            if (&self.output).write_all(&line).is_err() {
                self.dropped.inc();
            }
            let mut backlog = lock(&self.backlog);
            backlog.in_flight = backlog.pop();
            self.changed.notify_all();
        }
    }

    /// Waits for a line. The last one of a backlog comes with the number of dropped lines.
    fn next_line(&self) -> (Arc<[u8]>, u64) {
        let backlog = self.changed.wait_while(lock(&self.backlog), |it| it.in_flight.is_none());
        let mut backlog = backlog.unwrap_or_else(PoisonError::into_inner);
        let dropped = if backlog.lines.is_empty() { mem::take(&mut backlog.unreported) } else { 0 };
        (backlog.in_flight.clone().expect("the wait must end with a line in flight"), dropped)
    }
}

impl Backlog {
    fn pop(&mut self) -> Option<Arc<[u8]>> {
        self.lines.pop_front().inspect(|line| self.bytes -= line.len())
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader};

    use super::*;

    #[test]
    fn a_stalled_reader_gets_whole_lines_in_order_and_the_last_one_and_the_rest_is_counted() {
        const LINES: u64 = 1000;
        let (reader, writer) = io::pipe().unwrap();
        let queue = LogQueue::<io::PipeWriter>::start(writer).unwrap();
        (0..LINES).for_each(|number| queue.push(format!("{number:9999}\n").as_bytes()));
        queue.push(b"fatal\n");
        queue.flush(Duration::from_millis(1));
        let lines = BufReader::new(reader).lines().map(Result::unwrap);
        let lines = Vec::from_iter(lines.take_while(|line| line != "fatal"));
        assert!(lines.is_sorted() && lines.iter().all(|line| line.len() == 9999));
        assert!(queue.dropped.get() > 0);
        assert_eq!(lines.len() as u64 + queue.dropped.get(), LINES);
    }
}
