//! Merges a node's changes of the list until the controller has stored them.

use std::{collections::BTreeMap, mem, ops::Range};

use tidelog_types::{
    Offset,
    offset_ranges::unite,
    recorded_loss::{LossChange, LossKey, LossReport},
};

use super::{ACKNOWLEDGED_MAX, LossPlan, OPEN_MAX, merging};
use crate::MetadataImage;

/// The most queued entries of one kind: enough to repair a full list and to fill it again.
pub(super) const QUEUED_MAX: usize = ACKNOWLEDGED_MAX + 2 * OPEN_MAX;
/// The most entries in one request to the controller.
const BATCH_MAX: usize = 100;

/// A node's changes that its image may not have yet.
#[derive(Debug, Default)]
pub struct PendingLosses {
    entries: BTreeMap<LossKey, PendingEntry>,
}

/// The effect of an entry's changes: the repairs apply first, and then `found`.
#[derive(Debug, Default, PartialEq, Eq, Clone)]
struct PendingEntry {
    is_all_repaired: bool,
    repaired: Vec<Range<Offset>>,
    found: Option<LossReport>,
}

impl PendingLosses {
    /// Queues a change, unless the list in `image` has it already. Returns whether it is queued.
    pub fn push(&mut self, image: &MetadataImage, change: &LossChange) -> bool {
        let key = change.key();
        // The image says nothing about a queued entry, which the controller may store any time.
        if !self.entries.contains_key(key) {
            let mut plan = LossPlan::new(image, 0);
            plan.change(change);
            if plan.records.is_empty() {
                return false;
            }
            let is_new = matches!(change, LossChange::Found(_)) && image.loss(key).is_none();
            let queued = self.entries.keys().filter(|it| it.kind == key.kind);
            if is_new && !key.is_overflow() && queued.count() >= QUEUED_MAX {
                return self.push(image, &LossChange::Found(LossReport::overflow(key.kind)));
            }
        }
        self.entries.entry(key.clone()).or_default().apply(change);
        true
    }

    /// Queues a loss that no earlier acknowledgement may hide. Returns whether it is queued.
    pub fn reopen(&mut self, image: &MetadataImage, report: LossReport) -> bool {
        if image.loss(&report.key).is_none_or(|open| !merging::covers(&open.report, &report)) {
            // A repair ends the acknowledgement. The controller plans both changes together.
            for offsets in report.offsets.iter().cloned().map(Some) {
                self.push(image, &LossChange::Repaired { key: report.key.clone(), offsets });
            }
        }
        self.push(image, &LossChange::Found(report))
    }

    /// Returns the queued losses.
    pub fn reports(&self) -> impl Iterator<Item = &LossReport> {
        self.entries.values().filter_map(|entry| entry.found.as_ref())
    }

    /// Returns one of [`PendingLosses::reports`].
    #[must_use]
    pub fn report(&self, key: &LossKey) -> Option<&LossReport> {
        self.entries.get(key)?.found.as_ref()
    }

    /// Returns a copy of the entries to send next, if there are any.
    #[must_use]
    pub fn next_batch(&self) -> Option<PendingLosses> {
        let first = self.entries.iter().take(BATCH_MAX).map(|(key, it)| (key.clone(), it.clone()));
        (!self.entries.is_empty()).then(|| PendingLosses { entries: first.collect() })
    }

    /// Returns changes with the same effect as those that were pushed.
    #[must_use]
    pub fn changes(&self) -> Vec<LossChange> {
        let mut changes = Vec::new();
        for (key, PendingEntry { is_all_repaired, repaired, found }) in &self.entries {
            let repairs = repaired.iter().cloned().map(Some).chain(is_all_repaired.then_some(None));
            changes
                .extend(repairs.map(|offsets| LossChange::Repaired { key: key.clone(), offsets }));
            changes.extend(found.clone().map(LossChange::Found));
            // The count of a report with offsets is ignored.
            if let Some(found) = found.as_ref().filter(|it| it.count > 0 && !it.offsets.is_empty())
            {
                changes
                    .push(LossChange::Found(LossReport { offsets: Vec::new(), ..found.clone() }));
            }
        }
        changes
    }

    /// The node's image has this batch. An entry that has changed meanwhile stays queued.
    pub fn on_stored(&mut self, batch: &PendingLosses) {
        self.entries.retain(|key, entry| batch.entries.get(key) != Some(&*entry));
    }
}

impl PendingEntry {
    fn apply(&mut self, change: &LossChange) {
        let found = match (change, self.found.take()) {
            (LossChange::Found(report), None) => Some(merging::normalize(report)),
            (LossChange::Found(report), Some(known)) => match merging::normalize(report) {
                report if merging::covers(&known, &report) => Some(known),
                report => Some(merging::merge(&known, &report)),
            },
            (LossChange::Repaired { offsets, .. }, known) => {
                self.is_all_repaired |= offsets.is_none();
                self.repaired.extend(offsets.clone());
                self.repaired = unite(mem::take(&mut self.repaired));
                self.repaired.truncate(merging::RANGES_MAX); // the rest stays reported
                known.and_then(|known| merging::subtract(&known, offsets.as_ref()))
            }
        };
        self.found = found.map(merging::coarsen);
    }
}
