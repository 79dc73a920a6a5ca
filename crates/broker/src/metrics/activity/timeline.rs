//! A value over the last six hours. Only changes are stored, so an idle node stores almost nothing.

use std::collections::VecDeque;

use tidelog_protocol::extensions::activity::Window;

/// A window reaches a little further back than its length, because it ends at a whole step.
const STEPS_KEPT: i64 = Window::STEPS + 2;

/// The changes of a value, each with its time in seconds.
#[derive(Debug, Clone, Default)]
pub(super) struct Timeline<T> {
    /// The last change in each coarse step before `recent`.
    older: VecDeque<(i64, T)>,
    /// Every change in the fine window, and the last one before it.
    recent: VecDeque<(i64, T)>,
}

impl<T: PartialEq> Timeline<T> {
    /// Records the value at `now_s`. If the clock was set back, it replaces the later changes.
    pub fn record(&mut self, now_s: i64, value: T) {
        for changes in [&mut self.recent, &mut self.older] {
            changes.truncate(changes.partition_point(|(time_s, _)| *time_s < now_s));
        }
        if self.recent.back().is_none_or(|(_, last)| *last != value) {
            self.recent.push_back((now_s, value));
        }
        let step = |time_s: i64| (time_s - 1) / Window::COARSE_STEP_S;
        while let Some(change) = pop_expired(&mut self.recent, now_s, Window::FINE_STEP_S) {
            self.older.pop_back_if(|(time_s, _)| step(*time_s) == step(change.0));
            self.older.push_back(change);
        }
        while pop_expired(&mut self.older, now_s, Window::COARSE_STEP_S).is_some() {}
    }

    /// Returns the last change at or before `time_s`.
    pub fn at(&self, time_s: i64) -> Option<&(i64, T)> {
        [&self.recent, &self.older].into_iter().find_map(|changes| {
            changes.get(changes.partition_point(|change| change.0 <= time_s).checked_sub(1)?)
        })
    }
}

/// Removes the first change if the second one also precedes the window with this step.
fn pop_expired<T>(changes: &mut VecDeque<(i64, T)>, now_s: i64, step_s: i64) -> Option<(i64, T)> {
    changes.get(1).filter(|(time_s, _)| *time_s <= now_s - STEPS_KEPT * step_s)?;
    changes.pop_front()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_windows_stay_exact_in_bounded_memory() {
        let mut timeline = Timeline::default();
        for now_s in (5..=100_000).step_by(5) {
            timeline.record(now_s, now_s);
        }
        for step_s in [Window::FINE_STEP_S, Window::COARSE_STEP_S] {
            for time_s in Window::before(100_000, step_s).ends().flat_map(|it| [it - step_s, it]) {
                assert_eq!(timeline.at(time_s), Some(&(time_s, time_s)));
            }
        }
        assert!(timeline.recent.len() + timeline.older.len() < 2 * STEPS_KEPT as usize);
    }

    #[test]
    fn a_constant_is_stored_once_and_a_clock_may_go_back() {
        let mut timeline = Timeline::default();
        (10..100_000).for_each(|now_s| timeline.record(now_s, 'a'));
        assert_eq!((timeline.at(9), timeline.at(99_999)), (None, Some(&(10, 'a'))));
        timeline.record(100_000, 'b');
        timeline.record(50, 'c');
        assert_eq!(timeline.recent, [(10, 'a'), (50, 'c')]);
    }
}
