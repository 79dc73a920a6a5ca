//! Reads and acquires records for one ShareFetch request, and waits for them if there are none.

use std::{
    collections::BTreeMap,
    future::poll_fn,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tidelog_net::ReplyReservation;
use tidelog_protocol::share_groups::SharePartitionResponse;
use tidelog_replica::{
    StableRange,
    fetch_session::Slot,
    share_partition::{LogBatch, RecordBudget, RecordLock, ShareLimits},
};
use tidelog_types::{Entry, ErrorCode, Offset, TopicIdPartition, group_config::GroupConfig};
use tokio::{
    task::yield_now,
    time::{Instant, timeout_at},
};

use super::{
    ShareSession,
    led_partition::{LedPartition, UNLOADED},
};
use crate::partition::{
    OffsetSnapshot,
    batch_reads::has_records_to_consume,
    error_codes,
    purgatory::{FetchWait, FetchWaiter},
};

/// The bounds on the size of one read. Its first batch is always whole.
const READ_BYTES_MIN: usize = 16 << 10;
const READ_BYTES_MAX: usize = 4 << 20;
/// The longest wait of a fetch that has an error or lacks response memory. Without any wait, its
/// client would retry in a tight loop.
const RETRY_WAIT: Duration = Duration::from_millis(100);

/// What a ShareFetch response may hold, and how long it may wait.
pub struct ShareFetchLimits {
    /// The number of records. With 0, the request only updates the session and acknowledges.
    pub records_max: i32,
    /// Whether that number also holds within a batch.
    pub has_record_limit: bool,
    /// The size of all batches. The first one is sent even if it is larger.
    pub bytes_max: usize,
    /// The size of the available batches that ends the wait.
    pub bytes_min: usize,
    /// The longest wait.
    pub wait: Duration,
    /// The response's share of `queued.max.response.bytes`. `None` in the simulator.
    pub memory: Option<ReplyReservation>,
}

/// A fetch in progress.
pub(super) struct ShareFetch<'a> {
    session: &'a ShareSession,
    config: &'a GroupConfig,
    limits: &'a mut ShareFetchLimits,
    budget: RecordBudget,
    bytes: usize,
    deadline: Instant,
    wait: Arc<FetchWait>,
    /// The partitions that the fetch reads, and is registered with.
    targets: Vec<Arc<LedPartition>>,
    responses: BTreeMap<TopicIdPartition, SharePartitionResponse>,
    /// The new locks, and the versions that must be stored before the records are sent.
    acquisitions: Vec<(Arc<LedPartition>, RecordLock, u64)>,
}

impl<'a> ShareFetch<'a> {
    pub fn new(
        session: &'a ShareSession,
        config: &'a GroupConfig,
        limits: &'a mut ShareFetchLimits,
    ) -> ShareFetch<'a> {
        let (records, is_strict) = (limits.records_max.into(), limits.has_record_limit);
        ShareFetch {
            session,
            config,
            budget: RecordBudget { records, is_strict, is_used: false },
            bytes: 0,
            deadline: Instant::now() + limits.wait,
            limits,
            wait: Arc::default(),
            targets: Vec::new(),
            responses: BTreeMap::new(),
            acquisitions: Vec::new(),
        }
    }

    pub async fn run(
        mut self,
        partitions: Vec<(TopicIdPartition, Result<Arc<LedPartition>, ErrorCode>)>,
    ) -> BTreeMap<TopicIdPartition, SharePartitionResponse> {
        let mut refused = None;
        for (id, led) in partitions {
            match led {
                Ok(led) => self.targets.push(led),
                Err(ErrorCode::ShareSessionLimitReached) => refused = Some(id),
                Err(code) => self.fail(id, code),
            }
        }
        // Java's consumer logs this code for each partition, so one stands for all. The limit's own
        // code would make it drop the records that it has just fetched.
        if let Some(id) = refused {
            let response = self.responses.entry(id).or_default();
            response.fetch_error = Some(ErrorCode::UnknownServerError);
            response.fetch_message = Some(self.session.shares.memory.refusal());
        }
        self.acquire_or_wait().await;
        for (led, new_lock, version) in std::mem::take(&mut self.acquisitions) {
            // A session that another request has closed meanwhile must not keep these locks.
            if self.session.is_closed() {
                self.session.shares.release(&led, |lock| lock == new_lock);
                self.responses.remove(&led.partition.id());
            } else if let Err(code) = led.await_stored(version).await {
                self.fail(led.partition.id(), code);
            }
        }
        std::mem::take(&mut self.responses)
    }

    async fn acquire_or_wait(&mut self) {
        let (wait, targets) = (Arc::clone(&self.wait), self.targets.clone());
        wait.set_read_committed(self.is_read_committed());
        let waiter = || FetchWaiter { wait: Arc::clone(&wait), slot: Slot(0) };
        let _watches: Vec<_> = targets.iter().map(|led| led.partition.watch(waiter())).collect();
        if self.limits.bytes_min > 1 && !targets.is_empty() {
            Box::pin(self.await_min_bytes(&targets)).await;
        }
        let has_partitions = !targets.is_empty() || !self.responses.is_empty();
        while has_partitions && !self.session.is_closed() {
            wait.begin_read();
            for led in &targets {
                if self.budget.records <= 0 || self.bytes >= self.limits.bytes_max.max(1) {
                    break;
                }
                led.set_waiter(self.session.id, Some(&wait));
                if let Err(code) = self.acquire(led).await {
                    self.fail(led.partition.id(), code);
                }
                self.limits.memory.iter_mut().for_each(|it| it.resize(self.bytes as u64));
            }
            if self.budget.is_used || Instant::now() >= self.deadline {
                return;
            }
            wait.wait_for(1);
            if timeout_at(self.deadline, poll_fn(|task| wait.poll(task))).await.is_err() {
                return;
            }
        }
    }

    /// Waits for `fetch.min.bytes`. It locks nothing, because the locks could expire meanwhile.
    async fn await_min_bytes(&mut self, targets: &[Arc<LedPartition>]) {
        while !self.session.is_closed() && Instant::now() < self.deadline {
            self.wait.begin_read();
            let mut missing = self.limits.bytes_min.min(self.limits.bytes_max);
            for led in targets {
                led.set_waiter(self.session.id, Some(&self.wait));
                let available = self.available_bytes(led, missing).await;
                self.limits.memory.iter_mut().for_each(|it| it.resize(0));
                match available {
                    Ok(bytes) if bytes < missing => missing -= bytes,
                    _ => return,
                }
            }
            self.wait.wait_for(missing as u64);
            let wait = &self.wait;
            let _ = timeout_at(self.deadline, poll_fn(|task| wait.poll(task))).await;
        }
    }

    /// Returns the size of the batches from the first available record on, or `wanted` if they
    /// exceed one read.
    async fn available_bytes(
        &mut self,
        led: &LedPartition,
        wanted: usize,
    ) -> Result<usize, ErrorCode> {
        let (view, limits) = (led.offsets()?, self.share_limits());
        let Some((Some(from), _)) = led.read(|it| it.fetch_offset(limits)) else { return Ok(0) };
        let (entries, batches) =
            self.read(led, &view, from.max(view.log_start_offset), wanted).await?;
        let has_more = batches.last().is_some_and(|it| it.offsets.end < self.end_offset(&view));
        Ok(if has_more { wanted } else { entries.iter().map(Entry::len).sum() })
    }

    /// Reads a partition once, and adds the records that it could lock to the response.
    async fn acquire(&mut self, led: &Arc<LedPartition>) -> Result<(), ErrorCode> {
        let _turn = led.read_turn.acquire().await;
        let (view, limits) = (led.offsets()?, self.share_limits());
        let Some((Some(from), _)) = led.read(|it| it.fetch_offset(limits)) else { return Ok(()) };
        if from < view.log_start_offset {
            led.change(|it| it.advance_log_start(view.log_start_offset));
            self.wait.interrupt();
            return Ok(());
        }
        let expected = led.record_bytes.load(Ordering::Relaxed) * self.budget.records as usize;
        let (entries, batches) = self.read(led, &view, from, expected).await?;
        if entries.is_empty() {
            return Ok(());
        }
        let lock = self.session.new_lock(self.config);
        let changed = led.change(|it| it.acquire(from, &batches, lock, limits, &mut self.budget));
        let (acquired, version) = changed.ok_or(UNLOADED)?;
        if acquired.is_empty() {
            // Only markers or aborted records were read, and others may follow them.
            self.wait.interrupt();
            yield_now().await;
            return Ok(());
        }
        let is_needed = |LogBatch { offsets, .. }: &LogBatch| {
            let next = acquired.partition_point(|it| it.offsets.end <= offsets.start);
            acquired.get(next).is_some_and(|it| it.offsets.start < offsets.end)
        };
        let needed = entries.into_iter().zip(&batches).filter(|(_, batch)| is_needed(batch));
        let batches: Vec<Entry> = needed.map(|(entry, _)| entry).collect();
        let bytes: usize = batches.iter().map(Entry::len).sum();
        let records = acquired.iter().map(|it| it.offsets.end.0.abs_diff(it.offsets.start.0));
        self.session.shares.metrics().delivered.inc_by(records.sum());
        led.partition.count_fetched(bytes as u64);
        self.bytes += bytes;
        self.acquisitions.push((Arc::clone(led), lock, version));
        let response = SharePartitionResponse { batches, acquired, ..Default::default() };
        self.responses.insert(led.partition.id(), response);
        Ok(())
    }

    /// Reads a little more than `expected` bytes, within the response's limits.
    async fn read(
        &mut self,
        led: &LedPartition,
        view: &OffsetSnapshot,
        from: Offset,
        expected: usize,
    ) -> Result<(Vec<Entry>, Vec<LogBatch>), ErrorCode> {
        let end_offset = self.end_offset(view);
        if from >= end_offset {
            return Ok(Default::default());
        }
        let mut range = match self.is_read_committed() {
            true => led.partition.stable_range(from, end_offset).map_err(|it| it.error_code())?,
            false => StableRange { end_offset, ..StableRange::default() },
        };
        let bytes_left = self.limits.bytes_max - self.bytes;
        let wanted = (expected + READ_BYTES_MIN).min(READ_BYTES_MAX).min(bytes_left).max(1) as u64;
        let Some(bytes) = self.limits.memory.as_mut().map_or(Some(wanted), |it| it.reserve(wanted))
        else {
            self.respond_soon();
            return Ok(Default::default());
        };
        let read = led.partition.read_batches(from, &mut range, bytes as usize, &mut 2).await;
        let mut entries = match read.map_err(|error| error_codes::read(&error)) {
            // Retention has overtaken the read. Share consumers don't expect this code.
            Err(ErrorCode::OffsetOutOfRange) => Err(UNLOADED),
            read => read,
        }?;
        if !self.is_read_committed() {
            range.aborts.clear(); // a remote read lists them in any case
        }
        if self.bytes > 0 && entries.first().is_some_and(|first| first.len() > bytes_left) {
            entries.clear();
        }
        let headers = || entries.iter().map(Entry::batch_header);
        let records: usize = headers().map(|it| it.records_count.max(1) as usize).sum();
        if let Some(mean) = entries.iter().map(Entry::len).sum::<usize>().checked_div(records) {
            led.record_bytes.store(mean, Ordering::Relaxed);
        }
        let batches = headers().map(|header| LogBatch {
            offsets: header.base_offset..header.next_offset(),
            is_deliverable: has_records_to_consume(&header, &range.aborts),
        });
        let batches = batches.collect();
        Ok((entries, batches))
    }

    fn share_limits(&self) -> ShareLimits {
        self.session.shares.fetch_limits(self.config, self.session.user.as_ref())
    }

    fn end_offset(&self, view: &OffsetSnapshot) -> Offset {
        if self.is_read_committed() { view.last_stable_offset } else { view.high_watermark }
    }

    fn is_read_committed(&self) -> bool {
        self.config.share_isolation_level == "read_committed"
    }

    fn fail(&mut self, id: TopicIdPartition, code: ErrorCode) {
        let failed = SharePartitionResponse { fetch_error: Some(code), ..Default::default() };
        self.responses.insert(id, failed);
        self.respond_soon();
    }

    fn respond_soon(&mut self) {
        self.deadline = self.deadline.min(Instant::now() + RETRY_WAIT);
    }
}

impl Drop for ShareFetch<'_> {
    fn drop(&mut self) {
        self.targets.iter().for_each(|led| led.set_waiter(self.session.id, None));
    }
}
