//! Writes the audit log to three files of bounded size, on a thread of its own.

use std::{
    fs::{self, DirBuilder, OpenOptions},
    io::{self, ErrorKind, Write as _},
    mem,
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    sync::{Arc, Condvar, Mutex, PoisonError},
    thread::{self, JoinHandle},
};

use anyhow::Context as _;
use prometheus::{IntCounter, Registry};
use tidelog_base::{lock, metrics::counter};
use tidelog_broker::{AuditSink, AuditStream, NodeSettings};
use tracing::error;

/// The file of each stream, in the order of [`AuditStream`]'s variants.
const FILE_NAMES: [&str; 3] = ["changes.log", "refusals.log", "trims.log"];
/// The bytes of each stream that may wait for the disk. Further lines are dropped and counted.
const QUEUED_BYTES_MAX: usize = 16 << 20;

/// The writer of the audit log.
pub struct AuditFiles {
    queue: Arc<LineQueue>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

struct LineQueue {
    queued: Mutex<QueuedLines>,
    changed: Condvar,
    dropped: IntCounter,
}

#[derive(Default)]
struct QueuedLines {
    streams: [String; FILE_NAMES.len()],
    is_closed: bool,
}

impl AuditFiles {
    /// Starts the writer, unless the settings turn the audit log off.
    ///
    /// # Errors
    /// If the files cannot be created. A full disk doesn't keep the node from starting.
    pub fn start(
        settings: &NodeSettings,
        data_dir: &Path,
        registry: &Registry,
    ) -> anyhow::Result<Option<AuditFiles>> {
        let help =
            "Lines missing from the audit log, because its disk was full, failed or too slow.";
        let dropped = counter(registry, "tidelog_audit_lines_dropped_total", help)?;
        let is_enabled = match settings.broker.audit_log_enable.as_str() {
            "auto" => settings.has_security(),
            value => value == "true",
        };
        if !is_enabled {
            return Ok(None);
        }
        let dir = data_dir.join(&settings.broker.audit_log_dir);
        let paths = FILE_NAMES.map(|name| dir.join(name));
        for path in &paths {
            match open(path) {
                Err(error) if error.kind() == ErrorKind::StorageFull => {}
                opened => drop(opened.with_context(|| {
                    format!("{}: cannot write the audit log; set audit.log.dir", path.display())
                })?),
            }
        }
        let bytes_max = settings.broker.audit_log_max_bytes.unsigned_abs();
        let queue =
            Arc::new(LineQueue { queued: Mutex::default(), changed: Condvar::new(), dropped });
        let shared = Arc::clone(&queue);
        let builder = thread::Builder::new().name("audit".to_owned());
        let thread = builder.spawn(move || shared.write_until_closed(&paths, bytes_max))?;
        Ok(Some(AuditFiles { queue, thread: Mutex::new(Some(thread)) }))
    }

    /// Returns the end of the queue that the broker appends to.
    pub fn sink(&self) -> Arc<dyn AuditSink> {
        Arc::clone(&self.queue) as Arc<dyn AuditSink>
    }

    /// Writes the queued lines and ends the thread.
    pub fn close(&self) {
        lock(&self.queue.queued).is_closed = true;
        self.queue.changed.notify_one();
        if let Some(thread) = lock(&self.thread).take() {
            thread.join().expect("the audit log thread must not panic");
        }
    }
}

impl AuditSink for LineQueue {
    fn append(&self, stream: AuditStream, line: &str) {
        let mut queued = lock(&self.queued);
        let lines = &mut queued.streams[stream as usize];
        if lines.len() + line.len() > QUEUED_BYTES_MAX {
            return self.dropped.inc();
        }
        // The writer waits only while all streams are empty.
        let was_empty = lines.is_empty();
        lines.push_str(line);
        drop(queued);
        if was_empty {
            self.changed.notify_one();
        }
    }
}

impl LineQueue {
    fn write_until_closed(&self, paths: &[PathBuf], bytes_max: u64) {
        let is_idle =
            |it: &mut QueuedLines| !it.is_closed && it.streams.iter().all(String::is_empty);
        loop {
            let waited = self.changed.wait_while(lock(&self.queued), is_idle);
            let mut queued = waited.unwrap_or_else(PoisonError::into_inner);
            let (streams, is_closed) = (mem::take(&mut queued.streams), queued.is_closed);
            drop(queued);
            for (path, lines) in paths.iter().zip(streams).filter(|(_, lines)| !lines.is_empty()) {
                if let Err(error) = append_lines(path, &lines, bytes_max) {
                    self.dropped.inc_by(lines.lines().count() as u64);
                    error!(path = %path.display(), %error, "cannot write the audit log");
                }
            }
            if is_closed {
                return;
            }
        }
    }
}

/// Appends whole lines and syncs them. A full file first replaces `PATH.1`. The file is opened each
/// time, so that other programs may rotate it too.
fn append_lines(path: &Path, lines: &str, bytes_max: u64) -> io::Result<()> {
    if fs::metadata(path).is_ok_and(|file| file.len() >= bytes_max) {
        fs::rename(path, path.with_added_extension("1"))?;
    }
    let mut file = open(path)?;
    let length = file.metadata()?.len();
    if let Err(error) = file.write_all(lines.as_bytes()) {
        file.set_len(length)?; // a partial line would corrupt the next one
        return Err(error);
    }
    file.sync_data()
}

fn open(path: &Path) -> io::Result<fs::File> {
    let dir = path.parent().expect("the audit log must have a parent directory");
    DirBuilder::new().recursive(true).mode(0o750).create(dir)?;
    OpenOptions::new().create(true).append(true).mode(0o640).open(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start(dir: &Path, enable: &str) -> anyhow::Result<Option<AuditFiles>> {
        let mut settings = NodeSettings::default();
        settings.set("audit.log.enable", enable)?;
        AuditFiles::start(&settings, dir, &Registry::new())
    }

    #[test]
    fn a_flood_of_refusals_displaces_no_change() {
        let dir = tempfile::tempdir().unwrap();
        let files = start(dir.path(), "true").unwrap().unwrap();
        files.sink().append(AuditStream::Refusals, &"x".repeat(QUEUED_BYTES_MAX + 1));
        files.sink().append(AuditStream::Refusals, "refusal\n");
        files.sink().append(AuditStream::Changes, "change\n");
        files.sink().append(AuditStream::RepeatedTrims, "trim\n");
        assert_eq!(files.queue.dropped.get(), 1);
        files.close();
        let read = |name| fs::read_to_string(dir.path().join("audit").join(name)).unwrap();
        assert_eq!(FILE_NAMES.map(read), ["change\n", "refusal\n", "trim\n"]);
    }

    #[test]
    fn a_full_file_replaces_its_predecessor() {
        let dir = tempfile::tempdir().unwrap();
        for lines in ["1\n2\n", "3\n", "4\n", "5\n"] {
            append_lines(&dir.path().join("a.log"), lines, 4).unwrap();
        }
        let read = |name| fs::read_to_string(dir.path().join(name)).unwrap();
        assert_eq!(["a.log.1", "a.log"].map(read), ["3\n4\n", "5\n"]);
    }

    #[test]
    fn an_unusable_directory_stops_only_a_node_that_audits() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("audit"), "").unwrap();
        assert!(start(dir.path(), "auto").unwrap().is_none());
        let error = start(dir.path(), "true").err().unwrap().to_string();
        assert!(error.contains("audit/changes.log: cannot write the audit log"), "{error}");
    }
}
