//! Whatever a node may say reads back as it was, however the network cuts it.

use bytes::{Buf as _, Bytes, BytesMut};
use rand::{Rng as _, RngCore as _, SeedableRng as _, rngs::StdRng};
use tidelog_types::{
    BATCH_HEADER_LEN, BrokerEpoch, BrokerId, ErrorCode, LeaderEpoch, Offset, PartitionEpoch,
    ProducerId, TopicIdPartition, Uuid,
    replication::{
        BrokenLinks, DamagedReplica, FetchRecords, Fetched, Held, IsrAnswer, IsrRequest, IsrState,
        News, Position,
    },
};
use tokio_util::codec::Decoder as _;

use super::strangers::{Seed, seeds};
use crate::{
    Answer, Heartbeat, PROTOCOL_VERSION, Request,
    wire::{Frame, FrameCodec, Kind, Question, Reply, Sending},
};

/// Draws messages with all kinds of contents.
struct Author(StdRng);

impl Author {
    fn number(&mut self) -> i64 {
        let number = self.0.next_u64() as i64;
        // Small ones, and those at the ends of what a type holds.
        number >> self.0.random_range(0..64)
    }

    fn many<T>(&mut self, draw: impl Fn(&mut Author) -> T) -> Vec<T> {
        (0..self.0.random_range(0..5)).map(|_| draw(self)).collect()
    }

    fn bytes(&mut self) -> Bytes {
        let longest = if self.0.random_bool(0.5) { 100 } else { 5000 };
        let mut bytes = vec![0; self.0.random_range(0..longest)];
        self.0.fill_bytes(&mut bytes);
        bytes.into()
    }

    fn batch(&mut self) -> Bytes {
        [&[7; BATCH_HEADER_LEN], &self.bytes()[..]].concat().into()
    }

    fn id(&mut self) -> TopicIdPartition {
        let topic_id = Uuid(self.0.random());
        TopicIdPartition { topic_id, partition: self.number() as i32 }
    }

    fn offset(&mut self) -> Offset {
        Offset(self.number())
    }

    fn epoch(&mut self) -> LeaderEpoch {
        LeaderEpoch(self.number() as i32)
    }

    fn broker_id(&mut self) -> BrokerId {
        BrokerId(self.number() as i32)
    }

    fn broker_epoch(&mut self) -> BrokerEpoch {
        BrokerEpoch(self.number())
    }

    fn code(&mut self) -> ErrorCode {
        [ErrorCode::NotController, ErrorCode::UnknownServerError][self.0.random_range(0..2)]
    }

    fn position(&mut self) -> Position {
        Position {
            id: self.id(),
            leader_epoch: self.epoch(),
            fetch_offset: self.offset(),
            last_fetched_epoch: self.epoch(),
        }
    }

    fn fetched(&mut self) -> Fetched {
        let news = match self.0.random_range(0..4) {
            0 => News::Records {
                high_watermark: self.offset(),
                log_start_offset: self.offset(),
                min_replica_offset: self.offset(),
                batches: self.many(Author::batch),
            },
            1 => News::Diverging { epoch: self.epoch(), end_offset: self.offset() },
            2 => {
                News::OutOfRange { log_start_offset: self.offset(), log_end_offset: self.offset() }
            }
            _ => News::Refused(self.code()),
        };
        Fetched { id: self.id(), leader_epoch: self.epoch(), news }
    }

    fn isr_answer(&mut self) -> IsrAnswer {
        let result = match self.0.random() {
            true => Ok(IsrState {
                leader_epoch: self.epoch(),
                partition_epoch: PartitionEpoch(self.number() as i32),
                isr: self.many(Author::broker_id),
            }),
            false => Err(self.code()),
        };
        IsrAnswer { id: self.id(), result }
    }

    fn request(&mut self, kind: u64) -> Request {
        let (broker_id, broker_epoch) = (self.broker_id(), self.broker_epoch());
        match kind % 7 {
            0 => Request::Register(self.bytes()),
            1 => Request::Heartbeat(Heartbeat {
                broker_id,
                broker_epoch,
                metadata_index: self.0.random(),
                wants_shutdown: self.0.random(),
                cannot_write: self.0.random(),
                is_disk_slow: self.0.random(),
                damaged: self.many(|author| DamagedReplica {
                    id: author.id(),
                    is_suspect: author.0.random(),
                }),
                broken_links: self.0.random::<bool>().then(|| BrokenLinks {
                    outbound: self.many(Self::broker_id),
                    inbound: self.many(Self::broker_id),
                }),
            }),
            2 => Request::Forward {
                frame: self.bytes(),
                listener: "PLAINTEXT".to_owned(),
                client: ["127.0.0.1:5", "[::1]:65535"][self.0.random_range(0..2)]
                    .parse()
                    .expect("an address"),
            },
            3 => Request::ProducerIds { broker_id, broker_epoch },
            4 => Request::Fetch(FetchRecords {
                broker_epoch,
                session: self.0.random(),
                number: self.0.random(),
                positions: self.many(Author::position),
                left: self.many(Author::id),
                bytes_max: self.0.random(),
                wait_ms: self.0.random(),
            }),
            5 => Request::Held {
                broker_epoch,
                held: self.many(|author| Held {
                    id: author.id(),
                    leader_epoch: author.epoch(),
                    durable_end_offset: author.offset(),
                    log_start_offset: author.offset(),
                    is_damaged: author.0.random(),
                }),
            },
            _ => Request::AlterIsr {
                broker_id,
                broker_epoch,
                silent: self.many(|author| author.broker_id()),
                wishes: self.many(|author| IsrRequest {
                    id: author.id(),
                    leader_epoch: author.epoch(),
                    partition_epoch: PartitionEpoch(author.number() as i32),
                    isr: author.many(|author| (author.broker_id(), author.broker_epoch())),
                }),
            },
        }
    }

    fn question(&mut self, kind: u64) -> Question {
        match kind % 10 {
            0 => Question::SnapshotBegin {
                group: self.0.random(),
                message: self.bytes(),
                data_bytes: self.0.random(),
                data_crc: self.0.random(),
            },
            1 => Question::SnapshotPiece { position: self.0.random(), data: self.bytes() },
            2 => Question::GiveUp,
            kind => Question::Request(self.request(kind)),
        }
    }

    fn reply(&mut self, kind: u64) -> Reply {
        let index = self.0.random();
        Reply::Answer(match kind % 10 {
            0 => return Reply::SnapshotHeld(index),
            1 => Answer::Registered { broker_epoch: self.broker_epoch(), index },
            2 => Answer::Heartbeat {
                is_fenced: self.0.random(),
                silence_timeout_ms: self.0.random(),
                quorum_age_ms: self.0.random(),
                index: self.0.random(),
            },
            3 => Answer::Forwarded { frame: self.bytes(), index },
            4 => Answer::ProducerIds { first: ProducerId(self.number()), count: 1000 },
            5 => Answer::NotLeader { leader: self.0.random::<bool>().then_some(index) },
            6 => Answer::Refused { code: self.code(), message: "für Menschen".to_owned() },
            7 => Answer::Fetched(self.many(Author::fetched)),
            8 => Answer::Held(self.many(|author| match author.0.random() {
                true => Ok(author.offset()),
                false => Err(author.code()),
            })),
            _ => Answer::IsrAltered { answers: self.many(Author::isr_answer), index },
        })
    }

    /// Sends a frame in pieces, and returns what arrives.
    fn travel(&mut self, frame: Frame) -> Frame {
        let bytes = frame.len();
        let mut sending = Sending::from(frame);
        assert_eq!(sending.remaining(), bytes);
        let mut codec = FrameCodec::new(&[Kind::Question, Kind::Reply, Kind::Records]);
        codec.expected_bytes = self.0.random_range(0..10_000);
        let mut source = BytesMut::new();
        while sending.has_remaining() {
            let piece = self.0.random_range(1..=sending.remaining().min(3000));
            source.extend_from_slice(&sending.copy_to_bytes(piece));
            match codec.decode(&mut source).expect("it was written here") {
                Some(frame) => {
                    assert!(!sending.has_remaining() && source.is_empty());
                    return frame;
                }
                None => assert!(sending.has_remaining()),
            }
        }
        unreachable!("an empty frame")
    }
}

#[test]
fn questions_and_replies_read_back_as_they_were() {
    for seed in seeds() {
        let _seed = Seed(seed);
        let mut author = Author(StdRng::seed_from_u64(seed));
        let number = author.0.next_u64();
        let question = author.question(seed);
        let frame = author.travel(question.frame(number));
        assert_eq!(
            Question::parse(&frame, PROTOCOL_VERSION).expect("a question"),
            (number, question)
        );
        let reply = author.reply(seed);
        let frame =
            author.travel(reply.frame_in(PROTOCOL_VERSION, number).expect("the newest version"));
        assert_eq!(Reply::parse(&frame, PROTOCOL_VERSION).expect("a reply"), (number, reply));
    }
}
