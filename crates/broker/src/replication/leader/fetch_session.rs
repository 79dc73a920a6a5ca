//! What one follower fetches here: where it reads on in each partition, and who has a turn next.
//!
//! Requests of a session are answered in the order of their numbers. Partitions report changes to
//! the session, so that quiet ones cost nothing. What an answer had no room for comes first in the
//! next one. Partitions where the follower is in sync go before those where it catches up.

use std::{
    collections::{BTreeSet, HashMap, VecDeque},
    mem,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tidelog_replica::fetch_session::Slot;
use tidelog_types::{
    Offset, TopicIdPartition,
    replication::{Fetched, Held, Position},
};
use tokio::sync::watch;

use super::{catch_up_window::CatchUpWindow, fetch_handler::LimitedRate, log_reader::read_on};
use crate::partition::{
    FetchPriority, Partition, Watch,
    purgatory::{FetchWait, FetchWaiter},
};

/// Most bytes of one partition in an answer, if others wait.
const TURN_BYTES_MAX: usize = 1 << 20;
/// How long one response may read for partitions that catch up. Old records come from the disk,
/// and the records of in-sync partitions wait meanwhile.
const CATCH_UP_READ_TIME_MAX: Duration = Duration::from_millis(20);
/// How often the priority of queued catch-up partitions is checked: the follower may have joined
/// their ISR.
pub(crate) const PRIORITY_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The number of no request: the session has ended.
const ENDED: u64 = u64::MAX;

/// One follower's session.
pub(crate) struct Session {
    pub id: u64,
    /// Told of whatever happens at its partitions.
    wait: Arc<FetchWait>,
    /// The newest request that has come.
    newest: AtomicU64,
    /// Whose turn it is.
    turn: watch::Sender<u64>,
    /// Taken by whoever has the turn.
    places: Mutex<Places>,
    catch_up: Mutex<CatchUpWindow>,
}

/// One request's turn. A session whose request is given up has ended, for nobody knows what the
/// follower has heard.
pub(crate) struct Turn {
    session: Arc<Session>,
    number: u64,
    pub places: Places,
    is_finished: bool,
}

/// Where a follower reads on.
#[derive(Default)]
pub(crate) struct Places {
    by_id: HashMap<TopicIdPartition, Slot>,
    by_slot: HashMap<Slot, Place>,
    next_slot: u32,
    /// Partitions that may have something to say, in the order of their turns.
    line: VecDeque<Slot>,
    /// Partitions where the follower catches up. They have a turn only when `line` is empty.
    catch_up_queue: VecDeque<Slot>,
    priorities_checked_at: Duration,
    /// Partitions of which the follower may not know the newest offsets.
    untold: BTreeSet<Slot>,
}

/// One partition of a session.
pub(crate) struct Place {
    pub partition: Arc<Partition>,
    pub position: Position,
    /// High watermark and log start as the follower knows them.
    pub told: Option<(Offset, Offset)>,
    watch: Option<Watch>,
    is_in_line: bool,
}

impl Session {
    pub fn new(id: u64) -> Arc<Session> {
        Arc::new(Session {
            id,
            wait: Arc::default(),
            newest: AtomicU64::new(0),
            turn: watch::Sender::new(0),
            places: Mutex::default(),
            catch_up: Mutex::default(),
        })
    }

    /// Waits until all requests before this one are answered, which happens at once. `None` where
    /// the session has ended, or had this number before.
    pub async fn turn(self: &Arc<Self>, number: u64) -> Option<Turn> {
        self.newest.fetch_max(number, Ordering::SeqCst);
        self.wait.interrupt();
        let mut turn = self.turn.subscribe();
        let reached = *turn.wait_for(|turn| *turn >= number).await.ok()?;
        if reached != number || number == ENDED {
            return None;
        }
        let places = mem::take(&mut *self.places.lock().unwrap_or_else(PoisonError::into_inner));
        Some(Turn { session: Arc::clone(self), number, places, is_finished: false })
    }

    /// Another session has taken its place.
    pub fn end(&self) {
        self.turn.send_replace(ENDED);
        self.wait.interrupt();
    }

    pub fn has_ended(&self) -> bool {
        *self.turn.borrow() == ENDED
    }

    /// The follower reports what it has synced. That may make room for more catch-up records.
    pub fn on_held(&self, held: &[Held], now: Duration) {
        let (mut window, mut has_room) = (self.catch_up(), false);
        for held in held {
            has_room |= window.on_synced(held.id, held.durable_end_offset, now);
        }
        drop(window);
        if has_room {
            self.wait.interrupt();
        }
    }

    fn catch_up(&self) -> MutexGuard<'_, CatchUpWindow> {
        self.catch_up.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Turn {
    /// What the session waits on.
    pub fn wait(&self) -> &Arc<FetchWait> {
        &self.session.wait
    }

    /// Whether the follower, or whoever replaced it, waits for this answer.
    pub fn is_urged(&self) -> bool {
        self.session.newest.load(Ordering::SeqCst) > self.number || self.session.has_ended()
    }

    /// The follower stops fetching a partition, or names a new position for it.
    pub fn leave(&mut self, id: TopicIdPartition) {
        self.places.leave(id);
        self.session.catch_up().forget(id);
    }

    /// Reads what there is, each partition in its turn, until the answer is full.
    pub async fn read(&mut self, bytes_max: usize, rate: &LimitedRate<'_>) -> Vec<Fetched> {
        let (mut fetched, mut bytes, mut held_back) = (Vec::new(), 0, Vec::new());
        self.places.check_priorities(rate.now());
        let mut catch_up_began = None;
        // Whoever has more than its share comes again in the next round, if nobody else has news.
        while bytes < bytes_max
            && let Some((slot, catch_up_bytes)) = self.next_slot(rate, &mut catch_up_began)
        {
            let Some(place) = self.places.by_slot.get_mut(&slot) else { continue }; // it has left
            place.is_in_line = false;
            let id = place.position.id;
            if rate.is_used_up(id) {
                held_back.push(slot);
                continue;
            }
            if !place.watch.as_ref().is_some_and(Watch::holds) {
                let waiter = FetchWaiter { wait: Arc::clone(&self.session.wait), slot };
                place.watch = place.partition.watch_log_end(waiter);
            }
            let share = (bytes_max - bytes).min(TURN_BYTES_MAX);
            let read =
                read_on(place, rate.follower, share.min(catch_up_bytes.unwrap_or(share))).await;
            rate.spend(id, read.bytes);
            let Position { leader_epoch, fetch_offset, .. } = place.position;
            if catch_up_bytes.is_some() && read.bytes > 0 {
                self.session.catch_up().on_sent(id, fetch_offset, read.bytes, rate.now());
            }
            if read.leaves {
                self.leave(id);
            } else if read.is_behind {
                self.places.has_news(slot);
            } else if read.is_unsettled {
                self.places.untold.insert(slot);
            }
            bytes += read.bytes;
            fetched.extend(read.news.map(|news| Fetched { id, leader_epoch, news }));
        }
        self.places.have_news(held_back);
        fetched
    }

    /// The partition to read next. If the follower catches up there, also the most bytes to read.
    fn next_slot(
        &mut self,
        rate: &LimitedRate<'_>,
        catch_up_began: &mut Option<Duration>,
    ) -> Option<(Slot, Option<usize>)> {
        let Places { line, catch_up_queue, by_slot, .. } = &mut self.places;
        while let Some(slot) = line.pop_front() {
            let Some(place) = by_slot.get(&slot) else { continue };
            match place.partition.fetch_priority(rate.follower, place.position.fetch_offset) {
                FetchPriority::Immediate => return Some((slot, None)),
                FetchPriority::UnderMinIsr => catch_up_queue.push_front(slot),
                FetchPriority::CatchUp => catch_up_queue.push_back(slot),
            }
        }
        catch_up_queue.front()?;
        let now = rate.now();
        let available = self.session.catch_up().available_bytes(now);
        let began = *catch_up_began.get_or_insert(now);
        let may_read = available > 0 && now.saturating_sub(began) < CATCH_UP_READ_TIME_MAX;
        catch_up_queue.pop_front_if(|_| may_read).map(|slot| (slot, Some(available)))
    }

    /// Lets the next request have its turn.
    pub fn finish(mut self) {
        self.is_finished = true;
        self.session.wait.rest(); // the next request may wait on it at once
        let places = mem::take(&mut self.places);
        *self.session.places.lock().unwrap_or_else(PoisonError::into_inner) = places;
        let (number, next) = (self.number, self.number + 1);
        // A session that has ended meanwhile stays so.
        self.session.turn.send_if_modified(|turn| {
            let goes_on = *turn == number;
            if goes_on {
                *turn = next;
            }
            goes_on
        });
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        if !self.is_finished {
            self.session.wait.rest();
            self.session.end();
        }
    }
}

impl Places {
    /// The follower reads a partition from here on.
    pub fn join(&mut self, partition: Arc<Partition>, position: Position) {
        assert!(!self.by_id.contains_key(&position.id), "it left its old position before");
        let slot = Slot(self.next_slot);
        self.next_slot = self.next_slot.wrapping_add(1);
        let place = Place { partition, position, told: None, watch: None, is_in_line: false };
        self.by_id.insert(position.id, slot);
        self.by_slot.insert(slot, place);
        self.has_news(slot);
    }

    /// The follower does not read it any more.
    fn leave(&mut self, id: TopicIdPartition) {
        if let Some(slot) = self.by_id.remove(&id) {
            self.by_slot.remove(&slot);
            self.untold.remove(&slot);
        }
    }

    /// Something happened at these.
    pub fn have_news(&mut self, slots: impl IntoIterator<Item = Slot>) {
        slots.into_iter().for_each(|slot| self.has_news(slot));
    }

    /// The follower is answered anyway: it may as well hear of offsets that have changed.
    pub fn hear_untold(&mut self) {
        let untold = mem::take(&mut self.untold);
        self.have_news(untold);
    }

    fn has_news(&mut self, slot: Slot) {
        let Some(place) = self.by_slot.get_mut(&slot) else { return };
        if !mem::replace(&mut place.is_in_line, true) {
            self.line.push_back(slot);
        }
    }

    /// Whether partitions wait for room in the catch-up window.
    pub fn is_catching_up(&self) -> bool {
        !self.catch_up_queue.is_empty()
    }

    /// Has the queued catch-up partitions sorted again, if that is due.
    fn check_priorities(&mut self, now: Duration) {
        if now.saturating_sub(self.priorities_checked_at) >= PRIORITY_CHECK_INTERVAL {
            self.priorities_checked_at = now;
            self.catch_up_queue.append(&mut self.line);
            mem::swap(&mut self.line, &mut self.catch_up_queue);
        }
    }
}
