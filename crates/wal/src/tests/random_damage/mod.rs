//! Randomized tests that damage the files of a stopped node.
//!
//! Several short histories each produce a data directory. Copies of it are damaged in different
//! ways and then opened. No corrupt byte may be served, everything not served must be reported,
//! partitions with no data in the damaged places must lose nothing, and all partitions must stay
//! usable.
//!
//! Two cases are out of scope. A segment and its index are never damaged together, because only the
//! index protects a batch's offset and leader epoch. And only one place in the WAL is damaged,
//! because recovery relies on a copy elsewhere.

mod check_served;
mod data_dir_image;
mod expected_wal_loss;
mod inject;

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::atomic::{AtomicU64, Ordering},
};

use tidelog_testkit::{by_size, seeds};

use self::{check_served::check, data_dir_image::DataDirImage, inject::damage};
use super::model::Random;

/// The number of differently damaged copies of each data directory.
const COPIES: u64 = 125;

#[test]
fn damaged_files_lose_only_their_own_records_and_the_log_stays_usable() {
    let rounds = seeds(0, by_size(60, 3000, 3000));
    let next = AtomicU64::new(rounds.start / COPIES);
    let work = || {
        let mut failures = Vec::new();
        loop {
            let history = next.fetch_add(1, Ordering::Relaxed);
            let copies = history * COPIES..(history + 1) * COPIES;
            if copies.start >= rounds.end {
                return failures;
            }
            let image = DataDirImage::make(history);
            let copies = copies.filter(|round| rounds.contains(round));
            failures.extend(copies.filter_map(|round| run(round, &image).err()));
        }
    };
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let failures: Vec<String> = std::thread::scope(|scope| {
        let workers: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
        workers.into_iter().flat_map(|worker| worker.join().expect("a history works")).collect()
    });
    let some = &failures[..failures.len().min(20)];
    assert!(failures.is_empty(), "{} failures, first {some:#?}", failures.len());
}

/// Damages and checks one copy of `image`. An error describes the violated guarantee.
fn run(round: u64, image: &DataDirImage) -> Result<(), String> {
    let mut random = Random::new(round);
    let mem = image.mem.fork();
    let damage = damage(&mem, &mut random);
    let checked = catch_unwind(AssertUnwindSafe(|| check(image, &mem, &damage, &mut random)));
    let checked = checked.unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        Err(format!("panicked: {}", text.unwrap_or_default()))
    });
    checked.map_err(|what| format!("TIDELOG_SEED={round}: {what} after {:?}", damage.sites))
}
