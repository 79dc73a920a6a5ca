//! Fills new files with zeros at a limited rate. Otherwise a whole file of zeros would delay the
//! writer's syncs until the disk has written it. Under a heavy load, files get no zeros.

use std::{
    io::IoSlice,
    sync::{
        Condvar, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use tidelog_base::lock;

use super::block_align;
use crate::env::{File, write_all_at};

/// Bytes of zeros written at once.
const ZEROS_BYTES: usize = 256 << 10;
/// The lowest rate of zero-filling, in bytes per second, which is low enough not to delay other
/// writes.
pub const ZEROS_PER_SECOND_MIN: u64 = 16 << 20;
/// How long a throttled zero-fill sleeps before it checks the writer's progress again.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The log writer's progress and urgency, which set the rate of zero-filling.
#[derive(Debug, Default)]
pub(super) struct ZeroingThrottle {
    written: AtomicU64,
    zeroed: AtomicU64,
    skips_zeros: AtomicBool,
    urgency: Mutex<Urgency>,
    changed: Condvar,
}

/// How urgently the log writer needs the next zero-filled file.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Urgency {
    /// The writer will need the file later, so zero-filling is throttled.
    #[default]
    Normal,
    /// The writer is waiting for the file, so zero-filling runs at full speed, and ends the file
    /// once it has `enough_bytes`.
    Urgent { enough_bytes: u64 },
    /// The log has closed, so zero-filling is abandoned.
    Cancelled,
}

/// The throttle state for zero-filling one file.
pub(super) struct Zeroing<'a> {
    throttle: &'a ZeroingThrottle,
    started: Instant,
    written_before: u64,
    reserve: Reserve,
}

/// What the log writer has to go on with while a new file is being filled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reserve {
    /// Its current file, and perhaps smaller ones than the new file, because files are growing.
    NoFullFile,
    /// A ready file of the new one's size.
    FullFile,
}

/// A new file that has all its blocks.
pub(super) struct FilledFile {
    pub bytes: u64,
    /// False if some of the blocks are only allocated.
    pub has_zeros: bool,
}

/// Fills a file up to `bytes`, and counts the `writes`. Returns `None` if that was cancelled.
pub(super) fn write_zeros(
    file: &dyn File,
    bytes: u64,
    throttle: Option<Zeroing<'_>>,
    writes: &AtomicU64,
) -> std::io::Result<Option<FilledFile>> {
    let align = crate::env::DIRECT_ALIGN;
    let piece = ZEROS_BYTES.min(block_align(bytes) as usize);
    let zeros = vec![0_u8; piece + align];
    let start = zeros.as_ptr().align_offset(align);
    let zeros = &zeros[start..start + piece];
    assert!(
        zeros.as_ptr().addr().is_multiple_of(align),
        "a direct I/O buffer is not aligned to {align} bytes"
    );
    let mut position = 0;
    while position < bytes {
        // If the allocation fails, the writes continue, and report a full disk.
        if throttle.as_ref().is_some_and(|it| it.throttle.skips_zeros())
            && file.allocate(bytes).is_ok()
        {
            writes.fetch_add(1, Ordering::Relaxed);
            return Ok(Some(FilledFile { bytes, has_zeros: false }));
        }
        let piece = zeros.len().min((bytes - position) as usize);
        write_all_at(file, &mut [IoSlice::new(&zeros[..piece])], position)?;
        position += piece as u64;
        writes.fetch_add(1, Ordering::Relaxed);
        if let Some(zeroing) = &throttle {
            zeroing.throttle.zeroed.fetch_add(piece as u64, Ordering::Relaxed);
        }
        if let Some(throttle) = throttle.as_ref().filter(|_| position < bytes) {
            if !throttle.wait_for_allowance(position) {
                return Ok(None);
            }
            if throttle.is_enough(position) {
                // An allocation that failed may have made the file longer.
                file.set_len(position)?;
                break;
            }
        }
    }
    Ok(Some(FilledFile { bytes: position, has_zeros: true }))
}

impl ZeroingThrottle {
    /// Records bytes written by the log writer.
    pub fn on_written(&self, bytes: u64) {
        self.written.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Returns the bytes that the log writer has written.
    pub fn written_bytes(&self) -> u64 {
        self.written.load(Ordering::Relaxed)
    }

    /// Returns the bytes of zeros that were written under this throttle.
    pub fn zeroed_bytes(&self) -> u64 {
        self.zeroed.load(Ordering::Relaxed)
    }

    /// Sets whether new files are only allocated, where the file system can do that.
    pub fn set_skips_zeros(&self, skips_zeros: bool) {
        self.skips_zeros.store(skips_zeros, Ordering::Relaxed);
    }

    pub fn skips_zeros(&self) -> bool {
        self.skips_zeros.load(Ordering::Relaxed)
    }

    /// Lifts the throttle until a file is ready, because the writer is waiting for one.
    pub fn unthrottle(&self, enough_bytes: u64) {
        self.set_urgency(Urgency::Urgent { enough_bytes });
    }

    /// Restores the throttle once a file is ready or was taken.
    pub fn rethrottle(&self) {
        self.set_urgency(Urgency::Normal);
    }

    /// Cancels zero-filling permanently.
    pub fn cancel(&self) {
        self.set_urgency(Urgency::Cancelled);
    }

    fn set_urgency(&self, urgency: Urgency) {
        let mut current = lock(&self.urgency);
        if *current != Urgency::Cancelled {
            *current = urgency;
        }
        self.changed.notify_all();
    }

    pub fn begin(&self, reserve: Reserve) -> Zeroing<'_> {
        let written_before = self.written.load(Ordering::Relaxed);
        Zeroing { throttle: self, started: Instant::now(), written_before, reserve }
    }
}

impl Zeroing<'_> {
    /// Blocks until the throttle allows `zeroed` bytes. Returns false if zero-filling was
    /// cancelled.
    pub fn wait_for_allowance(&self, zeroed: u64) -> bool {
        let mut urgency = lock(&self.throttle.urgency);
        while *urgency == Urgency::Normal && zeroed > self.allowance() {
            let waited = self.throttle.changed.wait_timeout(urgency, POLL_INTERVAL);
            urgency = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
        *urgency != Urgency::Cancelled
    }

    /// Returns whether the writer is waiting, and a file of `zeroed` bytes would do.
    pub fn is_enough(&self, zeroed: u64) -> bool {
        let urgency = *lock(&self.throttle.urgency);
        matches!(urgency, Urgency::Urgent { enough_bytes } if zeroed >= enough_bytes)
    }

    fn allowance(&self) -> u64 {
        let written = self.throttle.written.load(Ordering::Relaxed) - self.written_before;
        allowance(self.started.elapsed(), written, self.reserve)
    }
}

/// Returns how many bytes may be zeroed after `elapsed`, during which the writer wrote `written`
/// bytes.
fn allowance(elapsed: Duration, written: u64, reserve: Reserve) -> u64 {
    let by_time = elapsed.as_millis() as u64 * ZEROS_PER_SECOND_MIN / 1000;
    let by_writer = match reserve {
        // The file must reach twice the size of the current one before that is full.
        Reserve::NoFullFile => 2 * written,
        // It only has to be ready before the writer has filled the reserve.
        Reserve::FullFile => written + written / 10,
    };
    by_time.max(by_writer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_faster_the_writer_the_faster_the_next_file() {
        let second = Duration::from_secs(1);
        assert_eq!(allowance(second, 0, Reserve::NoFullFile), 16 << 20);
        assert_eq!(allowance(2 * second, 300 << 20, Reserve::NoFullFile), 600 << 20);
        assert_eq!(allowance(2 * second, 300 << 20, Reserve::FullFile), 330 << 20);
    }

    #[test]
    fn zeroing_is_not_throttled_while_the_writer_waits() {
        let pace = ZeroingThrottle::default();
        pace.unthrottle(u64::MAX);
        let zeroing = pace.begin(Reserve::NoFullFile);
        let started = Instant::now();
        assert!(zeroing.wait_for_allowance(u64::MAX), "at once, or it would take for ever");
        pace.rethrottle();
        let zeroing = pace.begin(Reserve::NoFullFile);
        assert!(zeroing.wait_for_allowance(1 << 20)); // a sixteenth of a second
        assert!(started.elapsed() >= Duration::from_millis(60), "the next file has time again");
        pace.cancel();
        pace.unthrottle(u64::MAX);
        assert!(!zeroing.wait_for_allowance(u64::MAX), "the log has ended");
    }
}
