//! Builds the requests that change groups' offsets and log start offsets in this cluster.

use std::collections::BTreeMap;

use tidelog_metadata::MetadataImage;
use tidelog_types::{
    BrokerId, Offset, TopicId, TopicIdPartition,
    backup::RestoredOffsets,
    mirror::{LocalOffsets, MirroredOffsets, OffsetOrigin},
};

use crate::{
    lookup::is_being_copied,
    snapshot::{Progress, Snapshot},
};

/// The most offsets in one request. Each may have 32 KiB of metadata.
const OFFSETS_PER_REQUEST: usize = 256;

/// The log start offsets that each leader must raise.
pub type StartsByLeader = BTreeMap<BrokerId, Vec<(TopicIdPartition, Offset)>>;

/// Returns the requests for the offsets in the selected topics, as far as those are still copied.
/// A coordinator rejects them once the mirror has completed more than `rounds` rounds.
pub(crate) fn requests(
    image: &MetadataImage,
    groups: &[RestoredOffsets],
    rounds: u64,
    selects: impl Fn(TopicId) -> bool,
) -> Vec<MirroredOffsets> {
    let mut requests = Vec::new();
    for group in groups {
        let mut offsets = group.offsets.clone();
        offsets.retain(|offset| {
            selects(offset.id.topic_id) && is_being_copied(image, offset.id.topic_id)
        });
        for offsets in offsets.chunks(OFFSETS_PER_REQUEST) {
            let group = RestoredOffsets {
                group_id: group.group_id.clone(),
                is_share_group: group.is_share_group,
                offsets: offsets.to_vec(),
            };
            requests.push(MirroredOffsets { group, rounds, is_initial: false });
        }
    }
    requests
}

/// Returns the requests that give the snapshot's groups the log start, so that they can't reset to
/// the end before their first round. A coordinator lowers no offset for them.
pub(crate) fn initial_requests(
    image: &MetadataImage,
    snapshot: &Snapshot,
    progress: &Progress,
    rounds: u64,
) -> Vec<MirroredOffsets> {
    let mut requests = requests(image, &snapshot.groups, rounds, |_| true);
    for request in &mut requests {
        request.is_initial = true;
        for offset in &mut request.group.offsets {
            offset.offset = first_offset(image, snapshot, progress, offset.id);
            offset.metadata.clear();
        }
    }
    requests
}

/// Returns the offset of the first record that a partition's copy has, or will get.
fn first_offset(
    image: &MetadataImage,
    snapshot: &Snapshot,
    progress: &Progress,
    id: TopicIdPartition,
) -> Offset {
    let source_start = snapshot.partitions.get(&id).map_or(Offset::ZERO, |log| log.start);
    let topic = image.mirrors().topic(id.topic_id);
    let is_new = topic.is_some_and(|topic| topic.created_ms >= snapshot.began_ms);
    match progress.get(&id) {
        Some(copy) if copy.log_end_offset > Offset::ZERO => copy.log_start_offset,
        // The copy is empty, and will begin where the source does.
        Some(_) => source_start,
        None if is_new => source_start,
        // The copy may have records that the source has deleted. A later cycle raises the offset.
        None => Offset::ZERO,
    }
}

/// Returns the source's log starts, each lowered to the slowest offset that the mirror has copied.
pub(crate) fn starts_up_to_slowest_group(
    snapshot: &Snapshot,
    local: &[LocalOffsets],
) -> BTreeMap<TopicIdPartition, Offset> {
    let mut starts = snapshot.starts();
    for stored in local.iter().flat_map(|group| &group.offsets) {
        if stored.origin == OffsetOrigin::Mirror
            && let Some(start) = starts.get_mut(&stored.id)
        {
            *start = stored.offset.min(*start);
        }
    }
    starts
}

/// Leaves out the partitions whose leader has not responded. The next cycle repeats their starts.
pub(crate) fn starts_by_leader(
    image: &MetadataImage,
    starts: BTreeMap<TopicIdPartition, Offset>,
    progress: &Progress,
) -> StartsByLeader {
    let mut by_leader = StartsByLeader::new();
    for (id, start) in starts {
        if start <= Offset::ZERO || !progress.contains_key(&id) {
            continue;
        }
        if let Some(leader) = image.topics().partition(id).and_then(|state| state.leader) {
            by_leader.entry(leader).or_default().push((id, start));
        }
    }
    by_leader
}

#[cfg(test)]
mod tests {
    use tidelog_types::mirror::CopyProgress;

    use super::*;
    use crate::fixtures::{
        CREATED_MS, Cluster, IN, LEADER, OUT, copied, local, offsets, progress, request, source,
    };

    #[test]
    fn only_the_selected_topics_that_are_still_copied_get_offsets() {
        let mut cluster = Cluster::new();
        let groups = [offsets(&[(IN, 1), (OUT, 2)])];
        let only_out = requests(&cluster.image, &groups, 3, |id| id == OUT.topic_id);
        assert_eq!(only_out, [request(&[(OUT, 2)], 3)]);
        cluster.promote(OUT);
        assert_eq!(requests(&cluster.image, &groups, 3, |_| true), [request(&[(IN, 1)], 3)]);
    }

    #[test]
    fn a_request_has_at_most_256_offsets() {
        let groups = [offsets(&[(IN, 1); 257])];
        let requests = requests(&Cluster::new().image, &groups, 0, |_| true);
        let sizes = Vec::from_iter(requests.iter().map(|request| request.group.offsets.len()));
        assert_eq!(sizes, [256, 1]);
    }

    #[test]
    fn a_groups_initial_offset_skips_no_record_of_the_copy() {
        let cluster = Cluster::new();
        let with_records = CopyProgress { log_start_offset: Offset(4), ..copied(IN, 20) };
        for (copy, began_ms, expected) in [
            (Some(with_records), CREATED_MS + 1, 4),
            (Some(copied(IN, 0)), CREATED_MS + 1, 10),
            (None, CREATED_MS, 10),
            (None, CREATED_MS + 1, 0),
        ] {
            let mut snapshot = Snapshot { began_ms, ..cluster.snapshot(&source()) };
            snapshot.groups[0].offsets[0].metadata = "of offset 50".into();
            let progress = Progress::from_iter(copy.map(|copy| (IN, copy)));
            let expected = MirroredOffsets { is_initial: true, ..request(&[(IN, expected)], 3) };
            assert_eq!(initial_requests(&cluster.image, &snapshot, &progress, 3), [expected]);
        }
    }

    #[test]
    fn without_a_round_a_log_start_passes_no_copied_offset() {
        let snapshot = Cluster::new().snapshot(&source());
        for (offset, origin, expected) in [
            (4, OffsetOrigin::Mirror, 4),
            (11, OffsetOrigin::Mirror, 10),
            (4, OffsetOrigin::Client, 10),
        ] {
            let starts = starts_up_to_slowest_group(&snapshot, &[local(IN, offset, origin)]);
            assert_eq!(starts, [(IN, Offset(expected)), (OUT, Offset::ZERO)].into());
        }
    }

    #[test]
    fn only_a_leader_that_has_responded_gets_a_start_above_zero() {
        let image = Cluster::new().image;
        let starts = BTreeMap::from([(IN, Offset(1)), (OUT, Offset::ZERO)]);
        let expected = StartsByLeader::from([(LEADER, vec![(IN, Offset(1))])]);
        assert_eq!(starts_by_leader(&image, starts.clone(), &progress(100, 200)), expected);
        assert_eq!(starts_by_leader(&image, starts, &Progress::new()), StartsByLeader::new());
    }
}
