//! Tells the operator, on standard error, what an export lacks and what to do about it.

use std::{
    collections::BTreeSet,
    io::{self, Write as _},
    ops::Range,
    process::ExitCode,
};

use tidelog_admin::text::count;
use tidelog_types::Offset;

/// Why acknowledged records may be missing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    MissingDirectory,
    MissingMetadata,
    Damage,
    Tiered,
    Deleted,
    TargetAhead,
    UndescribedTopic,
}

impl Cause {
    fn advice(self) -> &'static str {
        match self {
            Cause::MissingDirectory => {
                "stop all nodes, and name each one's data directory or a copy of it with \
                 --data-dir, controllers too. If a wal.dir has moved, name it with --wal-dir"
            }
            Cause::MissingMetadata => {
                "add the directory of a node whose raft/ is intact. Without one, recognize the \
                 topics by their records"
            }
            Cause::Damage => {
                "for damaged records, add the directory of another replica, or restore a backup"
            }
            Cause::Tiered => {
                "only a running node reads the remote store: start the cluster or restore a \
                 backup, and copy those offsets with `tidelog consume -o json`"
            }
            Cause::Deleted => "only a backup or an earlier copy has the deleted records",
            Cause::TargetAhead => {
                "check that the end offsets were saved before the first `tidelog produce`, that no \
                 client has written to the other cluster, and that the directories are the newest"
            }
            Cause::UndescribedTopic => {
                "before the first `tidelog produce`, create the topics that the other cluster \
                 lacks, and describe all of them again. To leave topics out, name the others"
            }
        }
    }
}

/// The problems of one export.
#[derive(Debug, Default)]
pub struct Report {
    causes: BTreeSet<Cause>,
}

impl Report {
    /// Prints a problem. The export continues, and fails at its end.
    pub fn problem(&mut self, cause: Cause, text: &str) {
        print(&format!("incomplete: {text}"));
        self.causes.insert(cause);
    }

    /// Prints the summary and the advice, and returns the exit code.
    pub fn finish(self, records: u64, topics: usize) -> ExitCode {
        let exported = format!("{} of {}", count(records, "record"), count(topics as u64, "topic"));
        if self.causes.is_empty() {
            print(&format!("exported {exported}"));
            return ExitCode::SUCCESS;
        }
        print(&format!("tidelog: exported {exported}, but acknowledged records may be missing"));
        for cause in self.causes {
            print(&format!("  {}", cause.advice()));
        }
        ExitCode::FAILURE
    }
}

/// Prints a fact that doesn't make the export incomplete.
pub fn note(text: &str) {
    print(&format!("note: {text}"));
}

/// Formats a range that is not empty.
pub fn show_offsets(offsets: &Range<Offset>) -> String {
    format!("offsets {} to {}", offsets.start, offsets.end.0 - 1)
}

fn print(line: &str) {
    // If standard error is closed, the exit code still reports a problem.
    let _ = writeln!(io::stderr(), "{line}");
}
