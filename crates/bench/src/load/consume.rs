//! A client loop that consumes: one fetch at a time, batches checked for gaps.

use std::{collections::BTreeMap, sync::Arc, time::Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use kafka_protocol::messages::{FetchRequest, ListOffsetsRequest};
use tidelog_client::{Wire, decode_response, encode_request};
use tidelog_types::ErrorCode;

use super::{
    connection::{ClientLoop, ResponseOutcome, TimedResponse},
    fetch_session::FetchSession,
    produce_progress::ProduceProgress,
    response_parser::{
        BatchChecks, FetchedPartition, leading_throttle_time_ms, parse_fetch_response, walk_batches,
    },
    topic_admin::CATCH_UP_TIMEOUT,
    topic_set::TopicSet,
};
use crate::{
    args::LoadArgs,
    measure::{
        backlog_meter::BacklogMeter,
        thread_stats::{Stats, TimedBatch, Volume},
    },
    report::Operation,
    request_builders::{FETCH_VERSION, LIST_OFFSETS_VERSION, OffsetSpec},
};

const CLIENT_ID: &str = "tidelog-bench";
/// The ticket of an ordinary fetch.
const FETCH: u64 = 0;
/// The ticket of a fetch sent after all producers have finished, so that an empty response means
/// that no more records are being written.
const FINAL_FETCH: u64 = 1;
/// The ticket of a ListOffsets request for log start offsets.
const LIST_START_OFFSETS: u64 = 2;
/// The errors after which a consumer starts a new fetch session.
const SESSION_ERRORS: [i16; 2] =
    [ErrorCode::FetchSessionIdNotFound as i16, ErrorCode::InvalidFetchSessionEpoch as i16];

/// An independent consumer.
pub(crate) struct Consumer {
    pub args: Arc<LoadArgs>,
    pub topics: Arc<TopicSet>,
    /// The next fetch offset of each partition. Empty once the consumer has finished.
    pub positions: BTreeMap<i32, i64>,
    pub until: StopCondition,
    /// Whether the topic is compacted, so that offset gaps are allowed.
    pub compacted: bool,
    /// The partitions whose fetch offset was out of range. The consumer looks up their log start
    /// offsets next.
    pub out_of_range: Vec<i32>,
    /// Only a tailing consumer has a session, because its set of partitions never changes.
    pub session: Option<FetchSession>,
    /// `Some` until the consumer has read its part of a backlog.
    pub backlog: Option<BacklogShare>,
}

/// The part of a backlog that one consumer must read.
pub(crate) struct BacklogShare {
    pub meter: BacklogMeter,
    /// The acknowledged end offsets at the consumer's first request, of the partitions that it has
    /// not read that far. `None` before that request.
    pub ends: Option<BTreeMap<i32, i64>>,
}

/// The condition on which a consumer stops reading.
pub(crate) enum StopCondition {
    /// Reads from the start offsets to the end offsets that the partitions had before the run.
    EndOffsets { starts: BTreeMap<i32, i64>, ends: Arc<BTreeMap<i32, i64>> },
    /// Tails the partitions until the producers have finished and all their records are read.
    ProducersDone {
        written: ProduceProgress,
        /// The last time at which a record arrived or a producer was still running.
        quiet_since: Instant,
        is_timed: bool,
    },
}

impl Consumer {
    fn request(&mut self) -> FetchRequest {
        let Consumer { args, topics, positions, session, .. } = self;
        if let Some(session) = session {
            return session.request(topics, positions, args.fetch_bytes);
        }
        let all: Vec<_> = positions.iter().map(|(partition, at)| (*partition, *at)).collect();
        topics.fetch(&all, args.fetch_bytes)
    }

    /// Notes where the backlog ends, if this is the first request.
    fn start_drain(&mut self) {
        if let Some(BacklogShare { meter, ends: ends @ None }) = &mut self.backlog
            && let StopCondition::ProducersDone { written, .. } = &self.until
        {
            meter.on_consumer_started(Instant::now());
            let behind = self.positions.iter().filter_map(|(&partition, &position)| {
                Some((partition, written.end(partition))).filter(|(_, end)| position < *end)
            });
            *ends = Some(behind.collect());
        }
    }

    /// Counts a response towards the backlog, until this part is read or the time is up.
    fn count_drained(&mut self, volume: Volume, now: Instant, stats: &Stats) {
        if let Some(BacklogShare { meter, ends: Some(ends) }) = &self.backlog
            && stats.is_measured(now)
        {
            meter.on_fetch(volume, ends.is_empty(), now);
            if ends.is_empty() {
                self.backlog = None;
            }
        }
    }

    fn position(&self, partition: i32) -> Result<i64> {
        self.positions.get(&partition).copied().with_context(|| {
            format!(
                "received a response for {}, which was not requested",
                self.topics.describe(partition)
            )
        })
    }

    /// Sets a partition's next fetch offset.
    fn seek(&mut self, partition: i32, position: i64) {
        if self.positions.insert(partition, position) != Some(position)
            && let Some(session) = &mut self.session
        {
            session.on_position_changed(partition);
        }
        if let Some(BacklogShare { ends: Some(ends), .. }) = &mut self.backlog
            && ends.get(&partition).is_some_and(|end| position >= *end)
        {
            ends.remove(&partition);
        }
    }

    /// Validates one partition's fetched batches and advances its fetch offset.
    fn handle_partition(
        &mut self,
        fetched: FetchedPartition<'_>,
        now: Instant,
        stats: &mut Stats,
    ) -> Result<Volume> {
        let partition = self.topics.number(fetched.topic, fetched.partition)?;
        let position = self.position(partition)?;
        let is_timed = matches!(self.until, StopCondition::ProducersDone { is_timed: true, .. });
        let on_batch = |base_offset, volume| {
            if is_timed {
                stats.arrived(TimedBatch { partition, base_offset, time: now, volume });
            }
        };
        let checks = BatchChecks { crcs: self.args.check_crcs, gaps: self.compacted };
        let batches = walk_batches(fetched.records, position, checks, on_batch)?;
        // The offsets are not checked against the high watermark: Kafka may report one that is
        // older than the records.
        let passed = u64::try_from(batches.next_offset - position)?;
        self.seek(partition, batches.next_offset);
        stats.read(partition, batches.volume.records);
        stats.skipped(partition, passed - batches.volume.records);
        Ok(batches.volume)
    }

    /// Handles a ListOffsets response: moves each out-of-range partition, whose records were
    /// deleted unread, to its log start offset.
    fn handle_start_offsets(&mut self, frame: &[u8], stats: &mut Stats) -> Result<ResponseOutcome> {
        let frame = Bytes::copy_from_slice(frame);
        let response = decode_response::<ListOffsetsRequest>(frame, LIST_OFFSETS_VERSION)?;
        let topics = response.topics.iter();
        for (topic, started) in topics.flat_map(|of| of.partitions.iter().map(move |p| (of, p))) {
            if started.error_code != 0 {
                stats.failed(Operation::Fetch, started.error_code);
                return Ok(ResponseOutcome::Rejected);
            }
            let partition = self.topics.number(topic.name.as_bytes(), started.partition_index)?;
            let (position, start) = (self.position(partition)?, started.offset);
            ensure!(
                start > position,
                "{} has log start offset {start}: records from offset {position} were deleted \
                 before they were read",
                self.topics.describe(partition),
            );
            stats.skipped(partition, u64::try_from(start - position)?);
            self.seek(partition, start);
            self.out_of_range.retain(|lost| *lost != partition);
            if let StopCondition::EndOffsets { starts, ends } = &mut self.until {
                starts.insert(partition, start);
                starts.retain(|partition, start| *start < ends[partition]);
            }
        }
        self.remove_finished_partitions();
        Ok(ResponseOutcome::Empty)
    }

    /// Removes the partitions that are read to their end offsets. With `--repeat`, starts over once
    /// all are done.
    fn remove_finished_partitions(&mut self) {
        if let StopCondition::EndOffsets { starts, ends } = &self.until {
            self.positions.retain(|partition, position| *position < ends[partition]);
            if self.positions.is_empty() && self.args.repeat {
                self.positions.clone_from(starts);
            }
        }
    }

    /// Stops a tailing consumer once the producers have finished and it has read all acknowledged
    /// records, or no record has arrived within a timeout. Records acknowledged before replication
    /// take time to become visible.
    fn stop_if_caught_up(&mut self, is_quiet: bool, now: Instant) {
        let StopCondition::ProducersDone { written, quiet_since, .. } = &mut self.until else {
            return;
        };
        if !is_quiet {
            *quiet_since = now;
        } else if written.is_consumed(&self.positions) || now > *quiet_since + CATCH_UP_TIMEOUT {
            self.positions.clear();
        }
    }
}

impl ClientLoop for Consumer {
    fn operation(&self) -> Operation {
        Operation::Fetch
    }

    fn has_more_requests(&self, time_is_up: bool) -> bool {
        let reads_on = matches!(self.until, StopCondition::ProducersDone { .. });
        !self.positions.is_empty() && (reads_on || !time_is_up)
    }

    fn pipelines(&self) -> bool {
        false
    }

    fn send_request(&mut self, correlation_id: i32, wire: &mut Wire) -> Result<u64> {
        if !self.out_of_range.is_empty() {
            self.out_of_range.sort_unstable();
            let request = self.topics.list_offsets(&self.out_of_range, OffsetSpec::Start);
            wire.push(encode_request(&request, LIST_OFFSETS_VERSION, correlation_id, CLIENT_ID)?);
            return Ok(LIST_START_OFFSETS);
        }
        self.start_drain();
        let producers_finished = match &self.until {
            StopCondition::ProducersDone { written, .. } => written.producers_finished(),
            _ => false,
        };
        wire.push(encode_request(&self.request(), FETCH_VERSION, correlation_id, CLIENT_ID)?);
        Ok(if producers_finished { FINAL_FETCH } else { FETCH })
    }

    fn on_response(
        &mut self,
        response: TimedResponse<'_>,
        stats: &mut Stats,
    ) -> Result<ResponseOutcome> {
        let frame = response.frame.context("a Fetch request got no response")?;
        if response.ticket == LIST_START_OFFSETS {
            return self.handle_start_offsets(frame, stats);
        }
        let (mut volume, mut rejected) = (Volume::default(), false);
        let status = parse_fetch_response(frame, |fetched| {
            if fetched.error_code == 0 {
                volume += self.handle_partition(fetched, response.now, stats)?;
            } else if fetched.error_code == ErrorCode::OffsetOutOfRange.code() {
                self.out_of_range.push(self.topics.number(fetched.topic, fetched.partition)?);
            } else {
                stats.failed(Operation::Fetch, fetched.error_code);
                rejected = true;
            }
            Ok(())
        })?;
        if let Some(session) = &mut self.session {
            session.on_response(if status.error_code == 0 { status.session_id } else { 0 });
            if SESSION_ERRORS.contains(&status.error_code) {
                return Ok(ResponseOutcome::Empty);
            }
        }
        if status.error_code != 0 {
            stats.failed(Operation::Fetch, status.error_code);
            rejected = true;
        }
        self.count_drained(volume, response.now, stats);
        if rejected {
            return Ok(ResponseOutcome::Rejected);
        }
        self.remove_finished_partitions();
        // A throttled fetch is empty even if there are records.
        let is_empty = volume.records == 0 && leading_throttle_time_ms(frame) == 0;
        let is_quiet = response.ticket == FINAL_FETCH && self.out_of_range.is_empty() && is_empty;
        self.stop_if_caught_up(is_quiet, response.now);
        Ok(if volume.records == 0 { ResponseOutcome::Empty } else { ResponseOutcome::Done(volume) })
    }

    fn throttle_time_ms(&self, ticket: u64, frame: &[u8]) -> i32 {
        // This version of ListOffsets has none.
        if ticket == LIST_START_OFFSETS { 0 } else { leading_throttle_time_ms(frame) }
    }

    fn on_abandoned(&mut self, _: u64, _: &mut Stats) {}

    fn on_close(&self, stats: &mut Stats) {
        if let StopCondition::EndOffsets { ends, .. } = &self.until {
            let left = |(partition, position): (&i32, &i64)| ends[partition].abs_diff(*position);
            stats.unread(self.positions.iter().map(left).sum());
        }
    }
}
