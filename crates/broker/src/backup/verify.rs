//! Reads all records of a restore point, and checks them against their checksums.
//!
//! Each request reads for a few seconds. The client passes the cursor on, so no node keeps state.

use std::{collections::BTreeSet, ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use tidelog_metadata::{MetadataImage, is_internal_topic};
use tidelog_protocol::extensions::backup::{DamagedOffsets, Verified, VerifyCursor};
use tidelog_remote::{
    Extent, keys, log_copy::LogCopy, manifest::extents_from, restore_point::RestorePoint,
};
use tidelog_types::{
    Offset, TopicIdPartition, Uuid,
    backup::{DamagedRange, PeerBackupRequest, RestoreSource},
    recorded_loss::LossChange,
    remote_log::{ObjectId, RemoteLog},
};
use tokio::time::{Instant, timeout};

use super::{
    Backups, Rejection,
    loss_reports::{backup_damage, backup_key},
    unavailable,
};
use crate::{
    common::concurrently::concurrently,
    remote_store::{Activity, LogFolder, RemoteError},
};

/// The time after which a request begins no further read.
const READ_TIME: Duration = Duration::from_secs(2);
/// How long a request that has found damage waits for the point that replaces it.
const POINT_WAIT: Duration = Duration::from_millis(500);
/// How many partitions are read at once, as far as memory allows.
const PARTITIONS_IN_FLIGHT: usize = 16;
/// The most partitions that one request begins.
const PARTITIONS_MAX: usize = 4096;

/// A partition of the point that is verified.
#[derive(Clone, Copy)]
struct SelectedPartition<'a> {
    topic: &'a str,
    id: TopicIdPartition,
    copy: &'a LogCopy,
}

/// How far a request has read a partition.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CheckProgress {
    Finished,
    OutOfTime,
}

/// The verification of one partition.
struct PartitionCheck<'a> {
    topic: &'a str,
    id: TopicIdPartition,
    copy: &'a LogCopy,
    /// The offset at which this request began to read.
    first_offset: Offset,
    /// The offset below which all is read.
    offset: Offset,
    bytes: u64,
    damage: Vec<Damage>,
}

/// A missing or damaged object.
struct Damage {
    /// The offsets that can't be restored from it.
    lost: Vec<Range<Offset>>,
    /// The offsets that the damage itself covers. A restore may have to give up more, or fewer.
    unreadable: Vec<Range<Offset>>,
    /// `None` for an object of a remote log.
    pack: Option<ObjectId>,
    error: RemoteError,
}

impl Backups {
    /// Continues the verification of a point, or of what the restore of one of its topics reads.
    pub async fn verify(
        self: &Arc<Backups>,
        source: &RestoreSource,
        cursor: VerifyCursor,
    ) -> Result<Verified, Rejection> {
        let point = self.read(&source.prefix, source.point).await?;
        let partitions = select_partitions(source, &point);
        let deadline = Instant::now() + READ_TIME;
        let count = partitions.len();
        let mut begun = cursor.begun;
        let mut next = cursor.next.min(count);
        begun.retain(|(index, _)| *index < next);
        begun.truncate(PARTITIONS_IN_FLIGHT);
        let new = (next..count).take(PARTITIONS_MAX).take_while(|_| Instant::now() < deadline);
        let work = begun.into_iter().chain(new.map(|index| (index, 0)));
        let check = |(index, offset): (usize, i64)| {
            let SelectedPartition { topic, id, copy } = partitions[index];
            let offset = Offset(offset);
            let mut check = PartitionCheck {
                topic,
                id,
                copy,
                first_offset: offset,
                offset,
                bytes: 0,
                damage: Vec::new(),
            };
            async move { (index, self.check(&source.prefix, &mut check, deadline).await, check) }
        };
        let mut verified = Verified::default();
        let mut begun = Vec::new();
        let mut packs = BTreeSet::new();
        for (index, result, check) in concurrently(work, PARTITIONS_IN_FLIGHT, check).await {
            next = next.max(index + 1);
            verified.bytes += check.bytes;
            self.record(source, &check, result == Ok(CheckProgress::Finished));
            match result {
                Ok(CheckProgress::Finished) => {}
                Ok(CheckProgress::OutOfTime) => begun.push((index, check.offset.0)),
                Err(error) => return Err(unavailable(&error)),
            }
            for Damage { error, .. } in &check.damage {
                verified.damage.push(format!("{}-{}: {error}", check.topic, check.id.partition));
            }
            verified.damaged_offsets.extend(check.damaged_offsets());
            packs.extend(check.damage.iter().filter_map(|damage| damage.pack));
        }
        verified.damage.dedup(); // a pack has several pieces
        if is_own_backup(source, &self.node.image.load()) {
            self.replace_packs(&source.prefix, packs).await;
        }
        if next < count || !begun.is_empty() {
            verified.cursor = Some(VerifyCursor { begun, next });
        }
        Ok(verified)
    }

    /// Reads a partition's remote log and then its pieces, and at least one object.
    async fn check(
        &self,
        prefix: &str,
        check: &mut PartitionCheck<'_>,
        deadline: Instant,
    ) -> Result<CheckProgress, RemoteError> {
        let store = &self.store;
        let copy = check.copy;
        let is_late = |check: &PartitionCheck<'_>| check.bytes > 0 && Instant::now() >= deadline;
        let folder = store.folder_under(prefix, check.id);
        let remote = copy.remote.unwrap_or_default();
        let extents = check.readable_extents(&folder).await?;
        for chunk in extents.iter().filter(|extent| !extent.is_page()) {
            if is_late(check) {
                return Ok(CheckProgress::OutOfTime);
            }
            let _memory = store.transfers.reserve(chunk.index.end).await;
            if let (parts, Some(error)) = folder.check_chunk(chunk, remote.start).await? {
                let lost = check.offset.max(remote.start)..chunk.end;
                let damaged = parts.into_iter().filter(|part| part.block.is_err());
                let unreadable = damaged.map(|part| part.offsets).collect();
                check.damage.push(Damage::in_remote_log(lost, unreadable, error));
            }
            check.offset = chunk.end;
            check.bytes += chunk.bytes;
        }
        for piece in copy.pieces_from(check.offset) {
            if is_late(check) {
                return Ok(CheckProgress::OutOfTime);
            }
            let read = store.read_piece(prefix, piece.range, copy.offsets_of(piece)).await?;
            if let Some((error, lost)) = read.damage {
                let unreadable = vec![copy.offsets_of(piece)];
                let pack = Some(piece.range.pack);
                check.damage.push(Damage { lost, unreadable, pack, error });
            }
            check.offset = piece.end;
            check.bytes += piece.range.bytes;
        }
        Ok(CheckProgress::Finished)
    }

    /// Records what a check has found in this cluster's backup, or in the remote log of a topic
    /// that this cluster has. What is intact in a point from after the damage is repaired.
    fn record(&self, source: &RestoreSource, check: &PartitionCheck<'_>, is_finished: bool) {
        let image = self.node.image.load();
        let losses = &self.node.losses;
        let PartitionCheck { topic, id, .. } = *check;
        let is_own = is_own_backup(source, &image);
        let checked_end = if is_finished { check.copy.end } else { check.offset };
        let checked = check.first_offset..checked_end;
        if is_own {
            self.store.forget_acknowledged_damage(&image, id, checked.clone());
        }
        for Damage { unreadable, pack, error, .. } in &check.damage {
            for offsets in unreadable {
                // Damage in a remote log that this cluster still has is a loss of that topic.
                let mut is_in_log = false;
                if pack.is_none() {
                    let error = error.clone().affecting(offsets.clone());
                    is_in_log = self.store.record_failed_read(&image, id, &error);
                }
                if is_own && !is_in_log {
                    losses.push(backup_damage(topic, id, offsets.clone(), error));
                }
            }
            if is_own {
                let activity = if pack.is_some() { Activity::Backup } else { Activity::Read };
                self.store.health.log(activity, &format!("{topic}-{}", id.partition), error);
            }
        }
        let key = backup_key(topic, id);
        let is_recent = image.backup().chain().complete == Some(source.point)
            || image.loss(&key).is_some_and(|loss| loss.last_ms < source.point.time_ms);
        if is_own && is_recent && source.point.is_complete && check.damage.is_empty() {
            losses.push(LossChange::Repaired { key, offsets: Some(checked) });
        }
    }

    /// Has the records of these damaged packs copied again.
    async fn replace_packs(self: &Arc<Backups>, prefix: &str, packs: BTreeSet<ObjectId>) {
        let store = &self.store;
        if packs.is_empty() {
            return;
        }
        for pack in packs {
            let marked = store.mark(&keys::damage_marker(prefix, pack), Bytes::new()).await;
            store.health.record(
                Activity::Backup,
                "recording which objects are damaged",
                marked.as_ref().err(),
            );
        }
        // If this request is lost, the markers take effect at a later point.
        let request = self.send_to_controller(PeerBackupRequest::CreatePoint { after: None });
        let _ = timeout(POINT_WAIT, request).await;
    }
}

impl Damage {
    fn in_remote_log(
        offsets: Range<Offset>,
        unreadable: Vec<Range<Offset>>,
        error: RemoteError,
    ) -> Damage {
        Damage {
            error: error.affecting(offsets.clone()),
            lost: vec![offsets],
            unreadable,
            pack: None,
        }
    }
}

impl PartitionCheck<'_> {
    /// Returns the unread pages and chunks of the remote log, behind any damage of its indexes.
    async fn readable_extents(
        &mut self,
        folder: &LogFolder<'_>,
    ) -> Result<Vec<Extent>, RemoteError> {
        let remote = self.copy.remote.unwrap_or_default();
        loop {
            let rest = remote.starting_at(self.offset);
            let error = match folder.extents(rest).await {
                Err(error) if error.is_damage() => error,
                read => return read,
            };
            let unreadable = damaged_indexes(folder, rest).await?;
            let Some(last) = unreadable.last() else { return Err(error) };
            // A remote log can only lose its start, so all before the damage goes too.
            self.offset = last.end;
            self.damage.push(Damage::in_remote_log(remote.start..self.offset, unreadable, error));
        }
    }

    /// Returns the damaged offsets. Those of consecutive objects in one tier are one range.
    fn damaged_offsets(&self) -> Vec<DamagedOffsets> {
        let remote_start = self.copy.remote.unwrap_or_default().start;
        let mut all = Vec::new();
        for tier in self.damage.chunk_by(|a, b| a.pack.is_none() == b.pack.is_none()) {
            let is_remote_log = tier[0].pack.is_none();
            let lost = Vec::from_iter(tier.iter().flat_map(|damage| &damage.lost));
            for adjacent in lost.chunk_by(|a, b| a.end == b.start) {
                let start = adjacent[0].start;
                all.push(DamagedOffsets {
                    topic: self.topic.to_owned(),
                    topic_id: self.id.topic_id.to_string(),
                    partition: self.id.partition,
                    start: start.0,
                    end: adjacent[adjacent.len() - 1].end.0,
                    blocks_consumers: is_remote_log && start > remote_start,
                });
            }
        }
        all
    }
}

/// Parses the damage that a client passes back.
pub(crate) fn to_ranges(damage: &[DamagedOffsets]) -> Result<Vec<DamagedRange>, Rejection> {
    let invalid = || Rejection::invalid("the request has an invalid range");
    let mut ranges = Vec::new();
    for &DamagedOffsets { ref topic_id, partition, start, end, .. } in damage {
        let topic_id = Uuid::parse(topic_id).ok_or_else(invalid)?;
        if start < 0 || start >= end {
            return Err(invalid());
        }
        let id = TopicIdPartition { topic_id, partition };
        ranges.push(DamagedRange { id, start: Offset(start), end: Offset(end) });
    }
    Ok(ranges)
}

/// Returns the partitions that a restore of `source` would read. A cursor counts them.
fn select_partitions<'a>(
    source: &RestoreSource,
    point: &'a RestorePoint,
) -> Vec<SelectedPartition<'a>> {
    let mut selected = Vec::new();
    for (id, backup) in point.partitions() {
        let topic = point.topics[&id.topic_id].name.as_str();
        let is_needed = match &source.topic {
            Some((wanted, _)) => *wanted == id.topic_id || is_internal_topic(topic),
            None => true,
        };
        if is_needed {
            selected.push(SelectedPartition { topic, id, copy: &backup.copy });
        }
    }
    selected
}

fn is_own_backup(source: &RestoreSource, image: &MetadataImage) -> bool {
    image.remote().store().is_some_and(|state| state.prefix == source.prefix)
}

/// Returns the offsets whose manifest or page is unreadable, in order.
async fn damaged_indexes(
    folder: &LogFolder<'_>,
    log: RemoteLog,
) -> Result<Vec<Range<Offset>>, RemoteError> {
    let all = log.start..log.end();
    let mut damaged = Vec::new();
    let Some(id) = log.manifest() else { return Ok(damaged) };
    let manifest = match folder.manifest(id).await {
        Err(error) if error.is_damage() => return Ok(vec![all]),
        read => read?,
    };
    for page in extents_from(&manifest.extents, log.start).iter().filter(|extent| extent.is_page())
    {
        match folder.page(page).await {
            Ok(_) => {}
            Err(error) if error.is_damage() => damaged.push(page.start..page.end),
            Err(error) => return Err(error),
        }
    }
    Ok(damaged)
}
