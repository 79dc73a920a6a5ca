//! The mock broker's transaction coordinator.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    io::{self, Read as _, Write as _},
    net::{TcpListener, TcpStream},
    sync::{Arc, Mutex, atomic::Ordering},
    thread,
};

use bytes::{Bytes, BytesMut};
use kafka_protocol::{
    messages::{
        AddOffsetsToTxnRequest, AddOffsetsToTxnResponse, AddPartitionsToTxnRequest,
        AddPartitionsToTxnResponse, EndTxnRequest, EndTxnResponse, InitProducerIdRequest,
        InitProducerIdResponse, RequestHeader, TxnOffsetCommitRequest, TxnOffsetCommitResponse,
        add_partitions_to_txn_response::{
            AddPartitionsToTxnPartitionResult, AddPartitionsToTxnTopicResult,
        },
        api_versions_response::ApiVersion,
    },
    protocol::{Decodable, Encodable, Request as _},
};
use tidelog_base::lock;
use tidelog_protocol::{batch::builder::marker_batch, fetch::AbortedTransaction};
use tidelog_types::{
    ErrorCode, LeaderEpoch, Offset, ProducerEpoch, ProducerId,
    transaction_messages::{EndTxnMarker, ProducerIdAndEpoch, TransactionResult},
};

use super::{Fault, Mock, log::LogState};

const VERSION: i16 = 1;

/// The current producer of each transactional id.
#[derive(Default)]
pub(super) struct Transactions(Mutex<BTreeMap<String, Owner>>);

struct Owner {
    producer_id: i64,
    epoch: i16,
    /// Whether the previous transaction is still completing, so the next one must retry.
    is_ending: bool,
    /// Whether an EndTxn request was retried. The original may still arrive, and would end any
    /// transaction then open in this epoch.
    is_spent: bool,
    /// The group, partition and offset that the open transaction commits.
    pending_offset: Option<(String, i32, i64)>,
}

/// Returns the mock's transaction APIs. It has only transaction version 1.
pub(super) fn served(fault: Fault) -> impl Iterator<Item = ApiVersion> {
    let keys = [AddPartitionsToTxnRequest::KEY, EndTxnRequest::KEY];
    let served = keys.into_iter().filter(move |_| fault != Fault::NoTransactions);
    served.map(|key| ApiVersion::default().with_api_key(key).with_max_version(VERSION))
}

/// Starts the transaction coordinator on its own port, so that a client must look it up.
pub(super) fn start(mock: &Arc<Mock>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    mock.advertise_coordinator(listener.local_addr().expect("an address"));
    let mock = Arc::clone(mock);
    thread::spawn(move || {
        for socket in listener.incoming() {
            let mock = Arc::clone(&mock);
            // The thread ends when the connection closes.
            thread::spawn(move || mock.coordinate(socket.expect("a connection")).unwrap_err());
        }
    });
}

impl Mock {
    fn coordinate(&self, mut socket: TcpStream) -> io::Result<Infallible> {
        loop {
            let mut length = [0; 4];
            socket.read_exact(&mut length)?;
            let mut frame = vec![0; u32::from_be_bytes(length) as usize];
            socket.read_exact(&mut frame)?;
            let mut frame = Bytes::from(frame);
            let header = RequestHeader::decode(&mut frame, 1).expect("a good header");
            let mut response = BytesMut::from(&[0; 4][..]);
            response.extend(header.correlation_id.to_be_bytes());
            match header.request_api_key {
                InitProducerIdRequest::KEY => {
                    encode(&self.begin_transactions(&decode(frame)), &mut response);
                }
                AddPartitionsToTxnRequest::KEY => {
                    encode(&self.add_partitions(&decode(frame)), &mut response);
                }
                AddOffsetsToTxnRequest::KEY => {
                    encode(&AddOffsetsToTxnResponse::default(), &mut response);
                }
                EndTxnRequest::KEY => {
                    encode(&self.end_transaction(&decode(frame)), &mut response);
                    let fifth = self.ends.fetch_add(1, Ordering::SeqCst) % 5 == 4;
                    if fifth && self.config.fault == Fault::LosesEndTxnResponses {
                        return Err(io::ErrorKind::ConnectionReset.into());
                    }
                }
                key => panic!("API {key} is not a coordinator's"),
            }
            let length = response.len() as u32 - 4;
            response[..4].copy_from_slice(&length.to_be_bytes());
            socket.write_all(&response)?;
        }
    }

    /// Handles InitProducerId: bumps the transactional id's epoch and aborts any transaction of the
    /// previous epoch.
    fn begin_transactions(&self, request: &InitProducerIdRequest) -> InitProducerIdResponse {
        let id = request.transactional_id.as_ref().expect("an id").to_string();
        let mut owners = lock(&self.transactions.0);
        let owner = owners.entry(id).or_insert_with(|| {
            let producer_id = self.new_producer().producer_id.0;
            Owner {
                producer_id,
                epoch: -1,
                is_ending: false,
                is_spent: false,
                pending_offset: None,
            }
        });
        owner.epoch += 1;
        (owner.is_ending, owner.is_spent) = (false, false);
        self.write_markers(owner, false);
        InitProducerIdResponse::default()
            .with_producer_id(owner.producer_id.into())
            .with_producer_epoch(owner.epoch)
    }

    /// Handles AddPartitionsToTxn. The mock treats every partition as part of every transaction.
    fn add_partitions(&self, request: &AddPartitionsToTxnRequest) -> AddPartitionsToTxnResponse {
        let mut owners = lock(&self.transactions.0);
        let owner = owners.get_mut(request.v3_and_below_transactional_id.as_str());
        let owner = owner.expect("a producer");
        if owner.is_spent {
            self.spent_epochs_used.fetch_add(1, Ordering::SeqCst);
        }
        let is_ending = std::mem::take(&mut owner.is_ending);
        let code = if is_ending { ErrorCode::ConcurrentTransactions } else { ErrorCode::None };
        let topics = request.v3_and_below_topics.iter().map(|topic| {
            let partitions = topic.partitions.iter().map(|partition| {
                AddPartitionsToTxnPartitionResult::default()
                    .with_partition_index(*partition)
                    .with_partition_error_code(code.code())
            });
            AddPartitionsToTxnTopicResult::default()
                .with_name(topic.name.clone())
                .with_results_by_partition(partitions.collect())
        });
        AddPartitionsToTxnResponse::default().with_results_by_topic_v3_and_below(topics.collect())
    }

    /// Handles TxnOffsetCommit for one partition, and ignores a fenced producer's.
    pub(super) fn commit_offset(
        &self,
        request: &TxnOffsetCommitRequest,
    ) -> TxnOffsetCommitResponse {
        let mut owners = lock(&self.transactions.0);
        let owner = owners.get_mut(request.transactional_id.as_str()).expect("a producer");
        let partition = &request.topics[0].partitions[0];
        if owner.epoch == request.producer_epoch {
            let (index, offset) = (partition.partition_index, partition.committed_offset);
            owner.pending_offset = Some((request.group_id.to_string(), index, offset));
        }
        TxnOffsetCommitResponse::default()
    }

    /// Handles EndTxn. A retry finds no open transaction and succeeds.
    fn end_transaction(&self, request: &EndTxnRequest) -> EndTxnResponse {
        let mut owners = lock(&self.transactions.0);
        let owner = owners.get_mut(request.transactional_id.as_str()).expect("a producer");
        if (owner.producer_id, owner.epoch) != (request.producer_id.0, request.producer_epoch) {
            let code = match self.config.fault {
                Fault::NoFencing => ErrorCode::None,
                _ => ErrorCode::InvalidProducerEpoch,
            };
            return EndTxnResponse::default().with_error_code(code.code());
        }
        owner.is_spent |= owner.is_ending;
        owner.is_ending = true;
        self.write_markers(owner, request.committed);
        EndTxnResponse::default()
    }

    fn write_markers(&self, owner: &mut Owner, is_committed: bool) {
        let commits_offset = match self.config.fault {
            Fault::DropsTransactionalOffsets => false,
            Fault::CommitsAbortedOffsets => true,
            _ => is_committed,
        };
        let pending_offset = owner.pending_offset.take();
        if let Some((group, partition, offset)) = pending_offset.filter(|_| commits_offset) {
            self.groups.store(&group, partition, offset);
        }
        let producer = owner.producer_id;
        for (index, log) in self.logs.iter().enumerate() {
            let mut state = lock(&log.state);
            state.epochs.insert(producer, owner.epoch);
            let Some(first) = state.open.remove(&producer) else { continue };
            let is_committed = match self.config.fault {
                Fault::CommitsAborted => true,
                Fault::CommitsInPart => is_committed && index != 1,
                _ => is_committed,
            };
            let marker = state.end;
            if !is_committed {
                state.aborted.push((producer, first, marker));
            }
            self.store(&mut state, &control_batch(owner, is_committed), marker);
            state.open.remove(&producer);
            self.sync(log, &mut state);
        }
    }
}

fn decode<R: Decodable>(mut body: Bytes) -> R {
    R::decode(&mut body, VERSION).expect("a good request")
}

fn encode(response: &impl Encodable, buffer: &mut BytesMut) {
    response.encode(buffer, VERSION).expect("a response that its version can say");
}

/// Builds a commit or abort marker for one partition.
fn control_batch(owner: &Owner, is_committed: bool) -> Bytes {
    let (id, epoch) = (ProducerId(owner.producer_id), ProducerEpoch(owner.epoch));
    let result = if is_committed { TransactionResult::Commit } else { TransactionResult::Abort };
    let marker = EndTxnMarker { result, coordinator_epoch: LeaderEpoch(0) };
    let batch = marker_batch(ProducerIdAndEpoch { id, epoch }, marker, 0);
    [&batch.header[..], &batch.records].concat().into()
}

impl LogState {
    /// Returns the aborted transactions whose marker is at or after `offset`.
    pub(super) fn aborted_from(&self, offset: i64) -> Vec<AbortedTransaction> {
        let overlapping = self.aborted.iter().filter(|(.., marker)| *marker >= offset);
        let aborted = overlapping.map(|&(producer, first, _)| AbortedTransaction {
            producer_id: ProducerId(producer),
            first_offset: Offset(first),
        });
        aborted.collect()
    }
}
