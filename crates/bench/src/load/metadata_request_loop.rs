//! A client loop that sends Metadata requests, as clients do at startup or after losing their
//! leader.

use anyhow::{Context as _, Result};
use bytes::{Bytes, BytesMut};
use tidelog_client::Wire;

use super::{
    connection::{ClientLoop, ResponseOutcome, TimedResponse},
    response_parser::{CORRELATION_ID_START, leading_throttle_time_ms, parse_metadata_response},
};
use crate::{
    measure::thread_stats::{Stats, Volume},
    report::Operation,
};

/// An independent client that repeatedly requests a topic's metadata.
pub(crate) struct MetadataClient {
    /// The encoded request. Only its correlation id changes between sends.
    pub frame: Bytes,
}

impl ClientLoop for MetadataClient {
    fn operation(&self) -> Operation {
        Operation::Metadata
    }

    fn has_more_requests(&self, time_is_up: bool) -> bool {
        !time_is_up
    }

    fn pipelines(&self) -> bool {
        true
    }

    fn send_request(&mut self, correlation_id: i32, wire: &mut Wire) -> Result<u64> {
        let mut frame = BytesMut::from(&self.frame[..]);
        frame[CORRELATION_ID_START..][..4].copy_from_slice(&correlation_id.to_be_bytes());
        wire.push(frame.freeze());
        Ok(0)
    }

    fn on_response(
        &mut self,
        response: TimedResponse<'_>,
        stats: &mut Stats,
    ) -> Result<ResponseOutcome> {
        let frame = response.frame.context("a Metadata request got no response")?;
        let code = parse_metadata_response(frame)?;
        if code != 0 {
            stats.failed(Operation::Metadata, code);
            return Ok(ResponseOutcome::Rejected);
        }
        Ok(ResponseOutcome::Done(Volume { records: 0, bytes: frame.len() as u64 }))
    }

    fn throttle_time_ms(&self, _: u64, frame: &[u8]) -> i32 {
        leading_throttle_time_ms(frame)
    }

    fn on_abandoned(&mut self, _: u64, _: &mut Stats) {}
}
