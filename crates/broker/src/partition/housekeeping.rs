//! Periodically stores the partitions' high watermarks and removes their idle producers.

use std::{io, sync::Arc, time::Duration};

use tidelog_wal::Wal;

use super::replica_manager::ReplicaManager;
use crate::common::timer_thread::TimerThread;

/// The time between two runs. Kafka stores its high watermarks as often.
const INTERVAL_MIN: Duration = Duration::from_secs(5);
/// A checkpoint lists every partition, so the interval grows from 20,000 partitions on.
const INTERVAL_PER_PARTITION: Duration = Duration::from_micros(250);
/// While memory is plentiful, only one in this many runs looks for expired producers.
const RUNS_PER_EXPIRY: u64 = 120;

/// Starts the housekeeping thread.
///
/// # Errors
/// Fails if the thread can't be spawned.
pub(crate) fn start(wal: Wal, replicas: Arc<ReplicaManager>) -> io::Result<TimerThread> {
    let mut runs: u64 = 0;
    TimerThread::start("housekeeping", INTERVAL_MIN, move || {
        runs += 1;
        wal.store_high_watermarks();
        let topics = Arc::clone(&replicas.topics());
        let partitions = || topics.iter().flat_map(|topic| topic.local_partitions());
        if replicas.producer_budget().is_evicting() || runs.is_multiple_of(RUNS_PER_EXPIRY) {
            partitions().for_each(|partition| partition.remove_idle_producers());
        }
        let count = u32::try_from(partitions().count()).unwrap_or(u32::MAX);
        INTERVAL_MIN.max(INTERVAL_PER_PARTITION * count)
    })
}
