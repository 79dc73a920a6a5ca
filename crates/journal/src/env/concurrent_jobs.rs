//! Keeps several file operations in flight, which a disk with long round trips needs to reach its
//! throughput.
//!
//! The file system decides how jobs run. The real one uses threads that end with the call, so an
//! idle node has none. The in-memory one runs the jobs on the caller's thread, in a seeded order.

use std::{
    sync::{
        Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    thread::{self, Scope},
};

use tidelog_base::lock;

use super::FileSystem;

/// The most jobs worth running at once. At a millisecond for each operation, that exceeds what
/// network volumes allow.
pub const IN_FLIGHT_MAX: usize = 32;

/// Calls `job` for every item, up to `in_flight_max` at once and in any order. Returns the results
/// in the order of the items, once all jobs have ended. Jobs must not wait for each other.
pub fn concurrently<T: Send, R: Send>(
    fs: &dyn FileSystem,
    in_flight_max: usize,
    items: impl IntoIterator<Item = T>,
    job: impl Fn(T) -> R + Sync,
) -> Vec<R> {
    let slots: Vec<_> = items.into_iter().map(|item| Mutex::new((Some(item), None))).collect();
    fs.run_jobs(slots.len(), in_flight_max, &|index| {
        let (item, result) = &mut *lock(&slots[index]);
        *result = item.take().map(&job);
    });
    let results = slots.iter().map(|slot| lock(slot).1.take());
    results.map(|result| result.expect("the file system must run every job")).collect()
}

/// The jobs of one call, which its threads take in turn.
struct Jobs<'a> {
    count: usize,
    next: AtomicUsize,
    job: &'a (dyn Fn(usize) + Sync),
}

/// Runs the jobs on the caller's thread and on new ones, which inherit its name and priority.
pub(super) fn run_on_threads(count: usize, threads_max: usize, job: &(dyn Fn(usize) + Sync)) {
    if count.min(threads_max) <= 1 {
        return (0..count).for_each(job);
    }
    let jobs = Jobs { count, next: AtomicUsize::new(0), job };
    thread::scope(|scope| jobs.work(scope, threads_max));
}

impl Jobs<'_> {
    /// Each thread starts the next, so jobs that don't block finish before many threads exist.
    fn work<'scope>(&'scope self, scope: &'scope Scope<'scope, '_>, mut threads_left: usize) {
        loop {
            let index = self.next.fetch_add(1, Ordering::Relaxed);
            if index >= self.count {
                return;
            }
            if threads_left > 1 && index + 1 < self.count {
                let work = move || self.work(scope, threads_left - 1);
                // At the limit on threads, those that exist run the remaining jobs.
                let _ = thread::Builder::new().spawn_scoped(scope, work);
                threads_left = 1;
            }
            (self.job)(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, sync::Barrier};

    use super::*;
    use crate::env::{mem::MemFileSystem, os_file_system::StdFileSystem};

    #[test]
    fn the_real_file_system_runs_as_many_jobs_at_once_as_allowed() {
        let all_running = Barrier::new(4);
        let results = concurrently(&StdFileSystem, 4, 0..12, |item| {
            all_running.wait();
            (item, thread::current().id())
        });
        let (items, threads): (Vec<_>, std::collections::HashSet<_>) = results.into_iter().unzip();
        assert_eq!((items, threads.len()), ((0..12).collect(), 4));
    }

    #[test]
    fn the_in_memory_file_system_runs_jobs_in_every_order_and_repeatably() {
        let orders = || {
            let fs = MemFileSystem::new();
            let order = |round: usize| {
                fs.create_dir_all(round.to_string().as_ref()).unwrap();
                let order = Mutex::new(Vec::new());
                concurrently(&fs, 3, 0..3, |item| lock(&order).push(item));
                order.into_inner().unwrap()
            };
            (0..50).map(order).collect::<Vec<_>>()
        };
        assert_eq!(orders(), orders());
        assert_eq!(BTreeSet::from_iter(orders()).len(), 6);
    }
}
