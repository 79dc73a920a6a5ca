//! A simulated consumer group (KIP-848) and share group (KIP-932), and their checks.

mod member;
mod share_consumer;

use std::{collections::BTreeSet, time::Duration};

use rand::{SeedableRng as _, rngs::StdRng};
use tidelog_coordinator::modern_request::GroupKind;
use tidelog_metadata::MetadataImage;

use self::{
    member::Member,
    share_consumer::{Deliveries, ShareConsumer},
};
use crate::{
    consumer_group::OFFSETS_TOPIC,
    node::Node,
    scenario_config::{Cleanup, Scenario, TOPIC},
    unclean_elections::RecordId,
    violation::{Check, ensure},
};

/// The members of both groups.
pub struct ModernGroups {
    random: StdRng,
    consumers: [Member; 3],
    share_consumers: [(Member, ShareConsumer); 2],
    deliveries: Deliveries,
    /// Whether every offset of the topic has a record to deliver, for good.
    is_log_dense: bool,
}

impl ModernGroups {
    pub fn new(scenario: &Scenario) -> ModernGroups {
        let is_kept = scenario.topic(TOPIC).is_some_and(|topic| topic.cleanup == Cleanup::Keep);
        ModernGroups {
            random: StdRng::seed_from_u64(scenario.seed ^ 0x848),
            consumers: [0, 1, 2].map(|number| Member::new(GroupKind::Consumer, number)),
            share_consumers: [0, 1]
                .map(|it| (Member::new(GroupKind::Share, it), Default::default())),
            deliveries: Deliveries::new(scenario.loses_records),
            is_log_dense: is_kept
                && scenario.transactions.is_none()
                && scenario.tiering.is_none_or(|plan| !plan.deletes_records),
        }
    }

    /// Steps all members. While `has_churn`, they also leave and crash.
    pub fn step(
        &mut self,
        nodes: &[Node],
        metadata: &MetadataImage,
        now: Duration,
        has_churn: bool,
    ) {
        let leader = metadata.topics().get(OFFSETS_TOPIC).and_then(|it| it.partition(0)?.leader);
        let coordinator = nodes.iter().find(|node| Some(node.id) == leader && !node.is_paused(now));
        for member in &mut self.consumers {
            member.step(coordinator, &mut self.random, now, has_churn);
        }
        for (member, consumer) in &mut self.share_consumers {
            member.step(coordinator, &mut self.random, now, has_churn);
            consumer.step(member, nodes, &mut self.deliveries, &mut self.random, now);
        }
        if self.deliveries.may_be_lost {
            return; // a coordinator that has lost records may assign a partition again
        }
        let [a, b, c] = &self.consumers;
        for (one, other) in [(a, b), (a, c), (b, c)] {
            let are_members = one.is_surely_member(now) && other.is_surely_member(now);
            let shared = one.owned.intersection(&other.owned).next().filter(|_| are_members);
            ensure!(
                Check::OneOwner,
                shared.is_none(),
                "{} and {} own {shared:?}",
                one.id,
                other.id
            );
        }
    }

    /// Makes the share consumers fetch nothing before this time.
    pub fn stall_share_consumers(&mut self, until: Duration) {
        self.share_consumers.iter_mut().for_each(|(_, consumer)| consumer.stall(until));
    }

    /// Checks that the share group has received these records.
    pub fn have_received(&self, records: &BTreeSet<RecordId>) -> Result<(), String> {
        let skipped = records.difference(&self.deliveries.records).next();
        skipped.map_or(Ok(()), |record| Err(format!("{record:?} was not delivered")))
    }

    /// Checks that each partition has an owner, and that the share group has skipped nothing.
    pub fn have_settled(&self, metadata: &MetadataImage, now: Duration) -> Result<(), String> {
        let members = self.consumers.iter().filter(|member| member.is_surely_member(now));
        let owned: usize = members.map(|member| member.owned.len()).sum();
        if metadata.topics().get(TOPIC).is_none_or(|topic| topic.partitions().len() != owned) {
            return Err(format!("only {owned} partitions have an owner"));
        }
        let skipped = self.deliveries.first_skipped().filter(|_| self.is_log_dense);
        skipped.map_or(Ok(()), |record| Err(format!("{record:?} was not delivered")))
    }
}
