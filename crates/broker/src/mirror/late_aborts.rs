//! Reads the source beyond the cut-over offsets, up to the first batch that is not aborted.
//!
//! Aborted transactions raise the end offset, but are no loss. What is not read counts as one.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use tidelog_metadata::MetadataImage;
use tidelog_types::{
    Entry, LeaderEpoch, Offset, TopicIdPartition,
    transaction_messages::{EndTxnMarker, TransactionResult},
};
use tokio::time::timeout;

use super::{
    Mirrors, Source, SourceFetch, SourceFetchResult, SourcePartition,
    log_comparison::{PAGE_BYTES, source_page},
    snapshot::{SourceLog, SourceState, list},
};

/// How long one cycle reads. The next one continues.
const READ_TIME: Duration = Duration::from_secs(3);

/// The progress in each promoted partition.
#[derive(Default)]
pub(super) struct LateAborts(BTreeMap<TopicIdPartition, AbortScan>);

struct AbortScan {
    /// The offsets that have only aborted records and their markers.
    aborted: Range<Offset>,
    /// Whether the next offset has, or may have had, something else.
    is_finished: bool,
    /// The source's leader epoch at the last cycle.
    leader_epoch: LeaderEpoch,
}

/// A partition with offsets that are not read yet.
struct UnreadLog {
    id: TopicIdPartition,
    source: SourcePartition,
    end: Offset,
}

impl LateAborts {
    /// Returns the first offset from `from` on that is not known to be aborted.
    pub fn skip(&self, id: TopicIdPartition, from: Offset) -> Offset {
        let scan = self.0.get(&id).filter(|scan| scan.aborted.contains(&from));
        scan.map_or(from, |scan| scan.aborted.end)
    }

    pub async fn update(
        &mut self,
        mirrors: &Mirrors,
        (image, mirror): (&MetadataImage, &str),
        state: &SourceState,
    ) {
        let unread = self.find_unread(image, mirror, state);
        if unread.is_empty() {
            return;
        }
        // In a session of its own, because the timeout may interrupt a call.
        let read = async {
            let mut session = mirrors.sources.open(mirror);
            list(&mut *session, image, mirror, None).await.ok()?;
            for log in &unread {
                self.0.get_mut(&log.id)?.read(mirrors, &mut *session, log).await?;
            }
            Some(())
        };
        let _ = timeout(READ_TIME, read).await;
    }

    fn find_unread(
        &mut self,
        image: &MetadataImage,
        mirror: &str,
        state: &SourceState,
    ) -> Vec<UnreadLog> {
        self.0.retain(|id, _| image.mirrors().topic(id.topic_id).is_some());
        let mut unread = Vec::new();
        for (topic_id, mirrored) in image.mirrors().topics_of(mirror) {
            let Some(topic) = image.topics().get_by_id(topic_id) else { continue };
            let name = topic.shared_name();
            unread.extend(state.logs_of(&name).filter_map(|(partition, log)| {
                let id = TopicIdPartition { topic_id, partition };
                let log = log.as_ref().ok()?;
                let first = image.mirrors().partition(id).cut_over?.offset.max(log.start);
                let source =
                    state.listing.partition((&name, mirrored.source_id), partition).ok()?;
                let scan = self.0.entry(id).or_insert_with(|| AbortScan::new(first, log));
                scan.on_source_log(first, log);
                scan.must_read(log.end).then_some(UnreadLog { id, source, end: log.end })
            }));
        }
        unread
    }
}

impl AbortScan {
    fn new(first: Offset, log: &SourceLog) -> AbortScan {
        AbortScan { aborted: first..first, is_finished: false, leader_epoch: log.leader_epoch }
    }

    /// `first` is the first offset beyond the cut-over offset that the source still has.
    fn on_source_log(&mut self, first: Offset, log: &SourceLog) {
        if !(self.aborted.start..=self.aborted.end).contains(&first) {
            *self = AbortScan::new(first, log);
        } else if self.leader_epoch != log.leader_epoch {
            // An unclean election may have replaced the batches.
            *self = AbortScan { aborted: self.aborted.start..first, ..AbortScan::new(first, log) };
        }
    }

    fn must_read(&self, end: Offset) -> bool {
        !self.is_finished && self.aborted.end < end
    }

    /// Reads up to the last stable offset. Returns `None` if the session has failed.
    async fn read(
        &mut self,
        mirrors: &Mirrors,
        session: &mut dyn Source,
        log: &UnreadLog,
    ) -> Option<()> {
        while self.must_read(log.end) {
            mirrors.await_quota().await;
            let partitions = vec![(log.source.clone(), self.aborted.end)];
            let bytes_max = PAGE_BYTES;
            let wait = Duration::ZERO;
            let request = SourceFetch { partitions, bytes_max, wait, is_read_committed: true };
            let result = mirrors.fetch_within_quota(session, request).await.ok()?.pop();
            let Some(SourceFetchResult::Records(records)) = result else { break };
            match source_page(&records, self.aborted.end) {
                Ok(page) if !page.batches.is_empty() => self.on_batches(&page.batches),
                Ok(_) | Err(_) => break,
            }
        }
        Some(())
    }

    /// Takes the next batches, each with whether its records are committed.
    fn on_batches(&mut self, batches: &[(Entry, bool)]) {
        for (entry, is_committed) in batches {
            let batch = entry.batch_header();
            let marker = EndTxnMarker::in_batch(entry);
            self.is_finished = *is_committed
                || batch.base_offset > self.aborted.end
                || marker.is_some_and(|it| it.result == TransactionResult::Commit);
            if self.is_finished {
                return;
            }
            self.aborted.end = self.aborted.end.max(batch.next_offset());
        }
    }
}
