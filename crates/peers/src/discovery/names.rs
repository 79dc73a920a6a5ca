//! Looks up names, without waiting for a name server that hangs.

use std::{
    collections::BTreeMap,
    io,
    net::{SocketAddr, ToSocketAddrs as _},
    sync::{Arc, Mutex},
    time::Duration,
};

use tokio::{
    sync::watch,
    task::spawn_blocking,
    time::{Instant, timeout},
};

use crate::{shared::lock, wire::Broken};

/// Names that are looked up at once, each on a thread of its own.
pub(crate) const NAMES_AT_ONCE: usize = 8;
/// Most names that wait for their turn or for an answer.
const NAMES_MAX: usize = 1000;
/// How long anybody waits for an answer.
const ANSWER_PATIENCE: Duration = Duration::from_millis(700);
/// How long an answer that nobody waited for is good.
const ANSWER_KEPT: Duration = Duration::from_secs(10);

/// Looks up each name by itself: one that no server answers must not hold up the others.
///
/// Whoever asks for the same name meanwhile gets the same answer. One that came too late is for the
/// next who asks, so that slow servers are of use too. Nothing else is remembered: a name may mean
/// another machine at any time.
pub(crate) struct Names {
    look_up: Arc<LookUp>,
    asked: Mutex<BTreeMap<String, watch::Receiver<Option<Found>>>>,
}

/// Turns `host:port` into addresses.
type LookUp = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

/// What a name server said.
#[derive(Debug, Clone)]
struct Found {
    at: Instant,
    addresses: Result<Vec<SocketAddr>, String>,
}

impl Default for Names {
    fn default() -> Names {
        Names::new(|address| address.to_socket_addrs().map(Iterator::collect))
    }
}

impl Names {
    pub(crate) fn new(
        look_up: impl Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static,
    ) -> Names {
        Names { look_up: Arc::new(look_up), asked: Mutex::default() }
    }

    pub(crate) async fn look_up(&self, address: &str) -> Result<Vec<SocketAddr>, Broken> {
        if let Ok(known) = address.parse() {
            return Ok(vec![known]);
        }
        let mut answer = self.ask(address)?;
        let found = match timeout(ANSWER_PATIENCE, answer.wait_for(Option::is_some)).await {
            Ok(found) => found.ok().and_then(|found| found.clone()),
            Err(_) => {
                let why = format!("no name server told its address within {ANSWER_PATIENCE:?}");
                return Err(Broken::NotThere(why));
            }
        };
        let mut asked = lock(&self.asked);
        if asked.get(address).is_some_and(|latest| latest.same_channel(&answer)) {
            asked.remove(address);
        }
        drop(asked);
        let stopped = || Err("its name was not looked up: this node is stopping".to_owned());
        found.map_or_else(stopped, |found| found.addresses).map_err(Broken::NotThere)
    }

    /// Where the answer will be, or is.
    fn ask(&self, address: &str) -> Result<watch::Receiver<Option<Found>>, Broken> {
        let mut asked = lock(&self.asked);
        asked.retain(|_, answer| {
            answer.borrow().as_ref().is_none_or(|found| found.at.elapsed() < ANSWER_KEPT)
        });
        if asked.len() >= NAMES_MAX && !asked.contains_key(address) {
            let why = format!("the name servers have not answered for {NAMES_MAX} other names yet");
            return Err(Broken::NotThere(why));
        }
        let look_up = || {
            let (answer, found) = watch::channel(None);
            let (name, look_up) = (address.to_owned(), Arc::clone(&self.look_up));
            spawn_blocking(move || {
                let addresses = look_up(&name).map_err(|error| error.to_string());
                answer.send_replace(Some(Found { at: Instant::now(), addresses }));
            });
            found
        };
        Ok(asked.entry(address.to_owned()).or_insert_with(look_up).clone())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures_util::future::join_all;
    use tokio::runtime::Builder;

    use super::*;

    #[tokio::test]
    async fn an_answer_that_came_too_late_is_for_the_next_who_asks() {
        let (server, answers) = mpsc::sync_channel(1);
        let answers = Mutex::new(answers);
        let names = Names::new(move |_| {
            lock(&answers).recv().map_err(|_| io::Error::other("the server is gone"))
        });
        let late = names.look_up("slow:1").await.expect_err("no answer yet").to_string();
        assert!(late.contains("within 700ms"), "{late}");
        let address = SocketAddr::from(([10, 0, 0, 1], 1));
        server.send(vec![address]).expect("it is still asked");
        drop(server); // a second question would fail
        let found = timeout(Duration::from_secs(20), async {
            loop {
                match names.look_up("slow:1").await {
                    Err(error) if error.to_string() == late => {}
                    found => return found,
                }
            }
        });
        assert_eq!(found.await.expect("in time").expect("the answer"), [address]);
        let anew = names.look_up("slow:1").await.expect_err("asked anew").to_string();
        assert_eq!(anew, "the server is gone");
    }

    #[test]
    fn names_that_no_server_answers_do_not_fill_the_memory() {
        let (server, answers) = mpsc::sync_channel(1);
        let answers = Mutex::new(answers);
        let names = Names::new(move |_| lock(&answers).recv().map_err(io::Error::other));
        let runtime = Builder::new_current_thread().enable_time().max_blocking_threads(1).build();
        let asked = (0..=NAMES_MAX).map(|number| format!("gone{number}:1")).collect::<Vec<_>>();
        let answered = join_all(asked.iter().map(|name| names.look_up(name)));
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
