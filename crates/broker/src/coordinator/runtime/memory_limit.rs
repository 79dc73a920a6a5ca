//! The memory limit of one coordinator, and the requests that it admits.
//!
//! Architecture invariant: pure.

use tidelog_coordinator::MemoryGrowth;

/// The memory that a coordinator's shards use, and its limit.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MemoryBudget {
    /// The coordinator's limit, such as `group.memory.max.bytes`.
    pub bytes_max: usize,
    /// The estimated memory use of all shards that this broker leads.
    pub used_bytes: usize,
}

impl MemoryBudget {
    /// Returns whether the memory that a request adds fits. The last tenth is reserved for existing
    /// entries, whose clients must still be able to finish their work.
    pub fn admits(&self, growth: MemoryGrowth) -> bool {
        let reserved = if growth.adds_entry { self.bytes_max / 10 } else { 0 };
        growth.bytes == 0
            || growth.is_essential
            || self.used_bytes.saturating_add(growth.bytes) <= self.bytes_max - reserved
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_entries_are_rejected_before_existing_ones() {
        for (used_bytes, bytes, adds_entry, admits) in [
            (0, 900, true, true),
            (0, 901, true, false),
            (0, 901, false, true),
            (900, 100, false, true),
            (900, 101, false, false),
            (5000, 0, true, true), // over the limit after a load, but the request adds nothing
            (5000, 1, false, false),
        ] {
            let memory = MemoryBudget { bytes_max: 1000, used_bytes };
            let growth = MemoryGrowth { bytes, adds_entry, is_essential: false };
            assert_eq!(memory.admits(growth), admits, "{memory:?} {growth:?}");
        }
    }
}
