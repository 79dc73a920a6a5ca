//! Encodes Raft messages in frames, assigns them to lanes, and validates the ones that peers send.

use bytes::Bytes;
use protobuf::{CodedInputStream, Message as _, ProtobufError, wire_format::WireType};
use tidelog_raft::eraftpb::{EntryType, Message, MessageType};
use tidelog_types::protobuf_nesting_guard::{FLAT, Shape, has_no_groups};

use super::{ConnectionError, Frame, FrameKind, frame_codec::parse, proto};

/// The id of the metadata Raft group, currently the only group.
pub(crate) const GROUP: u32 = 0;
/// The maximum size of one Raft message, which leaves a few bytes for the enclosing frame.
pub(crate) const RAFT_BYTES_MAX: usize = (16 << 20) - 64;
/// The maximum number of Raft messages in one frame.
pub(crate) const RAFT_MESSAGES_MAX: usize = 4096;
/// The maximum number of entries in one frame. An empty entry takes two bytes on the wire but over
/// a hundred in memory. Valid frames stay within the limit: Raft fills a message with 256 KiB of
/// entries, a frame holds 512 KiB of messages, and every entry that Raft writes has at least 4
/// bytes.
const ENTRIES_MAX: usize = 1 << 17;

/// The protobuf field number of `RaftMessages.messages`.
const MESSAGES: u32 = 2;
/// The protobuf field number of `eraftpb.Message.entries`.
const ENTRIES: u32 = 7;

/// The nested messages of `eraftpb.Message`: entries, and a snapshot with its metadata and members.
const MESSAGE: Shape = Shape(&[(7, FLAT), (9, Shape(&[(2, Shape(&[(1, FLAT)]))]))]);
/// The nested messages of `eraftpb.ConfChange` and `ConfChangeV2`, which an entry's data may
/// contain.
const CONF_CHANGE: Shape = Shape(&[(2, FLAT)]);

/// A class of Raft messages with its own queue and connection, which avoids head-of-line blocking.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lane {
    /// Heartbeats, votes and the other messages that maintain leadership.
    Urgent,
    /// Entries and their acknowledgements.
    Appends,
    /// Snapshots, which are sent in chunks.
    Snapshots,
}

impl Lane {
    /// Returns the lane of a message, or `None` for a message type that is local to a node.
    pub(crate) fn of(message: &Message) -> Option<Lane> {
        match message.get_msg_type() {
            MessageType::MsgHeartbeat
            | MessageType::MsgHeartbeatResponse
            | MessageType::MsgRequestVote
            | MessageType::MsgRequestVoteResponse
            | MessageType::MsgRequestPreVote
            | MessageType::MsgRequestPreVoteResponse
            | MessageType::MsgTimeoutNow => Some(Lane::Urgent),
            MessageType::MsgAppend
            | MessageType::MsgAppendResponse
            | MessageType::MsgTransferLeader
            | MessageType::MsgReadIndex
            | MessageType::MsgReadIndexResp => Some(Lane::Appends),
            MessageType::MsgSnapshot => Some(Lane::Snapshots),
            MessageType::MsgHup
            | MessageType::MsgBeat
            | MessageType::MsgPropose
            | MessageType::MsgUnreachable
            | MessageType::MsgSnapStatus
            | MessageType::MsgCheckQuorum => None,
        }
    }
}

/// Encodes messages of the metadata Raft group in one frame.
pub(crate) fn raft_frame(messages: &[Message]) -> Frame {
    let mut frame = proto::RaftMessages::new();
    frame.set_group(GROUP);
    let written = messages.iter().map(|message| {
        Bytes::from(message.write_to_bytes().expect("a Raft message must be encodable"))
    });
    frame.set_messages(written.collect());
    Frame::new(FrameKind::Raft, &frame)
}

/// Parses and validates the Raft messages of a frame that node `from` sent to node `to`.
pub(crate) fn raft_messages(
    frame: &Frame,
    from: u64,
    to: u64,
) -> Result<Vec<Message>, ConnectionError> {
    check_count("messages", count(&frame.body, MESSAGES)?, RAFT_MESSAGES_MAX)?;
    let messages: proto::RaftMessages = frame.parse(FLAT)?;
    if messages.get_group() != GROUP {
        return Err(ConnectionError::Protocol(format!(
            "the peer sent messages of the unknown Raft group {}",
            messages.get_group()
        )));
    }
    let entries = messages.messages.iter().map(|message| count(message, ENTRIES));
    check_count("entries", entries.sum::<Result<usize, ConnectionError>>()?, ENTRIES_MAX)?;
    let read = messages.messages.iter().map(|bytes| match scan(bytes, from, to)? {
        (Lane::Snapshots, _) => Err(ConnectionError::Protocol(
            "the peer sent a snapshot as an ordinary Raft message".to_owned(),
        )),
        (_, message) => Ok(message),
    });
    read.collect()
}

/// Parses the Raft message that announces a snapshot from node `from` to node `to`. It lacks the
/// snapshot's data.
pub(crate) fn snapshot_message(
    bytes: &Bytes,
    from: u64,
    to: u64,
) -> Result<Message, ConnectionError> {
    check_count("entries", count(bytes, ENTRIES)?, 0)?;
    match scan(bytes, from, to)? {
        (Lane::Snapshots, message) => Ok(message),
        (_, message) => Err(ConnectionError::Protocol(format!(
            "the peer sent a {:?} message in place of a snapshot",
            message.get_msg_type()
        ))),
    }
}

/// Reads one message that `from` sent to `to`.
fn scan(bytes: &Bytes, from: u64, to: u64) -> Result<(Lane, Message), ConnectionError> {
    let message: Message = parse(bytes, MESSAGE)?;
    if (message.from, message.to) != (from, to) {
        let (of, at) = (message.from, message.to);
        return Err(ConnectionError::Protocol(format!(
            "the peer sent a Raft message from {of} to {at} on the connection from {from} to \
             {to}; these Raft ids must match"
        )));
    }
    let Some(lane) = Lane::of(&message) else {
        return Err(ConnectionError::Protocol(format!(
            "the peer sent a Raft message of the forbidden type {:?}",
            message.get_msg_type()
        )));
    };
    // Validate configuration changes now, because Raft parses them once they are committed.
    let changes = message.entries.iter().filter(|e| e.get_entry_type() != EntryType::EntryNormal);
    if !changes.into_iter().all(|entry| has_no_groups(&entry.data, CONF_CHANGE)) {
        return Err(ConnectionError::Protocol(
            "the peer sent a malformed Raft membership change".to_owned(),
        ));
    }
    Ok((lane, message))
}

/// Counts the occurrences of a protobuf field, before the parser allocates memory for each.
fn count(message: &Bytes, field: u32) -> Result<usize, ConnectionError> {
    let counted = || {
        let (mut input, mut found) = (CodedInputStream::from_carllerche_bytes(message), 0);
        while !input.eof()? {
            let (number, wire_type) = input.read_tag_unpack()?;
            found += usize::from(number == field);
            match wire_type {
                // Read as a zero-copy slice; `skip_field` would copy.
                WireType::WireTypeLengthDelimited => drop(input.read_carllerche_bytes()?),
                // `skip_field` rejects protobuf groups.
                _ => input.skip_field(wire_type)?,
            }
        }
        Ok(found)
    };
    counted().map_err(|error: ProtobufError| {
        ConnectionError::Protocol(format!("the peer sent a malformed Raft message: {error}"))
    })
}

fn check_count(what: &str, count: usize, limit: usize) -> Result<(), ConnectionError> {
    match count <= limit {
        true => Ok(()),
        false => Err(ConnectionError::Protocol(format!(
            "the peer sent {count} {what} in one network message; the limit is {limit}"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use tidelog_raft::eraftpb::Entry;

    use super::*;

    fn message(kind: MessageType, entries: Vec<Entry>) -> Message {
        let mut message = Message { from: 1, to: 2, ..Message::default() };
        message.set_entries(entries.into());
        message.set_msg_type(kind);
        message
    }

    fn change(data: &[u8]) -> Entry {
        let mut entry = Entry { data: data.to_vec().into(), ..Entry::default() };
        entry.set_entry_type(EntryType::EntryConfChangeV2);
        entry
    }

    #[test]
    fn a_message_is_accepted_only_from_its_sender_and_without_groups() {
        let append = message(MessageType::MsgAppend, vec![change(&[0x12, 0])]);
        let frame = raft_frame(std::slice::from_ref(&append));
        assert_eq!(raft_messages(&frame, 1, 2).expect("what was written"), [append]);
        let groups = Frame::of(FrameKind::Raft, vec![0x0b; 1_000_000].into());
        let other_group = {
            let mut messages = proto::RaftMessages::new();
            messages.set_group(7);
            Frame::new(FrameKind::Raft, &messages)
        };
        let with_groups = message(MessageType::MsgAppend, vec![change(&[0x0b; 1_000_000])]);
        let many_entries = vec![Entry::default(); ENTRIES_MAX / 2 + 1];
        let many_entries = message(MessageType::MsgAppend, many_entries);
        let many_messages = vec![message(MessageType::MsgHeartbeat, vec![]); RAFT_MESSAGES_MAX + 1];
        for (frame, from, to, expected) in [
            (
                &frame,
                3,
                2,
                "sent a Raft message from 1 to 2 on the connection from 3 to 2; these Raft ids \
                 must match",
            ),
            (
                &frame,
                1,
                3,
                "sent a Raft message from 1 to 2 on the connection from 1 to 3; these Raft ids \
                 must match",
            ),
            (&groups, 1, 2, "malformed"),
            (&other_group, 1, 2, "sent messages of the unknown Raft group 7"),
            (&raft_frame(&[with_groups]), 1, 2, "a malformed Raft membership change"),
            (
                &raft_frame(&[message(MessageType::MsgPropose, vec![])]),
                1,
                2,
                "forbidden type MsgPropose",
            ),
            (
                &raft_frame(&[message(MessageType::MsgSnapshot, vec![])]),
                1,
                2,
                "as an ordinary Raft message",
            ),
            (
                &raft_frame(&many_messages),
                1,
                2,
                "sent 4097 messages in one network message; the limit is 4096",
            ),
            (
                &raft_frame(&[many_entries.clone(), many_entries]),
                1,
                2,
                "sent 131074 entries in one network message; the limit is 131072",
            ),
        ] {
            let refused = raft_messages(frame, from, to).expect_err(expected).to_string();
            assert!(refused.contains(expected), "{refused}, not {expected}");
        }
    }

    #[test]
    fn a_snapshot_begins_with_its_own_message() {
        for (kind, entries, expected) in [
            (MessageType::MsgSnapshot, 0, None),
            (
                MessageType::MsgSnapshot,
                1,
                Some("the peer sent 1 entries in one network message; the limit is 0"),
            ),
            (
                MessageType::MsgAppend,
                0,
                Some("the peer sent a MsgAppend message in place of a snapshot"),
            ),
        ] {
            let message = message(kind, vec![Entry::default(); entries]);
            let bytes = message.write_to_bytes().expect("no required field").into();
            let refused = snapshot_message(&bytes, 1, 2).err().map(|broken| broken.to_string());
            assert_eq!(refused.as_deref(), expected);
        }
    }
}
