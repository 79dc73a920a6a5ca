//! Keeps this cluster's leader epochs and producer ids clear of the source's.

use tidelog_metadata::EPOCH_JUMP;
use tidelog_types::LeaderEpoch;

use crate::source::SourceTopic;

/// The source's highest leader epoch that leaves room for this cluster's.
const SOURCE_EPOCH_MAX: i32 = i32::MAX / 2;
const PRODUCER_ID_JUMP_MIN: u64 = 1 << 40;
const PRODUCER_ID_JUMP_MAX: u64 = 1 << 46;

/// The source's leader epoch leaves no room for this cluster's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the topic's leader epoch {0} at the source is too high: this cluster must continue with a \
     higher epoch"
)]
pub struct EpochTooHigh(pub i32);

/// Returns the first leader epoch of a topic's copy. A running consumer brings the source's leader
/// epoch. If that were above this cluster's, it would skip to the end.
pub fn first_epoch(source: &SourceTopic) -> Result<LeaderEpoch, EpochTooHigh> {
    let epochs = source.partitions.iter().map(|partition| partition.leader_epoch.0);
    let highest = epochs.fold(0, i32::max);
    if highest > SOURCE_EPOCH_MAX {
        return Err(EpochTooHigh(highest));
    }
    Ok(LeaderEpoch(highest + EPOCH_JUMP))
}

/// Returns how far a new mirror advances this cluster's producer ids. The distance is random,
/// because the source may have jumped too.
#[must_use]
pub fn producer_id_jump(random: u64) -> i64 {
    (PRODUCER_ID_JUMP_MIN + random % (PRODUCER_ID_JUMP_MAX - PRODUCER_ID_JUMP_MIN)).cast_signed()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::listed;

    #[test]
    fn epochs_start_a_million_above_the_sources() {
        for (epochs, expected) in [
            ([3, 7], Ok(1_000_007)),
            ([-1, -1], Ok(1_000_000)),
            ([1_073_741_823, 0], Ok(1_074_741_823)),
            ([1_073_741_824, 0], Err(EpochTooHigh(1_073_741_824))),
        ] {
            let mut topic = listed("in", 2);
            for (partition, epoch) in topic.partitions.iter_mut().zip(epochs) {
                partition.leader_epoch = LeaderEpoch(epoch);
            }
            assert_eq!(first_epoch(&topic), expected.map(LeaderEpoch));
        }
        let text = "the topic's leader epoch 5 at the source is too high: this cluster must \
            continue with a higher epoch";
        assert_eq!(EpochTooHigh(5).to_string(), text);
    }

    #[test]
    fn a_new_mirror_advances_the_producer_ids_by_2_to_the_40_up_to_2_to_the_46() {
        let span = 63 << 40;
        assert_eq!([0, span - 1, span].map(producer_id_jump), [1 << 40, (1 << 46) - 1, 1 << 40]);
    }
}
