//! The time axis of a chart, which places the seconds of all runs end to end.

use tidelog_chart::{Axis, Chart, Line};

use super::{Report, Run};

/// The maximum number of points in a line; more would be indistinguishable.
const POINTS_MAX: usize = 150;
/// The maximum number of labelled sections on the time axis; more labels would not fit.
const SECTIONS_MAX: usize = 12;

/// A time axis as long as the longest report.
pub(super) struct Timeline<'a> {
    reports: &'a [Report],
    seconds: usize,
    /// Seconds that one point covers.
    width: usize,
}

impl Timeline<'_> {
    pub fn of(reports: &[Report]) -> Timeline<'_> {
        let seconds = |report: &Report| report.runs.iter().map(seconds).sum::<usize>();
        let seconds = reports.iter().map(seconds).max().unwrap_or_default();
        Timeline { reports, seconds, width: seconds.div_ceil(POINTS_MAX).max(1) }
    }

    /// Converts each run's per-second values to chart points, combining seconds with `merge`. No
    /// point spans two runs.
    pub fn points(
        &self,
        report: &Report,
        values: impl Fn(&Run) -> Vec<Option<f64>>,
        merge: fn(&[f64]) -> f64,
    ) -> Vec<(f64, Option<f64>)> {
        let (mut points, mut begin) = (Vec::new(), 0);
        for run in &report.runs {
            let mut end = begin;
            for covered in values(run).chunks(self.width) {
                end += covered.len();
                let present: Vec<f64> = covered.iter().copied().flatten().collect();
                points.push((end as f64, (!present.is_empty()).then(|| merge(&present))));
            }
            begin += seconds(run);
            points.push((begin as f64, None));
        }
        points
    }

    pub fn chart(
        &self,
        title: &str,
        lines: Vec<Line>,
        y: impl Fn(&mut dyn Iterator<Item = f64>) -> Axis,
    ) -> Chart {
        let sections = self.parts();
        let mut note = Vec::new();
        if !sections.is_empty() {
            note.push("Labels show each step's number of clients.".to_owned());
        }
        if self.width > 1 {
            note.push(format!("A point covers {} s.", self.width));
        }
        let x = Axis::seconds(self.seconds as f64);
        let y = y(&mut lines.iter().flat_map(Line::ys));
        Chart { title: title.to_owned(), note: note.join(" "), x, y, lines, sections }
    }

    /// Returns the start and concurrency of each run, if there are several runs and all reports
    /// have the same ones.
    fn parts(&self) -> Vec<(f64, String)> {
        let parts = |report: &Report| -> Vec<(f64, String)> {
            let mut begin = 0;
            let part = |run: &Run| {
                begin += seconds(run);
                ((begin - seconds(run)) as f64, run.concurrency.to_string())
            };
            report.runs.iter().map(part).collect()
        };
        let mut all = self.reports.iter().map(parts);
        let first = all.next().unwrap_or_default();
        let is_shown = (2..=SECTIONS_MAX).contains(&first.len()) && all.all(|parts| parts == first);
        if is_shown { first } else { Vec::new() }
    }
}

/// Returns a run's measured duration, rounded up to whole seconds.
fn seconds(run: &Run) -> usize {
    run.seconds.ceil() as usize
}

pub(super) fn mean(values: &[f64]) -> f64 {
    values.iter().sum::<f64>() / values.len() as f64
}

pub(super) fn highest(values: &[f64]) -> f64 {
    values.iter().copied().fold(0.0, f64::max)
}
