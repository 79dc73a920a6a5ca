//! Decides how far a leader may raise its log start once it has recorded what named groups lose.
//!
//! Nothing here is stored. Retention repeats its request, and so does the client of a trim.

use std::{ops::Range, time::Duration};

use tidelog_types::Offset;

use crate::retention_hold::REPORT_LIFETIME;

/// The deletions that a leader has deferred.
#[derive(Debug, Default)]
pub struct PendingDeletion {
    /// The log start that DeleteRecords or a mirror waits for.
    trim_to: Offset,
    /// The log start that retention waits for. It rests on reports, and expires like them.
    retention_to: Offset,
    retention_expires_at: Duration,
    /// The log start before a change that couldn't wait, until its losses are recorded.
    unrecorded_from: Option<Offset>,
    /// Rises with each event that outdates the checks in progress.
    version: u64,
}

/// One check of the named groups.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeletionCheck {
    /// The offsets that the groups lose unless they have committed them.
    pub offsets: Range<Offset>,
    version: u64,
}

impl PendingDeletion {
    /// Defers a deletion that doesn't depend on the groups' offsets.
    pub fn request_trim(&mut self, to: Offset) {
        self.trim_to = self.trim_to.max(to);
    }

    /// Defers the result of a retention check.
    pub fn request_retention(&mut self, to: Offset, now: Duration) {
        self.retention_to = to;
        self.retention_expires_at = now + REPORT_LIFETIME;
    }

    /// Notes that the log start has already risen from this offset.
    pub fn on_unrecorded_deletion(&mut self, from: Offset) {
        self.unrecorded_from = Some(self.unrecorded_from.unwrap_or(from).min(from));
    }

    /// Handles a group that has gone back, or a change of the topic's settings. Retention must
    /// decide again, and a trim needs a new check.
    pub fn invalidate(&mut self) {
        self.retention_to = Offset::ZERO;
        self.version += 1;
    }

    /// Handles a group that has gone back to this offset.
    pub fn on_rewind(&mut self, to: Offset) {
        if to < self.trim_to.max(self.retention_to) {
            self.invalidate();
        }
    }

    /// Forgets all requests, because the leader epoch has ended.
    pub fn end_role(&mut self) {
        *self = PendingDeletion { version: self.version + 1, ..PendingDeletion::default() };
    }

    /// Returns the check that is due in a log with this start.
    #[must_use]
    pub fn next_check(&self, log_start: Offset, now: Duration) -> Option<DeletionCheck> {
        let mut to = self.trim_to.max(log_start);
        if now < self.retention_expires_at {
            to = to.max(self.retention_to);
        }
        let offsets = self.unrecorded_from.unwrap_or(log_start)..to;
        (!offsets.is_empty()).then_some(DeletionCheck { offsets, version: self.version })
    }

    /// Returns whether nothing has outdated this check.
    #[must_use]
    pub fn is_current(&self, check: &DeletionCheck) -> bool {
        check.version == self.version
    }

    /// Ends a check whose losses are recorded. Returns the new log start, unless the check is
    /// outdated.
    pub fn finish(&mut self, check: &DeletionCheck) -> Option<Offset> {
        if !self.is_current(check) {
            return None;
        }
        // The log start of a tiered partition follows later, and needs no second check.
        let to = check.offsets.end;
        if self.trim_to <= to {
            self.trim_to = Offset::ZERO;
        }
        if self.retention_to <= to {
            self.retention_to = Offset::ZERO;
        }
        self.unrecorded_from.take_if(|from| *from >= check.offsets.start);
        Some(to)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Offset = Offset(2);

    #[test]
    fn a_check_permits_its_deletion_unless_a_group_has_gone_back_or_the_epoch_has_ended() {
        type Event = fn(&mut PendingDeletion);
        let cases: [(Event, Option<i64>, Option<Range<i64>>); 6] = [
            (|_| {}, Some(9), None),
            (|it| it.on_rewind(Offset(9)), Some(9), None),
            (|it| it.on_rewind(Offset(8)), None, Some(2..5)),
            (|it| it.request_trim(Offset(12)), Some(9), Some(9..12)),
            (|it| it.on_unrecorded_deletion(Offset(1)), Some(9), Some(1..9)),
            (PendingDeletion::end_role, None, None),
        ];
        for (event, permitted, next) in cases {
            let mut pending = PendingDeletion::default();
            pending.request_trim(Offset(5));
            pending.request_retention(Offset(9), Duration::ZERO);
            let check = pending.next_check(START, Duration::ZERO).unwrap();
            assert_eq!(check.offsets, START..Offset(9));
            event(&mut pending);
            let start = pending.finish(&check);
            assert_eq!(start, permitted.map(Offset));
            let check = pending.next_check(start.unwrap_or(START), Duration::ZERO);
            assert_eq!(check.map(|it| it.offsets.start.0..it.offsets.end.0), next);
        }
    }

    #[test]
    fn a_request_of_retention_expires_unless_it_is_repeated() {
        let mut pending = PendingDeletion::default();
        pending.request_retention(Offset(9), Duration::ZERO);
        assert_eq!(pending.next_check(START, REPORT_LIFETIME), None);
    }
}
