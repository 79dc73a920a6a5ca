//! Searches one partition for a time: the log's reader thread finds the batches that may hold the
//! record, and the broker's walker opens them. Where none has it, the search goes on behind them.

use std::sync::Arc;

use tidelog_protocol::records::{first_at_or_after, with_max_timestamp};
use tidelog_types::{Entry, ErrorCode, Offset};
use tidelog_wal::{ColdReply, ReadError};
use tokio::sync::oneshot;

use super::Place;
use crate::{
    api::record_walker::{RecordWalker, WalkerRoom},
    common::decompression_limits::OPENED_BYTES_MAX,
    partition::{Partition, error_codes},
};

/// Bytes of small batches that a search may have opened at one time.
const BATCHES_BYTES: usize = 1 << 20;

/// The record that is wanted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Sought {
    /// The first of this time or later.
    AtOrAfter(i64),
    /// The latest, the first of equals (KIP-734).
    Latest,
}

/// A search among a partition's records.
pub(super) struct Search {
    pub(super) partition: Arc<Partition>,
    pub(super) sought: Sought,
    pub(super) from: Offset,
    pub(super) upper: Offset,
    pub(super) unsettled: Option<Unsettled>,
    /// The topic's largest batch.
    pub(super) batch_bytes_max: usize,
    /// The latest record in front of `from`.
    pub(super) before: Option<Place>,
}

/// A new leader's high watermark has not reached the start of its epoch yet (KIP-207). Only a
/// record below it is a result: consumers may have read further at the previous leader.
#[derive(Debug, Clone, Copy)]
pub(super) struct Unsettled {
    pub(super) readable_end: Offset,
    /// The response to any other result.
    pub(super) refusal: ErrorCode,
}

impl Unsettled {
    fn check(self, place: Place) -> Result<Place, ErrorCode> {
        if (0..self.readable_end.0).contains(&place.offset) { Ok(place) } else { Err(self.refusal) }
    }
}

/// What a look at some batches leads to.
enum Step {
    Found(Place),
    /// The record may lie behind them.
    GoesOn(Search),
}

/// Tells a client what was found, unless it has gone: then nothing is searched for or opened.
struct SearchReply {
    sender: oneshot::Sender<Result<Step, ErrorCode>>,
    walker: RecordWalker,
    room: WalkerRoom,
    search: Search,
}

impl Search {
    /// Looks until the place is known. Dropping this ends the search.
    pub(super) async fn run(mut self, walker: RecordWalker) -> Result<Place, ErrorCode> {
        let unsettled = self.unsettled;
        loop {
            // Room for the batches comes before they are read, so that none has to be given up.
            let room = walker.enter(self.batch_bytes_max.max(BATCHES_BYTES)).await;
            let (sender, step) = oneshot::channel();
            self.look(sender, walker.clone(), room);
            // A thread is gone, or the log is closing.
            match step.await.unwrap_or(Err(ErrorCode::RequestTimedOut))? {
                Step::Found(place) => return unsettled.map_or(Ok(place), |it| it.check(place)),
                Step::GoesOn(search) => self = search,
            }
        }
    }

    fn look(
        self,
        sender: oneshot::Sender<Result<Step, ErrorCode>>,
        walker: RecordWalker,
        room: WalkerRoom,
    ) {
        let log = self.partition.log().clone();
        let Search { sought, from, upper, .. } = self;
        let done = Box::new(SearchReply { sender, walker, room, search: self });
        match sought {
            Sought::AtOrAfter(timestamp_ms) => {
                log.find_by_timestamp(timestamp_ms, from, upper, done);
            }
            Sought::Latest => log.find_max_timestamp(from, upper, done),
        }
    }

    /// Opens batches until the record is found.
    fn open(self, batches: &[Entry]) -> Step {
        match self.sought {
            Sought::AtOrAfter(timestamp_ms) => self.open_for_time(timestamp_ms, batches),
            Sought::Latest => self.open_for_latest(batches),
        }
    }

    fn open_for_time(self, timestamp_ms: i64, batches: &[Entry]) -> Step {
        for batch in batches {
            let found = match self.stamped(batch) {
                Some(place) => Some(place).filter(|place| place.timestamp_ms >= timestamp_ms),
                None => match first_at_or_after(batch, self.from, timestamp_ms, bytes_max(batch)) {
                    Ok(record) => record.map(|record| Place::of(batch, &record)),
                    Err(_) => Some(self.start_of(batch)),
                },
            };
            if let Some(place) = found {
                return Step::Found(place);
            }
        }
        self.behind(batches.last(), None)
    }

    fn open_for_latest(self, batches: &[Entry]) -> Step {
        let mut latest = self.before;
        for batch in batches {
            let found = self.stamped(batch).or_else(|| {
                match with_max_timestamp(batch, self.from, bytes_max(batch)) {
                    Ok(record) => record.map(|record| Place::of(batch, &record)),
                    Err(_) => Some(self.start_of(batch)),
                }
            });
            let is_later = |place: &Place| {
                latest.is_none_or(|latest| place.timestamp_ms > latest.timestamp_ms)
            };
            latest = found.filter(is_later).or(latest);
        }
        // Where the log starts inside of a batch, its header may speak of a record that is deleted:
        // the latest of the others may lie behind it.
        let told_ms = latest.map_or(i64::MIN, |latest| latest.timestamp_ms);
        let cut = batches.iter().find(|batch| {
            let facts = batch.facts();
            facts.base_offset < self.from && facts.latest_timestamp() > told_ms
        });
        match cut {
            Some(_) => self.behind(cut, latest),
            None => Step::Found(latest.unwrap_or(Place::NONE)),
        }
    }

    /// Where a batch's first record is, if all have the time with which the broker stamped them.
    fn stamped(&self, batch: &Entry) -> Option<Place> {
        batch.facts().is_log_append_time().then(|| self.start_of(batch))
    }

    /// The place told for a batch that cannot be opened. A consumer then reads a little too early,
    /// never too late.
    fn start_of(&self, batch: &Entry) -> Place {
        let facts = batch.facts();
        Place {
            timestamp_ms: facts.latest_timestamp(),
            offset: facts.base_offset.max(self.from).0,
            leader_epoch: facts.leader_epoch,
        }
    }

    fn behind(self, batch: Option<&Entry>, before: Option<Place>) -> Step {
        match batch {
            Some(batch) => {
                Step::GoesOn(Search { from: batch.facts().next_offset(), before, ..self })
            }
            None => Step::Found(before.unwrap_or(Place::NONE)),
        }
    }
}

/// What a batch may take once it is open.
fn bytes_max(batch: &Entry) -> usize {
    OPENED_BYTES_MAX.max(batch.records.len())
}

impl ColdReply<Vec<Entry>> for SearchReply {
    fn is_abandoned(&self) -> bool {
        self.sender.is_closed()
    }

    fn done(self: Box<Self>, found: Result<Vec<Entry>, ReadError>) {
        let SearchReply { sender, walker, room, search } = *self;
        // A client may have gone, and needs no answer.
        match found {
            Ok(batches) => walker.queue(room, move || {
                if !sender.is_closed() {
                    let _ = sender.send(Ok(search.open(&batches)));
                }
            }),
            Err(error) => _ = sender.send(Err(error_codes::read(&error))),
        }
    }
}
