//! Rate-limits repeated log lines per call site, so that they don't drown out the other lines.

use std::{collections::HashMap, fmt, sync::Mutex, time::Instant};

use tidelog_base::{LogThrottle, lock};
use tracing::{Event, Level, Subscriber, callsite::Identifier};
use tracing_subscriber::{
    fmt::{
        FmtContext, FormatEvent, FormatFields,
        format::{Format, Full, Json, Writer},
    },
    registry::LookupSpan,
};

/// The maximum number of lines per call site and minute. Further lines are only counted.
const LINES_MAX: u64 = 20;

/// A log format that wraps `F` and writes at most [`LINES_MAX`] lines per minute and call site.
/// DEBUG and TRACE lines are never suppressed.
pub struct Throttled<F> {
    format: F,
    // One entry per call site that has logged, so the program's size bounds the map.
    call_sites: Mutex<HashMap<Identifier, CallSite>>,
}

impl<F> Throttled<F> {
    /// Wraps `format`, with all line counts at zero.
    pub fn new(format: F) -> Throttled<F> {
        Throttled { format, call_sites: Mutex::default() }
    }

    fn admit(&self, event: &Event<'_>) -> Option<SuppressionNote> {
        if *event.metadata().level() > Level::INFO {
            return Some(SuppressionNote::None);
        }
        let mut call_sites = lock(&self.call_sites);
        call_sites.entry(event.metadata().callsite()).or_default().admit(Instant::now())
    }
}

/// The note about suppressed lines that follows a log line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SuppressionNote {
    /// No note is needed.
    None,
    /// This many lines were suppressed before the current line.
    WereSuppressed(u64),
    /// Further lines are suppressed until the window ends.
    WillBeSuppressed,
}

/// A log format that can write a note about suppressed lines.
pub trait WriteNote {
    /// Writes the note, if any, as a separate line.
    fn write_note(&self, writer: Writer<'_>, aside: SuppressionNote) -> fmt::Result;
}

impl WriteNote for Format<Full> {
    fn write_note(&self, mut writer: Writer<'_>, aside: SuppressionNote) -> fmt::Result {
        match aside {
            SuppressionNote::None => Ok(()),
            SuppressionNote::WereSuppressed(count) => {
                writeln!(writer, "    ({count} more lines like this were left out before it)")
            }
            SuppressionNote::WillBeSuppressed => {
                writeln!(writer, "    (more lines like this are left out for up to a minute)")
            }
        }
    }
}

impl WriteNote for Format<Json> {
    fn write_note(&self, mut writer: Writer<'_>, aside: SuppressionNote) -> fmt::Result {
        let (message, count) = match aside {
            SuppressionNote::None => return Ok(()),
            SuppressionNote::WereSuppressed(count) => {
                ("lines like the one before were left out before it", format!(",\"count\":{count}"))
            }
            SuppressionNote::WillBeSuppressed => {
                ("lines like the one before are left out for up to a minute", String::new())
            }
        };
        writeln!(writer, "{{\"level\":\"INFO\",\"message\":\"{message}\"{count}}}")
    }
}

impl<S, N, F> FormatEvent<S, N> for Throttled<F>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
    F: FormatEvent<S, N> + WriteNote,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let Some(aside) = self.admit(event) else { return Ok(()) };
        self.format.format_event(context, writer.by_ref(), event)?;
        self.format.write_note(writer, aside)
    }
}

/// The throttling state of one logging call site.
#[derive(Debug, Default)]
struct CallSite(LogThrottle<LINES_MAX>);

impl CallSite {
    /// Counts a line. Returns `None` if it is suppressed, otherwise the note to write after it.
    fn admit(&mut self, now: Instant) -> Option<SuppressionNote> {
        Some(match self.0.should_log(now)? {
            0 if self.0.is_exhausted() => SuppressionNote::WillBeSuppressed,
            0 => SuppressionNote::None,
            count => SuppressionNote::WereSuppressed(count),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::{io, sync::Arc, time::Duration};

    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;

    const WINDOW: Duration = Duration::from_secs(60);

    /// An in-memory writer that captures the log output.
    #[derive(Clone, Default)]
    struct CapturedLog(Arc<Mutex<Vec<u8>>>);

    impl io::Write for CapturedLog {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().expect("no panic").write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    impl CapturedLog {
        fn lines(&self) -> Vec<String> {
            let bytes = self.0.lock().expect("no panic").clone();
            String::from_utf8(bytes).expect("text").lines().map(str::to_owned).collect()
        }
    }

    #[test]
    fn a_repeating_call_site_is_throttled_and_others_are_not() {
        let page = CapturedLog::default();
        let writer = page.clone();
        let lines = tracing_subscriber::fmt::layer().with_writer(move || writer.clone());
        let lines = lines.event_format(Throttled::new(Format::default().with_ansi(false)));
        tracing::subscriber::with_default(tracing_subscriber::registry().with(lines), || {
            for number in 0..100 {
                tracing::warn!(number, "again");
                tracing::debug!("asked for");
            }
            tracing::warn!("else");
        });
        let lines = page.lines();
        let count = |word: &str| lines.iter().filter(|line| line.contains(word)).count();
        assert_eq!((count("again"), count("asked for"), count("else")), (20, 100, 1));
        let last = lines.iter().rposition(|line| line.contains("again")).expect("said");
        assert!(lines[last + 1].contains("are left out for up to a minute"), "{lines:?}");
    }

    #[test]
    fn the_suppressed_count_is_reported_when_the_window_ends() {
        let (mut target, start) = (CallSite::default(), Instant::now());
        let first: Vec<_> = (0..25).map(|_| target.admit(start)).collect();
        assert_eq!(first[..19], [Some(SuppressionNote::None); 19]);
        assert_eq!(first[19], Some(SuppressionNote::WillBeSuppressed));
        assert_eq!(first[20..], [None; 5]);
        assert_eq!(target.admit(start + WINDOW - Duration::from_millis(1)), None);
        assert_eq!(target.admit(start + WINDOW), Some(SuppressionNote::WereSuppressed(6)));
        assert_eq!(target.admit(start + WINDOW), Some(SuppressionNote::None));
    }

    #[test]
    fn both_formats_write_the_note_on_its_own_line() {
        let plain = |aside| {
            let mut text = String::new();
            Format::default().write_note(Writer::new(&mut text), aside).expect("room");
            text
        };
        let json = |aside| {
            let mut text = String::new();
            Format::default().json().write_note(Writer::new(&mut text), aside).expect("room");
            text
        };
        assert_eq!((plain(SuppressionNote::None), json(SuppressionNote::None)), Default::default());
        let were = SuppressionNote::WereSuppressed(7);
        assert_eq!(plain(were), "    (7 more lines like this were left out before it)\n");
        assert!(json(were).starts_with('{') && json(were).ends_with("\"count\":7}\n"));
        let last = json(SuppressionNote::WillBeSuppressed);
        assert!(last.starts_with('{') && last.ends_with("for up to a minute\"}\n"), "{last}");
    }
}
