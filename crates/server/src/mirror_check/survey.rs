//! Reads Kafka's settings, and observes its partitions for a while.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tidelog_admin::log_dirs::LogDirs;
use tidelog_broker::mirror::{
    KnownGroups, Source as _, SourceError, SourceFetch, SourceFetchResult, SourceGroup,
    SourceListing, SourceOffsetKind, SourcePartition, TopicSelection,
};
use tidelog_protocol::batch::validation::split;
use tidelog_types::{Offset, batch_header::field};
use tokio::time::{Instant, sleep};

use super::{
    findings::{FindingKind, Findings},
    load::{Load, Observation, PartitionChange, Sample, choose_samples},
};
use crate::mirror_source::Session;

/// How much of a partition's new batches a sample reads.
const SAMPLE_BYTES: usize = 256 << 10;
const RATES: &str = "The rates";
const SHAPES: &str = "The sizes of batches";

/// What the command has learned about Kafka.
pub(super) struct Survey {
    pub cluster_id: String,
    pub findings: Findings,
    pub load: Load,
}

/// A session, and what it has found so far.
struct Surveyor {
    session: Session,
    findings: Findings,
}

/// The partitions' ends and the replicas' sizes, each with the time of its response.
struct Snapshot {
    ends: Vec<Option<Offset>>,
    ends_at: Instant,
    sizes: Option<LogDirs>,
    sizes_at: Instant,
}

impl Survey {
    /// Fails only if Kafka lists no topics. Anything else that it withholds becomes a finding.
    pub async fn run(
        mut session: Session,
        selection: &TopicSelection,
        duration: Duration,
    ) -> Result<Survey, SourceError> {
        let mut listing = session.topics(None).await?;
        listing.topics.retain(|topic, _| selection.matches(topic));
        let mut surveyor = Surveyor { session, findings: Findings::default() };
        surveyor.findings.check_listing(&listing);
        let partitions = surveyor.with_leaders(&listing);

        let first = surveyor.snapshot(&partitions).await;
        let measuring = sleep(duration);
        surveyor.check_settings(&listing).await;
        let groups = surveyor.check_groups(&listing, first.sizes.is_some()).await;
        measuring.await;
        let last = surveyor.snapshot(&partitions).await;
        surveyor.find_hidden_topics(&listing, selection, &last);

        let change = |(index, partition)| to_change(partition, index, &first, &last);
        let changes = Vec::from_iter(partitions.iter().enumerate().map(change));
        let mut samples = Vec::new();
        for (index, weight) in choose_samples(&changes) {
            let Some(offset) = first.ends[index] else { continue };
            samples.extend(surveyor.sample(&partitions[index], offset, weight).await);
        }
        let observation = Observation {
            offsets_time: last.ends_at - first.ends_at,
            sizes_time: last.sizes_at - first.sizes_at,
            changes,
            samples,
        };
        let load = Load::of(&listing, &observation, groups.as_deref());
        Ok(Survey { cluster_id: listing.cluster_id, findings: surveyor.findings, load })
    }
}

impl Surveyor {
    /// Returns the partitions that have a leader.
    fn with_leaders(&mut self, listing: &SourceListing) -> Vec<SourcePartition> {
        let mut partitions = Vec::new();
        for (name, topic) in &listing.topics {
            let Ok(topic) = topic else { continue };
            for (index, _) in (0..).zip(&topic.partitions) {
                match listing.partition(name, topic.id, index) {
                    Ok(partition) => partitions.push(partition),
                    Err(_) => self.findings.add(
                        FindingKind::Unknown,
                        "The load leaves out these partitions, which have no leader",
                        [format!("{name}-{index}")],
                    ),
                }
            }
        }
        partitions
    }

    async fn snapshot(&mut self, partitions: &[SourcePartition]) -> Snapshot {
        let offsets = self.session.offsets(SourceOffsetKind::End, partitions.to_vec()).await;
        let ends_at = Instant::now();
        let mut ends = vec![None; partitions.len()];
        let offsets = self.findings.known(RATES, offsets).unwrap_or_default();
        for ((end, partition), offset) in ends.iter_mut().zip(partitions).zip(offsets) {
            *end = self.findings.known_of_topic(RATES, &partition.topic, offset);
        }
        let sizes = self.session.log_dirs().await;
        let sizes = self.findings.known("The stored and written bytes", sizes);
        Snapshot { ends, ends_at, sizes, sizes_at: Instant::now() }
    }

    async fn check_settings(&mut self, listing: &SourceListing) {
        let (session, findings) = (&mut self.session, &mut self.findings);
        let brokers = findings.known("The brokers' settings", session.broker_settings().await);
        for (id, settings) in brokers.unwrap_or_default() {
            findings.check_broker(id, &settings);
        }
        let names = Vec::from_iter(listing.topics.keys().cloned());
        let subject = "The topics' settings";
        let configs = findings.known(subject, session.configs(names.clone()).await);
        for (name, configs) in names.iter().zip(configs.unwrap_or_default()) {
            if let Some(configs) = findings.known_of_topic(subject, name, configs)
                && let Ok(topic) = listing.topic(name)
            {
                findings.check_topic(name, topic, &configs);
            }
        }
        if let Some(access) = findings.known("ACLs, quotas and users", session.any_access().await) {
            findings.check_access(&access);
        }
    }

    /// Returns the groups, unless some may be missing.
    async fn check_groups(
        &mut self,
        listing: &SourceListing,
        may_describe_cluster: bool,
    ) -> Option<Vec<SourceGroup>> {
        let groups = self.session.groups(KnownGroups::new()).await;
        let groups = self.findings.known("The groups", groups)?;
        self.findings.check_groups(listing, &groups, &self.session.denied_settings);
        if !may_describe_cluster {
            let text = "Groups may be missing: Kafka lists all of them only for a user with the \
                        right Describe on the cluster";
            self.findings.add_general(FindingKind::Unknown, text);
            return None;
        }
        groups.iter().all(|group| !group.is_denied).then_some(groups)
    }

    /// Kafka silently omits topics from its metadata, but not from its directories.
    fn find_hidden_topics(
        &mut self,
        listing: &SourceListing,
        selection: &TopicSelection,
        snapshot: &Snapshot,
    ) {
        let brokers = snapshot.sizes.iter().flat_map(|sizes| sizes.brokers.values());
        let replicas = brokers.flat_map(|broker| broker.replicas.keys());
        let mut hidden = BTreeSet::from_iter(replicas.map(|(topic, _)| topic.as_str()));
        hidden.retain(|topic| selection.matches(topic) && !listing.topics.contains_key(*topic));
        let text = "The check leaves out these topics; unless they are new, grant the user the \
                    right Describe on them";
        self.findings.add(FindingKind::Unknown, text, hidden);
    }

    /// Reads the headers of a partition's batches from `offset` on.
    async fn sample(
        &mut self,
        partition: &SourcePartition,
        offset: Offset,
        weight: u32,
    ) -> Option<Sample> {
        let fetch = SourceFetch {
            partitions: vec![(partition.clone(), offset)],
            bytes_max: SAMPLE_BYTES,
            wait: Duration::ZERO,
            is_read_committed: false,
        };
        let fetched = self.session.fetch(fetch).await;
        let records = match self.findings.known(SHAPES, fetched)?.pop()? {
            SourceFetchResult::Records(records) => Ok(records),
            SourceFetchResult::Failed(error) => Err(error),
            SourceFetchResult::OutOfRange => Err(SourceError("Kafka has deleted them".into())),
            SourceFetchResult::Omitted => Err(SourceError("the user exceeds a quota".into())),
        };
        let batches = self.findings.known_of_topic(SHAPES, &partition.topic, records)?.batches;
        if matches!(batches.get(field::MAGIC), Some(0 | 1)) {
            let text = "A mirror can't copy the old record format that these topics receive";
            self.findings.add(FindingKind::Refused, text, [&partition.topic]);
            return None;
        }
        Some(Sample { weight, headers: split(batches).map(|it| it.batch_header()).collect() })
    }
}

fn to_change(
    partition: &SourcePartition,
    index: usize,
    first: &Snapshot,
    last: &Snapshot,
) -> PartitionChange {
    let key = (partition.topic.to_string(), partition.partition);
    let size_in =
        |snapshot: &Snapshot| snapshot.sizes.as_ref()?.replica_bytes(partition.leader.0, &key);
    let ends = first.ends[index].zip(last.ends[index]);
    PartitionChange {
        topic: Arc::clone(&partition.topic),
        new_offsets: ends.and_then(|(first, last)| u64::try_from(last.0 - first.0).ok()),
        first_bytes: size_in(first),
        last_bytes: size_in(last),
    }
}
