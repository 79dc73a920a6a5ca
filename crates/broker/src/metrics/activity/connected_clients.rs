//! Counts the open connections of each client that has logged in.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use tidelog_base::lock;
use tidelog_net::request_handler_trait::ConnectionInfo;
use tidelog_protocol::activity_tagged_field::ClientIdentity;
use tidelog_types::Principal;

/// The length at which a name that a client chose is truncated.
const NAME_BYTES_MAX: usize = 255;

/// The number of connections of each client.
#[derive(Debug, Default)]
pub(crate) struct ConnectedClients(Mutex<BTreeMap<Arc<ClientIdentity>, u64>>);

/// Counts one connection until it is dropped.
#[derive(Debug)]
pub(crate) struct ListedConnection {
    clients: Arc<ConnectedClients>,
    identity: Arc<ClientIdentity>,
}

impl ConnectedClients {
    pub fn add(
        self: &Arc<Self>,
        connection: &ConnectionInfo,
        principal: &Principal,
        client_id: &str,
    ) -> ListedConnection {
        let truncate = |name: &str| name[..name.floor_char_boundary(NAME_BYTES_MAX)].to_owned();
        let identity = ClientIdentity {
            client_id: truncate(client_id),
            principal: truncate(principal.as_str()),
            host: connection.peer.ip().to_canonical().to_string(),
            listener: connection.listener.to_string(),
            software: connection.software.get().map(|name| truncate(name)),
        };
        let mut counts = lock(&self.0);
        let entry = counts.entry(Arc::new(identity));
        let identity = Arc::clone(entry.key());
        *entry.or_default() += 1;
        ListedConnection { clients: Arc::clone(self), identity }
    }

    /// Returns the `limit` clients with the most connections, and the number of the others.
    pub fn top(&self, limit: usize) -> (Vec<(ClientIdentity, u64)>, usize) {
        let mut clients = Vec::from_iter(lock(&self.0).clone());
        clients.sort_by_key(|(_, connections)| Reverse(*connections));
        let top = clients.iter().take(limit).map(|(client, count)| ((**client).clone(), *count));
        (top.collect(), clients.len().saturating_sub(limit))
    }
}

impl Drop for ListedConnection {
    fn drop(&mut self) {
        let mut counts = lock(&self.clients.0);
        match counts.get_mut(&self.identity) {
            Some(count @ 2..) => *count -= 1,
            _ => drop(counts.remove(&self.identity)),
        }
    }
}
