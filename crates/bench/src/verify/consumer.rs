//! The verifying consumer, which reads a partition from its start, either during the load or after
//! it.

use std::{cell::Cell, rc::Rc, time::Instant};

use anyhow::{Result, ensure};
use kafka_protocol::messages::{FetchRequest, fetch_response::PartitionData};
use tidelog_client::{Client, check_code};
use tidelog_types::ErrorCode;

use super::{
    RETRY_BACKOFF, fetch_decoder,
    history::{HighWatermark, ReadHistory, Reader},
    round::RoundContext,
};
use crate::{
    command_config::is_refusal,
    load::topic_admin::CATCH_UP_TIMEOUT,
    request_builders::{self, FETCH_VERSION, OffsetSpec, topic_name},
};

const FETCH_BYTES: i32 = 4 << 20;

/// One reader of one partition.
pub(super) struct Consumer {
    load: Rc<RoundContext>,
    partition: i32,
    position: i64,
    /// The fetch position, shared with the offset committer.
    progress: Rc<Cell<i64>>,
    /// The time at which the position last advanced.
    last_progress: Instant,
    connection: u32,
    reading: ReadHistory,
}

/// The condition on which a consumer stops reading.
#[derive(Clone, Copy)]
enum StopCondition {
    LoadIsOver,
    /// Reads up to this offset. The records below it exist, so the broker must return them.
    Offset(i64),
}

/// Why a consumer stopped reading.
enum StopReason {
    Finished,
    /// The log now ends before the consumer's position.
    PastEnd,
}

impl Consumer {
    pub fn new(load: Rc<RoundContext>, partition: i32, reader: Reader) -> Consumer {
        Consumer {
            load,
            partition,
            position: 0,
            progress: Rc::default(),
            last_progress: Instant::now(),
            connection: 0,
            reading: ReadHistory::new(reader),
        }
    }

    /// Returns the shared position, below which the consumer has read every record.
    pub fn progress(&self) -> Rc<Cell<i64>> {
        Rc::clone(&self.progress)
    }

    /// Tails the partition until the load is over.
    pub async fn follow(mut self) -> (i32, ReadHistory) {
        let load = Rc::clone(&self.load);
        while !load.is_over() {
            if let Err(error) = self.connect_and_read(StopCondition::LoadIsOver).await {
                let partition = self.partition;
                if load.record_refusal(format_args!("a consumer of partition {partition}"), &error)
                {
                    break;
                }
                load.record_retry(&error);
            }
            tokio::time::sleep(RETRY_BACKOFF).await;
        }
        (self.partition, self.reading)
    }

    /// Reads everything up to the high watermark, which must reach `acknowledged_end`.
    pub async fn read_all(mut self, acknowledged_end: i64) -> Result<(i32, ReadHistory)> {
        let load = Rc::clone(&self.load);
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        self.last_progress = Instant::now();
        loop {
            let end = load.brokers.offset(&load.topic, self.partition, OffsetSpec::End).await?;
            let is_complete = end >= acknowledged_end || Instant::now() > deadline;
            match self.connect_and_read(StopCondition::Offset(end)).await {
                Ok(StopReason::PastEnd) => return Ok((self.partition, self.reading)),
                Ok(StopReason::Finished) if is_complete => {
                    return Ok((self.partition, self.reading));
                }
                Ok(StopReason::Finished) => {}
                Err(error)
                    if is_refusal(&error) || self.last_progress.elapsed() > load.args.patience =>
                {
                    return Err(error);
                }
                Err(error) => load.record_retry(&error),
            }
            tokio::time::sleep(RETRY_BACKOFF).await;
        }
    }

    /// Reads over one connection until the stop condition is met.
    async fn connect_and_read(&mut self, until: StopCondition) -> Result<StopReason> {
        if self.should_stop(until)? {
            return Ok(StopReason::Finished);
        }
        let load = Rc::clone(&self.load);
        let leader = load.brokers.leader(&load.topic, self.partition).await?;
        let client = Client::connect(&leader, &load.brokers.config).await?;
        self.connection += 1;
        while !self.should_stop(until)? {
            let requested_ns = load.nanoseconds(Instant::now());
            let response = client.call(&self.request(), FETCH_VERSION).await?;
            client.throttle(response.throttle_time_ms);
            check_code(response.error_code)?;
            for fetched in response.responses.iter().flat_map(|topic| &topic.partitions) {
                if fetched.error_code != ErrorCode::OffsetOutOfRange.code() {
                    check_code(fetched.error_code)?;
                    self.handle_partition(fetched, requested_ns);
                } else if !self.skip_to_log_start().await? {
                    return Ok(StopReason::PastEnd);
                }
            }
        }
        Ok(StopReason::Finished)
    }

    /// Returns whether the stop condition is met. Fails if the next record exists but has not
    /// arrived within the retry timeout.
    fn should_stop(&self, until: StopCondition) -> Result<bool> {
        let StopCondition::Offset(end) = until else { return Ok(self.load.is_over()) };
        let (Consumer { partition, position, .. }, timeout) = (self, self.load.args.patience);
        ensure!(
            *position >= end || self.last_progress.elapsed() <= timeout,
            "partition {partition} ends at offset {end}, but fetches from offset {position} \
             returned nothing for {timeout:?}"
        );
        Ok(*position >= end)
    }

    fn request(&self) -> FetchRequest {
        let topic = topic_name(&self.load.topic);
        request_builders::fetch(topic, [(self.partition, self.position)], FETCH_BYTES)
            .with_isolation_level(i8::from(self.load.args.transactions))
    }

    /// Advances to the log start offset, and returns whether any records were skipped. Nothing
    /// should be deleted, so the checkers report skipped records as lost.
    async fn skip_to_log_start(&mut self) -> Result<bool> {
        let load = &self.load;
        let start = load.brokers.offset(&load.topic, self.partition, OffsetSpec::Start).await?;
        let deleted = start > self.position;
        self.position = self.position.max(start);
        Ok(deleted)
    }

    fn handle_partition(&mut self, fetched: &PartitionData, requested_ns: u64) {
        self.record_high_watermark(fetched, requested_ns);
        let reading = &mut self.reading;
        let next = fetch_decoder::read(self.partition, fetched, self.position, |offset, value| {
            reading.on_record(offset, value);
        });
        if next > self.position {
            (self.position, self.last_progress) = (next, Instant::now());
        }
        self.progress.set(self.position);
    }

    fn record_high_watermark(&mut self, fetched: &PartitionData, requested_ns: u64) {
        let (connection, mut offset) = (self.connection, fetched.high_watermark);
        if self.load.args.transactions {
            offset = fetched.last_stable_offset;
            // Apache Kafka may report a last stable offset below the previous one, because it reads
            // the high watermark twice. Tolerate that, as long as all records received so far are
            // below it.
            let last = self.reading.high_watermarks.last().map_or(0, |last| last.offset);
            if (self.position..last).contains(&offset) {
                return;
            }
        }
        self.reading.high_watermark(HighWatermark { connection, offset, requested_ns });
    }
}
