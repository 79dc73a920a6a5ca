//! Diagnoses the brokers whose replicas may together grow beyond their disk.
//!
//! Replicas without a known limit count as empty, so the sum is never too high.

use std::{cmp::Reverse, collections::BTreeMap};

use tidelog_protocol::extensions::problem_kinds::ProblemKind as Kind;

use super::{COMMAND_TOPICS_MAX, Finding, StatusFacts, alter_command};
use crate::{
    advice::SuggestedCommand,
    cluster_facts::{node_list, topic_configs::SizeLimit},
    status::size_limits::ReplicaLimit,
    text::{bytes, count},
};

/// The share of the disk that the suggested limits add up to. The rest is for the WAL, and for the
/// segment by which each replica may exceed its limit.
const SUGGESTED_PERCENT: u128 = 70;
/// Suggested limits are multiples of this.
const MIB: u64 = 1 << 20;

/// The replicas with a limit on one broker's disk.
struct LimitedDisk<'a> {
    broker: i32,
    disk_bytes: u64,
    /// The topic that may take the most is first.
    topics: Vec<LimitedTopic<'a>>,
}

/// One topic's replicas on that disk.
struct LimitedTopic<'a> {
    name: &'a str,
    replicas: u64,
    limit: ReplicaLimit,
}

/// Returns one finding for all brokers, because a topic's limit applies to all of them. Its command
/// is for the broker that needs the lowest limit.
pub(super) fn finding(facts: &StatusFacts) -> Option<Finding> {
    let mut disks = limited_disks(facts);
    disks.retain(|disk| disk.sum_with_cap(u64::MAX) > disk.disk_bytes.into());
    let worst = disks.iter().min_by_key(|disk| disk.suggested_cap())?;
    let largest = &worst.topics[0];
    let mut text = format!(
        "the size limits of the replicas on node {} add up to {}, but its disk has {}, so it \
         can fill despite retention. Topic {} may take the most: {} of {}",
        worst.broker,
        bytes(worst.sum_with_cap(u64::MAX).try_into().unwrap_or(u64::MAX)),
        bytes(worst.disk_bytes),
        largest.name,
        count(largest.replicas, "replica"),
        bytes(largest.limit.bytes),
    );
    if disks.len() > 1 {
        let others = disks.iter().map(|disk| disk.broker).filter(|id| *id != worst.broker);
        text += &format!(". The limits also exceed the disk of {}", node_list(others));
    }
    let remedy = "grow the disk, add nodes, or lower the limits, which apply to each partition";
    let Some((setting, command)) = worst.lowering_command() else {
        return Some(Finding::new(Kind::LimitsExceedDisk, text, remedy));
    };
    let deleted = match setting {
        SizeLimit::Retention => "the records",
        SizeLimit::LocalRetention => "the local copy of the records",
    };
    let remedy = format!(
        "{remedy}. This command lowers the highest, and deletes {deleted} beyond them. Then check \
         again"
    );
    Some(Finding::new(Kind::LimitsExceedDisk, text, remedy).with_command(command))
}

fn limited_disks(facts: &StatusFacts) -> Vec<LimitedDisk<'_>> {
    let mut by_broker: BTreeMap<i32, BTreeMap<&str, LimitedTopic<'_>>> = BTreeMap::new();
    for partition in &facts.cluster.partitions {
        let name = partition.topic.as_str();
        let Some(&limit) = facts.size_limits.get(name) else { continue };
        for broker in &partition.replicas {
            let topics = by_broker.entry(*broker).or_default();
            topics.entry(name).or_insert(LimitedTopic { name, replicas: 0, limit }).replicas += 1;
        }
    }
    let disks = by_broker.into_iter().filter_map(|(broker, topics)| {
        let disk_bytes = facts.storage.get(&broker)?.disk?.total_bytes;
        let mut topics = Vec::from_iter(topics.into_values());
        topics.sort_by_key(|topic| Reverse(topic.sum_with_cap(u64::MAX)));
        // Some network file systems report no size.
        (disk_bytes > 0).then_some(LimitedDisk { broker, disk_bytes, topics })
    });
    disks.collect()
}

impl LimitedDisk<'_> {
    /// Returns the command that lowers the highest limits. It sets one setting, and prefers the one
    /// that loses no record.
    fn lowering_command(&self) -> Option<(SizeLimit, SuggestedCommand)> {
        let cap = self.suggested_cap()?;
        for (setting, key) in [
            (SizeLimit::LocalRetention, "local.retention.bytes"),
            (SizeLimit::Retention, "retention.bytes"),
        ] {
            let is_lowered = |topic: &&LimitedTopic<'_>| {
                topic.limit.setting == Some(setting) && topic.limit.bytes > cap
            };
            let lowered = self.topics.iter().filter(is_lowered).take(COMMAND_TOPICS_MAX);
            let names = Vec::from_iter(lowered.map(|topic| topic.name));
            if !names.is_empty() {
                let flags = format!("-c {key}={}MiB", cap / MIB);
                return Some((setting, alter_command(&names, &flags)));
            }
        }
        None
    }

    /// Returns the highest limit for a replica with which all fit, unless that is below 1 MiB.
    fn suggested_cap(&self) -> Option<u64> {
        let room = u128::from(self.disk_bytes) * SUGGESTED_PERCENT / 100;
        let mut fitting_mib = 0;
        let mut excessive_mib = self.disk_bytes / MIB + 1;
        while fitting_mib + 1 < excessive_mib {
            let middle_mib = fitting_mib.midpoint(excessive_mib);
            if self.sum_with_cap(middle_mib * MIB) <= room {
                fitting_mib = middle_mib;
            } else {
                excessive_mib = middle_mib;
            }
        }
        (fitting_mib > 0).then_some(fitting_mib * MIB)
    }

    fn sum_with_cap(&self, cap: u64) -> u128 {
        self.topics.iter().map(|topic| topic.sum_with_cap(cap)).sum()
    }
}

impl LimitedTopic<'_> {
    /// Returns what the replicas may take once the limit is lowered to `cap`, if it can be.
    fn sum_with_cap(&self, cap: u64) -> u128 {
        let limit_bytes = match self.limit.setting {
            Some(_) => self.limit.bytes.min(cap),
            None => self.limit.bytes,
        };
        u128::from(limit_bytes) * u128::from(self.replicas)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        cluster_facts::examples::{partition, three_nodes},
        log_dirs::DiskSpace,
        status::diagnosis::{Severity, Storage},
    };

    const TOTAL: Option<SizeLimit> = Some(SizeLimit::Retention);
    const LOCAL: Option<SizeLimit> = Some(SizeLimit::LocalRetention);

    /// Returns the facts with these disks of brokers 1, 2 and so on, and with topics `a`, `b` and
    /// so on, each with two partitions on brokers 1 and 2. Sizes are in MiB.
    fn facts(disks: &[u64], limits: &[(u64, Option<SizeLimit>)]) -> StatusFacts {
        let mut facts = StatusFacts { cluster: three_nodes(), ..StatusFacts::default() };
        for (broker, mib) in (1..).zip(disks) {
            let disk = Some(DiskSpace { total_bytes: mib * MIB, usable_bytes: mib * MIB });
            facts.storage.insert(broker, Storage { disk, ..Storage::default() });
        }
        for (name, &(mib, setting)) in ["a", "b", "c"].into_iter().zip(limits) {
            facts.size_limits.insert(name.to_owned(), ReplicaLimit { bytes: mib * MIB, setting });
            facts.cluster.partitions.extend(vec![partition(name, &[1, 2], &[1, 2]); 2]);
        }
        facts
    }

    #[test]
    fn limits_that_fit_and_disks_of_unknown_size_cause_no_warning() {
        for (disks, limits) in [
            (&[1000, 1000, 1][..], &[(300, TOTAL), (200, LOCAL)][..]),
            (&[1, 1], &[]),
            (&[], &[(600, TOTAL)]),
            (&[0, 0], &[(600, TOTAL)]),
        ] {
            assert_eq!(finding(&facts(disks, limits)), None, "{disks:?} {limits:?}");
        }
    }

    #[test]
    fn the_command_lowers_only_the_highest_limits_and_local_ones_first() {
        let highest = i64::MAX as u64 / MIB;
        for (limits, expected) in [
            (&[(501, TOTAL)][..], Some("a -c retention.bytes=350MiB")),
            (&[(50, TOTAL), (600, TOTAL)], Some("b -c retention.bytes=300MiB")),
            (&[(400, TOTAL), (600, TOTAL)], Some("b a -c retention.bytes=175MiB")),
            (&[(600, TOTAL), (400, LOCAL)], Some("b -c local.retention.bytes=175MiB")),
            (&[(300, None), (400, TOTAL)], Some("b -c retention.bytes=50MiB")),
            (&[(600, None), (400, TOTAL)], None),
            (&[(highest, TOTAL); 3], Some("a b c -c retention.bytes=116MiB")),
        ] {
            let command =
                finding(&facts(&[1000], limits)).unwrap().command.map(|it| it.to_string());
            assert_eq!(command, expected.map(|rest| format!("tidelog topic alter {rest}")));
        }
    }

    #[test]
    fn one_warning_describes_the_smallest_disk_and_names_the_others() {
        let found = finding(&facts(&[1000, 100], &[(600, TOTAL)])).unwrap();
        let expected = "the size limits of the replicas on node 2 add up to 1.2 GiB, but its \
            disk has 100.0 MiB, so it can fill despite retention. Topic a may take the most: 2 \
            replicas of 600.0 MiB. The limits also exceed the disk of node 1";
        assert_eq!((found.severity, found.text.as_str()), (Severity::Warning, expected));
    }
}
