//! Runs requests to a bucket or a directory on the `remote-store` thread, which the first starts.

use std::{
    fs::{self, File},
    io,
    ops::Range,
    path::{Path, PathBuf},
    pin::pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use object_store::{
    Error, GetOptions, ObjectStore as Backend, ObjectStoreExt as _, PutMode, PutPayload,
    local::LocalFileSystem, path::Path as ObjectPath,
};
use tidelog_base::{lock, thread_priority};
use tidelog_broker::remote_store::{Listing, ObjectStore, StoreError, StoreFuture};
use tokio::{
    runtime::{Builder, Handle},
    sync::{OnceCell, Semaphore, SemaphorePermit, oneshot},
    task::spawn_blocking,
    time::{sleep, timeout},
};

use super::{
    connection::{BUCKET_REQUESTS_MAX, Connection},
    error_messages::{explain, explain_delete, is_past_the_end, is_pending_copy, root_cause},
    location::{CloudOptions, StoreLocation, URL},
    stalls::{PROGRESS, Progress, Wait},
};

const THREAD: &str = "remote-store";
/// The most requests in flight to a directory. Each has its own thread.
const DIRECTORY_REQUESTS_MAX: usize = 8;
/// How long a request may wait for a role's credentials.
const CREDENTIALS_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a request may make no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a request is checked within that time.
const CHECKS_PER_TIMEOUT: u32 = 30;
/// How often, and at which interval, a copy that Azure has not finished is checked.
const COPY_CHECKS_MAX: u32 = 240;
const COPY_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The most keys that one request deletes in Azure, Google's store and S3.
const AZURE_BATCH_KEYS: usize = 256;
const GOOGLE_BATCH_KEYS: usize = 100;
const S3_BATCH_KEYS: usize = 1000;
/// The age at which a directory's unfinished upload counts as abandoned.
const ABANDONED_AFTER: Duration = Duration::from_secs(3600);

/// A client of a bucket or of a directory.
pub struct StoreClient {
    shared: Arc<Shared>,
    thread: Mutex<Option<StoreThread>>,
}

/// What the requests of one client share.
struct Shared {
    location: StoreLocation,
    stall_timeout: Duration,
    permits: Semaphore,
    /// The requests that have a permit and a caller, and have not stalled.
    running: AtomicUsize,
    connection: OnceCell<Connection>,
}

/// The thread that runs the requests. It ends when this is dropped.
struct StoreThread {
    runtime: Handle,
    _running: oneshot::Sender<()>,
}

impl ObjectStore for StoreClient {
    fn put(&self, key: &str, pieces: Vec<Bytes>) -> StoreFuture<()> {
        let key = ObjectPath::parse(key);
        self.request(|store| async move {
            let payload = PutPayload::from_iter(pieces);
            Progress::current().advance(Wait::Unseen(payload.content_length() as u64));
            store.put(&key?, payload).await.map(drop)
        })
    }

    fn create(&self, key: &str, bytes: Bytes) -> StoreFuture<()> {
        let key = ObjectPath::parse(key);
        self.request(|store| async move {
            store.put_opts(&key?, bytes.into(), PutMode::Create.into()).await.map(drop)
        })
    }

    fn get(&self, key: &str, range: Option<Range<u64>>) -> StoreFuture<Bytes> {
        let key = ObjectPath::parse(key);
        self.request(|store| async move {
            if range.as_ref().is_some_and(Range::is_empty) {
                return Ok(Bytes::new());
            }
            let found = match store.get_opts(&key?, GetOptions::new().with_range(range)).await {
                Err(error) if is_past_the_end(&error) => return Ok(Bytes::new()),
                response => response?,
            };
            Progress::current().advance(Wait::Unseen(found.range.end - found.range.start));
            found.bytes().await
        })
    }

    fn list(&self, folder: &str) -> StoreFuture<Listing> {
        let (folder, shared) = (ObjectPath::parse(folder), Arc::clone(&self.shared));
        self.request(|store| async move {
            let folder = folder?;
            if let StoreLocation::Directory { path, .. } = &shared.location {
                let (path, progress) = (path.join(folder.as_ref()), Progress::current());
                let listed = spawn_blocking(move || list_directory(&path, &progress)).await?;
                return listed.map_err(|it| Error::Generic { store: "file", source: it.into() });
            }
            let listed = store.list_with_delimiter(Some(&folder)).await?;
            // Some tools create an empty object for each folder.
            let name = |key: &ObjectPath| Some(key.filename().filter(|_| *key != folder)?.into());
            let objects = listed.objects.iter();
            Ok(Listing {
                objects: objects.filter_map(|it| Some((name(&it.location)?, it.size))).collect(),
                folders: listed.common_prefixes.iter().filter_map(name).collect(),
            })
        })
    }

    fn copy(&self, from: &str, to: &str) -> StoreFuture<()> {
        let (from, to) = (ObjectPath::parse(from), ObjectPath::parse(to));
        let is_azure = matches!(self.shared.cloud_options(), Some(CloudOptions::Azure(_)));
        self.request(move |store| async move {
            let (from, to) = (from?, to?);
            let error = match store.copy(&from, &to).await {
                Ok(()) if is_azure => return wait_for_copy(&*store, &to).await,
                Ok(()) => return Ok(()),
                Err(error) => error,
            };
            // Stores report a missing source in different ways, but agree on a missing object.
            match store.get_opts(&from, GetOptions::new().with_range(Some(0..1))).await {
                Err(missing @ Error::NotFound { .. }) => Err(missing),
                _ => Err(error),
            }
        })
    }

    fn delete(&self, keys: Vec<String>) -> StoreFuture<()> {
        let shared = Arc::clone(&self.shared);
        let request = self.request(|store| async move {
            let mut refusal = None;
            // One call at a time, because a longer list would open several connections.
            let batch_keys = match shared.cloud_options() {
                Some(CloudOptions::Azure(_)) => AZURE_BATCH_KEYS,
                Some(CloudOptions::Google(_)) => GOOGLE_BATCH_KEYS,
                Some(CloudOptions::S3(_)) | None => S3_BATCH_KEYS,
            };
            for keys in keys.chunks(batch_keys) {
                let keys: Vec<_> = keys.iter().map(|key| Ok(ObjectPath::parse(key)?)).collect();
                let mut results = store.delete_stream(stream::iter(keys).boxed());
                while let Some(result) = results.next().await {
                    Progress::current().advance(Wait::Response);
                    match result.map_err(|error| explain_delete(&shared.location, &error)) {
                        Ok(_) | Err(StoreError::NotFound) => {}
                        Err(error @ (StoreError::Locked(_) | StoreError::DeleteDenied(_))) => {
                            refusal = Some(error)
                        }
                        Err(error) => return Ok(Some(error)),
                    }
                }
            }
            Ok(refusal)
        });
        Box::pin(async move { request.await?.map_or(Ok(()), Err) })
    }

    fn prepare(&self, work: Box<dyn FnOnce() + Send>) {
        match self.runtime() {
            Ok(runtime) => drop(runtime.spawn(async move { work() })),
            Err(_) => work(), // the upload's request reports that the thread doesn't start
        }
    }
}

impl StoreClient {
    /// Creates a client. It starts no thread and touches no file.
    pub fn new(location: StoreLocation) -> StoreClient {
        StoreClient::with_stall_timeout(location, STALL_TIMEOUT)
    }

    pub(super) fn with_stall_timeout(
        location: StoreLocation,
        stall_timeout: Duration,
    ) -> StoreClient {
        let permits = Semaphore::new(match location {
            StoreLocation::Directory { .. } => DIRECTORY_REQUESTS_MAX,
            StoreLocation::Bucket(_) => BUCKET_REQUESTS_MAX,
        });
        let (running, connection) = Default::default();
        let shared = Arc::new(Shared { location, stall_timeout, permits, running, connection });
        StoreClient { shared, thread: Mutex::new(None) }
    }

    fn request<T, F>(
        &self,
        operation: impl FnOnce(Arc<dyn Backend>) -> F + Send + 'static,
    ) -> StoreFuture<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        let (runtime, shared) = (self.runtime(), Arc::clone(&self.shared));
        Box::pin(async move {
            let failed = |error| StoreError::Failed(format!("cannot start a thread: {error}"));
            let (reply, response) = oneshot::channel();
            runtime.map_err(failed)?.spawn(shared.execute(operation, reply));
            let stopped = |_| Err(StoreError::Failed("the node is stopping".to_owned()));
            response.await.unwrap_or_else(stopped)
        })
    }

    fn runtime(&self) -> io::Result<Handle> {
        let mut thread = lock(&self.thread);
        let thread = match &mut *thread {
            Some(thread) => thread,
            none => none.insert(StoreThread::start()?),
        };
        Ok(thread.runtime.clone())
    }
}

impl StoreThread {
    fn start() -> io::Result<StoreThread> {
        let mut builder = Builder::new_current_thread();
        builder.enable_io().enable_time().thread_name(THREAD);
        let runtime = builder.max_blocking_threads(DIRECTORY_REQUESTS_MAX).build()?;
        let (handle, (running, stopped)) = (runtime.handle().clone(), oneshot::channel());
        // A runtime must not be dropped in a task, so the thread gets it only once it runs.
        let (hand_over, received) = oneshot::channel::<tokio::runtime::Runtime>();
        let spawned = thread::Builder::new().name(THREAD.to_owned()).spawn(move || {
            // On busy processors, this spreads a burst of uploads over time.
            thread_priority::lower_priority();
            let _ = received.blocking_recv().map(|runtime| runtime.block_on(stopped));
        });
        if let Err(error) = spawned {
            runtime.shutdown_background();
            return Err(error);
        }
        hand_over.send(runtime).expect("the new thread must wait for its runtime");
        Ok(StoreThread { runtime: handle, _running: running })
    }
}

impl Shared {
    /// Runs one request until it ends or stalls, or its caller leaves.
    async fn execute<T, F: Future<Output = Result<T, Error>>>(
        self: Arc<Self>,
        operation: impl FnOnce(Arc<dyn Backend>) -> F,
        mut reply: oneshot::Sender<Result<T, StoreError>>,
    ) {
        let permit = tokio::select! {
            permit = self.wait_for_permit() => permit,
            () = reply.closed() => return,
        };
        let Some(_permit) = permit else {
            let _ = reply.send(Err(self.timed_out(self.stall_timeout)));
            return;
        };
        let progress = Progress::new();
        let mut work = pin!(PROGRESS.scope(progress.clone(), async {
            let result = operation(self.backend().await?).await;
            result.map_err(|error| explain(&self.location, &error))
        }));
        self.running.fetch_add(1, Ordering::Relaxed);
        let has_ended = tokio::select! {
            biased;
            result = &mut work => {
                drop(reply.send(result));
                true
            }
            limit = self.wait_for_stall(&progress) => {
                drop(reply.send(Err(self.timed_out(limit))));
                false
            }
            () = reply.closed() => false,
        };
        self.running.fetch_sub(1, Ordering::Relaxed);
        // File I/O can't be cancelled. It keeps its permit, or a volume that hangs would collect
        // the bytes of every retry.
        if !has_ended && matches!(self.location, StoreLocation::Directory { .. }) {
            let _ = work.await;
        }
    }

    /// Waits for earlier requests, unless all that have a permit have stalled.
    async fn wait_for_permit(&self) -> Option<SemaphorePermit<'_>> {
        let mut acquire = pin!(self.permits.acquire());
        loop {
            match timeout(self.stall_timeout, &mut acquire).await {
                Ok(permit) => return permit.ok(),
                Err(_) if self.running.load(Ordering::Relaxed) == 0 => return None,
                Err(_) => {}
            }
        }
    }

    /// Returns once a request has stalled, with the limit that it has exceeded.
    async fn wait_for_stall(&self, progress: &Progress) -> Duration {
        let mut most_running = 0;
        loop {
            most_running = self.running.load(Ordering::Relaxed).max(most_running);
            if let Some(limit) = progress.exceeded_limit(self.stall_timeout, most_running) {
                return limit;
            }
            sleep(self.stall_timeout / CHECKS_PER_TIMEOUT).await;
        }
    }

    async fn backend(&self) -> Result<Arc<dyn Backend>, StoreError> {
        match &self.location {
            StoreLocation::Directory { path, is_default } => {
                let (path, is_default) = (path.clone(), *is_default);
                let opened = spawn_blocking(move || open_directory(path, is_default)).await;
                opened.map_err(|error| StoreError::Failed(error.to_string()))?
            }
            StoreLocation::Bucket(bucket) => {
                let open = || async { Connection::open(bucket) };
                let opened = self.connection.get_or_try_init(open).await;
                let Connection { store, log_in } =
                    opened.map_err(|it| bucket.explain_setup(&it))?;
                // Getting the credentials first tells their errors from the bucket's.
                match timeout(CREDENTIALS_TIMEOUT, log_in()).await {
                    Ok(Ok(())) => Ok(Arc::clone(store)),
                    Ok(Err(error)) => Err(bucket.explain_credentials(Some(&error))),
                    Err(_) => Err(bucket.explain_credentials(None)),
                }
            }
        }
    }

    fn cloud_options(&self) -> Option<&CloudOptions> {
        match &self.location {
            StoreLocation::Directory { .. } => None,
            StoreLocation::Bucket(bucket) => Some(&bucket.access.options),
        }
    }

    fn timed_out(&self, after: Duration) -> StoreError {
        let store = match &self.location {
            StoreLocation::Directory { path, .. } => format!("the volume of {}", path.display()),
            StoreLocation::Bucket(bucket) => bucket.server().to_owned(),
        };
        StoreError::Failed(format!("{store} hangs or is too slow: no progress in {after:?}"))
    }
}

/// Azure may respond before it has copied a blob. The target is empty until then.
async fn wait_for_copy(store: &dyn Backend, target: &ObjectPath) -> Result<(), Error> {
    for _ in 1..COPY_CHECKS_MAX {
        match store.head(target).await {
            Err(error) if is_pending_copy(&error) => sleep(COPY_CHECK_INTERVAL).await,
            checked => return checked.map(drop),
        }
    }
    store.head(target).await.map(drop)
}

/// Opens a directory for one request. `LocalFileSystem` itself would take a missing root for an
/// empty store, and create it again.
fn open_directory(path: PathBuf, is_default: bool) -> Result<Arc<dyn Backend>, StoreError> {
    let failed = |cause: String| {
        let advice = format!("create or mount it, or change {URL}");
        StoreError::Failed(format!(
            "cannot use the directory {}: {cause}; {advice}",
            path.display()
        ))
    };
    if is_default && !path.exists() {
        let parent = path.parent().expect("the default store must be in the data directory");
        let created = fs::create_dir_all(&path).and_then(|()| File::open(parent)?.sync_all());
        created.map_err(|error| failed(error.to_string()))?;
    }
    let store = LocalFileSystem::new_with_prefix(&path).map_err(|it| failed(root_cause(&it)))?;
    if !path.is_dir() {
        return Err(failed("it is a file".to_owned()));
    }
    Ok(Arc::new(store.with_fsync(true).with_automatic_cleanup(true)))
}

/// Lists a folder. `LocalFileSystem` would leave out every entry that it can't examine.
///
/// It also removes the files that killed processes were writing. They end in `#` and a number, and
/// no listing shows them, so the sweep can't delete them.
fn list_directory(folder: &Path, progress: &Progress) -> io::Result<Listing> {
    let mut listing = Listing::default();
    let is_missing = |error: &io::Error| error.kind() == io::ErrorKind::NotFound;
    let entries = match fs::read_dir(folder) {
        Err(error) if is_missing(&error) => return Ok(listing),
        entries => entries?,
    };
    for entry in entries {
        progress.advance(Wait::Response);
        let entry = entry?;
        let metadata = match fs::metadata(entry.path()) {
            Err(error) if is_missing(&error) => continue, // it was deleted meanwhile
            metadata => metadata?,
        };
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_upload = name.rsplit_once('#').is_some_and(|it| it.1.parse::<u32>().is_ok());
        if metadata.is_dir() {
            listing.folders.push(name);
        } else if !is_upload {
            listing.objects.push((name, metadata.len()));
        } else if metadata.modified()?.elapsed().is_ok_and(|age| age > ABANDONED_AFTER) {
            let _ = fs::remove_file(entry.path()); // the next listing tries again
        }
    }
    Ok(listing)
}
