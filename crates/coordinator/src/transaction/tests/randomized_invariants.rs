//! Model test: several instances of one producer, with retries, lost responses and failovers.
//!
//! The checks use only what clients and partitions see: responses and markers.

use proptest::prelude::*;
use proptest::sample::Index;

use super::*;

const CLIENTS: usize = 3;

#[derive(Debug, Clone)]
enum Step {
    Client {
        client: usize,
        action: Action,
        loses_response: bool,
    },
    /// The network delivers a copy of any earlier request.
    Duplicate(Index),
    WriteNewestMarkers,
    /// The report for any earlier markers arrives.
    RepeatReport(Index),
    Pass(Duration),
    ShiftWallClock {
        ms: i64,
    },
    FailOver,
}

#[derive(Debug, Clone, Copy)]
enum Action {
    Restart,
    Recover,
    Add(i32),
    Verify(i32),
    End(TransactionResult),
    SwitchVersion,
}

/// A write that the coordinator has allowed.
#[derive(Debug)]
struct AllowedWrite {
    producer: ProducerIdAndEpoch,
    partition: TopicPartition,
    position: CoordinatorPosition,
}

struct Model {
    test: ShardTest,
    clients: [(ProducerIdAndEpoch, TransactionVersion); CLIENTS],
    sent: Vec<TransactionRequest>,
    /// The clients that wait for the response to a request.
    waiting: Vec<(usize, TransactionRequest)>,
    last_producer_id: i64,
    writes: Vec<AllowedWrite>,
    /// The producer of the newest instance. All lower ones are zombies.
    newest_instance: ProducerIdAndEpoch,
    /// The highest producer in any response. Producer ids rise, so this never falls.
    highest_granted: ProducerIdAndEpoch,
}

impl Model {
    fn new(epoch: i16) -> Model {
        Model {
            test: ShardTest::at_epoch(epoch),
            clients: [V2, V1, V2].map(|version| (producer(epoch), version)),
            sent: Vec::new(),
            waiting: Vec::new(),
            last_producer_id: PRODUCER_ID,
            writes: Vec::new(),
            newest_instance: producer(epoch),
            highest_granted: producer(epoch),
        }
    }

    fn step(&mut self, step: &Step) {
        match step {
            Step::Client { client, action, loses_response } => {
                if let Some(request) = self.request_for(*client, *action) {
                    self.send(request, Some(*client).filter(|_| !loses_response));
                }
            }
            Step::Duplicate(index) if !self.sent.is_empty() => {
                self.send(index.get(&self.sent).clone(), None);
            }
            Step::WriteNewestMarkers if !self.test.effects.is_empty() => {
                self.test.send(written(self.test.effects.last().unwrap()));
            }
            Step::RepeatReport(index) if !self.test.effects.is_empty() => {
                self.test.send(written(index.get(&self.test.effects)));
            }
            Step::Duplicate(_) | Step::WriteNewestMarkers | Step::RepeatReport(_) => {}
            Step::Pass(duration) => self.test.advance(*duration),
            Step::ShiftWallClock { ms } => self.test.shift_wall_clock(*ms),
            Step::FailOver => {
                let before = self.test.describe();
                self.test.fail_over();
                self.waiting.clear();
                assert_eq!(self.test.describe(), before);
            }
        }
        for (request, response) in std::mem::take(&mut self.test.replies) {
            self.receive(&request, response);
        }
        self.check_find();
    }

    fn request_for(&mut self, client: usize, action: Action) -> Option<TransactionRequest> {
        let (producer, version) = self.clients[client];
        Some(match action {
            Action::Restart => init(None).into(),
            Action::Recover => init(Some(producer)).into(),
            Action::Add(index) => add(producer, &[index], version).into(),
            Action::Verify(index) => verify(producer, &[index]).into(),
            Action::End(result) => end(producer, result, version).into(),
            Action::SwitchVersion => {
                self.clients[client].1 = if version == V1 { V2 } else { V1 };
                return None;
            }
        })
    }

    fn send(&mut self, mut request: TransactionRequest, client: Option<usize>) {
        self.last_producer_id += 1;
        match &mut request {
            TransactionRequest::InitProducerId(InitProducerId {
                unused_producer_id: id, ..
            })
            | TransactionRequest::EndTxn(EndTxn { unused_producer_id: Some(id), .. }) => {
                *id = ProducerId(self.last_producer_id);
            }
            _ => {}
        }
        self.sent.push(request.clone());
        self.waiting.extend(client.map(|client| (client, request.clone())));
        if let Some(response) = self.test.send(request.clone()) {
            self.receive(&request, response);
        }
    }

    fn receive(&mut self, request: &TransactionRequest, response: TransactionResponse) {
        let waiting = self.waiting.iter().position(|(_, sent)| sent == request);
        let client = waiting.map(|index| self.waiting.remove(index).0);
        match (request, response) {
            (TransactionRequest::AddPartitions(add), TransactionResponse::Added(results)) => {
                if let [Ok(position)] = results[..] {
                    assert!(add.producer >= self.highest_granted, "an old epoch may not write");
                    let (producer, partition) = (add.producer, add.partitions[0].0.clone());
                    self.writes.push(AllowedWrite { producer, partition, position });
                }
            }
            (_, TransactionResponse::Producer(Ok(granted))) => {
                self.check_granted(request, granted);
                client.into_iter().for_each(|client| self.clients[client].0 = granted);
            }
            (_, TransactionResponse::Producer(Err(code))) => {
                let known = [ConcurrentTransactions, InvalidProducerIdMapping, InvalidTxnState];
                assert!(code == ProducerFenced || known.contains(&code), "{code:?}");
            }
            (_, other) => panic!("{other:?} is no response to {request:?}"),
        }
    }

    fn check_granted(&mut self, request: &TransactionRequest, granted: ProducerIdAndEpoch) {
        assert!(granted >= self.highest_granted && granted.epoch.0 <= LAST_EPOCH, "{granted:?}");
        match request {
            TransactionRequest::InitProducerId(InitProducerId { expected: None, .. }) => {
                assert!(granted > self.highest_granted, "a new instance has its own epoch");
                self.newest_instance = granted;
            }
            TransactionRequest::InitProducerId(init) => {
                assert!(init.expected >= Some(self.newest_instance), "a zombie may not recover");
            }
            TransactionRequest::EndTxn(end) => {
                assert!(end.producer >= self.newest_instance, "a zombie may not end a transaction");
                self.check_outcome(end);
            }
            other => panic!("{other:?} gets no producer"),
        }
        self.highest_granted = granted;
    }

    /// Checks that the writes that an EndTxn acknowledges get the markers that it requested.
    fn check_outcome(&self, end: &EndTxn) {
        let Some(write) = self.writes.iter().rfind(|write| write.producer == end.producer) else {
            return;
        };
        let markers = self.markers_after(write).expect("an acknowledged decision has markers");
        // A version 2 abort may be an empty transaction after a version 1 commit in that epoch.
        if (markers.version, end.version, end.result) != (V1, V2, Abort) {
            assert_eq!(markers.result, end.result, "{write:?}");
        }
    }

    /// Checks that Find reports exactly the partitions whose writes may still lack a marker.
    fn check_find(&mut self) {
        let description = self.test.describe();
        let queries = (0..3).map(|index| (description.producer.id, partition(index))).collect();
        let expected = (0..3).map(|index| description.partitions.contains(&partition(index)));
        let found = self.test.send(TransactionRequest::Find { queries, after_write: false });
        assert_eq!(found, Some(TransactionResponse::Found(expected.collect())));
        for write in self.writes.iter().filter(|write| self.markers_after(write).is_none()) {
            assert!(description.partitions.contains(&write.partition), "{write:?} would hang");
        }
    }

    /// Lets every transaction end, and checks the markers against the writes.
    fn finish(&mut self) {
        for step in [Step::Pass(TIMEOUT), Step::WriteNewestMarkers] {
            self.step(&step);
        }
        assert_eq!(self.test.shard.summary(self.test.now).open, 0);
        assert_eq!(self.test.pending, BTreeMap::new());
        assert_eq!(self.test.shard.memory_bytes(), ShardTest::at_epoch(0).shard.memory_bytes());
        for write in &self.writes {
            let markers = self.markers_after(write).expect("every write gets a marker");
            let bump = i16::from(markers.version == V2);
            assert!(markers.partitions.contains(&write.partition), "{write:?} {markers:?}");
            assert_eq!(markers.producer.id, write.producer.id);
            assert_eq!(markers.producer.epoch.0, write.producer.epoch.0 + bump);
            // Leaders compare whole positions, which must agree with the order in the log.
            for other in &self.test.effects {
                let by_offset = other.prepared_at.offset.cmp(&write.position.offset);
                assert_eq!(other.prepared_at.cmp(&write.position), by_offset);
            }
        }
        for pair in self.test.effects.windows(2) {
            assert!(pair[0].prepared_at < pair[1].prepared_at);
            if pair[0].prepared_at.offset == pair[1].prepared_at.offset {
                let again = WriteMarkers { prepared_at: pair[0].prepared_at, ..pair[1].clone() };
                assert_eq!(pair[0], again, "a decision is final");
            }
        }
    }

    fn markers_after(&self, write: &AllowedWrite) -> Option<&WriteMarkers> {
        self.test.effects.iter().find(|markers| markers.prepared_at > write.position)
    }
}

fn step() -> impl Strategy<Value = Step> {
    let action = prop_oneof![
        1 => Just(Action::Restart),
        2 => Just(Action::Recover),
        8 => (0..3).prop_map(Action::Add),
        2 => (0..3).prop_map(Action::Verify),
        4 => Just(Action::End(Commit)),
        3 => Just(Action::End(Abort)),
        1 => Just(Action::SwitchVersion),
    ];
    // One client acts most, so that it completes transactions before another one fences it.
    let client = prop_oneof![4 => Just(0), 1 => 0..CLIENTS];
    let pass = prop_oneof![Just(Duration::from_millis(600)), Just(TIMEOUT)];
    prop_oneof![
        20 => (client, action, prop::bool::weighted(0.1)).prop_map(
            |(client, action, loses_response)| Step::Client { client, action, loses_response }
        ),
        2 => any::<Index>().prop_map(Step::Duplicate),
        6 => Just(Step::WriteNewestMarkers),
        1 => any::<Index>().prop_map(Step::RepeatReport),
        2 => pass.prop_map(Step::Pass),
        1 => (-3_600_000..3_600_000_i64).prop_map(|ms| Step::ShiftWallClock { ms }),
        2 => Just(Step::FailOver),
    ]
}

proptest! {
    #[test]
    fn transactions_stay_atomic_and_zombies_stay_fenced(
        epoch in prop_oneof![1 => Just(0), 3 => LAST_EPOCH - 4..=LAST_EPOCH],
        steps in prop::collection::vec(step(), 1..100),
    ) {
        let mut model = Model::new(epoch);
        steps.iter().for_each(|step| model.step(step));
        model.finish();
    }
}
