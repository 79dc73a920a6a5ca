//! How much the shards of one coordinator may hold in memory, and who is let in while they do.
//!
//! Architecture invariant: pure.

use tidelog_coordinator::Growth;

/// What is held, against what may be.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Memory {
    /// The coordinator's limit, such as `group.memory.max.bytes`.
    pub bytes_max: usize,
    /// All shards together, near enough.
    pub held_bytes: usize,
}

impl Memory {
    /// Whether there is room for what a request adds. The last tenth is kept for groups and members
    /// that are there: they have to commit, and to agree anew, whoever else would like to come.
    pub fn has_room(&self, growth: Growth) -> bool {
        let kept = if growth.is_for_newcomer { self.bytes_max / 10 } else { 0 };
        growth.bytes == 0 || self.held_bytes.saturating_add(growth.bytes) <= self.bytes_max - kept
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newcomers_are_refused_before_those_who_are_there() {
        for (held_bytes, bytes, is_for_newcomer, has_room) in [
            (0, 900, true, true),
            (0, 901, true, false),
            (0, 901, false, true),
            (900, 100, false, true),
            (900, 101, false, false),
            (5000, 0, true, true), // loaded from the log, and nothing to add
            (5000, 1, false, false),
        ] {
            let memory = Memory { bytes_max: 1000, held_bytes };
            let growth = Growth { bytes, is_for_newcomer };
            assert_eq!(memory.has_room(growth), has_room, "{memory:?} {growth:?}");
        }
    }
}
