//! Decides from a seed which thread runs next, and keeps the clock.
//!
//! Shuttle runs all threads of one schedule as coroutines on one thread of the operating system.
//! It has no notion of time, so this scheduler tracks who waits, and until when.
//!
//! The runnable thread with the highest priority runs. At each step, it may draw a new priority.
//! So a thread can stop at any point for as long as the others have work.

use std::{
    cell::RefCell,
    panic::{self, AssertUnwindSafe},
    sync::mpsc::{SyncSender, sync_channel},
    thread,
    time::{Duration, Instant},
};

use shuttle::{
    Config, FailurePersistence, MaxSteps, Runner,
    scheduler::{Schedule, Scheduler, Task, TaskId},
};

use crate::tests::model::Random;

/// A timeout of at least this length is an idle timeout. No request may depend on one.
const IDLE_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// After this many steps, all threads get the highest priority. Otherwise threads that keep waking
/// each other could starve the one that they wait for.
const STARVED_STEPS_MAX: u64 = 10_000;
/// A schedule with more steps is taken to loop for ever.
const STEPS_MAX: u64 = 3_000_000;

thread_local! {
    static EXECUTION: RefCell<Option<Execution>> = const { RefCell::new(None) };
}

/// The state of the schedule that runs on this thread of the operating system.
struct Execution {
    random: Random,
    /// The running thread draws a new priority at one in so many steps.
    steps_per_draw: u64,
    step_duration: Duration,
    steps: u64,
    now: Instant,
    allows_idle_timeouts: bool,
    /// By shuttle's task id.
    threads: Vec<ScheduledThread>,
    running: usize,
    on_failure: SyncSender<Option<String>>,
}

struct ScheduledThread {
    priority: u64,
    wait: Wait,
    /// Whether the next [`park_timeout`] returns at once.
    is_unparked: bool,
}

/// What keeps a thread from running.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Wait {
    Nothing,
    /// It has found a lock held, and tries again after another thread's step.
    Lock,
    Unpark {
        deadline: Instant,
        is_idle: bool,
    },
}

/// Runs `scenario` and the threads that it starts under the schedule of `seed`. Returns the message
/// of the first panic, if there is one.
pub(super) fn run_schedule(
    seed: u64,
    scenario: impl Fn() + Send + Sync + 'static,
) -> Option<String> {
    let (sender, receiver) = sync_channel(1);
    thread::spawn(move || {
        EXECUTION.set(Some(Execution::new(seed, sender.clone())));
        let mut config = Config::new();
        config.failure_persistence = FailurePersistence::None;
        config.max_steps = MaxSteps::None;
        Runner::new(OneSchedule { has_run: false }, config).run(move || fail_on_panic(&scenario));
        sender.send(None).expect("the test waits");
    });
    receiver.recv().unwrap_or_else(|_| Some("the threads are in a deadlock".to_owned()))
}

/// Runs a thread's work, and ends the schedule if it panics.
pub(super) fn fail_on_panic(work: impl FnOnce()) {
    let Err(payload) = panic::catch_unwind(AssertUnwindSafe(work)) else { return };
    let message = match payload.downcast::<String>() {
        Ok(message) => *message,
        Err(payload) => payload.downcast_ref::<&str>().unwrap_or(&"a panic").to_string(),
    };
    with(|execution| execution.fail(message));
}

/// Returns whether the caller runs under a schedule.
pub(super) fn is_scheduled() -> bool {
    EXECUTION.with_borrow(Option::is_some)
}

/// Lets another thread run, if the caller runs under a schedule.
pub(super) fn switch() {
    if is_scheduled() && !thread::panicking() {
        wait_for(Wait::Nothing);
    }
}

/// Waits until the holder of a lock may have released it.
pub(super) fn wait_for_lock() {
    wait_for(Wait::Lock);
}

/// Waits for [`unpark`] or the timeout.
pub(super) fn park_timeout(timeout: Duration) {
    let take_token = |execution: &mut Execution| {
        std::mem::take(&mut execution.threads[execution.running].is_unparked)
    };
    switch();
    if !with(take_token) {
        wait_for(Wait::Unpark { deadline: now() + timeout, is_idle: timeout >= IDLE_TIMEOUT_MIN });
        with(take_token);
    }
}

pub(super) fn unpark(thread: usize) {
    switch();
    with(|execution| {
        let thread = &mut execution.threads[thread];
        thread.is_unparked = true;
        if matches!(thread.wait, Wait::Unpark { .. }) {
            thread.wait = Wait::Nothing;
        }
    });
}

pub(super) fn current_thread() -> usize {
    with(|execution| execution.running)
}

pub(super) fn now() -> Instant {
    with(|execution| execution.now)
}

/// Returns a number below `bound`, from the schedule's seed.
pub(super) fn random_below(bound: u64) -> u64 {
    with(|execution| execution.random.below(bound))
}

/// Waits for as long as this number of steps takes.
pub(super) fn sleep_steps(steps: u64) {
    let duration = with(|execution| execution.step_duration * steps as u32);
    wait_for(Wait::Unpark { deadline: now() + duration, is_idle: false });
}

/// Lets idle timeouts expire from now on, for work that no thread is notified of.
pub(super) fn allow_idle_timeouts() {
    with(|execution| execution.allows_idle_timeouts = true);
}

fn wait_for(wait: Wait) {
    with(|execution| execution.threads[execution.running].wait = wait);
    shuttle::thread::sleep(Duration::ZERO); // only switches
}

fn with<T>(access: impl FnOnce(&mut Execution) -> T) -> T {
    EXECUTION.with_borrow_mut(|execution| access(execution.as_mut().expect("a schedule runs")))
}

impl Execution {
    fn new(seed: u64, on_failure: SyncSender<Option<String>>) -> Execution {
        let mut random = Random::new(seed);
        Execution {
            steps_per_draw: [2, 8, 32, 128, 512][random.below(5) as usize],
            step_duration: Duration::from_micros([1, 10, 100][random.below(3) as usize]),
            random,
            steps: 0,
            now: Instant::now(),
            allows_idle_timeouts: false,
            threads: Vec::new(),
            running: 0,
            on_failure,
        }
    }

    /// Chooses the next thread from those that have not ended and don't wait for another's end.
    fn choose(&mut self, tasks: &[&Task]) -> usize {
        self.steps += 1;
        self.now += self.step_duration;
        if self.steps > STEPS_MAX {
            self.fail("the threads never come to an end".to_owned());
        }
        let newest = usize::from(tasks[tasks.len() - 1].id());
        while self.threads.len() <= newest {
            let priority = self.random.next();
            self.threads.push(ScheduledThread {
                priority,
                wait: Wait::Nothing,
                is_unparked: false,
            });
        }
        if self.random.below(self.steps_per_draw) == 0 {
            self.threads[self.running].priority = self.random.next();
        }
        if self.steps.is_multiple_of(STARVED_STEPS_MAX) {
            self.threads.iter_mut().for_each(|thread| thread.priority = u64::MAX);
        }
        let may_have_unlocked = self.threads[self.running].wait != Wait::Lock;
        loop {
            let mut chosen: Option<usize> = None;
            let mut next_timeout: Option<Instant> = None;
            for task in tasks {
                let index = usize::from(task.id());
                let thread = &mut self.threads[index];
                match thread.wait {
                    Wait::Nothing => {}
                    Wait::Lock if may_have_unlocked => thread.wait = Wait::Nothing,
                    Wait::Lock => continue,
                    Wait::Unpark { is_idle: true, .. } if !self.allows_idle_timeouts => continue,
                    Wait::Unpark { deadline, .. } if deadline <= self.now => {
                        thread.wait = Wait::Nothing;
                    }
                    Wait::Unpark { deadline, .. } => {
                        next_timeout = Some(next_timeout.map_or(deadline, |at| at.min(deadline)));
                        continue;
                    }
                }
                let priority = thread.priority;
                if chosen.is_none_or(|best| self.threads[best].priority < priority) {
                    chosen = Some(index);
                }
            }
            match (chosen, next_timeout) {
                (Some(chosen), _) => return chosen,
                (None, Some(deadline)) => self.now = deadline,
                (None, None) => self.fail(format!("no progress: {}", self.describe(tasks))),
            }
        }
    }

    fn describe(&self, tasks: &[&Task]) -> String {
        let wait_of = |task: &&Task| (task.name(), self.threads[usize::from(task.id())].wait);
        format!("{:?}", tasks.iter().map(wait_of).collect::<Vec<_>>())
    }

    /// Reports a failure, and stops all threads of the schedule for good. Unwinding them could
    /// block for ever: their destructors take locks that other stopped threads hold.
    fn fail(&self, message: String) -> ! {
        self.on_failure.send(Some(message)).expect("the test waits");
        loop {
            thread::park();
        }
    }
}

/// Shuttle's view of the [`Execution`].
struct OneSchedule {
    has_run: bool,
}

impl Scheduler for OneSchedule {
    fn new_execution(&mut self) -> Option<Schedule> {
        let is_first = !std::mem::replace(&mut self.has_run, true);
        is_first.then(Schedule::default)
    }

    fn next_task(&mut self, tasks: &[&Task], _: Option<TaskId>, _: bool) -> Option<TaskId> {
        with(|execution| {
            execution.running = execution.choose(tasks);
            Some(TaskId::from(execution.running))
        })
    }

    fn next_u64(&mut self) -> u64 {
        random_below(u64::MAX)
    }
}
