//! Decides when new ids must leave a gap, because the topic may have lost some, and where it ends.
//!
//! Architecture invariant: pure.

use serde::{Deserialize, Serialize};
use tidelog_types::{LeaderEpoch, schema_ids::IdBound};
use uuid::Uuid;

/// How many ids above the highest known one may be lost.
const GAP_MIN: i32 = 1_000_000;
/// The random part of a gap takes up to one in this many of the remaining ids.
const SHARE_DIVISOR: i32 = 64;
/// A context with a higher id has gaps of its own, so that an import leaves ids for the others.
pub(crate) const ORDINARY_ID_MAX: i32 = 2_000_000_000;

/// The value of the record that ends a gap.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Gap {
    /// New ids are higher, in every context.
    pub floor: i32,
    /// The same for the contexts beyond [`ORDINARY_ID_MAX`].
    pub high_floor: Option<i32>,
    /// It covers the losses of this topic up to this epoch. A copy has epochs of its own.
    topic_id: String,
    leader_epoch: i32,
    /// It also covers this many rollbacks of the metadata.
    #[serde(default)]
    rollbacks: i64,
}

/// What a node knew when it began to read to the end of the topic.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct LossEvidence {
    pub topic_id: Uuid,
    pub leader_epoch: i32,
    /// How often the metadata may have returned to an earlier state, along with the topic.
    pub rollbacks: i64,
    /// The topic's first leader epoch, if a mirror has copied all of it.
    pub copied_epoch: Option<LeaderEpoch>,
    /// A complete topic is not behind this.
    pub bound: IdBound,
    /// Whether a restore or a forced promotion may have brought records without this topic.
    pub may_be_left_out: bool,
}

impl LossEvidence {
    /// Returns whether a topic with this bound and this last gap may lack an id that was given.
    pub fn needs_gap(&self, found: IdBound, last: &Gap) -> bool {
        // A gap that was copied from another topic covers no loss of this one.
        let is_own_gap = last.topic_id == self.topic_id.to_string();
        let covered_epoch = is_own_gap.then_some(LeaderEpoch(last.leader_epoch));
        let covered_rollbacks = if is_own_gap { last.rollbacks } else { 0 };
        // Up to this epoch, the topic has lost nothing that a gap doesn't cover.
        let complete = covered_epoch.max(self.copied_epoch).unwrap_or(LeaderEpoch(0));
        // Restores and mirrors skip even more epochs than an unclean election.
        let may_be_truncated = LeaderEpoch(self.leader_epoch).is_unclean_since(complete);
        let is_rolled_back = self.rollbacks > covered_rollbacks;
        let has_ids_left = last.floor < i32::MAX;
        has_ids_left
            && (may_be_truncated
                || is_rolled_back
                || self.may_be_left_out
                || found.is_behind(self.bound))
    }

    /// Chooses the gap's end. It is random, because two copies of one state know nothing of each
    /// other, and the lost records may include an earlier gap.
    pub fn next_gap(&self, found: IdBound, random: u32) -> Gap {
        Gap {
            floor: end_of_gap(found.merge(self.bound).highest, random),
            high_floor: None,
            topic_id: self.topic_id.to_string(),
            leader_epoch: self.leader_epoch,
            rollbacks: self.rollbacks,
        }
    }
}

pub(crate) fn end_of_gap(highest: i32, random: u32) -> i32 {
    let least = highest.saturating_add(GAP_MIN);
    let choices = (i32::MAX - least) / SHARE_DIVISOR + 1;
    let floor = least + random.cast_signed().rem_euclid(choices);
    assert!(floor > highest || floor == i32::MAX, "a gap must end above all known ids");
    floor
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_gap_follows_each_possible_loss_and_nothing_else() {
        let found = IdBound { floor: 0, sum: 12, highest: 9 };
        let at = |leader_epoch| LossEvidence { leader_epoch, ..LossEvidence::default() };
        let copy = |epoch| LossEvidence { copied_epoch: Some(LeaderEpoch(1_000_000)), ..at(epoch) };
        let knows =
            |floor, sum, highest| LossEvidence { bound: IdBound { floor, sum, highest }, ..at(0) };
        for (case, evidence, is_needed) in [
            ("clean elections", at(50), false),
            ("an unclean election", at(10_001), true),
            ("a forced promotion", at(1_000_001), true),
            ("a promotion", copy(1_000_001), false),
            ("a restore of a promoted topic", copy(10_000_000), true),
            ("a restored directory", LossEvidence { rollbacks: 1, ..at(0) }, true),
            ("a late bound", knows(0, 11, 9), false),
            ("a smaller context lacks an id", knows(0, 13, 9), true),
            ("a lost gap", knows(90_000_000, 12, 90_000_000), true),
            ("no ids are left", knows(i32::MAX, 13, i32::MAX), true),
        ] {
            assert_eq!(evidence.needs_gap(found, &Gap::default()), is_needed, "{case}");
            for gap in [0, u32::MAX].map(|random| evidence.next_gap(found, random)) {
                let after = IdBound { floor: gap.floor, highest: gap.floor, ..found };
                assert!(!evidence.needs_gap(after, &gap), "{case}");
            }
        }
        let of_source = LossEvidence { topic_id: Uuid::max(), ..at(10_000_000) }.next_gap(found, 0);
        assert!(at(10_001).needs_gap(found, &of_source), "another topic's epochs cover nothing");
    }
}
