//! Plans a workload's connections and creates the client loops on each.

use std::{collections::BTreeMap, sync::Arc, time::Instant};

use anyhow::{Result, ensure};
use kafka_protocol::messages::TopicName;
use tidelog_client::encode_request;
use tidelog_types::ProducerId;

use super::{
    connection::{ClientLoop, ConnectionOptions},
    connection_assignment::{ConnectionAssignment, assign_connections, assign_partitions},
    consume::{Consumer, StopCondition},
    load_threads::ConnectionSpec,
    metadata_request_loop::MetadataClient,
    pacer::Pace,
    produce::Producer,
    produce_progress::{ProduceProgress, ProduceTracker},
    produce_template::{ProduceTemplate, templates},
    topic_admin::{Topic, producer_ids},
};
use crate::{
    args::{AcksArg, LoadArgs, Mode},
    request_builders::{self, METADATA_VERSION},
    run::runtime,
};

/// The inputs from which a workload's connections are planned.
pub(crate) struct LoadPlan<'a> {
    pub args: &'a LoadArgs,
    pub topic: &'a Topic,
    pub concurrency: usize,
    /// The log start offset of each partition.
    pub starts: &'a BTreeMap<i32, i64>,
    /// The end offset of each partition before the run.
    pub ends: &'a BTreeMap<i32, i64>,
}

impl LoadPlan<'_> {
    /// Returns the connections that the workload needs, each with its client loops.
    pub fn connection_specs(&self) -> Result<Vec<ConnectionSpec>> {
        let (leaders, connections) = (&self.topic.leaders, self.args.connections(self.concurrency));
        let assignments = assign_connections(leaders, self.concurrency, connections);
        match self.args.mode {
            // Any broker can serve Metadata, so a connection to every leader is not required.
            Mode::Metadata => self.metadata_clients(&assign_connections(
                &leaders[..connections.min(leaders.len())],
                self.concurrency,
                connections,
            )),
            Mode::Produce => self.producers(&assignments, &self.produce_tracker()),
            Mode::Consume => {
                let (mut starts, ends) = (self.starts.clone(), Arc::new(self.ends.clone()));
                starts.retain(|partition, start| *start < ends[partition]);
                let until = |starts: &_| StopCondition::EndOffsets {
                    starts: BTreeMap::clone(starts),
                    ends: Arc::clone(&ends),
                };
                let allow_overlap = self.concurrency > leaders.len();
                Ok(self.consumers(&assignments, &starts, allow_overlap, until))
            }
            Mode::ProduceConsume | Mode::RoundTrip => {
                let writing = self.produce_tracker();
                let mut specs = self.producers(&assignments, &writing)?;
                specs.extend(self.tailing_consumers(&writing.progress()));
                Ok(specs)
            }
            Mode::Transactions => unreachable!("transactional clients open their own connections"),
        }
    }

    fn produce_tracker(&self) -> ProduceTracker {
        ProduceTracker::new(self.ends.keys().copied())
    }

    fn producers(
        &self,
        assignments: &[ConnectionAssignment],
        writing: &ProduceTracker,
    ) -> Result<Vec<ConnectionSpec>> {
        let by_broker = self.templates(assignments)?;
        let mut ids: Vec<Option<ProducerId>> = vec![None; self.concurrency];
        if self.args.idempotent {
            let allocated = runtime()?.block_on(producer_ids(self.args, self.concurrency))?;
            ids = allocated.into_iter().map(Some).collect();
        }
        let producer = |assignment: &ConnectionAssignment, client: usize| {
            let templates = Arc::clone(&by_broker[&assignment.address]);
            let mut producer = Producer::new(templates, client, ids[client], writing.clone());
            producer.is_timed = self.args.mode == Mode::RoundTrip;
            producer
        };
        let mut specs = self.paced(assignments, producer);
        let expects_responses = self.args.acks != AcksArg::None;
        specs.iter_mut().for_each(|spec| spec.options.expects_responses = expects_responses);
        Ok(specs)
    }

    /// Returns each broker's request templates, for the partitions that it leads.
    fn templates(
        &self,
        assignments: &[ConnectionAssignment],
    ) -> Result<BTreeMap<String, Arc<[ProduceTemplate]>>> {
        let partitions: Vec<i32> = self.ends.keys().copied().collect();
        let all = templates(self.args, &self.name(), &partitions)?;
        let mut by_broker = BTreeMap::new();
        for ConnectionAssignment { address, partitions, .. } in assignments {
            let led = all.iter().filter(|template| partitions.contains(&template.partition));
            let led: Arc<[ProduceTemplate]> = led.cloned().collect();
            ensure!(
                !led.is_empty(),
                "--key-range {}: no key goes to a partition that {address} leads",
                self.args.key_range,
            );
            by_broker.insert(address.clone(), led);
        }
        Ok(by_broker)
    }

    /// Plans the consumer connections. A loop with nothing to read gets no connection and no share
    /// of the rate.
    fn consumers(
        &self,
        assignments: &[ConnectionAssignment],
        positions: &BTreeMap<i32, i64>,
        allow_overlap: bool,
        until: impl Fn(&BTreeMap<i32, i64>) -> StopCondition,
    ) -> Vec<ConnectionSpec> {
        let (name, args) = (self.name(), Arc::new(self.args.clone()));
        let of_client = |assignment: &ConnectionAssignment, client| -> BTreeMap<i32, i64> {
            let share = assign_partitions(assignments, assignment, client, allow_overlap);
            let read = positions.iter().filter(|(partition, _)| share.contains(partition));
            read.map(|(partition, position)| (*partition, *position)).collect()
        };
        let mut busy = assignments.to_vec();
        for (busy, assignment) in busy.iter_mut().zip(assignments) {
            busy.clients.retain(|client| !of_client(assignment, *client).is_empty());
        }
        busy.retain(|assignment| !assignment.clients.is_empty());
        self.paced(&busy, |assignment, client| {
            let positions = of_client(assignment, client);
            Consumer {
                args: Arc::clone(&args),
                topic: name.clone(),
                compacted: self.topic.compacted,
                until: until(&positions),
                positions,
                out_of_range: Vec::new(),
            }
        })
    }

    /// Plans consumers that tail the partitions from their initial end offsets, each on its own
    /// connection. As in a consumer group, there are no more consumers than partitions.
    fn tailing_consumers(&self, written: &ProduceProgress) -> Vec<ConnectionSpec> {
        let count = self.concurrency.min(self.topic.leaders.len());
        let assignments = assign_connections(&self.topic.leaders, count, count);
        let is_timed = self.args.mode == Mode::RoundTrip;
        let until = |_: &_| {
            let (written, quiet_since) = (written.clone(), Instant::now());
            StopCondition::ProducersDone { written, quiet_since, is_timed }
        };
        let mut specs = self.consumers(&assignments, self.ends, false, until);
        specs.iter_mut().for_each(|spec| spec.paced = None);
        specs
    }

    fn metadata_clients(
        &self,
        assignments: &[ConnectionAssignment],
    ) -> Result<Vec<ConnectionSpec>> {
        let request = request_builders::metadata(&self.topic.name);
        let frame = encode_request(&request, METADATA_VERSION, 0, "tidelog-bench")?;
        Ok(self.paced(assignments, |_, _| MetadataClient { frame: frame.clone() }))
    }

    fn paced<C: ClientLoop + 'static>(
        &self,
        assignments: &[ConnectionAssignment],
        client: impl Fn(&ConnectionAssignment, usize) -> C,
    ) -> Vec<ConnectionSpec> {
        let pace = self.args.rate.map(|rate| Pace { rate, connections: assignments.len() });
        let boxed = |assignment: &ConnectionAssignment, number: &usize| {
            Box::new(client(assignment, *number)) as Box<dyn ClientLoop>
        };
        let spec = |(index, assignment): (usize, &ConnectionAssignment)| ConnectionSpec {
            address: assignment.address.clone(),
            clients: assignment.clients.iter().map(|number| boxed(assignment, number)).collect(),
            options: ConnectionOptions {
                in_flight_max: self.args.inflight,
                expects_responses: true,
            },
            paced: pace.map(|pace| (pace, index)),
        };
        assignments.iter().enumerate().map(spec).collect()
    }

    fn name(&self) -> TopicName {
        request_builders::topic_name(&self.topic.name)
    }
}
