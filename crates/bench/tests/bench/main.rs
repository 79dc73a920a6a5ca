//! The load tool against a mock broker in this process.

mod ctrl_c_cleanup;
mod load_runs;
mod lossy_proxy;
mod mock;
mod progress_output;
mod report_formats;
mod verify;

/// Calls `run` with a time scale of 1, 2, 4 and so on, until the result `is_enough`.
///
/// The tool runs for a duration, but the tests need a number of requests, or a rate that the
/// machine can keep. `run` multiplies its durations by the scale, and divides its rates by it.
/// Returns the last result in any case, so that the caller's assertions report the failure.
fn stretch<T>(run: impl Fn(u32) -> T, is_enough: impl Fn(&T) -> bool) -> T {
    [1, 2, 4, 8, 16].into_iter().map(&run).find(is_enough).unwrap_or_else(|| run(32))
}
