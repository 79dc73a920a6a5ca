//! Finds the source's leaders for the partitions that this node copies, and keeps one fetch in
//! flight to each of them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use tidelog_base::{Backoff, lock};
use tidelog_mirror::{
    partition_copy::{CopyError, Event},
    settings::is_compacted,
};
use tidelog_types::{BrokerId, TopicIdPartition, mirror::CopyEvent};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, sleep_until},
};

use super::{
    Mirrors, RunningMirror, Source, SourceError, SourceFetch, SourceFetchResult, SourceListing,
    SourceOffsetKind, SourcePartition,
    partition_copy::{PartitionCopy, Position, Step},
    source_state::list,
};

/// The longest time between two listings. A leader that its cluster has replaced may go on
/// responding without errors.
const LISTING_INTERVAL_MAX: Duration = Duration::from_secs(10);
const LISTING_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
/// How long the source may delay a fetch without records.
const FETCH_WAIT: Duration = Duration::from_millis(500);
/// The same while a partition waits for followers or uploads, so that it soon gets its turn.
const PAUSED_WAIT: Duration = Duration::from_millis(20);
/// The bounds of a response's size. A small one is in memory up to three times.
const FETCH_BYTES_MIN: usize = 16 << 10;
const FETCH_BYTES_MAX: usize = 8 << 20;
/// The interval of local retention while a tiered topic is copied, which fills a disk much faster
/// than producers do.
const RETENTION_INTERVAL: Duration = Duration::from_secs(2);

/// A partition with its leader at the source.
struct Route {
    copy: Arc<PartitionCopy>,
    source: SourcePartition,
}

/// What a session is used for. Each has one request in flight at a time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Purpose {
    Listing,
    /// Fetches from this broker of the source.
    Fetch(BrokerId),
}

struct Fetcher {
    mirrors: Arc<Mirrors>,
    running: Arc<RunningMirror>,
    leaders: BTreeMap<TopicIdPartition, SourcePartition>,
    routes: BTreeMap<BrokerId, Arc<[Route]>>,
    /// The sessions that no task has.
    sessions: BTreeMap<Purpose, Box<dyn Source>>,
    in_flight: BTreeSet<Purpose>,
    tasks: JoinSet<Finished>,
    list_at: Instant,
    listing_backoff: Backoff,
    retention_at: Instant,
}

/// The result of a listing or a fetch.
struct Finished {
    purpose: Purpose,
    /// `None` if the session has failed.
    session: Option<Box<dyn Source>>,
    leaders: Option<BTreeMap<TopicIdPartition, SourcePartition>>,
    outcome: RequestOutcome,
}

#[derive(Clone, Copy, Default)]
struct RequestOutcome {
    /// Whether a partition may have another leader than the one that was used.
    needs_listing: bool,
    has_tiered_records: bool,
}

/// Copies the partitions of one mirror that this node leads. Never returns.
pub(super) async fn run(mirrors: Arc<Mirrors>, running: Arc<RunningMirror>) {
    let mut changes = mirrors.node.mirrors_changed.subscribe();
    let mut fetcher = Fetcher {
        mirrors,
        running,
        leaders: BTreeMap::new(),
        routes: BTreeMap::new(),
        sessions: BTreeMap::new(),
        in_flight: BTreeSet::new(),
        tasks: JoinSet::new(),
        list_at: Instant::now(),
        listing_backoff: LISTING_BACKOFF,
        retention_at: Instant::now(),
    };
    fetcher.update_copies();
    loop {
        let may_list = fetcher.start_tasks();
        tokio::select! {
            biased;
            _ = changes.changed() => fetcher.update_copies(),
            Some(Ok(finished)) = fetcher.tasks.join_next() => fetcher.finish(finished),
            () = sleep_until(fetcher.list_at), if may_list => {}
        }
    }
}

impl Fetcher {
    /// Follows the metadata. A new leader epoch starts without the state of the previous one.
    fn update_copies(&mut self) {
        let image = self.mirrors.node.image.load();
        let topics = self.mirrors.node.replicas.topics();
        let before = lock(&self.running.copies).clone();
        let mut copies = BTreeMap::new();
        for (topic_id, mirrored) in image.mirrors().copied_by(&self.running.name) {
            let Some(topic) = topics.with_id(topic_id) else { continue };
            for (partition, leader_epoch) in topic.leaderships() {
                let copy = match before.get(&partition.id()) {
                    Some(known) if known.leader_epoch == leader_epoch => Arc::clone(known),
                    Some(_) | None => {
                        self.list_at = Instant::now();
                        Arc::new(PartitionCopy::new(
                            Arc::clone(partition),
                            leader_epoch,
                            Arc::clone(&topic.name),
                            mirrored.source_id,
                            image.mirrors().caught_up_ms(mirrored),
                        ))
                    }
                };
                copies.insert(partition.id(), copy);
            }
        }
        *lock(&self.running.copies) = copies;
        self.update_routes();
    }

    fn update_routes(&mut self) {
        let mut routes: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (id, copy) in lock(&self.running.copies).iter() {
            if let Some(source) = self.leaders.get(id) {
                let route = Route { copy: Arc::clone(copy), source: source.clone() };
                routes.entry(source.leader).or_default().push(route);
            }
        }
        self.sessions.retain(|purpose, _| match purpose {
            Purpose::Listing => true,
            Purpose::Fetch(broker) => routes.contains_key(broker),
        });
        self.routes = routes.into_iter().map(|(broker, routes)| (broker, routes.into())).collect();
    }

    /// Starts the requests that are due. Returns whether a listing may become due later.
    fn start_tasks(&mut self) -> bool {
        for (broker, routes) in self.routes.clone() {
            if !self.in_flight.contains(&Purpose::Fetch(broker)) {
                let session = self.take_session(Purpose::Fetch(broker));
                let bytes_max = self.fetch_bytes();
                let mirrors = Arc::clone(&self.mirrors);
                self.tasks.spawn(Box::pin(mirrors.fetch(session, broker, routes, bytes_max)));
            }
        }
        let may_list =
            !self.in_flight.contains(&Purpose::Listing) && !lock(&self.running.copies).is_empty();
        if may_list && Instant::now() >= self.list_at {
            self.list_at = Instant::now() + LISTING_INTERVAL_MAX;
            let session = self.take_session(Purpose::Listing);
            let running = Arc::clone(&self.running);
            self.tasks.spawn(Box::pin(Arc::clone(&self.mirrors).find_leaders(session, running)));
            return false;
        }
        may_list
    }

    fn take_session(&mut self, purpose: Purpose) -> Box<dyn Source> {
        self.in_flight.insert(purpose);
        let open = || self.mirrors.sources.open(&self.running.name);
        self.sessions.remove(&purpose).unwrap_or_else(open)
    }

    /// Shares half of the memory among all fetches. The other half is for `verify`.
    fn fetch_bytes(&self) -> usize {
        let node = &self.mirrors.node;
        let fetches = (node.image.load().mirrors().iter().len() * self.routes.len()).max(1);
        let memory = node.settings.broker.mirror_memory_max_bytes.unsigned_abs() / 2 / 3;
        let share = memory.min(node.replicas.throttles().mirror.rate() / 4) / fetches as u64;
        usize::try_from(share).unwrap_or(usize::MAX).clamp(FETCH_BYTES_MIN, FETCH_BYTES_MAX)
    }

    fn finish(&mut self, finished: Finished) {
        let Finished { purpose, session, leaders, outcome } = finished;
        let now = Instant::now();
        if outcome.has_tiered_records && now >= self.retention_at {
            self.retention_at = now + RETENTION_INTERVAL;
            self.mirrors.node.wal.run_retention(self.mirrors.node.clock.expiry_ms());
        }
        self.in_flight.remove(&purpose);
        if let Some(session) = session {
            self.sessions.insert(purpose, session);
        }
        if let Some(leaders) = leaders {
            self.leaders = leaders;
            self.update_routes();
        }
        if outcome.needs_listing {
            self.sessions.remove(&Purpose::Listing); // its broker may have outdated metadata
            self.list_at = self.list_at.min(now + self.listing_backoff.delay());
        } else if purpose == Purpose::Listing {
            self.listing_backoff.reset();
        }
    }
}

impl Mirrors {
    async fn find_leaders(
        self: Arc<Mirrors>,
        mut session: Box<dyn Source>,
        running: Arc<RunningMirror>,
    ) -> Finished {
        let purpose = Purpose::Listing;
        let copies = lock(&running.copies).clone();
        let listing = match self.list_copied(&mut *session, &running.name, &copies).await {
            Ok(listing) => listing,
            Err(error) => {
                for copy in copies.values() {
                    copy.fail(&self, CopyError::Source(error.clone()));
                }
                let needs_listing = !copies.is_empty();
                let outcome = RequestOutcome { needs_listing, has_tiered_records: false };
                return Finished { purpose, session: None, leaders: None, outcome };
            }
        };
        let mut leaders = BTreeMap::new();
        let mut reports = Vec::new();
        for (id, copy) in &copies {
            match listing.partition(&copy.topic, copy.source_id, id.partition) {
                Ok(source) => {
                    leaders.insert(*id, source);
                }
                Err(error) => copy.fail(&self, CopyError::Source(error)),
            }
            if listing.topic(&copy.topic).is_ok_and(|topic| topic.id != copy.source_id) {
                let log_end = copy.partition.log().log_end_offset();
                reports.extend(copy.on_event(&self, Event::TopicRecreated { log_end }));
            }
        }
        self.report(&reports).await;
        let needs_listing = leaders.len() < copies.len();
        let outcome = RequestOutcome { needs_listing, has_tiered_records: false };
        Finished { purpose, session: Some(session), leaders: Some(leaders), outcome }
    }

    async fn list_copied(
        &self,
        session: &mut dyn Source,
        mirror: &str,
        copies: &BTreeMap<TopicIdPartition, Arc<PartitionCopy>>,
    ) -> Result<SourceListing, SourceError> {
        let names = BTreeSet::from_iter(copies.values().map(|copy| Arc::clone(&copy.topic)));
        let image = self.node.image.load_full();
        let listing = list(session, &image, mirror, Some(Vec::from_iter(names))).await?;
        self.find_compacted(session, copies).await?;
        Ok(listing)
    }

    /// Looks up whether the source compacts the tiered partitions. Their own settings can't say.
    async fn find_compacted(
        &self,
        session: &mut dyn Source,
        copies: &BTreeMap<TopicIdPartition, Arc<PartitionCopy>>,
    ) -> Result<(), SourceError> {
        let topics = Arc::clone(&self.node.replicas.topics());
        let mut tiered = BTreeSet::new();
        for id in copies.keys() {
            if let Some(topic) = topics.with_id(id.topic_id)
                && topic.settings.remote_storage_enable
            {
                tiered.insert(Arc::clone(&topic.name));
            }
        }
        if tiered.is_empty() {
            return Ok(());
        }
        let configs = session.configs(Vec::from_iter(tiered.clone())).await?;
        let configs = BTreeMap::from_iter(tiered.into_iter().zip(configs));
        for copy in copies.values() {
            if let Some(Ok(configs)) = configs.get(&copy.topic) {
                copy.set_compacted_at_source(is_compacted(&configs.values));
            }
        }
        Ok(())
    }

    /// Serves the partitions of one broker of the source once. A failure ends the session.
    async fn fetch(
        self: Arc<Mirrors>,
        mut session: Box<dyn Source>,
        broker: BrokerId,
        routes: Arc<[Route]>,
        bytes_max: usize,
    ) -> Finished {
        let purpose = Purpose::Fetch(broker);
        match self.copy_routes(&mut *session, &routes, bytes_max).await {
            Ok(outcome) => Finished { purpose, session: Some(session), leaders: None, outcome },
            Err(error) => {
                for route in routes.iter() {
                    route.copy.fail(&self, CopyError::Source(error.clone()));
                }
                let outcome = RequestOutcome { needs_listing: true, has_tiered_records: false };
                Finished { purpose, session: None, leaders: None, outcome }
            }
        }
    }

    /// Sends one fetch for the partitions that don't have to wait, and appends its records.
    async fn copy_routes(
        &self,
        session: &mut dyn Source,
        routes: &[Route],
        bytes_max: usize,
    ) -> Result<RequestOutcome, SourceError> {
        self.await_quota().await;
        let mut positions = Vec::with_capacity(routes.len());
        let mut wait = FETCH_WAIT;
        for Route { copy, source } in routes {
            match copy.position(self, source).await {
                Some(position) => positions.push(position),
                None => wait = wait.min(copy.backoff_left().max(PAUSED_WAIT)),
            }
        }
        // The first partition with records gets a batch of any size, so all take turns.
        positions.sort_by_key(|position| position.served_at);
        self.check_stops(session, routes).await?;
        self.report_missed(routes).await;
        if positions.is_empty() {
            sleep(wait).await;
            return Ok(RequestOutcome::default());
        }
        let partitions = positions
            .iter()
            .map(|position| (position.source.clone(), position.fetch.fetch_offset))
            .collect();
        let request = SourceFetch { partitions, bytes_max, wait, is_read_committed: false };
        self.copy(session, &positions, request).await
    }

    /// Looks up the log starts of the stopped partitions that are due.
    async fn check_stops(
        &self,
        session: &mut dyn Source,
        routes: &[Route],
    ) -> Result<(), SourceError> {
        let mut due = Vec::new();
        for route in routes {
            if route.copy.is_stopped_in(&route.source) && route.copy.backoff_left().is_zero() {
                due.push(route);
            }
        }
        if due.is_empty() {
            return Ok(());
        }
        let sources = Vec::from_iter(due.iter().map(|route| route.source.clone()));
        let starts = session.offsets(SourceOffsetKind::Start, sources).await?;
        let mut reports = Vec::new();
        for (route, start) in due.into_iter().zip(starts) {
            reports.extend(route.copy.on_event(self, Event::StartLookedUp(start)));
        }
        self.report(&reports).await;
        Ok(())
    }

    async fn report_missed(&self, routes: &[Route]) {
        let image = self.node.image.load_full();
        let reports =
            Vec::from_iter(routes.iter().filter_map(|route| route.copy.report_missed(&image)));
        self.report(&reports).await;
    }

    async fn copy(
        &self,
        session: &mut dyn Source,
        positions: &[Position<'_>],
        request: SourceFetch,
    ) -> Result<RequestOutcome, SourceError> {
        let sent_ms = self.node.clock.wall_ms();
        let results = self.fetch_within_quota(session, request).await?;

        let mut outcome = RequestOutcome::default();
        let mut appends = Vec::new();
        let mut lookups = Vec::new();
        let mut reports = Vec::new();
        let mut is_first = true;
        for (position, result) in positions.iter().zip(results) {
            match result {
                SourceFetchResult::Records(records) => {
                    match position.on_records(self, &records, is_first, sent_ms) {
                        Step::Append(append) => appends.push((position, append)),
                        Step::Report(report) => reports.extend(report),
                        Step::LookUpOffsets => lookups.push(position),
                    }
                    // A read that has returned nothing in time may have used up the limit too.
                    is_first &= position.fetch.fetch_offset >= records.high_watermark;
                }
                SourceFetchResult::OutOfRange => lookups.push(position),
                SourceFetchResult::Omitted => is_first = false,
                SourceFetchResult::Failed(error) => {
                    position.copy.fail(self, CopyError::Source(error));
                    outcome.needs_listing = true;
                }
            }
        }
        for (position, append) in &appends {
            if let Some(below) = append.unverified_below {
                reports.push(position.copy.report(CopyEvent::Unverified(below)));
            }
        }
        self.report(&reports).await;
        for (position, append) in appends {
            outcome.has_tiered_records |= position.is_tiered && !append.entries.is_empty();
            position.append(self, append).await;
        }
        if !lookups.is_empty() {
            self.look_up_offsets(session, &lookups, &mut outcome).await?;
        }
        Ok(outcome)
    }

    /// Looks up the source's offsets, after fetches that may have been outside its logs.
    async fn look_up_offsets(
        &self,
        session: &mut dyn Source,
        positions: &[&Position<'_>],
        outcome: &mut RequestOutcome,
    ) -> Result<(), SourceError> {
        let sources = Vec::from_iter(positions.iter().map(|position| position.source.clone()));
        let starts = session.offsets(SourceOffsetKind::Start, sources.clone()).await?;
        let ends = session.offsets(SourceOffsetKind::End, sources).await?;
        let mut reports = Vec::new();
        for (position, offsets) in positions.iter().zip(starts.into_iter().zip(ends)) {
            let event = match offsets {
                (Ok(start), Ok(end)) => {
                    Event::OffsetsLookedUp { position: position.fetch, start, end }
                }
                (Err(error), _) | (_, Err(error)) => {
                    outcome.needs_listing = true;
                    Event::Failed(CopyError::Source(error))
                }
            };
            reports.extend(position.copy.on_event(self, event));
        }
        self.report(&reports).await;
        Ok(())
    }

    /// Waits until `mirror.max.bytes.per.second` allows another fetch.
    pub(super) async fn await_quota(&self) {
        let (throttle, clock) = (&self.node.replicas.throttles().mirror, &self.node.clock);
        while let Some(until) = throttle.blocked_until(clock.elapsed()) {
            sleep(until.saturating_sub(clock.elapsed()).min(FETCH_WAIT)).await;
        }
    }

    /// Fetches, and charges the response to `mirror.max.bytes.per.second`.
    pub(super) async fn fetch_within_quota(
        &self,
        session: &mut dyn Source,
        request: SourceFetch,
    ) -> Result<Vec<SourceFetchResult>, SourceError> {
        let results = session.fetch(request).await?;
        let size = |result: &SourceFetchResult| match result {
            SourceFetchResult::Records(records) => records.batches.len(),
            _ => 0,
        };
        let bytes = results.iter().map(size).sum();
        self.node.replicas.throttles().mirror.spend(bytes, self.node.clock.elapsed());
        self.node.metrics.mirrors.fetched_bytes.inc_by(bytes as u64);
        Ok(results)
    }
}
