//! The simulated object store, which delays, fails and repeats requests, and may have a slow link.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use bytes::Bytes;
use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use tidelog_broker::remote_store::{Listing, ObjectStore, StoreError, StoreFuture};
use tidelog_remote::keys::holds_folder;
use tidelog_types::{BrokerId, remote_log::ObjectId};
use tokio::sync::oneshot;
use tracing::debug;

use crate::{
    planted_bugs,
    situation_coverage::{Situation, reach},
    violation::{Check, ensure},
};

/// The time after which a request without a response fails.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(1500);
/// The longest time between a request's failure and its execution.
const LATE_BY_MAX: Duration = Duration::from_secs(3);

/// A fault of the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoreFault {
    pub kind: StoreFaultKind,
    /// The share of the requests that it hits. 100 is an outage.
    pub percent: u32,
    /// The only node whose requests it hits.
    pub node: Option<BrokerId>,
}

/// What a fault does to a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StoreFaultKind {
    /// The request fails, and has no effect.
    Fails,
    /// The request times out, and has no effect.
    Hangs,
    /// The request succeeds just before it would time out.
    IsSlow,
    /// The store executes the request, and the client gets an error.
    LosesResponse,
    /// The client gets an error, and the store executes the request later.
    AppliesLate,
    /// The client library loses the first response, and sends the request again.
    IsRetried,
    /// One bit is flipped in the response to a read.
    FlipsBit,
}

/// The store that all nodes share.
pub struct Store(Mutex<StoreState>);

/// One node's client of the store.
pub struct StoreClient {
    pub store: Arc<Store>,
    pub node: BrokerId,
}

struct StoreState {
    random: StdRng,
    now: Duration,
    /// The longest time that a request or a response takes without a fault.
    latency_max: Duration,
    objects: BTreeMap<String, Bytes>,
    /// The key of the chunk whose first byte is wrong in every response. The model sees it intact.
    damaged: Option<String>,
    faults: Vec<StoreFault>,
    /// The requests and responses in flight, by arrival time.
    events: BTreeMap<(Duration, u64), Event>,
    events_posted: u64,
    /// The rate that all transfers share, once the link is slow.
    link_bytes_per_second: Option<u64>,
    /// The transfers on a slow link: the bytes that each has left, and what follows it.
    transfers: Vec<(f64, Event)>,
    has_failed: bool,
    has_flipped: bool,
    /// The keys that nodes have deleted since the last [`Store::take_deleted`].
    deleted: Vec<String>,
    deletion_count: u64,
    /// The holds that a node has deleted at some time, whether or not they existed.
    released: BTreeSet<String>,
}

type Event = Box<dyn FnOnce(&mut StoreState) + Send>;

impl StoreFaultKind {
    pub const ALL: [StoreFaultKind; 7] = [
        StoreFaultKind::Fails,
        StoreFaultKind::Hangs,
        StoreFaultKind::IsSlow,
        StoreFaultKind::LosesResponse,
        StoreFaultKind::AppliesLate,
        StoreFaultKind::IsRetried,
        StoreFaultKind::FlipsBit,
    ];
}

impl Store {
    pub fn new(seed: u64, latency_max: Duration) -> Arc<Store> {
        Arc::new(Store(Mutex::new(StoreState {
            random: StdRng::seed_from_u64(seed ^ 0x5709e),
            now: Duration::ZERO,
            latency_max,
            objects: BTreeMap::new(),
            damaged: None,
            faults: Vec::new(),
            events: BTreeMap::new(),
            events_posted: 0,
            link_bytes_per_second: None,
            transfers: Vec::new(),
            has_failed: false,
            has_flipped: false,
            deleted: Vec::new(),
            deletion_count: 0,
            released: BTreeSet::new(),
        })))
    }

    /// Delivers all requests and responses that have arrived by `now`.
    pub fn deliver(&self, now: Duration) {
        let mut state = self.state();
        let passed = now.saturating_sub(std::mem::replace(&mut state.now, now));
        state.carry_transfers(passed);
        while let Some(first) = state.events.first_entry().filter(|first| first.key().0 <= now) {
            first.remove()(&mut state);
        }
    }

    /// Makes all transfers share this rate, for the rest of the run. They don't time out.
    pub fn slow_down_link(&self, bytes_per_second: u64) {
        self.state().link_bytes_per_second = Some(bytes_per_second);
    }

    pub fn begin_fault(&self, fault: StoreFault) {
        self.state().faults.push(fault);
    }

    pub fn end_fault(&self, fault: StoreFault) {
        let faults = &mut self.state().faults;
        let index = faults.iter().position(|it| *it == fault);
        faults.remove(index.expect("a fault must begin before it ends"));
    }

    /// Damages the first block of the chunk with this key, for the rest of the run.
    pub fn damage(&self, key: String) {
        let mut state = self.state();
        state.damaged = Some(key);
        state.has_flipped = true;
    }

    /// Returns whether [`Store::damage`] has damaged this chunk.
    pub fn is_damaged(&self, chunk: ObjectId) -> bool {
        self.state().damaged.as_ref().is_some_and(|key| key.contains(&chunk.to_string()))
    }

    /// Returns whether a fault has failed any request in this run.
    pub fn has_failed(&self) -> bool {
        self.state().has_failed
    }

    /// Returns whether a fault has flipped a bit of any response in this run.
    pub fn has_flipped(&self) -> bool {
        self.state().has_flipped
    }

    /// Returns the keys that nodes have deleted since the last call.
    pub fn take_deleted(&self) -> Vec<String> {
        std::mem::take(&mut self.state().deleted)
    }

    /// Returns how many objects nodes have deleted in this run.
    pub fn deletion_count(&self) -> u64 {
        self.state().deletion_count
    }

    /// Returns whether the store has executed a node's request to delete this hold.
    pub fn has_released(&self, hold: &str) -> bool {
        self.state().released.contains(hold)
    }

    /// Returns all objects.
    pub fn snapshot(&self) -> BTreeMap<String, Bytes> {
        self.state().objects.clone()
    }

    /// Reads an object at once, and without faults.
    pub fn object(&self, key: &str) -> Option<Bytes> {
        self.state().objects.get(key).cloned()
    }

    /// Returns the keys of all objects in a folder and its subfolders.
    pub fn keys(&self, folder: &str) -> Vec<String> {
        self.state().below(folder).map(|(name, _)| format!("{folder}/{name}")).collect()
    }

    /// Writes an object as another cluster would. Returns false if the key exists.
    pub fn create(&self, key: &str, bytes: Bytes) -> bool {
        self.state().create(key, bytes).is_ok()
    }

    /// Deletes an object as another cluster would.
    pub fn delete(&self, key: &str) {
        self.state().objects.remove(key);
    }

    fn state(&self) -> MutexGuard<'_, StoreState> {
        tidelog_base::lock(&self.0)
    }
}

impl ObjectStore for StoreClient {
    fn put(&self, key: &str, pieces: Vec<Bytes>) -> StoreFuture<()> {
        let (key, bytes) = (key.to_owned(), Bytes::from(pieces.concat()));
        planted_bugs::tiering::note_upload(self.node, &key, &bytes);
        self.transfer((bytes.len(), |()| 0), move |state, _| {
            let damaged = state.damaged.as_ref().and_then(|key| state.objects.get(key));
            let is_dropped = planted_bugs::tiering::drops_replacement(damaged, &bytes)
                || planted_bugs::backups::skips_write(&key, &bytes);
            if !is_dropped {
                state.put(&key, bytes.clone());
            }
            Ok(())
        })
    }

    fn create(&self, key: &str, bytes: Bytes) -> StoreFuture<()> {
        let key = key.to_owned();
        let bytes = planted_bugs::tiering::tamper_claim(&key, bytes);
        self.request(move |state, _| state.create(&key, bytes.clone()))
    }

    fn get(&self, key: &str, range: Option<Range<u64>>) -> StoreFuture<Bytes> {
        let key = key.to_owned();
        let range = range.map(|range| planted_bugs::tiering::tamper_range(&key, range));
        self.transfer((0, Bytes::len), move |state, fault| {
            let object = state.objects.get(&key).ok_or(StoreError::NotFound)?;
            let Range { start, end } = range.clone().unwrap_or(0..u64::MAX);
            let [start, end] = [start, end].map(|it| it.min(object.len() as u64) as usize);
            let mut bytes = object.slice(start..end);
            if state.damaged.as_ref() == Some(&key) && (start..end).contains(&0) {
                bytes = [&[!bytes[0]], &bytes[1..]].concat().into();
            }
            let is_flipped = fault == Some(StoreFaultKind::FlipsBit) && !bytes.is_empty();
            Ok(if is_flipped { state.flip(&bytes) } else { bytes })
        })
    }

    fn list(&self, folder: &str) -> StoreFuture<Listing> {
        let folder = folder.to_owned();
        self.request(move |state, _| {
            Ok(planted_bugs::tiering::tamper_listing(&folder, state.list(&folder)))
        })
    }

    fn copy(&self, from: &str, to: &str) -> StoreFuture<()> {
        let (from, to) = (from.to_owned(), to.to_owned());
        self.request(move |state, _| {
            if planted_bugs::tiering::hides_source(&from) {
                return Err(StoreError::NotFound);
            }
            let bytes = state.objects.get(&from).ok_or(StoreError::NotFound)?.clone();
            state.put(&to, bytes);
            Ok(())
        })
    }

    fn delete(&self, keys: Vec<String>) -> StoreFuture<()> {
        let keys: Vec<String> =
            keys.into_iter().filter_map(planted_bugs::tiering::key_to_delete).collect();
        self.request(move |state, _| {
            for key in &keys {
                if state.objects.remove(key).is_some() {
                    debug!(key, "the store deletes an object");
                    state.deleted.push(key.clone());
                    state.deletion_count += 1;
                }
                if key.contains(&holds_folder("")) {
                    state.released.insert(key.clone());
                }
            }
            Ok(())
        })
    }
}

impl StoreClient {
    /// Sends a request whose size is negligible.
    fn request<T: Send + 'static>(
        &self,
        execute: impl Fn(&mut StoreState, Option<StoreFaultKind>) -> Result<T, StoreError>
        + Send
        + 'static,
    ) -> StoreFuture<T> {
        self.transfer((0, |_| 0), execute)
    }

    /// Sends a request, which the store executes even if its node stops meanwhile.
    fn transfer<T: Send + 'static>(
        &self,
        (request_bytes, response_bytes): (usize, fn(&T) -> usize),
        execute: impl Fn(&mut StoreState, Option<StoreFaultKind>) -> Result<T, StoreError>
        + Send
        + 'static,
    ) -> StoreFuture<T> {
        let (reply, response) = oneshot::channel();
        let mut state = self.store.state();
        let fault = state.choose_fault(self.node);
        let (there, back) = (state.latency(), state.latency());
        match fault {
            Some(StoreFaultKind::Fails) => state.fail(there + back, reply),
            Some(StoreFaultKind::Hangs) => state.fail(REQUEST_TIMEOUT, reply),
            Some(StoreFaultKind::LosesResponse) => {
                state.post(there, move |state| drop(execute(state, fault)));
                state.fail(there + back, reply);
            }
            Some(StoreFaultKind::AppliesLate) => {
                let late_by = state.random.random_range(Duration::ZERO..LATE_BY_MAX);
                state.post(there + back + late_by, move |state| drop(execute(state, fault)));
                state.fail(there + back, reply);
            }
            Some(StoreFaultKind::IsSlow | StoreFaultKind::IsRetried | StoreFaultKind::FlipsBit)
            | None => {
                let is_slow = fault == Some(StoreFaultKind::IsSlow);
                let delays = [there, back].map(|delay| match is_slow {
                    true => state.random.random_range(delay..REQUEST_TIMEOUT / 2),
                    false => delay,
                });
                state.send(request_bytes, delays[0], move |state| {
                    if fault == Some(StoreFaultKind::IsRetried) {
                        drop(execute(state, fault));
                    }
                    let result = execute(state, fault);
                    let bytes = result.as_ref().map_or(0, response_bytes);
                    state.send(bytes, delays[1], |_| drop(reply.send(result)));
                });
            }
        }
        Box::pin(async { response.await.expect("the store must respond to every request") })
    }
}

impl StoreState {
    fn choose_fault(&mut self, node: BrokerId) -> Option<StoreFaultKind> {
        let mut faults = self.faults.iter().filter(|it| it.node.is_none_or(|only| only == node));
        faults.find(|fault| self.random.random_ratio(fault.percent, 100)).map(|fault| fault.kind)
    }

    fn latency(&mut self) -> Duration {
        self.random.random_range(self.latency_max / 10..=self.latency_max)
    }

    fn post(&mut self, after: Duration, event: impl FnOnce(&mut StoreState) + Send + 'static) {
        self.events_posted += 1;
        self.events.insert((self.now + after, self.events_posted), Box::new(event));
    }

    /// Like [`StoreState::post`], after the link has carried `bytes`.
    fn send(
        &mut self,
        bytes: usize,
        after: Duration,
        event: impl FnOnce(&mut StoreState) + Send + 'static,
    ) {
        if bytes == 0 || self.link_bytes_per_second.is_none() {
            return self.post(after, event);
        }
        self.transfers.push((bytes as f64, Box::new(move |state| state.post(after, event))));
    }

    /// Gives each transfer an equal share of what the link has carried, as TCP would.
    fn carry_transfers(&mut self, passed: Duration) {
        let Some(rate) = self.link_bytes_per_second else { return };
        let share = rate as f64 * passed.as_secs_f64() / self.transfers.len().max(1) as f64;
        self.transfers.iter_mut().for_each(|(left, _)| *left -= share);
        let ended = Vec::from_iter(self.transfers.extract_if(.., |(left, _)| *left <= 0.0));
        if !ended.is_empty() && !self.transfers.is_empty() {
            reach(Situation::StoreLinkShared);
        }
        ended.into_iter().for_each(|(_, event)| event(self));
    }

    fn fail<T: Send + 'static>(
        &mut self,
        after: Duration,
        reply: oneshot::Sender<Result<T, StoreError>>,
    ) {
        self.has_failed = true;
        let error = StoreError::Failed("the simulated store has a fault".to_owned());
        self.post(after, |_| drop(reply.send(Err(error)))); // the node may have stopped
    }

    fn flip(&mut self, bytes: &[u8]) -> Bytes {
        self.has_flipped = true;
        reach(Situation::StoreResponseFlipped);
        let mut bytes = bytes.to_vec();
        let position = self.random.random_range(0..bytes.len());
        bytes[position] ^= 1 << self.random.random_range(0..8);
        bytes.into()
    }

    fn put(&mut self, key: &str, bytes: Bytes) {
        let before = self.objects.insert(key.to_owned(), bytes.clone());
        let is_new = before.is_none_or(|before| before == bytes);
        ensure!(Check::RemoteObjects, is_new, "{key} was overwritten with other bytes");
    }

    fn create(&mut self, key: &str, bytes: Bytes) -> Result<(), StoreError> {
        if self.objects.contains_key(key) {
            return Err(StoreError::AlreadyExists);
        }
        self.put(key, bytes);
        Ok(())
    }

    /// Lists a folder in descending order, because a store need not sort.
    fn list(&self, folder: &str) -> Listing {
        let mut listing = Listing::default();
        for (name, bytes) in self.below(folder) {
            match name.split_once('/') {
                Some((folder, _)) => listing.folders.push(folder.to_owned()),
                None => listing.objects.push((name.to_owned(), bytes.len() as u64)),
            }
        }
        listing.folders.dedup();
        listing.folders.reverse();
        listing.objects.reverse();
        listing
    }

    /// Returns the objects in a folder and its subfolders, with keys relative to the folder.
    fn below(&self, folder: &str) -> impl Iterator<Item = (&str, &Bytes)> {
        let start = if folder.is_empty() { String::new() } else { format!("{folder}/") };
        let objects = self.objects.range(start.clone()..);
        objects.map_while(move |(key, bytes)| Some((key.strip_prefix(&start)?, bytes)))
    }
}
