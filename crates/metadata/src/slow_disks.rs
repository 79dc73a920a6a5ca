//! Decides which broker stays out of the ISRs because its disk is slow, and when it returns.
//!
//! Only the active controller has this state, and a new one knows of no earlier relapse.
//! `docs/adr/0071-a-node-with-a-slow-disk-leaves-the-isr.md` has the reasons.

use std::{collections::BTreeMap, time::Duration};

use tidelog_types::{
    BrokerId,
    replication_messages::{DiskReport, RecentSyncs},
};

/// A slow disk's syncs take longer than this, and [`LEAVE_RATIO`] times as long as its peers'.
const SYNC_TIME_MAX: Duration = Duration::from_millis(50);
const LEAVE_RATIO: u32 = 10;
/// The ratio from which the slow broker stays out. Its removal raises the load of its peers.
const STAY_RATIO: u32 = 2;
/// Five seconds, and the half second by which a report may follow its syncs.
const LEAVE_AFTER: Duration = Duration::from_millis(5500);
/// A shorter stall doesn't postpone the slow broker's return.
const STAY_AFTER: Duration = Duration::from_millis(1200);
/// A disk counts as idle this long after its last reported sync.
const IDLE_AFTER: Duration = Duration::from_millis(2500);
/// How long the disk must be healthy before the broker returns. Each relapse doubles that time,
/// unless the broker has been back for the longest delay.
const RETURN_DELAY_MIN: Duration = Duration::from_secs(10);
const RETURN_DELAY_MAX: Duration = Duration::from_secs(600);
/// A leader with slower syncs can't finish its writes within the availability rule's time.
const HANDOVER_SYNC_TIME_MAX: Duration = Duration::from_millis(1500);

/// The brokers' reports on their disks, and the one broker that counts as slow.
#[derive(Debug, Default)]
pub struct SlowDisks {
    disks: BTreeMap<BrokerId, DiskHistory>,
    slow_broker: Option<BrokerId>,
}

#[derive(Debug, Clone, Copy, Default)]
struct DiskHistory {
    /// The last report.
    report: DiskReport,
    /// The latest syncs, and the time of their report.
    syncs: Option<(RecentSyncs, Duration)>,
    /// The first of the consecutive reports of slow syncs.
    slow_since: Option<Duration>,
    returns_at: Duration,
    return_delay: Duration,
}

impl SlowDisks {
    /// Applies a heartbeat. `active` has the brokers that are neither fenced nor stopping.
    pub fn on_report(
        &mut self,
        from: BrokerId,
        report: DiskReport,
        active: &[BrokerId],
        now: Duration,
    ) {
        // A new controller continues its predecessor's decision.
        if let Some(slow) = report.slow_broker.filter(|_| self.disks.is_empty()) {
            self.mark_slow(slow, now);
        }
        self.disks.entry(from).or_default().report = report;
        if let Some(syncs) = report.syncs {
            let slow_for = self.on_syncs(from, syncs, active, now);
            // A broker that only waits for its return gives way.
            let is_vacant = self.slow_broker.is_none_or(|id| self.disks[&id].slow_since.is_none());
            if slow_for >= LEAVE_AFTER && is_vacant && active.contains(&from) {
                self.mark_slow(from, now);
            }
        }
        let has_recovered = |id| now >= self.disks[&id].returns_at;
        self.slow_broker.take_if(|id| !active.contains(id) || has_recovered(*id));
    }

    /// Returns the broker that leaders must keep out of the ISRs that can spare it.
    #[must_use]
    pub fn slow_broker(&self) -> Option<BrokerId> {
        self.slow_broker
    }

    /// Returns whether a broker should leave its ISRs now: its disk is still slow, and all leaders
    /// know that, so none adds it again.
    #[must_use]
    pub fn must_leave(&self, broker_id: BrokerId, active: &[BrokerId]) -> bool {
        let known_to = |id| self.disks.get(id)?.report.slow_broker;
        self.slow_broker == Some(broker_id)
            && self.disks[&broker_id].slow_since.is_some()
            && active.iter().all(|id| known_to(id) == Some(broker_id))
    }

    /// Returns whether the disk of `peer` is idle, or much faster than that of `slow`.
    #[must_use]
    pub fn can_replace(&self, peer: BrokerId, slow: BrokerId, now: Duration) -> bool {
        let peer_time = self.sync_time(peer, now).unwrap_or_default();
        self.sync_time(slow, now).is_some_and(|time| time > LEAVE_RATIO * peer_time)
    }

    /// Returns whether a broker's disk is slow, but fast enough for a handover.
    #[must_use]
    pub fn can_finish_writes(&self, broker_id: BrokerId, now: Duration) -> bool {
        let times = SYNC_TIME_MAX..=HANDOVER_SYNC_TIME_MAX;
        self.sync_time(broker_id, now).is_some_and(|time| times.contains(&time))
    }

    /// Compares a broker's syncs with its peers', and returns for how long they have been slow.
    fn on_syncs(
        &mut self,
        from: BrokerId,
        syncs: RecentSyncs,
        active: &[BrokerId],
        now: Duration,
    ) -> Duration {
        let is_out = self.slow_broker == Some(from);
        let ratio = if is_out { STAY_RATIO } else { LEAVE_RATIO };
        let peers = active.iter().filter(|id| **id != from);
        let peers = peers.filter_map(|id| self.sync_time(*id, now));
        let faster = peers.clone().filter(|time| syncs.time > ratio * *time).count();
        let is_slow = syncs.time > SYNC_TIME_MAX
            && 2 * faster > peers.count()
            && (is_out || !syncs.is_overloaded);
        let was_idle = self.sync_time(from, now).is_none();
        let disk = self.disks.entry(from).or_default();
        disk.syncs = Some((syncs, now));
        disk.slow_since = is_slow.then(|| disk.slow_since.filter(|_| !was_idle).unwrap_or(now));
        let slow_for = now - disk.slow_since.unwrap_or(now);
        if is_out && slow_for >= STAY_AFTER {
            disk.returns_at = now + disk.return_delay;
        }
        slow_for
    }

    fn mark_slow(&mut self, broker_id: BrokerId, now: Duration) {
        let disk = self.disks.entry(broker_id).or_default();
        disk.return_delay = match now < disk.returns_at + RETURN_DELAY_MAX {
            true => (2 * disk.return_delay).clamp(RETURN_DELAY_MIN, RETURN_DELAY_MAX),
            false => RETURN_DELAY_MIN,
        };
        disk.returns_at = now + disk.return_delay;
        self.slow_broker = Some(broker_id);
    }

    fn sync_time(&self, broker_id: BrokerId, now: Duration) -> Option<Duration> {
        let (syncs, reported_at) = self.disks.get(&broker_id)?.syncs?;
        (now <= reported_at + IDLE_AFTER).then_some(syncs.time)
    }
}

#[cfg(test)]
mod tests;
