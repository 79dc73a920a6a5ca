//! Plans a workload's connections and creates the client loops on each.

use std::{collections::BTreeMap, sync::Arc, time::Instant};

use anyhow::{Result, ensure};
use tidelog_client::encode_request;
use tidelog_types::ProducerId;

use super::{
    connection::{ClientLoop, ConnectionOptions},
    connection_assignment::{ConnectionAssignment, assign_connections, assign_partitions},
    consume::{BacklogShare, Consumer, StopCondition},
    fetch_session::FetchSession,
    load_threads::ConnectionSpec,
    metadata_request_loop::MetadataClient,
    pacer::Pace,
    produce::{BrokerLoad, Producer},
    produce_progress::{ProduceProgress, ProduceTracker},
    produce_template::templates,
    topic_admin::{Topics, producer_ids},
};
use crate::{
    args::{AcksArg, LoadArgs, Mode},
    measure::backlog_meter::BacklogMeter,
    request_builders::{self, METADATA_VERSION},
    run::runtime,
};

/// The inputs from which a workload's connections are planned.
pub(crate) struct LoadPlan<'a> {
    pub args: &'a LoadArgs,
    pub topics: &'a Topics,
    pub concurrency: usize,
    /// The log start offset of each partition.
    pub starts: &'a BTreeMap<i32, i64>,
    /// The end offset of each partition before the run.
    pub ends: &'a BTreeMap<i32, i64>,
    /// `Some` with `--backlog`.
    pub backlog: Option<BacklogMeter>,
}

impl LoadPlan<'_> {
    /// Returns the connections that the workload needs, each with its client loops.
    pub fn connection_specs(&self) -> Result<Vec<ConnectionSpec>> {
        let (leaders, connections) =
            (&self.topics.leaders, self.args.connections(self.concurrency));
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
            Mode::Transactions => {
                unreachable!("--mode transactions must not use the shared connections")
            }
        }
    }

    /// Returns the offsets at which tailing consumers start. A backlog includes older records.
    pub fn tail_starts(&self) -> &BTreeMap<i32, i64> {
        if self.backlog.is_some() { self.starts } else { self.ends }
    }

    fn produce_tracker(&self) -> ProduceTracker {
        ProduceTracker::new(self.ends)
    }

    fn producers(
        &self,
        assignments: &[ConnectionAssignment],
        writing: &ProduceTracker,
    ) -> Result<Vec<ConnectionSpec>> {
        let by_broker = self.broker_loads()?;
        let mut ids: Vec<Option<ProducerId>> = vec![None; self.concurrency];
        if self.args.idempotent {
            let allocated = runtime()?.block_on(producer_ids(self.args, self.concurrency))?;
            ids = allocated.into_iter().map(Some).collect();
        }
        let producer = |assignment: &ConnectionAssignment, client: usize| {
            let load = Arc::clone(&by_broker[assignment.address.as_str()]);
            Producer::new(load, (client, self.concurrency), ids[client], writing.clone())
        };
        let mut specs = self.paced(assignments, producer);
        let expects_responses = self.args.acks != AcksArg::None;
        specs.iter_mut().for_each(|spec| spec.options.expects_responses = expects_responses);
        Ok(specs)
    }

    /// Returns each broker's batches, for the partitions that it leads.
    fn broker_loads(&self) -> Result<BTreeMap<&str, Arc<BrokerLoad>>> {
        let leaders = &self.topics.leaders;
        let partitions: Vec<i32> = leaders.iter().map(|leader| leader.partition).collect();
        let mut by_broker: BTreeMap<&str, Vec<_>> =
            leaders.iter().map(|leader| (leader.address.as_str(), Vec::new())).collect();
        for template in templates(self.args, &partitions) {
            let address = leaders[template.partition as usize].address.as_str();
            by_broker.entry(address).or_default().push(template);
        }
        let load = |(address, templates): (_, Vec<_>)| {
            ensure!(
                !templates.is_empty(),
                "--key-range {} is too small to load every broker: no key goes to a partition \
                 that {address} leads",
                self.args.key_range,
            );
            let (args, topics) = (self.args.clone(), Arc::clone(&self.topics.set));
            let backlog = self.backlog.clone();
            Ok((address, Arc::new(BrokerLoad { args, topics, templates, backlog })))
        };
        by_broker.into_iter().map(load).collect()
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
        let args = Arc::new(self.args.clone());
        let of_client = |assignment: &ConnectionAssignment, client| -> BTreeMap<i32, i64> {
            let share = assign_partitions(assignments, assignment, client, allow_overlap);
            let position = |partition| Some((partition, *positions.get(&partition)?));
            share.into_iter().filter_map(position).collect()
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
                topics: Arc::clone(&self.topics.set),
                compacted: self.topics.compacted,
                until: until(&positions),
                positions,
                out_of_range: Vec::new(),
                session: args.mode.consumes_concurrently().then(FetchSession::default),
                backlog: self.backlog.clone().map(|meter| {
                    meter.add_consumer();
                    BacklogShare { meter, ends: None }
                }),
            }
        })
    }

    /// Plans consumers that tail the partitions from [`Self::tail_starts`], each on its own
    /// connection. As in a consumer group, there are no more consumers than partitions.
    fn tailing_consumers(&self, written: &ProduceProgress) -> Vec<ConnectionSpec> {
        let count = self.concurrency.min(self.topics.leaders.len());
        let assignments = assign_connections(&self.topics.leaders, count, count);
        let is_timed = self.args.mode == Mode::RoundTrip;
        let until = |_: &_| {
            let (written, quiet_since) = (written.clone(), Instant::now());
            StopCondition::ProducersDone { written, quiet_since, is_timed }
        };
        let mut specs = self.consumers(&assignments, self.tail_starts(), false, until);
        for spec in &mut specs {
            (spec.paced, spec.start_delay) = (None, self.args.backlog);
        }
        specs
    }

    fn metadata_clients(
        &self,
        assignments: &[ConnectionAssignment],
    ) -> Result<Vec<ConnectionSpec>> {
        let request = request_builders::metadata(self.topics.set.first());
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
            start_delay: None,
        };
        assignments.iter().enumerate().map(spec).collect()
    }
}
