//! Finds the values of Kafka's settings that make a failover slower than Tidelog's defaults do.

use tidelog_broker::config::BrokerSettings;

use super::{Diagnostic, LoadedSettings};

const LAG: &str = "replica.lag.time.max.ms";
/// The settings from which the silence timeout follows unless it is set.
const SILENCE_SOURCES: [&str; 2] = ["broker.session.timeout.ms", "broker.heartbeat.interval.ms"];

impl LoadedSettings {
    /// Returns a warning for each such setting. A start gives none, because an operator with a slow
    /// network may have chosen the value.
    pub(super) fn slow_failover_warnings(&self) -> Vec<Diagnostic> {
        let (broker, defaults) = (&self.settings.broker, BrokerSettings::default());
        let mut warnings = Vec::new();
        let mut warn = |key: &str, effect: String| {
            let value = self.settings.get(key).unwrap_or_default();
            let text = format!("{key}={value}: {effect}; leave it out for a fast failover");
            warnings.push(Diagnostic { origin: self.origin(key).clone(), text });
        };
        let default_ms = defaults.replica_lag_time_max_ms;
        if broker.replica_lag_time_max_ms > default_ms {
            warn(LAG, format!("a stuck follower delays writes this long, not {default_ms} ms"));
        }
        let silence_ms = broker.broker_silence_timeout_ms;
        let default_ms = defaults.broker_silence_timeout_ms;
        if silence_ms > default_ms && !self.settings.is_explicit("broker.silence.timeout.ms") {
            for key in SILENCE_SOURCES.into_iter().filter(|key| self.settings.is_explicit(key)) {
                let effect = format!(
                    "a silent node's partitions wait {silence_ms} ms for a new leader, not \
                     {default_ms} ms"
                );
                warn(key, effect);
            }
        }
        warnings
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::ServeArgs;

    #[test]
    fn config_check_names_the_timeouts_that_slow_a_clusters_failover() {
        const SEEDS: &str = "cluster.seeds=localhost:9093,localhost:9094,localhost:9095";
        const SESSION: &str = "broker.session.timeout.ms=9000";
        const HEARTBEAT: &str = "broker.heartbeat.interval.ms=2000";
        const KAFKAS_LAG: &str = "replica.lag.time.max.ms=30000";
        for (set, expected) in [
            (&[SEEDS][..], &[][..]),
            (&[SEEDS, "replica.lag.time.max.ms=1500", "broker.heartbeat.interval.ms=500"], &[]),
            (&[SEEDS, KAFKAS_LAG], &[KAFKAS_LAG]),
            (&[SEEDS, HEARTBEAT], &[HEARTBEAT]),
            (&[SEEDS, SESSION, HEARTBEAT], &[SESSION, HEARTBEAT]),
            (&[SEEDS, SESSION, "broker.silence.timeout.ms=2000"], &[]),
            (&[KAFKAS_LAG, SESSION], &[]),
        ] {
            let args = ServeArgs {
                set: set.iter().map(ToString::to_string).collect(),
                ..ServeArgs::default()
            };
            let mut loaded = LoadedSettings::read_with(&args, []);
            loaded.check_without_starting();
            let slow = loaded.warnings.iter().filter(|it| it.text.ends_with("a fast failover"));
            let named = Vec::from_iter(slow.filter_map(|it| it.text.split(':').next()));
            assert_eq!(named, expected, "{set:?}");
        }
    }
}
