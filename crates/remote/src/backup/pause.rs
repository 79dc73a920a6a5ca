//! The pause in which all leaders take their cuts, on the controller and on each node.
//!
//! No leader resumes before every leader has its cut. So if a record in some cut was written after
//! another one was acknowledged or read, that one is in its cut too.
//!
//! Nothing here is durable. If the controller dies, each node resumes alone after the timeout, and
//! drops its cuts. If a node dies or is slow, the controller pauses all nodes again with twice the
//! timeout. After [`TIMEOUT_MAX`] it does without that node, and the point is partial.

use std::{collections::BTreeSet, mem, time::Duration};

use tidelog_types::BrokerId;

/// The first timeout of a pause.
pub const TIMEOUT_MIN: Duration = Duration::from_millis(50);
/// The longest time for which a node pauses.
pub const TIMEOUT_MAX: Duration = Duration::from_millis(400);

/// The controller's tries to pause all leaders at once. Each is `Pausing`, and then `Resuming`.
#[derive(Debug)]
pub struct ClusterPause {
    leaders: BTreeSet<BrokerId>,
    timeout: Duration,
    state: PauseState,
}

#[derive(Debug)]
enum PauseState {
    NotStarted,
    Pausing,
    Resuming { paused: BTreeSet<BrokerId>, took: Duration },
    Ended,
}

/// What the controller must do next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Pause all leaders under a new attempt id. The result is [`Event::Paused`].
    Pause {
        /// The time after which a node resumes alone.
        timeout: Duration,
        /// How long the controller waits for the responses. It leaves time to resume the nodes.
        response_timeout: Duration,
    },
    /// Resume these nodes. The result is [`Event::Resumed`].
    Resume(BTreeSet<BrokerId>),
    /// Continue with the cuts of the last attempt id.
    Finish {
        /// The nodes on which the pause has ended after it had begun on all of them.
        nodes: BTreeSet<BrokerId>,
        /// The first timeout for the next point.
        next_timeout: Duration,
    },
}

/// The start of the pause, or the result of an [`Action`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// The controller needs a pause.
    Started,
    /// All nodes have responded, or timed out.
    Paused {
        /// Those that have taken their cuts in time.
        nodes: BTreeSet<BrokerId>,
        /// The time since the requests were sent.
        took: Duration,
    },
    /// These nodes were still paused when the request to resume arrived.
    Resumed(BTreeSet<BrokerId>),
}

/// One node's cuts `C` for the newest attempt.
#[derive(Debug, Default)]
pub enum NodePause<C> {
    /// The node has no cuts.
    #[default]
    Idle,
    /// The leaders acknowledge nothing beyond their cuts.
    Paused {
        /// The controller's id of the attempt.
        attempt: u64,
        /// The cuts.
        cuts: C,
    },
    /// The controller has ended the pause, and the cuts wait for its request to copy them.
    Resumed {
        /// The controller's id of the attempt.
        attempt: u64,
        /// The cuts.
        cuts: C,
    },
}

/// The node has no cuts of the attempt, or has resumed alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the node has abandoned this restore point")]
pub struct VoidAttempt;

impl ClusterPause {
    /// Creates a pause that waits for [`Event::Started`]. `timeout` is that of its first try.
    #[must_use]
    pub fn new(leaders: BTreeSet<BrokerId>, timeout: Duration) -> ClusterPause {
        ClusterPause { leaders, timeout, state: PauseState::NotStarted }
    }

    /// Takes the result of the last action, and returns the next one.
    pub fn on_event(&mut self, event: Event) -> Action {
        let action = match (mem::replace(&mut self.state, PauseState::Ended), event) {
            (PauseState::NotStarted, Event::Started) => self.pause(),
            (PauseState::Pausing, Event::Paused { nodes, took }) => {
                self.state = PauseState::Resuming { paused: nodes.clone(), took };
                Action::Resume(nodes)
            }
            (PauseState::Resuming { paused, took }, Event::Resumed(nodes)) => {
                assert!(nodes.is_subset(&paused), "of {nodes:?}, only {paused:?} have their cuts");
                self.on_resumed(nodes, took)
            }
            (state, event) => panic!("a pause in {state:?} got {event:?}"),
        };
        self.check_invariants();
        action
    }

    /// Asserts that only leaders pause, and never for longer than [`TIMEOUT_MAX`].
    pub fn check_invariants(&self) {
        assert!(self.timeout <= TIMEOUT_MAX, "a pause would last {:?}", self.timeout);
        if let PauseState::Resuming { paused, .. } = &self.state {
            assert!(paused.is_subset(&self.leaders), "some of {paused:?} lead nothing");
        }
    }

    fn on_resumed(&mut self, nodes: BTreeSet<BrokerId>, took: Duration) -> Action {
        if nodes == self.leaders {
            return Action::Finish {
                nodes,
                next_timeout: (took * 4).clamp(TIMEOUT_MIN, TIMEOUT_MAX),
            };
        }
        if self.timeout == TIMEOUT_MAX {
            return Action::Finish { nodes, next_timeout: TIMEOUT_MIN };
        }
        self.timeout = (self.timeout * 2).min(TIMEOUT_MAX);
        self.pause()
    }

    fn pause(&mut self) -> Action {
        self.state = PauseState::Pausing;
        Action::Pause { timeout: self.timeout, response_timeout: self.timeout * 3 / 4 }
    }
}

impl<C> NodePause<C> {
    /// Handles the controller's request to resume. Returns the cuts whose pause must end.
    ///
    /// # Errors
    /// If the attempt is void.
    pub fn resume(&mut self, id: u64) -> Result<&C, VoidAttempt> {
        *self = match mem::take(self) {
            NodePause::Paused { attempt, cuts } if attempt == id => {
                NodePause::Resumed { attempt, cuts }
            }
            unchanged => unchanged,
        };
        match self {
            NodePause::Resumed { attempt, cuts } if *attempt == id => Ok(cuts),
            _ => Err(VoidAttempt),
        }
    }

    /// Handles the controller's request to copy, and gives up the cuts.
    ///
    /// # Errors
    /// If the attempt is void, or was not resumed.
    pub fn take_for_copy(&mut self, id: u64) -> Result<C, VoidAttempt> {
        match mem::take(self) {
            NodePause::Resumed { attempt, cuts } if attempt == id => Ok(cuts),
            unchanged => {
                *self = unchanged;
                Err(VoidAttempt)
            }
        }
    }

    /// Voids an attempt that the controller has not resumed in time. Returns its cuts.
    pub fn on_pause_timeout(&mut self, id: u64) -> Option<C> {
        match mem::take(self) {
            NodePause::Paused { attempt, cuts } if attempt == id => Some(cuts),
            unchanged => {
                *self = unchanged;
                None
            }
        }
    }

    /// Voids an attempt whose copy the controller has not requested in time. Returns its cuts.
    pub fn on_copy_timeout(&mut self, id: u64) -> Option<C> {
        match self.take_for_copy(id) {
            Ok(cuts) => Some(cuts),
            Err(VoidAttempt) => self.on_pause_timeout(id),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::backup::examples::nodes;

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    fn started(timeout_ms: u64) -> ClusterPause {
        let mut pause = ClusterPause::new(nodes(&[1, 2]), ms(timeout_ms));
        let response_timeout = ms(timeout_ms) * 3 / 4;
        let expected = Action::Pause { timeout: ms(timeout_ms), response_timeout };
        assert_eq!(pause.on_event(Event::Started), expected);
        pause
    }

    fn try_once(pause: &mut ClusterPause, paused: &[i32], resumed: &[i32], took_ms: u64) -> Action {
        let action = pause.on_event(Event::Paused { nodes: nodes(paused), took: ms(took_ms) });
        assert_eq!(action, Action::Resume(nodes(paused)));
        pause.on_event(Event::Resumed(nodes(resumed)))
    }

    #[test]
    fn no_leader_resumes_before_all_have_paused_and_the_next_timeout_follows_the_round_trip() {
        for (took_ms, next_ms) in [(1, 50), (13, 52), (99, 396), (101, 400)] {
            let finish = Action::Finish { nodes: nodes(&[1, 2]), next_timeout: ms(next_ms) };
            assert_eq!(try_once(&mut started(400), &[1, 2], &[1, 2], took_ms), finish);
        }
    }

    #[test]
    fn a_node_that_pauses_late_or_resumes_alone_voids_the_attempt() {
        for (timeout_ms, paused, next_ms) in
            [(60, &[1][..], 120), (60, &[1, 2], 120), (399, &[1], 400)]
        {
            let again =
                Action::Pause { timeout: ms(next_ms), response_timeout: ms(next_ms / 4 * 3) };
            assert_eq!(try_once(&mut started(timeout_ms), paused, &[1], 30), again);
        }
    }

    #[test]
    fn after_the_longest_pause_the_point_does_without_the_slow_nodes() {
        let finish = Action::Finish { nodes: nodes(&[2]), next_timeout: ms(50) };
        assert_eq!(try_once(&mut started(400), &[1, 2], &[2], 300), finish);
    }

    #[test]
    #[should_panic(expected = "have their cuts")]
    fn a_resumed_node_without_cuts_fails_the_assertion() {
        try_once(&mut started(50), &[1], &[1, 2], 1);
    }

    #[test]
    #[should_panic(expected = "lead nothing")]
    fn a_paused_node_that_was_not_asked_fails_the_assertion() {
        try_once(&mut started(50), &[3], &[], 1);
    }

    #[test]
    fn a_node_copies_its_cuts_once_and_only_after_the_controller_has_resumed_it() {
        let mut node = NodePause::Paused { attempt: 7, cuts: "cuts" };
        assert_eq!(node.take_for_copy(7), Err(VoidAttempt));
        assert_eq!(node.resume(8), Err(VoidAttempt));
        assert_eq!(node.take_for_copy(7), Err(VoidAttempt));
        assert_eq!(node.resume(7), Ok(&"cuts"));
        assert_eq!(node.resume(7), Ok(&"cuts"));
        assert_eq!(node.resume(8), Err(VoidAttempt));
        assert_eq!(node.on_pause_timeout(7), None);
        assert_eq!(node.take_for_copy(8), Err(VoidAttempt));
        assert_eq!(node.take_for_copy(7), Ok("cuts"));
        assert_eq!(node.take_for_copy(7), Err(VoidAttempt));
        assert_eq!(VoidAttempt.to_string(), "the node has abandoned this restore point");
    }

    #[test]
    fn a_timeout_voids_only_its_own_attempt() {
        let paused = || NodePause::Paused { attempt: 7, cuts: "cuts" };
        let resumed = || NodePause::Resumed { attempt: 7, cuts: "cuts" };
        type Timeout = fn(&mut NodePause<&'static str>, u64) -> Option<&'static str>;
        for (mut node, timeout) in [
            (paused(), NodePause::on_pause_timeout as Timeout),
            (paused(), NodePause::on_copy_timeout),
            (resumed(), NodePause::on_copy_timeout),
        ] {
            assert_eq!(timeout(&mut node, 6), None);
            assert_eq!(timeout(&mut node, 7), Some("cuts"));
            assert_eq!(node.resume(7), Err(VoidAttempt));
        }
    }

    proptest! {
        /// Each try has a bit for each node that pauses in time, and for each that is then resumed.
        #[test]
        fn a_pause_ends_within_four_tries_with_the_nodes_of_its_last_one(
            timeout_ms in 50..=400_u64,
            tries in prop::array::uniform4((0..4, 0..4)),
        ) {
            let members = |bits: i32| Vec::from_iter((1..=2).filter(|id| bits & id != 0));
            let mut pause = started(timeout_ms);
            let has_finished = tries.into_iter().any(|(paused, resumed)| {
                let resumed = members(paused & resumed);
                let was_longest = pause.timeout == TIMEOUT_MAX;
                let action = try_once(&mut pause, &members(paused), &resumed, 1);
                let finish = Action::Finish { nodes: nodes(&resumed), next_timeout: TIMEOUT_MIN };
                assert_eq!(action == finish, was_longest || resumed.len() == 2);
                action == finish
            });
            prop_assert!(has_finished);
        }
    }
}
