//! Each logged-in user's part of the registry's memory, and its limit.

use std::collections::BTreeMap;

use tidelog_types::Principal;

/// A user may have this multiple of the free memory. So a single user gets 7/8 of all, and the
/// alert at 80 % comes before the first refusal.
const FREE_FACTOR: usize = 7;

/// The bytes of each user who has any.
#[derive(Default)]
pub(crate) struct Shares(BTreeMap<Principal, usize>);

impl Shares {
    pub fn charge(&mut self, user: Option<&Principal>, bytes: usize) {
        if let Some(user) = user {
            *self.0.entry(user.clone()).or_default() += bytes;
        }
    }

    pub fn refund(&mut self, user: Option<&Principal>, bytes: usize) {
        let Some(user) = user else { return };
        let total = self.0.get_mut(user).expect("a charged user must have a total");
        *total -= bytes;
        if *total == 0 {
            self.0.remove(user);
        }
    }

    /// Returns why a user may not add these bytes. No schema takes over half of what is free.
    pub fn refusal(&self, user: &Principal, added: usize, free: usize) -> Option<String> {
        let own = self.0.get(user).copied().unwrap_or(0);
        if own / FREE_FACTOR >= free {
            return Some(format!(
                "the schema registry has no more room for {}, who uses {own} bytes: other users \
                 need the last {free} bytes of registry.memory.max.bytes",
                user.as_str().escape_debug()
            ));
        }
        if added > free / 2 {
            return Some(format!(
                "the schema needs {added} bytes, but may take only half of the {free} bytes that \
                 are left of registry.memory.max.bytes"
            ));
        }
        None
    }

    /// Returns the refusal of the largest user, if that user can add nothing while others can.
    pub fn exhausted(&self, free: usize) -> Option<String> {
        if free == 0 {
            return None;
        }
        let (user, _) = self.0.iter().max_by_key(|(_, bytes)| **bytes)?;
        self.refusal(user, 0, free)
    }
}
