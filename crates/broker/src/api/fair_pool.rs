//! A thread pool that shares its time equally among its clients, by start-time fair queueing.
//!
//! Each client has a virtual time, which grows by the time that its jobs take. The job of the
//! client with the lowest one runs next. A client that was idle starts at the virtual time of the
//! running jobs, so it goes first but has saved nothing up.

use std::{
    collections::BTreeMap,
    io,
    sync::{
        Arc, Condvar, Mutex, PoisonError,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    thread,
    time::Instant,
};

use tidelog_base::lock;
use tokio::sync::oneshot;

/// No job starts while the results of earlier ones hold this much memory for each thread.
const RESULT_BYTES_PER_THREAD: usize = 2 << 20;

type Job = Box<dyn FnOnce() + Send>;

/// The pool. Its threads exit when it is dropped.
pub(crate) struct FairPool(Arc<SharedQueue>);

/// One client's virtual time in one pool, in nanoseconds.
#[derive(Debug, Default)]
pub(crate) struct VirtualTime(AtomicU64);

/// Counts a result's memory until it is dropped.
pub(crate) struct ResultMemory {
    shared: Arc<SharedQueue>,
    bytes: usize,
}

struct SharedQueue {
    queue: Mutex<JobQueue>,
    changed: Condvar,
    result_bytes_max: usize,
    waiting_clients: AtomicUsize,
}

#[derive(Default)]
struct JobQueue {
    /// The jobs by their virtual start time and number. A client has at most one.
    jobs: BTreeMap<(u64, u64), Job>,
    submitted: u64,
    /// The virtual start time of the job that started last.
    virtual_now: u64,
    result_bytes: usize,
    idle_threads: usize,
    is_closed: bool,
}

/// Removes its job from the queue if the client stops waiting.
struct QueuedJob<'a> {
    shared: &'a SharedQueue,
    key: (u64, u64),
}

impl FairPool {
    /// Starts the threads.
    ///
    /// # Errors
    /// If a thread can't be spawned.
    pub fn start(name: &str, threads: usize) -> io::Result<FairPool> {
        let pool = FairPool(Arc::new(SharedQueue {
            queue: Mutex::default(),
            changed: Condvar::new(),
            result_bytes_max: threads * RESULT_BYTES_PER_THREAD,
            waiting_clients: AtomicUsize::new(0),
        }));
        for _ in 0..threads {
            let shared = Arc::clone(&pool.0);
            thread::Builder::new().name(name.to_owned()).spawn(move || {
                while let Some(job) = shared.next_job() {
                    job();
                }
            })?;
        }
        Ok(pool)
    }

    /// Runs `work` in the client's turn. `work` returns its result, and the bytes of that result
    /// which no other memory limit counts. Returns `None` if it has panicked.
    pub async fn run<T: Send + 'static>(
        &self,
        client: &VirtualTime,
        work: impl FnOnce() -> (T, usize) + Send + 'static,
    ) -> Option<(T, ResultMemory)> {
        let (done, outcome) = oneshot::channel();
        let shared = Arc::clone(&self.0);
        let job = move || {
            let started = Instant::now();
            let (result, bytes) = work();
            lock(&shared.queue).result_bytes += bytes;
            // The client may have disconnected meanwhile.
            let _ = done.send((result, ResultMemory { shared, bytes }, started.elapsed()));
        };
        let queued = self.0.submit(client.0.load(Ordering::Relaxed), Box::new(job));
        let (result, memory, took) = outcome.await.ok()?;
        let (virtual_start, _) = queued.key;
        client.0.store(virtual_start + took.as_nanos() as u64, Ordering::Relaxed);
        Some((result, memory))
    }

    /// Returns how many clients have submitted a job and not yet taken its result.
    pub fn waiting_clients(&self) -> usize {
        self.0.waiting_clients.load(Ordering::Relaxed)
    }
}

impl SharedQueue {
    fn submit(&self, virtual_time: u64, job: Job) -> QueuedJob<'_> {
        self.waiting_clients.fetch_add(1, Ordering::Relaxed);
        let mut queue = lock(&self.queue);
        let key = (virtual_time.max(queue.virtual_now), queue.submitted);
        queue.submitted += 1;
        queue.jobs.insert(key, job);
        // A notification costs a system call even if no thread waits.
        let has_idle_thread = queue.idle_threads > 0;
        drop(queue);
        if has_idle_thread {
            self.changed.notify_one();
        }
        QueuedJob { shared: self, key }
    }

    /// Waits for a job that may start. Returns `None` once the pool is dropped.
    fn next_job(&self) -> Option<Job> {
        let mut queue = lock(&self.queue);
        while !queue.is_closed {
            if queue.result_bytes < self.result_bytes_max
                && let Some(((virtual_start, _), job)) = queue.jobs.pop_first()
            {
                queue.virtual_now = virtual_start;
                return Some(job);
            }
            queue.idle_threads += 1;
            queue = self.changed.wait(queue).unwrap_or_else(PoisonError::into_inner);
            queue.idle_threads -= 1;
        }
        None
    }
}

impl Drop for FairPool {
    fn drop(&mut self) {
        lock(&self.0.queue).is_closed = true;
        self.0.changed.notify_all();
    }
}

impl Drop for QueuedJob<'_> {
    fn drop(&mut self) {
        self.shared.waiting_clients.fetch_sub(1, Ordering::Relaxed);
        let _dropped_after_the_lock = lock(&self.shared.queue).jobs.remove(&self.key);
    }
}

impl Drop for ResultMemory {
    fn drop(&mut self) {
        let mut queue = lock(&self.shared.queue);
        if queue.result_bytes >= self.shared.result_bytes_max {
            self.shared.changed.notify_all();
        }
        queue.result_bytes -= self.bytes;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt as _, future::join_all};

    use super::*;

    /// Returns a result whose memory keeps a pool with one thread from starting jobs.
    async fn fill_memory(pool: &FairPool, client: &VirtualTime) -> ResultMemory {
        pool.run(client, || ((), RESULT_BYTES_PER_THREAD)).await.unwrap().1
    }

    #[tokio::test]
    async fn the_client_that_has_had_least_goes_first_and_an_idle_one_saves_nothing_up() {
        let pool = FairPool::start("test", 1).unwrap();
        let clients = [u64::MAX / 2, 500, 400, 0].map(|nanos| VirtualTime(nanos.into()));
        let memory = fill_memory(&pool, &clients[1]).await;
        let started = Arc::new(AtomicU64::new(0));
        let mut jobs = join_all(clients.iter().map(|client| {
            let started = Arc::clone(&started);
            pool.run(client, move || (started.fetch_add(1, Ordering::SeqCst), 0))
        }));
        assert!((&mut jobs).now_or_never().is_none());
        assert_eq!(pool.waiting_clients(), 4);
        drop(memory);
        let turns: Vec<_> = jobs.await.into_iter().map(|outcome| outcome.unwrap().0).collect();
        assert_eq!((turns, pool.waiting_clients()), (vec![3, 2, 0, 1], 0));
    }

    #[tokio::test]
    async fn the_job_of_a_disconnected_client_frees_its_memory_at_once() {
        let (pool, client) = (FairPool::start("test", 1).unwrap(), VirtualTime::default());
        let _memory = fill_memory(&pool, &client).await;
        let request = Arc::new(());
        let held = Arc::clone(&request);
        assert!(pool.run(&client, move || (held, 0)).now_or_never().is_none());
        assert_eq!((Arc::strong_count(&request), pool.waiting_clients()), (1, 0));
    }
}
