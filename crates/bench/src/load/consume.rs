//! A client loop that consumes: one fetch at a time, batches checked for gaps.

use std::{collections::BTreeMap, sync::Arc, time::Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use kafka_protocol::messages::{FetchRequest, ListOffsetsRequest, TopicName};
use tidelog_client::{Wire, decode_response, encode_request};
use tidelog_types::ErrorCode;

use super::{
    codec::{Checks, FetchedPartition, fetch_answer, walk_batches},
    connection::{Answer, Client, Outcome},
    topic::SETTLE_TIME,
    written::Written,
};
use crate::{
    args::LoadArgs,
    measure::stats::{Batch, Stats, Volume},
    report::Operation,
    requests::{self, FETCH_VERSION, LIST_OFFSETS_VERSION, Place},
};

const CLIENT_ID: &str = "tidelog-bench";
/// The tickets of what a consumer asks: a fetch,
const FETCH: u64 = 0;
/// one after whose asking nobody writes any more, so that nothing comes after nothing,
const LAST_CALL: u64 = 1;
/// and where partitions start.
const STARTS: u64 = 2;

/// An independent consumer.
pub(crate) struct Consumer {
    pub args: Arc<LoadArgs>,
    pub topic: TopicName,
    /// Where it reads next, by partition; empty once it has read everything.
    pub positions: BTreeMap<i32, i64>,
    pub until: Until,
    /// Whether offsets may hold nothing, as compaction leaves them.
    pub compacted: bool,
    /// Partitions that do not have its position any more: it asks where they start now.
    pub lost: Vec<i32>,
}

/// How far a consumer reads.
pub(crate) enum Until {
    /// From the partitions' starts to where they ended.
    Ends { starts: BTreeMap<i32, i64>, ends: Arc<BTreeMap<i32, i64>> },
    /// Along with producers, until they are gone and nothing of theirs is left.
    Quiet {
        written: Written,
        /// When a record last came, or could still be written.
        quiet_since: Instant,
        is_timed: bool,
    },
}

impl Consumer {
    fn request(&self) -> FetchRequest {
        let positions = self.positions.iter().map(|(partition, position)| (*partition, *position));
        requests::fetch(self.topic.clone(), positions, self.args.fetch_bytes)
    }

    /// Moves one position on.
    fn take_partition(
        &mut self,
        fetched: FetchedPartition<'_>,
        now: Instant,
        stats: &mut Stats,
    ) -> Result<Volume> {
        let partition = fetched.partition;
        let unasked = || format!("an answer for partition {partition}, not asked for");
        let position = self.positions.get_mut(&partition).with_context(unasked)?;
        let is_timed = matches!(self.until, Until::Quiet { is_timed: true, .. });
        let on_batch = |base_offset, volume| {
            if is_timed {
                stats.arrived(Batch { partition, base_offset, time: now, volume });
            }
        };
        let checks = Checks { crcs: self.args.check_crcs, gaps: self.compacted };
        let batches = walk_batches(fetched.records, *position, checks, on_batch)?;
        // The high watermark proves nothing: Kafka may tell one that is older than the records.
        let passed = u64::try_from(batches.next_offset - *position)?;
        *position = batches.next_offset;
        stats.read(partition, batches.volume.records);
        stats.skipped(partition, passed - batches.volume.records);
        Ok(batches.volume)
    }

    /// Goes on where partitions start now whose records were deleted before it came to them.
    fn take_starts(&mut self, frame: &[u8], stats: &mut Stats) -> Result<Outcome> {
        let frame = Bytes::copy_from_slice(frame);
        let response = decode_response::<ListOffsetsRequest>(frame, LIST_OFFSETS_VERSION)?;
        for started in response.topics.iter().flat_map(|topic| &topic.partitions) {
            if started.error_code != 0 {
                stats.failed(Operation::Fetch, started.error_code);
                return Ok(Outcome::Refused);
            }
            let (partition, start) = (started.partition_index, started.offset);
            let position = self.positions.get_mut(&partition).context("an answer not asked for")?;
            ensure!(
                start > *position,
                "partition {partition} starts at {start}, and its records from {position} on \
                 are gone"
            );
            stats.skipped(partition, u64::try_from(start - *position)?);
            *position = start;
            self.lost.retain(|lost| *lost != partition);
            if let Until::Ends { starts, ends } = &mut self.until {
                starts.insert(partition, start);
                starts.retain(|partition, start| *start < ends[partition]);
            }
        }
        self.leave_ends();
        Ok(Outcome::Nothing)
    }

    /// Leaves what is read to its end.
    fn leave_ends(&mut self) {
        if let Until::Ends { starts, ends } = &self.until {
            self.positions.retain(|partition, position| *position < ends[partition]);
            if self.positions.is_empty() && self.args.repeat {
                self.positions.clone_from(starts);
            }
        }
    }

    /// Leaves producers that are gone once it has all that they know to be written, or nothing more
    /// comes: what was acknowledged before it was replicated takes a while.
    fn leave_producers(&mut self, is_quiet: bool, now: Instant) {
        let Until::Quiet { written, quiet_since, .. } = &mut self.until else { return };
        if !is_quiet {
            *quiet_since = now;
        } else if written.is_before(&self.positions) || now > *quiet_since + SETTLE_TIME {
            self.positions.clear();
        }
    }
}

impl Client for Consumer {
    fn operation(&self) -> Operation {
        Operation::Fetch
    }

    fn goes_on(&self, time_is_up: bool) -> bool {
        let reads_on = matches!(self.until, Until::Quiet { .. });
        !self.positions.is_empty() && (reads_on || !time_is_up)
    }

    fn pipelines(&self) -> bool {
        false
    }

    fn ask(&mut self, correlation_id: i32, wire: &mut Wire) -> Result<u64> {
        if !self.lost.is_empty() {
            let lost = self.lost.iter().copied();
            let request = requests::list_offsets(self.topic.clone(), lost, Place::Start);
            wire.push(encode_request(&request, LIST_OFFSETS_VERSION, correlation_id, CLIENT_ID)?);
            return Ok(STARTS);
        }
        let writers_gone =
            matches!(&self.until, Until::Quiet { written, .. } if written.is_final());
        wire.push(encode_request(&self.request(), FETCH_VERSION, correlation_id, CLIENT_ID)?);
        Ok(if writers_gone { LAST_CALL } else { FETCH })
    }

    fn take(&mut self, answer: Answer<'_>, stats: &mut Stats) -> Result<Outcome> {
        let frame = answer.frame.context("a fetch is always answered")?;
        if answer.ticket == STARTS {
            return self.take_starts(frame, stats);
        }
        let (mut volume, mut refused) = (Volume::default(), false);
        let code = fetch_answer(frame, |fetched| {
            if fetched.error_code == 0 {
                volume += self.take_partition(fetched, answer.now, stats)?;
            } else if fetched.error_code == ErrorCode::OffsetOutOfRange.code() {
                self.lost.push(fetched.partition);
            } else {
                stats.failed(Operation::Fetch, fetched.error_code);
                refused = true;
            }
            Ok(())
        })?;
        if code != 0 {
            stats.failed(Operation::Fetch, code);
            refused = true;
        }
        if refused {
            return Ok(Outcome::Refused);
        }
        self.leave_ends();
        let is_quiet = answer.ticket == LAST_CALL && self.lost.is_empty() && volume.records == 0;
        self.leave_producers(is_quiet, answer.now);
        Ok(if volume.records == 0 { Outcome::Nothing } else { Outcome::Done(volume) })
    }

    fn give_up(&mut self, _: u64, _: &mut Stats) {}

    fn leave(&self, stats: &mut Stats) {
        if let Until::Ends { ends, .. } = &self.until {
            let left = |(partition, position): (&i32, &i64)| ends[partition].abs_diff(*position);
            stats.left(self.positions.iter().map(left).sum());
        }
    }
}
