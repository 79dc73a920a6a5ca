//! Remembers compiled schemas, missing ones, and that the registry is unavailable.

use std::{
    num::NonZeroUsize,
    sync::Arc,
    time::{Duration, Instant},
};

use lru::LruCache;

use super::Schema;
use crate::{
    registry::{FetchError, References, RegisteredSchema},
    schema_id::SchemaId,
};

/// The number of cached schemas and misses, and that of subjects.
const ENTRIES_MAX: NonZeroUsize = NonZeroUsize::new(1024).expect("not zero");
/// The size of the cached schemas' texts. A compiled schema takes a multiple of its text.
const CACHED_BYTES_MAX: usize = 4 << 20;
/// What a schema counts apart from its text, for the built-in ones that it may import.
const SCHEMA_OVERHEAD_BYTES: usize = 16 << 10;
/// How long it is remembered that a schema is missing or invalid, and whether a subject exists.
const MISS_TIME: Duration = Duration::from_secs(30);
/// How long no request is sent to a registry that was unavailable.
const OUTAGE_TIME: Duration = Duration::from_secs(10);

/// The schemas that were used last.
pub(crate) struct SchemaCache {
    entries: LruCache<SchemaKey, CacheEntry>,
    subjects: LruCache<String, SubjectEntry>,
    last_outage: Option<Outage>,
    /// The number of fetches so far.
    pub fetches: u64,
}

#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct SchemaKey {
    /// Each context of a registry has its own ids, and the subject selects the context.
    pub subject: Arc<str>,
    pub id: SchemaId,
    pub is_for_writing: bool,
}

struct CacheEntry {
    schema: Result<Schema, FetchError>,
    fetched: Instant,
    bytes: usize,
}

struct SubjectEntry {
    existence: Existence,
    fetched: Instant,
}

/// What the registry says about a subject.
#[derive(Clone, Copy)]
pub(super) enum Existence {
    Exists,
    Missing,
    /// The registry refuses to say.
    Unknown,
}

struct Outage {
    noticed: Instant,
    reason: String,
}

impl SchemaCache {
    pub fn new() -> SchemaCache {
        SchemaCache {
            entries: LruCache::new(ENTRIES_MAX),
            subjects: LruCache::new(ENTRIES_MAX),
            last_outage: None,
            fetches: 0,
        }
    }

    pub(super) fn schema(
        &mut self,
        key: SchemaKey,
        now: Instant,
        fetch: impl FnOnce() -> Result<(RegisteredSchema, References), FetchError>,
    ) -> Result<&Schema, FetchError> {
        let is_valid = |entry: &CacheEntry| entry.schema.is_ok() || now < entry.fetched + MISS_TIME;
        if !self.entries.get(&key).is_some_and(is_valid) {
            let (schema, bytes) = match self.request(now, fetch) {
                Ok((root, references)) => {
                    let texts = references.iter().map(|(_, text)| text.len()).sum::<usize>();
                    let bytes = SCHEMA_OVERHEAD_BYTES + root.schema.len() + texts;
                    let compiled = Schema::compile(root, references, key.is_for_writing);
                    (compiled.map_err(FetchError::Rejected), bytes)
                }
                // An outage says nothing about this schema.
                Err(error @ FetchError::Unavailable(_)) => return Err(error),
                Err(error) => (Err(error), 0),
            };
            self.entries.put(key.clone(), CacheEntry { schema, fetched: now, bytes });
            while self.entries.iter().map(|(_, entry)| entry.bytes).sum::<usize>()
                > CACHED_BYTES_MAX
            {
                self.entries.pop_lru();
            }
        }
        let entry = self.entries.peek(&key).expect("the newest schema must fit into the cache");
        entry.schema.as_ref().map_err(FetchError::clone)
    }

    /// `fetch` returns whether the subject exists.
    pub(super) fn subject(
        &mut self,
        subject: &str,
        now: Instant,
        fetch: impl FnOnce() -> Result<bool, FetchError>,
    ) -> Result<Existence, FetchError> {
        if let Some(entry) = self.subjects.get(subject)
            && now < entry.fetched + MISS_TIME
        {
            return Ok(entry.existence);
        }
        let existence = match self.request(now, fetch) {
            Ok(true) => Existence::Exists,
            Ok(false) => Existence::Missing,
            Err(error @ FetchError::Unavailable(_)) => return Err(error),
            Err(_) => Existence::Unknown,
        };
        self.subjects.put(subject.to_owned(), SubjectEntry { existence, fetched: now });
        Ok(existence)
    }

    /// Sends a request, unless the registry has just been unavailable.
    pub(super) fn request<T>(
        &mut self,
        now: Instant,
        send: impl FnOnce() -> Result<T, FetchError>,
    ) -> Result<T, FetchError> {
        if let Some(outage) = &self.last_outage
            && now < outage.noticed + OUTAGE_TIME
        {
            return Err(FetchError::Unavailable(outage.reason.clone()));
        }
        self.fetches += 1;
        let response = send();
        if let Err(FetchError::Unavailable(reason)) = &response {
            // The request may have taken seconds to fail.
            let noticed = now.max(Instant::now());
            self.last_outage = Some(Outage { noticed, reason: reason.clone() });
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::schemas::tests::registered;

    #[test]
    fn the_cache_is_bounded_and_remembers_misses_and_outages_for_a_while() {
        let (mut cache, requests) = (SchemaCache::new(), Cell::new(0));
        // Later than any real time in this test.
        let start = Instant::now() + Duration::from_hours(1);
        let mut requests_for = |id, time| {
            let key =
                SchemaKey { subject: "s".into(), id: SchemaId::Number(id), is_for_writing: false };
            let _ = cache.schema(key, start + time, || {
                requests.set(requests.get() + 1);
                match id {
                    1 => Err(FetchError::Missing("missing".to_owned())),
                    2 => Err(FetchError::Unavailable("down".to_owned())),
                    _ => Ok((registered("JSON", "{}"), Vec::new())),
                }
            });
            requests.take()
        };
        let (now, later) = (Duration::ZERO, MISS_TIME);
        for (id, time, expected) in [
            (3, now, 1),
            (1, now, 1),
            (1, now, 0),
            (2, now, 1),
            (4, now, 0),
            (1, later, 1),
            (3, later, 0),
        ] {
            assert_eq!(requests_for(id, time), expected, "{id} {time:?}");
        }
        assert_eq!((4..1000).map(|id| requests_for(id, later)).sum::<i32>(), 996);
        assert_eq!([requests_for(999, later), requests_for(3, later)], [0, 1]);
    }
}
