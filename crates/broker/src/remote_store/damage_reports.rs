//! Records the damage of remote logs in the cluster's list of losses, and looks it up there.

use std::ops::Range;

use tidelog_metadata::MetadataImage;
use tidelog_types::{
    Offset, TopicIdPartition,
    recorded_loss::{LossChange, LossKey, LossKind, LossReport},
};

use super::{RemoteError, RemoteStore};
use crate::common::loss_queue::LossQueue;

/// The subject of offsets that no object should have. No replica can repair them.
const GAP: &str = "gap";
const ALL_OFFSETS: Range<Offset> = Offset::ZERO..Offset(i64::MAX);

impl RemoteStore {
    /// Records the offsets that an error of background work names, unless they are acknowledged.
    /// Returns false if the remote log has none of them.
    pub fn record_damage(
        &self,
        image: &MetadataImage,
        id: TopicIdPartition,
        error: &RemoteError,
    ) -> bool {
        let Some(report) = damage_report(image, id, error) else { return false };
        self.losses.push(LossChange::Found(report));
        true
    }

    /// Like [`RemoteStore::record_damage`], for a client's read. That counts at acknowledged
    /// offsets too: the damage may be new, and it stops the client in any case.
    pub fn record_failed_read(
        &self,
        image: &MetadataImage,
        id: TopicIdPartition,
        error: &RemoteError,
    ) -> bool {
        let Some(report) = damage_report(image, id, error) else { return false };
        self.losses.reopen(report);
        true
    }

    /// Ends the acknowledgement of offsets that a verification has read. Their objects may have
    /// been put back since, and new damage there must be repaired. Open entries stay unchanged.
    pub fn forget_acknowledged_damage(
        &self,
        image: &MetadataImage,
        id: TopicIdPartition,
        offsets: Range<Offset>,
    ) {
        if image.remote().log(id).is_none() {
            return;
        }
        let Some(key) = damage_key(image, id) else { return };
        let pending = self.losses.pending();
        let pending =
            pending.iter().filter(|report| report.key == key).flat_map(|report| &report.offsets);
        let mut open = pending.chain(recorded_damage(image, id));
        if open.all(|range| range.end <= offsets.start || offsets.end <= range.start) {
            self.losses.push(LossChange::Repaired { key, offsets: Some(offsets) });
        }
    }
}

/// Returns the offsets of a remote log whose objects are recorded as missing or damaged.
pub(crate) fn recorded_damage(image: &MetadataImage, id: TopicIdPartition) -> &[Range<Offset>] {
    // Most clusters have no losses, and need not build a key.
    if image.losses().next().is_some()
        && let Some(key) = damage_key(image, id)
        && let Some(loss) = image.loss(&key)
    {
        return &loss.report.offsets;
    }
    &[]
}

/// Returns whether the stored list has these offsets, or is full and so may lack them.
pub(crate) fn may_be_damaged(
    image: &MetadataImage,
    id: TopicIdPartition,
    offsets: &Range<Offset>,
) -> bool {
    let covers = |range: &Range<Offset>| range.start <= offsets.start && offsets.end <= range.end;
    recorded_damage(image, id).iter().any(covers) || image.loss(&overflow_key()).is_some()
}

/// Returns the offsets that local retention must keep, also those that are not stored yet. While
/// the list is full, the damage that it lacks may be anywhere.
pub(crate) fn offsets_to_keep(
    losses: &LossQueue,
    image: &MetadataImage,
    id: TopicIdPartition,
) -> Vec<Range<Offset>> {
    let mut offsets = Vec::new();
    if let Some(key) = damage_key(image, id) {
        offsets.extend(losses.reports_of(&key).into_iter().flat_map(|report| report.offsets));
    }
    if !losses.reports_of(&overflow_key()).is_empty() {
        offsets.push(ALL_OFFSETS);
    }
    offsets
}

/// Returns the key of a remote log's entry, unless its topic was deleted.
pub(crate) fn damage_key(image: &MetadataImage, id: TopicIdPartition) -> Option<LossKey> {
    Some(LossKey {
        kind: LossKind::RemoteLogDamaged,
        topic: image.topics().get_by_id(id.topic_id)?.name().to_owned(),
        topic_id: id.topic_id,
        partition: Some(id.partition),
        subject: String::new(),
    })
}

fn overflow_key() -> LossKey {
    LossReport::overflow(LossKind::RemoteLogDamaged).key
}

fn damage_report(
    image: &MetadataImage,
    id: TopicIdPartition,
    error: &RemoteError,
) -> Option<LossReport> {
    let (offsets, subject) = match error {
        RemoteError::Unreadable { offsets, .. } => (offsets, ""),
        RemoteError::Gap(offsets) => (offsets, GAP),
        _ => return None,
    };
    let log = image.remote().log(id).unwrap_or_default();
    let offsets = Offset(offsets.start).max(log.start)..Offset(offsets.end).min(log.end());
    if offsets.is_empty() {
        return None;
    }
    let key = damage_key(image, id)?;
    let detail = format!("remote reads fail for {}-{}: {error}", key.topic, id.partition);
    let key = LossKey { subject: subject.to_owned(), ..key };
    Some(LossReport { key, offsets: vec![offsets], count: 0, detail })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tidelog_metadata::Controller;
    use tidelog_types::TopicId;

    use super::*;

    #[test]
    fn local_retention_keeps_everything_while_the_list_lacks_some_damage() {
        let id = TopicIdPartition { topic_id: TopicId::ZERO, partition: 0 };
        for (kind, kept) in
            [(LossKind::RemoteLogDamaged, Some(&ALL_OFFSETS)), (LossKind::LateWrites, None)]
        {
            let full = [LossChange::Found(LossReport::overflow(kind))];
            let records = Controller::new(Arc::default()).change_losses(&full, 1);
            let (image, _) = MetadataImage::default().apply(&records, 1);
            let stored = LossQueue::new(Arc::new(Arc::new(image.clone()).into()));
            let queued = LossQueue::default();
            queued.push(full[0].clone());
            for losses in [stored, queued] {
                assert_eq!(offsets_to_keep(&losses, &image, id).first(), kept);
            }
        }
    }
}
