//! Counts what each client requests and how long quotas pause it, and turns that into rates.

use std::{
    collections::BTreeMap,
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use tidelog_base::lock;
use tidelog_protocol::extensions::activity::{ClientIdentity, ClientRate};

/// The number of clients that a sample names, and of disconnected ones between two samples.
const CLIENTS_MAX: usize = 1_000;

/// The usage of one client's connections since the last sample.
#[derive(Debug, Default)]
pub(crate) struct LoadCounters {
    requests: AtomicU64,
    produce_bytes: AtomicU64,
    fetch_bytes: AtomicU64,
    /// The end of the latest pause, and the length of the pauses that no sample has counted.
    pauses: Mutex<Option<(Instant, Duration)>>,
}

/// The usage of clients by user and client id, in counts and seconds.
#[derive(Debug, Default)]
pub(super) struct LoadTable(BTreeMap<Option<(String, String)>, ClientRate>);

impl LoadCounters {
    /// Counts a request, with its size if it is a Produce request.
    pub fn requested(&self, produce_bytes: Option<usize>) {
        self.requests.fetch_add(1, Relaxed);
        if let Some(bytes) = produce_bytes {
            self.produce_bytes.fetch_add(bytes as u64, Relaxed);
        }
    }

    pub fn fetched(&self, bytes: u64) {
        self.fetch_bytes.fetch_add(bytes, Relaxed);
    }

    /// Counts a pause, as far as it doesn't overlap the earlier ones.
    pub fn paused(&self, now: Instant, pause: Duration) {
        let mut pauses = lock(&self.pauses);
        let (end, uncounted) = pauses.unwrap_or((now, Duration::ZERO));
        let added = (now + pause).saturating_duration_since(end.max(now));
        *pauses = Some((end.max(now + pause), uncounted + added));
    }

    /// Returns the usage and resets it. The rest of a running pause is left for later samples.
    pub(super) fn take(&self, now: Instant) -> ClientRate {
        let paused = lock(&self.pauses).as_mut().map_or(Duration::ZERO, |(end, uncounted)| {
            let rest = end.saturating_duration_since(now);
            std::mem::replace(uncounted, rest).saturating_sub(rest)
        });
        let [requests, produce_bytes, fetch_bytes] =
            [&self.requests, &self.produce_bytes, &self.fetch_bytes]
                .map(|it| it.swap(0, Relaxed) as f64);
        let throttled = paused.as_secs_f64();
        ClientRate { client: None, produce_bytes, fetch_bytes, requests, throttled }
    }
}

impl LoadTable {
    /// Adds the usage of a connected client. The limit on connections bounds their number.
    pub fn add(&mut self, client: &ClientIdentity, usage: &ClientRate) {
        if *usage != ClientRate::default() {
            self.0.entry(key_of(client)).or_default().add(usage);
        }
    }

    /// Adds the usage of a client that has disconnected, without its name if there are too many.
    pub fn add_disconnected(&mut self, client: &ClientIdentity, usage: &ClientRate) {
        let key = key_of(client);
        let has_room = self.0.len() < CLIENTS_MAX || self.0.contains_key(&key);
        self.0.entry(key.filter(|_| has_room)).or_default().add(usage);
    }

    /// Returns the rates of the clients with the most load, and the sum of the others.
    pub fn into_rates(self, interval: Duration) -> Vec<ClientRate> {
        let seconds = interval.as_secs_f64().max(f64::EPSILON);
        let rates = self.0.into_iter().map(|(client, usage)| ClientRate {
            client,
            produce_bytes: usage.produce_bytes / seconds,
            fetch_bytes: usage.fetch_bytes / seconds,
            requests: usage.requests / seconds,
            throttled: (usage.throttled / seconds).min(1.0),
        });
        let (mut named, mut others): (Vec<_>, Vec<_>) = rates.partition(|it| it.client.is_some());
        named.sort_by(ClientRate::by_load);
        others.extend(named.drain(CLIENTS_MAX.min(named.len())..));
        if !others.is_empty() {
            let mut sum = ClientRate::default();
            others.iter().for_each(|rate| sum.add(rate));
            named.push(sum);
        }
        named
    }
}

fn key_of(client: &ClientIdentity) -> Option<(String, String)> {
    Some((client.principal.clone(), client.client_id.clone()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_pauses_count_once_and_in_the_samples_that_they_cover() {
        let (counters, start, second) =
            (LoadCounters::default(), Instant::now(), Duration::from_secs(1));
        counters.paused(start, 7 * second);
        counters.paused(start + second, 2 * second);
        counters.paused(start + second, 7 * second);
        let paused = [5, 10, 15].map(|time| counters.take(start + time * second).throttled);
        assert_eq!(paused, [5.0, 3.0, 0.0]);
    }

    #[test]
    fn ever_new_client_ids_use_bounded_memory_and_do_not_hide_a_busy_client() {
        let client = |id: usize| ClientIdentity {
            client_id: id.to_string(),
            principal: "User:a".to_owned(),
            host: String::new(),
            listener: String::new(),
            software: None,
        };
        let usage = |requests| ClientRate { requests, ..ClientRate::default() };
        let mut table = LoadTable::default();
        (1..=5_000).for_each(|id| table.add_disconnected(&client(id), &usage(2.0)));
        assert_eq!(table.0.len(), CLIENTS_MAX + 1);
        table.add(&client(0), &usage(20.0));
        let rates = table.into_rates(Duration::from_secs(2));
        assert_eq!(rates[0], ClientRate { client: key_of(&client(0)), ..usage(10.0) });
        assert_eq!(rates[CLIENTS_MAX..], [usage(4_001.0)]);
    }
}
