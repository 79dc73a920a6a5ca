//! Writes one group's entries for one partition to the list of losses.
//!
//! A group without members gets only notes. They become problems when the group returns.

use std::{fmt, ops::Range};

use tidelog_coordinator::shard::positions::{Activity, GroupPosition};
use tidelog_metadata::{MetadataImage, losses::unite};
use tidelog_types::{
    Offset,
    recorded_loss::{
        LossChange, LossKey,
        LossKind::{self, DeletedUnread, DeletedUnreadIdle, OffsetExpired, OffsetInvalid},
        LossReport,
    },
};

use super::verdict::{Election, subtract};
use crate::{common::loss_queue::LossQueue, partition::replica_manager::Topic};

/// What follows from a committed offset below the log start. A share group has none.
const JUMPS_TO_END: &str = ", counted from its commit even if that has moved it back; a consumer \
     with auto.offset.reset=latest then jumps to the end";

pub(super) struct GroupEntries<'a> {
    pub losses: &'a LossQueue,
    pub image: &'a MetadataImage,
    pub topic: &'a Topic,
    pub position: &'a GroupPosition,
}

/// Prints as `1 offset` or `2 offsets`.
struct OffsetCount(u64);

impl fmt::Display for OffsetCount {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} offset{}", self.0, if self.0 == 1 { "" } else { "s" })
    }
}

impl GroupEntries<'_> {
    pub fn add_deleted(&self, offsets: Vec<Range<Offset>>) {
        let known = [DeletedUnread, DeletedUnreadIdle].into_iter().flat_map(|kind| {
            let acknowledged = self.image.acknowledged_loss(&self.key(kind));
            [self.open(kind), acknowledged.map(|it| it.report.offsets.clone()).unwrap_or_default()]
        });
        let new = subtract(offsets, &Vec::from_iter(known.flatten()));
        if !new.is_empty() {
            let kind = if self.is_in_use() { DeletedUnread } else { DeletedUnreadIdle };
            self.push_deleted(kind, new);
        }
    }

    pub fn add_expired(&self, unread: Range<Offset>) {
        let report = self.report(OffsetExpired, vec![unread], |count| {
            format!("its offset has expired with at most {count} unread")
        });
        self.losses.push(LossChange::Found(report));
    }

    /// Reports the return of a group whose offset has expired. The note stays until its first
    /// commit, which may show that it has skipped nothing.
    pub fn add_returned(&self) {
        let expired = self.open(OffsetExpired);
        if !expired.is_empty() {
            self.losses.push(LossChange::Found(self.report(OffsetInvalid, expired, |count| {
                format!(
                    "its offset had expired, and it has returned; with auto.offset.reset=latest \
                     it has skipped {count} or more"
                )
            })));
        }
    }

    pub fn add_invalidated(&self, skipped: Range<Offset>, election: Option<Election>) {
        let Range { start: cut, end: offset } = skipped;
        let report = self.report(OffsetInvalid, vec![skipped], |count| {
            format!(
                "an unclean election has cut the log at offset {cut}, below the group's offset \
                 {offset}, so the group may skip the new records at {count}, unless its consumer \
                 has logged the truncation and gone back"
            )
        });
        // The acknowledgement of an earlier election may cover the same offsets.
        let acknowledged = self.image.acknowledged_loss(&report.key);
        match acknowledged.zip(election).is_some_and(|(it, new)| it.last_ms < new.time_ms) {
            true => self.losses.reopen(report),
            false => self.losses.push(LossChange::Found(report)),
        }
    }

    /// Turns notes into problems if the group has returned, and ends what a reset has repaired.
    pub fn update(&self, log_start: Offset) {
        let offset = match self.position.activity {
            Activity::Expires => return,
            Activity::Commits(to) => to,
            _ => self.position.offset,
        };
        let noted = self.open(DeletedUnreadIdle);
        if noted.first().is_some_and(|first| self.is_in_use() || offset > first.start) {
            self.push_deleted(DeletedUnread, noted);
            self.end(DeletedUnreadIdle);
        }
        let expired = self.open(OffsetExpired);
        if expired.last().is_some_and(|last| offset >= last.end) {
            self.add_returned();
        } else if !self.open(OffsetInvalid).is_empty() {
            self.repair(OffsetInvalid, expired); // it has not jumped to the end
        }
        self.end(OffsetExpired);
        let invalid = self.open(OffsetInvalid);
        if invalid.first().is_some_and(|it| offset <= it.start && log_start <= it.start) {
            self.end(OffsetInvalid);
        }
    }

    fn is_in_use(&self) -> bool {
        matches!(self.position.activity, Activity::Consuming | Activity::Commits(_))
            || is_named(self.topic, self.position)
    }

    fn push_deleted(&self, kind: LossKind, offsets: Vec<Range<Offset>>) {
        self.losses.push(LossChange::Found(self.report(kind, offsets, |count| {
            let verb = if count.0 == 1 { "was" } else { "were" };
            let jump = self.position.committed_ms.map_or("", |_| JUMPS_TO_END);
            format!("at most {count} {verb} deleted unread{jump}")
        })));
    }

    /// Adds offsets to those of the open entry. `describe` gets their total.
    fn report(
        &self,
        kind: LossKind,
        offsets: Vec<Range<Offset>>,
        describe: impl FnOnce(OffsetCount) -> String,
    ) -> LossReport {
        let (key, offsets) = (self.key(kind), unite([self.open(kind), offsets].concat()));
        let count: u64 = offsets.iter().map(|it| it.end.0.abs_diff(it.start.0)).sum();
        assert!(count > 0, "a group's entry needs offsets");
        let what = describe(OffsetCount(count));
        let partition = self.position.id.partition;
        let detail = format!("group {} in {}-{partition}: {what}", key.subject, key.topic);
        LossReport { key, offsets, count: 0, detail }
    }

    fn end(&self, kind: LossKind) {
        self.repair(kind, self.open(kind));
    }

    fn repair(&self, kind: LossKind, ranges: Vec<Range<Offset>>) {
        for offsets in ranges.into_iter().map(Some) {
            self.losses.push(LossChange::Repaired { key: self.key(kind), offsets });
        }
    }

    fn open(&self, kind: LossKind) -> Vec<Range<Offset>> {
        let reports = self.losses.reports_of(&self.key(kind));
        unite(reports.into_iter().flat_map(|it| it.offsets).collect())
    }

    fn key(&self, kind: LossKind) -> LossKey {
        LossKey {
            kind,
            topic: self.topic.name.to_string(),
            topic_id: self.topic.id,
            partition: Some(self.position.id.partition),
            subject: LossKey::group_subject(&self.position.group_id).to_owned(),
        }
    }
}

/// Returns whether the topic's retention waits for the group.
pub(super) fn is_named(topic: &Topic, position: &GroupPosition) -> bool {
    topic.settings.holding_groups().any(|name| *name == *position.group_id)
}
