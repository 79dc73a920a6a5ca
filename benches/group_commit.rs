//! Benchmarks one WAL group commit, including its sync.

use std::time::{Duration, Instant};

use criterion::{Criterion, Throughput, criterion_group, criterion_main};

mod stepped_log;

fn group_commit(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("group_commit");
    let mut log = stepped_log::SteppedLog::new();
    for batches in [1, 32, 128] {
        group.throughput(Throughput::Elements(batches));
        group.bench_function(format!("{batches} batches of 100 x 100 bytes"), |bencher| {
            bencher.iter_custom(|groups| {
                let mut spent = Duration::ZERO;
                for _ in 0..groups {
                    let started = Instant::now();
                    log.enqueue(batches as usize);
                    log.commit();
                    spent += started.elapsed();
                    log.spill_if_due();
                }
                spent
            });
        });
    }
}

criterion_group!(benches, group_commit);
criterion_main!(benches);
