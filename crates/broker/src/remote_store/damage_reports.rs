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
        damage_report(image, id, error).map(|it| self.losses.push(LossChange::Found(it))).is_some()
    }

    /// Like [`RemoteStore::record_damage`], for a client's read. That counts at acknowledged
    /// offsets too: the damage may be new, and it stops the client in any case.
    pub fn record_failed_read(
        &self,
        image: &MetadataImage,
        id: TopicIdPartition,
        error: &RemoteError,
    ) -> bool {
        damage_report(image, id, error).map(|report| self.losses.reopen(report)).is_some()
    }

    /// Ends the acknowledgement of offsets that a verification has read. Their objects may have
    /// been put back since, and new damage there must be repaired. Open entries stay unchanged.
    pub fn forget_acknowledged_damage(
        &self,
        image: &MetadataImage,
        id: TopicIdPartition,
        offsets: Range<Offset>,
    ) {
        let Some(key) = image.remote().log(id).and_then(|_| damage_key(image, id)) else { return };
        let pending = self.losses.pending();
        let pending = pending.iter().filter(|it| it.key == key).flat_map(|it| &it.offsets);
        let mut open = pending.chain(recorded_damage(image, id));
        if open.all(|it| it.end <= offsets.start || offsets.end <= it.start) {
            self.losses.push(LossChange::Repaired { key, offsets: Some(offsets) });
        }
    }
}

/// Returns the offsets of a remote log whose objects are recorded as missing or damaged.
pub(crate) fn recorded_damage(image: &MetadataImage, id: TopicIdPartition) -> &[Range<Offset>] {
    let key = image.losses().next().and_then(|_| damage_key(image, id));
    key.and_then(|key| image.loss(&key)).map_or(&[], |loss| &loss.report.offsets)
}

/// Returns whether the stored list has these offsets, or is full and so may lack them.
pub(crate) fn may_be_damaged(
    image: &MetadataImage,
    id: TopicIdPartition,
    offsets: &Range<Offset>,
) -> bool {
    let covers = |it: &Range<Offset>| it.start <= offsets.start && offsets.end <= it.end;
    recorded_damage(image, id).iter().any(covers) || image.loss(&overflow_key()).is_some()
}

/// Returns the offsets that local retention must keep, also those that are not stored yet. While
/// the list is full, the damage that it lacks may be anywhere.
pub(crate) fn offsets_to_keep(
    losses: &LossQueue,
    image: &MetadataImage,
    id: TopicIdPartition,
) -> Vec<Range<Offset>> {
    let own = damage_key(image, id).into_iter().flat_map(|key| losses.reports_of(&key));
    let mut offsets = Vec::from_iter(own.flat_map(|report| report.offsets));
    offsets.extend(losses.reports_of(&overflow_key()).first().map(|_| ALL_OFFSETS));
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
    let key = damage_key(image, id).filter(|_| !offsets.is_empty())?;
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
