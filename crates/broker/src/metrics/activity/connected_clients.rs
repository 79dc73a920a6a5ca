//! Counts the open connections and the load of each client that has logged in.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Instant,
};

use tidelog_base::lock;
use tidelog_net::request_handler_trait::ConnectionInfo;
use tidelog_protocol::extensions::activity::{ClientIdentity, ClientRate};
use tidelog_types::Principal;

use super::client_load::{LoadCounters, LoadTable};

/// The length at which a name that a client chose is truncated.
const NAME_BYTES_MAX: usize = 255;

/// The connections and the load of each client.
#[derive(Debug, Default)]
pub(crate) struct ConnectedClients(Mutex<ClientTable>);

#[derive(Debug, Default)]
struct ClientTable {
    /// The number of connections of each client, and the counters that they share.
    connected: BTreeMap<Arc<ClientIdentity>, (u64, Arc<LoadCounters>)>,
    /// The usage of the clients that have disconnected since the last sample.
    disconnected: LoadTable,
    last_sample: Option<Instant>,
    /// The rates between the last two samples.
    rates: Arc<Vec<ClientRate>>,
}

/// Counts one connection until it is dropped.
#[derive(Debug)]
pub(crate) struct ListedConnection {
    clients: Arc<ConnectedClients>,
    pub identity: Arc<ClientIdentity>,
    pub load: Arc<LoadCounters>,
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
        let mut table = lock(&self.0);
        let entry = table.connected.entry(Arc::new(identity));
        let identity = Arc::clone(entry.key());
        let (count, load) = entry.or_default();
        *count += 1;
        ListedConnection { clients: Arc::clone(self), identity, load: Arc::clone(load) }
    }

    /// Returns the `limit` clients with the most connections, and the number of the others.
    pub fn top(&self, limit: usize) -> (Vec<(ClientIdentity, u64)>, usize) {
        let mut clients = Vec::from_iter(lock(&self.0).connected.clone());
        clients.sort_by_key(|(_, (connections, _))| Reverse(*connections));
        let top =
            clients.iter().take(limit).map(|(client, (count, _))| ((**client).clone(), *count));
        (top.collect(), clients.len().saturating_sub(limit))
    }

    /// Computes the clients' rates since the previous call.
    pub fn sample(&self, now: Instant) {
        let mut table = lock(&self.0);
        let connected = Vec::from_iter(
            table
                .connected
                .iter()
                .map(|(client, (_, load))| (Arc::clone(client), Arc::clone(load))),
        );
        let (mut usage, then) =
            (std::mem::take(&mut table.disconnected), table.last_sample.replace(now));
        // New connections wait for the lock.
        drop(table);
        connected.iter().for_each(|(client, load)| usage.add(client, &load.take(now)));
        let rates = then.map(|then| usage.into_rates(now.duration_since(then)));
        lock(&self.0).rates = Arc::new(rates.unwrap_or_default());
    }

    /// Returns the rates between the last two samples, highest load first.
    pub fn rates(&self) -> Arc<Vec<ClientRate>> {
        Arc::clone(&lock(&self.0).rates)
    }
}

impl Drop for ListedConnection {
    fn drop(&mut self) {
        let mut table = lock(&self.clients.0);
        if let Some((count @ 2.., _)) = table.connected.get_mut(&self.identity) {
            *count -= 1;
            return;
        }
        table.connected.remove(&self.identity);
        table.disconnected.add_disconnected(&self.identity, &self.load.take(Instant::now()));
    }
}
