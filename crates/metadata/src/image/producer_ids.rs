//! The part of the metadata image that tracks producer id allocation.

use tidelog_types::{BrokerEpoch, BrokerId, ProducerId, Uuid};

use crate::{PRODUCER_ID_JUMP, record::MetadataRecord};

/// The state of producer id allocation: the next unallocated id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ProducerIdsImage {
    next: ProducerId,
}

impl ProducerIdsImage {
    /// Returns the lowest producer id that has not been allocated.
    #[must_use]
    pub fn next(&self) -> ProducerId {
        self.next
    }

    /// Returns the id at which restored metadata continues. The jump is random, because the same
    /// copy may be restored again, beside logs with the ids that its first restore gave out.
    pub(crate) fn next_after_restore(self, random: Uuid) -> ProducerId {
        let jump = PRODUCER_ID_JUMP + (u128::from_be_bytes(random.0) % (1 << 40)) as i64;
        ProducerId(self.next.0.saturating_add(jump))
    }

    pub(super) fn replay(&mut self, next: ProducerId) {
        assert!(
            next >= self.next,
            "the next producer id decreased from {:?} to {next:?}",
            self.next
        );
        self.next = next;
    }

    /// The image doesn't keep the broker that got the last block, so the record uses -1 for it.
    pub(super) fn to_records(self, records: &mut Vec<MetadataRecord>) {
        if self.next > ProducerId::default() {
            records.push(MetadataRecord::ProducerIds {
                broker_id: BrokerId(-1),
                broker_epoch: BrokerEpoch(-1),
                next_producer_id: self.next,
            });
        }
    }
}
