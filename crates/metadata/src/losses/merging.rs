//! Merges the reports of one entry, and subtracts repairs from them.

use std::{ops::Range, slice};

use tidelog_types::{
    Offset,
    offset_ranges::{self, unite},
    recorded_loss::LossReport,
};

/// The most offset ranges of an entry.
pub(super) const RANGES_MAX: usize = 64;
/// The length at which a detail is truncated. A store may respond with a whole page.
const DETAIL_BYTES_MAX: usize = 1000;

/// Returns the form that the other functions need: the ranges are sorted and apart, and `count` is
/// positive exactly if something is lost at unknown offsets.
pub(super) fn normalize(report: &LossReport) -> LossReport {
    let LossReport { key, offsets, count, detail } = report;
    let offsets = unite(offsets.clone());
    let count = if offsets.is_empty() { (*count).max(1) } else { 0 };
    let detail = detail[..detail.floor_char_boundary(DETAIL_BYTES_MAX)].to_owned();
    LossReport { key: key.clone(), offsets, count, detail }
}

/// Returns whether `found` adds nothing to `known`.
pub(super) fn covers(known: &LossReport, found: &LossReport) -> bool {
    let is_known = |range: &Range<Offset>| {
        known.offsets.iter().any(|it| it.start <= range.start && range.end <= it.end)
    };
    found.count <= known.count && found.offsets.iter().all(is_known)
}

pub(super) fn merge(known: &LossReport, found: &LossReport) -> LossReport {
    assert_eq!(known.key, found.key, "only the reports of one entry merge");
    let offsets = unite([&known.offsets[..], &found.offsets[..]].concat());
    LossReport { offsets, count: known.count.max(found.count), ..found.clone() }
}

/// Returns what is still lost after the repair of some offsets, or with `None` of everything.
pub(super) fn subtract(known: &LossReport, repaired: Option<&Range<Offset>>) -> Option<LossReport> {
    let offsets = offset_ranges::subtract(known.offsets.clone(), slice::from_ref(repaired?));
    (known.count > 0 || !offsets.is_empty()).then(|| LossReport { offsets, ..known.clone() })
}

pub(super) fn fits(report: &LossReport) -> bool {
    report.offsets.len() <= RANGES_MAX
}

/// Joins the ranges that are closest to each other, until the report fits.
pub(super) fn coarsen(mut report: LossReport) -> LossReport {
    let mut gaps = Vec::from_iter(report.offsets.windows(2).map(|it| it[0].end..it[1].start));
    gaps.sort_by_key(|gap| gap.end.0.abs_diff(gap.start.0));
    gaps.truncate(report.offsets.len().saturating_sub(RANGES_MAX));
    report.offsets = unite([report.offsets, gaps].concat());
    assert!(fits(&report), "each closed gap must remove a range");
    report
}
