//! The registry of open connections, and the handles through which other tasks send them commands.

use std::{
    collections::HashMap,
    hash::Hash,
    net::IpAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU8, AtomicU64, Ordering},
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
    /// Close immediately, because too many connections haven't logged in.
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

impl AdmissionLimits {
    fn check(&self, all: usize, of_listener: usize, from_ip: usize) -> Result<(), Refusal> {
        if all >= self.total {
            return Err(Refusal::Total);
        }
        if of_listener >= self.listener {
            return Err(Refusal::Listener);
        }
        if from_ip >= self.per_ip { Err(Refusal::PerIp) } else { Ok(()) }
    }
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
        let of_listener = open.per_listener.get(&listener).copied().unwrap_or(0);
        let from_ip = open.per_ip.get(&ip).copied().unwrap_or(0);
        let clients = open.handles.len() - open.operators;
        if clients >= bounds.slots {
            return Err(Refusal::OpenFiles);
        }
        let refusal = bounds.check(clients, of_listener, from_ip).err();
        if let Some(refusal) = refusal.filter(|_| open.extra >= bounds.extra) {
            return Err(refusal);
        }
        open.extra += usize::from(refusal.is_some());
        open.per_listener.insert(listener, of_listener + 1);
        open.per_ip.insert(ip, from_ip + 1);
        Ok(open.insert(listener, Some(ip), refusal.is_some()))
    }

    /// Admits a connection to the operator socket, unless `count_max` are open.
    pub fn admit_operator(&self, listener: u64, count_max: usize) -> Option<Arc<ConnectionHandle>> {
        let mut open = lock(&self.open);
        (open.operators < count_max).then(|| {
            open.operators += 1;
            open.insert(listener, None, false)
        })
    }

    pub fn remove(&self, handle: &ConnectionHandle) {
        let mut open = lock(&self.open);
        let removed = open.handles.remove(&handle.id);
        assert!(removed.is_some(), "a connection was removed from the registry twice");
        let Some(ip) = handle.ip else {
            open.operators -= 1;
            return;
        };
        open.extra -= usize::from(handle.is_extra);
        count_down(&mut open.per_ip, &ip);
        count_down(&mut open.per_listener, &handle.listener);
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
    fn a_stronger_command_is_kept() {
        let handle = Connections::default().admit(1, A, BOUNDS).expect("room");
        handle.send_command(ConnectionCommand::Drain);
        handle.send_command(ConnectionCommand::Evict);
        handle.cancel_eviction();
        assert_eq!(handle.pending_command(), ConnectionCommand::Drain);
    }
}
