//! An elected leader that must complete its log before it leads. Until then it serves nothing.

use tidelog_types::{BrokerId, LeaderEpoch};

use super::{DelayedProduce, FetchWatcher, Leadership, Replica, Role, Wakes};

/// What an elected leader waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaderWait {
    /// Its log must restart at the end of the remote log, with the state that is stored there.
    RemoteState,
    /// Its log must be loaded from a restore point.
    Restore,
}

/// A leadership that has not begun.
#[derive(Debug, PartialEq, Eq)]
pub struct PendingLeader {
    /// This broker.
    pub me: BrokerId,
    /// The partition's latest metadata.
    pub leadership: Leadership,
    wait: LeaderWait,
}

impl<P: DelayedProduce, F: FetchWatcher> Replica<P, F> {
    /// Resigns, and keeps the leadership for [`Replica::end_wait`]. Any later role discards it.
    pub fn wait_to_lead(
        &mut self,
        me: BrokerId,
        leadership: Leadership,
        wait: LeaderWait,
    ) -> Wakes<P, F> {
        let failed = self.resign();
        self.role = Role::Elected(Box::new(PendingLeader { me, leadership, wait }));
        failed
    }

    /// Returns the leader epoch that waits for this reason, if one does.
    #[must_use]
    pub fn awaited_epoch(&self, wait: LeaderWait) -> Option<LeaderEpoch> {
        let Role::Elected(pending) = &self.role else { return None };
        (pending.wait == wait).then_some(pending.leadership.leader_epoch)
    }

    /// Takes the leadership that waits for this reason, which leaves the replica without a role.
    pub fn end_wait(&mut self, wait: LeaderWait) -> Option<PendingLeader> {
        match std::mem::take(&mut self.role) {
            Role::Elected(pending) if pending.wait == wait => return Some(*pending),
            other => self.role = other,
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{LeaderWait::*, *};
    use crate::tests::leader_metadata;

    const ME: BrokerId = BrokerId(1);

    fn leadership(leader_epoch: i32) -> Leadership {
        leader_metadata((leader_epoch, 0), &[1], &[1], 1)
    }

    /// A leader of epoch 4 that is elected again for epoch 5.
    fn elected(wait: LeaderWait) -> Replica<u64, ()> {
        let mut replica = Replica::default();
        let _ = replica.lead(ME, &leadership(4), Duration::ZERO);
        let _ = replica.wait_to_lead(ME, leadership(5), wait);
        replica
    }

    #[test]
    fn an_elected_leader_serves_nothing_and_only_its_own_wait_ends() {
        for (wait, other) in [(RemoteState, Restore), (Restore, RemoteState)] {
            let mut replica = elected(wait);
            assert!(replica.leader().is_none() && replica.serving_epoch().is_none());
            assert_eq!((replica.awaited_epoch(other), replica.end_wait(other)), (None, None));
            assert_eq!(replica.awaited_epoch(wait), Some(LeaderEpoch(5)));
            let pending = PendingLeader { me: ME, leadership: leadership(5), wait };
            assert_eq!(replica.end_wait(wait), Some(pending));
            assert_eq!(replica.end_wait(wait), None);
        }
    }

    #[test]
    fn any_later_role_discards_the_leadership_that_waits() {
        let [mut inactive, mut leader, mut follower] = [Restore; 3].map(elected);
        let _ = inactive.resign();
        let _ = leader.lead(ME, &leadership(5), Duration::ZERO);
        let _ = follower.follow(LeaderEpoch(6));
        for (mut replica, epoch) in [(inactive, None), (leader, Some(5)), (follower, Some(6))] {
            assert_eq!(replica.end_wait(Restore), None);
            assert_eq!(replica.serving_epoch(), epoch.map(LeaderEpoch));
        }
    }
}
