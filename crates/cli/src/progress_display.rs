//! Shows the progress of long work on standard error: as a bar, or as occasional lines.

use std::{
    io::{self, IsTerminal as _},
    time::{Duration, Instant},
};

use indicatif::{ProgressBar, ProgressStyle};

use crate::output::note;

/// The time between two lines of progress without a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(30);

/// The progress of one command.
pub(crate) enum ProgressDisplay {
    Bar(ProgressBar),
    /// Without a terminal: the time and the obstacle of the last line.
    Lines(Option<(Instant, Option<String>)>),
}

impl ProgressDisplay {
    /// `continues` says what outlasts the command, if anything does.
    pub fn new(continues: Option<&str>) -> ProgressDisplay {
        if !io::stderr().is_terminal() {
            return ProgressDisplay::Lines(None);
        }
        if let Some(continues) = continues {
            note(&format!("{continues} if you press Ctrl-C or close the terminal"));
        }
        let style = ProgressStyle::with_template("{bar:20} {msg}")
            .expect("the progress bar's template must be valid");
        ProgressDisplay::Bar(ProgressBar::new(1).with_style(style))
    }

    /// Shows a text, the part that is done of a total, and what delays the work.
    pub fn show(&mut self, text: &str, (done, total): (u64, u64), obstacle: Option<String>) {
        let text = |separator: &str| match &obstacle {
            Some(obstacle) => format!("{text}{separator}{obstacle}"),
            None => text.to_owned(),
        };
        match self {
            ProgressDisplay::Bar(bar) => {
                bar.set_message(text("\n"));
                bar.set_length(total.max(1));
                bar.set_position(done);
            }
            ProgressDisplay::Lines(Some((time, shown)))
                if time.elapsed() < LINE_INTERVAL && *shown == obstacle => {}
            ProgressDisplay::Lines(last) => {
                note(&text("; "));
                *last = Some((Instant::now(), obstacle));
            }
        }
    }
}

impl Drop for ProgressDisplay {
    fn drop(&mut self) {
        if let ProgressDisplay::Bar(bar) = self {
            bar.finish_and_clear();
        }
    }
}
