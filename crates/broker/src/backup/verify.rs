//! Reads all records of a restore point, and checks them against their checksums.
//!
//! Each request reads for a few seconds. The client passes the cursor on, so no node keeps state.

use std::{collections::BTreeSet, iter::repeat, ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use tidelog_metadata::is_internal_topic;
use tidelog_protocol::backup_tagged_field::{DamagedOffsets, Verified, VerifyCursor};
use tidelog_remote::{
    Block, ChunkIndex, Extent, FormatError, keys,
    log_copy::LogCopy,
    manifest::{decode_page, extents_from},
};
use tidelog_types::{
    ErrorCode, Offset, TopicIdPartition, Uuid,
    backup::{DamagedRange, PeerBackupRequest, RestoreSource},
    remote_log::{ObjectId, RemoteLog},
};
use tokio::time::{Instant, timeout};

use super::{Backups, Rejection, unavailable};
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
/// The most partitions that one request begins. It bounds the damage that a response lists.
const PARTITIONS_MAX: usize = 4096;

/// The verification of one partition.
struct PartitionCheck<'a> {
    id: TopicIdPartition,
    copy: &'a LogCopy,
    /// The offset below which all is read.
    offset: Offset,
    bytes: u64,
    damage: Vec<Damage>,
}

/// A missing or damaged object.
struct Damage {
    /// The offsets that can't be restored from it.
    lost: Vec<Range<Offset>>,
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
        let (deadline, count) = (Instant::now() + READ_TIME, partitions.len());
        let (mut begun, mut next) = (cursor.begun, cursor.next.min(count));
        begun.retain(|(index, _)| *index < next);
        begun.truncate(PARTITIONS_IN_FLIGHT);
        let new = (next..count).take(PARTITIONS_MAX).take_while(|_| Instant::now() < deadline);
        let work = begun.into_iter().chain(new.map(|index| (index, 0)));
        let check = |(index, offset): (usize, i64)| {
            let ((id, backup), offset) = (partitions[index], Offset(offset));
            let mut check =
                PartitionCheck { id, copy: &backup.copy, offset, bytes: 0, damage: Vec::new() };
            async move { (index, self.check(&source.prefix, &mut check, deadline).await, check) }
        };
        let (mut verified, mut begun, mut damaged) = (Verified::default(), Vec::new(), Vec::new());
        for (index, result, check) in concurrently(work, PARTITIONS_IN_FLIGHT, check).await {
            (next, verified.bytes) = (next.max(index + 1), verified.bytes + check.bytes);
            if !result.map_err(|error| unavailable(&error))? {
                begun.push((index, check.offset.0));
            }
            if let Some(first) = check.damage.first() {
                let name = format!("{}-{}", topic_of(check.id), check.id.partition);
                verified.damage.push(format!("{name}: {}", first.error));
                verified.damaged_offsets.extend(check.damaged_offsets(topic_of(check.id)));
                damaged.push((name, check));
            }
        }
        if self.node.image.load().remote().store().is_some_and(|it| it.prefix == source.prefix) {
            self.report_damage(&source.prefix, &damaged).await;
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
        let (store, copy) = (&self.store, check.copy);
        let is_late = |check: &PartitionCheck<'_>| check.bytes > 0 && Instant::now() >= deadline;
        let (folder, remote) =
            (store.folder_under(prefix, check.id), copy.remote.unwrap_or_default());
        let extents = loop {
            let rest = remote.starting_at(check.offset);
            match folder.extents(rest).await {
                Ok(extents) => break extents,
                Err(error) if error.is_damage() => {
                    // A remote log can only lose its start, so all before the damage goes too.
                    let end = damaged_index_end(&folder, rest).await?;
                    let end = end.ok_or_else(|| error.clone())?;
                    check.damage.push(Damage::in_remote_log(remote.start..end, error));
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
            let read = folder.read(chunk.kind, chunk.id, None, |it| check_chunk(chunk, &it)).await;
            match read {
                Err(error) if error.is_damage() => {
                    let lost = check.offset.max(remote.start)..chunk.end;
                    check.damage.push(Damage::in_remote_log(lost, error));
                }
                other => other?,
            }
            (check.offset, check.bytes) = (chunk.end, check.bytes + chunk.bytes);
        }
        for piece in copy.pieces_from(check.offset) {
            if is_late(check) {
                return Ok(false);
            }
            let read = store.read_piece(prefix, piece.range, copy.offsets_of(piece)).await?;
            if let Some((error, lost)) = read.damage {
                check.damage.push(Damage { lost, pack: Some(piece.range.pack), error });
            }
            (check.offset, check.bytes) = (piece.end, check.bytes + piece.range.bytes);
        }
        Ok(true)
    }

    /// Shows damage of this cluster's own backup in the node's report, and has it copied again.
    async fn report_damage(
        self: &Arc<Backups>,
        prefix: &str,
        damaged: &[(String, PartitionCheck<'_>)],
    ) {
        let (store, mut packs) = (&self.store, BTreeSet::new());
        for (name, check) in damaged {
            for Damage { pack, error, lost } in &check.damage {
                let activity = if pack.is_some() { Activity::Backup } else { Activity::Read };
                store.health.record(activity, name, Some(error));
                packs.extend(*pack);
                let reader = self.node.replicas.tiering_link().reader.as_ref();
                if let Some((reader, offsets)) = reader.zip(lost.first()).filter(|_| pack.is_none())
                {
                    reader.watch_damage(check.id, offsets.clone());
                }
            }
        }
        if packs.is_empty() {
            return;
        }
        for pack in packs {
            let marked = store.put(&keys::damage_marker(prefix, pack), Vec::new()).await;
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
    fn in_remote_log(offsets: Range<Offset>, error: RemoteError) -> Damage {
        Damage { error: error.affecting(offsets.clone()), lost: vec![offsets], pack: None }
    }
}

impl PartitionCheck<'_> {
    /// Returns the damaged offsets. Those of consecutive objects in one tier are one range.
    fn damaged_offsets(&self, topic: &str) -> Vec<DamagedOffsets> {
        let ranges =
            self.damage.iter().flat_map(|it| it.lost.iter().zip(repeat(it.pack.is_none())));
        let ranges = Vec::from_iter(ranges);
        let remote_start = self.copy.remote.unwrap_or_default().start;
        let runs = ranges.chunk_by(|a, b| (a.0.end, a.1) == (b.0.start, b.1));
        Vec::from_iter(runs.map(|run| {
            let (Range { start, .. }, is_tiered) = run[0];
            DamagedOffsets {
                topic: topic.to_owned(),
                topic_id: self.id.topic_id.to_string(),
                partition: self.id.partition,
                start: start.0,
                end: run[run.len() - 1].0.end.0,
                blocks_consumers: is_tiered && *start > remote_start,
            }
        }))
    }
}

/// Parses the damage that a client passes back.
pub(crate) fn to_ranges(damage: &[DamagedOffsets]) -> Result<Vec<DamagedRange>, Rejection> {
    let parse = |it: &DamagedOffsets| {
        let id = TopicIdPartition { topic_id: Uuid::parse(&it.topic_id)?, partition: it.partition };
        let range = DamagedRange { id, start: Offset(it.start), end: Offset(it.end) };
        (0..it.end).contains(&it.start).then_some(range)
    };
    let invalid = || (ErrorCode::InvalidRequest, "the request has an invalid range".to_owned());
    damage.iter().map(|it| parse(it).ok_or_else(invalid)).collect()
}

/// Returns the end of the records whose manifest or last damaged page is unreadable, or `None` if
/// all of those can be read now.
async fn damaged_index_end(
    folder: &LogFolder<'_>,
    log: RemoteLog,
) -> Result<Option<Offset>, RemoteError> {
    let Some(id) = log.manifest() else { return Ok(None) };
    let manifest = match folder.manifest(id).await {
        Err(error) if error.is_damage() => return Ok(Some(log.end())),
        read => read?,
    };
    for page in extents_from(&manifest.extents, log.start).iter().rev().filter(|it| it.is_page()) {
        match folder.read(page.kind, page.id, None, |bytes| decode_page(page, &bytes)).await {
            Err(error) if error.is_damage() => return Ok(Some(page.end)),
            read => drop(read?),
        }
    }
    Ok(None)
}

fn check_chunk(chunk: &Extent, bytes: &Bytes) -> Result<(), FormatError> {
    if (bytes.len() as u64) < chunk.index.end {
        return Err(FormatError::Damaged("it is too short"));
    }
    let part = |range: &Range<u64>| bytes.slice(range.start as usize..range.end as usize);
    let index = ChunkIndex::decode(chunk, &part(&chunk.index))?;
    index
        .blocks()
        .iter()
        .try_for_each(|block| Block::decode(block, part(&block.position)).map(drop))
}
