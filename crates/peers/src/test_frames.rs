//! Hears a connection without a socket, for the fuzzer and whoever replays what it found.
//!
//! Whatever can be read must be written as bytes that read the same.

use bytes::BytesMut;
use tokio_util::codec::Decoder as _;

use crate::{
    PROTOCOL_VERSION,
    raft::arriving::Arriving,
    wire::{
        Broken, Frame, FrameCodec, Hello, Kind, Question, Reply, Welcome, raft_frame, raft_messages,
    },
};

/// The Raft id of the node that speaks.
const FROM: u64 = 1;
/// The Raft id of the node that hears it.
const TO: u64 = 2;
/// What the node that hears has asked for.
const EXPECTED_BYTES: usize = 16 << 10;

/// What comes on a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Speech {
    /// Somebody who connected says who it is.
    Hello,
    /// The answer to a hello.
    Welcome,
    /// Raft's messages.
    Raft,
    /// Requests, and snapshots in pieces.
    Questions,
    /// What comes back.
    Replies,
    /// What comes back with records.
    Records,
}

/// One end of a connection.
#[derive(Debug)]
pub struct Listener {
    speech: Speech,
    codec: FrameCodec,
    source: BytesMut,
    arriving: Arriving,
}

impl Listener {
    /// A connection on which this comes next.
    #[must_use]
    pub fn new(speech: Speech) -> Listener {
        let mut codec = FrameCodec::new(match speech {
            Speech::Hello => &[Kind::Hello],
            Speech::Welcome => &[Kind::Welcome, Kind::Refusal],
            Speech::Raft => &[Kind::Ping, Kind::Raft],
            Speech::Questions => &[Kind::Ping, Kind::Question],
            Speech::Replies => &[Kind::Ack, Kind::Reply],
            Speech::Records => &[Kind::Ack, Kind::Reply, Kind::Records],
        });
        codec.expected_bytes = EXPECTED_BYTES;
        Listener { speech, codec, source: BytesMut::new(), arriving: Arriving::default() }
    }

    /// Bytes for which there is room.
    #[must_use]
    pub fn held_bytes(&self) -> usize {
        self.source.capacity()
    }

    /// Takes what has come, and says how many frames that made whole.
    ///
    /// # Errors
    /// Why the connection ends.
    pub fn hear(&mut self, bytes: &[u8]) -> Result<usize, String> {
        self.source.extend_from_slice(bytes);
        let mut decode = || self.codec.decode(&mut self.source);
        let mut frames = 0;
        while let Some(frame) = decode().map_err(|broken| broken.to_string())? {
            let understood = understand(self.speech, &mut self.arriving, &frame);
            understood.map_err(|broken| broken.to_string())?;
            frames += 1;
        }
        Ok(frames)
    }
}

fn understand(speech: Speech, arriving: &mut Arriving, frame: &Frame) -> Result<(), Broken> {
    match speech {
        _ if frame.body.is_empty() => {}
        Speech::Hello => {
            let hello = Hello::parse(frame)?;
            assert_eq!(Hello::parse(&hello.frame())?, hello);
        }
        Speech::Welcome => {
            let welcome = Welcome::parse(frame)?;
            assert_eq!(Welcome::parse(&welcome.frame())?, welcome);
        }
        Speech::Raft => {
            let messages = raft_messages(frame, FROM, TO)?;
            assert_eq!(raft_messages(&raft_frame(&messages), FROM, TO)?, messages);
        }
        Speech::Questions => {
            let (number, question) = Question::parse(frame, PROTOCOL_VERSION)?;
            let again = joined(question.frame(number));
            assert_eq!(Question::parse(&again, PROTOCOL_VERSION)?, (number, question.clone()));
            match question {
                Question::Request(_) | Question::GiveUp => {}
                Question::SnapshotBegin { message, data_bytes, data_crc, .. } => {
                    arriving.begin(&message, (FROM, TO), (data_bytes, data_crc))?;
                }
                Question::SnapshotPiece { position, data } => {
                    arriving.add(FROM, position, &data)?;
                }
            }
        }
        Speech::Replies | Speech::Records => {
            let (number, reply) = Reply::parse(frame, PROTOCOL_VERSION)?;
            let again = reply.frame_in(PROTOCOL_VERSION, number).expect("it was read");
            assert_eq!(Reply::parse(&joined(again), PROTOCOL_VERSION)?, (number, reply));
        }
    }
    Ok(())
}

/// A frame as it is read.
fn joined(frame: Frame) -> Frame {
    let pieces = [vec![frame.body], frame.more].concat();
    Frame::of(frame.kind, pieces.concat().into())
}
