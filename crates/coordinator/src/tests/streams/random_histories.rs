//! Random histories of an application whose threads crash, revoke late and miss responses, while
//! the topics change and the coordinator fails in the middle of its plans.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;

/// The process of each thread. Those at even indexes are static members.
const PROCESSES: [char; 6] = ['a', 'a', 'a', 'b', 'b', 'c'];

/// A stream thread. Like Java's, it reports its tasks only after a change or an error.
#[derive(Debug, Clone, Default)]
struct Thread {
    member_id: String,
    epoch: i32,
    running: TaskAssignment,
    received: TaskAssignment,
    reported: Option<TaskAssignment>,
}

struct Model {
    test: StreamsTest,
    threads: [Thread; PROCESSES.len()],
    starts: usize,
}

impl Model {
    fn new() -> Model {
        let test = StreamsTest::new("in=4 r=4 log=4", "in >r; <r +log");
        let mut model = Model { test, threads: Default::default(), starts: 0 };
        model.test.alter(|it| it.config.streams_num_standby_replicas = 1);
        PROCESSES.into_iter().enumerate().for_each(|(index, it)| model.start(index, it));
        model
    }

    fn act(&mut self, action: u8, index: usize, n: u32) {
        match action {
            0 => self.stop(index, LEAVE_EPOCH, PROCESSES[index]),
            1 => self.stop(index, STATIC_LEAVE_EPOCH, PROCESSES[n as usize]),
            2 if n < 2 => self.start(index, PROCESSES[index]),
            3 => self.test.group.advance(Duration::from_secs(1) * n * n),
            4 => self.test.alter(|it| it.config.streams_num_standby_replicas = n % 3),
            5 if n == 0 => self.test.alter(|it| it.set_topics("log")),
            5 => self.test.alter(|it| it.set_topics(&format!("in={n} r={n} log={n}"))),
            6 if n == 0 => self.test.reset_offsets(),
            6 => self.test.alter(|it| it.config.streams_initial_rebalance_delay_ms = n),
            7..=9 => drop(self.send(index)),
            10 | 11 => {
                let committed = self.test.group.log.len();
                drop(self.send(index));
                self.test.group.log.truncate(committed + n as usize);
                self.test.fail_over();
            }
            12..=16 => self.heartbeat(index),
            _ => self.revoke_and_heartbeat(index),
        }
    }

    fn start(&mut self, index: usize, process: char) {
        self.starts += 1;
        let member_id = format!("{process}{}", self.starts);
        self.threads[index] = Thread { member_id, ..Thread::default() };
    }

    fn stop(&mut self, index: usize, epoch: i32, next_process: char) {
        self.threads[index].epoch = if index.is_multiple_of(2) { epoch } else { LEAVE_EPOCH };
        drop(self.send(index));
        self.start(index, next_process);
    }

    /// Sends a heartbeat whose response the thread doesn't get yet.
    fn send(&mut self, index: usize) -> Result<StreamsHeartbeatResult, GroupError> {
        let thread = &mut self.threads[index];
        let owned = Some(&thread.running).filter(|it| thread.reported.as_ref() != Some(*it));
        let request = StreamsHeartbeat {
            instance_id: index.is_multiple_of(2).then(|| index.to_string()),
            active_tasks: owned.map(|it| it.active.clone()),
            standby_tasks: owned.map(|it| it.standby.clone()),
            warmup_tasks: owned.map(|_| Tasks::new()),
            task_offsets: owned.map(|it| held(it).into_iter().map(|task| (task, 1)).collect()),
            ..self.test.request(&thread.member_id, thread.epoch, "")
        };
        thread.reported = None;
        self.test.send(request)
    }

    fn revoke_and_heartbeat(&mut self, index: usize) {
        self.threads[index].running = self.threads[index].received.clone();
        self.heartbeat(index);
    }

    fn heartbeat(&mut self, index: usize) {
        let (result, thread) = (self.send(index), &mut self.threads[index]);
        match result {
            Ok(result) => {
                thread.epoch = result.member_epoch;
                thread.reported = Some(thread.running.clone());
                thread.received = result.assignment.unwrap_or(thread.received.clone());
                let Thread { running, received, .. } = thread;
                if running.active.is_subset(&received.active)
                    && held(running).is_subset(&held(received))
                {
                    *running = received.clone();
                }
            }
            Err(error) => {
                assert_ne!(error.code, ErrorCode::InvalidRequest, "{error:?}");
                *thread = Thread { member_id: thread.member_id.clone(), ..Thread::default() };
            }
        }
    }

    /// Checks what the members really run. A removed member is harmless, because it can't commit.
    fn check_safety(&mut self) {
        let members =
            BTreeSet::from_iter(self.test.describe().members.into_iter().map(|it| it.member_id));
        let (mut active, mut open) = (BTreeSet::new(), BTreeSet::new());
        for thread in self.threads.iter().filter(|it| members.contains(it.member_id.as_str())) {
            for task in &thread.running.active {
                assert!(active.insert(task), "{task} has two active owners");
            }
            for task in thread.running.active.iter().chain(&thread.running.standby) {
                assert!(open.insert((&thread.member_id[..1], task)), "a process has {task} twice");
            }
        }
    }

    /// Runs without faults until the crashed members have expired. No running one may expire.
    fn check_convergence(&mut self) {
        self.test.alter(|it| it.set_topics("in=4 r=4 log=4"));
        for round in 0..16 {
            for index in 0..PROCESSES.len() {
                let was_member = self.threads[index].epoch > 0;
                self.revoke_and_heartbeat(index);
                assert!(
                    round < 2 || !was_member || self.threads[index].epoch > 0,
                    "{index} expired"
                );
                self.check_safety();
            }
            self.test.group.advance(Duration::from_secs(5));
        }
        assert_eq!(self.test.describe().state, "Stable");
        let mut loads = self.threads.each_ref().map(|it| it.running.active.len());
        loads.sort_unstable();
        assert_eq!(loads, [1, 1, 1, 1, 2, 2]);
        let processes = BTreeSet::from_iter(self.threads.iter().map(|it| &it.member_id[..1])).len();
        let wanted = self.test.cluster.config.streams_num_standby_replicas as usize;
        let standbys: usize = self.threads.iter().map(|it| it.running.standby.len()).sum();
        assert_eq!(standbys, 4 * wanted.min(processes - 1));
    }
}

fn held(tasks: &TaskAssignment) -> Tasks {
    &tasks.active | &tasks.standby
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn no_task_is_held_twice_and_every_group_becomes_stable(
        steps in prop::collection::vec((0..32_u8, 0..PROCESSES.len(), 0..6_u32), 0..200),
    ) {
        let mut model = Model::new();
        for (action, index, number) in steps {
            model.act(action, index, number);
            model.check_safety();
        }
        model.check_convergence();
        let group = &mut model.test.group;
        group.advance(STREAMS_SESSION);
        group.call(GroupRequest::Delete { group_id: GROUP.into() });
        prop_assert_eq!((group.shard.memory_bytes(), compacted(&group.log)), (0, vec![]));
    }
}
