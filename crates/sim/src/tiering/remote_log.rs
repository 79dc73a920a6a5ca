//! The model of one partition's remote log, decoded from the store as each change is committed.

use std::collections::BTreeMap;

use bytes::Bytes;
use tidelog_metadata::MetadataImage;
use tidelog_remote::{Extent, ObjectKind, manifest::extents_from};
use tidelog_types::{
    Entry, Offset, TopicIdPartition, remote_log::RemoteLog,
    transaction_messages::AbortedTransaction,
};

use super::{StoreModel, objects::blocks_of};
use crate::{
    committed_log::{CommittedLog, TrueTime},
    situation_coverage::{Situation, reach},
    transactions::model::replica_checks::{check_aborts, check_delivered},
    violation::{Check, ensure},
};

/// A partition's remote log in the newest metadata, and all batches that it has ever had.
#[derive(Default)]
pub struct RemoteLogModel {
    pub log: RemoteLog,
    /// The chunks that end above the start.
    pub chunks: Vec<Extent>,
    /// By base offset. Retention removes nothing here.
    batches: BTreeMap<Offset, Entry>,
    /// The batches and aborts of the blocks that have yet to be compared with the committed log.
    uncompared: Vec<(Vec<Entry>, Vec<AbortedTransaction>)>,
}

impl RemoteLogModel {
    /// Checks that a new state of the remote log only adds chunks at the end, raises the start, and
    /// replaces damaged chunks.
    pub(super) fn on_metadata(
        &mut self,
        id: TopicIdPartition,
        metadata: &MetadataImage,
        objects: &mut StoreModel,
        committed_log: &mut CommittedLog,
        time: TrueTime,
    ) {
        let log = metadata.remote().log(id).unwrap_or_default();
        let before = std::mem::replace(&mut self.log, log);
        if log == before {
            return;
        }
        let chunks = objects.chunks(metadata, id, log);
        let mut kept = extents_from(&self.chunks, log.start).to_vec();
        for (old, new) in kept.iter_mut().zip(&chunks) {
            let has_same_offsets = new.start == old.start && new.end == old.end;
            if new.id != old.id && has_same_offsets && objects.store.is_damaged(old.id) {
                self.read_chunk(new, &objects.read(metadata, (id, ObjectKind::Chunk, new.id)));
                old.clone_from(new);
            }
        }
        ensure!(
            Check::RemoteRecords,
            log.start >= before.start && log.end() >= before.end() && chunks.starts_with(&kept),
            "{committed_log}: {log:?} doesn't continue {before:?}"
        );
        if log.start > committed_log.log_start_offset.max(committed_log.deletable_below) {
            reach(Situation::RemoteRetention);
        }
        committed_log.check_log_start(format_args!("the remote log"), log.start, time);
        let mut end = kept.last().map_or(log.start, |chunk| chunk.end);
        for chunk in &chunks[kept.len()..] {
            // A replica may have applied the topic's retention before the topic became tiered.
            ensure!(
                Check::RemoteRecords,
                chunk.start <= end.max(committed_log.log_start_offset),
                "{committed_log}: the remote log lacks offsets {end}..{}",
                chunk.start
            );
            self.read_chunk(chunk, &objects.read(metadata, (id, ObjectKind::Chunk, chunk.id)));
            end = chunk.end;
        }
        let last = self.batches.values().next_back().map(Entry::batch_header);
        let last = last.map(|header| (header.next_offset(), header.leader_epoch));
        ensure!(
            Check::RemoteRecords,
            end == log.end() && log.records.is_none_or(|it| last == Some((it.end, it.last_epoch))),
            "{committed_log}: the metadata has {log:?}, and the chunks end with {last:?}"
        );
        self.chunks = chunks;
    }

    /// Checks that the new blocks have the committed batches, and list their aborts.
    pub(super) fn compare(&mut self, log: &CommittedLog) {
        if log.committed_end < log.high_watermark {
            return; // a flipped bit hides some batches from the model for now
        }
        for (batches, aborts) in self.uncompared.drain(..) {
            batches.iter().for_each(|batch| log.check_uploaded(batch));
            let name = format_args!("{log}: the remote log");
            check_aborts(name, &log.transactions, &batches, &aborts);
            check_delivered(name, &log.transactions, &batches, aborts);
        }
    }

    /// Returns the uploaded batches that start below `end`.
    pub fn batches_below(&self, end: Offset) -> impl Iterator<Item = &Entry> {
        self.batches.range(..end).map(|(_, batch)| batch)
    }

    /// Returns whether a batch differs from the uploaded one that has its first offset.
    pub fn contradicts(&self, batch: &Entry) -> bool {
        let base_offset = batch.batch_header().base_offset;
        let uploaded = self.batches.range(..=base_offset).next_back().map(|(_, batch)| batch);
        uploaded.is_some_and(|it| it.batch_header().next_offset() > base_offset && it != batch)
    }

    fn read_chunk(&mut self, chunk: &Extent, object: &Bytes) {
        let mut next = chunk.start;
        for block in blocks_of(chunk, object) {
            let batches = block.read(Offset::ZERO..block.end(), usize::MAX, true);
            let aborts = block.aborts_from(next).collect();
            for batch in &batches {
                let header = batch.batch_header();
                // DeleteRecords may put the start inside a batch.
                let follows = header.base_offset == next
                    || next == chunk.start
                        && (header.base_offset..header.next_offset()).contains(&next);
                ensure!(
                    Check::RemoteRecords,
                    follows && !self.contradicts(batch),
                    "{chunk:?} has {header:?} at offset {next}"
                );
                next = header.next_offset();
                self.batches.insert(header.base_offset, batch.clone());
            }
            self.uncompared.push((batches, aborts));
        }
    }
}
