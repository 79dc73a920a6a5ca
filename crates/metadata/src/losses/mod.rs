//! The cluster's list of lost and damaged records, and the plans that change it.
//!
//! The list is stored as configs of a broker that can't exist. It also remembers what an operator
//! has acknowledged, because nodes repeat reports.

pub(crate) mod codec;
mod merging;
mod pending;

use std::{collections::BTreeMap, ops::Range};

use imbl::OrdMap;
use tidelog_types::recorded_loss::{LossChange, LossKey, LossKind, LossReport, RecordedLoss};

pub use self::{codec::loss_id, pending::PendingLosses};
use crate::{
    Controller, ControllerResult, MetadataImage, MetadataRecord, reserved_configs::ReservedConfig,
};

/// The maximum number of open entries of one kind. An overflow entry represents further losses.
pub const OPEN_MAX: usize = 250;
/// The most acknowledged entries of one kind. The oldest is forgotten, and may be reported again.
const ACKNOWLEDGED_MAX: usize = 1000;
/// How long a note stays after it last grew.
const NOTE_LIFETIME_MS: i64 = 7 * 24 * 3_600_000;

/// A key can have one entry in each state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EntryState {
    Open,
    Acknowledged,
}

/// The part of the metadata image that holds the list.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct LossesImage {
    open: OrdMap<LossKey, RecordedLoss>,
    /// Their `last_ms` is the time of the acknowledgement.
    acknowledged: OrdMap<LossKey, RecordedLoss>,
}

/// A plan's records so far, and the list after them.
struct LossPlan {
    list: LossesImage,
    records: Vec<MetadataRecord>,
    now_ms: i64,
}

impl MetadataImage {
    /// Returns the losses that are neither repaired nor acknowledged, ordered by key.
    pub fn losses(&self) -> impl Iterator<Item = &RecordedLoss> {
        self.losses.open.values()
    }

    /// Returns the acknowledged losses. Their `last_ms` is the time of the acknowledgement.
    pub fn acknowledged_losses(&self) -> impl Iterator<Item = &RecordedLoss> {
        self.losses.acknowledged.values()
    }

    /// Returns one of [`MetadataImage::acknowledged_losses`].
    #[must_use]
    pub fn acknowledged_loss(&self, key: &LossKey) -> Option<&RecordedLoss> {
        self.losses.acknowledged.get(key)
    }

    /// Returns the open and the acknowledged entries whose keys are in this range.
    pub fn losses_in(&self, keys: Range<LossKey>) -> impl Iterator<Item = &RecordedLoss> {
        let LossesImage { open, acknowledged } = &self.losses;
        open.range(keys.clone()).chain(acknowledged.range(keys)).map(|(_, loss)| loss)
    }

    /// Returns the ids of the notes that are due to be acknowledged automatically.
    #[must_use]
    pub fn expired_notes(&self, now_ms: i64) -> Vec<String> {
        let notes = self.losses().filter(|it| it.report.key.kind.is_note());
        notes.filter(|it| it.last_ms < now_ms - NOTE_LIFETIME_MS).map(loss_id).collect()
    }

    /// Returns one of [`MetadataImage::losses`].
    #[must_use]
    pub fn loss(&self, key: &LossKey) -> Option<&RecordedLoss> {
        self.losses.open.get(key)
    }
}

impl Controller {
    /// Plans changes of the list, in order. A repeated change needs no record.
    #[must_use]
    pub fn change_losses(&self, changes: &[LossChange], now_ms: i64) -> Vec<MetadataRecord> {
        let mut plan = LossPlan::new(&self.image, now_ms);
        changes.iter().for_each(|change| plan.change(change));
        plan.records
    }

    /// Plans the end of the entries with these [`loss_id`]s. If one of them has changed or ended,
    /// it plans nothing, and responds with that id.
    pub fn acknowledge_losses(
        &self,
        ids: &[String],
        now_ms: i64,
    ) -> ControllerResult<Result<(), String>> {
        let mut named = Vec::from_iter(self.image.losses().map(|loss| (loss_id(loss), loss)));
        named.retain(|(id, _)| ids.contains(id));
        if let Some(unknown) = ids.iter().find(|id| named.iter().all(|it| it.0 != **id)) {
            return ControllerResult::unchanged(Err(unknown.clone()));
        }
        assert!(named.len() <= ids.len(), "an id names several losses");
        let mut plan = LossPlan::new(&self.image, now_ms);
        named.iter().for_each(|(_, loss)| plan.acknowledge(loss));
        ControllerResult { records: plan.records, response: Ok(()) }
    }
}

impl LossPlan {
    fn new(image: &MetadataImage, now_ms: i64) -> LossPlan {
        LossPlan { list: image.losses.clone(), records: Vec::new(), now_ms }
    }

    fn change(&mut self, change: &LossChange) {
        let (key, offsets) = match change {
            LossChange::Found(report) => return self.add(merging::normalize(report)),
            LossChange::Repaired { key, offsets } => (key, offsets.as_ref()),
        };
        for state in [EntryState::Open, EntryState::Acknowledged] {
            let Some(known) = self.list.entries_mut(state).get(key).cloned() else { continue };
            // The limit on ranges may overstate a loss, but never an acknowledgement.
            let rest = merging::subtract(&known.report, offsets)
                .filter(|rest| state == EntryState::Open || merging::fits(rest))
                .map(merging::coarsen);
            if rest.as_ref() != Some(&known.report) {
                self.store(state, key, rest.map(|report| RecordedLoss { report, ..known }));
            }
        }
    }

    fn add(&mut self, found: LossReport) {
        let key = found.key.clone();
        let open = self.list.open.get(&key);
        let acknowledged = self.list.acknowledged.get(&key).filter(|_| !is_merged(&key));
        if open.into_iter().chain(acknowledged).any(|it| merging::covers(&it.report, &found)) {
            return;
        }
        if open.is_none() && !key.is_overflow() && !self.make_room(&key) {
            return;
        }
        let open = self.list.open.get(&key);
        let first_ms = open.map_or(self.now_ms, |open| open.first_ms);
        let merged = open.map(|open| match is_merged(&key) && open.report.count > found.count {
            true => open.report.clone(),
            false => merging::merge(&open.report, &found),
        });
        let report = merging::coarsen(merged.unwrap_or(found));
        let entry = RecordedLoss { report, first_ms, last_ms: self.now_ms.max(first_ms) };
        self.store(EntryState::Open, &key, Some(entry));
    }

    /// Returns whether a new key may get an entry. Otherwise another entry stands for it.
    fn make_room(&mut self, key: &LossKey) -> bool {
        let is_full = |plan: &LossPlan| of_kind(&plan.list.open, key.kind).count() >= OPEN_MAX;
        if key.kind.is_of_group() {
            let merged = LossKey { partition: None, ..key.clone() };
            if is_merged(key) {
                self.merge_largest(|it| LossKey { partition: None, ..it.clone() } == merged, 1);
            }
            if is_full(self) && !self.list.open.contains_key(&merged) {
                self.merge_largest(|it| it.kind == key.kind, 2);
            }
            if self.list.open.contains_key(&merged) {
                return is_merged(key);
            }
        }
        if is_full(self) {
            self.add(LossReport::overflow(key.kind));
            // Coordinators stop reporting groups without members before the list is full.
            let oldest = of_kind(&self.list.open, key.kind).min_by_key(|it| it.last_ms);
            let Some(note) = oldest.filter(|_| key.kind.is_note()).cloned() else { return false };
            self.store(EntryState::Open, &note.report.key, None);
        }
        true
    }

    /// Replaces the selected entries of the group and topic that has the most of them with one.
    fn merge_largest(&mut self, is_selected: impl Fn(&LossKey) -> bool, entries_min: usize) {
        let (open, mut by_group) = (self.list.open.clone(), BTreeMap::<_, Vec<_>>::new());
        for (key, loss) in open.iter().filter(|(key, _)| is_selected(key)) {
            by_group.entry((&key.subject, key.topic_id)).or_default().push(loss);
        }
        let largest = by_group.into_values().max_by_key(Vec::len);
        let Some(entries) = largest.filter(|it| it.len() >= entries_min) else { return };
        let count = entries.iter().map(|it| it.report.total()).fold(0, u64::saturating_add);
        let report = LossReport::merged(&entries[0].report.key, count);
        let mut merged = RecordedLoss { report, first_ms: i64::MAX, last_ms: 0 };
        for entry in entries {
            merged.first_ms = merged.first_ms.min(entry.first_ms);
            merged.last_ms = merged.last_ms.max(entry.last_ms);
            self.store(EntryState::Open, &entry.report.key, None);
        }
        self.store(EntryState::Open, &merged.report.key.clone(), Some(merged));
    }

    fn acknowledge(&mut self, loss: &RecordedLoss) {
        let key = &loss.report.key;
        self.store(EntryState::Open, key, None);
        if key.is_overflow() && !key.kind.is_note() {
            return; // the next overflow may be of other losses
        }
        let earlier = self.list.acknowledged.get(key);
        let both = earlier.filter(|_| !is_merged(key));
        let both = both.map(|earlier| merging::merge(&earlier.report, &loss.report));
        let others = || of_kind(&self.list.acknowledged, key.kind);
        if earlier.is_none()
            && others().count() >= ACKNOWLEDGED_MAX
            && let Some(oldest) = others().min_by_key(|it| it.last_ms).cloned()
        {
            self.store(EntryState::Acknowledged, &oldest.report.key, None);
        }
        let mut report = both.filter(merging::fits).unwrap_or_else(|| loss.report.clone());
        report.detail.clear();
        let entry = RecordedLoss { report, first_ms: loss.first_ms, last_ms: self.now_ms };
        self.store(EntryState::Acknowledged, key, Some(entry));
    }

    fn store(&mut self, state: EntryState, key: &LossKey, entry: Option<RecordedLoss>) {
        let value = entry.as_ref().map(codec::encode_value);
        self.list.replay(state, key, value.as_deref());
        assert_eq!(self.list.entries_mut(state).get(key), entry.as_ref(), "a loss must read back");
        self.records.push(ReservedConfig::Loss(state, key.clone()).record(value));
    }
}

impl LossesImage {
    /// Applies an entry's config. Returns the value if this release can't read it.
    pub(crate) fn replay<'a>(
        &mut self,
        state: EntryState,
        key: &LossKey,
        value: Option<&'a str>,
    ) -> Option<&'a str> {
        let entries = self.entries_mut(state);
        entries.remove(key);
        let Some(entry) = codec::decode_value(key.clone(), value?) else { return value };
        entries.insert(key.clone(), entry);
        None
    }

    pub(crate) fn to_records(&self, records: &mut Vec<MetadataRecord>) {
        for (state, entries) in
            [(EntryState::Open, &self.open), (EntryState::Acknowledged, &self.acknowledged)]
        {
            records.extend(entries.iter().map(|(key, entry)| {
                ReservedConfig::Loss(state, key.clone()).record(Some(codec::encode_value(entry)))
            }));
        }
    }

    fn entries_mut(&mut self, state: EntryState) -> &mut OrdMap<LossKey, RecordedLoss> {
        match state {
            EntryState::Open => &mut self.open,
            EntryState::Acknowledged => &mut self.acknowledged,
        }
    }
}

/// Returns whether an entry of groups has only a count. The coordinators then decide which reports
/// its acknowledgement covers.
fn is_merged(key: &LossKey) -> bool {
    key.kind.is_of_group() && key.partition.is_none()
}

/// Returns the entries that count towards a kind's limit.
fn of_kind(
    entries: &OrdMap<LossKey, RecordedLoss>,
    kind: LossKind,
) -> impl Iterator<Item = &RecordedLoss> {
    entries.values().filter(move |it| it.report.key.kind == kind && !it.report.key.is_overflow())
}

#[cfg(test)]
mod tests;
