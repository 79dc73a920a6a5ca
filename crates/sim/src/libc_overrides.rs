//! Overrides the C library's clock and random source with simulated time and seeded numbers.
//!
//! The standard library, tokio and all other crates get both from the C library, so production code
//! needs no special clock to be simulated. Both are real until [`begin`] is called.

use std::{
    sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering},
    time::Duration,
};

/// The monotonic clock's value at the start of a run. It is large so that subtracting a duration
/// can't underflow.
const UPTIME: Duration = Duration::from_secs(1_000_000);
/// The wall-clock time at the start of a run, since the Unix epoch.
const DATE: Duration = Duration::from_secs(1_800_000_000);

static IS_SIMULATED: AtomicBool = AtomicBool::new(false);
/// The clock of the node that is being stepped, in nanoseconds since the start of the run.
static CLOCK: AtomicU64 = AtomicU64::new(0);
/// The wall-clock error of the node that is being stepped, in milliseconds.
static DATE_OFF: AtomicI64 = AtomicI64::new(0);
static RANDOM: AtomicU64 = AtomicU64::new(0);

/// Starts the simulation: time now changes only when it is set, and random numbers come from
/// `seed`.
pub fn begin(seed: u64) {
    RANDOM.store(seed, Ordering::Relaxed);
    IS_SIMULATED.store(true, Ordering::Relaxed);
}

/// Sets the clock that all code reads from now on.
pub fn set_clock(elapsed: Duration, date_off_ms: i64) {
    CLOCK.store(elapsed.as_nanos() as u64, Ordering::Relaxed);
    DATE_OFF.store(date_off_ms, Ordering::Relaxed);
}

/// Converts simulated time to the true wall-clock time, in milliseconds since the Unix epoch.
pub fn date_ms(now: Duration) -> i64 {
    (DATE + now).as_millis() as i64
}

/// Returns the current node's clock reading, measured from the start of the run.
pub fn clock() -> Duration {
    Duration::from_nanos(CLOCK.load(Ordering::Relaxed))
}

/// The real processor time that this process has used.
#[allow(unsafe_code, reason = "the standard library has no processor clock")]
pub fn processor_time() -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is valid for a write.
    unsafe {
        libc::syscall(libc::SYS_clock_gettime, libc::CLOCK_PROCESS_CPUTIME_ID, &raw mut time)
    };
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Replaces the C library's `clock_gettime` with the simulated clock.
///
/// # Safety
/// `time` must be valid for a write.
#[unsafe(no_mangle)]
#[allow(unsafe_code, reason = "everything reads the time through this function")]
pub unsafe extern "C" fn clock_gettime(
    clock: libc::clockid_t,
    time: *mut libc::timespec,
) -> libc::c_int {
    if !IS_SIMULATED.load(Ordering::Relaxed) {
        // SAFETY: the caller guarantees that `time` is writable, which is all that the syscall
        // requires.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) as libc::c_int };
    }
    let shown = match clock {
        libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE => {
            let off = Duration::from_millis(DATE_OFF.load(Ordering::Relaxed).unsigned_abs());
            match DATE_OFF.load(Ordering::Relaxed) < 0 {
                true => DATE + self::clock() - off,
                false => DATE + self::clock() + off,
            }
        }
        _ => UPTIME + self::clock(),
    };
    let tv_sec = shown.as_secs() as libc::time_t;
    let tv_nsec = libc::c_long::from(shown.subsec_nanos());
    // SAFETY: the caller guarantees that `time` is valid for a write.
    unsafe { time.write(libc::timespec { tv_sec, tv_nsec }) };
    0
}

/// Replaces the C library's `getrandom` with a seeded generator.
///
/// # Safety
/// `buffer` must be valid for a write of `bytes` bytes.
#[unsafe(no_mangle)]
#[allow(unsafe_code, reason = "all random numbers begin with this function")]
pub unsafe extern "C" fn getrandom(
    buffer: *mut libc::c_void,
    bytes: libc::size_t,
    flags: libc::c_uint,
) -> libc::ssize_t {
    if !IS_SIMULATED.load(Ordering::Relaxed) {
        // SAFETY: the caller guarantees that `buffer` is writable, which is all that the syscall
        // requires.
        return unsafe {
            libc::syscall(libc::SYS_getrandom, buffer, bytes, flags) as libc::ssize_t
        };
    }
    for at in 0..bytes {
        // SAFETY: `at` is below `bytes`, and the caller guarantees that `buffer` has that many
        // writable bytes.
        unsafe { buffer.cast::<u8>().add(at).write(next() as u8) };
    }
    bytes as libc::ssize_t
}

/// The next number of SplitMix64.
fn next() -> u64 {
    const STEP: u64 = 0x9e37_79b9_7f4a_7c15;
    let mut number = RANDOM.fetch_add(STEP, Ordering::Relaxed).wrapping_add(STEP);
    number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}
