//! Limits the records that are in flight to a follower for partitions where it is not in sync.
//!
//! These records share the connection and the follower's disk with those that producers wait for.
//! The leader measures the time from sending them until the follower reports them as synced. It
//! sends more while that time stays near its minimum, and less once a queue builds up.

use std::{collections::BTreeMap, time::Duration};

use tidelog_types::{Offset, TopicIdPartition};

/// The minimum and initial window size.
const WINDOW_BYTES_MIN: usize = 128 << 10;
/// The maximum window size.
const WINDOW_BYTES_MAX: usize = 32 << 20;
/// The delay that catching up may add. A slow disk's delay varies by one sync without any queue, so
/// twice the base delay is tolerated on top of this.
const QUEUE_DELAY_MAX: Duration = Duration::from_millis(100);
/// After this time without progress, the leader resets the window and its in-flight records.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(10);

/// The catch-up records of one fetch session that the follower has not reported as synced.
#[derive(Debug)]
pub(crate) struct CatchUpWindow {
    window_bytes: usize,
    /// The in-flight records, keyed by partition and end offset.
    in_flight: BTreeMap<(TopicIdPartition, Offset), SentRecords>,
    in_flight_bytes: usize,
    /// The delay when catching up causes no queue.
    base_delay: Duration,
    progress_at: Duration,
}

#[derive(Debug, Clone, Copy)]
struct SentRecords {
    bytes: usize,
    sent_at: Duration,
    /// Whether the window was at its minimum, so that the delay of these records is a new base
    /// delay.
    is_probe: bool,
    /// Whether at least half of the window was in use, so that a short delay shows that it can
    /// grow.
    fills_window: bool,
}

impl Default for CatchUpWindow {
    fn default() -> CatchUpWindow {
        CatchUpWindow {
            window_bytes: WINDOW_BYTES_MIN,
            in_flight: BTreeMap::new(),
            in_flight_bytes: 0,
            base_delay: Duration::ZERO,
            progress_at: Duration::ZERO,
        }
    }
}

impl CatchUpWindow {
    /// Returns how many bytes the leader may send now.
    pub fn available_bytes(&mut self, now: Duration) -> usize {
        if now.saturating_sub(self.progress_at) > PROGRESS_TIMEOUT {
            *self = CatchUpWindow { progress_at: now, ..CatchUpWindow::default() };
        }
        self.window_bytes.saturating_sub(self.in_flight_bytes)
    }

    /// Records that the leader has sent a partition's records up to `end_offset`.
    pub fn on_sent(
        &mut self,
        id: TopicIdPartition,
        end_offset: Offset,
        bytes: usize,
        now: Duration,
    ) {
        self.in_flight_bytes += bytes;
        let sent = SentRecords {
            bytes,
            sent_at: now,
            is_probe: self.window_bytes == WINDOW_BYTES_MIN,
            fills_window: self.in_flight_bytes >= self.window_bytes / 2,
        };
        let replaced = self.in_flight.insert((id, end_offset), sent);
        self.in_flight_bytes -= replaced.map_or(0, |replaced| replaced.bytes);
    }

    /// Records that the follower has synced a partition up to `end_offset`. Returns whether that
    /// freed window space.
    pub fn on_synced(&mut self, id: TopicIdPartition, end_offset: Offset, now: Duration) -> bool {
        let before = self.in_flight_bytes;
        while let Some(sent) = self.take_oldest(id, end_offset) {
            let delay = now.saturating_sub(sent.sent_at);
            self.base_delay = if sent.is_probe { delay } else { self.base_delay.min(delay) };
            let tolerated = 2 * self.base_delay + QUEUE_DELAY_MAX;
            if delay > tolerated {
                let halved = self.window_bytes.saturating_sub(sent.bytes / 2);
                self.window_bytes = halved.max(WINDOW_BYTES_MIN);
            } else if sent.fills_window {
                // The window doubles in each round trip only while twice the delay is tolerated.
                let growth = if 2 * delay <= tolerated { sent.bytes } else { sent.bytes / 4 };
                self.window_bytes = (self.window_bytes + growth).min(WINDOW_BYTES_MAX);
            }
            self.progress_at = now;
        }
        self.in_flight_bytes < before
    }

    /// Drops a partition's in-flight records, because the follower stopped fetching it or changed
    /// its position.
    pub fn remove(&mut self, id: TopicIdPartition) {
        while self.take_oldest(id, Offset(i64::MAX)).is_some() {}
    }

    fn take_oldest(&mut self, id: TopicIdPartition, end_offset: Offset) -> Option<SentRecords> {
        let (&key, _) = self.in_flight.range((id, Offset(i64::MIN))..=(id, end_offset)).next()?;
        let sent = self.in_flight.remove(&key)?;
        self.in_flight_bytes -= sent.bytes;
        Some(sent)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    /// Copies for a minute through a bottleneck of `rate` bytes a second, followed by a fixed
    /// delay. Returns the longest queue at the bottleneck, and the bytes copied a second.
    fn copy(rate: u32, delay: Duration) -> (Duration, usize) {
        const BYTES: usize = 64 << 10;
        let (mut window, id) = (CatchUpWindow::default(), TopicIdPartition::default());
        let (mut free_at, mut longest) = (Duration::ZERO, Duration::ZERO);
        let (mut sent, mut copied, mut synced) = (0, 0, VecDeque::new());
        for now in (0..60_000).map(Duration::from_millis) {
            while let Some((_, end_offset)) = synced.pop_front_if(|(at, _)| *at <= now) {
                assert!(window.on_synced(id, end_offset, now));
                copied += BYTES;
            }
            while window.available_bytes(now) > 0 {
                sent += 1;
                window.on_sent(id, Offset(sent), BYTES, now);
                free_at = free_at.max(now) + Duration::from_secs(BYTES as u64) / rate;
                longest = longest.max(free_at - now);
                synced.push_back((free_at + delay, Offset(sent)));
            }
        }
        (longest, copied / 60)
    }

    #[test]
    fn catching_up_uses_the_bottleneck_and_keeps_its_queue_short() {
        for (rate, delay_ms, queue_ms_max) in
            [(2 << 20, 5, 400), (20 << 20, 5, 200), (20 << 20, 130, 400), (500 << 20, 5, 100)]
        {
            let (queue, copied) = copy(rate, Duration::from_millis(delay_ms));
            assert!(queue.as_millis() <= queue_ms_max, "{rate} B/s, {delay_ms} ms: {queue:?}");
            assert!(copied >= rate as usize / 10 * 9, "{rate} B/s, {delay_ms} ms: {copied} B/s");
        }
    }

    #[test]
    fn records_that_are_never_reported_do_not_close_the_window_for_ever() {
        let (id, second) = (TopicIdPartition::default(), Duration::from_secs(1));
        let mut window = CatchUpWindow::default();
        window.on_sent(id, Offset(1), WINDOW_BYTES_MIN, second);
        assert_eq!(window.available_bytes(second), 0);
        window.remove(id);
        assert_eq!(window.available_bytes(second), WINDOW_BYTES_MIN);
        window.on_sent(id, Offset(1), WINDOW_BYTES_MIN, second);
        assert_eq!(window.available_bytes(PROGRESS_TIMEOUT + second), WINDOW_BYTES_MIN);
    }
}
