//! Remembers which topics a connection may use, so that the cost of its requests doesn't grow with
//! its groups and their ACLs.
//!
//! Architecture invariant: pure. Any change of the metadata or of the groups empties the cache.

use std::collections::BTreeMap;

use tidelog_types::{Groups, acl::AclOperation};

/// The memory of one connection's cache. Further topics are decided at each request.
const BYTES_MAX: usize = 16 << 10;
/// The memory of an entry without its name.
const ENTRY_BYTES: usize = 48;

/// The granted operations of one connection, whose principal and address never change.
#[derive(Debug, Default)]
pub(crate) struct GrantCache {
    metadata_index: u64,
    groups: Groups,
    /// A bit mask of operations for each topic.
    granted: BTreeMap<Box<str>, u32>,
    bytes: usize,
}

impl GrantCache {
    /// Forgets what was decided with other metadata or other groups.
    pub(super) fn validate(&mut self, metadata_index: u64, groups: &Groups) {
        // Each login has its own list. Comparing the names would cost as much as a decision.
        if self.metadata_index != metadata_index || !self.groups.is_clone_of(groups) {
            *self = GrantCache { metadata_index, groups: groups.clone(), ..GrantCache::default() };
        }
    }

    /// Returns true for a remembered grant, and otherwise the result of `decide`.
    pub(super) fn is_granted(
        &mut self,
        operation: AclOperation,
        topic: &str,
        decide: impl FnOnce() -> bool,
    ) -> bool {
        let bit = 1 << operation.code();
        match self.granted.get_mut(topic) {
            Some(operations) if *operations & bit != 0 => {}
            _ if !decide() => return false,
            Some(operations) => *operations |= bit,
            None if self.bytes + ENTRY_BYTES + topic.len() > BYTES_MAX => {}
            None => {
                self.bytes += ENTRY_BYTES + topic.len();
                self.granted.insert(topic.into(), bit);
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use AclOperation::{Read, Write};

    use super::*;

    #[test]
    fn a_grant_is_reused_only_for_the_same_question_metadata_and_login() {
        let [first, second] = ["a", "b"].map(|name| Groups::named([name]).unwrap());
        let too_long = "t".repeat(BYTES_MAX);
        for (index, groups, operation, topic, expected) in [
            (1, &first, Write, "t", true),
            (2, &first, Write, "t", false),
            (1, &second, Write, "t", false),
            (1, &Groups::UNKNOWN, Write, "t", false),
            (1, &first, Read, "t", false),
            (1, &first, Write, too_long.as_str(), false),
        ] {
            let mut cache = GrantCache::default();
            cache.validate(1, &first);
            assert!(["t", &too_long].iter().all(|topic| cache.is_granted(Write, topic, || true)));
            assert!(!cache.is_granted(Read, "t", || false));
            cache.validate(index, groups);
            assert_eq!(cache.is_granted(operation, topic, || false), expected);
        }
    }
}
