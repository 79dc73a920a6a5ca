//! The entries of the cluster's list of lost and damaged records.

use std::ops::Range;

use crate::{Offset, TopicId, offset_ranges::offset_count};

/// Precedes the new leader epoch in the subject of an unclean election. It is part of the stored
/// key, so it must not be reworded.
pub const ELECTION_PREFIX: &str = "leader epoch ";
/// The length at which a subject truncates a group id, which clients choose.
const GROUP_BYTES_MAX: usize = 1000;
const OVERFLOW_SUBJECT: &str = "(more)";

/// What has happened to the records. The list bounds each kind separately.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LossKind {
    /// An object of a remote log is missing or damaged.
    RemoteLogDamaged,
    /// An object of a restore point is missing or damaged.
    BackupDamaged,
    /// A restore has left damaged records out.
    RestoreIncomplete,
    /// A mirror's source has records that its promoted topic lacks.
    LateWrites,
    /// A forced promotion has aborted a transaction that the source has committed.
    CommitAborted,
    /// The schema registry's topic has lost schemas.
    SchemasLost,
    /// A replica that may lack acknowledged records has become the leader.
    UncleanElection,
    /// A former leader has truncated records that it had acknowledged with `acks=1`. Only stored
    /// entries have this kind.
    UnreplicatedWrites,
    /// An operator has given up damaged records with `tidelog wal accept-loss`.
    DamageAccepted,
    /// A copy of a data directory has replaced the only replica of some partitions.
    ReplacedByCopy,
    /// Records were deleted before a group of `retention.groups` committed them.
    DeletedUnread,
    /// Such a group's offset lies beyond records that it has not read, and that may still exist.
    OffsetInvalid,
    /// The note that any other group gets in place of [`LossKind::DeletedUnread`].
    DeletedUnreadIdle,
    /// The note that any other group gets for an expired or invalid offset.
    OffsetExpired,
    /// A kind that only a later release knows, with its code.
    Unknown(u8),
}

/// Identifies an entry. Reports with the same key merge.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LossKey {
    /// What has happened.
    pub kind: LossKind,
    /// The topic's name, or empty if the loss is not of one topic.
    pub topic: String,
    /// Tells the topic from a later one with its name. Zero if it is unknown.
    pub topic_id: TopicId,
    /// `None` for the whole topic.
    pub partition: Option<i32>,
    /// The mirror, restore point, election or group that the kind refers to, or empty.
    pub subject: String,
}

/// What a node has found. Repeating a report changes nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LossReport {
    /// The entry that it belongs to.
    pub key: LossKey,
    /// The affected offsets, in order, or none if they are unknown. Merging unites them.
    pub offsets: Vec<Range<Offset>>,
    /// How many records or schemas are affected, if there are no offsets. Merging takes the most.
    pub count: u64,
    /// One sentence for the operator, such as the store's error.
    pub detail: String,
}

/// An entry of the list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordedLoss {
    /// All its reports, merged.
    pub report: LossReport,
    /// The time of the first report, in milliseconds since 1970.
    pub first_ms: i64,
    /// The time of the last report that added something.
    pub last_ms: i64,
}

/// A node's change of the list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LossChange {
    /// Adds an entry, or extends it.
    Found(LossReport),
    /// Confirms a repair. The entry ends once none of its offsets remain.
    Repaired {
        /// The entry.
        key: LossKey,
        /// The offsets that are intact again, or `None` for all.
        offsets: Option<Range<Offset>>,
    },
}

impl LossKind {
    /// Every known kind, with its stored code and its name in commands and metrics.
    pub const ALL: [(LossKind, u8, &str); 14] = [
        (LossKind::RemoteLogDamaged, 1, "remote_log_damaged"),
        (LossKind::BackupDamaged, 2, "backup_damaged"),
        (LossKind::RestoreIncomplete, 3, "restore_incomplete"),
        (LossKind::LateWrites, 4, "late_writes"),
        (LossKind::CommitAborted, 5, "commit_aborted"),
        (LossKind::SchemasLost, 6, "schemas_lost"),
        (LossKind::UncleanElection, 7, "unclean_election"),
        (LossKind::DeletedUnread, 8, "deleted_unread"),
        (LossKind::OffsetInvalid, 9, "offset_invalid"),
        (LossKind::DeletedUnreadIdle, 10, "deleted_unread_idle"),
        (LossKind::OffsetExpired, 11, "offset_expired"),
        (LossKind::UnreplicatedWrites, 12, "unreplicated_writes"),
        (LossKind::DamageAccepted, 13, "damage_accepted"),
        (LossKind::ReplacedByCopy, 14, "replaced_by_copy"),
    ];

    /// Returns the kind with this code.
    #[must_use]
    pub fn from_code(code: u8) -> LossKind {
        LossKind::ALL.iter().find(|it| it.1 == code).map_or(LossKind::Unknown(code), |it| it.0)
    }

    /// Returns its code in the metadata and between nodes.
    #[must_use]
    pub fn code(self) -> u8 {
        match self {
            LossKind::Unknown(code) => code,
            _ => LossKind::ALL.iter().find(|it| it.0 == self).expect("every kind has a code").1,
        }
    }

    /// Returns whether the subject of its entries is a group.
    #[must_use]
    pub fn is_of_group(self) -> bool {
        use LossKind::{DeletedUnread, DeletedUnreadIdle, OffsetExpired, OffsetInvalid};
        matches!(self, DeletedUnread | OffsetInvalid | DeletedUnreadIdle | OffsetExpired)
    }

    /// Returns whether its entries are about groups that the topic doesn't name.
    #[must_use]
    pub fn is_note(self) -> bool {
        matches!(self, LossKind::DeletedUnreadIdle | LossKind::OffsetExpired)
    }

    /// Describes a group's loss of `count` offsets in a topic or partition.
    #[must_use]
    pub fn describe(self, group: &str, place: &str, count: u64, is_merged: bool) -> String {
        let bound = if is_merged || self == LossKind::DeletedUnreadIdle { "at least " } else { "" };
        let (noun, verb, them) =
            if count == 1 { ("offset", "was", "it") } else { ("offsets", "were", "them") };
        let offsets = format!("{bound}{count} {noun} of {place}");
        match self {
            LossKind::OffsetInvalid | LossKind::OffsetExpired => {
                format!("group {group} may skip {offsets}")
            }
            _ => format!("{offsets} {verb} deleted before group {group} committed {them}"),
        }
    }

    /// Returns its name in commands and metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        LossKind::ALL.iter().find(|it| it.0 == self).map_or("unknown", |it| it.2)
    }
}

impl LossKey {
    /// Returns the subject of a group's entries.
    #[must_use]
    pub fn group_subject(group_id: &str) -> &str {
        &group_id[..group_id.floor_char_boundary(GROUP_BYTES_MAX)]
    }

    /// Returns whether this entry stands for the losses for which the list had no room.
    #[must_use]
    pub fn is_overflow(&self) -> bool {
        self.topic.is_empty() && self.subject == OVERFLOW_SUBJECT
    }
}

impl LossReport {
    /// Returns the report that stands for all partitions of this key's group and topic.
    #[must_use]
    pub fn merged(key: &LossKey, count: u64) -> LossReport {
        let detail = key.kind.describe(&key.subject, &key.topic, count, true);
        let key = LossKey { partition: None, ..key.clone() };
        LossReport { key, offsets: Vec::new(), count, detail }
    }

    /// Returns how many offsets or other items are affected.
    #[must_use]
    pub fn total(&self) -> u64 {
        offset_count(&self.offsets).max(self.count)
    }

    /// Returns the report that stands for the losses for which the list has no room.
    #[must_use]
    pub fn overflow(kind: LossKind) -> LossReport {
        let (topic, subject) = (String::new(), OVERFLOW_SUBJECT.to_owned());
        LossReport {
            key: LossKey { kind, topic, topic_id: TopicId::ZERO, partition: None, subject },
            offsets: Vec::new(),
            count: 1,
            detail: format!(
                "there were more losses of the kind {} than the list holds",
                kind.name()
            ),
        }
    }
}

impl LossChange {
    /// Returns the entry that it changes.
    #[must_use]
    pub fn key(&self) -> &LossKey {
        match self {
            LossChange::Found(LossReport { key, .. }) | LossChange::Repaired { key, .. } => key,
        }
    }
}
