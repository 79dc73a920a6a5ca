//! Finds the source's leaders for the partitions that this node copies, and keeps one fetch in
//! flight to each of them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use tidelog_base::{Backoff, lock};
use tidelog_types::{
    BrokerId, LeaderEpoch, TopicIdPartition,
    mirror::{CopyEvent, Stop, StopCause},
};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, sleep_until},
};

use super::{
    Mirrors, RunningMirror, Source, SourceError, SourceFetch, SourceFetchResult, SourceOffsetKind,
    SourcePartition,
    partition_copy::{PartitionCopy, Position, Step},
    snapshot::list,
    topics::is_compacted,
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
const FETCH_BYTES: (usize, usize) = (16 << 10, 8 << 20);
/// The interval of local retention while a tiered topic is copied, which fills a disk much faster
/// than producers do.
const RETENTION_INTERVAL: Duration = Duration::from_secs(2);

/// A partition with its leader at the source.
type Route = (Arc<PartitionCopy>, SourcePartition);

struct Fetcher {
    mirrors: Arc<Mirrors>,
    running: Arc<RunningMirror>,
    leaders: BTreeMap<TopicIdPartition, SourcePartition>,
    routes: BTreeMap<BrokerId, Arc<[Route]>>,
    /// The sessions that no task has. That of the listings has no broker.
    sessions: BTreeMap<Option<BrokerId>, Box<dyn Source>>,
    in_flight: BTreeSet<Option<BrokerId>>,
    tasks: JoinSet<Finished>,
    list_at: Instant,
    listing_backoff: Backoff,
    retention_at: Instant,
}

/// The result of a listing or a fetch.
struct Finished {
    broker: Option<BrokerId>,
    /// `None` if the session has failed.
    session: Option<Box<dyn Source>>,
    leaders: Option<BTreeMap<TopicIdPartition, SourcePartition>>,
    /// Whether a partition may have another leader than the one that was used.
    needs_listing: bool,
    has_tiered_records: bool,
}

/// Copies the partitions of one mirror that this node leads. Never returns.
pub(super) async fn run(mirrors: Arc<Mirrors>, running: Arc<RunningMirror>) {
    let mut changes = mirrors.node.mirrors_changed.subscribe();
    let (leaders, routes, sessions, in_flight, tasks) = Default::default();
    let (list_at, retention_at, listing_backoff) =
        (Instant::now(), Instant::now(), LISTING_BACKOFF);
    let mut fetcher = Fetcher {
        mirrors,
        running,
        leaders,
        routes,
        sessions,
        in_flight,
        tasks,
        list_at,
        listing_backoff,
        retention_at,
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
        let (image, topics) = (self.mirrors.node.image.load(), self.mirrors.node.replicas.topics());
        let (before, mut copies) = (lock(&self.running.copies).clone(), BTreeMap::new());
        for (topic_id, mirrored) in image.mirrors().copied_by(&self.running.name) {
            let Some(topic) = topics.with_id(topic_id) else { continue };
            for (partition, epoch) in topic.leaderships() {
                let known = before.get(&partition.id()).filter(|it| it.leader_epoch == epoch);
                let copy = known.cloned().unwrap_or_else(|| {
                    self.list_at = Instant::now();
                    let source = (Arc::clone(&topic.name), mirrored.source_id);
                    let caught_up_ms = image.mirrors().caught_up_ms(mirrored);
                    Arc::new(PartitionCopy::new(Arc::clone(partition), epoch, source, caught_up_ms))
                });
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
                routes.entry(source.leader).or_default().push((Arc::clone(copy), source.clone()));
            }
        }
        self.sessions.retain(|broker, _| broker.is_none_or(|broker| routes.contains_key(&broker)));
        self.routes = routes.into_iter().map(|(broker, routes)| (broker, routes.into())).collect();
    }

    /// Starts the requests that are due. Returns whether a listing may become due later.
    fn start_tasks(&mut self) -> bool {
        let idle = self.routes.iter().filter(|(it, _)| !self.in_flight.contains(&Some(**it)));
        for (broker, routes) in Vec::from_iter(idle.map(|(it, routes)| (*it, Arc::clone(routes)))) {
            let (session, bytes_max) = (self.take_session(Some(broker)), self.fetch_bytes());
            let mirrors = Arc::clone(&self.mirrors);
            self.tasks.spawn(Box::pin(mirrors.fetch(session, (broker, routes), bytes_max)));
        }
        let may_list = !self.in_flight.contains(&None) && !lock(&self.running.copies).is_empty();
        if may_list && Instant::now() >= self.list_at {
            self.list_at = Instant::now() + LISTING_INTERVAL_MAX;
            let (session, running) = (self.take_session(None), Arc::clone(&self.running));
            self.tasks.spawn(Box::pin(Arc::clone(&self.mirrors).find_leaders(session, running)));
            return false;
        }
        may_list
    }

    fn take_session(&mut self, broker: Option<BrokerId>) -> Box<dyn Source> {
        self.in_flight.insert(broker);
        let open = || self.mirrors.sources.open(&self.running.name);
        self.sessions.remove(&broker).unwrap_or_else(open)
    }

    /// Shares half of the memory among all fetches. The other half is for `verify`.
    fn fetch_bytes(&self) -> usize {
        let node = &self.mirrors.node;
        let fetches = (node.image.load().mirrors().iter().len() * self.routes.len()).max(1);
        let memory = node.settings.broker.mirror_memory_max_bytes.unsigned_abs() / 2 / 3;
        let share = memory.min(node.replicas.throttles().mirror.rate() / 4) / fetches as u64;
        usize::try_from(share).unwrap_or(usize::MAX).clamp(FETCH_BYTES.0, FETCH_BYTES.1)
    }

    fn finish(&mut self, finished: Finished) {
        let Finished { broker, session, leaders, needs_listing, has_tiered_records } = finished;
        let now = Instant::now();
        if has_tiered_records && now >= self.retention_at {
            self.retention_at = now + RETENTION_INTERVAL;
            self.mirrors.node.wal.run_retention(self.mirrors.node.clock.expiry_ms());
        }
        self.in_flight.remove(&broker);
        self.sessions.extend(session.map(|session| (broker, session)));
        if let Some(leaders) = leaders {
            self.leaders = leaders;
            self.update_routes();
        }
        match (broker, needs_listing) {
            (None, false) => self.listing_backoff.reset(),
            (Some(_), false) => {}
            (_, true) => {
                self.sessions.remove(&None); // its broker may have outdated metadata
                self.list_at = self.list_at.min(now + self.listing_backoff.delay());
            }
        }
    }
}

impl Mirrors {
    async fn find_leaders(
        self: Arc<Mirrors>,
        mut session: Box<dyn Source>,
        running: Arc<RunningMirror>,
    ) -> Finished {
        let copies = lock(&running.copies).clone();
        let names = BTreeSet::from_iter(copies.values().map(|it| Arc::clone(&it.topic)));
        let image = self.node.image.load_full();
        let listed = async {
            let listing =
                list(&mut *session, &image, &running.name, Some(Vec::from_iter(names))).await?;
            self.find_compacted(&mut *session, &copies).await.map(|()| listing)
        };
        let listed = listed.await;
        let (mut leaders, mut reports) = (BTreeMap::new(), Vec::new());
        for (id, copy) in &copies {
            let listing = listed.as_ref().map_err(Clone::clone);
            match listing.and_then(|it| it.partition((&copy.topic, copy.source_id), id.partition)) {
                Ok(source) => drop(leaders.insert(*id, source)),
                Err(error) => copy.fail(error.0),
            }
            let topic = listed.as_ref().ok().and_then(|listing| listing.topic(&copy.topic).ok());
            if topic.is_some_and(|topic| topic.id != copy.source_id) {
                let offset = copy.partition.log().log_end_offset();
                reports.extend(copy.stop(
                    &image,
                    Stop { cause: StopCause::Recreated, offset },
                    LeaderEpoch::NONE,
                ));
            }
        }
        self.report(&reports).await;
        Finished {
            broker: None,
            needs_listing: leaders.len() < copies.len(),
            leaders: listed.is_ok().then_some(leaders),
            session: listed.is_ok().then_some(session),
            has_tiered_records: false,
        }
    }

    /// Tells the tiered partitions whether the source compacts them. Their own settings can't.
    async fn find_compacted(
        &self,
        session: &mut dyn Source,
        copies: &BTreeMap<TopicIdPartition, Arc<PartitionCopy>>,
    ) -> Result<(), SourceError> {
        let topics = Arc::clone(&self.node.replicas.topics());
        let tiered = copies
            .keys()
            .filter_map(|id| topics.with_id(id.topic_id))
            .filter(|it| it.settings.remote_storage_enable);
        let names =
            Vec::from_iter(BTreeSet::from_iter(tiered.map(|topic| Arc::clone(&topic.name))));
        if names.is_empty() {
            return Ok(());
        }
        let configs = BTreeMap::from_iter(names.iter().zip(session.configs(names.clone()).await?));
        for copy in copies.values() {
            if let Some(Ok(configs)) = configs.get(&copy.topic) {
                copy.set_compacted_at_source(is_compacted(&configs.values));
            }
        }
        Ok(())
    }

    /// Looks up the log starts of the stopped partitions that are due, and sends pending reports.
    async fn check_stops(
        &self,
        session: &mut dyn Source,
        routes: &[Route],
    ) -> Result<(), SourceError> {
        let is_due =
            |(copy, source): &&Route| copy.is_stopped_in(source) && copy.backoff_left().is_zero();
        let (due, sources): (Vec<_>, Vec<_>) = routes.iter().filter(is_due).cloned().unzip();
        let starts = match due.is_empty() {
            true => Vec::new(),
            false => session.offsets(SourceOffsetKind::Start, sources).await?,
        };
        let image = self.node.image.load_full();
        let stops = due
            .iter()
            .zip(starts)
            .filter_map(|(copy, start)| copy.on_start_while_stopped(&image, start.ok()));
        self.report(&Vec::from_iter(stops)).await;
        self.report(&Vec::from_iter(
            routes.iter().filter_map(|(copy, _)| copy.report_missed(&image)),
        ))
        .await;
        Ok(())
    }

    /// Sends one fetch to a broker of the source, and appends its records.
    async fn fetch(
        self: Arc<Mirrors>,
        mut session: Box<dyn Source>,
        (broker, routes): (BrokerId, Arc<[Route]>),
        bytes_max: usize,
    ) -> Finished {
        self.await_quota().await;
        let mut positions = Vec::with_capacity(routes.len());
        let mut wait = FETCH_WAIT;
        for (copy, source) in routes.iter() {
            match copy.position(&self, source).await {
                Some(position) => positions.push(position),
                None => wait = wait.min(copy.backoff_left().max(PAUSED_WAIT)),
            }
        }
        // The first partition with records gets a batch of any size, so all take turns.
        positions.sort_by_key(|position| position.served_at);
        let result = if let Err(error) = self.check_stops(&mut *session, &routes).await {
            Err(error)
        } else if positions.is_empty() {
            sleep(wait).await;
            Ok((false, false))
        } else {
            self.copy(&mut *session, &positions, (bytes_max, wait)).await
        };
        if let Err(error) = &result {
            routes.iter().for_each(|(copy, _)| copy.fail(error.0.clone()));
        }
        let (needs_listing, has_tiered_records) = result.clone().unwrap_or((true, false));
        let (broker, session) = (Some(broker), result.is_ok().then_some(session));
        Finished { broker, session, leaders: None, needs_listing, has_tiered_records }
    }

    /// Returns whether a partition has failed, and whether a tiered one has got records.
    async fn copy(
        &self,
        session: &mut dyn Source,
        positions: &[Position<'_>],
        (bytes_max, wait): (usize, Duration),
    ) -> Result<(bool, bool), SourceError> {
        let partitions = positions.iter().map(|it| (it.source.clone(), it.fetch_offset)).collect();
        let sent_ms = self.node.clock.wall_ms();
        let request = SourceFetch { partitions, bytes_max, wait, is_read_committed: false };
        let results = self.fetch_within_quota(session, request).await?;

        let (mut appends, mut lookups, mut reports) = (Vec::new(), Vec::new(), Vec::new());
        let (mut is_first, mut has_failed) = (true, false);
        for (position, result) in positions.iter().zip(results) {
            match result {
                SourceFetchResult::Records(records) => {
                    match position.on_records(self, &records, is_first, sent_ms) {
                        Step::Append(append) => appends.push((position, append)),
                        Step::Report(report) => reports.extend(report),
                        Step::LookUpOffsets => lookups.push(position),
                    }
                    // A read that has returned nothing in time may have used up the limit too.
                    is_first &= position.fetch_offset >= records.high_watermark;
                }
                SourceFetchResult::OutOfRange => lookups.push(position),
                SourceFetchResult::Omitted => is_first = false,
                SourceFetchResult::Failed(error) => {
                    position.copy.fail(error.0);
                    has_failed = true;
                }
            }
        }
        reports.extend(appends.iter().filter_map(|(position, append)| {
            Some(position.copy.report(CopyEvent::Unverified(append.unverified_below?)))
        }));
        self.report(&reports).await;
        let mut has_tiered_records = false;
        for (position, append) in appends {
            has_tiered_records |= position.is_tiered && !append.entries.is_empty();
            position.append(self, append).await;
        }
        if !lookups.is_empty() {
            let sources = Vec::from_iter(lookups.iter().map(|it| it.source.clone()));
            let starts = session.offsets(SourceOffsetKind::Start, sources.clone()).await?;
            let ends = session.offsets(SourceOffsetKind::End, sources).await?;
            let (image, mut stops) = (self.node.image.load_full(), Vec::new());
            for (position, (start, end)) in lookups.into_iter().zip(starts.into_iter().zip(ends)) {
                has_failed |= start.is_err() || end.is_err();
                stops.extend(position.on_offsets(&image, start, end));
            }
            self.report(&stops).await;
        }
        Ok((has_failed, has_tiered_records))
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
