//! Which connections a load needs, and which client loops sit on them.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Instant};

use anyhow::{Result, ensure};
use kafka_protocol::messages::TopicName;
use tidelog_client::encode_request;
use tidelog_types::ProducerId;

use super::{
    batch::{Template, templates},
    connection::{Client, Terms},
    consume::{Consumer, Until},
    deal::{Place, deal, share},
    drive::Seat,
    metadata::Asker,
    pacer::Pace,
    produce::Producer,
    topic::{Topic, producer_ids},
    written::{Writing, Written},
};
use crate::{
    args::{AcksArg, LoadArgs, Mode},
    requests::{self, METADATA_VERSION},
    run::runtime,
};

/// What the connections depend on.
pub(crate) struct Plan<'a> {
    pub args: &'a LoadArgs,
    pub topic: &'a Topic,
    pub concurrency: usize,
    /// Where each partition starts.
    pub starts: &'a BTreeMap<i32, i64>,
    /// Where it ended before the load.
    pub ends: &'a BTreeMap<i32, i64>,
}

impl Plan<'_> {
    /// The connections of the load.
    pub fn seats(&self) -> Result<Vec<Seat>> {
        let (leaders, connections) = (&self.topic.leaders, self.args.connections(self.concurrency));
        let places = deal(leaders, self.concurrency, connections);
        match self.args.mode {
            // Any broker knows: nobody needs a connection to each.
            Mode::Metadata => self.askers(&deal(
                &leaders[..connections.min(leaders.len())],
                self.concurrency,
                connections,
            )),
            Mode::Produce => self.producers(&places, &self.writing()),
            Mode::Consume => {
                let (mut starts, ends) = (self.starts.clone(), Arc::new(self.ends.clone()));
                starts.retain(|partition, start| *start < ends[partition]);
                let until = |starts: &_| Until::Ends {
                    starts: BTreeMap::clone(starts),
                    ends: Arc::clone(&ends),
                };
                let again = self.concurrency > leaders.len();
                Ok(self.consumers(&places, &starts, again, until))
            }
            Mode::ProduceConsume | Mode::RoundTrip => {
                let writing = self.writing();
                let mut seats = self.producers(&places, &writing)?;
                seats.extend(self.followers(&writing.written()));
                Ok(seats)
            }
        }
    }

    fn writing(&self) -> Writing {
        Writing::new(self.ends.keys().copied())
    }

    fn producers(&self, places: &[Place], writing: &Writing) -> Result<Vec<Seat>> {
        let by_broker = self.templates(places)?;
        let mut ids: Vec<Option<ProducerId>> = vec![None; self.concurrency];
        if self.args.idempotent {
            let made = runtime()?.block_on(producer_ids(self.args, self.concurrency))?;
            ids = made.into_iter().map(Some).collect();
        }
        let producer = |place: &Place, client: usize| {
            let templates = Arc::clone(&by_broker[&place.address]);
            let mut producer = Producer::new(templates, client, ids[client], writing.clone());
            producer.is_timed = self.args.mode == Mode::RoundTrip;
            producer
        };
        let mut seats = self.paced(places, producer);
        let answered = self.args.acks != AcksArg::None;
        seats.iter_mut().for_each(|seat| seat.terms.answered = answered);
        Ok(seats)
    }

    /// What is sent to each broker: to the partitions that it leads.
    fn templates(&self, places: &[Place]) -> Result<BTreeMap<SocketAddr, Arc<[Template]>>> {
        let partitions: Vec<i32> = self.ends.keys().copied().collect();
        let all = templates(self.args, &self.name(), &partitions)?;
        let mut by_broker = BTreeMap::new();
        for Place { address, partitions, .. } in places {
            let led = all.iter().filter(|template| partitions.contains(&template.partition));
            let led: Arc<[Template]> = led.cloned().collect();
            ensure!(
                !led.is_empty(),
                "--key-range {}: no key goes to a partition that {address} leads",
                self.args.key_range,
            );
            by_broker.insert(*address, led);
        }
        Ok(by_broker)
    }

    /// Loops with nothing to read get no connection, and no part of the rate.
    fn consumers(
        &self,
        places: &[Place],
        positions: &BTreeMap<i32, i64>,
        again: bool,
        until: impl Fn(&BTreeMap<i32, i64>) -> Until,
    ) -> Vec<Seat> {
        let (name, args) = (self.name(), Arc::new(self.args.clone()));
        let of_client = |place: &Place, client| -> BTreeMap<i32, i64> {
            let share = share(places, place, client, again);
            let read = positions.iter().filter(|(partition, _)| share.contains(partition));
            read.map(|(partition, position)| (*partition, *position)).collect()
        };
        let mut busy = places.to_vec();
        for (busy, place) in busy.iter_mut().zip(places) {
            busy.clients.retain(|client| !of_client(place, *client).is_empty());
        }
        busy.retain(|place| !place.clients.is_empty());
        self.paced(&busy, |place, client| {
            let positions = of_client(place, client);
            Consumer {
                args: Arc::clone(&args),
                topic: name.clone(),
                compacted: self.topic.compacted,
                until: until(&positions),
                positions,
                lost: Vec::new(),
            }
        })
    }

    /// Consumers that read along from where the partitions ended, each with a connection of its
    /// own: as in a consumer group, no more than there are partitions.
    fn followers(&self, written: &Written) -> Vec<Seat> {
        let count = self.concurrency.min(self.topic.leaders.len());
        let places = deal(&self.topic.leaders, count, count);
        let is_timed = self.args.mode == Mode::RoundTrip;
        let until = |_: &_| {
            let (written, quiet_since) = (written.clone(), Instant::now());
            Until::Quiet { written, quiet_since, is_timed }
        };
        let mut seats = self.consumers(&places, self.ends, false, until);
        seats.iter_mut().for_each(|seat| seat.paced = None);
        seats
    }

    fn askers(&self, places: &[Place]) -> Result<Vec<Seat>> {
        let request = requests::metadata(&self.topic.name);
        let frame = encode_request(&request, METADATA_VERSION, 0, "tidelog-bench")?;
        Ok(self.paced(places, |_, _| Asker { frame: frame.clone() }))
    }

    fn paced<C: Client + 'static>(
        &self,
        places: &[Place],
        client: impl Fn(&Place, usize) -> C,
    ) -> Vec<Seat> {
        let pace = self.args.rate.map(|rate| Pace { rate, connections: places.len() });
        let boxed =
            |place: &Place, number: &usize| Box::new(client(place, *number)) as Box<dyn Client>;
        let seat = |(index, place): (usize, &Place)| Seat {
            address: place.address,
            clients: place.clients.iter().map(|number| boxed(place, number)).collect(),
            terms: Terms { in_flight_max: self.args.inflight, answered: true },
            paced: pace.map(|pace| (pace, index)),
        };
        places.iter().enumerate().map(seat).collect()
    }

    fn name(&self) -> TopicName {
        requests::topic_name(&self.topic.name)
    }
}
