//! The assignor of Streams groups, which keeps each task near its state.
//!
//! The members are the threads of processes. Their numbers of active tasks differ by at most one,
//! and no process gets a task twice. Tasks, threads and processes are indexes here.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tidelog_types::streams_messages::{TaskAssignment, TaskId, TaskOffsets};

/// A task to assign.
pub(crate) struct TaskSpec {
    pub(crate) id: TaskId,
    /// Whether it has a changelog, and so gets standbys.
    pub(crate) is_stateful: bool,
}

/// What the assignor knows of a member.
pub(crate) struct ThreadSpec {
    pub(crate) process_id: Arc<str>,
    pub(crate) previous: Arc<TaskAssignment>,
    /// The state that the thread has found on its process's disk.
    pub(crate) offsets: Arc<TaskOffsets>,
}

/// A thread that has a task's state. The best one sorts first.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    source: StateSource,
    offset: Reverse<Option<i64>>,
    thread: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum StateSource {
    Active,
    Standby,
    Disk,
}

/// An assignment under construction.
struct Placement {
    /// The threads of each task. The first has the active task.
    holders: Vec<Vec<usize>>,
    process_of: Vec<usize>,
    /// The number of tasks of each thread.
    loads: Vec<usize>,
    processes: Vec<ProcessLoad>,
    /// Pairs of [`ProcessLoad::per_thread`] and the process.
    by_load: BTreeSet<(u64, usize)>,
    /// The number of tasks that every thread may have.
    quota: usize,
    /// How many more threads may exceed the quota by one.
    spare: usize,
}

#[derive(Clone, Default)]
struct ProcessLoad {
    tasks: u64,
    /// Pairs of a load and the thread.
    threads: BTreeSet<(usize, usize)>,
}

/// Returns the tasks of each thread. Too few processes mean fewer standbys.
pub(crate) fn assign(
    tasks: &[TaskSpec],
    threads: &[ThreadSpec],
    standbys: usize,
) -> Vec<TaskAssignment> {
    assert!(tasks.is_sorted_by(|a, b| a.id < b.id), "the tasks must be sorted and distinct");
    if threads.is_empty() {
        return Vec::new();
    }
    let candidates = candidates(tasks, threads);
    let mut placement = Placement::new(tasks.len(), threads);
    // In this order, a thread that must give up tasks keeps some of each subtopology.
    let mut order = Vec::from_iter(0..tasks.len());
    order.sort_by_key(|task| tasks[*task].id.partition);
    placement.set_quota(tasks.len());
    placement.keep(&order, &candidates, StateSource::Active, 1);
    // Stateful tasks have the first choice, because only their moves cost a restoration.
    order.retain(|task| tasks[*task].is_stateful);
    placement.place_near_state(&order, &candidates, 1);
    placement.place_by_load(0..tasks.len(), 1);

    let copies = placement.processes.len().min(1 + standbys);
    placement.set_quota(tasks.len() + order.len() * (copies - 1));
    placement.keep(&order, &candidates, StateSource::Standby, copies);
    placement.place_near_state(&order, &candidates, copies);
    placement.place_by_load(order.into_iter(), copies);

    let mut targets = vec![TaskAssignment::default(); threads.len()];
    for (task, holders) in tasks.iter().zip(placement.holders) {
        targets[holders[0]].active.insert(task.id.clone());
        for thread in &holders[1..] {
            targets[*thread].standby.insert(task.id.clone());
        }
    }
    targets
}

/// Returns the sorted candidates of each task.
fn candidates(tasks: &[TaskSpec], threads: &[ThreadSpec]) -> Vec<Vec<Candidate>> {
    let mut all = vec![Vec::new(); tasks.len()];
    for (thread, spec) in threads.iter().enumerate() {
        let states = (spec.previous.active.iter().map(|id| (id, StateSource::Active)))
            .chain(spec.previous.standby.iter().map(|id| (id, StateSource::Standby)))
            .chain(spec.offsets.keys().map(|id| (id, StateSource::Disk)));
        for (id, source) in states {
            if let Ok(task) = tasks.binary_search_by(|task| task.id.cmp(id)) {
                let offset = Reverse(spec.offsets.get(id).copied());
                all[task].push(Candidate { source, offset, thread });
            }
        }
    }
    all.iter_mut().for_each(|candidates| candidates.sort_unstable());
    all
}

impl Placement {
    fn new(task_count: usize, threads: &[ThreadSpec]) -> Placement {
        let mut indexes = BTreeMap::new();
        let process_of = Vec::from_iter(threads.iter().map(|thread| {
            let next = indexes.len();
            *indexes.entry(&thread.process_id).or_insert(next)
        }));
        let mut processes = vec![ProcessLoad::default(); indexes.len()];
        for (thread, process) in process_of.iter().enumerate() {
            processes[*process].threads.insert((0, thread));
        }
        Placement {
            holders: vec![Vec::new(); task_count],
            process_of,
            loads: vec![0; threads.len()],
            by_load: (0..processes.len()).map(|process| (0, process)).collect(),
            processes,
            quota: 0,
            spare: 0,
        }
    }

    /// Divides `total` tasks among the threads, including those that are already placed.
    fn set_quota(&mut self, total: usize) {
        self.quota = total / self.loads.len();
        let above = self.loads.iter().filter(|load| **load > self.quota).count();
        self.spare = (total % self.loads.len()).saturating_sub(above);
    }

    /// Leaves tasks with the threads that had them in the role `least` or a better one.
    fn keep(&mut self, tasks: &[usize], all: &[Vec<Candidate>], least: StateSource, copies: usize) {
        for &task in tasks {
            for candidate in all[task].iter().take_while(|it| it.source <= least) {
                self.offer(task, candidate.thread, copies);
            }
        }
    }

    /// Places tasks in the processes that have their state, which any thread there can open.
    fn place_near_state(&mut self, tasks: &[usize], all: &[Vec<Candidate>], copies: usize) {
        for &task in tasks {
            for Candidate { source, thread, .. } in &all[task] {
                if *source != StateSource::Disk {
                    self.offer(task, *thread, copies);
                }
                self.offer(task, self.idlest_thread(self.process_of[*thread]), copies);
            }
        }
    }

    /// Places the missing copies in the least loaded processes. A standby may exceed the quota,
    /// because the processes with room may already have its task.
    fn place_by_load(&mut self, tasks: impl Iterator<Item = usize>, copies: usize) {
        for task in tasks {
            for copy in self.holders[task].len()..copies {
                let mut idlest =
                    self.by_load.iter().map(|(_, process)| self.idlest_thread(*process));
                let thread = idlest.find(|thread| match copy {
                    0 => self.has_room(*thread),
                    _ => !self.is_in_process(task, *thread),
                });
                self.place(task, thread.expect("some thread must be able to take each task"));
            }
        }
    }

    fn offer(&mut self, task: usize, thread: usize, copies: usize) {
        let is_needed = self.holders[task].len() < copies;
        if is_needed && self.has_room(thread) && !self.is_in_process(task, thread) {
            self.place(task, thread);
        }
    }

    fn place(&mut self, task: usize, thread: usize) {
        assert!(!self.is_in_process(task, thread), "a process got task {task} twice");
        self.holders[task].push(thread);
        let load = self.loads[thread];
        let index = self.process_of[thread];
        self.loads[thread] += 1;
        self.spare = self.spare.saturating_sub(usize::from(load == self.quota));
        let process = &mut self.processes[index];
        assert!(self.by_load.remove(&(process.per_thread(), index)), "a process's load is stale");
        assert!(process.threads.remove(&(load, thread)), "a thread's load is stale");
        process.threads.insert((load + 1, thread));
        process.tasks += 1;
        self.by_load.insert((process.per_thread(), index));
    }

    fn has_room(&self, thread: usize) -> bool {
        self.loads[thread] < self.quota + usize::from(self.spare > 0)
    }

    fn is_in_process(&self, task: usize, thread: usize) -> bool {
        self.holders[task].iter().any(|holder| self.process_of[*holder] == self.process_of[thread])
    }

    fn idlest_thread(&self, process: usize) -> usize {
        self.processes[process].threads.first().expect("a process must have a thread").1
    }
}

impl ProcessLoad {
    /// Returns the tasks per thread as a fixed-point number.
    fn per_thread(&self) -> u64 {
        (self.tasks << 32) / self.threads.len() as u64
    }
}
