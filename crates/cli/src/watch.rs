//! Repeats a command's output for `--watch`.

use std::{
    io::{self, IsTerminal as _, Write as _},
    time::Duration,
};

use chrono::Local;
use dialoguer::console::{Term, measure_text_width};
use tidelog_admin::{command_error::Failure, text::count};
use tokio::time::sleep;

use crate::output;

/// The delay between two screens.
const INTERVAL: Duration = Duration::from_secs(2);
/// Moves the cursor to the top left corner, and erases the screen from there.
const CLEAR: &str = "\x1b[H\x1b[J";

/// Prints the text that `screen` returns, again and again, until the caller drops the future. On a
/// terminal, each screen replaces the previous one. Otherwise an empty line separates them.
///
/// # Errors
/// Fails if the first screen fails, or if standard output is closed. Later errors are only shown,
/// because the cluster may recover: `screen` must then refresh its metadata or reconnect.
pub(crate) async fn repeat(
    mut screen: impl AsyncFnMut() -> Result<String, Failure>,
) -> Result<(), Failure> {
    let mut latest: Result<String, Failure> = Ok(screen().await?);
    loop {
        match (latest, io::stdout().is_terminal()) {
            (Ok(text), true) => redraw(&text)?,
            (Ok(text), false) => output::text(&format!("{text}\n"))?,
            (Err(failure), true) => redraw(&failure.to_string())?,
            (Err(failure), false) => output::note(failure.to_string().trim_end()),
        }
        sleep(INTERVAL).await;
        latest = screen().await;
    }
}

fn redraw(text: &str) -> Result<(), Failure> {
    let time = Local::now().format("%H:%M:%S");
    let text = format!("{time}, every {} s; Ctrl-C quits\n\n{text}", INTERVAL.as_secs());
    let text = match Term::stdout().size_checked() {
        Some((rows, columns)) => fit(&text, rows.into(), columns.into()),
        None => text,
    };
    let mut out = io::stdout().lock();
    out.write_all(format!("{CLEAR}{}", output::printable_lines(&text)).as_bytes())?;
    Ok(out.flush()?)
}

/// Drops the last lines of a text that would scroll its first lines off the terminal.
fn fit(text: &str, rows: usize, columns: usize) -> String {
    // The cursor needs a row, and so does the note on the dropped lines.
    let mut rows_left = rows.saturating_sub(2);
    let mut fitted = String::new();
    for (shown, line) in text.lines().enumerate() {
        let line_rows = measure_text_width(line).div_ceil(columns.max(1)).max(1);
        let Some(left) = rows_left.checked_sub(line_rows) else {
            let dropped = (text.lines().count() - shown) as u64;
            return format!("{fitted}... and {}\n", count(dropped, "more line"));
        };
        rows_left = left;
        fitted += line;
        fitted.push('\n');
    }
    fitted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_screen_keeps_its_first_lines_on_a_small_terminal() {
        let text = "a\n\n0123456789\nb\n";
        assert_eq!(fit(text, 6, 10), text);
        assert_eq!(fit(text, 6, 9), "a\n\n0123456789\n... and 1 more line\n");
        assert_eq!(fit(text, 0, 0), "... and 4 more lines\n");
    }
}
