//! Shares the machine between the tests of one binary, by the nodes and JVMs that each starts.
//!
//! A test waits for its share before it starts its first process, and keeps it until it ends. It
//! never waits later, because its timeouts may be running then. A node that it adds later enlarges
//! its share at once, which delays the following tests.

use std::{
    cell::RefCell,
    num::NonZero,
    sync::{Arc, Condvar, LazyLock, Mutex, MutexGuard},
    thread,
};

/// A node takes one slot. It mostly waits for its peers, its clients or the disk.
const SLOTS_PER_CORE: usize = 5;
/// A JVM keeps a core busy while it starts.
const SLOTS_PER_JVM: usize = 3;

static MACHINE: LazyLock<Machine> = LazyLock::new(|| {
    let cores = thread::available_parallelism().map_or(1, NonZero::get);
    Machine::new(cores * SLOTS_PER_CORE)
});

thread_local! {
    /// Each test has a thread of its own, so its share is released when it ends.
    static TEST: RefCell<TestProcesses> = RefCell::default();
}

/// Announces how many JVMs the test will run at once. Call it before the test's first node. A
/// browser counts as a JVM, and a broker of Apache Kafka as two.
pub fn expect_jvms(count: usize) {
    TEST.with_borrow_mut(|test| test.jvms = test.jvms.max(count));
}

/// Returns whether the test is in a module `real_timeouts`. Such a test takes the whole machine.
pub(crate) fn has_real_timeouts(test_name: &str) -> bool {
    test_name.contains("real_timeouts::")
}

/// Returns the name of this thread's test, or `None` in a thread that a test has spawned.
pub(crate) fn test_name() -> Option<String> {
    let name = thread::current().name()?.to_owned();
    name.contains("::").then_some(name)
}

/// Takes the share for `count` more nodes. The harness does that for those that it starts.
pub fn take_share_for_nodes(count: usize) {
    TEST.with_borrow_mut(|test| test.take_share(test.nodes() + count));
}

/// Takes the share for one more node, which counts until the token is dropped.
pub(crate) fn add_node() -> NodeToken {
    take_share_for_nodes(1);
    TEST.with_borrow(|test| test.node_token.clone())
}

/// Takes the share for at least `count` JVMs.
///
/// # Panics
/// If the test has taken its share without any JVM, unless this is a full run. That adds JVMs to
/// some tests.
pub(crate) fn take_share_for_jvms(count: usize) {
    TEST.with_borrow_mut(|test| {
        let is_announced = test.share.is_none() || test.jvms > 0;
        assert!(
            is_announced || tidelog_testkit::is_full(),
            "this test starts a JVM after a node: call machine::expect_jvms at its beginning"
        );
        test.jvms = test.jvms.max(count);
        test.take_share(test.nodes());
    });
}

/// The number of its clones is the number of a test's nodes, wherever they are dropped.
#[derive(Clone, Default)]
pub(crate) struct NodeToken(Arc<()>);

#[derive(Default)]
struct TestProcesses {
    node_token: NodeToken,
    jvms: usize,
    share: Option<Share<'static>>,
}

impl TestProcesses {
    fn nodes(&self) -> usize {
        Arc::strong_count(&self.node_token.0) - 1
    }

    fn take_share(&mut self, nodes: usize) {
        // A spawned thread must not wait for the share that its own test holds.
        let Some(name) = test_name() else { return };
        let slots = if has_real_timeouts(&name) {
            MACHINE.slots
        } else {
            nodes + self.jvms * SLOTS_PER_JVM
        };
        match &mut self.share {
            Some(share) => share.grow_to(slots),
            None => self.share = Some(MACHINE.wait_for_share(slots)),
        }
    }
}

/// A number of slots, which are granted in the order of the requests.
pub struct Machine {
    slots: usize,
    usage: Mutex<Usage>,
    changed: Condvar,
}

#[derive(Default)]
struct Usage {
    slots: usize,
    requests: usize,
    grants: usize,
}

impl Machine {
    /// Creates an idle machine.
    #[must_use]
    pub fn new(slots: usize) -> Machine {
        Machine { slots, usage: Mutex::default(), changed: Condvar::new() }
    }

    /// Waits until the earlier requests are granted and so many slots are free. A request for more
    /// than the machine has waits until it is idle.
    pub fn wait_for_share(&self, slots: usize) -> Share<'_> {
        let mut usage = self.usage();
        let turn = usage.requests;
        usage.requests += 1;
        loop {
            let has_room = usage.slots == 0 || usage.slots + slots <= self.slots;
            if usage.grants == turn && has_room {
                break;
            }
            usage = self.changed.wait(usage).expect("no holder of the lock panics");
        }
        usage.grants += 1;
        usage.slots += slots;
        self.changed.notify_all();
        Share { machine: self, slots }
    }

    /// Returns the number of requests that wait.
    #[must_use]
    pub fn waiting(&self) -> usize {
        let usage = self.usage();
        usage.requests - usage.grants
    }

    fn usage(&self) -> MutexGuard<'_, Usage> {
        self.usage.lock().expect("no holder of the lock panics")
    }
}

/// Slots of a [`Machine`], which are released on drop.
pub struct Share<'a> {
    machine: &'a Machine,
    slots: usize,
}

impl Share<'_> {
    /// Enlarges the share without waiting, even beyond the machine's slots. It never shrinks.
    pub fn grow_to(&mut self, slots: usize) {
        let added = slots.saturating_sub(self.slots);
        self.machine.usage().slots += added;
        self.slots += added;
    }
}

impl Drop for Share<'_> {
    fn drop(&mut self) {
        self.machine.usage().slots -= self.slots;
        self.machine.changed.notify_all();
    }
}
