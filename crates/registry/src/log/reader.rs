//! Replays the topic into memory, on demand and whenever it grows.

use std::{
    sync::RwLockWriteGuard,
    time::{Duration, Instant},
};

use tidelog_base::lock;
use tidelog_client::request_builders::OffsetSpec;
use tidelog_protocol::batch::{record_iterator::Records, validation::split};
use tidelog_types::{BatchHeader, Entry, Principal};
use tokio::time::sleep;
use tracing::{info, warn};

use super::{
    Author, AwaitedBatch, FIRST_PRODUCER_ID, Log, MisplacedBatch, Obstacle, Outage, Replayed,
    Round, USER_HEADER,
};
use crate::{
    health::wall_ms,
    loss::{self, Loss},
    state::{State, StoredRecord, UnreadableRecord},
    topic::{Location, Position},
};

/// The delay after a failed round, and that between two looks for a missing or failing topic.
const ROUND_BACKOFF: Duration = Duration::from_millis(50);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often `status` learns what prevents writes, and whether records were deleted.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// How many earlier states are kept, because the topic has lost some of their ids.
const LOSSES_MAX: usize = 4;
/// The size limit of a decompressed batch.
const BATCH_BYTES_MAX: usize = 64 << 20;

impl Log {
    /// Runs one round for all callers of [`Log::catch_up`] that are waiting when it begins.
    pub async fn read_on_demand(&self) {
        // A load replaces the served state only once it is complete.
        let mut loading = None;
        loop {
            self.demand.notified().await;
            let started = Instant::now();
            let failure = self.run_round(&mut loading).await.err();
            let has_failed = failure.is_some();
            self.last_round.send_modify(|round| {
                let since = round.outage.as_ref().map_or(started, |outage| outage.since);
                *round = Round { started, outage: failure.map(|reason| Outage { since, reason }) };
            });
            if has_failed {
                sleep(ROUND_BACKOFF).await;
            }
        }
    }

    /// Follows the topic between requests, because a read by id doesn't wait for the log.
    pub async fn follow(&self) {
        let mut last_check: Option<Instant> = None;
        loop {
            // A round locates the topic again, and reports a failure.
            let location = self.topic.locate().await.unwrap_or(None);
            let is_idle = location.is_none() && self.knows_absence();
            let is_current = is_idle || self.catch_up().await.is_ok();
            if is_current && last_check.is_none_or(|time| time.elapsed() >= CHECK_INTERVAL) {
                last_check = Some(Instant::now());
                // A failed check shows in the response to a write.
                let obstacle = self.find_obstacle(location.as_ref()).await;
                let is_owner = matches!(obstacle, Ok(None | Some(Obstacle::WrongSettings(_))));
                if is_owner {
                    self.store_bound().await;
                }
                self.check_losses(location.as_ref()).await;
            }
            let position = self.replayed().as_ref().map(|replayed| replayed.position);
            let has_waited = match (location, position) {
                (Some(location), Some(position)) if is_current => {
                    self.topic.wait_for_records(&location, position).await.is_ok()
                }
                _ => false,
            };
            if !has_waited {
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Returns whether the last round has found no topic, and another one would learn nothing.
    fn knows_absence(&self) -> bool {
        let is_absent =
            self.replayed().as_ref().is_some_and(|replayed| replayed.topic_id.is_none());
        let is_healthy = self.last_round.borrow().outage.is_none();
        is_absent && is_healthy && self.has_compared_bound()
    }

    /// Forgets the losses that have ended, and loads the topic again if it has lost its start.
    async fn check_losses(&self, location: Option<&Location>) {
        if let Some(Replayed { state, losses, .. }) = &mut *self.served() {
            self.update_losses(losses, state);
        }
        let Some(location) = location else { return };
        let Ok(start) = self.topic.offset(location, OffsetSpec::Start).await else { return };
        if let Some(replayed) = self.served().as_mut()
            && replayed.start_offset < start
        {
            replayed.is_trimmed = true;
            self.demand.notify_one();
        }
    }

    async fn run_round(&self, loading: &mut Option<Replayed>) -> Result<(), String> {
        let history = self.history()?;
        let location = self.topic.locate().await?;
        self.read_to_end(location.as_ref(), loading).await?;
        self.compare_with(history, location.as_ref());
        Ok(())
    }

    async fn read_to_end(
        &self,
        location: Option<&Location>,
        loading: &mut Option<Replayed>,
    ) -> Result<(), String> {
        let Some(location) = location else {
            self.topic.confirm_absence().await?;
            *loading = None;
            self.serve(Replayed::new(None, 0));
            return Ok(());
        };
        let end = self.topic.offset(location, OffsetSpec::End).await?;
        if loading.is_none() && self.advance(location, end).await? {
            return Ok(());
        }
        // A load that an earlier round has begun continues, unless the topic was replaced.
        if loading.as_ref().is_none_or(|replayed| replayed.topic_id != Some(location.id)) {
            let start = self.topic.offset(location, OffsetSpec::Start).await?;
            *loading = Some(Replayed::new(Some(location.id), start));
        }
        while let Some(replayed) = loading.as_mut()
            && replayed.position.offset < end
        {
            match self.next_batches(location, replayed.position, end).await? {
                Some(batches) => batches.iter().for_each(|batch| self.replay(replayed, batch)),
                None => *loading = None,
            }
        }
        self.serve(loading.take().ok_or("its log was truncated during the load")?);
        Ok(())
    }

    /// Applies the new batches to the served state. Returns false if that must be loaded again.
    async fn advance(&self, location: &Location, end: i64) -> Result<bool, String> {
        let mut position = match &*self.replayed() {
            Some(served) if served.topic_id == Some(location.id) && !served.is_trimmed => {
                served.position
            }
            _ => return Ok(false),
        };
        // Even at the end, the fetch shows whether an unclean election has replaced records.
        loop {
            let Some(batches) = self.next_batches(location, position, end).await? else {
                let topic = &self.topic.config.topic;
                let offset = position.offset;
                warn!(
                    topic,
                    offset, "the schema registry's log has lost records; loading it again"
                );
                return Ok(false);
            };
            for batch in batches {
                // Compaction may have removed a tombstone that this node has not seen.
                let header = batch.batch_header();
                if header.base_offset.0 != position.offset || has_gaps(&header) {
                    return Ok(false);
                }
                let mut served = self.served();
                let replayed = served.as_mut().expect("only the reader replaces the state");
                self.replay(replayed, &batch);
                position = replayed.position;
            }
            if position.offset >= end {
                return Ok(true);
            }
        }
    }

    /// Returns `None` if the log no longer has what the reader has read.
    async fn next_batches(
        &self,
        location: &Location,
        from: Position,
        end: i64,
    ) -> Result<Option<Vec<Entry>>, String> {
        let Some(bytes) = self.topic.fetch(location, from).await? else { return Ok(None) };
        let batches = Vec::from_iter(split(bytes));
        if batches.is_empty() && from.offset < end {
            return Err(format!("its leader returns no records at offset {}", from.offset));
        }
        Ok(Some(batches))
    }

    fn replay(&self, replayed: &mut Replayed, batch: &Entry) {
        let header = batch.batch_header();
        let offset = header.base_offset.0;
        let records = match records_of(batch) {
            Ok(records) => records,
            Err(why) => {
                let key = format!("batch {offset}").into();
                replayed.state.unreadable.insert(key, UnreadableRecord { offset, why });
                Vec::new()
            }
        };
        // Tidelog's own records may have Redpanda's keys too, but only the records of other
        // writers can have lost a race.
        let is_foreign = header.producer_id.0 < FIRST_PRODUCER_ID;
        let unread = records.iter().filter(|record| record.offset >= replayed.position.offset);
        for record in unread {
            if is_foreign && replayed.races.has_lost(record) {
                replayed.state.reserve_id(record);
            } else {
                replayed.state.replay(record);
            }
        }
        replayed.position =
            Position { offset: header.next_offset().0, leader_epoch: header.leader_epoch.0 };

        let planned_offset = header.producer_id.0.saturating_sub(FIRST_PRODUCER_ID);
        if (0..offset).contains(&planned_offset) {
            let timestamp_ms = header.max_timestamp;
            replayed.misplaced = Some(MisplacedBatch { planned_offset, offset, timestamp_ms });
        }
        if let Some(awaited) = lock(&self.awaited).as_mut()
            && replayed.topic_id == Some(awaited.topic_id)
            && offset == awaited.offset
        {
            awaited.author = Some(author_of(&records, planned_offset, awaited));
        }
    }

    fn serve(&self, mut replayed: Replayed) {
        let topic = &self.topic.config.topic;
        let topic_id = replayed.topic_id;
        let versions = replayed.state.versions.len();
        let mut served = self.served();
        let id_before = served.as_ref().and_then(|before| before.topic_id);
        if let Some(before) = served.take() {
            self.find_losses(before, &mut replayed);
        }
        *served = Some(replayed);
        drop(served);
        match id_before {
            Some(id) if Some(id) != topic_id => {
                warn!(topic, "the schema registry's topic was deleted or replaced");
            }
            None if topic_id.is_some() => info!(topic, versions, "loaded the schema registry"),
            _ => {}
        }
    }

    /// Hands what this node knew before a load on to the new state.
    fn find_losses(&self, before: Replayed, after: &mut Replayed) {
        let is_replaced =
            before.topic_id != after.topic_id || before.start_offset < after.start_offset;
        let bound = before.state.kept_bound();
        let mut losses = before.losses;
        after.evidence = before.evidence;
        after.missed_bound = before.missed_bound;
        let key = loss::key_of(&self.topic.config.topic, bound, after.start_offset);
        let found = Loss::find(key, before.state, &mut after.state, is_replaced, wall_ms());
        if let Some(loss) = found {
            after.evidence.bound = after.evidence.bound.merge(bound);
            losses.push(loss);
        }
        self.update_losses(&mut losses, &after.state);
        after.losses = losses.split_off(losses.len().saturating_sub(LOSSES_MAX));
    }

    /// Reports the losses and their repairs, and drops those whose schemas are no longer served.
    fn update_losses(&self, losses: &mut Vec<Loss>, current: &State) {
        losses.retain_mut(|loss| {
            let is_served = loss.update(current, wall_ms());
            for change in loss.changes(current) {
                self.topic.config.metadata.change_losses(change);
            }
            is_served
        });
    }

    pub(super) fn served(&self) -> RwLockWriteGuard<'_, Option<Replayed>> {
        self.replayed.write().expect("a replay must not panic")
    }
}

/// Decides who has written the batch that the log has at the awaited offset.
fn author_of(records: &[StoredRecord], planned_offset: i64, awaited: &AwaitedBatch) -> Author {
    if planned_offset != awaited.offset {
        return Author::Foreign;
    }
    let stored = records.iter().map(|record| (&record.key, &record.value));
    let sent = awaited.records.iter().map(|(key, value)| (key, value));
    if stored.eq(sent) { Author::Own } else { Author::OtherNode }
}

fn has_gaps(header: &BatchHeader) -> bool {
    header.records_count <= header.last_offset_delta
}

/// Aborted records count, as they do for Confluent's registry.
fn records_of(batch: &Entry) -> Result<Vec<StoredRecord>, String> {
    if batch.batch_header().is_control() {
        return Ok(Vec::new());
    }
    let records = Records::open(batch, BATCH_BYTES_MAX).map_err(|why| why.to_string())?;
    let mut stored = Vec::new();
    for record in records.keyed() {
        let record = record.map_err(|why| why.to_string())?;
        let user = match record.headers.iter().find(|(name, _)| name == USER_HEADER) {
            Some((_, Some(value))) => str::from_utf8(&value).ok().and_then(Principal::parse),
            _ => None,
        };
        stored.push(StoredRecord {
            offset: record.info.offset.0,
            timestamp_ms: record.info.timestamp_ms,
            key: record.key.unwrap_or_default(),
            value: record.value,
            user,
        });
    }
    Ok(stored)
}
