//! Bounds the connections that haven't finished their TLS handshake and login.
//!
//! At the limit, a new connection displaces an old one. Refusing it instead would let a flood of
//! silent connections keep every client out.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, HashMap},
    net::IpAddr,
    sync::{Arc, Mutex},
};

use tidelog_base::lock;

use crate::connection_registry::{ConnectionCommand, ConnectionHandle};

/// The largest frame, and the most bytes of a TLS handshake, that a client may send before login.
pub(crate) const LOGIN_BYTES_MAX: usize = 64 * 1024;
/// The maximum size of one read before login. It bounds the input that is read but not handled.
pub(crate) const LOGIN_READ_BYTES: usize = 8 * 1024;

/// Every stage, the most advanced first.
const STAGES: [LoginStage; 3] = [LoginStage::Requesting, LoginStage::Sending, LoginStage::Silent];

/// How far a client has come towards its login.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LoginStage {
    /// It has sent nothing.
    Silent,
    /// It has sent bytes, but no complete request.
    Sending,
    /// It has sent a complete request.
    Requesting,
}

/// The connections of all listeners that haven't logged in yet.
#[derive(Debug, Default)]
pub(crate) struct PendingLogins {
    by_address: Mutex<HashMap<IpAddr, AddressLogins>>,
}

/// One address's connections for each [`LoginStage`], by id. At least one stage has a connection.
#[derive(Debug, Default)]
struct AddressLogins([BTreeMap<u64, Arc<ConnectionHandle>>; 3]);

/// A connection's entry in [`PendingLogins`]. It is removed on drop.
#[derive(Debug)]
pub(crate) struct PendingLogin {
    logins: Arc<PendingLogins>,
    ip: IpAddr,
    id: u64,
    stage: LoginStage,
}

impl PendingLogins {
    /// Adds a new connection. If `count_max` are pending already, it displaces one of them.
    pub fn add(
        self: &Arc<Self>,
        ip: IpAddr,
        handle: &Arc<ConnectionHandle>,
        count_max: usize,
    ) -> PendingLogin {
        let mut by_address = lock(&self.by_address);
        if by_address.values().map(AddressLogins::len).sum::<usize>() >= count_max
            && let Some((ip, stage, id)) = choose_victim(&by_address)
            && let Some(victim) = remove(&mut by_address, ip, stage, id)
        {
            victim.send_command(ConnectionCommand::Displace);
        }
        let (id, stage) = (handle.id, LoginStage::Silent);
        by_address.entry(ip).or_default().0[stage as usize].insert(id, Arc::clone(handle));
        PendingLogin { logins: Arc::clone(self), ip, id, stage }
    }
}

impl AddressLogins {
    fn len(&self) -> usize {
        self.0.iter().map(BTreeMap::len).sum()
    }

    /// Returns the oldest connection of the most crowded stage. So a flood displaces only
    /// connections that behave like it, and can't single out newcomers by staying ahead of them.
    fn victim(&self) -> Option<(LoginStage, u64)> {
        // Of equally crowded stages, `max_by_key` returns the last.
        let stage = STAGES.into_iter().max_by_key(|stage| self.0[*stage as usize].len())?;
        Some((stage, *self.0[stage as usize].keys().next()?))
    }
}

impl PendingLogin {
    /// Records that the client has reached `stage`.
    pub fn advance(&mut self, stage: LoginStage) {
        if stage <= self.stage {
            return;
        }
        let mut by_address = lock(&self.logins.by_address);
        // A displaced connection has no entry.
        if let Some(AddressLogins(stages)) = by_address.get_mut(&self.ip)
            && let Some(handle) = stages[self.stage as usize].remove(&self.id)
        {
            stages[stage as usize].insert(self.id, handle);
        }
        self.stage = stage;
    }
}

impl Drop for PendingLogin {
    fn drop(&mut self) {
        remove(&mut lock(&self.logins.by_address), self.ip, self.stage, self.id);
    }
}

/// Chooses the oldest connection if it is overdue, and else one of the busiest address. Between
/// equally busy addresses, age decides.
fn choose_victim(by_address: &HashMap<IpAddr, AddressLogins>) -> Option<(IpAddr, LoginStage, u64)> {
    let oldest_of_stages = by_address.iter().flat_map(|(ip, logins)| {
        let oldest = move |stage| Some((*ip, stage, logins.0[stage as usize].values().next()?));
        STAGES.into_iter().filter_map(oldest)
    });
    let (ip, stage, oldest) = oldest_of_stages.min_by_key(|(_, _, handle)| handle.id)?;
    if oldest.is_overdue() {
        return Some((ip, stage, oldest.id));
    }
    let candidates = by_address.iter().filter_map(|(ip, logins)| {
        let (stage, id) = logins.victim()?;
        Some((logins.len(), Reverse(id), *ip, stage))
    });
    candidates.max().map(|(_, Reverse(id), ip, stage)| (ip, stage, id))
}

fn remove(
    by_address: &mut HashMap<IpAddr, AddressLogins>,
    ip: IpAddr,
    stage: LoginStage,
    id: u64,
) -> Option<Arc<ConnectionHandle>> {
    let logins = by_address.get_mut(&ip)?;
    let removed = logins.0[stage as usize].remove(&id);
    if logins.len() == 0 {
        by_address.remove(&ip);
    }
    removed
}

#[cfg(test)]
mod tests {
    use super::{LoginStage::*, *};
    use crate::connection_registry::Connections;

    #[test]
    fn the_oldest_connection_in_the_most_crowded_stage_of_the_busiest_address_is_displaced() {
        // Each case lists the address and stage of its connections, oldest first.
        let cases: [(&[(u8, LoginStage)], usize); 6] = [
            (&[(1, Silent), (2, Silent), (3, Silent)], 0),
            (&[(1, Silent), (2, Requesting), (2, Requesting)], 1),
            (&[(1, Requesting), (1, Sending), (1, Silent), (1, Silent)], 2),
            (&[(1, Requesting), (1, Silent), (1, Sending), (1, Sending)], 2),
            (&[(1, Silent), (1, Requesting), (1, Requesting)], 1),
            (&[(1, Requesting), (1, Silent)], 1),
        ];
        for (pending, expected) in cases {
            let (connections, logins) = (Connections::default(), Arc::<PendingLogins>::default());
            let add = |&(host, stage): &(u8, LoginStage)| {
                let handle = connections.admit_operator(1, usize::MAX).unwrap();
                let mut login = logins.add(IpAddr::from([10, 0, 0, host]), &handle, pending.len());
                login.advance(stage);
                (handle, login)
            };
            let added: Vec<_> = pending.iter().chain(&[(9, Silent)]).map(add).collect();
            let displaced = (0..added.len())
                .filter(|index| added[*index].0.pending_command() == ConnectionCommand::Displace);
            assert_eq!(displaced.collect::<Vec<_>>(), [expected], "{pending:?}");
            drop(added);
            assert!(lock(&logins.by_address).is_empty(), "{pending:?}");
        }
    }
}
