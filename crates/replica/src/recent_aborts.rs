//! Detects a batch that was delayed from an aborted transaction into its producer's next one.
//!
//! In transaction version 1, the leader can't reject such a batch when it arrives. But if the
//! client then sends other records with the same sequence, they must not count as a duplicate.

use std::collections::VecDeque;

use tidelog_types::{BatchHeader, ProducerEpoch, ProducerId};

/// The most producers whose last abort a partition remembers.
const ABORTS_MAX: usize = 256;

/// The last version 1 abort marker of each producer that this replica has written, oldest first.
#[derive(Debug, Default)]
pub(crate) struct RecentAborts(VecDeque<RecentAbort>);

#[derive(Debug, Clone, Copy)]
struct RecentAbort {
    producer: (ProducerId, ProducerEpoch),
    timestamp: i64,
}

impl RecentAborts {
    pub(crate) fn on_marker(&mut self, marker: &BatchHeader) {
        self.0.retain(|abort| abort.producer.0 != marker.producer_id);
        if self.0.len() == ABORTS_MAX {
            self.0.pop_front();
        }
        let producer = (marker.producer_id, marker.producer_epoch);
        self.0.push_back(RecentAbort { producer, timestamp: marker.max_timestamp });
    }

    /// Returns whether the stored batch with the same sequences has another max timestamp, from
    /// before the abort. A difference alone proves nothing, because kafkajs renews a retry's time.
    pub(crate) fn is_false_duplicate(&self, batch: &BatchHeader, stored_timestamp: i64) -> bool {
        if batch.max_timestamp == stored_timestamp || batch.is_log_append_time() {
            return false;
        }
        let producer = (batch.producer_id, batch.producer_epoch);
        self.0.iter().any(|abort| abort.producer == producer && stored_timestamp < abort.timestamp)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::producer_state::tests::batch;

    fn at(producer_id: i64, epoch: i16, max_timestamp: i64) -> BatchHeader {
        BatchHeader { max_timestamp, ..batch(producer_id, epoch, 0, 1, 0) }
    }

    #[test]
    fn a_duplicate_is_false_only_if_it_differs_from_a_batch_that_predates_the_abort() {
        let mut aborts = RecentAborts::default();
        aborts.on_marker(&at(7, 3, 100));
        for (sent, stored_timestamp, expected) in [
            (at(7, 3, 101), 99, true),
            (at(7, 3, 99), 99, false),
            (at(7, 3, 101), 100, false),
            (at(7, 4, 101), 99, false),
            (at(8, 3, 101), 99, false),
            (BatchHeader { attributes: 1 << 3, ..at(7, 3, 101) }, 99, false), // LogAppendTime
        ] {
            assert_eq!(aborts.is_false_duplicate(&sent, stored_timestamp), expected, "{sent:?}");
        }
    }

    #[test]
    fn each_producer_takes_one_of_a_bounded_number_of_places() {
        let mut aborts = RecentAborts::default();
        (0..1000).for_each(|epoch| aborts.on_marker(&at(7, epoch, 100)));
        assert_eq!(aborts.0.len(), 1);
        (0..1000).for_each(|producer_id| aborts.on_marker(&at(producer_id, 0, 100)));
        assert_eq!(aborts.0.len(), ABORTS_MAX);
    }
}
