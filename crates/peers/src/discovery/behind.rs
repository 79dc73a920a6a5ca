//! A data directory that is behind what other nodes know of it: it was put back from a copy, or the
//! cluster has gone on without it.
//!
//! Pure. The id of each start of a directory begins with the start's number. So whoever remembers
//! one can tell a later start from an earlier one, though the directory itself can't.

use tidelog_types::Uuid;

use crate::discovery::introduction::Introduction;

/// The version of a UUID whose bits mean what an application wants (RFC 9562).
const OWN_MEANING: u8 = 0x80;

/// How this node's directory is behind.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Behind {
    /// It promised things that it does not know of.
    #[error("the node at {by} remembers a later start of it")]
    PutBack {
        /// Who says so.
        by: String,
    },
    /// It lacks metadata that it acknowledged to the active controller.
    #[error("the controller remembers entries of the metadata log that it no longer has")]
    LostEntries,
    /// The other nodes were restored to an earlier state, and have written another history since.
    #[error("it has committed metadata that the controller of the cluster lacks")]
    Diverged,
    /// An operator has let the cluster go on without it.
    #[error(
        "an operator has let the cluster go on without it: the node at {by} has generation \
         {generation}"
    )]
    LeftOut {
        /// Who says so.
        by: String,
        /// That of the cluster.
        generation: u32,
    },
}

/// The id of a directory's start with this number, the first of which is 1. Only `random` keeps
/// apart two starts of copies.
#[must_use]
pub fn incarnation(start: u32, random: Uuid) -> Uuid {
    let mut id = random;
    id.0[..4].copy_from_slice(&start.to_be_bytes());
    id.0[6] = OWN_MEANING | (id.0[6] & 0x0f);
    id
}

/// Which start of its directory an id is of. `None` for ids that say nothing of it.
#[must_use]
pub fn start_number(incarnation: &Uuid) -> Option<u32> {
    let [a, b, c, d, _, _, version, ..] = incarnation.0;
    (version & 0xf0 == OWN_MEANING).then_some(u32::from_be_bytes([a, b, c, d]))
}

/// Whether a directory that is in its start `present` has forgotten the one that is remembered.
pub(crate) fn has_forgotten(present: &Uuid, remembered: &Uuid) -> bool {
    match (start_number(present), start_number(remembered)) {
        (Some(now), Some(then)) => now < then || (now == then && present != remembered),
        _ => false,
    }
}

/// Why two nodes of one cluster must not work together, if one was left out when it went on.
pub(crate) fn left_out(one: &Introduction, other: &Introduction) -> Option<String> {
    if one.generation == other.generation {
        return None;
    }
    let (old, new) = if one.generation < other.generation { (one, other) } else { (other, one) };
    Some(format!(
        "the cluster has gone on without node.id {} at {}, whose data directory has generation {}, \
         not {}",
        old.node_id, old.address, old.generation, new.generation
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_has_forgotten_every_start_but_its_own_and_earlier_ones() {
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
            assert_eq!(has_forgotten(&present, &remembered), expected, "{present} {remembered}");
        }
    }
}
