//! Reads one partition's committed batches from both clusters, for the checks that compare them.

use std::{sync::Arc, time::Duration};

use tidelog_metadata::MetadataImage;
use tidelog_mirror::read_batch::ReadBatch;
use tidelog_replica::mirror_fetch::Unusable;
use tidelog_types::{BatchHeader, LeaderEpoch, Offset};
use tokio::time::sleep;

use super::{
    Mirrors, Source, SourceError, SourceFetch, SourceFetchResult, SourceListing, SourceOffsetKind,
    SourcePartition, SourceRecords, source_batches, source_state::list, verify::ComparisonSlot,
};
use crate::partition::{Partition, batch_reads::has_records_to_consume, replica_manager::Topic};

/// The attempts for one partition, and for one read that returns nothing.
pub(super) const ATTEMPTS: u32 = 3;
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(200);
const PAGE_BYTES: usize = 512 << 10;

/// A session with the source, and the mirror's topics there.
pub(super) struct Session {
    source: Box<dyn Source>,
    pub listing: SourceListing,
}

/// The two logs of one partition.
pub(super) struct Logs<'a> {
    pub mirrors: &'a Mirrors,
    /// Counts the bytes that are read from the source.
    pub slot: Option<&'a ComparisonSlot>,
    pub session: &'a mut dyn Source,
    pub source: SourcePartition,
    pub own: &'a Partition,
    /// The offset at which the comparison ends. It only ever falls.
    pub end: Offset,
    /// The highest log start offset that either side has shown.
    pub start: Offset,
    /// The offset after the last record that the source is known to have removed by compaction.
    pub compacted_below: Offset,
}

/// Consecutive batches of one log.
pub(super) struct Page {
    pub batches: Vec<ReadBatch>,
    /// The offset at which the next page begins.
    pub next: Offset,
    /// The log's last stable offset.
    pub stable_end: Offset,
}

/// The offsets of the source's log.
#[derive(Clone, Copy)]
pub(super) struct SourceOffsets {
    pub start: Offset,
    pub stable: Offset,
    pub end: Offset,
}

/// The reason why two logs could not be compared. The caller drops its session, and tries again.
#[derive(Debug, Clone, thiserror::Error)]
pub(super) enum CompareError {
    #[error("{0}")]
    Source(#[from] SourceError),
    #[error("the source is too slow")]
    SourceSlow,
    #[error("the source has sent no settings")]
    NoSettings,
    #[error("the source sends no records from offset {0}")]
    NoRecords(Offset),
    #[error("the source sends no records from offset {0}; its tiered storage may be slow")]
    RecordsWithheld(Offset),
    #[error("the source lacks offset {0}")]
    SourceLacksOffset(Offset),
    #[error("cannot read the source's records at offset {0}")]
    SourceRecordsUnusable(Offset),
    #[error("the source may yet commit a transaction that was aborted here")]
    TransactionUndecided,
    #[error(
        "the source has compacted records beyond the copy's last stable offset {0}; run the \
         command again once the mirror has caught up"
    )]
    CompactedBeyondCopy(Offset),
    #[error("the topic was deleted")]
    TopicDeleted,
    #[error("this cluster's log ends below its cut-over offset {0}")]
    BelowCutOver(Offset),
    #[error("cannot read this cluster's log: {0}")]
    OwnLogUnreadable(String),
    #[error("cannot read this cluster's log at offset {0}")]
    OwnLogEndsEarly(Offset),
    #[error("cannot decode the batch at offset {offset}: {cause}")]
    Undecodable { offset: Offset, cause: String },
    /// This node no longer leads the partition, or is stopping.
    #[error("{0}")]
    Interrupted(String),
}

impl Session {
    /// Opens a session, and lists these topics, or all.
    pub async fn open(
        mirrors: &Mirrors,
        image: &MetadataImage,
        mirror: &str,
        topics: Option<Vec<Arc<str>>>,
    ) -> Result<Session, CompareError> {
        let mut source = mirrors.sources.open(mirror);
        let listing = list(&mut *source, image, mirror, topics).await?;
        Ok(Session { source, listing })
    }
}

impl<'a> Logs<'a> {
    pub fn new(
        mirrors: &'a Mirrors,
        image: &MetadataImage,
        session: &'a mut Session,
        topic: &Topic,
        own: &'a Partition,
    ) -> Result<Logs<'a>, CompareError> {
        let mirrored = image.mirrors().topic(topic.id).ok_or(CompareError::TopicDeleted)?;
        let source =
            session.listing.partition(&topic.name, mirrored.source_id, own.id().partition)?;
        Ok(Logs {
            mirrors,
            slot: None,
            session: &mut *session.source,
            source,
            own,
            end: Offset(i64::MAX),
            start: Offset::ZERO,
            compacted_below: Offset::ZERO,
        })
    }

    /// Looks up the last stable offset first, so that it is not above the end.
    pub async fn source_offsets(&mut self) -> Result<SourceOffsets, CompareError> {
        let stable = self.source_offset(SourceOffsetKind::Stable).await?;
        let end = self.source_offset(SourceOffsetKind::End).await?;
        let start = self.source_offset(SourceOffsetKind::Start).await?;
        Ok(SourceOffsets { start, stable, end })
    }

    /// Reads from this offset, or from the source's log start if that is higher.
    pub async fn read_source(&mut self, from: Offset) -> Result<Page, CompareError> {
        let mut attempts = 0;
        loop {
            self.mirrors.await_quota().await;
            let from = from.max(self.start);
            let request = page_request(&self.source, from);
            match self.mirrors.fetch_within_quota(self.session, request).await?.pop() {
                Some(SourceFetchResult::Records(records)) => {
                    if let Some(slot) = self.slot {
                        slot.update(|progress| progress.bytes += records.batches.len() as u64);
                    }
                    self.start = self.start.max(records.log_start_offset);
                    let page = source_page(&records, from)?;
                    attempts += 1;
                    // A log may end in a gap, but a slow read returns nothing too.
                    if !page.batches.is_empty() || from >= page.stable_end || attempts >= ATTEMPTS {
                        return Ok(page);
                    }
                }
                Some(SourceFetchResult::OutOfRange) => {
                    let start = self.source_offset(SourceOffsetKind::Start).await?;
                    if start <= from {
                        return Err(CompareError::SourceLacksOffset(from));
                    }
                    self.start = start;
                }
                Some(SourceFetchResult::Failed(error)) => return Err(error.into()),
                Some(SourceFetchResult::Omitted) | None => sleep(RETRY_DELAY).await,
            }
        }
    }

    /// Reads from this offset, or from this cluster's log start if that is higher.
    pub async fn read_own(&mut self, from: Offset) -> Result<Page, CompareError> {
        let offsets = self.own.offsets(LeaderEpoch::NONE).map_err(unreadable)?;
        self.start = self.start.max(offsets.log_start_offset);
        let from = from.max(offsets.log_start_offset);
        let stable_end = offsets.last_stable_offset;
        let mut range = self.own.stable_range(from, stable_end).map_err(unreadable)?;
        let mut disk_reads = usize::MAX;
        let read = self.own.read_batches(from, &mut range, PAGE_BYTES, &mut disk_reads).await;
        let entries = read.map_err(unreadable)?;
        let next =
            entries.last().map_or(range.end_offset, |last| last.batch_header().next_offset());
        if next <= from && from < stable_end {
            return Err(CompareError::OwnLogEndsEarly(from));
        }
        let batches = entries.into_iter().map(|entry| {
            let is_committed = has_records_to_consume(&entry.batch_header(), &range.aborts);
            ReadBatch { entry, is_committed }
        });
        Ok(Page { batches: batches.collect(), next, stable_end })
    }

    async fn source_offset(&mut self, kind: SourceOffsetKind) -> Result<Offset, SourceError> {
        let mut results = self.session.offsets(kind, vec![self.source.clone()]).await?;
        results.pop().unwrap_or(Ok(Offset::ZERO))
    }
}

impl Page {
    pub fn headers(&self) -> Vec<BatchHeader> {
        self.batches.iter().map(|batch| batch.entry.batch_header()).collect()
    }
}

pub(super) fn unreadable(error: impl std::error::Error) -> CompareError {
    CompareError::OwnLogUnreadable(error.to_string())
}

/// Returns the request for one page of committed batches.
pub(super) fn page_request(source: &SourcePartition, from: Offset) -> SourceFetch {
    SourceFetch {
        partitions: vec![(source.clone(), from)],
        bytes_max: PAGE_BYTES,
        wait: Duration::ZERO,
        is_read_committed: true,
    }
}

/// Returns the valid batches of the response to a [`page_request`].
pub(super) fn source_page(records: &SourceRecords, from: Offset) -> Result<Page, CompareError> {
    let (entries, unusable) = source_batches::split(records, i64::MAX);
    let stable_end = records.last_stable_offset;
    let next = match (entries.last(), unusable) {
        // The next page begins with an unusable batch, and reports it.
        (Some(last), _) if last.batch_header().next_offset() > from => {
            last.batch_header().next_offset()
        }
        (None, None) => stable_end,
        (None, Some(Unusable::Invalid(cause))) => return Err(SourceError(cause).into()),
        (Some(_), _) | (None, Some(Unusable::Unsupported(_))) => {
            return Err(CompareError::SourceRecordsUnusable(from));
        }
    };
    Ok(Page { batches: ReadBatch::from_response(entries, &records.aborted), next, stable_end })
}
