//! What follows where segments turn out to be damaged, whoever reads them.

use std::ops::Range;

use tidelog_journal::lock;
use tidelog_types::Offset;

use crate::{
    error::ReadError,
    partition::LogState,
    segment::{Whereabouts, base_of},
    shard::{LogInner, Shard, partition_dir},
};

/// Damaged ranges of one partition that reads add to; others are found anew after a start.
const REMEMBERED_MAX: usize = 1000;

impl Shard {
    /// Segments could not be read. `cuts` is the partition's count of cuts from before that.
    pub(crate) fn report(&self, log: &LogInner, cuts: u64, error: &ReadError) {
        match error {
            ReadError::Damaged { range } => {
                let all = log.reader().map(|reader| reader.with_lost_end(range));
                self.report_damage(log, cuts, all.as_ref().unwrap_or(range));
            }
            ReadError::Io { path, source } => {
                let base = base_of(path).unwrap_or_default();
                if log.note_reported(base..base) {
                    tracing::error!(
                        partition = self.config.names.partition(log.id),
                        file = %path.display(),
                        error = %source,
                        "cannot read a segment"
                    );
                }
            }
            _ => {}
        }
    }

    /// Says it once for each range, not for each read that meets it, and has the next start know.
    fn report_damage(&self, log: &LogInner, cuts: u64, range: &Range<Offset>) {
        let mut state = log.state();
        let is_new = state.cuts == cuts && remember(&mut state, range);
        drop(state);
        if is_new {
            lock(&self.damaged).insert(log.id);
            self.want_checkpoint();
        }
        if log.note_reported(range.clone()) {
            self.metrics.damaged_ranges.inc();
            let dir = partition_dir(&self.config, log.id);
            let place = log.reader().map(|reader| reader.whereabouts(&dir, range.start));
            let place = place.unwrap_or(Whereabouts::In(dir));
            tell(&self.config.names.partition(log.id), range, &place);
        }
    }
}

/// Tells the operator of offsets that segments should hold and do not.
pub(crate) fn tell(partition: &str, range: &Range<Offset>, place: &Whereabouts) {
    let what = match place {
        Whereabouts::In(_) => "damaged",
        Whereabouts::Gap { .. } => "missing or cut short",
    };
    tracing::error!(
        partition,
        first_offset = range.start.0,
        last_offset = range.end.0 - 1,
        file = %place.file().display(),
        after_segment = place.after().map(|file| display(file.display())),
        "a segment is {what}: reads of these offsets are refused"
    );
}

/// Notes damage that a read has found in segments; false where it was known.
fn remember(state: &mut LogState, range: &Range<Offset>) -> bool {
    let found = range.start.max(state.log_start)..range.end.min(state.spilled_end);
    let covers = |known: &Range<Offset>| known.start <= found.start && found.end <= known.end;
    if found.start >= found.end
        || state.damaged.iter().any(covers)
        || state.damaged.len() >= REMEMBERED_MAX
    {
        return false;
    }
    state.damage(found);
    true
}

/// Takes offsets out of damaged ranges; false where they were in none.
pub(crate) fn forget(damaged: &mut Vec<Range<Offset>>, whole: &Range<Offset>) -> bool {
    let before = damaged.clone();
    let parts = before.iter().flat_map(|range| {
        let below = range.start..range.end.min(whole.start);
        let above = range.start.max(whole.end)..range.end;
        [below, above]
    });
    *damaged = parts.filter(|part| part.start < part.end).collect();
    *damaged != before
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ranges(ranges: &[(i64, i64)]) -> Vec<Range<Offset>> {
        ranges.iter().map(|(start, end)| Offset(*start)..Offset(*end)).collect()
    }

    #[test]
    fn damage_in_segments_is_remembered_once_and_only_where_the_log_has_something() {
        let mut state = LogState::default();
        (state.log_start, state.spilled_end, state.log_end) = (Offset(10), Offset(50), Offset(90));
        for (found, is_new) in [
            ((0, 10), false),
            ((5, 20), true),
            ((12, 20), false),
            ((40, 60), true),
            ((50, 60), false),
        ] {
            assert_eq!(remember(&mut state, &ranges(&[found])[0]), is_new, "{found:?}");
        }
        assert_eq!(state.damaged, ranges(&[(10, 20), (40, 50)]));
    }

    #[test]
    fn what_reads_whole_is_taken_out_of_the_damage() {
        for (whole, left) in [
            ((0, 10), &[(10, 20), (30, 40)][..]),
            ((10, 20), &[(30, 40)]),
            ((12, 15), &[(10, 12), (15, 20), (30, 40)]),
            ((15, 35), &[(10, 15), (35, 40)]),
            ((0, 50), &[]),
        ] {
            let mut damaged = ranges(&[(10, 20), (30, 40)]);
            let is_mended = forget(&mut damaged, &ranges(&[whole])[0]);
            assert_eq!((&damaged, is_mended), (&ranges(left), whole != (0, 10)), "{whole:?}");
        }
    }
}
