//! Sweep points, which record every remote log at one time, and the schedule by which they age.
//!
//! All ages are in the controllers' running time, so no wrong clock or downtime expires a point.

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes};
use tidelog_types::{
    LeaderEpoch, TopicIdPartition, Uuid,
    remote_log::{KeptPoint, ObjectId, RemoteLog, RemoteRecords, SweepEpoch},
};

use crate::{
    FormatError,
    encoding::{check, get_id, get_list, get_offset, open, put_id, put_list, seal},
};

const MAGIC: &[u8; 4] = b"TLpt";
const EPOCH_MS_MAX: u64 = 60 * 60 * 1000;
const TICK_MS_MAX: u64 = 5 * 60 * 1000;

/// The remote logs of one metadata image.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Point {
    /// When the point was taken, in milliseconds since 1970. It is only shown to operators.
    pub time_ms: i64,
    /// The remote log of each partition that has one.
    pub logs: BTreeMap<TopicIdPartition, RemoteLog>,
}

/// The periods that follow from `backup.retention.ms`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Schedule {
    /// `backup.retention.ms`
    pub retention_ms: u64,
}

impl Point {
    /// Encodes the point as the object `id`.
    #[must_use]
    pub fn encode(&self, id: ObjectId) -> Bytes {
        seal(MAGIC, id, |out| {
            out.put_i64(self.time_ms);
            put_list(out, &Vec::from_iter(&self.logs), |out, (id, log)| put_log(out, **id, log));
        })
    }

    /// Decodes the object `id`.
    ///
    /// # Errors
    /// If it is damaged, or from a later release.
    pub fn decode(id: ObjectId, bytes: &[u8]) -> Result<Point, FormatError> {
        open(MAGIC, id, bytes, |input| {
            let (time_ms, logs) = (input.try_get_i64()?, get_list(input, get_log)?);
            check(logs.is_sorted_by(|a, b| a.0 < b.0), "its partitions are out of order")?;
            Ok(Point { time_ms, logs: logs.into_iter().collect() })
        })
    }
}

impl Schedule {
    /// Returns the length of an epoch.
    #[must_use]
    pub fn epoch_ms(self) -> u64 {
        (self.retention_ms / 4).min(EPOCH_MS_MAX)
    }

    /// Returns the epoch below which a shared pack has been needed for a quarter of the retention.
    #[must_use]
    pub fn oldest_shared_epoch(self, current: SweepEpoch) -> SweepEpoch {
        let epochs = self.retention_ms / 4 / self.epoch_ms().max(1);
        SweepEpoch(current.0.saturating_sub(u32::try_from(epochs).unwrap_or(u32::MAX)))
    }

    /// Returns how often the controller commits its running time. A restart forgets at most that.
    #[must_use]
    pub fn tick_ms(self) -> u64 {
        (self.epoch_ms() / 4).min(TICK_MS_MAX)
    }

    /// Returns the running time after a tick that took `elapsed_ms`. A pause or an outage counts as
    /// one epoch at most, so a cluster claims several epochs before any point expires.
    #[must_use]
    pub fn advance(self, running_ms: u64, elapsed_ms: u64) -> u64 {
        running_ms.saturating_add(elapsed_ms.min(self.epoch_ms()))
    }

    /// Returns whether to take a point. Each one becomes the base of one sweep.
    #[must_use]
    pub fn is_point_due(self, points: &[KeptPoint], running_ms: u64) -> bool {
        points.last().is_none_or(|newest| age_ms(newest, running_ms) >= self.retention_ms / 4)
    }

    /// Returns the position of the sweep's base: the newest point that is as old as the retention.
    /// The points before it have expired.
    #[must_use]
    pub fn base(self, points: &[KeptPoint], running_ms: u64) -> Option<usize> {
        points.iter().rposition(|point| age_ms(point, running_ms) >= self.retention_ms)
    }
}

fn age_ms(point: &KeptPoint, running_ms: u64) -> u64 {
    running_ms.saturating_sub(point.running_ms)
}

fn put_log(out: &mut Vec<u8>, id: TopicIdPartition, log: &RemoteLog) {
    out.put_slice(&id.topic_id.0);
    out.put_i32(id.partition);
    put_remote_log(out, log);
}

pub(crate) fn put_remote_log(out: &mut Vec<u8>, log: &RemoteLog) {
    out.put_i64(log.start.0);
    out.put_u8(log.records.is_some().into());
    if let Some(records) = log.records {
        out.put_i64(records.end.0);
        out.put_i32(records.last_epoch.0);
        out.put_u64(records.bytes);
        out.put_i64(records.first_chunk_end.0);
        out.put_i64(records.first_chunk_ms);
        put_id(out, records.manifest);
    }
}

fn get_log(input: &mut &[u8]) -> Result<(TopicIdPartition, RemoteLog), FormatError> {
    Ok((get_partition(input)?, get_remote_log(input)?))
}

pub(crate) fn get_partition(input: &mut &[u8]) -> Result<TopicIdPartition, FormatError> {
    let topic_id = Uuid(input.try_get_u128()?.to_be_bytes());
    Ok(TopicIdPartition { topic_id, partition: input.try_get_i32()? })
}

pub(crate) fn get_remote_log(input: &mut &[u8]) -> Result<RemoteLog, FormatError> {
    let start = get_offset(input)?;
    let records = match input.try_get_u8()? {
        0 => None,
        _ => Some(RemoteRecords {
            end: get_offset(input)?,
            last_epoch: LeaderEpoch(input.try_get_i32()?),
            bytes: input.try_get_u64()?,
            first_chunk_end: get_offset(input)?,
            first_chunk_ms: input.try_get_i64()?,
            manifest: get_id(input)?,
        }),
    };
    Ok(RemoteLog { start, records })
}

#[cfg(test)]
mod tests {
    use tidelog_types::Offset;

    use super::*;

    #[test]
    fn a_point_round_trips_and_no_damage_goes_unnoticed() {
        let id = ObjectId { epoch: SweepEpoch(3), random: 4 };
        let records = RemoteRecords {
            end: Offset(9),
            last_epoch: LeaderEpoch(2),
            bytes: 700,
            first_chunk_end: Offset(8),
            first_chunk_ms: 60,
            manifest: ObjectId { epoch: SweepEpoch(1), random: 11 },
        };
        let logs = [(0, None), (1, Some(records))].map(|(partition, records)| {
            let id = TopicIdPartition { topic_id: Uuid([7; 16]), partition };
            (id, RemoteLog { start: Offset(5), records })
        });
        let point = Point { time_ms: 1234, logs: logs.into() };
        let bytes = point.encode(id);
        assert_eq!(Point::decode(id, &bytes), Ok(point));
        assert!(Point::decode(ObjectId::default(), &bytes).is_err());
        for position in 0..bytes.len() {
            let mut damaged = bytes.to_vec();
            damaged[position] ^= 1;
            assert!(Point::decode(id, &damaged).is_err(), "a flip at {position}");
            assert!(Point::decode(id, &bytes[..position]).is_err(), "an end at {position}");
        }
    }

    #[test]
    fn the_periods_follow_the_retention_up_to_their_limits() {
        for (retention_ms, expected) in [
            (1600, (400, 100, 400)),
            (259_200_000, (3_600_000, 300_000, 3_600_000)),
            (u64::MAX, (3_600_000, 300_000, 3_600_000)),
        ] {
            let schedule = Schedule { retention_ms };
            let after_pause = schedule.advance(0, u64::MAX);
            assert_eq!((schedule.epoch_ms(), schedule.tick_ms(), after_pause), expected);
        }
    }

    #[test]
    fn the_base_is_never_younger_than_the_retention_and_few_points_are_kept() {
        let (schedule, mut points) = (Schedule { retention_ms: 1600 }, Vec::new());
        for running_ms in (0..10_000).step_by(100) {
            if schedule.is_point_due(&points, running_ms) {
                points.push(KeptPoint { running_ms, ..KeptPoint::default() });
            }
            let base = schedule.base(&points, running_ms);
            let expected = running_ms.checked_sub(1600).map(|newest| newest / 400 * 400);
            assert_eq!(base.map(|base| points[base].running_ms), expected);
            points.drain(..base.unwrap_or(0));
            assert!(points.len() <= 5);
        }
    }
}
