//! Reads all records of a restore point, and checks them against their checksums.
//!
//! Each request reads for a few seconds. The client passes the cursor on, so no node keeps state.

use std::{collections::BTreeSet, ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use tidelog_metadata::is_internal_topic;
use tidelog_protocol::extensions::backup::{DamagedOffsets, Verified, VerifyCursor};
use tidelog_remote::{keys, log_copy::LogCopy, manifest::extents_from};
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

/// The verification of one partition.
struct PartitionCheck<'a> {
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
        let topic_of = |id: TopicIdPartition| point.topics[&id.topic_id].name.as_str();
        let partitions = Vec::from_iter(point.partitions().filter(|(id, _)| {
            source.topic.as_ref().is_none_or(|(wanted, _)| *wanted == id.topic_id)
                || is_internal_topic(topic_of(*id))
        }));
        let deadline = Instant::now() + READ_TIME;
        let count = partitions.len();
        let mut begun = cursor.begun;
        let mut next = cursor.next.min(count);
        begun.retain(|(index, _)| *index < next);
        begun.truncate(PARTITIONS_IN_FLIGHT);
        let new = (next..count).take(PARTITIONS_MAX).take_while(|_| Instant::now() < deadline);
        let work = begun.into_iter().chain(new.map(|index| (index, 0)));
        let check = |(index, offset): (usize, i64)| {
            let (id, backup) = partitions[index];
            let offset = Offset(offset);
            let mut check = PartitionCheck {
                id,
                copy: &backup.copy,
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
            self.record(source, topic_of(check.id), &check, result == Ok(true));
            if !result.map_err(|error| unavailable(&error))? {
                begun.push((index, check.offset.0));
            }
            let name = format!("{}-{}", topic_of(check.id), check.id.partition);
            verified.damage.extend(check.damage.iter().map(|it| format!("{name}: {}", it.error)));
            verified.damaged_offsets.extend(check.damaged_offsets(topic_of(check.id)));
            packs.extend(check.damage.iter().filter_map(|damage| damage.pack));
        }
        verified.damage.dedup(); // a pack has several pieces
        if self.node.image.load().remote().store().is_some_and(|it| it.prefix == source.prefix) {
            self.replace_packs(&source.prefix, packs).await;
        }
        verified.cursor =
            (next < count || !begun.is_empty()).then_some(VerifyCursor { begun, next });
        Ok(verified)
    }

    /// Reads at least one object. Returns whether the partition has no more.
    async fn check(
        &self,
        prefix: &str,
        check: &mut PartitionCheck<'_>,
        deadline: Instant,
    ) -> Result<bool, RemoteError> {
        let store = &self.store;
        let copy = check.copy;
        let is_late = |check: &PartitionCheck<'_>| check.bytes > 0 && Instant::now() >= deadline;
        let folder = store.folder_under(prefix, check.id);
        let remote = copy.remote.unwrap_or_default();
        let extents = loop {
            let rest = remote.starting_at(check.offset);
            match folder.extents(rest).await {
                Ok(extents) => break extents,
                Err(error) if error.is_damage() => {
                    // A remote log can only lose its start, so all before the damage goes too.
                    let unreadable = damaged_indexes(&folder, rest).await?;
                    let end = unreadable.last().ok_or_else(|| error.clone())?.end;
                    check.damage.push(Damage::in_remote_log(remote.start..end, unreadable, error));
                    check.offset = end;
                }
                Err(error) => return Err(error),
            }
        };
        for chunk in extents.iter().filter(|extent| !extent.is_page()) {
            if is_late(check) {
                return Ok(false);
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
                return Ok(false);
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
        Ok(true)
    }

    /// Records what a check has found in this cluster's backup, or in the remote log of a topic
    /// that this cluster has. What is intact in a point from after the damage is repaired.
    fn record(
        &self,
        source: &RestoreSource,
        topic: &str,
        check: &PartitionCheck<'_>,
        is_finished: bool,
    ) {
        let image = self.node.image.load();
        let losses = &self.node.losses;
        let id = check.id;
        let is_own = image.remote().store().is_some_and(|it| it.prefix == source.prefix);
        let checked = check.first_offset..if is_finished { check.copy.end } else { check.offset };
        if is_own {
            self.store.forget_acknowledged_damage(&image, id, checked.clone());
        }
        for Damage { unreadable, pack, error, .. } in &check.damage {
            for offsets in unreadable {
                let is_in_log = pack.is_none()
                    && self.store.record_failed_read(
                        &image,
                        id,
                        &error.clone().affecting(offsets.clone()),
                    );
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
    /// Returns the damaged offsets. Those of consecutive objects in one tier are one range.
    fn damaged_offsets(&self, topic: &str) -> Vec<DamagedOffsets> {
        let remote_start = self.copy.remote.unwrap_or_default().start;
        let mut all = Vec::new();
        for tier in self.damage.chunk_by(|a, b| a.pack.is_none() == b.pack.is_none()) {
            let lost = Vec::from_iter(tier.iter().flat_map(|damage| &damage.lost));
            all.extend(lost.chunk_by(|a, b| a.end == b.start).map(|run| DamagedOffsets {
                topic: topic.to_owned(),
                topic_id: self.id.topic_id.to_string(),
                partition: self.id.partition,
                start: run[0].start.0,
                end: run[run.len() - 1].end.0,
                blocks_consumers: tier[0].pack.is_none() && run[0].start > remote_start,
            }));
        }
        all
    }
}

/// Parses the damage that a client passes back.
pub(crate) fn to_ranges(damage: &[DamagedOffsets]) -> Result<Vec<DamagedRange>, Rejection> {
    let parse = |it: &DamagedOffsets| {
        let id = TopicIdPartition { topic_id: Uuid::parse(&it.topic_id)?, partition: it.partition };
        let range = DamagedRange { id, start: Offset(it.start), end: Offset(it.end) };
        (0..it.end).contains(&it.start).then_some(range)
    };
    let invalid = || Rejection::invalid("the request has an invalid range");
    damage.iter().map(|it| parse(it).ok_or_else(invalid)).collect()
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
    for page in extents_from(&manifest.extents, log.start).iter().filter(|it| it.is_page()) {
        match folder.page(page).await {
            Err(error) if error.is_damage() => damaged.push(page.start..page.end),
            read => drop(read?),
        }
    }
    Ok(damaged)
}
