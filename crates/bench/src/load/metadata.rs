//! A client loop that asks for a topic's metadata, as clients do that start or lost their leader.

use anyhow::{Context as _, Result};
use bytes::{Bytes, BytesMut};
use tidelog_client::Wire;

use super::{
    codec::{CORRELATION_ID_START, metadata_answer},
    connection::{Answer, Client, Outcome},
};
use crate::{
    measure::stats::{Stats, Volume},
    report::Operation,
};

/// An independent client that wants to know where a topic is led.
pub(crate) struct Asker {
    /// Its request, of which only the correlation id changes.
    pub frame: Bytes,
}

impl Client for Asker {
    fn operation(&self) -> Operation {
        Operation::Metadata
    }

    fn goes_on(&self, time_is_up: bool) -> bool {
        !time_is_up
    }

    fn pipelines(&self) -> bool {
        true
    }

    fn ask(&mut self, correlation_id: i32, wire: &mut Wire) -> Result<u64> {
        let mut frame = BytesMut::from(&self.frame[..]);
        frame[CORRELATION_ID_START..][..4].copy_from_slice(&correlation_id.to_be_bytes());
        wire.push(frame.freeze());
        Ok(0)
    }

    fn take(&mut self, answer: Answer<'_>, stats: &mut Stats) -> Result<Outcome> {
        let frame = answer.frame.context("a question is always answered")?;
        let code = metadata_answer(frame)?;
        if code != 0 {
            stats.failed(Operation::Metadata, code);
            return Ok(Outcome::Refused);
        }
        Ok(Outcome::Done(Volume { records: 0, bytes: frame.len() as u64 }))
    }

    fn give_up(&mut self, _: u64, _: &mut Stats) {}
}
