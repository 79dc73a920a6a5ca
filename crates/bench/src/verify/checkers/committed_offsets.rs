//! Checks that OffsetFetch returns the offset that the group last committed.
//!
//! An unacknowledged commit may take effect at any time after it was sent, or never, so it can
//! explain any fetch that returns its offset. Once a fetch has returned that offset, the commit has
//! definitely taken effect.

use std::collections::BTreeMap;

use super::{AnomalyKind, AnomalyRecorder};
use crate::verify::history::{GroupOffsets, OffsetCommit, OffsetFetch};

pub(super) fn check(group: &GroupOffsets, recorder: &mut AnomalyRecorder<'_>) {
    let mut commits: BTreeMap<i64, Vec<OffsetCommit>> = BTreeMap::new();
    for commit in &group.commits {
        commits.entry(commit.offset).or_default().push(*commit);
    }
    let confirmed = ConfirmedCommits::new(group, &commits);
    for fetch in &group.fetches {
        let replaced = confirmed.before(fetch.start_ns);
        let candidates = fetch.offset.and_then(|offset| commits.get(&offset));
        let candidates = candidates.into_iter().flatten();
        let mut sent = candidates.filter(|commit| commit.start_ns <= fetch.end_ns).peekable();
        if fetch.offset.is_some() && sent.peek().is_none() {
            recorder.add(AnomalyKind::NeverCommitted, 1, || describe_fetch(group, fetch));
            continue;
        }
        let Some(replaced) = replaced else { continue };
        let holds =
            |commit: &OffsetCommit| !commit.is_acknowledged || commit.end_ns >= replaced.start_ns;
        if !sent.any(holds) {
            recorder.add(AnomalyKind::CommittedOffsetWentBack, 1, || {
                format!("{}, after {} was committed", describe_fetch(group, fetch), replaced.offset)
            });
        }
    }
}

/// A committed offset that took effect no earlier than `start_ns`.
#[derive(Clone, Copy)]
struct AppliedCommit {
    offset: i64,
    start_ns: u64,
}

/// A timeline of confirmed commits. Each entry has a confirmation time and the latest-started
/// commit confirmed by then.
struct ConfirmedCommits(Vec<(u64, AppliedCommit)>);

impl ConfirmedCommits {
    fn new(group: &GroupOffsets, commits: &BTreeMap<i64, Vec<OffsetCommit>>) -> ConfirmedCommits {
        let acknowledged = group.commits.iter().filter(|commit| commit.is_acknowledged);
        let acknowledged =
            acknowledged.map(|&OffsetCommit { offset, start_ns, end_ns, .. }| {
                (end_ns, AppliedCommit { offset, start_ns })
            });
        let fetched = group.fetches.iter().filter_map(|fetch| {
            let offset = fetch.offset?;
            let start_ns = commits.get(&offset)?.iter().map(|commit| commit.start_ns).min()?;
            Some((fetch.end_ns, AppliedCommit { offset, start_ns }))
        });
        let mut confirmed: Vec<_> = acknowledged.chain(fetched).collect();
        confirmed.sort_unstable_by_key(|(certain_ns, _)| *certain_ns);
        let mut last: Option<AppliedCommit> = None;
        for (_, effect) in &mut confirmed {
            let latest = last.filter(|last| last.start_ns > effect.start_ns).unwrap_or(*effect);
            (*effect, last) = (latest, Some(latest));
        }
        ConfirmedCommits(confirmed)
    }

    fn before(&self, time_ns: u64) -> Option<AppliedCommit> {
        let earlier = self.0.partition_point(|(certain_ns, _)| *certain_ns < time_ns);
        self.0[..earlier].last().map(|(_, effect)| *effect)
    }
}

fn describe_fetch(group: &GroupOffsets, fetch: &OffsetFetch) -> String {
    let offset = fetch.offset.map_or_else(|| "no offset".to_owned(), |of| format!("offset {of}"));
    format!("{offset}: returned to the group of {} by OffsetFetch", group.reader)
}
