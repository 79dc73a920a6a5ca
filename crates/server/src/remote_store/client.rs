//! Runs requests to S3 or to a directory on the `remote-store` thread, which starts with the first.

use std::{
    fs::{self, File},
    io,
    ops::Range,
    path::{Path, PathBuf},
    pin::pin,
    sync::{Arc, Mutex},
    thread,
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use object_store::{
    BackoffConfig, ClientConfigKey, Error, GetOptions, ObjectStore as Backend, ObjectStoreExt as _,
    PutMode, PutPayload, RetryConfig,
    aws::{AmazonS3Builder, AmazonS3ConfigKey, AwsCredentialProvider},
    local::LocalFileSystem,
    path::Path as ObjectPath,
    prefix::PrefixStore,
};
use tidelog_base::lock;
use tidelog_broker::remote_store::{Listing, ObjectStore, StoreError, StoreFuture};
use tidelog_security::tls::crypto_provider;
use tokio::{
    runtime::{Builder, Handle},
    sync::{OnceCell, Semaphore, oneshot},
    task::spawn_blocking,
    time::{sleep, timeout},
};

use super::{
    error_messages::{explain, explain_credentials, is_past_the_end, root_cause},
    location::{Bucket, StoreLocation, URL},
};

const THREAD: &str = "remote-store";
/// The most requests in flight to S3. Each has its own connection.
pub const S3_REQUESTS_MAX: usize = 64;
/// The most requests in flight to a directory. Each has its own thread.
const DIRECTORY_REQUESTS_MAX: usize = 8;
/// How long a request may wait for earlier ones.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(20);
/// The timeout of one HTTP request, and of one request to a directory.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Callers retry for as long as they need to, so the client only bridges short failures.
const RETRIES: RetryConfig = RetryConfig {
    backoff: BackoffConfig {
        init_backoff: Duration::from_millis(100),
        max_backoff: Duration::from_millis(500),
        base: 2.0,
    },
    max_retries: 3,
    retry_timeout: Duration::from_secs(8),
};
/// A response up to this size may be a slice of the connection's larger buffer.
const SHARED_BUFFER_BYTES_MAX: usize = 512 << 10;
/// The age at which a directory's unfinished upload counts as abandoned.
const ABANDONED_AFTER: Duration = Duration::from_secs(3600);

/// A client of S3 or of a directory.
pub struct StoreClient {
    shared: Arc<Shared>,
    thread: Mutex<Option<StoreThread>>,
}

/// What the requests of one client share.
struct Shared {
    location: StoreLocation,
    permits: Semaphore,
    s3: OnceCell<(Arc<dyn Backend>, AwsCredentialProvider)>,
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
            store.put(&key?, PutPayload::from_iter(pieces)).await.map(drop)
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
            let bytes = match store.get_opts(&key?, GetOptions::new().with_range(range)).await {
                Err(error) if is_past_the_end(&error) => Bytes::new(),
                response => response?.bytes().await?,
            };
            // The caller's cache counts only the length.
            let may_be_shared = bytes.len() <= SHARED_BUFFER_BYTES_MAX;
            Ok(if may_be_shared { Bytes::copy_from_slice(&bytes) } else { bytes })
        })
    }

    fn list(&self, folder: &str) -> StoreFuture<Listing> {
        let (folder, shared) = (ObjectPath::parse(folder), Arc::clone(&self.shared));
        self.request(|store| async move {
            let folder = folder?;
            if let StoreLocation::Directory { path, .. } = &shared.location {
                let path = path.join(folder.as_ref());
                spawn_blocking(move || remove_abandoned_uploads(&path)).await?;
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
        self.request(|store| async move {
            let from = from?;
            let Err(error) = store.copy(&from, &to?).await else { return Ok(()) };
            // Stores report a missing source in different ways, but agree on a missing object.
            match store.get_opts(&from, GetOptions::new().with_range(Some(0..1))).await {
                Err(missing @ Error::NotFound { .. }) => Err(missing),
                _ => Err(error),
            }
        })
    }

    fn delete(&self, keys: Vec<String>) -> StoreFuture<()> {
        let shared = Arc::clone(&self.shared);
        self.request(|store| async move {
            // One call at a time, because a longer list would open several connections.
            for keys in keys.chunks(1000) {
                let keys: Vec<_> = keys.iter().map(|key| Ok(ObjectPath::parse(key)?)).collect();
                let mut results = store.delete_stream(stream::iter(keys).boxed());
                while let Some(result) = results.next().await {
                    if let Err(error) = result
                        && explain(&shared.location, &error) != StoreError::NotFound
                    {
                        return Err(error);
                    }
                }
            }
            Ok(())
        })
    }
}

impl StoreClient {
    /// Creates a client. It starts no thread and touches no file.
    pub fn new(location: StoreLocation) -> StoreClient {
        let permits = Semaphore::new(match location {
            StoreLocation::Directory { .. } => DIRECTORY_REQUESTS_MAX,
            StoreLocation::S3(_) => S3_REQUESTS_MAX,
        });
        let shared = Arc::new(Shared { location, permits, s3: OnceCell::new() });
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
    /// Runs one request until it ends or its caller leaves.
    async fn execute<T, F: Future<Output = Result<T, Error>>>(
        self: Arc<Self>,
        operation: impl FnOnce(Arc<dyn Backend>) -> F,
        mut reply: oneshot::Sender<Result<T, StoreError>>,
    ) {
        let permit = tokio::select! {
            permit = timeout(QUEUE_TIMEOUT, self.permits.acquire()) => permit,
            () = reply.closed() => return,
        };
        let Ok(_permit) = permit else {
            let _ = reply.send(Err(self.timed_out(QUEUE_TIMEOUT)));
            return;
        };
        let mut work = pin!(async {
            let result = operation(self.backend().await?).await;
            result.map_err(|error| explain(&self.location, &error))
        });
        let is_directory = matches!(self.location, StoreLocation::Directory { .. });
        tokio::select! {
            result = &mut work => return drop(reply.send(result)),
            () = sleep(REQUEST_TIMEOUT), if is_directory => {
                let _ = reply.send(Err(self.timed_out(REQUEST_TIMEOUT)));
            }
            () = reply.closed() => {}
        }
        // File I/O can't be cancelled. It keeps its permit, or a volume that hangs would collect
        // the bytes of every retry.
        if is_directory {
            let _ = work.await;
        }
    }

    async fn backend(&self) -> Result<Arc<dyn Backend>, StoreError> {
        match &self.location {
            StoreLocation::Directory { path, is_default } => {
                let (path, is_default) = (path.clone(), *is_default);
                let opened = spawn_blocking(move || open_directory(path, is_default)).await;
                opened.map_err(|error| StoreError::Failed(error.to_string()))?
            }
            StoreLocation::S3(bucket) => {
                let (store, credentials) =
                    self.s3.get_or_try_init(|| async { connect(bucket) }).await?;
                // Credentials are cached. Getting them first tells their errors from the bucket's.
                match timeout(QUEUE_TIMEOUT, credentials.get_credential()).await {
                    Ok(Ok(_)) => Ok(Arc::clone(store)),
                    Ok(Err(error)) => Err(explain_credentials(Some(&error))),
                    Err(_) => Err(explain_credentials(None)),
                }
            }
        }
    }

    fn timed_out(&self, after: Duration) -> StoreError {
        let store = match &self.location {
            StoreLocation::Directory { path, .. } => format!("the volume of {}", path.display()),
            StoreLocation::S3(bucket) => bucket.server().to_owned(),
        };
        StoreError::Failed(format!("{store} hangs or is too slow: no response in {after:?}"))
    }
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

/// Removes the files that killed processes were writing. They end in `#` and a number, and no
/// listing shows them, so the sweep can't delete them. Errors are left to the next listing.
fn remove_abandoned_uploads(folder: &Path) {
    let is_abandoned = |entry: &fs::DirEntry| {
        entry.file_name().to_str()?.rsplit_once('#')?.1.parse::<u32>().ok()?;
        Some(entry.metadata().ok()?.modified().ok()?.elapsed().ok()? > ABANDONED_AFTER)
    };
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    for entry in entries.filter(|entry| is_abandoned(entry) == Some(true)) {
        let _ = fs::remove_file(entry.path());
    }
}

fn connect(bucket: &Bucket) -> Result<(Arc<dyn Backend>, AwsCredentialProvider), StoreError> {
    // The HTTP client takes the process's provider. An error means that it is installed already.
    let _ = crypto_provider().install_default();
    let client = AmazonS3ConfigKey::Client;
    let mut builder = AmazonS3Builder::new()
        .with_retry(RETRIES)
        .with_config(client(ClientConfigKey::Timeout), format!("{REQUEST_TIMEOUT:?}"))
        .with_config(client(ClientConfigKey::PoolMaxIdlePerHost), S3_REQUESTS_MAX.to_string());
    for (key, value) in &bucket.options {
        builder = builder.with_config(*key, value.expose());
    }
    if let Some(endpoint) = &bucket.endpoint {
        let is_plain = endpoint.get(..5).is_some_and(|it| it.eq_ignore_ascii_case("http:"));
        builder = builder.with_endpoint(endpoint).with_allow_http(is_plain);
        if is_plain && bucket.has_access_key {
            // The client would refuse to start on a machine without CA certificates.
            builder = builder.with_config(client(ClientConfigKey::NoSystemCertificates), "true");
        }
    }
    let store = builder.with_bucket_name(&bucket.name).build().map_err(|error| {
        StoreError::Failed(format!(
            "cannot create the S3 client: {}; check the AWS_* variables, and that the system has \
             CA certificates",
            root_cause(&error)
        ))
    })?;
    let credentials = Arc::clone(store.credentials());
    Ok((Arc::new(PrefixStore::new(store, bucket.folder.clone())), credentials))
}
