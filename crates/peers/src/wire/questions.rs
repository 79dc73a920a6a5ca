//! What nodes ask each other, what they answer, and the frames for both.

use bytes::Bytes;
use tidelog_types::replication::{
    BrokenLinks, DamagedReplica, FetchRecords, Fetched, Held, IsrAnswer, IsrRequest, IsrState,
    LogConflict, LogSummary, News, Position,
};

use super::{
    Broken, Frame, Kind, PROTOCOL_VERSION,
    fields::{Field, Pieces, Source, enums, structs},
};
use crate::requests::request::{Answer, Heartbeat, LogOffsets, OffsetsQuery, Request};

/// What one node asks another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Question {
    Request(Request),
    SnapshotBegin {
        /// The Raft group.
        group: u32,
        /// Raft's message without the snapshot's data.
        message: Bytes,
        data_bytes: u64,
        /// CRC-32C.
        data_crc: u32,
    },
    SnapshotPiece {
        /// Of its first byte in the data.
        position: u64,
        data: Bytes,
    },
    /// Nobody waits any more for the answer to the question with the same number.
    GiveUp,
}

/// What the other one says.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Reply {
    Answer(Answer),
    /// Up to where the receiver has a snapshot's data.
    SnapshotHeld(u64),
}

impl Question {
    /// `number` is the question's on its connection. The reply repeats it.
    pub(crate) fn frame(&self, number: u64) -> Frame {
        self.frame_in(PROTOCOL_VERSION, number).expect("the newest version has every question")
    }

    /// `None` if this protocol version lacks the question.
    pub(crate) fn frame_in(&self, version: u32, number: u64) -> Option<Frame> {
        frame(Kind::Question, version, number, self)
    }

    pub(crate) fn parse(frame: &Frame, version: u32) -> Result<(u64, Question), Broken> {
        parse(frame, version)
    }
}

impl Reply {
    /// `None` if this protocol version lacks the reply.
    pub(crate) fn frame_in(&self, version: u32, number: u64) -> Option<Frame> {
        let has_records = matches!(self, Reply::Answer(Answer::Fetched(_)));
        frame(if has_records { Kind::Records } else { Kind::Reply }, version, number, self)
    }

    pub(crate) fn parse(frame: &Frame, version: u32) -> Result<(u64, Reply), Broken> {
        parse(frame, version)
    }
}

fn frame(kind: Kind, version: u32, number: u64, said: &impl Field) -> Option<Frame> {
    let mut out = Pieces::new(version);
    number.write(&mut out);
    said.write(&mut out);
    if out.is_too_new {
        return None;
    }
    let mut pieces = out.finish().into_iter();
    Some(Frame { kind, body: pieces.next().unwrap_or_default(), more: pieces.collect() })
}

fn parse<T: Field>(frame: &Frame, version: u32) -> Result<(u64, T), Broken> {
    let mut body = Source { bytes: frame.body.clone(), version };
    let read = <(u64, T)>::read(&mut body).filter(|_| body.bytes.is_empty());
    read.ok_or_else(|| {
        let (kind, bytes) = (frame.kind, frame.body.len());
        Broken::Bad(format!("sent a {kind:?} of {bytes} bytes that can't be read"))
    })
}

enums! {
    Question {
        1 => Request(request),
        2 => SnapshotBegin { group, message, data_bytes, data_crc },
        3 => SnapshotPiece { position, data },
        4 => GiveUp,
    }
    Request {
        1 => Register(registration),
        2 => Heartbeat(heartbeat),
        3 => Forward { frame, listener, client },
        4 => ProducerIds { broker_id, broker_epoch },
        5 => Fetch(fetch),
        6 => Held { broker_epoch, held },
        7 => AlterIsr { broker_id, broker_epoch, wishes, silent @ 4 },
        10 @ 4 => Time,
        25 @ 4 => LogOffsets(queries),
        15 @ 4 => DescribeLogs { metadata_index, partitions },
        16 @ 4 => ReportLogConflicts { broker_id, broker_epoch, conflicts },
    }
    Reply {
        1 => Answer(answer),
        2 => SnapshotHeld(bytes),
    }
    Answer {
        1 => Registered { broker_epoch, index },
        2 => Heartbeat { is_fenced, silence_timeout_ms @ 4, quorum_age_ms @ 4, index @ 4 },
        3 => Forwarded { frame, index },
        4 => ProducerIds { first, count },
        5 => NotLeader { leader },
        6 => Refused { code, message },
        7 => Fetched(fetched),
        8 => Held(held),
        9 => IsrAltered { answers, index },
        10 @ 4 => Time { wall_ms },
        25 @ 4 => LogOffsets(offsets),
        15 @ 4 => Logs(logs),
        16 @ 4 => LogConflictsReported,
    }
    News {
        1 => Records { high_watermark, log_start_offset, batches, min_replica_offset @ 4 },
        2 => Diverging { epoch, end_offset },
        3 => OutOfRange { log_start_offset, log_end_offset },
        4 => Refused(code),
    }
}

structs! {
    Heartbeat {
        broker_id, broker_epoch, metadata_index, wants_shutdown, cannot_write, damaged,
        broken_links @ 4, is_disk_slow @ 4
    }
    BrokenLinks { outbound, inbound }
    FetchRecords { broker_epoch, session, number, positions, left, bytes_max, wait_ms }
    Position { id, leader_epoch, fetch_offset, last_fetched_epoch }
    DamagedReplica { id, is_suspect }
    Held { id, leader_epoch, durable_end_offset, log_start_offset, is_damaged }
    Fetched { id, leader_epoch, news }
    IsrRequest { id, leader_epoch, partition_epoch, isr }
    IsrAnswer { id, result }
    OffsetsQuery { id, timestamp_at }
    LogOffsets { log_start_offset, high_watermark, timestamp_ms }
    LogConflict { id, leader_epoch }
    LogSummary { log_start_offset, log_end_offset, epochs, highest_epoch, is_damaged, is_suspect }
    IsrState { leader_epoch, partition_epoch, isr }
}
