//! Decides which of the queued disk reads starts next.
//!
//! Architecture invariant: pure. The current time is an argument.
//!
//! A group commit waits behind the reads in flight, so their bytes are limited. The class with the
//! fewest bytes in flight goes first, and each class may always have one read. A job that takes far
//! too long stops counting, so that the others pass it.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

/// The duration from which a job is worth another thread. A small read from the page cache takes
/// about as long as waking one.
const SLOW_JOB_MIN: Duration = Duration::from_micros(150);
/// A job that has run for this long is taken to wait for the disk, and no longer counts as using a
/// processor.
pub(crate) const BLOCKED_AFTER: Duration = Duration::from_millis(5);
/// A job is overdue after this time for each of its mebibytes.
const OVERDUE_AFTER: Duration = Duration::from_millis(100);
/// The threads that one class leaves to the other two, and to the reads from the page cache.
const RESERVED_THREADS: usize = 3;
/// The most searches in flight. The first one after a start may read many indexes.
const SEARCHES_MAX: usize = 8;

/// The readers that share the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadClass {
    /// Followers and coordinators, which writes and commits may wait for.
    Replica,
    /// Consumers, uploads and backups.
    Consumer,
    /// Lookups by timestamp.
    Search,
}

const CLASSES: [ReadClass; 3] = [ReadClass::Replica, ReadClass::Consumer, ReadClass::Search];

/// The limits on the jobs in flight.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReadLimits {
    pub(crate) bytes: u64,
    pub(crate) threads: usize,
    /// The limit on the jobs that don't wait for the disk.
    pub(crate) processors: usize,
}

/// A job, and the bytes that it is expected to read.
#[derive(Debug)]
pub(crate) struct QueuedRead<J> {
    pub(crate) class: ReadClass,
    pub(crate) bytes: u64,
    pub(crate) job: J,
}

/// What a job in flight may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadMode {
    Disk(ReadClass),
    /// It runs only if the page cache has its bytes, and otherwise returns to the queue.
    IfCached,
    /// It reads ahead. The next job probably wants the same bytes, so it waits.
    Ahead,
}

/// A job in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReadPermit {
    pub(crate) mode: ReadMode,
    bytes: u64,
    started: Instant,
}

/// The jobs that wait, and those in flight.
#[derive(Debug)]
pub(crate) struct ReadQueue<J> {
    /// The jobs of each class that are known to need the disk. They are older than those in `new`.
    uncached: [VecDeque<QueuedRead<J>>; 3],
    new: [VecDeque<QueuedRead<J>>; 3],
    in_flight: Vec<ReadPermit>,
    /// One bit for each of the latest jobs, set if it was slow.
    slow_jobs: u16,
    latest_class: usize,
}

impl<J> Default for ReadQueue<J> {
    fn default() -> ReadQueue<J> {
        let (uncached, new, in_flight) = Default::default();
        ReadQueue { uncached, new, in_flight, slow_jobs: u16::MAX, latest_class: 0 }
    }
}

impl<J> ReadQueue<J> {
    pub(crate) fn push(&mut self, read: QueuedRead<J>) {
        match read.class {
            ReadClass::Search => self.push_uncached(read),
            class => self.new[class as usize].push_back(read),
        }
    }

    pub(crate) fn push_uncached(&mut self, read: QueuedRead<J>) {
        self.uncached[read.class as usize].push_back(read);
    }

    pub(crate) fn waiting_in(&self, class: ReadClass) -> usize {
        self.uncached[class as usize].len() + self.new[class as usize].len()
    }

    pub(crate) fn waiting(&self) -> usize {
        CLASSES.into_iter().map(|class| self.waiting_in(class)).sum()
    }

    /// Returns the number of jobs that wait or are in flight.
    pub(crate) fn jobs(&self) -> usize {
        self.waiting() + self.in_flight.len()
    }

    /// Takes the next job that may start. Its permit must go to [`ReadQueue::finish`].
    pub(crate) fn start(
        &mut self,
        limits: ReadLimits,
        now: Instant,
    ) -> Option<(ReadPermit, QueuedRead<J>)> {
        let mode = self.next_mode(limits, now)?;
        let read = if let ReadMode::Disk(class) = mode {
            let oldest = self.uncached[class as usize].pop_front();
            oldest.or_else(|| self.new[class as usize].pop_front())?
        } else {
            self.new.iter_mut().find_map(VecDeque::pop_front)?
        };
        Some((self.permit(mode, read.bytes.max(1), now), read))
    }

    /// Permits reading ahead if there is no job.
    pub(crate) fn start_ahead(&mut self, now: Instant) -> Option<ReadPermit> {
        (self.jobs() == 0).then(|| self.permit(ReadMode::Ahead, 1, now))
    }

    pub(crate) fn finish(&mut self, permit: ReadPermit, now: Instant) {
        let index = self.in_flight.iter().position(|it| *it == permit);
        self.in_flight.swap_remove(index.expect("a finished read must have been in flight"));
        if matches!(permit.mode, ReadMode::Disk(_)) {
            self.slow_jobs = self.slow_jobs << 1 | u16::from(now - permit.started >= SLOW_JOB_MIN);
        }
    }

    /// Returns how the next job would run, if one may start now.
    pub(crate) fn next_mode(&self, limits: ReadLimits, now: Instant) -> Option<ReadMode> {
        let is_disk_bound = self.slow_jobs.count_ones() >= u16::BITS / 4;
        let uses_processor = |it: &&ReadPermit| {
            now - it.started < BLOCKED_AFTER && (!is_disk_bound || it.mode == ReadMode::IfCached)
        };
        let has_processor =
            self.in_flight.iter().filter(uses_processor).count() < limits.processors;
        if self.bytes_of(ReadMode::Ahead, now) > 0 || !(has_processor || is_disk_bound) {
            return None;
        }
        let may_check_cache = has_processor && self.new.iter().any(|jobs| !jobs.is_empty());
        let on_disk = self.next_class(limits, now).map(ReadMode::Disk);
        on_disk.or(may_check_cache.then_some(ReadMode::IfCached))
    }

    fn next_class(&self, limits: ReadLimits, now: Instant) -> Option<ReadClass> {
        let has_thread = |class: &ReadClass| {
            let own = self.in_flight.iter().filter(|it| it.mode == ReadMode::Disk(*class)).count();
            let is_spare = self.in_flight.len() + RESERVED_THREADS < limits.threads;
            own == 0 || is_spare && (*class != ReadClass::Search || own < SEARCHES_MAX)
        };
        let oldest =
            |it: ReadClass| self.uncached[it as usize].front().or(self.new[it as usize].front());
        let bytes = CLASSES.map(|class| self.bytes_of(ReadMode::Disk(class), now));
        // In a tie, the class of the latest job goes last.
        let in_turn = CLASSES.into_iter().cycle().skip(self.latest_class + 1).take(CLASSES.len());
        let candidates = in_turn.filter(has_thread).filter_map(oldest);
        let next = candidates.min_by_key(|read| bytes[read.class as usize])?;
        let fits = bytes.iter().sum::<u64>() + next.bytes <= limits.bytes;
        (fits || bytes[next.class as usize] == 0).then_some(next.class)
    }

    /// Returns the bytes of the jobs in flight that are not overdue.
    fn bytes_of(&self, mode: ReadMode, now: Instant) -> u64 {
        let counts = |it: &&ReadPermit| {
            it.mode == mode && now - it.started < OVERDUE_AFTER * it.bytes.div_ceil(1 << 20) as u32
        };
        self.in_flight.iter().filter(counts).map(|it| it.bytes).sum()
    }

    fn permit(&mut self, mode: ReadMode, bytes: u64, started: Instant) -> ReadPermit {
        if let ReadMode::Disk(class) = mode {
            self.latest_class = class as usize;
        }
        let permit = ReadPermit { mode, bytes, started };
        self.in_flight.push(permit);
        permit
    }
}

#[cfg(test)]
mod tests {
    use super::{ReadClass::*, *};

    const MIB: u64 = 1 << 20;
    const LIMITS: ReadLimits = ReadLimits { bytes: 2 * MIB, threads: 32, processors: 1 };

    fn queue(jobs: &[(ReadClass, u64, usize)]) -> ReadQueue<()> {
        let mut queue = ReadQueue::default();
        for &(class, bytes, count) in jobs {
            (0..count).for_each(|_| queue.push_uncached(QueuedRead { class, bytes, job: () }));
        }
        queue
    }

    /// Starts all that may start, and returns the number of jobs of each class.
    fn start_all(queue: &mut ReadQueue<()>, limits: ReadLimits, now: Instant) -> [usize; 3] {
        let mut counts = [0; 3];
        while let Some((_, read)) = queue.start(limits, now) {
            counts[read.class as usize] += 1;
        }
        counts
    }

    #[test]
    fn the_classes_share_the_bytes_and_threads_and_each_may_have_one_read() {
        for (jobs, expected) in [
            (&[(Consumer, MIB, 64)][..], [0, 2, 0]),
            (&[(Consumer, 9 * MIB, 64), (Replica, MIB, 4)], [1, 1, 0]),
            (&[(Consumer, MIB / 4, 64), (Replica, MIB / 8, 64)], [8, 4, 0]),
            (&[(Consumer, 1, 64)], [0, 29, 0]),
            (&[(Search, 1, 64), (Consumer, 1, 64)], [0, 21, 8]),
        ] {
            assert_eq!(start_all(&mut queue(jobs), LIMITS, Instant::now()), expected, "{jobs:?}");
        }
    }

    #[test]
    fn a_follower_does_not_wait_for_the_consumers_queue() {
        let (mut queue, now) = (queue(&[(Consumer, MIB, 64)]), Instant::now());
        start_all(&mut queue, LIMITS, now);
        queue.push(QueuedRead { class: Replica, bytes: MIB, job: () });
        assert_eq!(queue.next_mode(LIMITS, now), Some(ReadMode::Disk(Replica)));
    }

    #[test]
    fn cached_reads_pass_a_slow_job_at_once_and_others_when_it_is_overdue() {
        let (mut queue, now) = (queue(&[(Consumer, 2 * MIB, 2)]), Instant::now());
        assert_eq!(start_all(&mut queue, LIMITS, now), [0, 1, 0]);
        queue.push(QueuedRead { class: Consumer, bytes: MIB, job: () });
        assert_eq!(queue.start(LIMITS, now).unwrap().0.mode, ReadMode::IfCached);
        assert_eq!(start_all(&mut queue, LIMITS, now + OVERDUE_AFTER), [0, 0, 0]);
        assert_eq!(start_all(&mut queue, LIMITS, now + 2 * OVERDUE_AFTER), [0, 1, 0]);
    }

    #[test]
    fn quick_reads_take_turns_on_as_many_threads_as_there_are_processors() {
        for processors in [1, 6] {
            let (limits, now) = (ReadLimits { processors, ..LIMITS }, Instant::now());
            let mut queue = queue(&[(Consumer, 1, 64), (Replica, 1, 8)]);
            for class in [Consumer, Replica].repeat(8) {
                let (permit, read) = queue.start(limits, now).unwrap();
                assert_eq!(read.class, class);
                queue.finish(permit, now);
            }
            assert_eq!(start_all(&mut queue, limits, now), [0, processors, 0]);
            assert_eq!(start_all(&mut queue, limits, now + BLOCKED_AFTER), [0, processors, 0]);
        }
    }
}
