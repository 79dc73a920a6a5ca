//! The final report of `produce`: records per partition and, after a failure, the lines written.

use std::collections::BTreeMap;

use serde::Serialize;

use super::partitioner::{Batch, Queues};
use crate::command_error::Failure;

/// The maximum number of line ranges listed in a message.
const RANGES_MAX: usize = 20;

/// What `produce` has written.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Produced {
    pub topic: String,
    pub records: u64,
    pub partitions: Vec<ProducedPartition>,
}

/// What `produce` has written to one partition, as in [`Written`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct ProducedPartition {
    pub partition: i32,
    pub records: u64,
    pub first_offset: Option<i64>,
    pub last_offset: Option<i64>,
}

impl Produced {
    pub fn new(topic: &str, written: &BTreeMap<i32, Written>) -> Produced {
        let partitions = written.iter().map(|(partition, written)| ProducedPartition {
            partition: *partition,
            records: written.records,
            first_offset: written.offsets.map(|(first, _)| first),
            last_offset: written.offsets.map(|(_, last)| last),
        });
        let records = written.values().map(|written| written.records).sum();
        Produced { topic: topic.to_owned(), records, partitions: partitions.collect() }
    }
}

/// The count and offsets of the records written to one partition.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Written {
    pub records: u64,
    /// The offsets of the first and last record, if the broker reported them. Other producers'
    /// records may lie in between.
    pub offsets: Option<(i64, i64)>,
}

impl Written {
    pub fn add(&mut self, base_offset: i64, records: u64) {
        self.records += records;
        if base_offset >= 0 {
            let last = base_offset + i64::try_from(records).unwrap_or(i64::MAX) - 1;
            let first = self.offsets.map_or(base_offset, |(first, _)| first);
            self.offsets = Some((first, last));
        }
    }
}

/// The failure that ended a write early, with the input lines that were not acknowledged.
#[derive(Debug)]
pub struct IncompleteWrite {
    pub failure: Failure,
    missing: Vec<u64>,
    /// Lines whose produce request got no response; they may be in the topic.
    pub in_doubt: Vec<u64>,
}

impl IncompleteWrite {
    /// Treats every batch that is still queued as not written, or as in doubt.
    pub fn new(failure: Failure, queues: &Queues) -> IncompleteWrite {
        let lines = |is_in_doubt| {
            let batches = queues.values().flatten();
            let batches = batches.filter(|batch| batch.is_in_doubt == is_in_doubt);
            let mut lines: Vec<u64> = batches.flat_map(Batch::lines).collect();
            lines.sort_unstable();
            lines
        };
        IncompleteWrite { failure, missing: lines(false), in_doubt: lines(true) }
    }

    /// Returns the failure with a tip that says which of the lines up to `last` are in the topic.
    pub fn explain(self, last: u64, file: Option<&str>) -> Failure {
        let Some(&first) = self.missing.first().into_iter().chain(self.in_doubt.first()).min()
        else {
            return self.failure;
        };
        let is_out = |line: &u64| {
            self.missing.binary_search(line).is_ok() || self.in_doubt.binary_search(line).is_ok()
        };
        let beyond: Vec<u64> = (first..=last).filter(|line| !is_out(line)).collect();
        let mut parts = match first {
            1 => Vec::new(),
            2 => vec!["line 1 is in the topic".to_owned()],
            _ => vec![format!("lines 1 to {} are in the topic", first - 1)],
        };
        if !beyond.is_empty() {
            let these = describe_lines(&beyond);
            parts.push(format!("{these} after the first failure are in the topic"));
        }
        if !self.in_doubt.is_empty() {
            let these = describe_lines(&self.in_doubt);
            parts.push(format!(
                "the broker sent no response for {these}, which may be in the topic"
            ));
        }
        if parts.is_empty() {
            return self.failure.tip("nothing was written");
        }
        parts.push("no other line is".to_owned());
        let parts = parts.join("; ");
        match file.filter(|_| beyond.is_empty() && self.in_doubt.is_empty()) {
            Some(file) => {
                self.failure.tip(format!("{parts}. `tail -n +{first} {file}` has the rest"))
            }
            None => self.failure.tip(parts),
        }
    }
}

impl Failure {
    /// Prefixes the message with the line numbers of the rejected batch.
    pub(super) fn with_lines(self, batch: &Batch) -> Failure {
        match &batch.lines().collect::<Vec<u64>>()[..] {
            [0] => self,
            lines => self.context(&describe_lines(lines)),
        }
    }
}

fn describe_lines(lines: &[u64]) -> String {
    let word = if lines.len() == 1 { "line" } else { "lines" };
    format!("{word} {}", ranges(lines))
}

/// Formats sorted line numbers as ranges, such as `3-5, 9`.
fn ranges(lines: &[u64]) -> String {
    let mut ranges: Vec<(u64, u64)> = Vec::new();
    for &line in lines {
        match ranges.last_mut() {
            Some((_, last)) if *last + 1 == line => *last = line,
            _ => ranges.push((line, line)),
        }
    }
    let show = |&(first, last): &(u64, u64)| match first == last {
        true => first.to_string(),
        false => format!("{first}-{last}"),
    };
    let mut shown: Vec<String> = ranges.iter().take(RANGES_MAX).map(show).collect();
    if let Some(more) = ranges.len().checked_sub(RANGES_MAX).filter(|more| *more > 0) {
        shown.push(format!("and {more} more ranges up to {}", lines[lines.len() - 1]));
    }
    shown.join(", ")
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;
    use crate::{command_error::Exit, produce::NewRecord};

    fn batch(lines: &[u64], is_in_doubt: bool) -> Batch {
        let record = |line: &u64| NewRecord { line: *line, ..NewRecord::default() };
        Batch { is_in_doubt, ..Batch::new(lines.iter().map(record).collect()) }
    }

    #[test]
    fn after_a_failure_every_line_is_accounted_for() {
        for (left, expected) in [
            (vec![batch(&[1, 2, 3, 4, 5, 6], false)], "nothing was written"),
            (
                vec![batch(&[4, 5], false), batch(&[6], false)],
                "lines 1 to 3 are in the topic; no other line is. `tail -n +4 f` has the rest",
            ),
            (
                vec![batch(&[1, 2], false)],
                "lines 3-6 after the first failure are in the topic; no other line is",
            ),
            (
                vec![batch(&[2, 4], false)],
                "line 1 is in the topic; lines 3, 5-6 after the first failure are in the \
                 topic; no other line is",
            ),
            (
                vec![batch(&[3, 4], true), batch(&[5, 6], false)],
                "lines 1 to 2 are in the topic; the broker sent no response for lines 3-4, which \
                 may be in the topic; no other line is",
            ),
        ] {
            let queues = Queues::from([(0, VecDeque::from(left))]);
            let incomplete = IncompleteWrite::new(Failure::new(Exit::Failed, "why"), &queues);
            let text = incomplete.explain(6, Some("f")).to_string();
            assert_eq!(text, format!("tidelog: why\n  tip: {expected}\n"));
        }
    }

    #[test]
    fn many_ranges_are_counted() {
        let lines: Vec<u64> = (0..50).map(|line| 2 * line).collect();
        let text = ranges(&lines);
        assert!(
            text.starts_with("0, 2, 4,") && text.ends_with("and 30 more ranges up to 98"),
            "{text}"
        );
    }
}
