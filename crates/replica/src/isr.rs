//! A leader's view of the ISR, including the maximal ISR while a change is in flight (KIP-497).

use tidelog_types::BrokerId;

/// The ISR that the controller has committed, and the pending proposal, if any.
///
/// Invariant: both lists are sorted and have no duplicates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Isr {
    confirmed: Vec<BrokerId>,
    proposed: Option<Vec<BrokerId>>,
}

impl Isr {
    /// Creates an ISR from the committed members, given in any order.
    #[must_use]
    pub fn new(members: &[BrokerId]) -> Isr {
        Isr { confirmed: sorted(members.to_vec()), proposed: None }
    }

    /// Returns the members that the controller has committed.
    #[must_use]
    pub fn confirmed(&self) -> &[BrokerId] {
        &self.confirmed
    }

    /// Returns the ISR proposed to the controller and not yet confirmed. At most one change is in
    /// flight.
    #[must_use]
    pub fn proposed(&self) -> Option<&[BrokerId]> {
        self.proposed.as_deref()
    }

    /// Returns whether the broker is in the maximal ISR, which the high watermark waits for. A
    /// joining replica counts immediately, because the controller may already have added it. A
    /// leaving replica counts until the controller confirms, because it could still be elected.
    #[must_use]
    pub fn maximal_contains(&self, broker: BrokerId) -> bool {
        let has = |members: &[BrokerId]| members.binary_search(&broker).is_ok();
        has(&self.confirmed) || self.proposed().is_some_and(has)
    }

    /// Proposes an ISR change. Returns false if another change is in flight or the ISR would stay
    /// the same.
    pub fn propose(&mut self, joining: &[BrokerId], leaving: &[BrokerId]) -> bool {
        let stay = self.confirmed.iter().filter(|id| !leaving.contains(id));
        let members = sorted(stay.chain(joining).copied().collect());
        if self.proposed.is_some() || members == self.confirmed {
            return false;
        }
        self.proposed = Some(members);
        true
    }

    /// Drops the pending proposal. Call this only if the controller rejected it and it can no
    /// longer be committed.
    pub fn withdraw(&mut self) {
        self.proposed = None;
    }
}

fn sorted(mut members: Vec<BrokerId>) -> Vec<BrokerId> {
    members.sort_unstable();
    members.dedup();
    members
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: BrokerId = BrokerId(1);
    const B: BrokerId = BrokerId(2);
    const C: BrokerId = BrokerId(3);

    #[test]
    fn the_maximal_isr_includes_joining_and_leaving_replicas() {
        for (joining, leaving, proposed, counted) in [
            (vec![C], vec![], vec![A, B, C], vec![A, B, C]),
            (vec![], vec![B], vec![A], vec![A, B]),
            (vec![C], vec![B], vec![A, C], vec![A, B, C]),
        ] {
            let mut isr = Isr::new(&[B, A, B]);
            assert!(isr.propose(&joining, &leaving));
            assert_eq!(isr.proposed(), Some(&proposed[..]));
            assert_eq!(
                [A, B, C].into_iter().filter(|id| isr.maximal_contains(*id)).collect::<Vec<_>>(),
                counted
            );
            isr.withdraw();
            assert_eq!(isr, Isr::new(&[A, B]));
        }
    }

    #[test]
    fn only_one_change_is_in_flight_and_a_no_op_is_not_proposed() {
        let mut isr = Isr::new(&[A]);
        assert!(!isr.propose(&[A], &[C]));
        assert!(isr.propose(&[B], &[]));
        assert!(!isr.propose(&[C], &[]));
        assert_eq!(isr.proposed(), Some(&[A, B][..]));
    }
}
