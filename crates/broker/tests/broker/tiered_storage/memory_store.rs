//! An object store in memory, which a test can inspect, damage and switch off.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

use bytes::Bytes;
use tidelog_broker::remote_store::{Listing, ObjectStore, StoreError, StoreFuture};
use tokio::sync::watch;

pub type Objects = BTreeMap<String, Bytes>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Availability {
    #[default]
    Up,
    /// Every request fails.
    Down,
    /// Every request waits until the availability changes.
    Hanging,
}

/// Clones share the store.
#[derive(Clone, Default)]
pub struct MemoryStore {
    objects: Arc<Mutex<Objects>>,
    availability: watch::Sender<Availability>,
    /// Requests for the keys that contain this wait.
    held: watch::Sender<Option<String>>,
    waiting: Arc<AtomicUsize>,
    /// Writes and deletions of the keys that contain this fail.
    pub read_only: Arc<Mutex<Option<String>>>,
    chunk_reads: Arc<AtomicUsize>,
    /// Makes `create` overwrite, like a store without conditional writes.
    pub ignores_conditions: Arc<AtomicBool>,
}

impl MemoryStore {
    pub fn objects(&self) -> MutexGuard<'_, Objects> {
        self.objects.lock().expect("no panic")
    }

    /// Returns the keys with this ending, such as `.chunk`.
    pub fn keys(&self, ending: &str) -> Vec<String> {
        self.objects().keys().filter(|key| key.ends_with(ending)).cloned().collect()
    }

    pub fn set(&self, availability: Availability) {
        self.availability.send_replace(availability);
    }

    /// Makes the reads, writes and copies of the keys that contain `part` wait, and no others. A
    /// copy counts as `copy to KEY`.
    pub fn hold(&self, part: Option<&str>) {
        self.waiting.store(0, Ordering::SeqCst);
        self.held.send_replace(part.map(str::to_owned));
    }

    /// Returns whether a request has had to wait since [`MemoryStore::hold`].
    pub fn has_held(&self) -> bool {
        self.waiting.load(Ordering::SeqCst) > 0
    }

    /// Counts the requests for blocks and chunk indexes.
    pub fn chunk_reads(&self) -> usize {
        self.chunk_reads.load(Ordering::SeqCst)
    }

    fn check_writable(&self, key: &str) -> Result<(), StoreError> {
        match self.read_only.lock().expect("no panic").as_ref().filter(|it| key.contains(*it)) {
            Some(_) => Err(StoreError::Failed("access is denied".to_owned())),
            None => Ok(()),
        }
    }

    fn unless_held<T: 'static>(&self, key: &str, request: StoreFuture<T>) -> StoreFuture<T> {
        let (key, mut held, waiting) =
            (key.to_owned(), self.held.subscribe(), self.waiting.clone());
        Box::pin(async move {
            let is_free = |part: &Option<String>| {
                let is_held = part.as_ref().is_some_and(|part| key.contains(part));
                waiting.fetch_add(is_held.into(), Ordering::SeqCst);
                !is_held
            };
            drop(held.wait_for(is_free).await);
            request.await
        })
    }

    fn request<T: Send + 'static>(
        &self,
        execute: impl FnOnce(&mut Objects) -> Result<T, StoreError> + Send + 'static,
    ) -> StoreFuture<T> {
        let (store, mut changes) = (self.clone(), self.availability.subscribe());
        Box::pin(async move {
            let ready = changes.wait_for(|it| *it != Availability::Hanging).await.map(|it| *it);
            match ready {
                Ok(Availability::Up) => execute(&mut store.objects()),
                _ => Err(StoreError::Failed("the store is down".to_owned())),
            }
        })
    }
}

impl ObjectStore for MemoryStore {
    fn put(&self, key: &str, pieces: Vec<Bytes>) -> StoreFuture<()> {
        let (owned, access) = (key.to_owned(), self.check_writable(key));
        let request = self.request(move |objects| {
            access?;
            objects.insert(owned, pieces.concat().into());
            Ok(())
        });
        self.unless_held(key, request)
    }

    fn create(&self, key: &str, bytes: Bytes) -> StoreFuture<()> {
        let (key, overwrites) = (key.to_owned(), self.ignores_conditions.load(Ordering::SeqCst));
        self.request(move |objects| {
            if objects.contains_key(&key) && !overwrites {
                return Err(StoreError::AlreadyExists);
            }
            objects.insert(key, bytes);
            Ok(())
        })
    }

    fn get(&self, key: &str, range: Option<Range<u64>>) -> StoreFuture<Bytes> {
        self.chunk_reads.fetch_add(usize::from(key.ends_with(".chunk")), Ordering::SeqCst);
        let owned = key.to_owned();
        let request = self.request(move |objects| {
            let object = objects.get(&owned).ok_or(StoreError::NotFound)?;
            let Range { start, end } = range.unwrap_or(0..u64::MAX);
            let within = |position: u64| position.min(object.len() as u64) as usize;
            Ok(object.slice(within(start)..within(end)))
        });
        self.unless_held(key, request)
    }

    fn list(&self, folder: &str) -> StoreFuture<Listing> {
        let prefix = if folder.is_empty() { String::new() } else { format!("{folder}/") };
        self.request(move |objects| {
            let (mut found, mut folders) = (Vec::new(), BTreeSet::new());
            for (key, object) in objects.iter() {
                let Some(name) = key.strip_prefix(&prefix) else { continue };
                match name.split_once('/') {
                    Some((folder, _)) => _ = folders.insert(folder.to_owned()),
                    None => found.push((name.to_owned(), object.len() as u64)),
                }
            }
            Ok(Listing { objects: found, folders: folders.into_iter().collect() })
        })
    }

    fn copy(&self, from: &str, to: &str) -> StoreFuture<()> {
        let (from, owned) = (from.to_owned(), to.to_owned());
        let request = self.request(move |objects| {
            let object = objects.get(&from).ok_or(StoreError::NotFound)?.clone();
            objects.insert(owned, object);
            Ok(())
        });
        self.unless_held(&format!("copy to {to}"), request)
    }

    fn delete(&self, keys: Vec<String>) -> StoreFuture<()> {
        let access = keys.iter().try_for_each(|key| self.check_writable(key));
        self.request(move |objects| {
            access?;
            objects.retain(|key, _| !keys.contains(key));
            Ok(())
        })
    }
}
