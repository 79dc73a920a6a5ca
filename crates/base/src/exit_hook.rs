//! Runs a function when the process exits, whichever thread ends it.

/// Registers `hook` for `process::exit` and the end of `main`. An abort or a signal doesn't run it.
#[allow(unsafe_code, reason = "no crate we use wraps atexit")]
pub fn at_exit(hook: extern "C" fn()) {
    // SAFETY: a function lives as long as the process, and this one can't unwind.
    unsafe { libc::atexit(hook) };
}
