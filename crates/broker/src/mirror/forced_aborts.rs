//! Reads both logs for [`ForcedAborts`], on the leaders of promoted partitions, and records the
//! commits that a forced promotion has aborted.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tidelog_base::lock;
use tidelog_metadata::MetadataImage;
use tidelog_mirror::{cut_over::OWN_ABORT, forced_aborts::ForcedAborts};
use tidelog_types::{
    LeaderEpoch, Offset, TopicIdPartition, mirror::CopyProgress, transaction_messages::EndTxnMarker,
};
use tokio::time::{sleep, timeout};

use super::{
    Mirrors, RunningMirror,
    log_reader::{CompareError, Logs, Session, unreadable},
    rounds::CYCLE_INTERVAL,
};
use crate::partition::{Partition, replica_manager::Topic};

/// How long one partition is read at a time. A source may withhold its records without an error.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// One check of the promoted partitions that this node leads.
struct AbortCheck<'a> {
    mirrors: &'a Mirrors,
    mirror: &'a str,
    image: &'a MetadataImage,
    /// `None` until a partition needs it. A source that can't be reached is tried only once.
    session: Option<Result<Session, CompareError>>,
}

/// Records the lost commits of the partitions that this node leads. Never returns.
pub(super) async fn run(mirrors: Arc<Mirrors>, running: Arc<RunningMirror>) {
    let mut changes = mirrors.node.mirrors_changed.subscribe();
    let mut known = BTreeMap::new();
    loop {
        let is_finished = mirrors.check_forced_aborts(&running, &mut known).await;
        if is_finished {
            let _ = changes.changed().await; // the replica manager has the sender
        } else {
            sleep(CYCLE_INTERVAL).await;
        }
    }
}

impl Mirrors {
    /// Returns whether no partition needs another check.
    async fn check_forced_aborts(
        &self,
        running: &RunningMirror,
        known: &mut BTreeMap<TopicIdPartition, ForcedAborts>,
    ) -> bool {
        let image = self.node.image.load_full();
        let topics = Arc::clone(&self.node.replicas.topics());
        let mirror = running.name.as_str();
        let mut led = Vec::new();
        for (id, mirrored) in image.mirrors().topics_of(mirror) {
            // A stored promotion without `is_forced` may have been forced too.
            if mirrored.promoted_ms.is_some()
                && let Some(topic) = topics.with_id(id)
            {
                led.extend(topic.leaderships().map(|(partition, _)| (topic, partition)));
            }
        }
        let mut check = AbortCheck { mirrors: self, mirror, image: &image, session: None };
        let mut failed = Vec::new();
        let mut is_finished = true;
        for (topic, own) in led {
            let id = own.id();
            let Some(cut_over) = image.mirrors().partition(id).cut_over else { continue };
            let read = match known.remove(&id) {
                Some(aborts) => Ok(aborts),
                None => read_own_markers(own, cut_over.offset).await,
            };
            let result = match read {
                Ok(aborts) => check.decide(topic, own, known.entry(id).or_insert(aborts)).await,
                Err(error) => Err(error),
            };
            if let Err(error) = result {
                failed.extend(to_progress(own, cut_over.offset, &error));
            }
            is_finished &= known.get(&id).is_some_and(ForcedAborts::is_decided);
        }
        *lock(&running.unread_markers) = failed;
        is_finished
    }
}

impl AbortCheck<'_> {
    /// Reads the outcomes that are still unknown, and records a loss.
    async fn decide(
        &mut self,
        topic: &Topic,
        own: &Partition,
        aborts: &mut ForcedAborts,
    ) -> Result<(), CompareError> {
        if aborts.is_decided() {
            return Ok(());
        }
        let result = self.read_source(topic, own, aborts).await;
        if let Some(lost) = aborts.lost() {
            self.mirrors.node.losses.push(lost.to_loss(self.mirror, &topic.name, own.id()));
        }
        result
    }

    async fn read_source(
        &mut self,
        topic: &Topic,
        own: &Partition,
        aborts: &mut ForcedAborts,
    ) -> Result<(), CompareError> {
        let session = match self.session.take() {
            Some(session) => session,
            None => open(self.mirrors, self.image, self.mirror).await,
        };
        let session = self.session.insert(session).as_mut().map_err(|error| error.clone())?;
        let source_id = self.image.mirrors().topic(topic.id).map(|mirrored| mirrored.source_id);
        let is_deleted = match session.listing.topics.get(&topic.name) {
            None => true,
            Some(Ok(listed)) => Some(listed.id) != source_id,
            Some(Err(_)) => false,
        };
        if is_deleted {
            return Ok(()); // nothing is left to find
        }
        let mut logs = Logs::new(self.mirrors, self.image, session, topic, own)?;
        let read = timeout(READ_TIMEOUT, logs.read_outcomes(aborts)).await;
        let result = read.unwrap_or(Err(CompareError::SourceSlow));
        if result.is_err() {
            self.session = None;
        }
        result
    }
}

/// Lists the topics by name, so that a hidden one is an error.
async fn open(
    mirrors: &Mirrors,
    image: &MetadataImage,
    mirror: &str,
) -> Result<Session, CompareError> {
    let mut names = Vec::new();
    for (id, _) in image.mirrors().topics_of(mirror) {
        names.extend(image.topics().get_by_id(id).map(|topic| topic.shared_name()));
    }
    Session::open(mirrors, image, mirror, Some(names)).await
}

/// Describes a failure for the controller, unless this leader is too new to have tried.
fn to_progress(own: &Partition, cut_over: Offset, error: &CompareError) -> Option<CopyProgress> {
    let offsets = own.offsets(LeaderEpoch::NONE).ok()?;
    if offsets.last_stable_offset < cut_over {
        return None;
    }
    Some(CopyProgress {
        id: own.id(),
        log_start_offset: offsets.log_start_offset,
        last_stable_offset: cut_over,
        log_end_offset: cut_over,
        open_transactions: 0,
        source_end_offset: None,
        confirmed_epoch: LeaderEpoch::NONE,
        caught_up_ms: 0,
        error: Some(error.to_string()),
    })
}

impl Logs<'_> {
    /// Reads the source's log until all transactions are decided, or up to its last stable offset.
    pub async fn read_outcomes(&mut self, aborts: &mut ForcedAborts) -> Result<(), CompareError> {
        let source = self.source_offsets().await?;
        aborts.on_source_start(source.start);
        while let Some(from) = aborts.next_to_read(source.stable) {
            let page = self.read_source(from).await?;
            if page.batches.is_empty() {
                return Err(CompareError::NoRecords(from));
            }
            aborts.on_source_start(self.start);
            aborts.on_source_batches(&page.batches);
        }
        aborts.on_source_read(source.stable, source.end);
        Ok(())
    }
}

/// Finds the promotion's markers, which are the last batches below the cut-over offset.
pub(super) async fn read_own_markers(
    own: &Partition,
    cut_over: Offset,
) -> Result<ForcedAborts, CompareError> {
    if own.offsets(LeaderEpoch::NONE).map_err(unreadable)?.last_stable_offset < cut_over {
        return Err(CompareError::BelowCutOver(cut_over));
    }
    let mut aborts = ForcedAborts::new(cut_over);
    while aborts.copied_end() > own.log_start_offset() {
        let offset = aborts.copied_end().plus(-1);
        let mut disk_reads = usize::MAX;
        let mut range = own.stable_range(offset, aborts.copied_end()).map_err(unreadable)?;
        let read = own.read_batches(offset, &mut range, 1, &mut disk_reads).await;
        let marker = read.map_err(unreadable)?.into_iter().find(|entry| {
            entry.batch_header().base_offset == offset
                && EndTxnMarker::in_batch(entry) == Some(OWN_ABORT)
        });
        let Some(marker) = marker else { break };
        let aborted = range.aborts.iter().find(|aborted| aborted.marker_offset == offset);
        let first_offset = aborted.map_or(Offset::ZERO, |aborted| aborted.first_offset);
        aborts.on_own_marker(marker.batch_header().producer_id, first_offset);
    }
    Ok(aborts)
}
