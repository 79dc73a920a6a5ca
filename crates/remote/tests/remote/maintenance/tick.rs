//! Tests how the controller owns its prefix, counts time, and begins points and sweeps.

use std::{collections::BTreeMap, time::Duration};

use proptest::{collection::vec, prelude::*};
use tidelog_remote::{
    maintenance::{
        PrefixState,
        tick::{
            Change, Claim, LastTick, Tick, TickEvent, TickEvent::*, TickFacts, TickState,
            TickState::*,
        },
    },
    point::Schedule,
};
use tidelog_types::{
    Uuid,
    remote_log::{KeptPoint, SweepEpoch},
};

use super::{TOKEN, claimed, object, strings};

const NEW_TOKEN: Uuid = Uuid([2; 16]);
const FOREIGN: Uuid = Uuid([9; 16]);
const NOW: Duration = Duration::from_secs(10);
/// An epoch lasts 400 ms, and a point is due every 400 ms.
const FACTS: TickFacts = TickFacts {
    schedule: Schedule { retention_ms: 1600 },
    is_in_data_dir: false,
    new_token: NEW_TOKEN,
    last_tick: None,
};

#[track_caller]
fn step(tick: &mut Tick, event: TickEvent, expected: TickState) {
    tick.on_event(event, NOW);
    assert_eq!(*tick.state(), expected);
}

/// Returns a tick that has found its own claim, and no later one.
fn owning(facts: TickFacts, state: &PrefixState) -> Tick {
    let mut tick = Tick::new(facts, Some(state.clone()));
    tick.on_event(ClaimRead(TOKEN), NOW);
    tick.on_event(ClaimMissing, NOW);
    tick
}

fn point(running_ms: u64) -> KeptPoint {
    KeptPoint { id: object(1, running_ms), running_ms, ..KeptPoint::default() }
}

/// Returns a state whose epoch has just begun, at the running time 2000.
fn with_points(points: Vec<KeptPoint>) -> PrefixState {
    PrefixState { running_ms: 2000, epoch_start_ms: 2000, points, ..claimed() }
}

fn committing(change: Change, next: &PrefixState) -> TickState {
    Committing { change, next: next.clone() }
}

fn fork_request(state: &PrefixState) -> TickState {
    committing(Change::ForkRequest, &PrefixState { is_fork_requested: true, ..state.clone() })
}

#[test]
fn a_new_prefix_holds_its_sources_and_is_claimed_before_leaders_may_upload() {
    let requested = PrefixState { is_fork_requested: true, ..claimed() };
    for present in [None, Some(requested)] {
        let tick = &mut Tick::new(TickFacts { is_in_data_dir: true, ..FACTS }, present);
        assert_eq!(*tick.state(), TakingPrefix);
        step(tick, StateChanged(PrefixState { is_claimed: false, ..claimed() }), HoldingSources);
        step(tick, Done, ClaimingPrefix(Claim { epoch: SweepEpoch(5), token: TOKEN }));
        let next = PrefixState { is_in_data_dir: true, ..claimed() };
        step(tick, ClaimRead(TOKEN), committing(Change::FirstClaim, &next));
        step(tick, Done, ReadingClaim(SweepEpoch(5)));
        step(tick, ClaimRead(TOKEN), ReadingNextClaim(SweepEpoch(6)));
    }
}

#[test]
fn a_cluster_forks_if_the_claim_of_this_epoch_or_the_next_has_another_token() {
    let pending = PrefixState { next_token: Some(NEW_TOKEN), ..claimed() };
    for (state, current, next, forks) in [
        (claimed(), ClaimRead(TOKEN), ClaimMissing, false),
        (claimed(), ClaimRead(FOREIGN), ClaimMissing, true),
        (claimed(), ClaimRead(TOKEN), ClaimRead(FOREIGN), true),
        (claimed(), ClaimMissing, ClaimRead(FOREIGN), true),
        (pending.clone(), ClaimRead(TOKEN), ClaimMissing, false),
        (pending.clone(), ClaimRead(TOKEN), ClaimRead(NEW_TOKEN), false),
        (pending, ClaimRead(TOKEN), ClaimRead(FOREIGN), true),
    ] {
        let tick = &mut Tick::new(FACTS, Some(state.clone()));
        tick.on_event(current, NOW);
        if forks {
            step(tick, next, fork_request(&state));
            step(tick, Done, ForkRequested);
        } else {
            step(tick, next, committing(Change::RunningTime, &state));
        }
    }
}

#[test]
fn a_cluster_forks_if_another_one_writes_a_claim_first() {
    let unclaimed = PrefixState { is_claimed: false, ..claimed() };
    let tick = &mut Tick::new(FACTS, Some(unclaimed.clone()));
    tick.on_event(Done, NOW);
    step(tick, ClaimRead(FOREIGN), fork_request(&unclaimed));

    let pending = PrefixState { next_token: Some(NEW_TOKEN), ..claimed() };
    let tick = &mut owning(FACTS, &pending);
    tick.on_event(Done, NOW);
    step(tick, ClaimRead(FOREIGN), fork_request(&pending));
}

#[test]
fn a_new_epoch_repairs_a_lost_claim_only_if_the_store_has_the_other_objects() {
    let pending = PrefixState { next_token: Some(NEW_TOKEN), ..claimed() };
    for (event, expected) in [
        (ContentsFound, committing(Change::RunningTime, &pending)),
        (ContentsMissing, WrongStore(SweepEpoch(5))),
    ] {
        let tick = &mut Tick::new(FACTS, Some(claimed()));
        step(tick, ClaimMissing, ReadingNextClaim(SweepEpoch(6)));
        step(tick, ClaimMissing, CheckingContents);
        step(tick, event, expected);
    }
}

#[test]
fn only_time_between_two_ticks_of_one_controller_counts_and_at_most_an_epoch() {
    for (last_running_ms, elapsed_ms, running_ms, next_token) in [
        (2000, 399, 2399, None),
        (2000, 400, 2400, Some(NEW_TOKEN)),
        (2000, 9000, 2400, Some(NEW_TOKEN)),
        (1999, 300, 2000, None),
    ] {
        let at = NOW - Duration::from_millis(elapsed_ms);
        let last_tick = Some(LastTick { running_ms: last_running_ms, at });
        let facts = TickFacts { last_tick, is_in_data_dir: true, ..FACTS };
        let mut tick = owning(facts, &with_points(Vec::new()));
        let next =
            PrefixState { running_ms, next_token, is_in_data_dir: true, ..with_points(Vec::new()) };
        assert_eq!(*tick.state(), committing(Change::RunningTime, &next));
        assert_eq!(tick.last_tick(), last_tick);
        tick.on_event(Done, NOW * 2);
        assert_eq!(tick.last_tick(), Some(LastTick { running_ms, at: NOW }));
    }
}

#[test]
fn an_epoch_is_committed_only_after_its_claim_exists_with_the_committed_token() {
    let token = Uuid([3; 16]);
    let begun = PrefixState { epoch: SweepEpoch(6), token, ..with_points(vec![point(2000)]) };
    let state = PrefixState {
        next_token: Some(token),
        epoch_start_ms: 0,
        ..with_points(vec![point(2000)])
    };
    let tick = &mut owning(FACTS, &state);
    step(tick, Done, ClaimingNextEpoch(Claim { epoch: SweepEpoch(6), token }));
    step(tick, ClaimRead(token), committing(Change::NextEpoch, &begun));
    step(tick, Done, Ended);
}

#[test]
fn a_fork_ends_before_the_next_point_or_sweep() {
    let idle = with_points(Vec::new());
    for state in [
        PrefixState { sources: strings(["old"]), ..idle.clone() },
        PrefixState { finished_holds: strings(["old/holds/new"]), ..idle.clone() },
    ] {
        let tick = &mut owning(FACTS, &state);
        step(tick, Done, FinishingFork);
        step(tick, StateChanged(with_points(vec![point(2000)])), Ended);
    }
}

#[test]
fn each_point_becomes_the_base_of_one_sweep_once_it_is_as_old_as_the_retention() {
    let tick = &mut owning(FACTS, &with_points([0, 400, 1600].map(point).into()));
    let mut state = with_points([400, 1600].map(point).into());
    assert_eq!(*tick.state(), committing(Change::RunningTime, &state));
    step(tick, Done, WritingPoint);
    state.points.push(point(2000));
    step(tick, PointWritten(point(2000)), committing(Change::NewPoint, &state));
    step(tick, Done, Sweeping(point(400)));
    state.points[0].is_swept = true;
    step(tick, Done, committing(Change::BaseSwept, &state));
    step(tick, Done, Ended);

    step(&mut owning(FACTS, &state), Done, Ended);
    step(&mut owning(FACTS, &with_points([401, 1601].map(point).into())), Done, Ended);
}

/// The metadata and the claims of a cluster that has its prefix to itself.
struct Cluster {
    committed: PrefixState,
    claims: BTreeMap<SweepEpoch, Uuid>,
}

impl Cluster {
    fn perform(&mut self, state: &TickState) -> Option<TickEvent> {
        let running_ms = self.committed.running_ms;
        Some(match state {
            HoldingSources => Done,
            ClaimingPrefix(claim) | ClaimingNextEpoch(claim) => {
                ClaimRead(*self.claims.entry(claim.epoch).or_insert(claim.token))
            }
            ReadingClaim(epoch) | ReadingNextClaim(epoch) => {
                self.claims.get(epoch).map_or(ClaimMissing, |token| ClaimRead(*token))
            }
            WritingPoint => PointWritten(point(running_ms)),
            Sweeping(base) => {
                assert!(base.running_ms + 1600 <= running_ms, "{base:?} is too young");
                Done
            }
            Committing { next, .. } => {
                self.committed = next.clone();
                Done
            }
            Ended => return None,
            state => panic!("a cluster that is alone is in {state:?}"),
        })
    }
}

proptest! {
    /// Each tick has a delay, and a number of actions after which its controller dies.
    #[test]
    fn controllers_that_die_at_any_step_never_fork_and_always_name_an_existing_claim(
        ticks in vec((0..600_u64, 1..20_usize), 1..60),
    ) {
        let committed = PrefixState { is_claimed: false, ..claimed() };
        let mut cluster = Cluster { committed, claims: BTreeMap::new() };
        let mut now = Duration::ZERO;
        let mut last_tick = None;
        for (number, (delay_ms, actions)) in (10..).zip(ticks) {
            now += Duration::from_millis(delay_ms);
            let facts = TickFacts { new_token: Uuid([number; 16]), last_tick, ..FACTS };
            let mut tick = Tick::new(facts, Some(cluster.committed.clone()));
            last_tick = None;
            for _ in 0..actions {
                match cluster.perform(tick.state()) {
                    Some(event) => tick.on_event(event, now),
                    None => last_tick = tick.last_tick(),
                }
                let PrefixState { is_claimed, epoch, token, running_ms, .. } = cluster.committed;
                prop_assert!(!is_claimed || cluster.claims.get(&epoch) == Some(&token));
                prop_assert!(u128::from(running_ms) <= now.as_millis());
            }
        }
    }
}
