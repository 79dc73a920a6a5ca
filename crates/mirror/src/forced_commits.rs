//! Decides about the commits that arrive soon after a forced promotion.
//!
//! A consumer that has outlived the source may commit an offset beyond this cluster's log. Its
//! successor would skip all new records below it, so such an offset becomes the cut-over offset.
//!
//! The group coordinator lowers the offsets that were stored before the promotion: see `lowered` in
//! `tidelog_coordinator::cluster_metadata`.

use tidelog_metadata::MetadataImage;
use tidelog_types::{Offset, TopicIdPartition};

/// How long after a promotion commits are checked. A check may take a request to the leader.
const CHECKED_FOR_MS: i64 = 24 * 60 * 60 * 1000;

/// Returns whether a commit must be compared with the leader's log end offset. `replica_end` looks
/// up the log end offset of this node's replica, if it has one.
pub fn may_exceed_log(
    image: &MetadataImage,
    id: TopicIdPartition,
    offset: Offset,
    now_ms: i64,
    replica_end: impl FnOnce() -> Option<Offset>,
) -> bool {
    let Some(topic) = image.mirrors().topic(id.topic_id) else { return false };
    let Some(promoted_ms) = topic.promoted_ms else { return false };
    let is_from_source = id.partition < topic.partitions;
    let is_recent = now_ms < promoted_ms.saturating_add(CHECKED_FOR_MS);
    if !topic.is_forced || !is_from_source || !is_recent {
        return false;
    }
    let cut_over = image.mirrors().partition(id).cut_over;
    let is_copied = cut_over.is_some_and(|cut_over| offset <= cut_over.offset);
    !is_copied && replica_end().is_none_or(|end| offset > end)
}

/// Returns the offset to commit in place of `offset`, given the leader's log end offset.
#[must_use]
pub fn offset_to_commit(
    image: &MetadataImage,
    id: TopicIdPartition,
    offset: Offset,
    log_end: Offset,
) -> Offset {
    if offset <= log_end {
        return offset;
    }
    match image.mirrors().partition(id).cut_over {
        // An unclean election may have lowered the log end since.
        Some(cut_over) => cut_over.offset.min(log_end),
        None => log_end,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{Cluster, IN, OUT, PROMOTED_MS};

    #[test]
    fn for_a_day_after_a_forced_promotion_a_commit_beyond_all_known_ends_is_checked() {
        let mut cluster = Cluster::new();
        cluster.cut_over(IN, 100);
        cluster.cut_over(OUT, 100);
        cluster.change_topic(IN, |topic| topic.is_forced = true);
        let added = TopicIdPartition { partition: 1, ..IN };
        for case @ (id, offset, replica_end, age_ms, expected) in [
            (IN, 100, None, 0, false),
            (IN, 101, None, 0, true),
            (IN, 120, Some(120), 0, false),
            (IN, 121, Some(120), 0, true),
            (IN, 121, None, 86_399_999, true),
            (IN, 121, None, 86_400_000, false),
            (added, 121, None, 0, false),
            (OUT, 121, None, 0, false),
        ] {
            let replica_end = || replica_end.map(Offset);
            let now_ms = PROMOTED_MS + age_ms;
            let found = may_exceed_log(&cluster.image, id, Offset(offset), now_ms, replica_end);
            assert_eq!(found, expected, "{case:?}");
        }
        assert!(!may_exceed_log(&Cluster::new().image, IN, Offset(121), PROMOTED_MS, || None));
    }

    #[test]
    fn a_commit_beyond_the_log_end_becomes_the_cut_over_offset() {
        let mut cluster = Cluster::new();
        cluster.cut_over(IN, 100);
        for (id, offset, log_end, expected) in
            [(IN, 120, 120, 120), (IN, 121, 120, 100), (IN, 121, 90, 90), (OUT, 121, 120, 120)]
        {
            let found = offset_to_commit(&cluster.image, id, Offset(offset), Offset(log_end));
            assert_eq!(found, Offset(expected));
        }
    }
}
