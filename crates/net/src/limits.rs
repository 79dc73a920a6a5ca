//! Connection and request memory limits shared by all listeners, and eviction of stalled requests.

use std::{
    collections::BTreeMap,
    io,
    net::IpAddr,
    os::fd::RawFd,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use tidelog_base::lock;

use crate::{
    config::{ListenerLimits, NetConfig},
    connection_rate::{CreationRate, IpCreationRates},
    connection_registry::{AdmissionLimits, ConnectionCommand, ConnectionHandle, Connections},
    connection_timeouts::Timeouts,
    metrics::NetMetrics,
    muted_input::MutedInputBudget,
    pending_logins::{PendingLogin, PendingLogins},
    response_memory_budget::ReplyBudget,
    tls_handshake::HandshakeThreads,
};

/// One waiting connection is woken per this many free bytes, the typical size of a first read.
const WOKEN_BYTES: u64 = 64 * 1024;
/// Small requests have a reserve of `1 / RESERVE_DIVISOR` of the request memory, in addition to it.
const RESERVE_DIVISOR: u64 = 8;
/// The most unread bytes with which a connection may use the reserve.
const SMALL_BYTES_MAX: u64 = 64 * 1024;
/// The number of extra local connections allowed, so that an operator can fix a limit that is too
/// low.
const LOCAL_MIN: usize = 5;
/// The backoff after a search for a connection to evict has found none.
const EVICTION_BACKOFF_MS: u64 = 20;

/// The share of the process's open file limit that connections may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DescriptorLimits {
    /// The maximum number of connections in the process.
    pub connections_max: usize,
    /// Connections may only use descriptors below this number. The kernel always allocates the
    /// lowest free descriptor, so the higher ones stay available for files, however many are open.
    pub descriptors_end: u64,
}

impl Default for DescriptorLimits {
    /// Returns no limits.
    fn default() -> DescriptorLimits {
        DescriptorLimits { connections_max: usize::MAX, descriptors_end: u64::MAX }
    }
}

/// Bounds shared by all listeners of a process.
#[derive(Debug)]
pub struct Limits {
    pub(crate) config: NetConfig,
    pub(crate) timeouts: Timeouts,
    pub(crate) metrics: NetMetrics,
    pub(crate) connections: Connections,
    admission: Mutex<Admission>,
    pending_logins: Arc<PendingLogins>,
    /// Started for the first TLS listener.
    handshake_threads: Mutex<Option<HandshakeThreads>>,
    descriptor_limits: DescriptorLimits,
    /// Connection slots reserved for other nodes, and so unavailable to clients.
    reserved_slots: AtomicUsize,
    /// The memory limit for requests, in bytes. It is checked before a read and charged afterwards,
    /// so usage can exceed it by at most one read per thread plus one request.
    bound: u64,
    used: AtomicU64,
    /// The part of `used` that belongs to partially received requests.
    unfinished: AtomicU64,
    /// The bytes of complete requests in the reserve. They are not part of `used`.
    reserve_used: AtomicU64,
    /// The connections waiting for request memory, by id.
    waiting: Mutex<BTreeMap<u64, Arc<ConnectionHandle>>>,
    has_waiters: AtomicBool,
    /// The id of the connection with a pending eviction, or 0 if none.
    evicting: AtomicU64,
    /// The earliest time to search again for a connection to evict, on [`Limits::clock`].
    next_eviction_scan: AtomicU64,
    /// The id of the connection allowed to finish its request over the limit, or 0 if none. This
    /// breaks the deadlock in which partial requests hold all memory. Its bytes are not counted in
    /// `used`, so a slow client cannot block the others.
    granted: AtomicU64,
    /// The id of the one connection whose decoding may exceed the memory limit, or 0 if none.
    decoding: AtomicU64,
    pub(crate) muted_input: MutedInputBudget,
    pub(crate) replies: Arc<ReplyBudget>,
    listeners: AtomicU64,
    start: Instant,
}

/// The connection admission settings, which can change at runtime.
#[derive(Debug)]
struct Admission {
    config: NetConfig,
    creation_rate: CreationRate,
    ip_rates: IpCreationRates,
    /// The limits of the listeners that have any, by name.
    listeners: BTreeMap<String, ListenerLimits>,
}

impl Admission {
    fn listener_limits(&self, name: &str) -> ListenerLimits {
        self.listeners.get(name).cloned().unwrap_or_default()
    }
}

impl Limits {
    /// Creates the limits from the configuration, capped by the available file descriptors.
    #[must_use]
    pub fn new(
        config: NetConfig,
        metrics: NetMetrics,
        descriptor_limits: DescriptorLimits,
    ) -> Arc<Limits> {
        let bound = config.queued_bytes();
        metrics.in_flight_bytes_max.set(i64::try_from(bound).unwrap_or(i64::MAX));
        let (reply_bound, reply_bytes) = (config.reply_bytes(), metrics.reply_bytes.clone());
        metrics.reply_bytes_max.set(i64::try_from(reply_bound).unwrap_or(i64::MAX));
        let creation_rate = CreationRate::new(config.creation_rate_max);
        let limits = Limits {
            timeouts: Timeouts::new(&config),
            connections: Connections::default(),
            admission: Mutex::new(Admission {
                config: config.clone(),
                creation_rate,
                ip_rates: IpCreationRates::default(),
                listeners: BTreeMap::new(),
            }),
            pending_logins: Arc::default(),
            handshake_threads: Mutex::default(),
            descriptor_limits,
            reserved_slots: AtomicUsize::new(0),
            config,
            metrics,
            bound,
            used: AtomicU64::new(0),
            unfinished: AtomicU64::new(0),
            reserve_used: AtomicU64::new(0),
            waiting: Mutex::default(),
            has_waiters: AtomicBool::new(false),
            evicting: AtomicU64::new(0),
            next_eviction_scan: AtomicU64::new(0),
            granted: AtomicU64::new(0),
            decoding: AtomicU64::new(0),
            muted_input: MutedInputBudget::new(bound),
            replies: ReplyBudget::new(reply_bound, reply_bytes),
            listeners: AtomicU64::new(0),
            start: Instant::now(),
        };
        limits.update_connections_max_metric(&limits.config);
        Arc::new(limits)
    }

    /// Applies changed admission settings. Existing connections stay open.
    pub fn reconfigure(&self, config: &NetConfig) {
        let mut admission = lock(&self.admission);
        if admission.config == *config {
            return;
        }
        admission.creation_rate.set(config.creation_rate_max);
        admission.config.clone_from(config);
        self.update_connections_max_metric(config);
    }

    /// Replaces the limits of single listeners, by name. Existing connections stay open.
    pub fn set_listener_limits(&self, listeners: BTreeMap<String, ListenerLimits>) {
        lock(&self.admission).listeners = listeners;
    }

    /// Reserves connection slots that clients cannot use. Existing connections stay open.
    pub fn reserve_slots(&self, slots: usize) {
        self.reserved_slots.store(slots, Ordering::Relaxed);
        self.update_connections_max_metric(&lock(&self.admission).config);
    }

    /// Returns `max.connections` if more connections are open, as only local clients can cause.
    #[must_use]
    pub fn exceeded_connection_limit(&self) -> Option<usize> {
        let limit = lock(&self.admission).config.connections();
        (self.connections.client_count() > limit).then_some(limit)
    }

    /// Returns whether a client is connected, other than to the operator socket.
    #[must_use]
    pub fn has_clients(&self) -> bool {
        self.connections.client_count() > 0
    }

    /// Closes all connections immediately, so that clients fail over to another broker.
    pub fn abort_all_connections(&self) {
        self.connections.send_to_all(ConnectionCommand::Abort);
    }

    fn client_slots(&self) -> usize {
        self.descriptor_limits
            .connections_max
            .saturating_sub(self.reserved_slots.load(Ordering::Relaxed))
    }

    fn update_connections_max_metric(&self, config: &NetConfig) {
        let connections_max = config.connections().min(self.client_slots());
        self.metrics.connections_max.set(i64::try_from(connections_max).unwrap_or(i64::MAX));
    }

    /// Returns the limits that apply to a new connection from `ip` to the named listener.
    pub(crate) fn admission_bounds(
        &self,
        listener: &str,
        ip: IpAddr,
        is_local: bool,
    ) -> AdmissionLimits {
        let admission = lock(&self.admission);
        let config = &admission.config;
        AdmissionLimits {
            slots: self.client_slots(),
            total: config.connections(),
            listener: admission.listener_limits(listener).connections_max as usize,
            per_ip: config.connections_from(ip),
            extra: if is_local { LOCAL_MIN } else { 0 },
        }
    }

    /// Whether a connection may keep the descriptor with this number.
    pub(crate) fn may_keep(&self, descriptor: RawFd) -> bool {
        u64::try_from(descriptor)
            .is_ok_and(|number| number < self.descriptor_limits.descriptors_end)
    }

    /// Returns how long the named listener must wait before it accepts the next connection.
    pub(crate) fn accept_delay(
        &self,
        listener: &str,
        listener_rate: &mut CreationRate,
        now: Instant,
    ) -> Duration {
        let admission = lock(&self.admission);
        listener_rate.set(admission.listener_limits(listener).creation_rate_max);
        listener_rate.delay(now).max(admission.creation_rate.delay(now))
    }

    /// Counts a new connection against the node-wide rate limit, whether or not it is admitted.
    pub(crate) fn on_connection(&self, now: Instant) {
        lock(&self.admission).creation_rate.record(now);
    }

    /// As [`IpCreationRates::admit`]. An address's quota covers all listeners.
    pub(crate) fn ip_delay(&self, ip: IpAddr, per_second: u32, now: Instant) -> Option<Duration> {
        lock(&self.admission).ip_rates.admit(ip, per_second, now)
    }

    /// Counts a new connection against `max.connections.before.login`.
    pub(crate) fn begin_login(&self, ip: IpAddr, handle: &Arc<ConnectionHandle>) -> PendingLogin {
        // A flood must not take all descriptors, or new connections couldn't displace it.
        let count_max = (self.config.pending_logins_max as usize).min(self.client_slots() / 2);
        self.pending_logins.add(ip, handle, count_max)
    }

    /// Returns the handshake threads, and starts them on the first call.
    pub(crate) fn handshake_threads(&self) -> io::Result<HandshakeThreads> {
        let mut started = lock(&self.handshake_threads);
        let threads = started.take().map_or_else(HandshakeThreads::start, Ok)?;
        Ok(started.insert(threads).clone())
    }

    /// Bytes that requests hold now.
    #[must_use]
    pub fn request_bytes(&self) -> u64 {
        self.used.load(Ordering::SeqCst) + self.reserve_used.load(Ordering::SeqCst)
    }

    pub(crate) fn next_listener(&self) -> u64 {
        self.listeners.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Returns the milliseconds since these limits were created. Never returns 0.
    pub(crate) fn clock(&self, now: Instant) -> u64 {
        let elapsed = now.saturating_duration_since(self.start).as_millis();
        u64::try_from(elapsed).unwrap_or(u64::MAX).max(1)
    }

    /// Returns whether the request memory is used up.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.used.load(Ordering::SeqCst) >= self.bound
    }

    fn has_capacity(&self, id: u64) -> bool {
        !self.is_exhausted() || self.granted.load(Ordering::SeqCst) == id
    }

    /// Wakes waiting connections once an eighth of the request memory is free. Complete requests
    /// release their memory by themselves, but partial ones may not. So a stalled partial request
    /// is evicted, or, if all are waiting for memory, one may exceed the limit.
    fn relieve_pressure(&self) {
        let now = self.clock(Instant::now());
        let unfinished = self.unfinished.load(Ordering::SeqCst);
        let used = self.used.load(Ordering::SeqCst);
        if used < self.bound - self.bound / 8 {
            self.wake_some((self.bound - used) / WOKEN_BYTES + 1, now);
        } else if unfinished > self.bound / 4 {
            let is_evicting = self.evicting.load(Ordering::SeqCst) != 0 || self.evict(now);
            let may_grant = self.granted.load(Ordering::SeqCst) == 0;
            // Long polls always hold some memory, so don't wait for all complete requests.
            let is_stuck = used.saturating_sub(unfinished) <= self.bound / 8;
            if !is_evicting && may_grant && is_stuck {
                self.grant(now);
            }
        }
    }

    /// Wakes up to `count` waiting connections, oldest first. The rest are woken when these release
    /// memory, or retry on their own timers.
    fn wake_some(&self, count: u64, now: u64) {
        let mut waiting = lock(&self.waiting);
        for _ in 0..count {
            let Some((_, handle)) = waiting.pop_first() else { break };
            handle.resume(now);
        }
        self.has_waiters.store(!waiting.is_empty(), Ordering::SeqCst);
    }

    /// Evicts the partial request that has stalled longest, unless an eviction is pending.
    /// Connections waiting for memory are exempt, because their clients are not at fault. A failed
    /// search backs off, because thousands of connections may call this at once.
    fn evict(&self, now: u64) -> bool {
        if now < self.next_eviction_scan.load(Ordering::SeqCst) {
            return false;
        }
        let waiting = lock(&self.waiting);
        let stalled_for = u64::from(self.config.request_stall_ms);
        let half_sent = |handle: &ConnectionHandle| {
            let since = handle.stalled_since()?;
            (since + stalled_for <= now && !waiting.contains_key(&handle.id)).then_some(since)
        };
        let mut found = false;
        self.connections.on_min(half_sent, |victim| {
            found = true;
            if exchange(&self.evicting, 0, victim.id) {
                victim.send_command(ConnectionCommand::Evict);
            }
        });
        if !found {
            self.next_eviction_scan.store(now + EVICTION_BACKOFF_MS, Ordering::SeqCst);
        }
        found
    }

    /// Lets one waiting connection exceed the limit, unless another already does. Prefers the
    /// oldest with a partial request, because only those can release the held memory.
    fn grant(&self, now: u64) {
        let mut waiting = lock(&self.waiting);
        let has_begun = |handle: &&Arc<ConnectionHandle>| handle.stalled_since().is_some();
        let chosen = waiting.values().find(has_begun).or(waiting.values().next()).cloned();
        let Some(handle) = chosen else { return };
        if exchange(&self.granted, 0, handle.id) {
            handle.resume(now);
            waiting.remove(&handle.id);
        }
    }
}

fn exchange(value: &AtomicU64, from: u64, to: u64) -> bool {
    value.compare_exchange(from, to, Ordering::SeqCst, Ordering::SeqCst).is_ok()
}

/// A connection's registration and its share of the request memory. Both are released on drop.
#[derive(Debug)]
pub(crate) struct MemoryAccount {
    limits: Arc<Limits>,
    handle: Arc<ConnectionHandle>,
    held: u64,
    /// The parts of `held` and of the partial request that count against the limit.
    counted: u64,
    unfinished: u64,
    /// Whether the last read used the reserve, and the part of `held` that counts against it.
    uses_reserve: bool,
    in_reserve: u64,
    waits: bool,
}

impl MemoryAccount {
    pub fn new(limits: Arc<Limits>, handle: Arc<ConnectionHandle>) -> MemoryAccount {
        MemoryAccount {
            limits,
            handle,
            held: 0,
            counted: 0,
            unfinished: 0,
            uses_reserve: false,
            in_reserve: 0,
            waits: false,
        }
    }

    /// Returns whether the connection may read one small request although the memory is used up.
    /// Otherwise producers, which always have more to send, would starve fetches and heartbeats.
    pub fn may_use_reserve(&mut self, unread_bytes: impl FnOnce() -> u64) -> bool {
        let Limits { bound, used, reserve_used, .. } = &*self.limits;
        let reserve = bound / RESERVE_DIVISOR;
        // The bytes may turn out to be the start of a large request, which then counts as `used`.
        let is_over = |used: u64| used.checked_sub(*bound).is_some_and(|excess| excess < reserve);
        let may_use = self.held == 0
            && is_over(used.load(Ordering::SeqCst))
            && reserve_used.load(Ordering::SeqCst) < reserve
            && unread_bytes() <= SMALL_BYTES_MAX;
        if may_use {
            self.uses_reserve = true;
            self.stop_waiting();
        }
        may_use
    }

    /// Returns whether the connection may read. If not, its task is woken when memory is free. A
    /// connection whose client only trickles is not queued: it must retry itself and may be
    /// evicted.
    pub fn may_read(&mut self, trickles: impl FnOnce() -> bool) -> bool {
        if self.limits.has_capacity(self.handle.id) {
            self.stop_waiting();
        } else if trickles() {
            self.stop_waiting();
            self.waits = true;
        } else {
            self.wait();
            // Memory may have been freed meanwhile. Queued connections are exempt from eviction, so
            // a connection must leave the queue before it reads.
            if self.limits.has_capacity(self.handle.id) {
                self.stop_waiting();
            }
        }
        self.uses_reserve &= self.waits;
        !self.waits
    }

    /// Leaves the queue of connections waiting for memory. The wait is no stall of the client.
    pub fn stop_waiting(&mut self) {
        if std::mem::take(&mut self.waits)
            && let Some(handle) = lock(&self.limits.waiting).remove(&self.handle.id)
        {
            handle.resume(self.limits.clock(Instant::now()));
        }
    }

    /// Charges `cost` and returns true if it fits the limit or no other request is exceeding the
    /// limit. Otherwise queues the connection, like `may_read`.
    pub fn may_decode(&mut self, cost: u64) -> bool {
        let used = self.limits.used.load(Ordering::SeqCst);
        let fits = used.saturating_add(cost) <= self.limits.bound;
        if !fits && !exchange(&self.limits.decoding, 0, self.handle.id) {
            self.wait();
            return false;
        }
        self.stop_waiting();
        self.set_usage(self.held + cost, 0);
        true
    }

    /// Records that the request was handled, so that another request may exceed the limit.
    pub fn decoded(&self) {
        if self.limits.decoding.load(Ordering::Relaxed) == self.handle.id {
            exchange(&self.limits.decoding, self.handle.id, 0);
        }
    }

    /// Returns whether the connection is waiting for memory.
    pub fn waits(&self) -> bool {
        self.waits
    }

    fn wait(&mut self) {
        self.waits = true;
        lock(&self.limits.waiting).insert(self.handle.id, Arc::clone(&self.handle));
        self.limits.has_waiters.store(true, Ordering::SeqCst);
        self.limits.relieve_pressure();
    }

    /// Returns when to retry without a wake-up, since another client may have become evictable by
    /// then.
    pub fn retry(&self, now: Instant) -> Option<Instant> {
        let backoff = Duration::from_millis(u64::from(self.limits.config.request_stall_ms) / 2 + 1);
        self.waits.then(|| now + backoff)
    }

    /// Sets the connection's memory usage: the total, and the part for its partial request.
    pub fn set_usage(&mut self, held: u64, unfinished: u64) {
        assert!(
            unfinished <= held,
            "the partial request has {unfinished} bytes, but only {held} are reserved"
        );
        let goes_beyond = self.limits.granted.load(Ordering::SeqCst) == self.handle.id;
        if goes_beyond && unfinished == 0 {
            exchange(&self.limits.granted, self.handle.id, 0);
        }
        self.uses_reserve &= held > 0 && unfinished == 0;
        let in_reserve = if self.uses_reserve { held } else { 0 };
        move_to(&self.limits.reserve_used, &mut self.in_reserve, in_reserve);
        let (counted, unfinished) =
            if goes_beyond && unfinished > 0 { (0, 0) } else { (held - in_reserve, unfinished) };
        move_to(&self.limits.unfinished, &mut self.unfinished, unfinished);
        let released = counted < self.counted;
        if held != self.held {
            let moved = i64::try_from(held).unwrap_or(i64::MAX)
                - i64::try_from(self.held).unwrap_or(i64::MAX);
            self.limits.metrics.in_flight_bytes.add(moved);
        }
        self.held = held;
        move_to(&self.limits.used, &mut self.counted, counted);
        if released && self.limits.has_waiters.load(Ordering::SeqCst) {
            self.limits.relieve_pressure();
        }
    }

    /// Releases all memory. Called before the close of the connection is reported.
    pub fn release(&mut self) {
        self.handle.set_stalled_since(0); // a connection without memory must not be evicted
        self.set_usage(0, 0);
    }

    /// Records that the eviction was carried out or no longer applies.
    pub fn evicted(&self) {
        let ours = exchange(&self.limits.evicting, self.handle.id, 0);
        if ours && self.limits.has_waiters.load(Ordering::SeqCst) {
            self.limits.relieve_pressure();
        }
    }
}

impl Drop for MemoryAccount {
    fn drop(&mut self) {
        lock(&self.limits.waiting).remove(&self.handle.id);
        exchange(&self.limits.granted, self.handle.id, 0);
        self.decoded();
        // Unregister before releasing the memory, so that the release cannot pick this connection
        // for eviction.
        self.limits.connections.remove(&self.handle);
        self.set_usage(0, 0);
        self.evicted();
    }
}

fn move_to(counter: &AtomicU64, from: &mut u64, to: u64) {
    if to > *from {
        counter.fetch_add(to - *from, Ordering::SeqCst);
    } else if to < *from {
        let before = counter.fetch_sub(*from - to, Ordering::SeqCst);
        assert!(
            before >= *from - to,
            "released {} bytes of request memory, but only {before} were reserved",
            *from - to
        );
    }
    *from = to;
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr};

    use super::*;
    use crate::connection_registry::AdmissionLimits;

    struct LimitsTest {
        limits: Arc<Limits>,
    }

    impl LimitsTest {
        fn new(bound: i64) -> LimitsTest {
            let metrics = NetMetrics::register(&prometheus::Registry::new()).expect("new names");
            let config = NetConfig {
                queued_bytes_max: bound,
                request_bytes_max: 1,
                request_stall_ms: 0,
                ..NetConfig::default()
            };
            LimitsTest { limits: Limits::new(config, metrics, DescriptorLimits::default()) }
        }

        fn account(&self) -> MemoryAccount {
            let ip = IpAddr::V4(Ipv4Addr::LOCALHOST);
            let all = usize::MAX;
            let bounds =
                AdmissionLimits { slots: all, total: all, listener: all, per_ip: all, extra: 0 };
            let handle = self.limits.connections.admit(1, ip, bounds).expect("room");
            MemoryAccount::new(Arc::clone(&self.limits), handle)
        }
    }

    #[test]
    fn only_local_clients_get_extra_slots() {
        let test = LimitsTest::new(1000);
        let ip = IpAddr::V4(Ipv4Addr::LOCALHOST);
        let extra = |is_local| test.limits.admission_bounds("PLAINTEXT", ip, is_local).extra;
        assert_eq!([extra(true), extra(false)], [LOCAL_MIN, 0]);
    }

    #[test]
    fn listener_limits_apply_only_to_that_listener() {
        let LimitsTest { limits } = LimitsTest::new(1000);
        let three = ListenerLimits { connections_max: 3, ..ListenerLimits::default() };
        limits.set_listener_limits(BTreeMap::from([("OUTSIDE".to_owned(), three)]));
        let limit =
            |name| limits.admission_bounds(name, Ipv4Addr::LOCALHOST.into(), false).listener;
        assert_eq!(["OUTSIDE", "INSIDE"].map(limit), [3, i32::MAX as usize]);
    }

    #[test]
    fn connections_cannot_use_the_highest_descriptors() {
        let metrics = NetMetrics::register(&prometheus::Registry::new()).expect("new names");
        let places = DescriptorLimits { connections_max: 50, descriptors_end: 100 };
        let limits = Limits::new(NetConfig::default(), metrics.clone(), places);
        assert_eq!([99, 100, -1].map(|number| limits.may_keep(number)), [true, false, false]);
        assert_eq!(metrics.connections_max.get(), 50);
        limits.reconfigure(&NetConfig { connections_max: 70, ..NetConfig::default() });
        assert_eq!(metrics.connections_max.get(), 50, "more than there are places");
        limits.reconfigure(&NetConfig { connections_max: 7, ..NetConfig::default() });
        assert_eq!(metrics.connections_max.get(), 7);
    }

    #[test]
    fn clients_do_not_get_reserved_slots() {
        let metrics = NetMetrics::register(&prometheus::Registry::new()).expect("new names");
        let places = DescriptorLimits { connections_max: 50, descriptors_end: 100 };
        let limits = Limits::new(NetConfig::default(), metrics.clone(), places);
        limits.reserve_slots(20);
        let bounds = limits.admission_bounds("CLIENTS", IpAddr::from([127, 0, 0, 1]), false);
        assert_eq!((bounds.slots, metrics.connections_max.get()), (30, 30));
    }

    #[test]
    fn the_longest_stalled_partial_request_is_evicted() {
        let test = LimitsTest::new(1000);
        let [mut young, mut old, mut reader] = [test.account(), test.account(), test.account()];
        for (account, since) in [(&mut old, 1), (&mut young, 2)] {
            account.set_usage(500, 500);
            account.handle.set_stalled_since(since);
        }
        assert!(!reader.may_read(|| false));
        let ordered = [&old, &young, &reader].map(|account| account.handle.pending_command());
        assert_eq!(
            ordered,
            [ConnectionCommand::Evict, ConnectionCommand::None, ConnectionCommand::None]
        );
        drop(old);
        assert!(reader.may_read(|| false));
        assert_eq!(young.handle.pending_command(), ConnectionCommand::None);
    }

    #[test]
    fn a_trickling_client_is_evicted_instead_of_queued() {
        let test = LimitsTest::new(1000);
        let [mut trickling, mut reader] = [test.account(), test.account()];
        trickling.set_usage(1000, 1000);
        trickling.handle.set_stalled_since(1);
        assert!(!trickling.may_read(|| true) && trickling.waits());
        assert!(trickling.retry(Instant::now()).is_some(), "it looks again by itself");
        assert!(!reader.may_read(|| false));
        assert_eq!(trickling.handle.pending_command(), ConnectionCommand::Evict);
    }

    #[test]
    fn a_connection_that_reads_again_loses_its_eviction_exemption() {
        let test = LimitsTest::new(1000);
        let [mut busy, mut slow, mut reader] = [test.account(), test.account(), test.account()];
        slow.set_usage(500, 500);
        slow.handle.set_stalled_since(1);
        busy.set_usage(500, 0);
        assert!(!slow.may_read(|| false), "it waits in line");
        busy.set_usage(400, 0);
        assert!(slow.may_read(|| false), "nobody was called, but it looked again by itself");
        busy.set_usage(500, 0);
        test.limits.next_eviction_scan.store(0, Ordering::SeqCst);
        assert!(!reader.may_read(|| false));
        assert_eq!(slow.handle.pending_command(), ConnectionCommand::Evict);
        assert!(lock(&test.limits.waiting).keys().eq([&reader.handle.id]));
    }

    #[test]
    fn one_connection_may_exceed_the_limit_when_all_wait() {
        let test = LimitsTest::new(1000);
        let [mut first, mut second] = [test.account(), test.account()];
        first.set_usage(500, 500);
        second.set_usage(500, 500);
        assert_eq!([second.may_read(|| false), first.may_read(|| false)], [true, false]);
        second.set_usage(800, 0);
        assert_eq!([second.may_read(|| false), first.may_read(|| false)], [false, false]);
        second.set_usage(0, 0);
        assert_eq!([second.may_read(|| false), first.may_read(|| false)], [true, true]);
        assert_eq!(
            [first, second].map(|a| a.handle.pending_command()),
            [ConnectionCommand::None, ConnectionCommand::None]
        );
    }

    #[test]
    fn a_request_granted_over_the_limit_is_not_counted() {
        let test = LimitsTest::new(1000);
        let [mut small, mut large] = [test.account(), test.account()];
        large.set_usage(1000, 1000);
        large.handle.set_stalled_since(1);
        assert!(large.may_read(|| false));
        large.set_usage(5000, 5000);
        assert_eq!(test.limits.request_bytes(), 0);
        assert!(small.may_read(|| false));
        large.set_usage(9000, 0);
        assert_eq!((test.limits.request_bytes(), small.may_read(|| false)), (9000, false));
        large.set_usage(0, 0);
        assert!(small.may_read(|| false));
    }

    #[test]
    fn small_requests_pass_a_full_budget_until_their_reserve_is_full() {
        let test = LimitsTest::new(1000);
        let [mut producer, mut first, mut second] = [(); 3].map(|()| test.account());
        assert!(!first.may_use_reserve(|| 10), "the budget has room");
        producer.set_usage(1000, 0);
        assert!(!first.may_use_reserve(|| SMALL_BYTES_MAX + 1));
        assert!(first.may_use_reserve(|| 10));
        first.set_usage(100, 0);
        assert!(!first.may_use_reserve(|| 10), "one request for each connection");
        assert!(second.may_use_reserve(|| 10));
        second.set_usage(100, 0);
        assert!(!test.account().may_use_reserve(|| 10));
        producer.set_usage(999, 0);
        assert!(producer.may_read(|| false), "the reserve takes nothing from the budget");
        drop((first, second));
        assert_eq!(test.limits.request_bytes(), 999);
    }

    #[test]
    fn partial_requests_cannot_grow_through_the_reserve() {
        let test = LimitsTest::new(1000);
        let [mut producer, mut partial, mut next] = [(); 3].map(|()| test.account());
        producer.set_usage(1000, 0);
        assert!(partial.may_use_reserve(|| 10));
        partial.set_usage(125, 125);
        assert!(!next.may_use_reserve(|| 10));
    }

    #[test]
    fn a_long_poll_does_not_block_partial_requests() {
        let test = LimitsTest::new(1000);
        let [mut consumer, mut producer] = [test.account(), test.account()];
        consumer.set_usage(50, 0);
        producer.set_usage(1000, 1000);
        assert!(producer.may_read(|| false));
    }

    #[test]
    fn finished_requests_are_waited_for() {
        let test = LimitsTest::new(1000);
        let [mut busy, mut slow, mut reader] = [test.account(), test.account(), test.account()];
        busy.set_usage(800, 0);
        slow.set_usage(200, 200);
        slow.handle.set_stalled_since(1);
        assert!(!reader.may_read(|| false));
        assert_eq!(slow.handle.pending_command(), ConnectionCommand::None);
        busy.set_usage(0, 0);
        assert!(lock(&test.limits.waiting).is_empty());
        assert!(reader.may_read(|| false));
    }

    #[test]
    fn only_one_request_at_a_time_decodes_over_the_limit() {
        let test = LimitsTest::new(1000);
        let [mut first, mut second, mut third] = [test.account(), test.account(), test.account()];
        assert_eq!((first.may_decode(900), test.limits.request_bytes()), (true, 900));
        assert!(second.may_decode(5000), "one goes beyond the bound");
        assert_eq!((third.may_decode(200), test.limits.request_bytes()), (false, 5900));
        second.decoded();
        second.set_usage(0, 0);
        assert!(third.may_decode(200) && !second.may_decode(200));
        drop(third);
        assert!(second.may_decode(200));
    }

    #[test]
    fn a_dropped_account_releases_all_memory() {
        let test = LimitsTest::new(1000);
        let mut account = test.account();
        account.set_usage(900, 300);
        account.set_usage(500, 0);
        assert_eq!(test.limits.request_bytes(), 500);
        drop(account);
        assert_eq!(test.limits.request_bytes(), 0);
        assert_eq!(test.limits.unfinished.load(Ordering::SeqCst), 0);
    }
}
