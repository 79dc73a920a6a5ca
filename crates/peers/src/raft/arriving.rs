//! A snapshot that arrives in pieces. One at a time: a newer one takes its place.

use bytes::Bytes;
use crc_fast::{CrcAlgorithm, checksum};
use tidelog_raft::eraftpb::Message;
use tidelog_types::ErrorCode;

use crate::{
    requests::request::Answer,
    wire::{Broken, Reply, snapshot_message},
};

/// Most bytes of a snapshot.
const SNAPSHOT_BYTES_MAX: u64 = 1 << 30;

/// What has come of a snapshot.
#[derive(Debug, Default)]
pub(crate) struct Arriving {
    snapshot: Option<Partial>,
    /// How many began, to tell one from the next.
    begun: u64,
}

#[derive(Debug)]
struct Partial {
    id: SnapshotId,
    message: Message,
    data: Vec<u8>,
}

/// Which snapshot began, and how much of it has come.
pub(crate) type Progress = (u64, usize);

/// Two attempts to send the same bytes have the same one.
#[derive(Debug, PartialEq, Eq)]
struct SnapshotId {
    from: u64,
    index: u64,
    term: u64,
    bytes: u64,
    crc: u32,
}

impl Arriving {
    /// A snapshot begins, or goes on. With it comes the message for Raft once all of it is there.
    pub(crate) fn begin(
        &mut self,
        message: &Bytes,
        (from, to): (u64, u64),
        (bytes, crc): (u64, u32),
    ) -> Result<(Reply, Option<Message>), Broken> {
        let message = snapshot_message(message, from, to)?;
        if bytes > SNAPSHOT_BYTES_MAX {
            let why = format!("a snapshot of {bytes} bytes, over {SNAPSHOT_BYTES_MAX}");
            return Ok((refused(why), None));
        }
        let metadata = message.get_snapshot().get_metadata();
        let id = SnapshotId { from, index: metadata.index, term: metadata.term, bytes, crc };
        let held = self.snapshot.take().filter(|held| held.id == id);
        let data = held.map(|held| held.data).unwrap_or_default();
        self.begun += 1;
        self.snapshot = Some(Partial { id, message, data });
        Ok(self.held())
    }

    /// One piece came.
    pub(crate) fn add(
        &mut self,
        from: u64,
        position: u64,
        piece: &[u8],
    ) -> Result<(Reply, Option<Message>), Broken> {
        let Some(snapshot) = self.snapshot.as_mut().filter(|snapshot| snapshot.id.from == from)
        else {
            return Ok((refused("another snapshot took its place".to_owned()), None));
        };
        let held = snapshot.data.len() as u64;
        if position == held {
            if piece.is_empty() || piece.len() as u64 > snapshot.id.bytes - held {
                return Err(Broken::Bad(format!("sent a piece of {} bytes", piece.len())));
            }
            snapshot.data.extend_from_slice(piece);
        }
        Ok(self.held())
    }

    /// How far the snapshot is that arrives. If that is what was `seen` the last time, nobody goes
    /// on with it, and it is forgotten.
    pub(crate) fn forget_if_stuck(&mut self, seen: Option<Progress>) -> Option<Progress> {
        let progress = self.snapshot.as_ref().map(|partial| (self.begun, partial.data.len()));
        if progress == seen {
            self.snapshot = None;
            return None;
        }
        progress
    }

    fn held(&mut self) -> (Reply, Option<Message>) {
        let Some(snapshot) = &self.snapshot else { return (Reply::SnapshotHeld(0), None) };
        let held = snapshot.data.len() as u64;
        if held < snapshot.id.bytes {
            return (Reply::SnapshotHeld(held), None);
        }
        let Some(Partial { id, mut message, data }) = self.snapshot.take() else {
            unreachable!("it was there a moment ago")
        };
        if checksum(CrcAlgorithm::Crc32Iscsi, &data) as u32 != id.crc {
            return (refused("the snapshot fails its checksum".to_owned()), None);
        }
        message.mut_snapshot().data = data.into();
        (Reply::SnapshotHeld(held), Some(message))
    }
}

fn refused(message: String) -> Reply {
    Reply::Answer(Answer::Refused { code: ErrorCode::InvalidRequest, message })
}

#[cfg(test)]
mod tests {
    use protobuf::Message as _;
    use tidelog_raft::eraftpb::MessageType;

    use super::*;

    const DATA: &[u8] = b"the whole image";

    fn begin(arriving: &mut Arriving, index: u64, crc: u32) -> (Reply, Option<Message>) {
        let mut message = Message { from: 1, to: 2, ..Message::default() };
        message.set_msg_type(MessageType::MsgSnapshot);
        message.mut_snapshot().mut_metadata().index = index;
        let bytes = message.write_to_bytes().expect("no required field").into();
        arriving.begin(&bytes, (1, 2), (DATA.len() as u64, crc)).expect("a snapshot's message")
    }

    #[test]
    fn a_snapshot_goes_on_where_it_broke_off_and_is_whole_at_the_end() {
        let (mut arriving, crc) = (Arriving::default(), checksum(CrcAlgorithm::Crc32Iscsi, DATA));
        let held = |reply: (Reply, Option<Message>)| (reply.0, reply.1.is_some());
        let crc = crc as u32;
        assert_eq!(held(begin(&mut arriving, 5, crc)), (Reply::SnapshotHeld(0), false));
        let mut add = |at: usize, end: usize| {
            arriving.add(1, at as u64, &DATA[at..end]).expect("a piece that fits")
        };
        assert_eq!(held(add(0, 4)), (Reply::SnapshotHeld(4), false));
        assert_eq!(held(add(8, 9)), (Reply::SnapshotHeld(4), false), "one piece is missing");
        assert_eq!(held(begin(&mut arriving, 5, crc)), (Reply::SnapshotHeld(4), false));
        let (reply, message) = arriving.add(1, 4, &DATA[4..]).expect("the rest");
        assert_eq!(reply, Reply::SnapshotHeld(DATA.len() as u64));
        let message = message.expect("the snapshot is whole");
        assert_eq!(&message.get_snapshot().data[..], DATA);
    }

    #[test]
    fn a_part_is_forgotten_only_when_nothing_more_comes() {
        let mut arriving = Arriving::default();
        assert_eq!(arriving.forget_if_stuck(None), None);
        begin(&mut arriving, 5, 0);
        let mut seen = arriving.forget_if_stuck(None);
        arriving.add(1, 0, &DATA[..4]).expect("a piece that fits");
        seen = arriving.forget_if_stuck(seen);
        assert_eq!(seen, Some((1, 4)), "it grew");
        begin(&mut arriving, 6, 0);
        arriving.add(1, 0, &DATA[..4]).expect("a piece that fits");
        seen = arriving.forget_if_stuck(seen);
        assert_eq!(seen, Some((2, 4)), "another one took its place");
        assert_eq!(arriving.forget_if_stuck(seen), None);
        assert_eq!(begin(&mut arriving, 6, 0).0, Reply::SnapshotHeld(0), "it was forgotten");
    }

    #[test]
    fn pieces_that_belong_to_nothing_are_refused() {
        let mut arriving = Arriving::default();
        begin(&mut arriving, 5, 0);
        arriving.add(1, 0, &DATA[..4]).expect("a piece that fits");
        assert_eq!(begin(&mut arriving, 6, 0).0, Reply::SnapshotHeld(0), "another snapshot");
        let (reply, message) = arriving.add(1, 0, DATA).expect("a piece that fits");
        let Reply::Answer(Answer::Refused { message: why, .. }) = reply else {
            panic!("{reply:?}")
        };
        assert!(why.contains("checksum") && message.is_none(), "{why}");
        assert!(matches!(arriving.add(1, 0, DATA), Ok((Reply::Answer(_), None))), "nothing began");
        begin(&mut arriving, 7, 0);
        assert!(arriving.add(1, 0, &[0; 99]).is_err(), "more than was announced");
    }
}
