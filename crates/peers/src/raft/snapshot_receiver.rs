//! Reassembles a Raft snapshot from chunks. Only one is received at a time: a newer snapshot
//! replaces it.

use bytes::Bytes;
use crc_fast::{CrcAlgorithm, checksum};
use tidelog_raft::eraftpb::Message;
use tidelog_types::ErrorCode;

use crate::{
    requests::request::Response,
    wire::{ConnectionError, RpcResponse, snapshot_message},
};

/// The maximum size of a snapshot, in bytes.
const SNAPSHOT_BYTES_MAX: u64 = 1 << 30;

/// Buffers the chunks of an incoming snapshot until it is complete.
#[derive(Debug, Default)]
pub(crate) struct SnapshotReceiver {
    snapshot: Option<PartialSnapshot>,
    /// The number of transfers started, which distinguishes one transfer from the next.
    transfers_started: u64,
}

#[derive(Debug)]
struct PartialSnapshot {
    id: SnapshotId,
    message: Message,
    data: Vec<u8>,
}

/// The number of the current snapshot transfer, and the bytes received so far.
pub(crate) type TransferProgress = (u64, usize);

/// Identifies a snapshot. Two attempts to send the same bytes have equal ids.
#[derive(Debug, PartialEq, Eq)]
struct SnapshotId {
    from: u64,
    index: u64,
    term: u64,
    bytes: u64,
    crc: u32,
}

impl SnapshotReceiver {
    /// Starts or resumes a snapshot transfer. Also returns the Raft message if the snapshot is
    /// complete.
    pub(crate) fn begin(
        &mut self,
        message: &Bytes,
        (from, to): (u64, u64),
        (bytes, crc): (u64, u32),
    ) -> Result<(RpcResponse, Option<Message>), ConnectionError> {
        let message = snapshot_message(message, from, to)?;
        if bytes > SNAPSHOT_BYTES_MAX {
            let why =
                format!("the snapshot of {bytes} bytes exceeds the limit of {SNAPSHOT_BYTES_MAX}");
            return Ok((rejection(why), None));
        }
        let metadata = message.get_snapshot().get_metadata();
        let id = SnapshotId { from, index: metadata.index, term: metadata.term, bytes, crc };
        let partial = self.snapshot.take().filter(|partial| partial.id == id);
        let data = partial.map(|partial| partial.data).unwrap_or_default();
        self.transfers_started += 1;
        self.snapshot = Some(PartialSnapshot { id, message, data });
        Ok(self.received())
    }

    /// Appends one chunk. Also returns the Raft message if the snapshot is now complete.
    pub(crate) fn add(
        &mut self,
        from: u64,
        position: u64,
        chunk: &[u8],
    ) -> Result<(RpcResponse, Option<Message>), ConnectionError> {
        let Some(snapshot) = self.snapshot.as_mut().filter(|snapshot| snapshot.id.from == from)
        else {
            return Ok((rejection("another snapshot transfer replaced this one".to_owned()), None));
        };
        let received = snapshot.data.len() as u64;
        if position == received {
            if chunk.is_empty() || chunk.len() as u64 > snapshot.id.bytes - received {
                return Err(ConnectionError::Protocol(format!(
                    "the peer sent a snapshot chunk with an invalid size of {} bytes",
                    chunk.len()
                )));
            }
            snapshot.data.extend_from_slice(chunk);
        }
        Ok(self.received())
    }

    /// Returns the progress of the current transfer. If it equals `seen`, the result of the
    /// previous check, the sender has abandoned the transfer and the partial snapshot is dropped.
    pub(crate) fn drop_if_stalled(
        &mut self,
        seen: Option<TransferProgress>,
    ) -> Option<TransferProgress> {
        let progress =
            self.snapshot.as_ref().map(|partial| (self.transfers_started, partial.data.len()));
        if progress == seen {
            self.snapshot = None;
            return None;
        }
        progress
    }

    fn received(&mut self) -> (RpcResponse, Option<Message>) {
        let Some(snapshot) = &self.snapshot else {
            return (RpcResponse::SnapshotReceived(0), None);
        };
        let held = snapshot.data.len() as u64;
        if held < snapshot.id.bytes {
            return (RpcResponse::SnapshotReceived(held), None);
        }
        let Some(PartialSnapshot { id, mut message, data }) = self.snapshot.take() else {
            unreachable!("the snapshot transfer disappeared while a chunk was being added")
        };
        if checksum(CrcAlgorithm::Crc32Iscsi, &data) as u32 != id.crc {
            return (rejection("the snapshot's checksum doesn't match".to_owned()), None);
        }
        message.mut_snapshot().data = data.into();
        (RpcResponse::SnapshotReceived(held), Some(message))
    }
}

fn rejection(message: String) -> RpcResponse {
    RpcResponse::Response(Response::Rejected { code: ErrorCode::InvalidRequest, message })
}

#[cfg(test)]
mod tests {
    use protobuf::Message as _;
    use tidelog_raft::eraftpb::MessageType;

    use super::*;

    const DATA: &[u8] = b"the whole image";

    fn begin(
        arriving: &mut SnapshotReceiver,
        index: u64,
        crc: u32,
    ) -> (RpcResponse, Option<Message>) {
        let mut message = Message { from: 1, to: 2, ..Message::default() };
        message.set_msg_type(MessageType::MsgSnapshot);
        message.mut_snapshot().mut_metadata().index = index;
        let bytes = message.write_to_bytes().expect("no required field").into();
        arriving.begin(&bytes, (1, 2), (DATA.len() as u64, crc)).expect("a snapshot's message")
    }

    #[test]
    fn a_transfer_resumes_after_an_interruption_and_completes() {
        let (mut arriving, crc) =
            (SnapshotReceiver::default(), checksum(CrcAlgorithm::Crc32Iscsi, DATA));
        let summary = |reply: (RpcResponse, Option<Message>)| (reply.0, reply.1.is_some());
        let crc = crc as u32;
        assert_eq!(
            summary(begin(&mut arriving, 5, crc)),
            (RpcResponse::SnapshotReceived(0), false)
        );
        let mut add = |start: usize, end: usize| {
            arriving.add(1, start as u64, &DATA[start..end]).expect("a piece that fits")
        };
        assert_eq!(summary(add(0, 4)), (RpcResponse::SnapshotReceived(4), false));
        assert_eq!(
            summary(add(8, 9)),
            (RpcResponse::SnapshotReceived(4), false),
            "one piece is missing"
        );
        assert_eq!(
            summary(begin(&mut arriving, 5, crc)),
            (RpcResponse::SnapshotReceived(4), false)
        );
        let (reply, message) = arriving.add(1, 4, &DATA[4..]).expect("the rest");
        assert_eq!(reply, RpcResponse::SnapshotReceived(DATA.len() as u64));
        let message = message.expect("the snapshot is whole");
        assert_eq!(&message.get_snapshot().data[..], DATA);
    }

    #[test]
    fn a_partial_snapshot_is_dropped_only_when_it_stalls() {
        let mut arriving = SnapshotReceiver::default();
        assert_eq!(arriving.drop_if_stalled(None), None);
        begin(&mut arriving, 5, 0);
        let mut seen = arriving.drop_if_stalled(None);
        arriving.add(1, 0, &DATA[..4]).expect("a piece that fits");
        seen = arriving.drop_if_stalled(seen);
        assert_eq!(seen, Some((1, 4)), "it grew");
        begin(&mut arriving, 6, 0);
        arriving.add(1, 0, &DATA[..4]).expect("a piece that fits");
        seen = arriving.drop_if_stalled(seen);
        assert_eq!(seen, Some((2, 4)), "another one took its place");
        assert_eq!(arriving.drop_if_stalled(seen), None);
        assert_eq!(
            begin(&mut arriving, 6, 0).0,
            RpcResponse::SnapshotReceived(0),
            "it was forgotten"
        );
    }

    #[test]
    fn corrupt_or_unexpected_chunks_are_rejected() {
        let mut arriving = SnapshotReceiver::default();
        begin(&mut arriving, 5, 0);
        arriving.add(1, 0, &DATA[..4]).expect("a piece that fits");
        assert_eq!(
            begin(&mut arriving, 6, 0).0,
            RpcResponse::SnapshotReceived(0),
            "another snapshot"
        );
        let (reply, message) = arriving.add(1, 0, DATA).expect("a piece that fits");
        let RpcResponse::Response(Response::Rejected { message: why, .. }) = reply else {
            panic!("{reply:?}")
        };
        assert!(why.contains("checksum") && message.is_none(), "{why}");
        assert!(
            matches!(arriving.add(1, 0, DATA), Ok((RpcResponse::Response(_), None))),
            "nothing began"
        );
        begin(&mut arriving, 7, 0);
        assert!(arriving.add(1, 0, &[0; 99]).is_err(), "more than was announced");
    }
}
