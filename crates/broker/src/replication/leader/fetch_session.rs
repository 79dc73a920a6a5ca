//! A follower's fetch session on the leader: its position in each partition, and the read order.
//!
//! A session's requests are handled one at a time, in the order of their numbers. A distant
//! follower sends several in advance, so that one is waiting whenever records arrive.
//!
//! Partitions report changes to the session, so idle ones cost nothing. Partitions that didn't fit
//! into one response come first in the next. Partitions where the follower is in sync go before
//! those where it is catching up.
//!
//! No response waits for the disk. A disk read continues across requests, and its records go into
//! the first response after its end.
//!
//! A partition's high watermark is sent along with its next records. If none follow within half a
//! second, it is sent alone.

use std::{
    collections::{HashMap, VecDeque},
    mem,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use tidelog_base::lock;
use tidelog_replica::fetch_session::Slot;
use tidelog_types::{
    Offset, TopicIdPartition,
    replication_messages::{DurableOffsets, FetchPosition, FetchedPartition},
};
use tokio::sync::watch;

use super::{
    catch_up_window::CatchUpWindow,
    fetch_handler::FollowerThrottle,
    log_reader::{DiskRead, FollowerRead, MemoryRead, read_from_memory},
    sent_responses::SentResponses,
};
use crate::partition::{
    FetchPriority, Partition, Watch,
    purgatory::{FetchWait, FetchWaiter},
};

/// The maximum number of bytes read from one partition before the next gets its turn.
const TURN_BYTES_MAX: usize = 1 << 20;
/// A session starts no disk read while it has this many bytes in flight.
const DISK_BYTES_MAX: usize = 1 << 20;
/// How often the priority of queued catch-up partitions is checked: the follower may have joined
/// their ISR.
const PRIORITY_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How often the session looks for partitions that had uncommitted records and were not read for a
/// whole interval.
const QUIET_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A request number that marks the session as ended.
const ENDED: u64 = u64::MAX;

/// One follower's fetch session.
pub(crate) struct Session {
    pub id: u64,
    /// Notified of changes in the session's partitions.
    wait: Arc<FetchWait>,
    /// The requests below this number must respond without waiting for records.
    urgent_below: AtomicU64,
    /// The number of the request that may run now.
    current: watch::Sender<u64>,
    /// The session's partitions, moved out by the request that is running.
    partitions: Mutex<SessionPartitions>,
    catch_up: Mutex<CatchUpWindow>,
    sent: Mutex<SentResponses>,
}

/// One request's exclusive access to its session. Dropping it unfinished ends the session, because
/// it is then unknown what the follower received.
pub(crate) struct SessionGuard {
    session: Arc<Session>,
    number: u64,
    pub partitions: SessionPartitions,
    is_finished: bool,
}

/// The partitions of a session, with the follower's position in each.
#[derive(Default)]
pub(crate) struct SessionPartitions {
    by_id: HashMap<TopicIdPartition, Slot>,
    by_slot: HashMap<Slot, SessionPartition>,
    next_slot: u32,
    /// The partitions that may have something to send, in read order.
    ready_queue: VecDeque<Slot>,
    /// The partitions where the follower is catching up. They are read only when `ready_queue` is
    /// empty.
    catch_up_queue: VecDeque<Slot>,
    /// The partitions where the follower is in sync, and whose disk read waits for earlier ones.
    disk_queue: VecDeque<Slot>,
    /// The estimated bytes of the partitions' disk reads.
    disk_bytes: usize,
    priorities_checked_at: Duration,
    /// The partitions whose newest high watermark the follower may not know.
    stale_offsets: Vec<Slot>,
    /// When `stale_offsets` is checked for quiet partitions next.
    quiet_check_at: Option<Instant>,
}

/// One partition of a session.
pub(crate) struct SessionPartition {
    pub partition: Arc<Partition>,
    pub position: FetchPosition,
    /// The high watermark, log start offset and lowest end of a replica that were last sent.
    pub sent_offsets: Option<(Offset, Offset, Offset)>,
    watch: Option<Watch>,
    disk_read: Option<Box<DiskRead>>,
    is_queued: bool,
    /// Whether the partition is in `stale_offsets`.
    has_stale_offsets: bool,
    /// Whether the partition was read since the last check for quiet partitions.
    was_read: bool,
}

impl Session {
    pub fn new(id: u64) -> Arc<Session> {
        Arc::new(Session {
            id,
            wait: Arc::default(),
            urgent_below: AtomicU64::new(0),
            current: watch::Sender::new(0),
            partitions: Mutex::default(),
            catch_up: Mutex::default(),
            sent: Mutex::default(),
        })
    }

    /// Makes the requests below this number respond without waiting for records.
    pub fn end_waits_below(&self, number: u64) {
        self.urgent_below.fetch_max(number, Ordering::SeqCst);
        self.wait.interrupt();
    }

    /// Waits for all earlier requests to finish. Returns `None` if the session has ended or this
    /// number was already used.
    pub async fn acquire(self: &Arc<Self>, number: u64) -> Option<SessionGuard> {
        let mut turn = self.current.subscribe();
        let reached = *turn.wait_for(|turn| *turn >= number).await.ok()?;
        if reached != number || number == ENDED {
            return None;
        }
        let partitions = mem::take(&mut *lock(&self.partitions));
        Some(SessionGuard { session: Arc::clone(self), number, partitions, is_finished: false })
    }

    /// Ends the session, because a newer one has replaced it or a request was abandoned.
    pub fn end(&self) {
        self.current.send_replace(ENDED);
        self.wait.interrupt();
    }

    pub fn has_ended(&self) -> bool {
        *self.current.borrow() == ENDED
    }

    /// Handles the follower's durable offsets, which may free space in the catch-up window.
    pub fn on_durable_offsets(&self, offsets: &[DurableOffsets], now: Duration) {
        let (mut window, mut has_freed) = (self.catch_up(), false);
        for offsets in offsets {
            has_freed |= window.on_synced(offsets.id, offsets.durable_end_offset, now);
        }
        drop(window);
        if has_freed {
            self.wait.interrupt();
        }
    }

    fn catch_up(&self) -> MutexGuard<'_, CatchUpWindow> {
        lock(&self.catch_up)
    }
}

impl SessionGuard {
    /// Returns the wait that the session's partitions notify.
    pub fn wait(&self) -> &Arc<FetchWait> {
        &self.session.wait
    }

    /// Returns whether this request must respond now, because a newer one has changes or the
    /// session has ended.
    pub fn must_respond(&self) -> bool {
        self.number < self.session.urgent_below.load(Ordering::SeqCst) || self.session.has_ended()
    }

    /// Returns the bytes of records in the responses to the `count` requests before this one.
    pub fn bytes_of_earlier_responses(&self, count: usize) -> usize {
        lock(&self.session.sent).bytes_of_last(count)
    }

    /// Removes a partition, because the follower stops fetching it or sends a new position.
    pub fn remove(&mut self, id: TopicIdPartition) {
        self.partitions.remove(id);
        self.session.catch_up().remove(id);
    }

    /// Reads the ready partitions in turn, until the response is full.
    pub fn read(
        &mut self,
        bytes_max: usize,
        throttle: &FollowerThrottle<'_>,
    ) -> Vec<FetchedPartition> {
        let (mut fetched, mut bytes, mut throttled) = (Vec::new(), 0, Vec::new());
        self.partitions.check_priorities(throttle.now());
        // A partition with more than its share goes to the back of the queue, and is read again if
        // space remains.
        while bytes < bytes_max
            && let Some((slot, catch_up_bytes)) = self.next_slot(throttle)
        {
            // removed meanwhile
            let Some(state) = self.partitions.by_slot.get_mut(&slot) else { continue };
            let FetchPosition { id, leader_epoch, .. } = state.position;
            let is_too_large =
                |read: &DiskRead| read.is_done() && bytes + read.expected_bytes > bytes_max;
            if bytes > 0 && state.disk_read.as_deref().is_some_and(is_too_large) {
                self.partitions.ready_queue.push_front(slot);
                break;
            }
            state.is_queued = false;
            if state.disk_read.is_none() && throttle.is_throttled(id) {
                throttled.push(slot);
                continue;
            }
            let share =
                (bytes_max - bytes).min(TURN_BYTES_MAX).min(catch_up_bytes.unwrap_or(usize::MAX));
            if let Some(read) = self.take_turn(slot, share, catch_up_bytes.is_some(), throttle) {
                bytes += read.bytes;
                fetched.extend(read.outcome.map(|outcome| FetchedPartition {
                    id,
                    leader_epoch,
                    outcome,
                }));
            }
        }
        self.partitions.enqueue_all(throttled);
        fetched
    }

    /// Reads one partition, and queues it again if needed. Returns `None` while it needs the disk.
    fn take_turn(
        &mut self,
        slot: Slot,
        bytes_max: usize,
        mut is_catching_up: bool,
        throttle: &FollowerThrottle<'_>,
    ) -> Option<FollowerRead> {
        let SessionPartitions { by_slot, disk_queue, disk_bytes, .. } = &mut self.partitions;
        let state = by_slot.get_mut(&slot)?;
        let waiter = || FetchWaiter { wait: Arc::clone(&self.session.wait), slot };
        if !state.watch.as_ref().is_some_and(Watch::is_active) {
            state.watch = state.partition.watch_log_end(waiter());
        }
        let read = if state.disk_read.is_some() {
            let done = state.disk_read.take_if(|read| read.is_done())?;
            *disk_bytes -= done.expected_bytes;
            is_catching_up = done.is_catching_up;
            done.finish(state, throttle.follower)
        } else {
            match read_from_memory(state, throttle.follower, bytes_max) {
                MemoryRead::Done(read) => read,
                MemoryRead::OnDisk(..) if *disk_bytes >= DISK_BYTES_MAX => {
                    state.is_queued = true;
                    disk_queue.push_back(slot);
                    return None;
                }
                MemoryRead::OnDisk(offsets, read) => {
                    let read = if *disk_bytes > 0 { read.near_estimate() } else { read };
                    match DiskRead::start(
                        &state.partition,
                        (offsets, read),
                        is_catching_up,
                        waiter(),
                    ) {
                        Ok(started) => {
                            *disk_bytes += started.expected_bytes;
                            state.disk_read = Some(Box::new(started));
                            return None;
                        }
                        Err(failed) => failed,
                    }
                }
            }
        };
        let FetchPosition { id, fetch_offset, .. } = state.position;
        throttle.spend(id, read.bytes);
        if is_catching_up && read.bytes > 0 {
            self.session.catch_up().on_sent(id, fetch_offset, read.bytes, throttle.now());
        }
        state.was_read = true;
        if read.leaves {
            self.remove(id);
        } else if read.is_behind {
            self.partitions.enqueue(slot);
        } else if read.may_offsets_rise && !mem::replace(&mut state.has_stale_offsets, true) {
            self.partitions.stale_offsets.push(slot);
        }
        Some(read)
    }

    /// Returns the partition to read next, with a byte limit if the follower is catching up there.
    fn next_slot(&mut self, throttle: &FollowerThrottle<'_>) -> Option<(Slot, Option<usize>)> {
        let SessionPartitions {
            ready_queue, disk_queue, catch_up_queue, by_slot, disk_bytes, ..
        } = &mut self.partitions;
        let may_read_disk = *disk_bytes < DISK_BYTES_MAX;
        while let Some(slot) =
            disk_queue.pop_front_if(|_| may_read_disk).or_else(|| ready_queue.pop_front())
        {
            let Some(state) = by_slot.get(&slot) else { continue };
            match state.partition.fetch_priority(throttle.follower, state.position.fetch_offset) {
                _ if state.disk_read.is_some() => return Some((slot, None)),
                FetchPriority::Immediate => return Some((slot, None)),
                FetchPriority::UnderMinIsr => catch_up_queue.push_front(slot),
                FetchPriority::CatchUp => catch_up_queue.push_back(slot),
            }
        }
        catch_up_queue.front().filter(|_| may_read_disk)?;
        let available = self.session.catch_up().available_bytes(throttle.now());
        catch_up_queue.pop_front_if(|_| available > *disk_bytes).map(|slot| (slot, Some(available)))
    }

    /// Releases the session to the next request, after a response with this many bytes of records.
    pub fn finish(mut self, bytes: usize) {
        self.is_finished = true;
        lock(&self.session.sent).on_sent(bytes);
        self.session.wait.set_idle(); // before the next request can start waiting
        let partitions = mem::take(&mut self.partitions);
        *lock(&self.session.partitions) = partitions;
        let (number, next) = (self.number, self.number + 1);
        // Don't revive a session that has ended meanwhile.
        self.session.current.send_if_modified(|turn| {
            let is_current = *turn == number;
            if is_current {
                *turn = next;
            }
            is_current
        });
    }
}

impl Drop for SessionGuard {
    fn drop(&mut self) {
        if !self.is_finished {
            self.session.wait.set_idle();
            self.session.end();
        }
    }
}

impl SessionPartitions {
    /// Adds a partition that the follower fetches from `position`.
    pub fn add(&mut self, partition: Arc<Partition>, position: FetchPosition) {
        assert!(
            !self.by_id.contains_key(&position.id),
            "partition {} is already in the fetch session",
            position.id
        );
        let slot = Slot(self.next_slot);
        self.next_slot = self.next_slot.wrapping_add(1);
        let state = SessionPartition {
            partition,
            position,
            sent_offsets: None,
            watch: None,
            disk_read: None,
            is_queued: false,
            has_stale_offsets: false,
            was_read: false,
        };
        self.by_id.insert(position.id, slot);
        self.by_slot.insert(slot, state);
        self.enqueue(slot);
    }

    /// Removes a partition from the session.
    fn remove(&mut self, id: TopicIdPartition) {
        let removed = self.by_id.remove(&id).and_then(|slot| self.by_slot.remove(&slot));
        self.disk_bytes -= removed.and_then(|it| it.disk_read).map_or(0, |it| it.expected_bytes);
    }

    /// Queues partitions that have changed.
    pub fn enqueue_all(&mut self, slots: impl IntoIterator<Item = Slot>) {
        slots.into_iter().for_each(|slot| self.enqueue(slot));
    }

    /// Queues the quiet partitions whose high watermark may have risen since they were last read,
    /// if that check is due.
    pub fn enqueue_quiet(&mut self, now: Instant) {
        if self.quiet_check_at.is_some_and(|check_at| now < check_at) {
            return;
        }
        self.quiet_check_at = Some(now + QUIET_CHECK_INTERVAL);
        for slot in mem::take(&mut self.stale_offsets) {
            let Some(state) = self.by_slot.get_mut(&slot) else { continue };
            if mem::take(&mut state.was_read) {
                self.stale_offsets.push(slot);
            } else {
                state.has_stale_offsets = false;
                self.enqueue(slot);
            }
        }
    }

    /// Returns when the session must be read again although no partition has changed.
    pub fn next_check_at(&self) -> Option<Instant> {
        let quiet = self.quiet_check_at.filter(|_| !self.stale_offsets.is_empty());
        let is_catching_up = !self.catch_up_queue.is_empty();
        let priorities = is_catching_up.then(|| Instant::now() + PRIORITY_CHECK_INTERVAL);
        quiet.into_iter().chain(priorities).min()
    }

    fn enqueue(&mut self, slot: Slot) {
        let Some(state) = self.by_slot.get_mut(&slot) else { return };
        if !mem::replace(&mut state.is_queued, true) {
            self.ready_queue.push_back(slot);
        }
    }

    /// Requeues the catch-up partitions so that their priority is checked again, if that is due.
    fn check_priorities(&mut self, now: Duration) {
        if now.saturating_sub(self.priorities_checked_at) >= PRIORITY_CHECK_INTERVAL {
            self.priorities_checked_at = now;
            self.catch_up_queue.append(&mut self.ready_queue);
            mem::swap(&mut self.ready_queue, &mut self.catch_up_queue);
        }
    }
}
