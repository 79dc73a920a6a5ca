//! Chooses the restore point that an operator means, although clocks may have been wrong.

use tidelog_types::backup::PointName;

/// The restore point for a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Choice {
    /// The point, unless none is old enough.
    pub point: Option<PointName>,
    /// The newest point that only claims to be old enough.
    pub doubtful: Option<PointName>,
}

/// Chooses among points in the order of their sequence numbers: the newest, or the one of exactly
/// this time, or the last complete one before it.
///
/// A point whose time is below that of an earlier one may have been taken after `at_ms`, so only
/// its exact time chooses it. A time after `now_ms` is wrong itself, and casts no such doubt,
/// unless `at_ms` suggests that `now_ms` is behind.
#[must_use]
pub fn choose(names: &[PointName], at_ms: Option<i64>, now_ms: i64) -> Choice {
    let Some(at_ms) = at_ms else { return Choice { point: names.last().copied(), doubtful: None } };
    if let Some(&exact) = names.iter().rfind(|name| name.time_ms == at_ms) {
        return Choice { point: Some(exact), doubtful: None };
    }
    let mut choice = Choice::default();
    // The highest plausible time of the points so far.
    let mut reached_ms = i64::MIN;
    for &name in names {
        if name.is_complete && name.time_ms < at_ms {
            if name.time_ms >= reached_ms {
                choice = Choice { point: Some(name), doubtful: None };
            } else {
                choice.doubtful = Some(name);
            }
        }
        if name.time_ms <= now_ms || now_ms < at_ms {
            reached_ms = reached_ms.max(name.time_ms);
        }
    }
    choice
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the times of the choice at the time 100. A point with an odd time is partial.
    fn chosen(times: &[i64], at_ms: Option<i64>) -> [Option<i64>; 2] {
        let name = |&time_ms: &i64| PointName {
            time_ms,
            is_complete: time_ms % 2 == 0,
            ..PointName::default()
        };
        let choice = choose(&Vec::from_iter(times.iter().map(name)), at_ms, 100);
        [choice.point, choice.doubtful].map(|name| name.map(|name| name.time_ms))
    }

    #[test]
    fn a_time_chooses_a_partial_point_only_if_it_is_exactly_that_of_the_point() {
        for (at_ms, expected) in [
            (None, Some(41)),
            (Some(9), None),
            (Some(10), Some(10)),
            (Some(21), Some(21)),
            (Some(29), Some(10)),
            (Some(99), Some(30)),
        ] {
            assert_eq!(chosen(&[10, 21, 30, 41], at_ms), [expected, None], "{at_ms:?}");
        }
    }

    #[test]
    fn a_wrong_clock_never_makes_a_time_choose_a_later_point() {
        for (times, at_ms, expected) in [
            (&[10, 20, 4, 6, 40][..], 15, [Some(10), Some(6)]),
            (&[10, 20, 4, 6, 40], 30, [Some(20), Some(6)]),
            (&[10, 20, 4, 6, 40], 8, [None, Some(6)]),
            (&[10, 20, 4, 6, 40], 4, [Some(4), None]),
            (&[10, 20, 4, 6, 40], 50, [Some(40), None]),
            (&[10, 21, 14], 15, [Some(10), Some(14)]),
            (&[10, 9998, 30, 40], 35, [Some(30), None]),
            (&[110, 120, 90], 115, [Some(110), Some(90)]),
        ] {
            assert_eq!(chosen(times, Some(at_ms)), expected, "{at_ms} in {times:?}");
        }
    }
}
