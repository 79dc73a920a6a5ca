//! The registry of open connections, and the handles through which other tasks send them commands.
//!
//! At a limit, a new connection displaces the oldest overdue one that counts against that limit.

use std::{
    collections::{BTreeMap, HashMap},
    hash::Hash,
    net::IpAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering},
    },
    task::Waker,
};

use tidelog_base::lock;

/// A command to a connection's task. A higher value overrides a lower one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum ConnectionCommand {
    /// No command is pending.
    None = 0,
    /// Drop the partially received request, if there still is one, and close.
    Evict = 1,
    /// Stop reading, respond to in-flight requests, then close.
    Drain = 2,
    /// Close immediately, because a new connection needs the place.
    Displace = 3,
    /// Close immediately.
    Abort = 4,
}

/// The handle through which other tasks control a connection.
#[derive(Debug)]
pub(crate) struct ConnectionHandle {
    pub id: u64,
    pub listener: u64,
    /// The client's address, or `None` on the operator socket.
    ip: Option<IpAddr>,
    /// Whether the connection uses one of the extra slots above the limits.
    is_extra: bool,
    /// Whether the client is late with its login or its first request.
    is_overdue: AtomicBool,
    waker: Mutex<Option<Waker>>,
    command: AtomicU8,
    /// The time at which the partial request last made progress, on `Limits::clock`, or 0 if none.
    stalled_since: AtomicU64,
}

impl ConnectionHandle {
    /// Registers the waker of the connection's task.
    pub fn set_waker(&self, waker: &Waker) {
        *lock(&self.waker) = Some(waker.clone());
    }

    pub fn wake(&self) {
        if let Some(waker) = lock(&self.waker).as_ref() {
            waker.wake_by_ref();
        }
    }

    /// Sends a command and wakes the task. A stronger pending command is kept.
    pub fn send_command(&self, order: ConnectionCommand) {
        self.command.fetch_max(order as u8, Ordering::SeqCst);
        self.wake();
    }

    pub fn pending_command(&self) -> ConnectionCommand {
        match self.command.load(Ordering::SeqCst) {
            0 => ConnectionCommand::None,
            1 => ConnectionCommand::Evict,
            2 => ConnectionCommand::Drain,
            3 => ConnectionCommand::Displace,
            _ => ConnectionCommand::Abort,
        }
    }

    /// Cancels a pending eviction, because the request has completed meanwhile.
    pub fn cancel_eviction(&self) {
        let (evict, none) = (ConnectionCommand::Evict as u8, ConnectionCommand::None as u8);
        // The exchange fails if a stronger command has arrived, which must be kept.
        let _ = self.command.compare_exchange(evict, none, Ordering::SeqCst, Ordering::SeqCst);
    }

    /// Wakes a connection that waited for memory. The wait does not count as a client stall.
    pub fn resume(&self, now: u64) {
        if self.stalled_since().is_some() {
            self.set_stalled_since(now);
        }
        self.wake();
    }

    /// Returns whether closing this connection makes room under `limit` for a new one.
    fn counts_against(&self, limit: Refusal, listener: u64, ip: Option<IpAddr>) -> bool {
        match limit {
            Refusal::OpenFiles | Refusal::Total => self.ip.is_some(),
            Refusal::Listener | Refusal::Operators => self.listener == listener,
            Refusal::PerIp => self.ip == ip,
            Refusal::IpCreationRate => false,
        }
    }

    pub fn is_overdue(&self) -> bool {
        self.is_overdue.load(Ordering::Relaxed)
    }

    pub fn set_stalled_since(&self, since: u64) {
        self.stalled_since.store(since, Ordering::Relaxed);
    }

    /// Returns when the partial request last made progress, or `None` if there is none.
    pub fn stalled_since(&self) -> Option<u64> {
        Some(self.stalled_since.load(Ordering::Relaxed)).filter(|since| *since > 0)
    }
}

/// The limit that caused a connection to be refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Refusal {
    OpenFiles,
    Total,
    Listener,
    PerIp,
    IpCreationRate,
    Operators,
}

impl Refusal {
    /// Returns the name of the limit for an operator to raise, usually a setting.
    pub fn limit(self, listener: &str) -> String {
        let limit = match self {
            Refusal::OpenFiles => "open files",
            Refusal::Total => "max.connections",
            Refusal::Listener => {
                &format!("listener.name.{}.max.connections", listener.to_lowercase())
            }
            Refusal::PerIp => "max.connections.per.ip",
            Refusal::IpCreationRate => "the quota connection_creation_rate",
            Refusal::Operators => {
                "connections to the operator socket (the Unix socket of -b unix:DIR)"
            }
        };
        limit.to_owned()
    }
}

/// The limits that a new connection is checked against.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AdmissionLimits {
    /// The number of connections that file descriptors allow. This limit has no exceptions.
    pub slots: usize,
    /// The connection limit of the process.
    pub total: usize,
    /// The connection limit of the listener.
    pub listener: usize,
    /// The connection limit of the client's IP address.
    pub per_ip: usize,
    /// The number of connections admitted above the configured limits. These slots are used only
    /// when a limit is reached.
    pub extra: usize,
}

/// All connections of the process.
#[derive(Debug, Default)]
pub(crate) struct Connections {
    open: Mutex<OpenConnections>,
}

#[derive(Debug, Default)]
struct OpenConnections {
    last_id: u64,
    /// The number of open connections admitted above the limits.
    extra: usize,
    /// The number of open connections to the operator socket, which count against no other limit.
    operators: usize,
    handles: HashMap<u64, Arc<ConnectionHandle>>,
    /// The overdue ones among `handles`, oldest first.
    overdue: BTreeMap<u64, Arc<ConnectionHandle>>,
    per_ip: HashMap<IpAddr, usize>,
    per_listener: HashMap<u64, usize>,
}

impl Connections {
    /// Returns the number of open connections, without those to the operator socket.
    pub fn client_count(&self) -> usize {
        let open = lock(&self.open);
        open.handles.len() - open.operators
    }

    /// Admits a connection, or returns the limit that it would exceed.
    pub fn admit(
        &self,
        listener: u64,
        ip: IpAddr,
        bounds: AdmissionLimits,
    ) -> Result<Arc<ConnectionHandle>, Refusal> {
        let mut open = lock(&self.open);
        let mut refusal = open.reached_limit(listener, ip, bounds);
        while let Some(limit) = refusal
            && open.displace_overdue(|other| other.counts_against(limit, listener, Some(ip)))
        {
            refusal = open.reached_limit(listener, ip, bounds);
        }
        if let Some(refusal) = refusal
            && (refusal == Refusal::OpenFiles || open.extra >= bounds.extra)
        {
            return Err(refusal);
        }
        open.extra += usize::from(refusal.is_some());
        *open.per_listener.entry(listener).or_default() += 1;
        *open.per_ip.entry(ip).or_default() += 1;
        Ok(open.insert(listener, Some(ip), refusal.is_some()))
    }

    /// Admits a connection to the operator socket, unless `count_max` are open.
    pub fn admit_operator(&self, listener: u64, count_max: usize) -> Option<Arc<ConnectionHandle>> {
        let mut open = lock(&self.open);
        let is_operator =
            |it: &ConnectionHandle| it.counts_against(Refusal::Operators, listener, None);
        if open.operators >= count_max && !open.displace_overdue(is_operator) {
            return None;
        }
        open.operators += 1;
        Some(open.insert(listener, None, false))
    }

    /// Closes the oldest overdue connection, so that its file descriptor serves the next client.
    pub fn free_descriptor(&self) {
        lock(&self.open).displace_overdue(|_| true);
    }

    /// Records whether a new connection may displace this one.
    pub fn set_overdue(&self, handle: &Arc<ConnectionHandle>, is_overdue: bool) {
        let mut open = lock(&self.open);
        handle.is_overdue.store(is_overdue, Ordering::Relaxed);
        if is_overdue && open.handles.contains_key(&handle.id) {
            open.overdue.insert(handle.id, Arc::clone(handle));
        } else {
            open.overdue.remove(&handle.id);
        }
    }

    pub fn remove(&self, handle: &ConnectionHandle) {
        let was_open = lock(&self.open).remove(handle);
        let is_displaced = handle.pending_command() as u8 >= ConnectionCommand::Displace as u8;
        assert!(was_open || is_displaced, "a connection was removed from the registry twice");
    }

    /// Sends a command to all connections of a listener.
    pub fn send_to_listener(&self, listener: u64, command: ConnectionCommand) {
        let ours: Vec<Arc<ConnectionHandle>> =
            lock(&self.open).handles.values().filter(|h| h.listener == listener).cloned().collect();
        ours.iter().for_each(|handle| handle.send_command(command));
    }

    /// Sends a command to every connection.
    pub fn send_to_all(&self, command: ConnectionCommand) {
        let all: Vec<Arc<ConnectionHandle>> = lock(&self.open).handles.values().cloned().collect();
        all.iter().for_each(|handle| handle.send_command(command));
    }

    /// Calls `act` on the connection with the smallest key, if any has a key. The connection stays
    /// registered during the call.
    pub fn on_min<K: Ord>(
        &self,
        key: impl Fn(&ConnectionHandle) -> Option<K>,
        act: impl FnOnce(&ConnectionHandle),
    ) {
        let open = lock(&self.open);
        let keyed = open.handles.values().filter_map(|handle| Some((key(handle)?, handle)));
        if let Some((_, handle)) = keyed.min_by(|a, b| a.0.cmp(&b.0)) {
            act(handle);
        }
    }
}

impl OpenConnections {
    /// Returns the first limit that a new connection would exceed.
    fn reached_limit(&self, listener: u64, ip: IpAddr, bounds: AdmissionLimits) -> Option<Refusal> {
        let clients = self.handles.len() - self.operators;
        let of_listener = self.per_listener.get(&listener).copied().unwrap_or(0);
        let from_ip = self.per_ip.get(&ip).copied().unwrap_or(0);
        if clients >= bounds.slots {
            Some(Refusal::OpenFiles)
        } else if clients >= bounds.total {
            Some(Refusal::Total)
        } else if of_listener >= bounds.listener {
            Some(Refusal::Listener)
        } else {
            (from_ip >= bounds.per_ip).then_some(Refusal::PerIp)
        }
    }

    /// Closes the oldest overdue connection that `qualifies`, and returns whether there was one.
    /// Its place is free at once, although its task ends later.
    fn displace_overdue(&mut self, qualifies: impl Fn(&ConnectionHandle) -> bool) -> bool {
        let Some(victim) = self.overdue.values().find(|it| qualifies(it)).cloned() else {
            return false;
        };
        victim.send_command(ConnectionCommand::Displace);
        self.remove(&victim)
    }

    /// Returns whether the connection was registered.
    fn remove(&mut self, handle: &ConnectionHandle) -> bool {
        if self.handles.remove(&handle.id).is_none() {
            return false;
        }
        self.overdue.remove(&handle.id);
        if let Some(ip) = handle.ip {
            self.extra -= usize::from(handle.is_extra);
            count_down(&mut self.per_ip, &ip);
            count_down(&mut self.per_listener, &handle.listener);
        } else {
            self.operators -= 1;
        }
        true
    }

    fn insert(
        &mut self,
        listener: u64,
        ip: Option<IpAddr>,
        is_extra: bool,
    ) -> Arc<ConnectionHandle> {
        self.last_id += 1;
        let handle = Arc::new(ConnectionHandle {
            id: self.last_id,
            listener,
            ip,
            is_extra,
            is_overdue: AtomicBool::new(false),
            waker: Mutex::default(),
            command: AtomicU8::new(ConnectionCommand::None as u8),
            stalled_since: AtomicU64::new(0),
        });
        self.handles.insert(handle.id, Arc::clone(&handle));
        handle
    }
}

fn count_down<K: Eq + Hash>(counts: &mut HashMap<K, usize>, key: &K) {
    let count = counts.get_mut(key).expect("an open connection must have a connection count");
    *count -= 1;
    if *count == 0 {
        counts.remove(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(127, 0, 0, 1));
    const B: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(127, 0, 0, 2));

    const BOUNDS: AdmissionLimits =
        AdmissionLimits { slots: 9, total: 4, listener: 3, per_ip: 2, extra: 0 };

    #[test]
    fn limits_hold_in_total_for_each_listener_and_each_address() {
        let connections = Connections::default();
        let admit = |listener, ip| connections.admit(listener, ip, BOUNDS);
        let first = admit(1, A).expect("room");
        let second = admit(1, A).expect("room");
        let refusals = [
            (1, A, Err(Refusal::PerIp)),
            (2, A, Err(Refusal::PerIp)),
            (1, B, Ok(3)),
            (1, B, Err(Refusal::Listener)),
            (2, B, Ok(4)),
            (2, B, Err(Refusal::Total)),
        ];
        for (listener, ip, expected) in refusals {
            assert_eq!(admit(listener, ip).map(|h| h.id), expected, "{listener} {ip}");
        }
        connections.remove(&first);
        assert_eq!(admit(1, A).map(|h| h.id), Ok(5));
        connections.remove(&second);
        assert_eq!(admit(2, A).map(|h| h.id), Ok(6));
    }

    #[test]
    fn extra_slots_are_used_only_when_a_limit_is_reached() {
        let connections = Connections::default();
        let one = AdmissionLimits { total: 1, extra: 2, ..BOUNDS };
        let admit = || connections.admit(1, A, one);
        let ordinary = admit().expect("room");
        let extra = admit().expect("a place beyond");
        assert_eq!(admit().map(|h| h.id), Ok(3), "who found room has not taken these places");
        assert_eq!(admit().map(|h| h.id), Err(Refusal::Total));
        connections.remove(&ordinary);
        assert_eq!(admit().map(|h| h.id), Err(Refusal::Total), "two are there, beyond or not");
        connections.remove(&extra);
        assert_eq!(admit().map(|h| h.id), Ok(4));
        let stranger = AdmissionLimits { extra: 0, ..one };
        assert_eq!(connections.admit(1, B, stranger).map(|h| h.id), Err(Refusal::Total));
    }

    #[test]
    fn the_descriptor_limit_has_no_exceptions() {
        let connections = Connections::default();
        let all = usize::MAX;
        let bounds = AdmissionLimits { slots: 2, total: all, listener: all, per_ip: all, extra: 5 };
        let admitted = [(); 3].map(|()| connections.admit(1, A, bounds).map(|h| h.id));
        assert_eq!(admitted, [Ok(1), Ok(2), Err(Refusal::OpenFiles)]);
    }

    #[test]
    fn a_new_connection_displaces_the_oldest_overdue_one_under_the_same_limit() {
        let open = [(2, B), (1, B), (1, A), (1, A)];
        let none = AdmissionLimits { slots: 9, total: 9, listener: 9, per_ip: 9, extra: 0 };
        for (bounds, overdue, expected) in [
            (none, &[0, 1, 2, 3][..], Ok(vec![])),
            (AdmissionLimits { slots: 4, ..none }, &[0, 1], Ok(vec![0])),
            (AdmissionLimits { total: 4, ..none }, &[1, 3], Ok(vec![1])),
            (AdmissionLimits { listener: 3, ..none }, &[0, 1, 2], Ok(vec![1])),
            (AdmissionLimits { per_ip: 2, ..none }, &[0, 1, 3], Ok(vec![3])),
            (AdmissionLimits { per_ip: 2, ..none }, &[0, 1], Err(Refusal::PerIp)),
        ] {
            let connections = Connections::default();
            let handles = open.map(|(listener, ip)| connections.admit(listener, ip, none).unwrap());
            for (index, handle) in handles.iter().enumerate() {
                connections.set_overdue(handle, true);
                connections.set_overdue(handle, overdue.contains(&index));
            }
            let is_displaced =
                |index: &usize| handles[*index].pending_command() == ConnectionCommand::Displace;
            let admitted = connections.admit(1, A, bounds);
            let displaced = admitted.map(|_| Vec::from_iter((0..4).filter(is_displaced)));
            assert_eq!(displaced, expected, "{bounds:?}");
            handles.iter().for_each(|handle| connections.remove(handle));
            assert_eq!(connections.client_count(), usize::from(expected.is_ok()), "{bounds:?}");
        }
    }

    #[test]
    fn a_stronger_command_is_kept() {
        let handle = Connections::default().admit(1, A, BOUNDS).expect("room");
        handle.send_command(ConnectionCommand::Drain);
        handle.send_command(ConnectionCommand::Evict);
        handle.cancel_eviction();
        assert_eq!(handle.pending_command(), ConnectionCommand::Drain);
    }
}
