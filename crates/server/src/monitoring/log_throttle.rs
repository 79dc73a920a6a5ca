//! Rate-limits repeated log lines per call site, so that they don't drown out the other lines.
//!
//! A line about a partition, a file, a node or a setting may be the only record of a fact. So it is
//! limited only if it repeats an earlier line exactly.

use std::{
    collections::{HashMap, HashSet},
    fmt,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::Mutex,
    time::{Duration, Instant},
};

use tidelog_base::{LogThrottle, lock};
use tracing::{Event, Level, Subscriber, callsite::Identifier, field::Field};
use tracing_subscriber::{
    fmt::{
        FmtContext, FormatEvent, FormatFields,
        format::{Format, Full, Json, Writer},
    },
    registry::LookupSpan,
};

/// The maximum number of lines per call site and minute. Further lines are only counted.
const LINES_MAX: u64 = 20;
/// The fields that name the subject of a fact. A client can't make up their values.
const SUBJECT_FIELDS: [&str; 8] =
    ["partition", "topic_id", "id", "path", "file", "from_sequence", "node_id", "setting"];
/// How many facts are remembered, and for how long. A forgotten one is written again.
const FACTS_MAX: usize = 200_000;
const FACTS_KEPT_FOR: Duration = Duration::from_mins(10);

/// A log format that wraps `F` and writes at most [`LINES_MAX`] lines per minute and call site.
/// New facts, and DEBUG and TRACE lines, are never suppressed.
pub struct Throttled<F> {
    format: F,
    // One entry per call site that has logged, so the program's size bounds the map.
    call_sites: Mutex<HashMap<Identifier, CallSite>>,
    /// The fingerprints of the facts that were written since that time.
    facts: Mutex<(HashSet<u64>, Instant)>,
}

impl<F> Throttled<F> {
    /// Wraps `format`, with all line counts at zero.
    pub fn new(format: F) -> Throttled<F> {
        let facts = Mutex::new((HashSet::new(), Instant::now()));
        Throttled { format, call_sites: Mutex::default(), facts }
    }

    fn admit(&self, event: &Event<'_>) -> Option<SuppressionNote> {
        if *event.metadata().level() > Level::INFO || self.is_new_fact(event) {
            return Some(SuppressionNote::None);
        }
        let mut call_sites = lock(&self.call_sites);
        call_sites.entry(event.metadata().callsite()).or_default().admit(Instant::now())
    }

    fn is_new_fact(&self, event: &Event<'_>) -> bool {
        let names = || event.fields().map(|field| field.name());
        // A line without fields, such as a warning about a setting, has its subject in the message.
        if !names().any(|name| SUBJECT_FIELDS.contains(&name)) && names().count() > 1 {
            return false;
        }
        let mut hasher = DefaultHasher::new();
        event.metadata().callsite().hash(&mut hasher);
        event.record(&mut |_: &Field, it: &dyn fmt::Debug| format!("{it:?}").hash(&mut hasher));
        let (written, since) = &mut *lock(&self.facts);
        if written.len() == FACTS_MAX || since.elapsed() >= FACTS_KEPT_FOR {
            (*written, *since) = (HashSet::new(), Instant::now());
        }
        written.insert(hasher.finish())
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
                writeln!(writer, "    ({count} earlier lines like this were suppressed)")
            }
            SuppressionNote::WillBeSuppressed => {
                writeln!(writer, "    (more lines like this are suppressed for up to a minute)")
            }
        }
    }
}

impl WriteNote for Format<Json> {
    fn write_note(&self, mut writer: Writer<'_>, aside: SuppressionNote) -> fmt::Result {
        let (message, count) = match aside {
            SuppressionNote::None => return Ok(()),
            SuppressionNote::WereSuppressed(count) => {
                ("earlier lines like the last one were suppressed", format!(",\"count\":{count}"))
            }
            SuppressionNote::WillBeSuppressed => {
                ("lines like the last one are suppressed for up to a minute", String::new())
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
    use std::{io, sync::Arc};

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
    fn repeats_are_throttled_but_no_line_that_is_the_only_record_of_a_fact() {
        let page = CapturedLog::default();
        let writer = page.clone();
        let lines = tracing_subscriber::fmt::layer().with_writer(move || writer.clone());
        let lines = lines.event_format(Throttled::new(Format::default().with_ansi(false)));
        tracing::subscriber::with_default(tracing_subscriber::registry().with(lines), || {
            for number in 0..100 {
                tracing::warn!(number, "again");
                tracing::warn!(partition = number, "lost records");
                tracing::warn!(partition = 7, "retrying");
                tracing::warn!("setting {number} is ignored");
                tracing::debug!("asked for");
            }
            tracing::warn!("else");
        });
        let lines = page.lines();
        let count = |word: &str| lines.iter().filter(|line| line.contains(word)).count();
        assert_eq!((count("again"), count("asked for"), count("else")), (20, 100, 1));
        assert_eq!((count("lost records"), count("is ignored"), count("retrying")), (100, 100, 21));
        let last = lines.iter().rposition(|line| line.contains("again")).expect("said");
        assert!(lines[last + 1].contains("are suppressed for up to a minute"), "{lines:?}");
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
        assert_eq!(plain(were), "    (7 earlier lines like this were suppressed)\n");
        assert!(json(were).starts_with('{') && json(were).ends_with("\"count\":7}\n"));
        let last = json(SuppressionNote::WillBeSuppressed);
        assert!(last.starts_with('{') && last.ends_with("for up to a minute\"}\n"), "{last}");
    }
}
