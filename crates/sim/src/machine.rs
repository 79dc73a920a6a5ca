//! The machine as the C library shows it: its time is false, and a seed decides what is random.
//!
//! The standard library, tokio and every crate ask the C library for both, so what ships needs no
//! clock of its own to be simulated. Before [`begin`] both are real.

use std::{
    sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering},
    time::Duration,
};

/// Since when machines run at the beginning: nothing may reach back before it.
const UPTIME: Duration = Duration::from_secs(1_000_000);
/// The date at the beginning, since 1970.
const DATE: Duration = Duration::from_secs(1_800_000_000);

static IS_FALSE: AtomicBool = AtomicBool::new(false);
/// What the clock of the present node shows, in nanoseconds since the beginning.
static CLOCK: AtomicU64 = AtomicU64::new(0);
/// How far the date of the present node is off, in milliseconds.
static DATE_OFF: AtomicI64 = AtomicI64::new(0);
static RANDOM: AtomicU64 = AtomicU64::new(0);

/// From now on time stands still until it is set, and random numbers come from the seed.
pub fn begin(seed: u64) {
    RANDOM.store(seed, Ordering::Relaxed);
    IS_FALSE.store(true, Ordering::Relaxed);
}

/// Sets the clock that all code reads from now on.
pub fn set_clock(elapsed: Duration, date_off_ms: i64) {
    CLOCK.store(elapsed.as_nanos() as u64, Ordering::Relaxed);
    DATE_OFF.store(date_off_ms, Ordering::Relaxed);
}

/// The true date at this time of a history, in milliseconds since 1970.
pub fn date_ms(now: Duration) -> i64 {
    (DATE + now).as_millis() as i64
}

/// What the clock shows, since the beginning.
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

/// In the place of the C library's function of this name.
///
/// # Safety
/// `time` must be valid for a write.
#[unsafe(no_mangle)]
#[allow(unsafe_code, reason = "everything reads the time through this function")]
pub unsafe extern "C" fn clock_gettime(
    clock: libc::clockid_t,
    time: *mut libc::timespec,
) -> libc::c_int {
    if !IS_FALSE.load(Ordering::Relaxed) {
        // SAFETY: the caller's promise is the kernel's condition.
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
    // SAFETY: the caller promises that it may be written to.
    unsafe { time.write(libc::timespec { tv_sec, tv_nsec }) };
    0
}

/// In the place of the C library's function of this name.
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
    if !IS_FALSE.load(Ordering::Relaxed) {
        // SAFETY: the caller's promise is the kernel's condition.
        return unsafe {
            libc::syscall(libc::SYS_getrandom, buffer, bytes, flags) as libc::ssize_t
        };
    }
    for at in 0..bytes {
        // SAFETY: `at` is below `bytes`, and the caller promises that so many may be written.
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
