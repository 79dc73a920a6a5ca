//! Sorts Kafka's settings and features by what a move would make of them.
//!
//! Architecture invariant: pure.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use serde::Serialize;
use tidelog_broker::{
    config::BrokerSettings,
    mirror::{
        Differences, OwnTopic, SourceAccess, SourceConfigs, SourceError, SourceGroup,
        SourceListing, SourceTopic, changes_for_way_back,
    },
};
use tidelog_metadata::MetadataImage;
use tidelog_protocol::extensions::mirror::Difference;
use tidelog_types::{BrokerId, TopicSettings, group_config::GroupConfig, topic_settings::Support};

use super::machines::REPLICAS;
use crate::settings::running_broker::{DescribedSetting, carry_over};

/// The default of `min.insync.replicas` for a topic with three replicas.
const MIN_INSYNC: u32 = 2;

/// What a finding means for the move, the most serious first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum FindingKind {
    /// A node doesn't start with the setting, or a mirror can't copy the topic.
    Refused,
    /// The command couldn't read something.
    Unknown,
    /// The setting would slow a failover.
    Failover,
    /// The setting keeps `mirror copy-back` from copying the topic.
    WayBack,
    Differs,
    NoEffect,
}

/// One line of the report.
#[derive(Debug, Serialize)]
pub(super) struct Finding {
    pub kind: FindingKind,
    text: String,
    /// The first few brokers, topics, groups or ACLs that it concerns.
    names: Vec<String>,
    /// The number of all of them.
    count: usize,
}

/// The findings so far. Those with the same text become one.
#[derive(Debug, Default)]
pub(super) struct Findings {
    named: BTreeMap<FindingKind, Differences>,
    general: BTreeSet<(FindingKind, String)>,
    /// Each subject's unknown topics. Many partitions of one topic may fail.
    unknown_topics: BTreeSet<(&'static str, String)>,
}

impl Findings {
    /// Adds a finding that concerns these names, if there are any.
    pub fn add(&mut self, kind: FindingKind, text: &str, names: impl IntoIterator<Item: ToString>) {
        self.of_kind(kind).add(text, names);
    }

    /// Adds a finding that concerns the whole cluster.
    pub fn add_general(&mut self, kind: FindingKind, text: &str) {
        self.general.insert((kind, text.to_owned()));
    }

    /// Returns what was read, or records why `subject` is unknown.
    pub fn known<T>(&mut self, subject: &str, read: Result<T, SourceError>) -> Option<T> {
        match read {
            Ok(value) => return Some(value),
            Err(error) => {
                self.add_general(FindingKind::Unknown, &format!("{subject} are unknown: {error}"));
            }
        }
        None
    }

    /// Like [`Findings::known`], for one topic.
    pub fn known_of_topic<T>(
        &mut self,
        subject: &'static str,
        topic: &str,
        read: Result<T, SourceError>,
    ) -> Option<T> {
        if let Err(error) = &read
            && self.unknown_topics.insert((subject, topic.to_owned()))
        {
            let text = format!("{subject} are unknown ({})", for_any_topic(error, topic));
            self.add(FindingKind::Unknown, &text, [topic]);
        }
        read.ok()
    }

    pub fn check_listing(&mut self, listing: &SourceListing) {
        if listing.topics.is_empty() {
            let text = "No topic was found. Check --topics, a regular expression for the whole \
                        name, and that the user has the right Describe on the topics";
            self.add_general(FindingKind::Unknown, text);
        }
        let mut partitions = 0;
        for (name, topic) in &listing.topics {
            match topic {
                Ok(topic) => partitions += topic.partitions.len() as u64,
                Err(error) => {
                    let cause = for_any_topic(error, name);
                    let text = format!("A mirror can't copy these topics ({cause})");
                    self.add(FindingKind::Refused, &text, [name]);
                }
            }
        }
        let limit = BrokerSettings::default().cluster_partitions_max;
        if partitions > limit {
            let text = format!("cluster.partitions.max is {limit}; raise it for these topics");
            self.add_general(FindingKind::Refused, &text);
        }
    }

    pub fn check_broker(&mut self, id: BrokerId, settings: &[DescribedSetting]) {
        let (carried, broker) = (carry_over(settings), format!("broker {id}"));
        for (kind, diagnostics) in [
            (FindingKind::Refused, carried.problems),
            (FindingKind::Failover, carried.slow_failover),
            (FindingKind::Differs, carried.warnings),
        ] {
            for diagnostic in diagnostics {
                self.add(kind, &diagnostic.text, [&broker]);
            }
        }
        let mut keys_by_reason: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        for idle in carried.no_effect {
            keys_by_reason.entry(idle.reason).or_default().push(idle.key);
        }
        for (reason, mut keys) in keys_by_reason {
            keys.sort();
            self.add(FindingKind::NoEffect, &format!("{}: {reason}", keys.join(", ")), [&broker]);
        }
    }

    /// Compares a topic with its copy in a cluster of three nodes with the default settings.
    pub fn check_topic(&mut self, name: &str, topic: &SourceTopic, configs: &SourceConfigs) {
        let own = OwnTopic {
            name,
            replicas: REPLICAS as usize,
            min_insync: MIN_INSYNC,
            settings: &TopicSettings::default(),
            overrides: &BTreeMap::new(),
        };
        self.of_kind(FindingKind::Differs).compare_topic(&own, topic, configs);
        for key in configs.values.keys().filter(|key| !configs.inherited.contains(*key)) {
            if let Some(Support::Accepted(reason)) = TopicSettings::support(key) {
                self.add(FindingKind::NoEffect, &format!("{key}: {reason}"), [name]);
            }
        }
        for (key, required) in changes_for_way_back(&configs.values) {
            let text = format!(
                "{key}={}: Kafka would overwrite or refuse the timestamps of records that are \
                 copied back; set {required} in Kafka once the producers have moved",
                configs.values[key]
            );
            self.add(FindingKind::WayBack, &text, [name]);
        }
    }

    /// `denied_settings` has the groups whose settings the user may not read.
    pub fn check_groups(
        &mut self,
        listing: &SourceListing,
        groups: &[SourceGroup],
        denied_settings: &BTreeSet<String>,
    ) {
        let topics = BTreeSet::from_iter(listing.topics.keys().map(AsRef::<str>::as_ref));
        let mut readers = Vec::new();
        for group in groups {
            let id = [&group.id];
            if group.is_denied {
                let text = "These groups are unknown; grant the user the right Describe on them";
                self.add(FindingKind::Unknown, text, id);
                continue;
            }
            if !group.offsets.iter().any(|offset| topics.contains(offset.topic.as_str())) {
                continue;
            }
            if denied_settings.contains(&group.id) {
                let text = "The settings of these groups are unknown; grant the user the right \
                            DescribeConfigs on them";
                self.add(FindingKind::Unknown, text, id);
            }
            if group.is_share_group {
                let text = "Share groups may get their last records again after the move";
                self.add(FindingKind::Differs, text, id);
            }
            let mut reader = group.clone();
            for (key, value) in &group.configs {
                if let Err(error) = GroupConfig::default().set(key, value) {
                    reader.configs.remove(key);
                    let text = format!("Tidelog doesn't support a setting of groups ({error})");
                    self.add(FindingKind::Differs, &text, id);
                }
            }
            readers.push(reader);
        }
        let image = MetadataImage::default();
        self.of_kind(FindingKind::Differs).compare_groups(&image, &readers, &topics);
    }

    pub fn check_access(&mut self, access: &SourceAccess) {
        self.of_kind(FindingKind::Differs).compare_access(&MetadataImage::default(), "", access);
        let text = "Quotas are token buckets, whose burst is a third of Kafka's unless you triple \
                    quota.window.num";
        let entities = BTreeSet::from_iter(access.quotas.keys().map(|(entity, _)| entity));
        self.add(FindingKind::Differs, text, entities);
    }

    /// Returns the findings in the order of their kinds.
    pub fn into_vec(self) -> Vec<Finding> {
        let mut findings = Vec::new();
        for (kind, text) in self.general {
            let text = without_mirror(&text);
            findings.push(Finding { kind, text, names: Vec::new(), count: 0 });
        }
        for (kind, differences) in self.named {
            for Difference { text, names, count, .. } in differences.into_vec() {
                findings.push(Finding { kind, text: without_mirror(&text), names, count });
            }
        }
        findings.sort_by_key(|finding| finding.kind);
        findings
    }

    fn of_kind(&mut self, kind: FindingKind) -> &mut Differences {
        self.named.entry(kind).or_default()
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Finding { text, names, count, .. } = self;
        let (text, names) = (text.clone(), names.clone());
        Difference { text, names, count: *count, are_topics: false }.fmt(f)
    }
}

/// Rewords a text of a mirror's, in which "this cluster" is Tidelog. Here, `-b` names Kafka.
pub(super) fn without_mirror(text: &str) -> String {
    text.replace("the mirror's user", "the user")
        .replace("in this cluster", "in Tidelog")
        .replace("at the source", "in Kafka")
}

/// Removes a topic's name from its error, so that thousands of topics share one finding.
fn for_any_topic(error: &SourceError, topic: &str) -> String {
    error.0.replace(&format!("the topic {topic}"), "these topics")
}

#[cfg(test)]
mod tests {
    use tidelog_broker::mirror::{SourceGroupOffset, SourceLeadership};
    use tidelog_types::{LeaderEpoch, Offset, TopicId};

    use super::{FindingKind::*, *};

    const SASL: &str =
        "listeners=SASL_PLAINTEXT://a:9092 inter.broker.listener.name=SASL_PLAINTEXT";

    /// Asserts each finding's kind, and a part of its line.
    #[track_caller]
    fn assert_found(findings: Findings, expected: &[(FindingKind, &str)]) {
        let found = findings.into_vec();
        let is_expected = |(finding, (kind, text)): (&Finding, &(FindingKind, &str))| {
            finding.kind == *kind && finding.to_string().contains(text)
        };
        let are_expected = found.iter().zip(expected).all(is_expected);
        assert!(are_expected && found.len() == expected.len(), "{found:#?} for {expected:?}");
    }

    /// Describes a broker of Kafka 4.4 with these settings. A key without a value is hidden.
    fn described(chosen: &str) -> Vec<DescribedSetting> {
        let parse = |line: &str| match line.split_once('=') {
            Some((key, value)) => (key.to_owned(), Some(value.to_owned())),
            None => (line.to_owned(), None),
        };
        let lines = include_str!("../settings/kafka-4.4.properties").lines();
        let defaults = BTreeMap::from_iter(lines.filter(|it| !it.starts_with('#')).map(parse));
        let chosen = BTreeMap::from_iter(chosen.split_whitespace().map(parse));
        let mut all = defaults.clone();
        all.extend(chosen.clone());
        let describe = |(key, value): (String, Option<String>)| DescribedSetting {
            is_chosen: chosen.contains_key(&key),
            is_default: value.is_some() && defaults.get(&key) == Some(&value),
            key,
            value,
        };
        all.into_iter().map(describe).collect()
    }

    fn topic(replicas: usize) -> SourceTopic {
        let (leader, leader_epoch) = (Some(BrokerId(1)), LeaderEpoch(0));
        let partition = SourceLeadership { leader, leader_epoch, replicas, in_sync: replicas };
        SourceTopic { id: TopicId::ZERO, partitions: vec![partition] }
    }

    #[test]
    fn only_the_broker_settings_that_an_operator_chose_have_findings() {
        let tokens = format!("{SASL} sasl.enabled.mechanisms=OAUTHBEARER sasl.jaas.config");
        let handler = format!(
            "{SASL} sasl.enabled.mechanisms=PLAIN \
             listener.name.sasl_plaintext.plain.sasl.server.callback.handler.class=com.a.Ldap"
        );
        let delegation =
            format!("{SASL} sasl.enabled.mechanisms=PLAIN delegation.token.secret.key");
        for (chosen, expected) in [
            ("", &[][..]),
            ("num.io.threads=8 zookeeper.connect=z:2181 default.replication.factor=3", &[]),
            ("ssl.keystore.password super.users", &[]),
            (&tokens, &[]),
            ("num.io.threads=9 num.network.threads=9", &[(NoEffect, "num.io.threads, num.net")]),
            ("log.dirs=/a,/b", &[(Refused, "several are not supported")]),
            ("unclean.leader.election.enable=true", &[(Refused, "per topic")]),
            ("authorizer.class.name=com.a.Ranger", &[(Refused, "authorizer.class.name")]),
            (SASL, &[(Refused, "Kerberos")]),
            (&handler, &[(Refused, "com.a.Ldap")]),
            (&delegation, &[(Refused, "delegation tokens")]),
            ("replica.lag.time.max.ms=30000", &[(Failover, "=30000: a stuck follower")]),
            ("acme.license.text", &[(Differs, "not a Kafka or Tidelog setting: broker 7")]),
        ] {
            let mut findings = Findings::default();
            findings.check_broker(BrokerId(7), &described(chosen));
            assert_found(findings, expected);
        }
    }

    #[test]
    fn a_secret_in_a_public_setting_is_not_shown() {
        let chosen = "create.topic.policy.class.name=https://me:hunter2@a \
                      num.partitions=https://me:hunter2@b";
        let mut findings = Findings::default();
        findings.check_broker(BrokerId(7), &described(chosen));
        let found = findings.into_vec();
        assert!(found.len() == 2 && !format!("{found:?}").contains("hunter2"), "{found:?}");
    }

    #[test]
    fn a_topic_is_compared_with_a_copy_in_a_new_cluster() {
        let unlimited = i64::MAX.to_string();
        for (replicas, key, value, expected) in [
            (1, "retention.ms", "5", &[][..]),
            (3, "message.timestamp.before.max.ms", &unlimited, &[]),
            (4, "retention.ms", "5", &[(Differs, "is 3 in Tidelog, and 4 in Kafka: t")]),
            (3, "min.insync.replicas", "3", &[(Differs, "is 2 in Tidelog, and 3 in Kafka")]),
            (3, "remote.storage.enable", "true", &[(Differs, "is not copied")]),
            (3, "flush.ms", "5", &[(NoEffect, "flush.ms")]),
            (3, "message.timestamp.type", "LogAppendTime", &[(WayBack, "=LogAppendTime")]),
            (3, "message.timestamp.before.max.ms", "5", &[(WayBack, "before.max.ms=5")]),
            (3, "message.timestamp.difference.max.ms", "5", &[(WayBack, "difference.max.ms=5")]),
        ] {
            let values = [(key.to_owned(), value.to_owned())].into();
            let configs = SourceConfigs { values, ..SourceConfigs::default() };
            let mut findings = Findings::default();
            findings.check_topic("t", &topic(replicas), &configs);
            assert_found(findings, expected);
        }
    }

    #[test]
    fn only_groups_of_the_checked_topics_have_findings() {
        let topics = [("t".into(), Ok(topic(3)))].into();
        let listing = SourceListing { topics, ..SourceListing::default() };
        let reader = |topic: &str, key: &str| {
            let (topic, metadata) = (topic.to_owned(), String::new());
            let offset = SourceGroupOffset { topic, partition: 0, offset: Offset(1), metadata };
            let configs = key.split_terminator(' ').map(|key| (key.into(), "9000".into()));
            let (id, configs) = ("g".to_owned(), configs.collect());
            SourceGroup { id, offsets: vec![offset], configs, ..SourceGroup::default() }
        };
        for (group, expected) in [
            (reader("t", ""), &[][..]),
            (reader("other", "consumer.session.timeout.ms"), &[]),
            (reader("t", "consumer.session.timeout.ms"), &[(Differs, "is not copied: g")]),
            (reader("t", "of.kafka.5"), &[(Differs, "doesn't support")]),
            (SourceGroup { is_share_group: true, ..reader("t", "") }, &[(Differs, "again")]),
            (SourceGroup { is_denied: true, ..reader("t", "") }, &[(Unknown, "Describe")]),
        ] {
            let mut findings = Findings::default();
            findings.check_groups(&listing, &[group], &BTreeSet::new());
            assert_found(findings, expected);
        }
    }

    #[test]
    fn a_right_that_is_missing_on_many_topics_is_one_finding() {
        let mut findings = Findings::default();
        for partition in 0..10_000 {
            let topic = format!("t{}", partition / 2);
            let error = SourceError(format!("the mirror's user lacks Read on the topic {topic}"));
            assert_eq!(findings.known_of_topic::<()>("Rates", &topic, Err(error)), None);
        }
        let line = "Rates are unknown (the user lacks Read on these topics): t0, t1, t2, t3, t4, \
                    t5, t6, t7, t8, t9, and 4990 more";
        assert_found(findings, &[(Unknown, line)]);
    }
}
