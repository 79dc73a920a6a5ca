//! Repeats a short run of `tidelog bench` with longer durations until it measures a request.

/// How often the duration may be doubled.
const DOUBLINGS_MAX: u32 = 6;

/// Calls `run` with a `--duration` flag of `shortest_ms`, and returns the output of the first run
/// that succeeds. `run` returns the exit code and the output.
///
/// A run fails if no request completes within its duration, which one slow sync can cause. Only
/// such a run is repeated, with twice the duration.
///
/// # Panics
/// If a run fails for another reason, or if the longest one measures nothing.
#[track_caller]
pub fn run_until_measured(shortest_ms: u64, mut run: impl FnMut(&str) -> (i32, String)) -> String {
    let mut duration_ms = shortest_ms;
    loop {
        let (code, output) = run(&format!("--duration {duration_ms}ms"));
        if code == 0 {
            return output;
        }
        let may_double = duration_ms < (shortest_ms << DOUBLINGS_MAX);
        assert!(may_double && was_too_short(&output), "exit code {code}: {output}");
        duration_ms *= 2;
    }
}

/// Returns whether a failed run printed its report, and found nothing else wrong.
fn was_too_short(output: &str) -> bool {
    let is_bad = |line: &str| {
        line.starts_with("error, ")
            || (line.starts_with("problem, ") && !line.ends_with("not one record of it was read"))
    };
    output.contains(" duration=") && !output.lines().any(is_bad)
}
