//! Reads a partition from its start, along with the load or once it has ended.

use std::{cell::Cell, rc::Rc, time::Instant};

use anyhow::{Result, ensure};
use kafka_protocol::messages::{FetchRequest, fetch_response::PartitionData};
use tidelog_client::{Client, check_code};
use tidelog_types::ErrorCode;

use super::{
    RETRY_PAUSE, fetched,
    history::{HighWatermark, Reader, Reading},
    load::Load,
};
use crate::{
    load::topic::SETTLE_TIME,
    requests::{self, FETCH_VERSION, Place, topic_name},
};

const FETCH_BYTES: i32 = 4 << 20;

/// One reader of one partition.
pub(super) struct Consumer {
    load: Rc<Load>,
    partition: i32,
    position: i64,
    /// The position, for whoever commits it.
    progress: Rc<Cell<i64>>,
    /// When the position last moved.
    moved: Instant,
    connection: u32,
    reading: Reading,
}

/// How far a consumer reads.
#[derive(Clone, Copy)]
enum Until {
    LoadIsOver,
    /// What is below it is there, so it must come.
    Offset(i64),
}

/// Why a consumer stopped reading.
enum Stop {
    Enough,
    /// The log has become shorter than what was read of it.
    PastEnd,
}

impl Consumer {
    pub fn new(load: Rc<Load>, partition: i32, reader: Reader) -> Consumer {
        Consumer {
            load,
            partition,
            position: 0,
            progress: Rc::default(),
            moved: Instant::now(),
            connection: 0,
            reading: Reading::new(reader),
        }
    }

    /// Where the offset stands of which everything before was read.
    pub fn progress(&self) -> Rc<Cell<i64>> {
        Rc::clone(&self.progress)
    }

    /// Reads along until the load is over.
    pub async fn follow(mut self) -> (i32, Reading) {
        let load = Rc::clone(&self.load);
        while !load.is_over() {
            if let Err(error) = self.connect_and_read(Until::LoadIsOver).await {
                load.trouble(&error);
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        (self.partition, self.reading)
    }

    /// Reads everything up to the high watermark, which must reach `acknowledged_end`.
    pub async fn read_all(mut self, acknowledged_end: i64) -> Result<(i32, Reading)> {
        let load = Rc::clone(&self.load);
        let settled = Instant::now() + SETTLE_TIME;
        self.moved = Instant::now();
        loop {
            let end = load.brokers.offset(&load.topic, self.partition, Place::End).await?;
            let is_whole = end >= acknowledged_end || Instant::now() > settled;
            match self.connect_and_read(Until::Offset(end)).await {
                Ok(Stop::PastEnd) => return Ok((self.partition, self.reading)),
                Ok(Stop::Enough) if is_whole => return Ok((self.partition, self.reading)),
                Ok(Stop::Enough) => {}
                Err(error) if self.moved.elapsed() > load.args.patience => return Err(error),
                Err(error) => load.trouble(&error),
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Reads over one connection until it is enough.
    async fn connect_and_read(&mut self, until: Until) -> Result<Stop> {
        if self.is_enough(until)? {
            return Ok(Stop::Enough);
        }
        let load = Rc::clone(&self.load);
        let leader = load.brokers.leader(&load.topic, self.partition).await?;
        let client = Client::connect(leader, load.brokers.config.clone()).await?;
        self.connection += 1;
        while !self.is_enough(until)? {
            let asked_ns = load.nanoseconds(Instant::now());
            let response = client.call(&self.request(), FETCH_VERSION).await?;
            check_code(response.error_code)?;
            for fetched in response.responses.iter().flat_map(|topic| &topic.partitions) {
                if fetched.error_code != ErrorCode::OffsetOutOfRange.code() {
                    check_code(fetched.error_code)?;
                    self.take(fetched, asked_ns);
                } else if !self.skip_what_is_deleted().await? {
                    return Ok(Stop::PastEnd);
                }
            }
        }
        Ok(Stop::Enough)
    }

    /// An error where the next record is there and does not come.
    fn is_enough(&self, until: Until) -> Result<bool> {
        let Until::Offset(end) = until else { return Ok(self.load.is_over()) };
        let (Consumer { partition, position, .. }, patience) = (self, self.load.args.patience);
        ensure!(
            *position >= end || self.moved.elapsed() <= patience,
            "partition {partition} reaches to offset {end}, and nothing comes from {position} on, \
             {patience:?} long"
        );
        Ok(*position >= end)
    }

    fn request(&self) -> FetchRequest {
        let topic = topic_name(&self.load.topic);
        requests::fetch(topic, [(self.partition, self.position)], FETCH_BYTES)
            .with_isolation_level(i8::from(self.load.args.transactions))
    }

    /// Nothing may be deleted: the checkers will miss it. Says whether anything was.
    async fn skip_what_is_deleted(&mut self) -> Result<bool> {
        let load = &self.load;
        let start = load.brokers.offset(&load.topic, self.partition, Place::Start).await?;
        let deleted = start > self.position;
        self.position = self.position.max(start);
        Ok(deleted)
    }

    fn take(&mut self, fetched: &PartitionData, asked_ns: u64) {
        self.take_high_watermark(fetched, asked_ns);
        let reading = &mut self.reading;
        let next = fetched::read(self.partition, fetched, self.position, |offset, value| {
            reading.given(offset, value);
        });
        if next > self.position {
            (self.position, self.moved) = (next, Instant::now());
        }
        self.progress.set(self.position);
    }

    fn take_high_watermark(&mut self, fetched: &PartitionData, asked_ns: u64) {
        let (connection, mut offset) = (self.connection, fetched.high_watermark);
        if self.load.args.transactions {
            offset = fetched.last_stable_offset;
            // Apache Kafka may name one below the last, as it looks at the high watermark twice.
            // What the reader has been given must lie below it all the same.
            let last = self.reading.high_watermarks.last().map_or(0, |last| last.offset);
            if (self.position..last).contains(&offset) {
                return;
            }
        }
        self.reading.high_watermark(HighWatermark { connection, offset, asked_ns });
    }
}
