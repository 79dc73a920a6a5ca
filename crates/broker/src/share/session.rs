//! Share sessions: which partitions a member fetches from this broker, and its acknowledgements.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::{Arc, Mutex, Weak, atomic::Ordering},
    time::Duration,
};

use tidelog_base::lock;
use tidelog_coordinator::modern_request::GroupError;
use tidelog_protocol::share_groups::ShareResponse;
use tidelog_replica::share_partition::{RecordLock, SharePartition};
use tidelog_types::{
    ErrorCode, Principal, TopicId, TopicIdPartition,
    group_config::GroupConfig,
    share_messages::{AcknowledgeType, Acknowledgement},
};

use super::{
    ShareFetchLimits, ShareGroups,
    budget::{self, Budget, Charge},
    fetch::ShareFetch,
    group_limits,
    led_partition::{LedPartition, UNLOADED},
};

/// The session epochs that open and close a session.
const OPEN_EPOCH: i32 = 0;
const CLOSE_EPOCH: i32 = -1;
/// The memory of a session, and of each of its partitions.
const SESSION_BYTES: usize = 1024;
const SESSION_PARTITION_BYTES: usize = 128;
/// How often a session checks for a reset whose announcement was lost.
const RESET_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// A ShareFetch or ShareAcknowledge request.
#[derive(Default)]
pub struct ShareRequest {
    /// The share group.
    pub group_id: String,
    /// The member that owns the session.
    pub member_id: String,
    /// The client's principal, if it has logged in.
    pub user: Option<Principal>,
    /// 0 opens a session, and -1 closes it. In between, each request has the next number.
    pub session_epoch: i32,
    /// The partitions that the request names, with their acknowledgements if those are valid. A
    /// fetch adds them to the session.
    pub partitions: Vec<(TopicIdPartition, Option<Vec<Acknowledgement>>)>,
    /// The partitions that the session no longer fetches.
    pub forgotten: Vec<TopicIdPartition>,
    /// `None` for ShareAcknowledge.
    pub fetch: Option<ShareFetchLimits>,
}

/// A member's session. Dropping it releases the member's records.
pub struct ShareSession {
    pub(super) shares: Arc<ShareGroups>,
    pub(super) id: u64,
    /// Identifies the session's locks. A reopened session takes it over.
    lock_owner: u64,
    pub(super) user: Option<Principal>,
    /// The group id and the member id.
    key: (String, String),
    state: Mutex<SessionState>,
}

struct SessionState {
    /// The epoch of the next request, or [`CLOSE_EPOCH`] once the session is closed.
    epoch: i32,
    /// The number of fetches, by which the partitions take turns at being first.
    fetches: usize,
    reset_checked_at: Duration,
    partitions: BTreeMap<TopicIdPartition, SessionPartition>,
    memory: Charge,
    count: Charge,
}

#[derive(Default)]
struct SessionPartition {
    /// A forgotten partition stays for as long as the session has locks in it.
    is_forgotten: bool,
    led: Option<Arc<LedPartition>>,
}

impl ShareGroups {
    /// Finds or opens the request's session, and advances its epoch. The caller must keep a new
    /// session for as long as the client's connection lasts.
    ///
    /// # Errors
    /// If the session doesn't exist, the epoch is wrong, or a limit is reached.
    pub fn session(
        self: &Arc<Self>,
        request: &ShareRequest,
    ) -> Result<Arc<ShareSession>, GroupError> {
        let mut seen = BTreeSet::new();
        if !request.acknowledgements().all(|(id, _)| seen.insert(id)) {
            let message = "The request has two lists of acknowledgements for one partition.";
            return Err(GroupError::new(ErrorCode::InvalidRequest, message));
        }
        let key = (request.group_id.clone(), request.member_id.clone());
        let existing = lock(&self.sessions).get(&key).and_then(Weak::upgrade);
        let session = match request.session_epoch {
            OPEN_EPOCH if request.fetch.is_none() => Err(ErrorCode::InvalidShareSessionEpoch)?,
            OPEN_EPOCH if request.acknowledgements().next().is_some() => {
                let message = "A request that opens a share session can't acknowledge records.";
                return Err(GroupError::new(ErrorCode::InvalidRequest, message));
            }
            OPEN_EPOCH => self.open_session(key, request.user.as_ref(), existing.as_deref())?,
            _ => existing.ok_or(ErrorCode::ShareSessionNotFound)?,
        };
        session.advance(request)?;
        Ok(session)
    }

    /// Opens a session, which takes over the locks of the one that it replaces.
    fn open_session(
        self: &Arc<Self>,
        key: (String, String),
        user: Option<&Principal>,
        replaced: Option<&ShareSession>,
    ) -> Result<Arc<ShareSession>, GroupError> {
        let mut sessions = lock(&self.sessions);
        let bytes = session_bytes(&key, 0);
        if replaced.is_none() {
            admit(&self.session_count, user, 1, budget::WHOLE_LIMIT)?;
            admit(&self.memory, user, bytes, budget::SESSIONS)?;
        }
        let mut partitions = replaced.map(ShareSession::end).unwrap_or_default();
        partitions.values_mut().for_each(|it| it.is_forgotten = true);
        let id = self.next_session_id.fetch_add(1, Ordering::Relaxed);
        let session = Arc::new(ShareSession {
            shares: Arc::clone(self),
            id,
            lock_owner: replaced.filter(|_| !partitions.is_empty()).map_or(id, |it| it.lock_owner),
            user: user.cloned(),
            key: key.clone(),
            state: Mutex::new(SessionState {
                epoch: OPEN_EPOCH,
                fetches: 0,
                reset_checked_at: self.now(),
                memory: self.memory.charge(user, session_bytes(&key, partitions.len())),
                count: self.session_count.charge(user, 1),
                partitions,
            }),
        });
        sessions.insert(key, Arc::downgrade(&session));
        Ok(session)
    }

    /// Makes the records of the selected locks available again, and counts their delivery.
    pub(super) fn release(&self, led: &LedPartition, selects: impl Fn(RecordLock) -> bool) {
        let limits = group_limits(&self.config(&led.group_id));
        if let Some((records, _)) = led.change(|it| it.release(selects, limits)) {
            self.metrics().abandoned.inc_by(records);
            led.wake_fetches();
        }
    }
}

impl ShareSession {
    /// Applies the request's acknowledgements, fetches, and waits until both are stored.
    /// `authorize` checks the client's right to read a topic.
    pub async fn serve(
        &self,
        mut request: ShareRequest,
        authorize: &(dyn Fn(TopicId) -> Result<(), ErrorCode> + Sync),
    ) -> ShareResponse {
        let config = self.shares.config(&request.group_id);
        let acknowledged = request.acknowledgements().map(|(id, acknowledgements)| {
            let valid =
                authorize(id.topic_id).and(acknowledgements.ok_or(ErrorCode::InvalidRequest));
            (id, valid.and_then(|valid| self.acknowledge(id, valid, &config)))
        });
        let acknowledged: Vec<_> = acknowledged.collect();
        let mut response = ShareResponse::default();
        let fetching = async {
            if request.session_epoch == CLOSE_EPOCH {
                self.close();
            } else if let Some(limits) = request.fetch.as_mut().filter(|it| it.records_max > 0) {
                let fetch = ShareFetch::new(self, &config, limits);
                response.partitions = fetch.run(self.fetched_partitions(authorize)).await;
            }
        };
        let mut outcomes = Vec::new();
        let storing = async {
            for (id, applied) in acknowledged {
                outcomes.push(match applied {
                    Ok((led, version)) => (id, led.await_stored(version).await),
                    Err(code) => (id, Err(code)),
                });
            }
        };
        // Otherwise a leader change during the fetch would fail acknowledgements that are stored.
        tokio::join!(fetching, storing);
        for (id, outcome) in outcomes {
            response.partitions.entry(id).or_default().acknowledge_error = outcome.err();
        }
        // As in Kafka, only the later responses of a session omit partitions without records.
        for (id, _) in request.partitions.iter().filter(|_| request.opens_session()) {
            response.partitions.entry(*id).or_default();
        }
        let lock_duration_ms = config.share_record_lock_duration_ms.cast_signed();
        ShareResponse { lock_duration_ms, ..response }
    }

    /// Returns whether the session was closed or replaced.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        lock(&self.state).epoch == CLOSE_EPOCH
    }

    /// Returns a lock of this session that starts now.
    pub(super) fn new_lock(&self, config: &GroupConfig) -> RecordLock {
        let duration = Duration::from_millis(config.share_record_lock_duration_ms.into());
        RecordLock { session: self.lock_owner, until: self.shares.now() + duration }
    }

    /// Checks the request's epoch, and applies its changes to the session's partitions.
    fn advance(&self, request: &ShareRequest) -> Result<(), GroupError> {
        let mut state = lock(&self.state);
        match request.session_epoch {
            CLOSE_EPOCH => return Ok(()),
            epoch if epoch != state.epoch => Err(ErrorCode::InvalidShareSessionEpoch)?,
            _ => {}
        }
        let named = request.partitions.iter().map(|(id, _)| id).filter(|_| request.fetch.is_some());
        let added = named.clone().filter(|id| !state.partitions.contains_key(id));
        let bytes = added.count() * SESSION_PARTITION_BYTES;
        if bytes > 0 {
            admit(&self.shares.memory, self.user.as_ref(), bytes, budget::SESSIONS)?;
        }
        state.epoch = state.epoch.checked_add(1).unwrap_or(1);
        named.for_each(|id| state.partitions.entry(*id).or_default().is_forgotten = false);
        for id in &request.forgotten {
            state.partitions.entry(*id).and_modify(|it| it.is_forgotten = true);
        }
        state.partitions.retain(|_, it| !it.is_forgotten || self.locked_in(it).is_some());
        let bytes = session_bytes(&self.key, state.partitions.len());
        state.memory.set(bytes);
        Ok(())
    }

    /// Applies a partition's acknowledgements, and returns the version that must be stored.
    fn acknowledge(
        &self,
        id: TopicIdPartition,
        acknowledgements: &[Acknowledgement],
        config: &GroupConfig,
    ) -> Result<(Arc<LedPartition>, u64), ErrorCode> {
        let renews = acknowledgements.iter().any(|it| it.kind == AcknowledgeType::Renew);
        let led = lock(&self.state).partitions.get(&id).and_then(|it| it.led.clone());
        let led = led.filter(|_| !renews || config.share_renew_acknowledge_enable);
        let led = led.ok_or(ErrorCode::InvalidRecordState)?;
        let (record_lock, limits) = (self.new_lock(config), group_limits(config));
        let apply = |records: &mut SharePartition| {
            let valid =
                acknowledgements.iter().filter(|it| records.acknowledge(it, record_lock, limits));
            let counted = valid.inspect(|Acknowledgement { offsets, kind }| {
                let count = offsets.end.0.abs_diff(offsets.start.0);
                let count = count.min(config.share_partition_max_record_locks.into());
                self.shares.metrics().acknowledged[*kind as usize].inc_by(count);
            });
            counted.count() == acknowledgements.len()
        };
        let (are_valid, version) = led.change(apply).ok_or(UNLOADED)?;
        led.wake_fetches();
        if are_valid { Ok((led, version)) } else { Err(ErrorCode::InvalidRecordState) }
    }

    /// Returns the partitions to read, in the order for this fetch.
    fn fetched_partitions(
        &self,
        authorize: &dyn Fn(TopicId) -> Result<(), ErrorCode>,
    ) -> Vec<(TopicIdPartition, Result<Arc<LedPartition>, ErrorCode>)> {
        let mut state = lock(&self.state);
        let now = self.shares.now();
        let checks_reset = now > state.reset_checked_at + RESET_CHECK_INTERVAL;
        if checks_reset {
            state.reset_checked_at = now;
        }
        let open = |id: TopicIdPartition, slot: &mut Option<Arc<LedPartition>>| {
            authorize(id.topic_id)?;
            match slot.as_ref().filter(|led| led.is_current() && !checks_reset) {
                Some(led) => Ok(Arc::clone(led)),
                None => {
                    let (group_id, user) = (&self.key.0, self.user.as_ref());
                    let led = self.shares.open_partition(group_id, id, user, slot.is_some())?;
                    Ok(Arc::clone(slot.insert(led)))
                }
            }
        };
        let fetched = state.partitions.iter_mut().filter(|(_, it)| !it.is_forgotten);
        let mut all: Vec<_> = fetched.map(|(id, it)| (*id, open(*id, &mut it.led))).collect();
        state.fetches += 1;
        let first = state.fetches.wrapping_add(self.id as usize) % all.len().max(1);
        all.rotate_left(first);
        all
    }

    /// Returns the partition's state if the session has locks in it.
    fn locked_in<'a>(&self, partition: &'a SessionPartition) -> Option<&'a LedPartition> {
        let led = partition.led.as_deref()?;
        led.read(|it| it.locks().any(|lock| lock.session == self.lock_owner))?.0.then_some(led)
    }

    fn close(&self) {
        let mut sessions = lock(&self.shares.sessions);
        if sessions.get(&self.key).is_some_and(|current| std::ptr::eq(current.as_ptr(), self)) {
            sessions.remove(&self.key);
        }
        drop(sessions);
        for led in self.end().values().filter_map(|partition| self.locked_in(partition)) {
            self.shares.release(led, |lock| lock.session == self.lock_owner);
        }
    }

    /// Marks the session as closed, and returns its partitions. Their locks remain.
    fn end(&self) -> BTreeMap<TopicIdPartition, SessionPartition> {
        let mut state = lock(&self.state);
        state.epoch = CLOSE_EPOCH;
        state.memory.set(0);
        state.count.set(0);
        mem::take(&mut state.partitions)
    }
}

impl Drop for ShareSession {
    fn drop(&mut self) {
        self.close();
    }
}

impl std::fmt::Debug for ShareSession {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("ShareSession").field(&self.key).finish()
    }
}

impl ShareRequest {
    /// Returns whether the request opens a session.
    #[must_use]
    pub fn opens_session(&self) -> bool {
        self.session_epoch == OPEN_EPOCH
    }

    /// Returns the partitions that have acknowledgements, valid or not.
    fn acknowledgements(
        &self,
    ) -> impl Iterator<Item = (TopicIdPartition, Option<&[Acknowledgement]>)> {
        let all = self.partitions.iter().map(|(id, list)| (*id, list.as_deref()));
        all.filter(|(_, list)| list.is_none_or(|list| !list.is_empty()))
    }
}

fn session_bytes((group_id, member_id): &(String, String), partitions: usize) -> usize {
    SESSION_BYTES + 2 * (group_id.len() + member_id.len()) + partitions * SESSION_PARTITION_BYTES
}

fn admit(
    budget: &Budget,
    user: Option<&Principal>,
    added: usize,
    threshold: budget::Threshold,
) -> Result<(), GroupError> {
    match budget.admits(user, added, threshold) {
        true => Ok(()),
        false => Err(GroupError::new(ErrorCode::ShareSessionLimitReached, budget.refusal())),
    }
}
