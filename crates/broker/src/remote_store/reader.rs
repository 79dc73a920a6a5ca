//! Reads remote logs for clients: finds the block of an offset or a time, and loads it once for
//! all readers. A load is a task, so it outlives the request that caused it.

use std::{
    ops::Range,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use arc_swap::ArcSwap;
use lru::LruCache;
use tidelog_base::lock;
use tidelog_metadata::MetadataImage;
use tidelog_remote::{
    Block, BlockLocation, ChunkIndex, Extent, ObjectKind, manifest::extents_from,
};
use tidelog_types::{
    Offset, TopicIdPartition,
    remote_log::{ObjectId, RemoteLog},
};
use tokio::{runtime::Handle, time::timeout};

use super::{
    Activity, LogFolder, Pacer, RemoteError, RemoteStore,
    block_cache::{BlockCache, LoadWait, Loaded, Lookup, PREFETCH_BLOCKS_MIN, SlotKey},
};

/// How often a reader that found no room in the cache tries again.
const ROOM_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The memory for an index's bookkeeping.
const INDEX_OVERHEAD_BYTES: u64 = 256;

/// The result of an attempt to read a remote log.
#[derive(Debug)]
pub enum RemoteRead {
    /// The block that contains the offset, or follows the hole that does.
    Ready(Loaded),
    /// The block is not in memory yet. The wait ends once another attempt is worthwhile.
    Loading,
}

/// The caches that all readers of a node share.
pub(crate) struct RemoteReader {
    store: Arc<RemoteStore>,
    image: Arc<ArcSwap<MetadataImage>>,
    runtime: Handle,
    blocks: Mutex<BlockCache>,
    indexes: Mutex<IndexCache>,
    /// The memory to reserve for a block of unknown size.
    block_bytes: u64,
    next_cache_key: AtomicU64,
    /// `remote.log.manager.fetch.max.bytes.per.second`
    pub quota: Pacer,
}

/// One state of a partition's remote log, for reading.
#[derive(Clone)]
pub(crate) struct LogReader {
    pub reader: Arc<RemoteReader>,
    pub id: TopicIdPartition,
    /// From [`RemoteReader::new_cache_key`].
    pub cache_key: u64,
    pub log: RemoteLog,
    /// The first offset on this broker's disk.
    pub local_start: Offset,
}

/// The decoded manifests, pages and chunk indexes, each with its size.
struct IndexCache {
    entries: LruCache<ObjectId, (Index, u64)>,
    bytes: u64,
    bytes_max: u64,
}

#[derive(Clone)]
enum Index {
    Extents(Arc<[Extent]>),
    Blocks(Arc<ChunkIndex>),
}

/// A block that the indexes have located.
struct Located {
    chunk: ObjectId,
    chunk_end: Offset,
    /// Where the previous block ends.
    start: Offset,
    block: BlockLocation,
}

impl RemoteReader {
    pub fn new(
        store: Arc<RemoteStore>,
        image: Arc<ArcSwap<MetadataImage>>,
        runtime: Handle,
        (memory_bytes, block_bytes): (u64, u64),
    ) -> RemoteReader {
        let index_bytes = memory_bytes / 8;
        let indexes =
            IndexCache { entries: LruCache::unbounded(), bytes: 0, bytes_max: index_bytes };
        RemoteReader {
            store,
            image,
            runtime,
            blocks: Mutex::new(BlockCache::new(memory_bytes - index_bytes)),
            indexes: Mutex::new(indexes),
            block_bytes,
            next_cache_key: AtomicU64::new(0),
            quota: Pacer::default(),
        }
    }

    /// Returns a key under which one remote log's blocks are cached. A partition gets a new one
    /// whenever its topic becomes tiered.
    pub fn new_cache_key(&self) -> u64 {
        self.next_cache_key.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns the memory of both caches.
    pub fn memory_bytes(&self) -> u64 {
        let block_bytes = lock(&self.blocks).bytes();
        block_bytes + lock(&self.indexes).bytes
    }
}

impl LogReader {
    /// Returns the block for `offset` if it is in memory, and otherwise starts to load it.
    pub fn try_read(&self, offset: Offset, wait: &LoadWait) -> RemoteRead {
        let RemoteReader { blocks, runtime, block_bytes, .. } = &*self.reader;
        let (lookup, waiters) = lock(blocks).look_up((self.cache_key, offset), *block_bytes, wait);
        waiters.wake();
        match lookup {
            Lookup::Loaded { block, prefetch_blocks } => {
                if let Ok(block) = &block
                    && prefetch_blocks > 0
                {
                    runtime.spawn(self.clone().prefetch(block.end(), prefetch_blocks));
                }
                RemoteRead::Ready(block)
            }
            Lookup::StartLoad => {
                runtime.spawn(self.clone().load(offset));
                RemoteRead::Loading
            }
            Lookup::Waiting => RemoteRead::Loading,
        }
    }

    /// Waits for the block for `offset`.
    pub async fn read(&self, offset: Offset) -> Loaded {
        loop {
            let wait = LoadWait::default();
            match self.try_read(offset, &wait) {
                RemoteRead::Ready(block) => return block,
                RemoteRead::Loading => _ = timeout(ROOM_CHECK_INTERVAL, wait.ended()).await,
            }
        }
    }

    /// Returns the first offset from `from` on whose block has a record at or after
    /// `timestamp_ms`, or else the end of the remote log.
    pub async fn find_timestamp(
        &self,
        from: Offset,
        timestamp_ms: i64,
    ) -> Result<Offset, RemoteError> {
        let found = self.locate(from, timestamp_ms).await;
        self.record(found.as_ref().err());
        Ok(found?.map_or(self.log.end(), |located| located.start).max(from))
    }

    /// Returns a timestamp that some record from `from` on reaches, according to the manifest.
    pub async fn known_max_timestamp(&self, from: Offset) -> Result<i64, RemoteError> {
        let mut extents = self.extents().await?.to_vec();
        if let Some(page) = extents_from(&extents, from).first().filter(|extent| extent.is_page()) {
            let chunks = self.chunks_of(page).await?;
            extents.extend_from_slice(&chunks);
        }
        let whole = extents.iter().filter(|extent| extent.start >= from);
        Ok(whole.map(|extent| extent.max_timestamp_ms).fold(i64::MIN, i64::max))
    }

    /// Returns the extents that end above `start`. The first one is a chunk.
    pub async fn extents_from(&self, start: Offset) -> Result<Vec<Extent>, RemoteError> {
        let extents = self.extents().await?;
        Ok(match extents_from(&extents, start) {
            [page, rest @ ..] if page.is_page() => {
                [extents_from(&self.chunks_of(page).await?, start), rest].concat()
            }
            chunks => chunks.to_vec(),
        })
    }

    async fn load(self, offset: Offset) {
        let key = (self.cache_key, offset.plus(1));
        let gap = || RemoteError::Gap(self.log.end().0..self.local_start.0);
        match self.locate(offset, i64::MIN).await.and_then(|found| found.ok_or_else(gap)) {
            Ok(found) => {
                let widened = lock(&self.reader.blocks).widen(key, found.offsets(), found.bytes());
                match widened {
                    Ok(()) => self.load_block(found).await,
                    Err(waiters) => waiters.wake(),
                }
            }
            Err(error) => self.finish(key, Err(error)),
        }
    }

    /// Starts to load the blocks from `from` on. The reader finds any error when it gets there.
    async fn prefetch(self, mut from: Offset, blocks: usize) {
        for distance in 0..blocks {
            if from >= self.local_start {
                return;
            }
            let Ok(Some(found)) = self.locate(from, i64::MIN).await else { return };
            let offsets = found.offsets();
            let bytes = found.bytes();
            from = offsets.end;
            let is_new =
                lock(&self.reader.blocks).prefetch(self.cache_key, offsets, bytes, distance);
            match is_new {
                Some(true) => {
                    if found.block.position.start == 0 {
                        self.reader.runtime.spawn(self.clone().prefetch_index(found.chunk_end));
                        if blocks > PREFETCH_BLOCKS_MIN {
                            let next = self.clone().prefetch_index_after(found.chunk_end);
                            self.reader.runtime.spawn(next);
                        }
                    }
                    self.reader.runtime.spawn(self.clone().load_block(found));
                }
                Some(false) => {}
                None => return,
            }
        }
    }

    /// Loads the index of the chunk at `offset`, so that prefetching needn't pause there.
    async fn prefetch_index(self, offset: Offset) {
        if offset < self.local_start {
            let _ = self.locate(offset, i64::MIN).await;
        }
    }

    /// Loads the index after that one, because a fast reader takes two chunks in a round trip.
    async fn prefetch_index_after(self, offset: Offset) {
        if let Ok([chunk, ..]) = self.extents_from(offset).await.as_deref() {
            self.prefetch_index(chunk.end).await;
        }
    }

    async fn load_block(self, found: Located) {
        self.reader.quota.admit(found.bytes()).await;
        let Located { chunk, start, block: location, .. } = found;
        let position = Some(location.position.clone());
        let folder = self.folder();
        let read = folder
            .read(ObjectKind::Chunk, chunk, position, |bytes| Block::decode(&location, bytes));
        let block = read.await.map_err(|error| error.affecting(start..location.end));
        self.finish((self.cache_key, location.end), block.map(Arc::new));
    }

    fn finish(&self, key: SlotKey, block: Loaded) {
        self.record(block.as_ref().err());
        let waiters = lock(&self.reader.blocks).finish(key, block);
        waiters.wake();
    }

    fn record(&self, error: Option<&RemoteError>) {
        let image = self.reader.image.load();
        if let Some(topic) = image.topics().get_by_id(self.id.topic_id) {
            let name = format!("{}-{}", topic.name(), self.id.partition);
            let store = &self.reader.store;
            match error {
                // The list of losses reports this damage.
                Some(damage) if store.record_failed_read(&image, self.id, damage) => {
                    store.health.log(Activity::Read, &name, damage)
                }
                _ => store.health.record(Activity::Read, &name, error),
            }
        }
    }

    /// Finds the first block that ends above `from` and has a record at or after `timestamp_ms`.
    /// Fails if lost records come right before it, because one of them may be the first.
    async fn locate(
        &self,
        mut from: Offset,
        timestamp_ms: i64,
    ) -> Result<Option<Located>, RemoteError> {
        let manifest = self.extents().await?;
        loop {
            let Some(mut extent) = first_match(&manifest, from, timestamp_ms)? else {
                return Ok(None);
            };
            if extent.is_page() {
                match first_match(&self.chunks_of(&extent).await?, from, timestamp_ms)? {
                    Some(chunk) => extent = chunk,
                    None => {
                        from = extent.end;
                        continue;
                    }
                }
            }
            let index = self.blocks_of(&extent).await?;
            let mut start = extent.start;
            for block in index.blocks() {
                if block.end > from && block.max_timestamp_ms >= timestamp_ms {
                    return Ok(Some(Located {
                        chunk: extent.id,
                        chunk_end: extent.end,
                        start,
                        block: block.clone(),
                    }));
                }
                start = block.end;
            }
            from = extent.end;
        }
    }

    async fn extents(&self) -> Result<Arc<[Extent]>, RemoteError> {
        let Some(id) = self.log.manifest() else { return Ok(Arc::default()) };
        if let Some(Index::Extents(extents)) = self.cached(id) {
            return Ok(extents);
        }
        let manifest = self.folder().manifest(id).await;
        let manifest = manifest.map_err(|error| error.affecting(self.log.start..self.log.end()))?;
        Ok(self.cache_extents(id, manifest.extents))
    }

    async fn chunks_of(&self, page: &Extent) -> Result<Arc<[Extent]>, RemoteError> {
        if let Some(Index::Extents(chunks)) = self.cached(page.id) {
            return Ok(chunks);
        }
        let chunks = self.folder().page(page).await?;
        Ok(self.cache_extents(page.id, chunks))
    }

    async fn blocks_of(&self, chunk: &Extent) -> Result<Arc<ChunkIndex>, RemoteError> {
        if let Some(Index::Blocks(index)) = self.cached(chunk.id) {
            return Ok(index);
        }
        let folder = self.folder();
        let position = Some(chunk.index.clone());
        let read =
            folder.read(chunk.kind, chunk.id, position, |bytes| ChunkIndex::decode(chunk, &bytes));
        let index = Arc::new(read.await.map_err(|error| error.affecting(chunk.start..chunk.end))?);
        let bytes = size_of_val(index.blocks());
        lock(&self.reader.indexes).put(chunk.id, Index::Blocks(Arc::clone(&index)), bytes);
        Ok(index)
    }

    fn cached(&self, id: ObjectId) -> Option<Index> {
        lock(&self.reader.indexes).entries.get(&id).map(|(index, _)| index.clone())
    }

    fn cache_extents(&self, id: ObjectId, extents: Vec<Extent>) -> Arc<[Extent]> {
        let extents: Arc<[Extent]> = extents.into();
        let bytes = size_of_val(&*extents);
        lock(&self.reader.indexes).put(id, Index::Extents(Arc::clone(&extents)), bytes);
        extents
    }

    fn folder(&self) -> LogFolder<'_> {
        self.reader.store.folder(&self.reader.image.load(), self.id)
    }
}

/// Returns the first extent that ends above `from` and has a record at or after `timestamp_ms`.
fn first_match(
    extents: &[Extent],
    from: Offset,
    timestamp_ms: i64,
) -> Result<Option<Extent>, RemoteError> {
    let mut previous_end = from;
    for extent in extents_from(extents, from) {
        if extent.max_timestamp_ms >= timestamp_ms {
            return match extent.start > previous_end {
                true => Err(RemoteError::Gap(previous_end.0..extent.start.0)),
                false => Ok(Some(extent.clone())),
            };
        }
        previous_end = extent.end;
    }
    Ok(None)
}

impl Located {
    fn offsets(&self) -> Range<Offset> {
        self.start..self.block.end
    }

    fn bytes(&self) -> u64 {
        self.block.position.end - self.block.position.start
    }
}

impl IndexCache {
    fn put(&mut self, id: ObjectId, index: Index, bytes: usize) {
        let bytes = bytes as u64 + INDEX_OVERHEAD_BYTES;
        self.bytes += bytes;
        self.bytes -= self.entries.put(id, (index, bytes)).map_or(0, |(_, replaced)| replaced);
        while self.bytes > self.bytes_max
            && let Some((_, (_, evicted))) = self.entries.pop_lru()
        {
            self.bytes -= evicted;
        }
    }
}
