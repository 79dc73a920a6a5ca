//! Waits until Kafka has everything of topics whose clients have stopped, verifies that, and ends
//! their way back.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    hash::{BuildHasher as _, RandomState},
    ops::Range,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tidelog_admin::{
    advice,
    advice::{Advice, suggest},
    command_error::{Exit, Failure},
    text::count,
};
use tidelog_mirror::{
    obstacle::PartitionName,
    settings::is_compacted,
    way_back::{
        appender::rechecked_from,
        rounds::{Group, GroupOffsets, Snapshot},
        settings,
    },
};
use tidelog_protocol::{
    batch::builder::BatchBuilder,
    extensions::mirror::{GroupState, MirrorProblemKind, way_back_group},
};
use tidelog_types::Offset;
use tokio::time::{Instant, sleep};

use crate::{
    WayBack,
    brokers::{Brokers, Result, Side, Trouble},
    log_slice::{Damage, History, Record},
    logs::{Log, Lookup},
    membership::STANDING_BY,
    partition::{COMPACTED, Comparison, LogPair},
    topics::{Inspections, Layout, Mode, extra_partitions},
};

/// How long no record and no commit may have arrived, as for a promotion.
const STANDSTILL: Duration = Duration::from_secs(5);
const POLL_DELAY: Duration = Duration::from_millis(250);
const COMPARISONS_IN_FLIGHT: usize = 8;
/// The size of a batch of tombstones.
const TOMBSTONE_BYTES_MAX: usize = 16 << 10;

/// The topics that Kafka has completely.
#[derive(Debug)]
pub struct Returned {
    /// Their names.
    pub topics: Vec<String>,
    /// The number of their partitions.
    pub partitions: usize,
    /// The groups whose offsets are equal.
    pub groups: Vec<String>,
    /// The running groups that read topics here that are still mirrored. Kafka lacks their offsets.
    pub staying_groups: Vec<String>,
    /// The topics whose settings differ in Kafka.
    pub settings: Vec<SettingChange>,
}

/// The settings that a topic has only in this cluster.
#[derive(Debug)]
pub struct SettingChange {
    /// The topic's name.
    pub topic: String,
    /// The keys, with this cluster's values.
    pub settings: Vec<(&'static str, String)>,
    /// The end of a sentence, with the command that sets them in Kafka.
    pub advice: Advice,
}

/// One attempt to go back.
struct Return<'a> {
    way_back: &'a WayBack,
    pattern: Option<&'a str>,
    /// This cluster's offsets, and since when they have been the same.
    unchanged: Option<(Snapshot, Instant)>,
    /// The partitions whose keys are equal, with their ends at that time.
    equal_keys: BTreeMap<PartitionName, Offset>,
    /// The time spent on comparisons, which doesn't count towards the timeout.
    comparing: Duration,
}

impl WayBack {
    /// Waits until the topics that match `pattern` are idle and equal in Kafka, and then ends their
    /// way back. It copies if no other process does, and must run in a `LocalSet`.
    ///
    /// # Errors
    /// If a partition differs, or `timeout` passes. The way back then continues.
    pub async fn go_back(
        &self,
        pattern: Option<&str>,
        timeout: Duration,
        mut on_wait: impl FnMut(&str),
    ) -> std::result::Result<Returned, Failure> {
        let mut attempt = Return {
            way_back: self,
            pattern,
            unchanged: None,
            equal_keys: BTreeMap::new(),
            comparing: Duration::ZERO,
        };
        let finish = async {
            let returned = attempt.wait(timeout, &mut on_wait).await?;
            self.end(pattern, timeout).await?;
            Ok(returned)
        };
        // The other copier need not stop for this command.
        let log = |label: &str, text: &str| {
            if text != STANDING_BY {
                (self.log)(label, text);
            }
        };
        match self.stand_by_until(Box::pin(finish), &log).await? {
            Some(result) => result,
            None => Err(Failure::new(Exit::NotFound, "the mirror was deleted meanwhile")),
        }
    }

    /// Returns once the copier has dropped the topics, so that it commits no offset after a client.
    async fn end(&self, pattern: Option<&str>, timeout: Duration) -> Result<()> {
        let began_at = Instant::now();
        let mut is_excluded = false;
        loop {
            let attempt = async {
                if !is_excluded {
                    self.controller.end(pattern).await?;
                    is_excluded = true;
                }
                let exclude = self.controller.topics(pattern).await?.exclude;
                let way_back = self.controller.describe(false).await?.way_back;
                if way_back.and_then(|it| it.report).is_some_and(|it| it.exclude == exclude) {
                    return Ok(());
                }
                let cause = "Kafka has everything, but the copier has not confirmed that it has \
                    finished; stop it before you start the clients";
                Err(Trouble::passing(cause))
            };
            match attempt.await {
                Err(trouble) if trouble.remedy.is_none() && began_at.elapsed() < timeout => {
                    sleep(POLL_DELAY).await;
                }
                result => return result,
            }
        }
    }
}

impl Return<'_> {
    async fn wait(
        &mut self,
        timeout: Duration,
        on_wait: &mut impl FnMut(&str),
    ) -> std::result::Result<Returned, Failure> {
        let began_at = Instant::now();
        loop {
            let trouble = match self.check().await {
                Ok(returned) => return Ok(returned),
                Err(trouble) if trouble.remedy.is_some() => return Err(trouble.into()),
                Err(trouble) => trouble,
            };
            let is_late = began_at.elapsed() >= timeout + self.comparing;
            let way_back =
                self.way_back.controller.describe(false).await.ok().and_then(|it| it.way_back);
            let report = way_back.as_ref().and_then(|way_back| way_back.current_report());
            let problem = report.and_then(|report| report.problems.first());
            if is_late {
                let text = format!("Kafka is not ready after {timeout:?}: {trouble}");
                let failure = Failure::new(Exit::Failed, text);
                return Err(match problem {
                    Some(problem) if problem.kind == MirrorProblemKind::Stopped => {
                        failure.tip(advice![
                            "the way back has stopped: ",
                            Advice::of_node(&problem.detail)
                        ])
                    }
                    Some(problem) => failure.tip(advice![
                        "the way back is failing: ",
                        Advice::of_node(&problem.detail)
                    ]),
                    None if report.is_none() => failure.tip(advice![
                        "no copier could run in that time; ",
                        suggest("status"),
                        " names what stops Tidelog, such as a full disk"
                    ]),
                    None => {
                        let reason = report.and_then(|report| report.round_waits_for.as_deref());
                        reason.into_iter().fold(failure, Failure::detail).tip(
                            "stop the topics' producers and consumers, or raise --timeout. The \
                             way back continues",
                        )
                    }
                });
            }
            on_wait(problem.map_or(&trouble.cause, |problem| &problem.cause));
            self.way_back.tidelog.try_another();
            self.way_back.kafka.try_another();
            sleep(POLL_DELAY).await;
        }
    }

    async fn check(&mut self) -> Result<Returned> {
        let layout = self.way_back.layout(self.pattern).await?;
        let own = self.read_idle_offsets(&layout).await?;
        let copied = self.require_same_ends(&layout, &own).await?;
        self.require_same_groups(&own).await?;
        if self.unchanged.as_ref().is_none_or(|(_, since)| since.elapsed() < STANDSTILL) {
            return Err(Trouble::passing("records or commits have arrived in the last 5 s"));
        }
        self.require_unread_records(&layout, &own).await?;
        let inspections = self.way_back.inspect(&layout, Mode::Validate).await?;
        let began_at = Instant::now();
        let compared = self.compare(&layout, &own, &copied, &inspections).await;
        self.comparing += began_at.elapsed();
        compared?;
        // A client may have started, or a topic have appeared, during the comparison.
        let since = self.unchanged.as_ref().map(|(_, since)| *since);
        self.read_idle_offsets(&self.way_back.layout(self.pattern).await?).await?;
        if self.unchanged.as_ref().map(|(_, since)| *since) != since {
            return Err(Trouble::passing("records or commits still arrive"));
        }
        let mut changes = Vec::new();
        for (topic, inspection) in &inspections {
            let settings = settings::differing(&inspection.own, &inspection.kafka);
            if !settings.is_empty() {
                let advice = self.way_back.change_command(topic, &settings);
                changes.push(SettingChange { topic: topic.to_string(), settings, advice });
            }
        }
        let mut groups = BTreeSet::from_iter(own.groups.into_keys().map(|group| group.id));
        let staying_groups = self.way_back.return_moved_groups(&layout, &mut groups).await?;
        Ok(Returned {
            staying_groups,
            topics: layout.selection.topics.into_keys().collect(),
            partitions: own.ends.len(),
            groups: groups.into_iter().collect(),
            settings: changes,
        })
    }

    /// Reads this cluster's offsets, and fails if a client is still at work.
    async fn read_idle_offsets(&mut self, layout: &Layout) -> Result<Snapshot> {
        let tidelog = &self.way_back.tidelog;
        let is_selected = |topic: &str| layout.selection.topics.contains_key(topic);
        if let Some(topic) = layout.selection.topics.keys().find(|it| layout.shape(it)[0].is_none())
        {
            return Err(Trouble::passing(format!("Tidelog doesn't list the topic {topic}")));
        }
        let mut groups = BTreeMap::new();
        for (group, listed) in tidelog.all_groups(&layout.own, &is_selected).await? {
            let read = listed.offsets.keys().find(|name| is_selected(&name.topic));
            if let Some(name) = read.filter(|_| listed.has_members) {
                let cause = format!("the group {} still reads {} in Tidelog", group.id, name.topic);
                return Err(Trouble::passing(cause));
            }
            groups.insert(group, listed.offsets);
        }
        let topics = layout.selection.topics.keys();
        let names = Vec::from_iter(topics.flat_map(|topic| layout.own.partitions(topic)));
        let stable = tidelog.offsets(&layout.own, Lookup::LastStable, &names).await?;
        let ends = tidelog.offsets(&layout.own, Lookup::HighWatermark, &names).await?;
        let snapshot = Snapshot { began_at: Duration::ZERO, groups, ends }.within_logs();
        let is_same =
            |earlier: &Snapshot| earlier.ends == snapshot.ends && earlier.groups == snapshot.groups;
        if !self.unchanged.as_ref().is_some_and(|(earlier, _)| is_same(earlier)) {
            self.unchanged = Some((snapshot.clone(), Instant::now()));
        }
        match names.iter().find(|name| stable[*name] != snapshot.ends[*name]) {
            Some(name) => Err(Trouble::passing(format!(
                "{name} has an open transaction or new records in Tidelog"
            ))),
            None => Ok(snapshot),
        }
    }

    /// Returns the offsets of the way back's group, once they are the ends in both clusters.
    async fn require_same_ends(&self, layout: &Layout, own: &Snapshot) -> Result<GroupOffsets> {
        let WayBack { tidelog, kafka, mirror, .. } = self.way_back;
        for topic in layout.selection.topics.keys() {
            if let Some(trouble) = extra_partitions(topic, layout.shape(topic)) {
                return Err(trouble);
            }
        }
        let group = Group { id: way_back_group(mirror), is_share_group: false };
        let copied =
            async { tidelog.coordinator(&group.id).await?.group_offsets(&group, &|_| false).await };
        let copied = copied.await.inspect_err(|_| tidelog.forget_coordinator(&group.id))?;
        for (name, end) in &own.ends {
            let offset = copied.get(name).map(|committed| committed.offset);
            if offset != Some(*end) {
                let offset = offset.unwrap_or_default();
                let cause = format!("{name} is copied up to offset {offset}, and ends at {end}");
                return Err(Trouble::passing(cause));
            }
        }
        for lookup in [Lookup::LastStable, Lookup::LogEnd] {
            let ends = kafka.offsets(&layout.kafka, lookup, own.ends.keys()).await?;
            if let Some((name, end)) = ends.iter().find(|(name, end)| own.ends[*name] != **end) {
                let own_end = own.ends[name];
                let cause =
                    format!("{name} ends at offset {end} in Kafka, and at {own_end} in Tidelog");
                return Err(Trouble::passing(cause));
            }
        }
        Ok(copied)
    }

    async fn require_same_groups(&self, own: &Snapshot) -> Result<()> {
        let read =
            self.way_back.kafka.for_each_group(own.groups.keys(), async |coordinator, group| {
                coordinator.group_offsets(group, &|_| false).await
            });
        for (group, in_kafka) in read.await {
            let in_kafka = in_kafka?;
            let differs =
                |(name, committed): &(&PartitionName, _)| in_kafka.get(*name) != Some(*committed);
            if let Some((name, _)) = own.groups[group].iter().find(differs) {
                let cause =
                    format!("the group {} has another offset for {name} in Kafka", group.id);
                return Err(Trouble::passing(cause));
            }
        }
        Ok(())
    }

    /// Fails if Kafka has deleted records that a group could still read in this cluster.
    async fn require_unread_records(&self, layout: &Layout, own: &Snapshot) -> Result<()> {
        let WayBack { tidelog, kafka, .. } = self.way_back;
        let own_starts = tidelog.offsets(&layout.own, Lookup::Start, own.ends.keys()).await?;
        let kafka_starts = kafka.offsets(&layout.kafka, Lookup::Start, own.ends.keys()).await?;
        for (Group { id, .. }, offsets) in &own.groups {
            for (name, committed) in offsets {
                let start = kafka_starts[name];
                if (own_starts[name]..start).contains(&committed.offset) {
                    let cause = format!(
                        "the group {id} is at offset {} of {name}, and Kafka has deleted the \
                         records below {start}",
                        committed.offset
                    );
                    let remedy = "let the group read those in Tidelog first, or reset or delete it";
                    return Err(Trouble::lasting(cause, remedy));
                }
            }
        }
        Ok(())
    }

    /// The copier has checked the offset of every write. This reads each partition's last records
    /// again, and the keys of the partitions that compaction has overtaken.
    async fn compare(
        &mut self,
        layout: &Layout,
        own: &Snapshot,
        copied: &GroupOffsets,
        inspections: &Inspections,
    ) -> Result<()> {
        let way_back = self.way_back;
        let mut pairs = Vec::new();
        for (name, end) in &own.ends {
            let own = layout.own.log(Side::Tidelog, name)?;
            let kafka = layout.kafka.log(Side::Kafka, name)?;
            way_back.tidelog.broker(own.leader.broker).await?;
            way_back.kafka.broker(kafka.leader.broker).await?;
            pairs.push((LogPair { own, kafka }, *end));
        }
        let comparisons = pairs.iter().map(|(pair, end)| way_back.compare_last(layout, pair, *end));
        stream::iter(comparisons).buffered(COMPARISONS_IN_FLIGHT).try_collect::<Vec<()>>().await?;

        let mut tombstones = 0;
        for (pair, end) in &pairs {
            let name = &pair.own.name;
            let was_overtaken = copied[name].metadata.contains(COMPACTED)
                && is_compacted(&inspections[&name.topic].own);
            if !was_overtaken || self.equal_keys.get(name) == Some(end) {
                continue;
            }
            let keys = way_back.keys_only_in_kafka(pair, *end).await?;
            if keys.is_empty() {
                self.equal_keys.insert(name.clone(), *end);
            } else {
                way_back.delete_again(&pair.own, *end, &keys).await?;
                tombstones += keys.len() as u64;
            }
        }
        if tombstones > 0 {
            let text = format!(
                "{} again, which compaction had removed before they were copied",
                count(tombstones, "tombstone")
            );
            (way_back.log)("wrote", &text);
            return Err(Trouble::passing("Kafka still has deleted keys"));
        }
        Ok(())
    }
}

impl WayBack {
    /// An application may have moved before its input was promoted. Commits the offsets of such
    /// groups in Kafka if they have stopped, and adds them to `returned`. Returns the others.
    async fn return_moved_groups(
        &self,
        layout: &Layout,
        returned: &mut BTreeSet<String>,
    ) -> Result<Vec<String>> {
        let compared = self.controller.describe(true).await?.groups;
        let moved = compared.iter().filter(|group| group.state == GroupState::Moved);
        let moved = BTreeSet::from_iter(moved.map(|it| (it.group.as_str(), it.topic.as_str())));
        if moved.is_empty() {
            return Ok(Vec::new());
        }
        let unpromoted = self.controller.topics(None).await?.unpromoted;
        let mut staying = Vec::new();
        for (group, mut listed) in self.tidelog.all_groups(&layout.own, &|_| false).await? {
            listed.offsets.retain(|name, _| {
                moved.contains(&(&group.id, &name.topic))
                    && unpromoted.iter().any(|topic| **topic == *name.topic)
            });
            if listed.offsets.is_empty() {
                continue;
            }
            if listed.has_members {
                staying.push(group.id);
                continue;
            }
            self.kafka.forget_coordinator(&group.id);
            self.kafka.coordinator(&group.id).await?.commit(&group, &listed.offsets, None).await?;
            returned.insert(group.id);
        }
        Ok(staying)
    }

    async fn compare_last(&self, layout: &Layout, pair: &LogPair, end: Offset) -> Result<()> {
        let name = &pair.own.name;
        let tidelog = self.tidelog.broker(pair.own.leader.broker).await?;
        let kafka = self.kafka.broker(pair.kafka.leader.broker).await?;
        let cut_over = layout.cut_over(&name.topic, name.partition);
        let history = History { cut_over, is_unverified: false };
        let mut offset = rechecked_from(end);
        while offset < end {
            match pair.compare(&tidelog, &kafka, offset..end, history).await? {
                Comparison::Equal { up_to, .. } => offset = up_to,
                Comparison::Different(found) => return Err(found.in_partition(name, &self.mirror)),
            }
        }
        Ok(())
    }

    /// Returns the keys that have a value in Kafka, and no record at all in this cluster.
    async fn keys_only_in_kafka(&self, pair: &LogPair, end: Offset) -> Result<BTreeSet<Bytes>> {
        let leader = self.tidelog.broker(pair.own.leader.broker).await?;
        let start = leader.offset(Lookup::Start, &pair.own).await?;
        let hasher = RandomState::new();
        let mut own_keys = HashSet::new();
        read_all(&self.tidelog, &pair.own, start..end, |record| {
            own_keys.extend(record.key.map(|key| hasher.hash_one(key)));
        })
        .await?;
        let mut keys = BTreeSet::new();
        read_all(&self.kafka, &pair.kafka, start..end, |record| {
            let Some(key) = record.key.filter(|key| !own_keys.contains(&hasher.hash_one(key)))
            else {
                return;
            };
            match record.has_value {
                true => keys.insert(Bytes::copy_from_slice(&key)),
                false => keys.remove(&key),
            };
        })
        .await?;
        Ok(keys)
    }

    /// Writes tombstones for keys that this cluster no longer has, so that the copier copies them.
    async fn delete_again(&self, log: &Log, mut end: Offset, keys: &BTreeSet<Bytes>) -> Result<()> {
        let leader = self.tidelog.broker(log.leader.broker).await?;
        let now_ms = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |it| it.as_millis() as i64);
        let mut keys = keys.iter().peekable();
        while keys.peek().is_some() {
            // A producer that has come back may have given one of these keys a new value.
            if leader.offset(Lookup::HighWatermark, log).await? != end {
                return Err(Trouble::passing(format!("records still arrive in {}", log.name)));
            }
            let mut batch = BatchBuilder::new(now_ms);
            while let Some(key) = keys.next_if(|_| batch.bytes() < TOMBSTONE_BYTES_MAX) {
                batch.push(now_ms, Some(key), None);
                end = end.plus(1);
            }
            let response = leader.produce(&[(log.name.clone(), batch.build())]).await?.remove(0);
            let subject = format_args!("tombstones in {}", log.name);
            Side::Tidelog.check(response.error_code, subject, "Write on the topic")?;
        }
        Ok(())
    }
}

async fn read_all(
    brokers: &Brokers,
    log: &Log,
    mut offsets: Range<Offset>,
    mut visit: impl FnMut(Record),
) -> Result<()> {
    let leader = brokers.broker(log.leader.broker).await?;
    while !offsets.is_empty() {
        let mut slice = leader.read(log, offsets.start).await?;
        if slice.is_empty() {
            let cause = format!(
                "{} sends nothing at offset {} of {}",
                brokers.side, offsets.start, log.name
            );
            return Err(Trouble::passing(cause));
        }
        offsets.start = slice.offsets().end;
        let in_partition = |damage: Damage| damage.in_partition(brokers.side, &log.name);
        while let Some(record) = slice.take_record_below(offsets.end).map_err(in_partition)? {
            visit(record);
        }
    }
    Ok(())
}
