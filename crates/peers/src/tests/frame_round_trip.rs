//! Tests that random requests and responses survive encoding and decoding, however the stream is
//! split.

use bytes::{Buf as _, Bytes, BytesMut};
use rand::{Rng as _, RngCore as _, SeedableRng as _, rngs::StdRng};
use std::time::Duration;
use tidelog_testkit::SeedGuard;
use tidelog_types::{
    BATCH_HEADER_LEN, BrokerEpoch, BrokerId, ErrorCode, Groups, Identity, LeaderEpoch, Offset,
    PartitionEpoch, Principal, ProducerEpoch, ProducerId, TopicIdPartition, Uuid,
    backup::{
        CopyRequest, DamagedRange, PackRange, PeerBackupRequest, PeerBackupResponse, PointName,
        RestoreSource, RestoredOffset, RestoredOffsets,
    },
    mirror::{
        CopyEvent, CopyProgress, CopyReport, LocalOffset, LocalOffsets, MirroredOffsets,
        OffsetOrigin, PeerMirrorRequest, PeerMirrorResponse, Stop, StopCause, VerifyProgress,
    },
    remote_log::{ObjectId, RemoteLog, RemoteLogChange, RemoteRecords, SweepEpoch},
    replication_messages::{
        BrokenLinks, DamagedReplica, DiskReport, DurableOffsets, FetchOutcome, FetchPipeline,
        FetchPosition, FetchRecords, FetchedPartition, IsrRequest, IsrResponse, IsrState,
        RecentSyncs, ReportNumber, Successor,
    },
    share_messages::{
        DeliveryState, ShareSnapshot, ShareStateOperation, ShareStateRequest, StateBatch,
    },
    transaction_messages::{
        CoordinatorPosition, MarkerRequest, ProducerIdAndEpoch, TransactionQuery,
        TransactionResult, TransactionVersion, VerifyRequest,
    },
};
use tokio_util::codec::Decoder as _;

use super::{harness::client_request, protocol_violations::seeds};
use crate::{
    ClientRequest, Heartbeat, Request, Response,
    wire::{Frame, FrameCodec, FrameKind, RpcRequest, RpcResponse, WriteBuffer},
};

/// Generates messages with random contents.
struct MessageGenerator(StdRng);

impl MessageGenerator {
    fn number(&mut self) -> i64 {
        let number = self.0.next_u64() as i64;
        // Shift by a random amount, to cover both small and extreme values.
        number >> self.0.random_range(0..64)
    }

    fn many<T>(&mut self, draw: impl Fn(&mut MessageGenerator) -> T) -> Vec<T> {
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

    fn position(&mut self) -> FetchPosition {
        FetchPosition {
            id: self.id(),
            leader_epoch: self.epoch(),
            fetch_offset: self.offset(),
            last_fetched_epoch: self.epoch(),
        }
    }

    fn fetched(&mut self) -> FetchedPartition {
        let outcome = match self.0.random_range(0..4) {
            0 => FetchOutcome::Records {
                high_watermark: self.offset(),
                log_start_offset: self.offset(),
                min_replica_offset: self.offset(),
                last_deleted_epoch: Some(self.epoch()),
                batches: self.many(MessageGenerator::batch),
            },
            1 => FetchOutcome::Diverging { epoch: self.epoch(), end_offset: self.offset() },
            2 => FetchOutcome::OutOfRange {
                log_start_offset: self.offset(),
                log_end_offset: self.offset(),
            },
            _ => FetchOutcome::Rejected(self.code()),
        };
        FetchedPartition { id: self.id(), leader_epoch: self.epoch(), outcome }
    }

    fn isr_response(&mut self) -> IsrResponse {
        let result = match self.0.random() {
            true => Ok(IsrState {
                leader_epoch: self.epoch(),
                partition_epoch: PartitionEpoch(self.number() as i32),
                isr: self.many(MessageGenerator::broker_id),
            }),
            false => Err(self.code()),
        };
        IsrResponse { id: self.id(), result }
    }

    fn producer(&mut self) -> ProducerIdAndEpoch {
        let epoch = ProducerEpoch(self.number() as i16);
        ProducerIdAndEpoch { id: ProducerId(self.number()), epoch }
    }

    fn version(&mut self) -> TransactionVersion {
        if self.0.random() { TransactionVersion::V1 } else { TransactionVersion::V2 }
    }

    fn coordinator_position(&mut self) -> CoordinatorPosition {
        CoordinatorPosition { coordinator_epoch: self.epoch(), offset: self.offset() }
    }

    fn marker(&mut self) -> MarkerRequest {
        let results = [TransactionResult::Abort, TransactionResult::Commit];
        MarkerRequest {
            partition: self.id(),
            leader_epoch: self.epoch(),
            producer: self.producer(),
            result: results[self.0.random_range(0..2)],
            version: self.version(),
            prepared_at: self.coordinator_position(),
        }
    }

    fn share_snapshot(&mut self) -> ShareSnapshot {
        let states = [DeliveryState::Available, DeliveryState::Finished, DeliveryState::Archiving];
        ShareSnapshot {
            state_epoch: self.0.random(),
            snapshot_epoch: self.0.random(),
            leader_epoch: self.epoch(),
            start_offset: self.0.random::<bool>().then(|| self.offset()),
            batches: self.many(|generator| StateBatch {
                first_offset: generator.offset(),
                last_offset: generator.offset(),
                state: states[generator.0.random_range(0..3)],
                delivery_count: generator.0.random(),
            }),
        }
    }

    fn object(&mut self) -> ObjectId {
        ObjectId { epoch: SweepEpoch(self.0.random()), random: self.0.random() }
    }

    fn point(&mut self) -> PointName {
        let (sequence, is_complete) = self.0.random();
        PointName { sequence, time_ms: self.number(), id: self.object(), is_complete }
    }

    fn group_offsets(&mut self) -> RestoredOffsets {
        RestoredOffsets {
            group_id: "billing".to_owned(),
            is_share_group: self.0.random(),
            offsets: self.many(|it| RestoredOffset {
                id: it.id(),
                offset: it.offset(),
                metadata: "ü".to_owned(),
            }),
        }
    }

    fn backup_request(&mut self) -> PeerBackupRequest {
        let (attempt, number, prefix) = (self.0.random(), self.0.random(), "a-b".to_owned());
        let topic = self.0.random::<bool>().then(|| (self.id().topic_id, "t".to_owned()));
        let source = RestoreSource { prefix: prefix.clone(), point: self.point(), topic };
        match self.0.random_range(0..9) {
            0 => PeerBackupRequest::Pause { attempt, timeout_ms: number },
            1 => PeerBackupRequest::Resume { attempt },
            2 => PeerBackupRequest::Copy(CopyRequest {
                attempt,
                metadata_index: number,
                prefix,
                epoch: self.object().epoch,
                previous: self.0.random::<bool>().then(|| self.point()),
                time_limit_ms: self.0.random(),
            }),
            3 => PeerBackupRequest::RestoreOffsets(self.group_offsets()),
            4 => PeerBackupRequest::DescribeLoads,
            5 => PeerBackupRequest::CreatePoint { after: Some(number) },
            6 => PeerBackupRequest::BeginRestore(source),
            7 => {
                let (start, end) = (Offset(self.0.random()), Offset(self.0.random()));
                let left_out = vec![DamagedRange { id: self.id(), start, end }];
                PeerBackupRequest::RestoreIntact { source, left_out }
            }
            _ => PeerBackupRequest::CancelRestore(source),
        }
    }

    fn backup_response(&mut self) -> PeerBackupResponse {
        let (position, bytes, crc) = self.0.random();
        match self.0.random_range(0..4) {
            0 => PeerBackupResponse::Done,
            1 => PeerBackupResponse::Copied {
                cuts: self.many(|it| (it.id(), it.epoch())),
                changes: Some(PackRange { pack: self.object(), position, bytes, crc }),
            },
            2 => PeerBackupResponse::Loads {
                ready: self.many(Self::id),
                remaining_bytes: Some(bytes),
                error: self.0.random::<bool>().then(|| "it is missing".to_owned()),
                is_damaged: Some(self.0.random()),
            },
            _ => PeerBackupResponse::PointCreated { after: position, point: Some(self.point()) },
        }
    }

    fn copy_report(&mut self) -> CopyReport {
        let (offset, cause) = (self.offset(), StopCause::ALL[self.0.random_range(0..4)]);
        let events = [
            CopyEvent::Stopped(Stop { cause, offset }),
            CopyEvent::Resumed,
            CopyEvent::Unverified(offset),
            CopyEvent::Verified(offset),
            CopyEvent::Ended(offset),
            CopyEvent::Missed(offset),
        ];
        let event = events[self.0.random_range(0..events.len())];
        CopyReport { id: self.id(), leader_epoch: self.epoch(), event }
    }

    fn mirror_request(&mut self) -> PeerMirrorRequest {
        let (group, rounds, is_initial) = (self.group_offsets(), self.0.random(), self.0.random());
        let offsets = MirroredOffsets { group, rounds, is_initial };
        match self.0.random_range(0..10) {
            0 => PeerMirrorRequest::Operator(self.bytes()),
            1 => PeerMirrorRequest::Report(self.many(Self::copy_report)),
            2 => PeerMirrorRequest::Progress("old".to_owned()),
            3 => PeerMirrorRequest::AdvanceStarts(self.many(|it| (it.id(), it.offset()))),
            4 => PeerMirrorRequest::StoreOffsets(offsets),
            5 => PeerMirrorRequest::DeleteOffsets(offsets),
            6 => PeerMirrorRequest::ListOffsets { shard: 3, after: Some("group".to_owned()) },
            7 => PeerMirrorRequest::LogEnd(self.id()),
            8 => PeerMirrorRequest::VerifyTopics {
                mirror: "old".to_owned(),
                run: 1,
                topics: self.many(|it| it.id().topic_id),
            },
            _ => PeerMirrorRequest::Verify { mirror: "old".to_owned(), run: self.0.random() },
        }
    }

    fn mirror_response(&mut self) -> PeerMirrorResponse {
        match self.0.random_range(0..7) {
            0 => PeerMirrorResponse::Done,
            1 => PeerMirrorResponse::Operator(self.bytes()),
            2 => PeerMirrorResponse::Progress(self.many(|it| CopyProgress {
                id: it.id(),
                log_start_offset: it.offset(),
                last_stable_offset: it.offset(),
                log_end_offset: it.offset(),
                open_transactions: it.0.random(),
                source_end_offset: it.0.random::<bool>().then(|| it.offset()),
                confirmed_epoch: it.epoch(),
                caught_up_ms: it.number(),
                error: it.0.random::<bool>().then(|| "it is down".to_owned()),
            })),
            3 => PeerMirrorResponse::OffsetsStored { has_moved: self.0.random() },
            4 => PeerMirrorResponse::LogEnd(self.offset()),
            5 => {
                let early = OffsetOrigin::EarlyClient { copied: Some(self.offset()) };
                let offsets = [OffsetOrigin::Client, OffsetOrigin::Mirror, early]
                    .map(|origin| LocalOffset { id: self.id(), offset: self.offset(), origin });
                let [is_share_group, has_moved, is_last] = self.0.random();
                let (group_id, offsets) = ("group".to_owned(), offsets.to_vec());
                let groups = vec![LocalOffsets { group_id, is_share_group, has_moved, offsets }];
                PeerMirrorResponse::Offsets { groups, is_last }
            }
            _ => PeerMirrorResponse::Verify(VerifyProgress {
                equal: self.many(Self::id),
                different: self.many(|it| (it.id(), "it differs".to_owned())),
                failed: self.many(|it| (it.id(), "it is down".to_owned())),
                bytes: self.0.random(),
                is_finished: self.0.random(),
            }),
        }
    }

    fn remote_log_change(&mut self) -> RemoteLogChange {
        let manifest = self.object();
        let records = RemoteRecords {
            end: self.offset(),
            last_epoch: self.epoch(),
            bytes: self.0.random(),
            first_chunk_end: self.offset(),
            first_chunk_ms: self.0.random(),
            manifest,
        };
        RemoteLogChange {
            id: self.id(),
            leader_epoch: self.epoch(),
            previous_manifest: self.0.random::<bool>().then_some(manifest),
            next: RemoteLog {
                start: self.offset(),
                records: self.0.random::<bool>().then_some(records),
            },
        }
    }

    fn request(&mut self, kind: u64) -> Request {
        let (broker_id, broker_epoch) = (self.broker_id(), self.broker_epoch());
        match kind % 15 {
            0 => Request::Register(self.bytes()),
            1 => Request::Heartbeat(Heartbeat {
                broker_id,
                broker_epoch,
                metadata_index: self.0.random(),
                wants_shutdown: self.0.random(),
                cannot_write: self.0.random(),
                is_disk_slow: self.0.random(),
                replaying: vec![TopicIdPartition::default(); self.0.random_range(0..3)],
                successors_behind: self
                    .many(|generator| Successor { id: generator.id(), broker_id }),
                disk: self.0.random::<bool>().then(|| DiskReport {
                    syncs: Some(RecentSyncs {
                        time: Duration::from_micros(self.0.random::<u32>().into()),
                        is_overloaded: self.0.random(),
                    }),
                    slow_broker: Some(self.broker_id()),
                }),
                damaged: self.many(|generator| DamagedReplica {
                    id: generator.id(),
                    is_suspect: generator.0.random(),
                    is_repairing: generator.0.random(),
                }),
                broken_links: self.0.random::<bool>().then(|| BrokenLinks {
                    outbound: self.many(Self::broker_id),
                    inbound: self.many(Self::broker_id),
                }),
            }),
            2 => {
                let client = ["127.0.0.1:5", "[::1]:65535"][self.0.random_range(0..2)];
                let client = client.parse().expect("an address");
                let request = ClientRequest { client, ..client_request(self.bytes()) };
                let identity =
                    Identity { principal: Principal::user("CN=a:ü"), groups: Groups::UNKNOWN };
                match self.0.random() {
                    true => Request::Forward(request),
                    false if self.0.random() => Request::Console { identity, request },
                    false => Request::ForwardAs { identity, request },
                }
            }
            3 => Request::ProducerIds { broker_id, broker_epoch },
            4 => Request::Fetch(FetchRecords {
                broker_epoch,
                session: self.0.random(),
                number: self.0.random(),
                positions: self.many(MessageGenerator::position),
                removed: self.many(MessageGenerator::id),
                bytes_max: self.0.random(),
                wait_ms: self.0.random(),
                pipeline: FetchPipeline {
                    waits_its_turn: self.0.random(),
                    pending_responses: self.0.random(),
                    pending_bytes_max: self.0.random(),
                },
            }),
            5 => Request::DurableOffsets {
                broker_epoch,
                number: ReportNumber { series: self.0.random(), number: self.0.random() },
                partitions: self.many(|generator| DurableOffsets {
                    id: generator.id(),
                    leader_epoch: generator.epoch(),
                    durable_end_offset: generator.offset(),
                    log_start_offset: generator.offset(),
                    is_damaged: generator.0.random(),
                }),
            },
            6 => Request::WriteMarkers(self.many(MessageGenerator::marker)),
            7 => Request::Verify(VerifyRequest {
                transactional_id: "payments".to_owned(),
                producer: self.producer(),
                partitions: self.many(MessageGenerator::id),
                version: self.version(),
            }),
            8 => Request::FindTransactions {
                shards: self.many(|generator| generator.0.random()),
                queries: self.many(|generator| TransactionQuery {
                    producer_id: generator.producer().id,
                    partition: generator.id(),
                }),
                after_write: self.0.random(),
            },
            9 => Request::ShareState(ShareStateRequest {
                group_id: "workers".to_owned(),
                partition: self.id(),
                operation: match self.0.random_range(0..3) {
                    0 => ShareStateOperation::Load(LeaderEpoch(self.0.random_range(0..3))),
                    1 => ShareStateOperation::AnnounceReset,
                    _ => ShareStateOperation::Write(self.share_snapshot()),
                },
            }),
            10 => Request::AppendDeadLetters { partition: self.id(), batch: self.bytes() },
            11 => Request::CommitRemoteLogs(self.many(MessageGenerator::remote_log_change)),
            12 => Request::Backup(self.backup_request()),
            13 => Request::Mirror(self.mirror_request()),
            _ => Request::AlterIsr {
                broker_id,
                broker_epoch,
                silent: self.many(|generator| generator.broker_id()),
                proposals: self.many(|generator| IsrRequest {
                    id: generator.id(),
                    leader_epoch: generator.epoch(),
                    partition_epoch: PartitionEpoch(generator.number() as i32),
                    isr: generator
                        .many(|generator| (generator.broker_id(), generator.broker_epoch())),
                }),
            },
        }
    }

    fn rpc_request(&mut self, kind: u64) -> RpcRequest {
        match kind % 18 {
            0 => RpcRequest::SnapshotBegin {
                group: self.0.random(),
                message: self.bytes(),
                data_bytes: self.0.random(),
                data_crc: self.0.random(),
            },
            1 => RpcRequest::SnapshotChunk { position: self.0.random(), data: self.bytes() },
            2 => RpcRequest::Cancel,
            kind => RpcRequest::Request(self.request(kind - 3)),
        }
    }

    fn rpc_response(&mut self, kind: u64) -> RpcResponse {
        let index = self.0.random();
        RpcResponse::Response(match kind % 18 {
            0 => return RpcResponse::SnapshotReceived(index),
            1 => Response::Registered { broker_epoch: self.broker_epoch(), index },
            2 => Response::Heartbeat {
                is_fenced: self.0.random(),
                silence_timeout_ms: self.0.random(),
                quorum_age_ms: self.0.random(),
                slow_broker: Some(self.broker_id()),
                index: self.0.random(),
            },
            3 => Response::Forwarded { frame: self.bytes(), index },
            4 => Response::ProducerIds { first: ProducerId(self.number()), count: 1000 },
            5 => Response::NotLeader { leader: self.0.random::<bool>().then_some(index) },
            6 => Response::Rejected { code: self.code(), message: "für Menschen".to_owned() },
            7 => Response::Fetched(self.many(MessageGenerator::fetched)),
            8 => Response::DurableOffsets(self.many(|generator| match generator.0.random() {
                true => Ok(generator.offset()),
                false => Err(generator.code()),
            })),
            9 => Response::MarkersWritten(self.many(MessageGenerator::code)),
            10 => Response::Verified(self.many(|generator| match generator.0.random() {
                true => Ok(generator.coordinator_position()),
                false => Err(generator.code()),
            })),
            11 => Response::TransactionsFound(self.many(|generator| generator.0.random())),
            12 => Response::ShareState(Ok(Some(self.share_snapshot()))),
            13 => Response::DeadLettersAppended,
            14 => Response::RemoteLogsCommitted { results: vec![Ok(()), Err(self.code())], index },
            15 => Response::Backup(self.backup_response()),
            16 => Response::Mirror(self.mirror_response()),
            _ => Response::IsrAltered { results: self.many(MessageGenerator::isr_response), index },
        })
    }

    /// Encodes a frame, feeds it to a decoder in random chunks, and returns the decoded frame.
    fn round_trip(&mut self, frame: Frame) -> Frame {
        let bytes = frame.len();
        let mut sending = WriteBuffer::from(frame);
        assert_eq!(sending.remaining(), bytes);
        let mut codec =
            FrameCodec::new(&[FrameKind::Request, FrameKind::Response, FrameKind::Records]);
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
fn requests_and_responses_survive_a_round_trip() {
    for seed in seeds() {
        let _seed = SeedGuard(seed);
        let mut generator = MessageGenerator(StdRng::seed_from_u64(seed));
        let number = generator.0.next_u64();
        let question = generator.rpc_request(seed);
        let frame = generator.round_trip(question.frame(number));
        assert_eq!(RpcRequest::parse(&frame).expect("a question"), (number, question));
        let reply = generator.rpc_response(seed);
        let frame = generator.round_trip(reply.frame(number));
        assert_eq!(RpcResponse::parse(&frame).expect("a reply"), (number, reply));
    }
}
