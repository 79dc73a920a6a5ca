//! Detects a stale data directory: one that was restored from a copy, or that was excluded from a
//! newer cluster generation.
//!
//! Pure. Each incarnation id begins with the directory's start counter. A peer that remembers an
//! incarnation id can therefore tell a later start from an earlier one, which the restored
//! directory itself cannot.

use tidelog_types::Uuid;

use crate::discovery::node_info::NodeInfo;

/// UUID version 8, whose layout is application-defined (RFC 9562).
const UUID_VERSION_CUSTOM: u8 = 0x80;

/// The reason why this node's data directory is stale.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StaleDirectory {
    /// The directory was restored from a copy, and has lost votes or acknowledgements that the node
    /// gave.
    #[error(
        "the node at {by} has seen a newer state of this data directory, so the directory is an \
         old copy, such as a backup"
    )]
    Restored {
        /// The address of the peer that reported this.
        by: String,
    },
    /// The directory lacks metadata entries that the node acknowledged to the active controller.
    #[error("this node lacks metadata log entries that it had acknowledged to the controller")]
    LostEntries,
    /// The other nodes were restored to an earlier state, and have written another history since.
    #[error("this node has committed metadata that the active controller lacks")]
    Diverged,
    /// An operator moved the cluster to a new generation without this node.
    #[error(
        "an operator has recovered the cluster without this node: the node at {by} has \
         generation {generation} (each recovery raises this number)"
    )]
    Excluded {
        /// The address of the peer that reported this.
        by: String,
        /// The cluster's current generation.
        generation: u32,
    },
}

/// Builds the incarnation id for the given start of a data directory, counted from 1. Only `random`
/// distinguishes two copies of a directory that have the same start number.
#[must_use]
pub fn incarnation(start: u32, random: Uuid) -> Uuid {
    let mut id = random;
    id.0[..4].copy_from_slice(&start.to_be_bytes());
    id.0[6] = UUID_VERSION_CUSTOM | (id.0[6] & 0x0f);
    id
}

/// Returns the start number encoded in an incarnation id, or `None` if the id has none.
#[must_use]
pub fn start_number(incarnation: &Uuid) -> Option<u32> {
    let [a, b, c, d, _, _, version, ..] = incarnation.0;
    (version & 0xf0 == UUID_VERSION_CUSTOM).then_some(u32::from_be_bytes([a, b, c, d]))
}

/// Returns whether a directory running as incarnation `present` was rolled back to before the
/// incarnation that a peer has `remembered`.
pub(crate) fn is_rolled_back(present: &Uuid, remembered: &Uuid) -> bool {
    match (start_number(present), start_number(remembered)) {
        (Some(now), Some(then)) => now < then || (now == then && present != remembered),
        _ => false,
    }
}

/// Returns an error message if two nodes of a cluster have different generations, and so must not
/// work together.
pub(crate) fn generation_mismatch(one: &NodeInfo, other: &NodeInfo) -> Option<String> {
    if one.generation == other.generation {
        return None;
    }
    let (old, new) = if one.generation < other.generation { (one, other) } else { (other, one) };
    Some(format!(
        "the cluster was recovered without node.id {} at {}, whose data directory has generation \
         {}, not {} (each recovery by an operator raises this number)",
        old.node_id, old.address, old.generation, new.generation
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_rolled_back_unless_the_remembered_start_is_its_own_or_earlier() {
        let id = |start, random| incarnation(start, Uuid([random; 16]));
        assert_eq!(start_number(&id(258, 0xff)), Some(258));
        let old = Uuid([0x4f; 16]);
        assert_eq!(start_number(&old), None);
        for (present, remembered, expected) in [
            (id(5, 1), id(5, 1), false),
            (id(5, 1), id(4, 2), false),
            (id(5, 1), id(5, 2), true),
            (id(5, 1), id(6, 2), true),
            (id(256, 1), id(255, 2), false),
            (id(1, 1), old, false),
            (old, id(1, 1), false),
        ] {
            assert_eq!(is_rolled_back(&present, &remembered), expected, "{present} {remembered}");
        }
    }
}
