//! Resolves host names with a timeout, so that a hanging DNS server does not block connections.

use std::{
    collections::BTreeMap,
    io,
    net::{SocketAddr, ToSocketAddrs as _},
    sync::{Arc, Mutex},
    time::Duration,
};

use tidelog_base::lock;
use tokio::{
    sync::watch,
    task::spawn_blocking,
    time::{Instant, timeout},
};

use crate::wire::ConnectionError;

/// The maximum number of concurrent DNS lookups, each on its own thread.
pub(crate) const CONCURRENT_LOOKUPS_MAX: usize = 8;
/// The maximum number of DNS lookups that are queued or running.
const LOOKUPS_MAX: usize = 1000;
/// How long a caller waits for a DNS lookup.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(700);
/// How long a DNS result that arrived after the timeout stays valid.
const LATE_RESULT_TTL: Duration = Duration::from_secs(10);

/// A DNS resolver that looks up each name independently, so that one hanging lookup does not delay
/// the others.
///
/// Concurrent callers for the same name share one lookup. A result that arrives after the timeout
/// is kept for the next caller, so that slow servers still work. Nothing else is cached, because a
/// name may move to another machine at any time.
pub(crate) struct Resolver {
    look_up: Arc<LookUp>,
    lookups: Mutex<BTreeMap<String, watch::Receiver<Option<LookupResult>>>>,
}

/// Turns `host:port` into addresses.
type LookUp = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

/// The result of a DNS lookup, and the time at which it completed.
#[derive(Debug, Clone)]
struct LookupResult {
    completed_at: Instant,
    addresses: Result<Vec<SocketAddr>, String>,
}

impl Default for Resolver {
    fn default() -> Resolver {
        Resolver::new(|address| address.to_socket_addrs().map(Iterator::collect))
    }
}

impl Resolver {
    pub(crate) fn new(
        look_up: impl Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static,
    ) -> Resolver {
        Resolver { look_up: Arc::new(look_up), lookups: Mutex::default() }
    }

    pub(crate) async fn resolve(&self, address: &str) -> Result<Vec<SocketAddr>, ConnectionError> {
        if let Ok(known) = address.parse() {
            return Ok(vec![known]);
        }
        let mut receiver = self.subscribe(address)?;
        let result = match timeout(LOOKUP_TIMEOUT, receiver.wait_for(Option::is_some)).await {
            Ok(result) => result.ok().and_then(|result| result.clone()),
            Err(_) => {
                let why = format!("the DNS lookup timed out after {LOOKUP_TIMEOUT:?}");
                return Err(ConnectionError::PeerNotFound(why));
            }
        };
        let mut lookups = lock(&self.lookups);
        if lookups.get(address).is_some_and(|latest| latest.same_channel(&receiver)) {
            lookups.remove(address);
        }
        drop(lookups);
        let stopped = || Err("the DNS lookup was cancelled: this node is stopping".to_owned());
        result
            .map_or_else(stopped, |result| result.addresses)
            .and_then(|addresses| match addresses.is_empty() {
                true => Err(format!("cannot resolve {address}")),
                false => Ok(addresses),
            })
            .map_err(ConnectionError::PeerNotFound)
    }

    /// Returns the channel that has or will receive the result for `address`. Starts a lookup if
    /// there is none.
    fn subscribe(
        &self,
        address: &str,
    ) -> Result<watch::Receiver<Option<LookupResult>>, ConnectionError> {
        let mut lookups = lock(&self.lookups);
        lookups.retain(|_, answer| {
            answer
                .borrow()
                .as_ref()
                .is_none_or(|found| found.completed_at.elapsed() < LATE_RESULT_TTL)
        });
        if lookups.len() >= LOOKUPS_MAX && !lookups.contains_key(address) {
            let why = format!("DNS lookups of {LOOKUPS_MAX} other names are still pending");
            return Err(ConnectionError::PeerNotFound(why));
        }
        let look_up = || {
            let (answer, found) = watch::channel(None);
            let (name, look_up) = (address.to_owned(), Arc::clone(&self.look_up));
            spawn_blocking(move || {
                let addresses = look_up(&name).map_err(|error| error.to_string());
                answer.send_replace(Some(LookupResult { completed_at: Instant::now(), addresses }));
            });
            found
        };
        Ok(lookups.entry(address.to_owned()).or_insert_with(look_up).clone())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures_util::future::join_all;
    use tokio::runtime::Builder;

    use super::*;

    #[tokio::test]
    async fn a_late_dns_result_serves_the_next_caller() {
        let (server, answers) = mpsc::sync_channel(1);
        let answers = Mutex::new(answers);
        let names = Resolver::new(move |_| {
            lock(&answers).recv().map_err(|_| io::Error::other("the server is gone"))
        });
        let late = names.resolve("slow:1").await.expect_err("no answer yet").to_string();
        assert!(late.contains("after 700ms"), "{late}");
        let address = SocketAddr::from(([10, 0, 0, 1], 1));
        server.send(vec![address]).expect("it is still asked");
        drop(server); // a second lookup would fail
        let found = timeout(Duration::from_secs(60), async {
            loop {
                match names.resolve("slow:1").await {
                    Err(error) if error.to_string() == late => {}
                    found => return found,
                }
            }
        });
        assert_eq!(found.await.expect("in time").expect("the answer"), [address]);
        let anew = names.resolve("slow:1").await.expect_err("asked anew").to_string();
        assert_eq!(anew, "the server is gone");
    }

    #[test]
    fn hanging_dns_lookups_do_not_exhaust_memory() {
        let (server, answers) = mpsc::sync_channel(1);
        let answers = Mutex::new(answers);
        let names = Resolver::new(move |_| lock(&answers).recv().map_err(io::Error::other));
        let runtime = Builder::new_current_thread().enable_time().max_blocking_threads(1).build();
        let asked = (0..=LOOKUPS_MAX).map(|number| format!("gone{number}:1")).collect::<Vec<_>>();
        let answered = join_all(asked.iter().map(|name| names.resolve(name)));
        let answered = runtime.expect("a runtime").block_on(async {
            let answered = answered.await;
            drop(server); // the runtime waits for its threads
            answered
        });
        let refused = answered.iter().filter(|answer| {
            let why = answer.as_ref().expect_err("nobody answers").to_string();
            why.contains("1000 other names")
        });
        assert_eq!(refused.count(), 1);
    }
}
