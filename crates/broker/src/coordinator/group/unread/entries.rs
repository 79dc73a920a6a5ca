//! Turns verdicts into entries of the list of losses: problems for named groups, notes for others.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    mem,
    ops::Range,
};

use tidelog_coordinator::{
    missed_records::{Election, SkipCause},
    shard::positions::Activity,
};
use tidelog_metadata::{MetadataImage, losses::OPEN_MAX};
use tidelog_types::{
    LeaderEpoch, Offset, TopicId, TopicIdPartition,
    offset_ranges::{offset_count, subtract, unite},
    recorded_loss::{
        ELECTION_PREFIX, LossChange, LossKey,
        LossKind::{self, DeletedUnread, DeletedUnreadIdle, OffsetExpired, OffsetInvalid},
        LossReport,
    },
};

use super::checker::Case;
use crate::common::loss_queue::LossQueue;

/// The number of groups and topics with notes of one kind from which only groups in use get more.
const IDLE_NOTES_MAX: usize = 200;

/// The list of losses, as one check sees and changes it.
pub(super) struct Entries<'a> {
    losses: &'a LossQueue,
    image: &'a MetadataImage,
    /// The kinds and topics of each group's open entries.
    listed: HashMap<&'a str, BTreeSet<(LossKind, TopicId)>>,
    /// When a note of each group was last acknowledged.
    acknowledged_ms: HashMap<&'a str, i64>,
    /// How many more groups without members this check may report.
    idle_room: HashMap<LossKind, usize>,
    /// How many new entries this check has reported.
    reported: HashMap<LossKind, usize>,
    /// The kind of each note that had no room.
    pub refused: Vec<LossKind>,
}

/// A group's missed offsets by partition, each with the last case that has added to them.
type Missed<'a> = BTreeMap<i32, (Vec<Range<Offset>>, &'a Case<'a>)>;

impl<'a> Entries<'a> {
    pub fn new(losses: &'a LossQueue, pending: &'a [LossReport], image: &'a MetadataImage) -> Self {
        let (mut listed, mut acknowledged_ms) = (HashMap::<_, BTreeSet<_>>::new(), HashMap::new());
        for LossReport { key, .. } in image.losses().map(|it| &it.report).chain(pending) {
            listed.entry(&*key.subject).or_default().insert((key.kind, key.topic_id));
        }
        for note in image.acknowledged_losses().filter(|it| it.report.key.kind.is_note()) {
            let latest = acknowledged_ms.entry(&*note.report.key.subject).or_default();
            *latest = note.last_ms.max(*latest);
        }
        // All coordinators may report at the same time.
        let coordinators = image.cluster().alive().count().max(1);
        let idle_room = HashMap::from([DeletedUnreadIdle, OffsetExpired].map(|kind| {
            let used = listed.values().flatten().filter(|it| it.0 == kind).count();
            (kind, IDLE_NOTES_MAX.saturating_sub(used).div_ceil(coordinators))
        }));
        let (reported, refused) = Default::default();
        Entries { losses, image, listed, acknowledged_ms, idle_room, reported, refused }
    }

    /// Records the verdicts of one group in one topic. Those of one partition are in order.
    pub fn record(&mut self, cases: &[Case<'_>]) {
        let mut found = BTreeMap::<LossKind, Missed<'_>>::new();
        for case in cases {
            let partition = case.observed.position.id.partition;
            for (kind, offsets) in self.unacknowledged(case) {
                let missed = found.entry(kind).or_default();
                let earlier = missed.remove(&partition).map(|it| it.0).unwrap_or_default();
                missed.insert(partition, (unite([earlier, offsets].concat()), case));
            }
            for kind in [OffsetInvalid, OffsetExpired] {
                if let Some(missed) = found.get_mut(&kind)
                    && missed.get(&partition).is_some_and(|it| case.goes_back_to(&it.0))
                {
                    missed.remove(&partition);
                }
                if self.is_listed(case, kind) && case.goes_back_to(&self.open(&case.key(kind))) {
                    self.losses.push(LossChange::Repaired { key: case.key(kind), offsets: None });
                }
            }
        }
        for (kind, missed) in found.into_iter().filter(|it| !it.1.is_empty()) {
            self.report(kind, missed, cases);
        }
    }

    fn unacknowledged(&self, case: &Case<'_>) -> Vec<(LossKind, Vec<Range<Offset>>)> {
        let skip_kind = match case.observed.is_named {
            true => OffsetInvalid,
            false if case.precedes(self.acknowledged_ms.get(case.subject())) => return Vec::new(),
            false => OffsetExpired,
        };
        let mut deleted = case.verdict.deleted.clone();
        if !deleted.is_empty() {
            // Removing a group's name reports nothing a second time.
            let keys = [DeletedUnreadIdle, DeletedUnread].map(|kind| case.key(kind));
            deleted = subtract(deleted, &self.open(&keys[1]));
            for known in keys.iter().filter_map(|key| self.image.acknowledged_loss(key)) {
                deleted = subtract(deleted, &known.report.offsets);
            }
        }
        let skipped = Vec::from_iter(case.verdict.skipped.clone().map(|it| it.0));
        [(DeletedUnreadIdle, deleted), (skip_kind, skipped)]
            .into_iter()
            .filter(|it| !it.1.is_empty())
            .collect()
    }

    fn report(&mut self, kind: LossKind, mut missed: Missed<'_>, cases: &[Case<'_>]) {
        let count = missed.values().map(|it| offset_count(&it.0)).fold(0, u64::saturating_add);
        let merged = LossReport::merged(&cases[0].key(kind), count);
        let acknowledged = |key: &LossKey| {
            let entry = self.image.acknowledged_loss(key);
            entry.filter(|it| cases.iter().all(|case| case.precedes(Some(&it.last_ms))))
        };
        if acknowledged(&merged.key).is_some_and(|it| count <= it.report.count) {
            return;
        }
        let is_merged = !self.losses.reports_of(&merged.key).is_empty();
        let is_new = |case: &Case<'_>| !is_merged && self.open(&case.key(kind)).is_empty();
        let is_idle = kind.is_note() && !missed.values().any(|it| it.1.is_in_use());
        if is_idle && kind == DeletedUnreadIdle && self.is_listed(&cases[0], kind) {
            // Or each deletion would cost a write for every abandoned group.
            missed.retain(|_, (_, case)| is_new(case) || !case.observed.is_periodic());
        }
        let new = missed.values().filter(|it| is_new(it.1)).count();
        if is_idle && !self.is_listed(&cases[0], kind) {
            if acknowledged(&LossReport::overflow(kind).key).is_some() {
                return;
            }
            let room = self.idle_room.entry(kind).or_default();
            if mem::replace(room, room.saturating_sub(1)) == 0 {
                return self.refused.push(kind);
            }
        }
        let reported = self.reported.entry(kind).or_default();
        if (is_merged && !missed.is_empty()) || (new > 1 && *reported + new > OPEN_MAX) {
            return self.losses.push(LossChange::Found(merged));
        }
        *reported += new;
        missed.into_values().for_each(|(offsets, case)| self.report_partition(kind, offsets, case));
    }

    fn report_partition(&self, kind: LossKind, new: Vec<Range<Offset>>, case: &Case<'_>) {
        let key = case.key(kind);
        let offsets = unite([self.open(&key), new].concat());
        let place = format!("{}-{}", key.topic, case.observed.position.id.partition);
        let mut detail = kind.describe(&key.subject, &place, offset_count(&offsets), false);
        let skipped = case.verdict.skipped.as_ref();
        let skipped = skipped.filter(|_| matches!(kind, OffsetInvalid | OffsetExpired));
        detail.extend(skipped.map(|(Range { start, end }, cause)| match cause {
            SkipCause::Expired => format!(": its offset {start} has expired"),
            SkipCause::BeyondEnd => format!(": its offset {end} is beyond the log's end"),
            SkipCause::Truncated => {
                format!(": an unclean election has cut the log at offset {start}")
            }
        }));
        // The acknowledgement of an earlier election may cover the same offsets.
        let earlier = skipped.and(self.image.acknowledged_loss(&key)).zip(case.election);
        let report = LossReport { key, offsets, count: 0, detail };
        match earlier.is_some_and(|(it, election)| it.last_ms < election.time_ms) {
            true => self.losses.reopen(report),
            false => self.losses.push(LossChange::Found(report)),
        }
    }

    fn is_listed(&self, case: &Case<'_>, kind: LossKind) -> bool {
        self.listed.get(case.subject()).is_some_and(|it| it.contains(&(kind, case.topic.id)))
    }

    fn open(&self, key: &LossKey) -> Vec<Range<Offset>> {
        unite(self.losses.reports_of(key).into_iter().flat_map(|it| it.offsets).collect())
    }
}

impl Case<'_> {
    fn subject(&self) -> &str {
        LossKey::group_subject(&self.observed.position.group_id)
    }

    fn key(&self, kind: LossKind) -> LossKey {
        let TopicIdPartition { topic_id, partition } = self.observed.position.id;
        let (topic, subject) = (self.topic.name.to_string(), self.subject().to_owned());
        LossKey { kind, topic, topic_id, partition: Some(partition), subject }
    }

    fn is_in_use(&self) -> bool {
        !matches!(self.observed.position.activity, Activity::Stopped | Activity::Expires)
    }

    /// Returns whether the group has not committed here since an acknowledgement.
    fn precedes(&self, acknowledged_ms: Option<&i64>) -> bool {
        let committed_ms = self.observed.position.committed_ms;
        acknowledged_ms.is_some_and(|ms| committed_ms.map_or(!self.is_in_use(), |it| it <= *ms))
    }

    /// Returns whether the group will read these offsets after all.
    fn goes_back_to(&self, skipped: &[Range<Offset>]) -> bool {
        let offset = match self.observed.position.activity {
            Activity::Expires => return false,
            Activity::Commits(to) => to,
            _ => self.observed.position.offset,
        };
        let next = offset.max(self.log.log_start_offset);
        skipped.first().is_some_and(|it| next <= it.start)
    }
}

/// Returns a partition's unclean elections, also the acknowledged ones.
pub(super) fn elections(
    image: &MetadataImage,
    id: TopicIdPartition,
) -> impl Iterator<Item = Election> {
    let state = image.topics().partition(id);
    let has_any = state.is_some_and(|it| it.leader_epoch.is_unclean_since(LeaderEpoch(0)));
    let entries = image.topics().get_by_id(id.topic_id).filter(|_| has_any).map(|topic| {
        let key = |partition| LossKey {
            kind: LossKind::UncleanElection,
            topic: topic.name().to_owned(),
            topic_id: id.topic_id,
            partition: Some(partition),
            subject: String::new(),
        };
        image.losses_in(key(id.partition)..key(id.partition + 1))
    });
    entries.into_iter().flatten().filter_map(|loss| {
        let epoch = loss.report.key.subject.strip_prefix(ELECTION_PREFIX)?.parse().ok()?;
        Some(Election { leader_epoch: LeaderEpoch(epoch), time_ms: loss.first_ms })
    })
}
