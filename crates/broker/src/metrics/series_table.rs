//! A labelled metric whose owner replaces all of its series at once.
//!
//! The vectors of the `prometheus` crate don't suit labels that users choose. They identify a
//! series by its concatenated label values, so they merge partition 10 of `t1` with partition 0 of
//! `t11`. And a scrape right after their `reset` sees no series, which restarts an alert.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use arc_swap::ArcSwap;
use prometheus::{
    Registry,
    core::{Collector, Desc},
    proto::{Counter, Gauge, LabelPair, Metric, MetricFamily, MetricType},
};
use tidelog_base::metrics::register;

/// The series of one metric with `LABELS` labels. Clones share them.
#[derive(Debug, Clone)]
pub struct SeriesTable<const LABELS: usize> {
    desc: Desc,
    kind: MetricType,
    series: Arc<ArcSwap<BTreeMap<[String; LABELS], f64>>>,
}

/// Registers a table of gauges.
pub(super) fn gauge_table<const LABELS: usize>(
    registry: &Registry,
    name: &str,
    help: &str,
    labels: [&str; LABELS],
) -> Result<SeriesTable<LABELS>, prometheus::Error> {
    register(registry, SeriesTable::new(MetricType::GAUGE, name, help, labels)?)
}

/// Registers a table of counters with one label.
pub(super) fn counter_table(
    registry: &Registry,
    name: &str,
    help: &str,
    label: &str,
) -> Result<SeriesTable<1>, prometheus::Error> {
    register(registry, SeriesTable::new(MetricType::COUNTER, name, help, [label])?)
}

impl<const LABELS: usize> SeriesTable<LABELS> {
    fn new(
        kind: MetricType,
        name: &str,
        help: &str,
        labels: [&str; LABELS],
    ) -> Result<Self, prometheus::Error> {
        let labels = labels.map(str::to_owned).to_vec();
        let desc = Desc::new(name.to_owned(), help.to_owned(), labels, HashMap::new())?;
        Ok(SeriesTable { desc, kind, series: Arc::default() })
    }

    /// Replaces all series. The caller bounds their number.
    pub fn replace(&self, series: impl IntoIterator<Item = ([String; LABELS], f64)>) {
        self.series.store(Arc::new(series.into_iter().collect()));
    }

    /// Returns the value of the series with these label values, if it exists.
    #[must_use]
    pub fn get(&self, labels: [&str; LABELS]) -> Option<f64> {
        self.series.load().get(&labels.map(str::to_owned)).copied()
    }

    fn sample(&self, values: &[String; LABELS], value: f64) -> Metric {
        let pair = |(name, value): (&String, &String)| {
            let mut pair = LabelPair::default();
            pair.set_name(name.clone());
            pair.set_value(value.clone());
            pair
        };
        let mut labels: Vec<_> = self.desc.variable_labels.iter().zip(values).map(pair).collect();
        labels.sort_by(|a, b| a.name().cmp(b.name()));
        let mut sample = Metric::from_label(labels);
        if self.kind == MetricType::COUNTER {
            let mut counter = Counter::default();
            counter.set_value(value);
            sample.set_counter(counter);
        } else {
            let mut gauge = Gauge::default();
            gauge.set_value(value);
            sample.set_gauge(gauge);
        }
        sample
    }
}

impl<const LABELS: usize> Collector for SeriesTable<LABELS> {
    fn desc(&self) -> Vec<&Desc> {
        vec![&self.desc]
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let series = self.series.load_full();
        let mut family = MetricFamily::default();
        family.set_name(self.desc.fq_name.clone());
        family.set_help(self.desc.help.clone());
        family.set_field_type(self.kind);
        let samples = series.iter().map(|(labels, value)| self.sample(labels, *value));
        family.set_metric(samples.collect());
        vec![family]
    }
}

#[cfg(test)]
mod tests {
    use prometheus::TextEncoder;

    use super::*;

    #[test]
    fn series_whose_labels_concatenate_alike_stay_apart_and_replaced_ones_go() {
        let registry = Registry::new();
        let table = gauge_table(&registry, "size", "Sizes.", ["topic", "partition"]).unwrap();
        let series = |labels: [&str; 2], value| (labels.map(str::to_owned), value);
        table.replace([series(["gone", "0"], 1.0)]);
        table.replace([series(["t1", "10"], 2.0), series(["t11", "0"], 3.0)]);
        assert_eq!(
            TextEncoder::new().encode_to_string(&registry.gather()).unwrap(),
            "# HELP size Sizes.\n# TYPE size gauge\n\
             size{partition=\"0\",topic=\"t11\"} 3\nsize{partition=\"10\",topic=\"t1\"} 2\n"
        );
    }
}
