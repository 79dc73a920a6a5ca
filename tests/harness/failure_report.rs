//! Prints the logs of a failing test's processes, in the form that `scripts/test` looks for.

use std::{fs, path::Path, thread};

/// How much of a file [`show_file_if_failing`] prints. Kafka's programs log megabytes.
const FILE_BYTES_MAX: usize = 20_000;

/// Prints a log. The summary of `scripts/test` repeats its end if the test fails.
pub fn show_log(owner: &str, text: &str) {
    eprintln!("==== log of {owner}\n{}\n==== end of log", text.trim_end());
}

/// Prints the end of a log file, if the test is failing.
pub fn show_file_if_failing(owner: &str, file: &Path) {
    if !thread::panicking() {
        return;
    }
    let bytes = fs::read(file).unwrap_or_default();
    let end = &bytes[bytes.len().saturating_sub(FILE_BYTES_MAX)..];
    show_log(owner, &String::from_utf8_lossy(end));
}
