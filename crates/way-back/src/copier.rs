//! Runs the way back while this process is the leader of its group.
//!
//! Once a second, the copier reads the groups' offsets, then the topics, and then their ends. In
//! that order, the ends cover all output of the input that the groups have committed.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    convert::Infallible,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use tidelog_admin::{command_error::Failure, mirror::show_ms, text::count};
use tidelog_mirror::{
    obstacle::PartitionName,
    way_back::{
        appender::{self, Appender, rechecked_from},
        rounds::{Commit, CommittedOffset, Group, GroupOffsets, Rounds, Snapshot},
    },
};
use tidelog_protocol::extensions::mirror::{MirrorProblem, WayBackReport, way_back_group};
use tidelog_types::Offset;
use tokio::{
    select,
    task::{AbortHandle, JoinSet},
    time::{Instant, sleep, sleep_until},
};

use crate::{
    WayBack,
    brokers::{Listing, Result, Side, Trouble},
    log_slice::RETURNED_REMEDY,
    logs::Lookup,
    membership::{Membership, Tenure},
    mirror_client::MirrorClient,
    partition::{COMPACTED, LogPair, Partition, SharedPartition, TroubleSlot, UNVERIFIED},
    route::{REPARTITION_SUFFIX, Route, RouteContext, RouteId},
    topics::{Inspections, Layout, Mode, differences},
};

const CYCLE_INTERVAL: Duration = Duration::from_secs(1);
/// The time between two checks of rights and settings, and the same while a topic has trouble.
const INSPECTION_INTERVAL: Duration = Duration::from_secs(30);
const REINSPECTION_INTERVAL: Duration = Duration::from_secs(3);
const LAG_LOG_INTERVAL: Duration = Duration::from_mins(1);
/// The fetched bytes that all routes hold together, and the bounds for one.
const BUFFER_BYTES: usize = 24 << 20;
const ROUTE_BYTES_MIN: usize = 128 << 10;
const ROUTE_BYTES_MAX: usize = 8 << 20;
/// With two routes, one can fetch while the other waits for Kafka.
const ROUTES_MIN: usize = 2;
const PROBLEMS_MAX: usize = 10;

/// The state of one tenure.
struct Copier<'a> {
    way_back: &'a WayBack,
    context: Rc<RouteContext>,
    /// What the reports are made of. They are sent even while a cycle waits for a broker.
    shared: &'a RefCell<Progress>,
    own_group: Group,
    tasks: JoinSet<()>,
    routes: BTreeMap<RouteId, RunningRoute>,
    /// The last listing of this cluster, whose brokers know the groups.
    own_listing: Option<Listing>,
    inspected_at: Option<Instant>,
    trimmed_at: Instant,
    has_reported: bool,
}

#[derive(Default)]
struct Progress {
    exclude: Option<String>,
    partitions: BTreeMap<PartitionName, SharedPartition>,
    inspections: Inspections,
    rounds: Rounds,
    waits_for: Option<PartitionName>,
    /// The time of the last round whose offsets Kafka has stored.
    applied_at: Duration,
    trouble: TroubleSlot,
    topic_trouble: BTreeMap<Arc<str>, TroubleSlot>,
    group_trouble: BTreeMap<String, TroubleSlot>,
    trim_trouble: Option<(Arc<str>, Trouble)>,
}

struct RunningRoute {
    task: AbortHandle,
    partitions: Vec<(LogPair, SharedPartition)>,
}

impl WayBack {
    /// Copies until `stop` completes or the mirror is deleted, whenever no other process does. It
    /// must run in a `LocalSet`. Returns the result of `stop`, or `None` for a deleted mirror.
    pub async fn copy_until<T>(
        &self,
        stop: impl Future<Output = T>,
    ) -> std::result::Result<Option<T>, Failure> {
        self.stand_by_until(stop, &*self.log).await
    }

    /// `log` receives the reasons why this process doesn't copy.
    pub(crate) async fn stand_by_until<T>(
        &self,
        stop: impl Future<Output = T>,
        log: &dyn Fn(&str, &str),
    ) -> std::result::Result<Option<T>, Failure> {
        let membership = Membership::new(way_back_group(&self.mirror), self.tidelog.separate());
        let copying = self.separate();
        let result = select! {
            result = stop => Ok(Some(result)),
            () = copying.lead(&membership) => Ok(None),
            trouble = membership.run(log) => Err(trouble.into()),
        };
        membership.leave().await;
        result
    }

    fn separate(&self) -> WayBack {
        WayBack {
            mirror: self.mirror.clone(),
            tidelog: self.tidelog.separate(),
            kafka: self.kafka.separate(),
            controller: MirrorClient::new(&self.mirror, &self.tidelog),
            log: Rc::clone(&self.log),
        }
    }

    /// Returns once the mirror is deleted.
    async fn lead(&self, membership: &Rc<Membership>) {
        loop {
            let tenure = membership.elected().await;
            let shared = RefCell::default();
            let mut copier = Copier::new(self, tenure.clone(), &shared);
            select! {
                biased;
                () = tenure.ended() => {}
                () = copier.run() => return,
                never = self.keep_reporting(&shared, &tenure) => match never {},
            }
        }
    }

    async fn keep_reporting(&self, shared: &RefCell<Progress>, tenure: &Tenure) -> Infallible {
        let controller = MirrorClient::new(&self.mirror, &self.tidelog);
        let mut logged: Vec<MirrorProblem> = Vec::new();
        let mut lag_logged_at = Instant::now();
        loop {
            sleep(CYCLE_INTERVAL).await;
            let report = shared.borrow().report(tenure.elapsed());
            // A cause may quote a broker's clock.
            let is_new = |new: &&MirrorProblem| {
                !logged.iter().any(|old| (&old.topic, &old.remedy) == (&new.topic, &new.remedy))
            };
            for problem in report.problems.iter().filter(is_new) {
                (self.log)("problem", &problem.detail);
            }
            if report.problems.is_empty() && !logged.is_empty() {
                (self.log)("copying", "no problem is left");
            }
            if lag_logged_at.elapsed() >= LAG_LOG_INTERVAL {
                lag_logged_at = Instant::now();
                let records = count(report.lag_records, "record");
                (self.log)("lag", &format!("{records} and {}", show_ms(report.lag_ms)));
            }
            logged.clone_from(&report.problems);
            // The controller reports a copier that it doesn't hear from.
            let _ = controller.report(report).await;
        }
    }
}

impl<'a> Copier<'a> {
    fn new(way_back: &'a WayBack, tenure: Tenure, shared: &'a RefCell<Progress>) -> Copier<'a> {
        let own_group = Group { id: tenure.membership.group.clone(), is_share_group: false };
        let mirror = way_back.mirror.clone();
        Copier {
            way_back,
            context: Rc::new(RouteContext {
                mirror,
                tenure,
                buffer_bytes: Cell::default(),
                log: Rc::clone(&way_back.log),
            }),
            shared,
            own_group,
            tasks: JoinSet::new(),
            routes: BTreeMap::new(),
            own_listing: None,
            inspected_at: None,
            trimmed_at: Instant::now(),
            has_reported: false,
        }
    }

    /// Returns once the mirror is deleted.
    async fn run(&mut self) {
        loop {
            let began_at = Instant::now();
            let result = Box::pin(self.cycle()).await;
            if self.way_back.controller.is_deleted() {
                return;
            }
            while let Some(ended) = self.tasks.try_join_next() {
                assert!(ended.is_err_and(|error| error.is_cancelled()), "a route has failed");
            }
            if result.is_err() || self.shared.borrow().has_failing_partition() {
                self.way_back.tidelog.try_another();
                self.way_back.kafka.try_another();
            }
            match result {
                Ok(()) => self.shared.borrow_mut().trouble.clear(),
                Err(trouble) => self.shared.borrow_mut().trouble.set(trouble, self.now()),
            }
            sleep_until(began_at + CYCLE_INTERVAL).await;
        }
    }

    async fn cycle(&mut self) -> Result<()> {
        let WayBack { tidelog, .. } = self.way_back;
        let began_at = self.now();
        let listing = match self.own_listing.take() {
            Some(listing) => listing,
            None => tidelog.list().await?,
        };
        let groups = tidelog.all_groups(&listing, &|_| false).await;
        let layout = self.way_back.layout(None).await?;
        self.inspect(&layout).await?;
        self.update_partitions(&layout).await?;
        self.update_routes(&layout).await?;

        let names = Vec::from_iter(self.shared.borrow().partitions.keys().cloned());
        let ends = tidelog.offsets(&layout.own, Lookup::HighWatermark, &names).await?;
        let hidden = layout.selection.topics.keys().find(|it| layout.shape(it)[0].is_none());
        if let Some(topic) = hidden {
            return Err(Trouble::passing(format!("Tidelog doesn't list the topic {topic}")));
        }
        let groups = groups?.into_iter().map(|(group, listed)| (group, listed.offsets)).collect();
        self.shared.borrow_mut().on_snapshot(Snapshot { began_at, groups, ends });
        self.apply_round(&layout).await;
        self.own_listing = Some(layout.own);
        Ok(())
    }

    /// Checks the topics again if any has changed, and from time to time.
    async fn inspect(&mut self, layout: &Layout) -> Result<()> {
        let (is_due, dropped) = {
            let Progress { inspections, topic_trouble, .. } = &*self.shared.borrow();
            let has_changed = |topic: &String| {
                inspections.get(topic.as_str()).is_none_or(|it| it.shape != layout.shape(topic))
            };
            let interval =
                if topic_trouble.is_empty() { INSPECTION_INTERVAL } else { REINSPECTION_INTERVAL };
            let is_due = self.inspected_at.is_none_or(|at| at.elapsed() >= interval)
                || layout.selection.topics.keys().any(has_changed);
            let dropped =
                inspections.keys().filter(|it| !layout.selection.topics.contains_key(&***it));
            (is_due, Vec::from_iter(dropped.cloned()))
        };
        if !is_due && dropped.is_empty() {
            return Ok(());
        }
        self.context.tenure.require().await;
        self.way_back.release_retention(&dropped).await?;
        let inspections = self.way_back.inspect(layout, Mode::Apply).await?;
        self.inspected_at = Some(Instant::now());
        let now = self.now();
        let shared = &mut *self.shared.borrow_mut();
        let mut earlier = std::mem::take(&mut shared.topic_trouble);
        for (topic, inspection) in &inspections {
            if let Some(trouble) = inspection.obstacle.as_ref().or(inspection.trouble.as_ref()) {
                let mut slot = earlier.remove(topic).unwrap_or_default();
                slot.set(trouble.clone(), now);
                shared.topic_trouble.insert(Arc::clone(topic), slot);
            }
        }
        shared.inspections = inspections;
        Ok(())
    }

    /// Drops the partitions whose topic is gone or replaced, and starts new ones at the group's
    /// offsets.
    async fn update_partitions(&mut self, layout: &Layout) -> Result<()> {
        let ids_of = |name: &PartitionName| {
            let [own, kafka] = layout.shape(&name.topic);
            Some((own?.0, kafka.map(|(id, _)| id)))
        };
        let mut added = Vec::new();
        {
            let shared = &mut *self.shared.borrow_mut();
            shared.partitions.retain(|name, partition| {
                layout.selection.topics.contains_key(&*name.topic)
                    && ids_of(name) == Some(partition.borrow().topic_ids)
            });
            for topic in layout.selection.topics.keys() {
                let names = layout.own.partitions(topic);
                added.extend(names.filter(|name| !shared.partitions.contains_key(name)));
            }
        }
        self.stop_changed_routes(layout);
        if added.is_empty() {
            return Ok(());
        }
        let stored = self.with_coordinator(async |coordinator| {
            coordinator.group_offsets(&self.own_group, &|_| false).await
        });
        let stored = stored.await?;
        for name in added {
            let Some(topic_ids) = ids_of(&name) else { continue };
            let cut_over = layout.cut_over(&name.topic, name.partition);
            let stored = stored.get(&name);
            let partition = Partition {
                name: name.clone(),
                topic_ids,
                cut_over,
                appender: Appender::new(stored.map_or(rechecked_from(cut_over), |it| it.offset)),
                batch_bytes_max: usize::MAX,
                was_compacted: stored.is_some_and(|stored| stored.metadata.contains(COMPACTED)),
                is_unverified: stored.is_none_or(|stored| stored.metadata.contains(UNVERIFIED)),
                has_stopped: false,
                trouble: TroubleSlot::default(),
                checked_at: None,
                committed: None,
            };
            self.shared.borrow_mut().partitions.insert(name, Rc::new(RefCell::new(partition)));
        }
        Ok(())
    }

    /// Returns the partitions that can be copied now, by their leaders.
    fn wanted_routes(&self, layout: &Layout) -> BTreeMap<RouteId, Vec<(LogPair, SharedPartition)>> {
        let shared = self.shared.borrow();
        let pairs = layout.own.brokers.len() * layout.kafka.brokers.len();
        let routes_per_pair = ROUTES_MIN.div_ceil(pairs.max(1));
        let mut routes: BTreeMap<RouteId, Vec<_>> = BTreeMap::new();
        for (name, partition) in shared.partitions.iter().filter(|(it, _)| !shared.is_held(it)) {
            match (layout.own.log(Side::Tidelog, name), layout.kafka.log(Side::Kafka, name)) {
                (Ok(own), Ok(kafka)) => {
                    let leaders = (own.leader.broker, kafka.leader.broker);
                    let id = (leaders, name.partition as usize % routes_per_pair);
                    let route = routes.entry(id).or_default();
                    route.push((LogPair { own, kafka }, Rc::clone(partition)));
                }
                (Err(trouble), _) | (_, Err(trouble)) => {
                    let partition = &mut *partition.borrow_mut();
                    if !partition.has_stopped {
                        partition.trouble.set(trouble, self.now());
                    }
                }
            }
        }
        routes
    }

    fn stop_changed_routes(&mut self, layout: &Layout) {
        let wanted = self.wanted_routes(layout);
        let now = self.now();
        self.routes.retain(|id, route| {
            let is_unchanged = wanted.get(id).is_some_and(|wanted| route.has(wanted));
            if !is_unchanged {
                // The task is on this thread, so it is not running, and never runs again.
                route.task.abort();
                for (_, partition) in &route.partitions {
                    partition.borrow_mut().appender.on_failed(appender::Failure::Unanswered, now);
                }
            }
            is_unchanged
        });
    }

    async fn update_routes(&mut self, layout: &Layout) -> Result<()> {
        self.stop_changed_routes(layout);
        self.shared.borrow_mut().exclude.clone_from(&layout.selection.exclude);
        // The active controller must know of the way back before it finds its records in Kafka. A
        // later controller learns of it from the group's offsets.
        self.commit_positions().await?;
        if !self.has_reported {
            let report = self.shared.borrow().report(self.now());
            let topics = count(report.topics as u64, "topic");
            self.way_back.controller.report(report).await?;
            self.has_reported = true;
            (self.way_back.log)("copying", &format!("{topics} to Kafka"));
        }
        let wanted = self.wanted_routes(layout);
        let share = BUFFER_BYTES / wanted.len().max(1);
        self.context.buffer_bytes.set(share.clamp(ROUTE_BYTES_MIN, ROUTE_BYTES_MAX));
        for (id, partitions) in wanted {
            self.routes.entry(id).or_insert_with(|| {
                let route = Route::new(
                    Rc::clone(&self.context),
                    self.way_back.tidelog.separate(),
                    self.way_back.kafka.separate(),
                    partitions.clone(),
                );
                RunningRoute { task: self.tasks.spawn_local(route.run()), partitions }
            });
        }
        Ok(())
    }

    async fn commit_positions(&self) -> Result<()> {
        let mut changed = Vec::new();
        let mut offsets = GroupOffsets::new();
        for (name, shared) in &self.shared.borrow().partitions {
            let progress = shared.borrow().progress();
            if shared.borrow().committed.as_ref() != Some(&progress) {
                offsets.insert(name.clone(), progress.clone());
                changed.push((Rc::clone(shared), progress));
            }
        }
        if offsets.is_empty() {
            return Ok(());
        }
        let identity = Some(self.context.tenure.membership.identity());
        let commit = self.with_coordinator(async |coordinator| {
            coordinator.commit(&self.own_group, &offsets, identity).await
        });
        commit.await?;
        for (partition, committed) in changed {
            partition.borrow_mut().committed = Some(committed);
        }
        Ok(())
    }

    async fn with_coordinator<T>(
        &self,
        call: impl AsyncFnOnce(&crate::brokers::Connection) -> Result<T>,
    ) -> Result<T> {
        let tidelog = &self.way_back.tidelog;
        let result = async { call(&tidelog.coordinator(&self.own_group.id).await?).await }.await;
        result.inspect_err(|_| tidelog.forget_coordinator(&self.own_group.id))
    }

    /// Brings each group's offsets in Kafka up to the last round. They are read again each time,
    /// because Kafka expires the offsets of a group without members.
    async fn apply_round(&mut self, layout: &Layout) {
        let groups = Vec::from_iter(self.shared.borrow().rounds.newest().groups.keys().cloned());
        let update = async |coordinator: &crate::brokers::Connection, group: &Group| {
            let mut stored = coordinator.group_offsets(group, &|_| false).await?;
            self.forget_offsets_beyond_the_end(group, &mut stored, &layout.kafka).await?;
            let commits = self.shared.borrow().commits(group, &stored, &layout.kafka);
            let mut offsets = GroupOffsets::new();
            let mut at_start = BTreeMap::new();
            let mut conflict = None;
            for (name, commit) in commits {
                match commit {
                    Commit::Offset(committed) => _ = offsets.insert(name, committed),
                    Commit::LogStart(highest) => _ = at_start.insert(name, highest),
                    Commit::Conflict(own) => {
                        conflict.get_or_insert_with(|| ahead_in_kafka(group, &name, own));
                    }
                }
            }
            let starts = self.way_back.kafka.offsets(&layout.kafka, Lookup::Start, at_start.keys());
            for (name, start) in starts.await? {
                let offset = start.min(at_start[&name]);
                offsets.insert(name, CommittedOffset { offset, metadata: String::new() });
            }
            if !offsets.is_empty() {
                self.context.tenure.require().await;
                coordinator.commit(group, &offsets, None).await?;
            }
            stored.extend(offsets);
            conflict.map_or(Ok(stored), Err)
        };
        let results = self.way_back.kafka.for_each_group(groups.iter(), update).await;
        let now = self.now();
        let mut in_kafka = Vec::new();
        let is_complete = {
            let shared = &mut *self.shared.borrow_mut();
            let mut earlier = std::mem::take(&mut shared.group_trouble);
            for (group, result) in results {
                match result {
                    Ok(offsets) => in_kafka.push(offsets),
                    Err(trouble) => {
                        let mut slot = earlier.remove(&group.id).unwrap_or_default();
                        slot.set(trouble, now);
                        shared.group_trouble.insert(group.id.clone(), slot);
                    }
                }
            }
            if shared.group_trouble.is_empty() {
                shared.applied_at = shared.rounds.reached_at().unwrap_or_default();
            }
            shared.group_trouble.is_empty()
        };
        if is_complete && self.trimmed_at.elapsed() >= INSPECTION_INTERVAL {
            self.trimmed_at = Instant::now();
            let trouble = self.trim_repartition_topics(layout, &in_kafka).await.err();
            self.shared.borrow_mut().trim_trouble = trouble.filter(|(_, it)| it.remedy.is_some());
        }
    }

    /// No consumer has continued in Kafka at an offset that its log has not reached.
    async fn forget_offsets_beyond_the_end(
        &self,
        group: &Group,
        stored: &mut GroupOffsets,
        kafka: &Listing,
    ) -> Result<()> {
        let mut commits = self.shared.borrow().commits(group, stored, kafka);
        commits.retain(|(_, commit)| matches!(commit, Commit::Conflict(_)));
        let names = commits.iter().map(|(name, _)| name);
        let ends = self.way_back.kafka.offsets(kafka, Lookup::LogEnd, names).await?;
        stored.retain(|name, committed| ends.get(name).is_none_or(|end| committed.offset <= *end));
        Ok(())
    }

    /// Deletes in Kafka what Streams has deleted here, as far as all groups there have read it.
    async fn trim_repartition_topics(
        &self,
        layout: &Layout,
        in_kafka: &[GroupOffsets],
    ) -> std::result::Result<(), (Arc<str>, Trouble)> {
        let mut slowest: BTreeMap<&PartitionName, Offset> = BTreeMap::new();
        for (name, committed) in in_kafka.iter().flatten() {
            if name.topic.ends_with(REPARTITION_SUFFIX) && self.shared.borrow().is_copied(name) {
                let offset = slowest.entry(name).or_insert(committed.offset);
                *offset = committed.offset.min(*offset);
            }
        }
        for (name, slowest) in slowest {
            let trim = async {
                let starts =
                    self.way_back.tidelog.offsets(&layout.own, Lookup::Start, [name]).await?;
                let log = layout.kafka.log(Side::Kafka, name)?;
                self.context.tenure.require().await;
                match slowest.min(starts[name]) {
                    Offset::ZERO => Ok(()),
                    offset => self.way_back.trim(&log, offset).await,
                }
            };
            trim.await.map_err(|trouble| (Arc::clone(&name.topic), trouble))?;
        }
        Ok(())
    }

    fn now(&self) -> Duration {
        self.context.tenure.elapsed()
    }
}

fn ahead_in_kafka(group: &Group, name: &PartitionName, own: Offset) -> Trouble {
    Trouble::lasting(
        format!("the group {} is further in {name} in Kafka than in Tidelog", group.id),
        format!(
            "{RETURNED_REMEDY} If you have reset the group in Tidelog, reset it in Kafka too, to \
             offset {own} or below"
        ),
    )
}

impl RunningRoute {
    fn has(&self, wanted: &[(LogPair, SharedPartition)]) -> bool {
        self.partitions.len() == wanted.len()
            && self.partitions.iter().zip(wanted).all(|((logs, state), (other, other_state))| {
                Rc::ptr_eq(state, other_state)
                    && logs.own.leader == other.own.leader
                    && logs.kafka.leader == other.kafka.leader
            })
    }
}

impl Progress {
    fn on_snapshot(&mut self, snapshot: Snapshot) {
        let mut rounds = std::mem::take(&mut self.rounds);
        self.waits_for = rounds.on_snapshot(snapshot, |name| self.confirmed(name));
        self.rounds = rounds;
    }

    fn commits(
        &self,
        group: &Group,
        stored: &GroupOffsets,
        kafka: &Listing,
    ) -> Vec<(PartitionName, Commit)> {
        let mut commits = self.rounds.commits(group, stored);
        commits.retain(|(name, _)| kafka.leader(name).is_some());
        commits
    }

    /// Returns the offset below which Kafka has the same records.
    fn confirmed(&self, name: &PartitionName) -> Option<Offset> {
        let partition = self.partitions.get(name)?.borrow();
        if !self.is_in_kafka(name) {
            return Some(Offset::ZERO);
        }
        // A topic that can't be written holds back no group while it has nothing to copy.
        if self.is_held(name) {
            return Some(partition.appender.position().max(partition.cut_over));
        }
        partition.appender.confirmed()
    }

    /// Returns whether the last check has found that a partition can't be written.
    fn is_held(&self, name: &PartitionName) -> bool {
        !self.is_in_kafka(name) || self.inspections[&name.topic].obstacle.is_some()
    }

    fn is_in_kafka(&self, name: &PartitionName) -> bool {
        let in_kafka = self.inspections.get(&name.topic).and_then(|inspection| inspection.shape[1]);
        in_kafka.is_some_and(|(_, partitions)| (name.partition as usize) < partitions)
    }

    fn is_copied(&self, name: &PartitionName) -> bool {
        self.partitions.get(name).is_some_and(|partition| !partition.borrow().has_stopped)
    }

    fn has_failing_partition(&self) -> bool {
        self.partitions.values().any(|partition| {
            partition.borrow().trouble.current().is_some_and(|trouble| trouble.remedy.is_none())
        })
    }

    fn report(&self, now: Duration) -> WayBackReport {
        let mut problems = Vec::from_iter(self.trouble.problem(None, now));
        let of_topics = self.topic_trouble.iter();
        problems.extend(of_topics.filter_map(|(topic, slot)| slot.problem(Some(topic), now)));
        let copied = self.partitions.iter().filter(|(name, _)| !self.is_held(name));
        problems.extend(copied.filter_map(|(_, partition)| partition.borrow().problem(now)));
        problems.extend(self.group_trouble.values().filter_map(|slot| slot.problem(None, now)));
        problems.extend(self.trim_trouble.iter().map(|(topic, it)| it.to_problem(Some(topic))));
        problems.sort_by_key(|problem| problem.kind);
        problems.dedup_by(|a, b| a.detail == b.detail);
        problems.truncate(PROBLEMS_MAX);

        let lag_of = |(name, end): (&PartitionName, &Offset)| {
            let position = self.partitions.get(name)?.borrow().appender.position();
            u64::try_from(end.0 - self.confirmed(name).unwrap_or(position).0).ok()
        };
        let age_ms = |at: Duration| now.saturating_sub(at).as_millis() as u64;
        let checked_at = self.partitions.values().map(|partition| partition.borrow().checked_at);
        let of_group = self.group_trouble.values().find_map(TroubleSlot::current);
        let round_waits_for = match (self.trouble.current().or(of_group), &self.waits_for) {
            (Some(trouble), _) => Some(trouble.cause.clone()),
            (None, Some(name)) => {
                let partition = self.partitions.get(name).map(|partition| partition.borrow());
                Some(match partition.as_ref().and_then(|partition| partition.trouble.current()) {
                    Some(trouble) => trouble.cause.clone(),
                    None => format!("Kafka lacks records of {name}"),
                })
            }
            (None, None) => None,
        };
        WayBackReport {
            exclude: self.exclude.clone(),
            topics: self.inspections.len(),
            lag_records: self.rounds.newest().ends.iter().filter_map(lag_of).sum(),
            lag_ms: age_ms(self.rounds.reached_at().unwrap_or_default()),
            round_age_ms: age_ms(self.applied_at),
            checked_age_ms: checked_at.min().flatten().map(age_ms),
            round_waits_for,
            problems,
            differences: differences(&self.inspections),
        }
    }
}
