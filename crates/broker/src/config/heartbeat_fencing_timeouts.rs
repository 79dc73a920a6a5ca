//! Derives the heartbeat interval and the two fencing timeouts from those that the operator set.

use super::NodeSettings;

const HEARTBEAT: &str = "broker.heartbeat.interval.ms";
const SESSION: &str = "broker.session.timeout.ms";
const SILENCE: &str = "broker.silence.timeout.ms";

/// The minimum number of heartbeat intervals in each timeout.
pub(crate) const HEARTBEATS_PER_TIMEOUT: u16 = 3;

impl NodeSettings {
    /// Computes the timeouts that the operator left unset, after `key` has changed.
    pub(super) fn derive_timeouts(&mut self, key: &str) {
        if ![HEARTBEAT, SESSION, SILENCE].contains(&key) {
            return;
        }
        let (broker, defaults) = (&self.broker, super::BrokerSettings::default());
        let explicit = |key, value| self.is_explicit(key).then_some(value);
        let heartbeat = explicit(HEARTBEAT, broker.broker_heartbeat_interval_ms);
        let session = explicit(SESSION, broker.broker_session_timeout_ms);
        let silence = explicit(SILENCE, broker.broker_silence_timeout_ms);

        let heartbeats = i32::from(HEARTBEATS_PER_TIMEOUT);
        let shortest = heartbeat.unwrap_or(0).saturating_mul(heartbeats);
        let silence = silence.or(session);
        let silence = silence.unwrap_or(defaults.broker_silence_timeout_ms.max(shortest));
        let session = session.unwrap_or(defaults.broker_session_timeout_ms.max(silence));
        let longest = silence.min(session) / heartbeats;
        let heartbeat = heartbeat.unwrap_or(defaults.broker_heartbeat_interval_ms.min(longest));

        self.broker.broker_heartbeat_interval_ms = heartbeat;
        self.broker.broker_session_timeout_ms = session;
        self.broker.broker_silence_timeout_ms = silence;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unset_timeouts_are_derived_from_explicit_ones() {
        for (given, expected) in [
            (&[][..], [500, 1500, 3000]),
            (&[(SESSION, "9000")], [500, 9000, 9000]),
            (&[(SESSION, "900")], [300, 900, 900]),
            (&[(HEARTBEAT, "100")], [100, 1500, 3000]),
            (&[(HEARTBEAT, "2000")], [2000, 6000, 6000]),
            (&[(HEARTBEAT, "2000"), (SESSION, "9000")], [2000, 9000, 9000]),
            (&[(SILENCE, "600")], [200, 600, 3000]),
            (&[(SILENCE, "5000")], [500, 5000, 5000]),
            (&[(SILENCE, "1500"), (SESSION, "9000")], [500, 1500, 9000]),
        ] {
            for order in [given.to_vec(), given.iter().rev().copied().collect()] {
                let mut settings = NodeSettings::default();
                for (key, value) in &order {
                    settings.set(key, value).expect("a valid value");
                }
                let found = [HEARTBEAT, SILENCE, SESSION].map(|key| settings.get(key));
                assert_eq!(found, expected.map(|ms: i32| Some(ms.to_string())), "{order:?}");
            }
        }
    }
}
