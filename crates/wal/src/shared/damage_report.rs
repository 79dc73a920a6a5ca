//! Records and logs damage that any reader finds in a partition's segments.

use std::{
    collections::BTreeSet,
    ops::Range,
    sync::{Arc, Mutex},
};

use tidelog_types::{Offset, TopicIdPartition};

use crate::{
    common::{config::WalConfig, error::ReadError, metrics::WalMetrics, paths::partition_dir},
    decisions::log_state::LogState,
    files::segment::{DamageLocation, base_of},
    shared::{log::LogInner, log_table::LogTable, mailbox::Sender, requests::SpillRequests},
    sync::lock,
};

/// The maximum number of damaged ranges that reads record for one partition. Further ranges have to
/// be detected again after a restart.
const DAMAGED_RANGES_MAX: usize = 1000;

/// The damage that has been found in a data directory.
#[derive(Debug)]
pub(crate) struct DamageReports {
    config: Arc<WalConfig>,
    metrics: Arc<WalMetrics>,
    spill: Sender<SpillRequests>,
    /// The logs that were found damaged or suspect. They may since have been repaired or removed.
    pub(crate) logs: Mutex<BTreeSet<TopicIdPartition>>,
}

impl DamageReports {
    pub(crate) fn new(
        config: Arc<WalConfig>,
        metrics: Arc<WalMetrics>,
        spill: Sender<SpillRequests>,
        logs: &LogTable,
    ) -> DamageReports {
        let damaged = logs.all().into_iter().filter(|log| log.state().is_damaged());
        DamageReports {
            config,
            metrics,
            spill,
            logs: Mutex::new(damaged.map(|log| log.id).collect()),
        }
    }

    /// Handles a failed segment read. `truncation_count` is the partition's truncation count from
    /// before the read.
    pub(crate) fn report_read_error(
        &self,
        log: &LogInner,
        truncation_count: u64,
        error: &ReadError,
    ) {
        match error {
            ReadError::Damaged { range } => {
                let widened = log.reader().map(|reader| reader.widen_to_missing_tail(range));
                self.report_damage(log, truncation_count, widened.as_ref().unwrap_or(range));
            }
            ReadError::Io { path, source } => {
                let base = base_of(path).unwrap_or_default();
                if log.mark_reported(base..base) {
                    tracing::error!(
                        partition = self.config.names.partition(log.id),
                        file = %path.display(),
                        error = %source,
                        "cannot read a segment; check the disk, and replace it if it is failing"
                    );
                }
            }
            _ => {}
        }
    }

    /// Records a damaged range for the next checkpoint, and logs it once per range rather than on
    /// every read.
    fn report_damage(&self, log: &LogInner, truncation_count: u64, range: &Range<Offset>) {
        let mut state = log.state();
        let is_new = state.truncation_count == truncation_count && record_damage(&mut state, range);
        drop(state);
        if is_new {
            lock(&self.logs).insert(log.id);
            self.spill.request_spill_of_all();
        }
        if log.mark_reported(range.clone()) {
            self.metrics.damaged_ranges.inc();
            let dir = partition_dir(&self.config, log.id);
            let location = log.reader().map(|reader| reader.locate_damage(&dir, range.start));
            let location = location.unwrap_or(DamageLocation::InFile(dir));
            log_damage(&self.config.names.partition(log.id), range, &location);
        }
    }
}

/// Logs an error for offsets that are damaged in, or missing from, a partition's segments.
pub(crate) fn log_damage(partition: &str, range: &Range<Offset>, location: &DamageLocation) {
    let what = match location {
        DamageLocation::InFile(_) => "damaged",
        DamageLocation::Gap { .. } => "missing or cut short",
    };
    tracing::error!(
        partition,
        first_offset = range.start.0,
        last_offset = range.end.0 - 1,
        file = %location.file().display(),
        after_segment = location.after().map(|file| display(file.display())),
        "a segment is {what}: reads of these offsets are refused; follow the LogDamaged runbook"
    );
}

/// Adds a range that a read found damaged to the log's state. Returns false if it was already known
/// or was not recorded.
fn record_damage(state: &mut LogState, range: &Range<Offset>) -> bool {
    let clamped = range.start.max(state.log_start)..range.end.min(state.spilled_end);
    let covers = |known: &Range<Offset>| known.start <= clamped.start && clamped.end <= known.end;
    if clamped.start >= clamped.end
        || state.damaged.iter().any(covers)
        || state.damaged.len() >= DAMAGED_RANGES_MAX
    {
        return false;
    }
    state.mark_damaged(clamped);
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decisions::log_state::clear_damage;

    fn ranges(ranges: &[(i64, i64)]) -> Vec<Range<Offset>> {
        ranges.iter().map(|(start, end)| Offset(*start)..Offset(*end)).collect()
    }

    #[test]
    fn damage_is_recorded_once_and_only_within_the_spilled_log() {
        let mut state = LogState::default();
        (state.log_start, state.spilled_end, state.log_end) = (Offset(10), Offset(50), Offset(90));
        for (found, is_new) in [
            ((0, 10), false),
            ((5, 20), true),
            ((12, 20), false),
            ((40, 60), true),
            ((50, 60), false),
        ] {
            assert_eq!(record_damage(&mut state, &ranges(&[found])[0]), is_new, "{found:?}");
        }
        assert_eq!(state.damaged, ranges(&[(10, 20), (40, 50)]));
    }

    #[test]
    fn offsets_that_read_intact_are_removed_from_the_damaged_ranges() {
        for (intact, left) in [
            ((0, 10), &[(10, 20), (30, 40)][..]),
            ((10, 20), &[(30, 40)]),
            ((12, 15), &[(10, 12), (15, 20), (30, 40)]),
            ((15, 35), &[(10, 15), (35, 40)]),
            ((0, 50), &[]),
        ] {
            let mut damaged = ranges(&[(10, 20), (30, 40)]);
            let is_changed = clear_damage(&mut damaged, &ranges(&[intact])[0]);
            assert_eq!((&damaged, is_changed), (&ranges(left), intact != (0, 10)), "{intact:?}");
        }
    }
}
