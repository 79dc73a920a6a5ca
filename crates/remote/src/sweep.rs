//! The rules that decide who owns a prefix, and which of its objects the sweep deletes.

use std::collections::BTreeSet;

use bytes::{Buf, BufMut, Bytes};
use tidelog_types::{
    Uuid,
    backup::{BackupChain, PointName},
    remote_log::{ObjectId, SweepEpoch},
};

use crate::{
    FormatError, ObjectKind,
    encoding::{open, seal},
};

const CLAIM_MAGIC: &[u8; 4] = b"TLcl";

/// The name of an object in the folder of a remote log.
pub type LogObject = (ObjectKind, ObjectId);

/// The objects of one folder that some remote log needs.
pub type Reached = BTreeSet<LogObject>;

/// Returns whether no commit after a point of the epoch `base` can have added this object to a
/// remote log. The controller accepts new objects only of the current and the previous epoch.
#[must_use]
pub fn is_old(object: ObjectId, base: SweepEpoch) -> bool {
    base.0.saturating_sub(object.epoch.0) >= 2
}

/// Returns whether the sweep may delete an object, given all that its base and the current image
/// reach. An old object that the base doesn't reach is not reached by any later image either,
/// unless a leader has adopted it after a fork.
#[must_use]
pub fn may_delete(object: LogObject, base: SweepEpoch, reached: &Reached) -> bool {
    let (_, id) = object;
    is_old(id, base) && !reached.contains(&object)
}

/// Returns whether a point has expired. One of the base's epoch or later may be about to be
/// committed.
#[must_use]
pub fn is_expired(point: ObjectId, base: SweepEpoch) -> bool {
    point.epoch < base
}

/// Returns whether a restore point has expired, given the chain at the time of the sweep's base.
/// Its newest point stays, from which every later one has inherited its old packs. So does its
/// newest complete one.
#[must_use]
pub fn is_restore_point_expired(point: PointName, at_base: &BackupChain) -> bool {
    point.sequence <= at_base.sequence && ![at_base.latest, at_base.complete].contains(&Some(point))
}

/// Encodes the claim with which the cluster that knows `token` owns a prefix in `epoch`.
#[must_use]
pub fn encode_claim(epoch: SweepEpoch, token: Uuid) -> Bytes {
    seal(CLAIM_MAGIC, ObjectId { epoch, random: 0 }, |out| out.put_slice(&token.0))
}

/// Returns the token in the claim of `epoch`.
///
/// # Errors
/// If the claim is damaged, or from a later release.
pub fn decode_claim(epoch: SweepEpoch, bytes: &[u8]) -> Result<Uuid, FormatError> {
    open(CLAIM_MAGIC, ObjectId { epoch, random: 0 }, bytes, |input| {
        Ok(Uuid(input.try_get_u128()?.to_be_bytes()))
    })
}

#[cfg(test)]
mod tests {
    use tidelog_types::TopicIdPartition;

    use super::*;
    use crate::keys;

    #[test]
    fn only_unreached_objects_from_two_epochs_before_the_base_are_deleted() {
        let object = |kind, epoch| (kind, ObjectId { epoch: SweepEpoch(epoch), random: 1 });
        let reached = Reached::from([object(ObjectKind::Chunk, 1)]);
        for (kind, epoch, base, expected) in [
            (ObjectKind::Chunk, 3, 5, true),
            (ObjectKind::Chunk, 4, 5, false),
            (ObjectKind::Chunk, 9, 5, false),
            (ObjectKind::Chunk, 0, 1, false),
            (ObjectKind::Chunk, 1, 5, false),
            (ObjectKind::Manifest, 1, 5, true),
        ] {
            let is_deleted = may_delete(object(kind, epoch), SweepEpoch(base), &reached);
            assert_eq!(is_deleted, expected, "{kind:?} of epoch {epoch} with base {base}");
        }
    }

    #[test]
    fn the_last_complete_point_before_the_base_stays_while_backups_are_on() {
        let name =
            |sequence, is_complete| PointName { sequence, is_complete, ..Default::default() };
        let uncommitted = PointName { time_ms: 1, ..name(2, true) };
        let points = [name(1, true), name(2, true), uncommitted, name(3, false), name(4, true)];
        let chain = BackupChain::default().with_point(points[1]).with_point(points[3]);
        for (chain, expected) in [
            (BackupChain::default(), [false; 5]),
            (chain, [true, false, true, false, false]),
            (chain.with_point(name(5, false)), [true, false, true, true, true]),
            (chain.ended(), [true; 5]),
        ] {
            assert_eq!(points.map(|name| is_restore_point_expired(name, &chain)), expected);
        }
    }

    #[test]
    fn a_claim_is_valid_only_for_its_epoch() {
        let claim = encode_claim(SweepEpoch(4), Uuid([7; 16]));
        assert_eq!(decode_claim(SweepEpoch(4), &claim), Ok(Uuid([7; 16])));
        assert!(decode_claim(SweepEpoch(5), &claim).is_err());
    }

    #[test]
    fn the_sweep_recognizes_only_names_that_a_cluster_writes() {
        let id = TopicIdPartition { topic_id: Uuid([0xfb; 16]), partition: 12 };
        assert!(id.topic_id.to_string().contains('-'));
        assert_eq!(keys::parse_log_folder(&id.to_string()), Some(id));
        assert!(keys::is_prefix(&keys::prefix(id.topic_id, id.topic_id)));
        for name in ["", "logs", &"ü".repeat(30), &format!("{}-012", id.topic_id)] {
            assert_eq!((keys::parse_log_folder(name), keys::is_prefix(name)), (None, false));
        }
    }
}
