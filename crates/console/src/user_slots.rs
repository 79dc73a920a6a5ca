//! A limit on concurrent work that no single user can exhaust.

use std::sync::{Arc, Mutex, Weak};

use tidelog_base::lock;

use crate::User;

/// A fixed number of slots. A user gets another one only while more are free than the user holds.
pub(crate) struct UserSlots {
    count: usize,
    taken: Mutex<Vec<Weak<Slot>>>,
}

/// One taken slot. Dropping it frees it.
#[derive(Debug)]
pub(crate) struct Slot {
    user: Option<String>,
}

impl UserSlots {
    pub fn new(count: usize) -> UserSlots {
        UserSlots { count, taken: Mutex::default() }
    }

    pub fn take(&self, user: &User) -> Option<Arc<Slot>> {
        let mut taken = lock(&self.taken);
        taken.retain(|slot| slot.strong_count() > 0);
        let own = taken.iter().filter_map(Weak::upgrade).filter(|slot| slot.user == user.name);
        // Without logins, all visitors are the same user.
        let reserved = if user.name.is_some() || user.can_log_in { own.count() } else { 0 };
        if taken.len() + reserved >= self.count {
            return None;
        }
        let slot = Arc::new(Slot { user: user.name.clone() });
        taken.push(Arc::downgrade(&slot));
        Some(slot)
    }
}
