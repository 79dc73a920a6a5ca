//! Tests of logs that come from a backup, a mirror's source or the remote store.

use std::time::Duration;

use tidelog_types::{
    BatchHeader, BrokerId, LeaderEpoch, Offset,
    mirror::{CutOver, MirrorPhase, PartitionMirror},
};

use super::{batch, follower_log::follower, leader_metadata};
use crate::{AppendVerdict, PartitionSnapshot, Replica, producer_state};

#[test]
fn restored_batches_continue_the_log_in_epochs_below_the_leaders() {
    let mut replica = Replica::<u64, ()>::default();
    let header = |&(base, count, epoch): &_| batch(Offset(base), count, LeaderEpoch(epoch));
    replica.on_restored(&header(&(0, 10, 2)), None, 0);
    for (batches, expected) in [
        (&[(10, 5, 2), (20, 1, 4)][..], true),
        (&[(9, 5, 2)], false),
        (&[(10, 0, 2)], false),
        (&[(10, 5, 1)], false),
        (&[(10, 5, 5)], false),
        (&[(10, 5, 2), (14, 1, 2)], false),
        (&[(10, 5, 3), (15, 1, 2)], false),
    ] {
        let headers = Vec::from_iter(batches.iter().map(header));
        assert_eq!(replica.can_restore(&headers, LeaderEpoch(5)), expected, "{batches:?}");
    }
}

#[test]
fn the_epochs_of_a_mirrors_source_end_at_the_cut_over() {
    let first_epoch = LeaderEpoch(100);
    let promoted =
        |at| MirrorPhase::Promoted(CutOver { offset: Offset(at), leader_epoch: first_epoch });
    // In the last case an election has lost the end of the copy.
    for (phase, source_end) in [(MirrorPhase::Copying, 20), (promoted(8), 8), (promoted(15), 10)] {
        let mut replica = follower(101, &[(0, 10, 100), (10, 10, 101)]);
        replica.set_mirror(PartitionMirror { first_epoch, phase });
        let end = |epoch| replica.epoch_end_for_consumer(LeaderEpoch(epoch)).end_offset.0;
        assert_eq!([7, 99, 100].map(end), [source_end, 20, 10], "{phase:?}");
        assert_eq!(replica.mirror_phase(), Some(phase));
        assert_eq!(replica.is_mirrored(), phase == MirrorPhase::Copying);
    }
}

#[test]
fn a_mirror_appends_only_in_the_leader_epoch_and_the_phase_in_which_its_task_began() {
    let (first_epoch, phase) = (LeaderEpoch(100), MirrorPhase::Copying);
    let mut replica = follower(100, &[]);
    replica.set_mirror(PartitionMirror { first_epoch, phase });
    assert!(!replica.accepts_mirror_append(first_epoch, phase), "it follows");
    let _ = replica.lead(BrokerId(1), &leader_metadata((101, 0), &[1], &[1], 1), Duration::ZERO);
    let accepted = [100, 101].map(|epoch| replica.accepts_mirror_append(LeaderEpoch(epoch), phase));
    assert_eq!(accepted, [false, true]);
    replica.set_mirror(PartitionMirror { first_epoch, phase: MirrorPhase::Promoting });
    let accepts = |phase| replica.accepts_mirror_append(LeaderEpoch(101), phase);
    assert_eq!([phase, MirrorPhase::Promoting].map(accepts), [false, true]);
}

#[test]
fn a_leader_forgets_the_producers_below_the_cut_over_offset() {
    let first_epoch = LeaderEpoch(100);
    let writes = [(1, 0), (2, 1)].map(|(producer, offset)| BatchHeader {
        leader_epoch: first_epoch,
        ..producer_state::tests::batch(producer, 0, 0, 1, offset)
    });
    let mut replica = follower(100, &[]);
    for write in &writes {
        replica.on_follower_append(write, None, 0);
    }
    let _ = replica.lead(BrokerId(1), &leader_metadata((101, 0), &[1], &[1], 1), Duration::ZERO);
    let phase = MirrorPhase::Promoted(CutOver { offset: Offset(1), leader_epoch: first_epoch });
    replica.set_mirror(PartitionMirror { first_epoch, phase });
    let is_retry = |write: BatchHeader| {
        matches!(replica.producers().check(&write, 0), Ok(AppendVerdict::Duplicate { .. }))
    };
    assert_eq!(writes.map(is_retry), [false, true]);
}

#[test]
fn the_remote_state_adds_earlier_epochs_and_producers_and_replaces_no_later_one() {
    let write = |producer, sequence, offset, epoch| BatchHeader {
        leader_epoch: LeaderEpoch(epoch),
        ..producer_state::tests::batch(producer, 0, sequence, 1, offset)
    };
    let writes = [write(1, 0, 0, 1), write(2, 0, 1, 2), write(2, 1, 2, 3)];
    let mut remote = PartitionSnapshot::default();
    writes[..2].iter().for_each(|it| remote.replay(it, None, 0));
    let mut replica = follower(3, &[]);
    replica.on_follower_append(&writes[2], None, 0);
    replica.merge_remote_state(Offset(2), remote);
    for write in writes {
        assert_eq!(replica.leader_epochs().epoch_of(write.base_offset), Some(write.leader_epoch));
    }
    for retry in [writes[0], writes[2]] {
        let verdict = replica.producers().check(&retry, 0);
        assert!(matches!(verdict, Ok(AppendVerdict::Duplicate { .. })), "{verdict:?}");
    }
}

#[test]
fn two_logs_diverge_at_the_first_compared_offset_whose_epochs_differ() {
    let own = follower(3, &[(0, 10, 1), (10, 10, 2)]);
    let other = follower(3, &[(5, 10, 1), (15, 5, 3)]);
    for (start, end, expected) in [(0, 10, None), (0, 20, Some(10)), (12, 20, Some(12))] {
        let offsets = Offset(start)..Offset(end);
        let found = own.leader_epochs().diverges_from(other.leader_epochs(), offsets);
        assert_eq!(found, expected.map(Offset), "{start}..{end}");
    }
}
