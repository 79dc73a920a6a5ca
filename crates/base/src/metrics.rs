//! Declares and registers Prometheus metrics. Each constructor fails if its name is invalid or
//! already registered.

use prometheus::{
    Gauge, Histogram, HistogramOpts, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts,
    Registry, Result, core::Collector,
};

/// Defines a struct of metrics and its `register` function. Each line gives the field, its type,
/// its constructor, the metric name and any further arguments. The line's doc comment becomes the
/// help text.
#[macro_export]
macro_rules! metrics_table {
    (
        $(#[$about:meta])*
        $vis:vis struct $name:ident {
            $(
                #[doc = $help:literal]
                $seen:vis $field:ident: $type:ty = $make:ident($metric:literal $(, $more:expr)*);
            )*
        }
    ) => {
        $(#[$about])*
        #[derive(Debug, Clone)]
        $vis struct $name { $(#[doc = $help] $seen $field: $type,)* }

        impl $name {
            /// Registers every metric.
            ///
            /// # Errors
            /// When one of the names is already registered.
            pub fn register(
                registry: &prometheus::Registry,
            ) -> Result<$name, prometheus::Error> {
                Ok($name {
                    $($field: $make(registry, $metric, $help.trim_ascii() $(, $more)*)?,)*
                })
            }
        }
    };
}

/// Registers a counter.
pub fn counter(registry: &Registry, name: &str, help: &str) -> Result<IntCounter> {
    register(registry, IntCounter::new(name, help)?)
}

/// Registers an integer gauge.
pub fn gauge(registry: &Registry, name: &str, help: &str) -> Result<IntGauge> {
    register(registry, IntGauge::new(name, help)?)
}

/// Registers a gauge for seconds or a ratio.
pub fn float_gauge(registry: &Registry, name: &str, help: &str) -> Result<Gauge> {
    register(registry, Gauge::new(name, help)?)
}

/// Registers a counter with labels.
pub fn counters(
    registry: &Registry,
    name: &str,
    help: &str,
    labels: &[&str],
) -> Result<IntCounterVec> {
    register(registry, IntCounterVec::new(Opts::new(name, help), labels)?)
}

/// Registers an integer gauge with labels.
pub fn gauges(registry: &Registry, name: &str, help: &str, labels: &[&str]) -> Result<IntGaugeVec> {
    register(registry, IntGaugeVec::new(Opts::new(name, help), labels)?)
}

/// Registers a histogram with these upper bounds.
pub fn histogram(registry: &Registry, name: &str, help: &str, bounds: &[f64]) -> Result<Histogram> {
    register(
        registry,
        Histogram::with_opts(HistogramOpts::new(name, help).buckets(bounds.to_vec()))?,
    )
}

/// Registers any metric, and returns it.
pub fn register<M: Collector + Clone + 'static>(registry: &Registry, metric: M) -> Result<M> {
    registry.register(Box::new(metric.clone()))?;
    Ok(metric)
}
