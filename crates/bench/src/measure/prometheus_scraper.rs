//! Scrapes and parses metrics in the Prometheus text format, from any server.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context, Result, ensure};
use tidelog_client::{ClientSecurity, PageClient};

/// The timeout of one scrape.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(5);

/// The result of one scrape. Non-finite values (`NaN`, `+Inf`) are omitted, because a JSON report
/// cannot hold them.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Metrics {
    /// The counters, keyed by name and labels as scraped. Includes the sums and counts of
    /// histograms and summaries, but not their buckets or quantiles.
    pub counters: BTreeMap<String, f64>,
    /// The gauges, keyed by name and labels.
    pub gauges: BTreeMap<String, f64>,
}

impl Metrics {
    /// Returns each counter's increase since an earlier scrape, omitting counters that did not
    /// increase.
    pub fn increases_since(&self, earlier: &Metrics) -> BTreeMap<String, f64> {
        let rise = |(series, value): (&String, &f64)| {
            let before = earlier.counters.get(series).copied().unwrap_or(0.0);
            (*value > before).then(|| (series.clone(), value - before))
        };
        self.counters.iter().filter_map(rise).collect()
    }
}

/// Reads one server's metrics repeatedly.
pub(crate) struct Scraper {
    url: String,
    client: PageClient,
}

impl Scraper {
    /// # Errors
    /// When the URL or the TLS settings are invalid.
    pub fn new(url: &str, security: &ClientSecurity) -> Result<Scraper> {
        let client = PageClient::new(url, security, SCRAPE_TIMEOUT);
        let client = client.with_context(|| format!("cannot read metrics from {url}"))?;
        Ok(Scraper { url: url.to_owned(), client })
    }

    /// Fetches and parses the metrics.
    ///
    /// # Errors
    /// When the request fails, or the response has no Prometheus metrics.
    pub fn scrape(&mut self) -> Result<Metrics> {
        let Scraper { url, client } = self;
        let page = client.get("").with_context(|| format!("cannot read metrics from {url}"))?;
        ensure!(page.status == 200, "cannot read metrics from {url}: HTTP status {}", page.status);
        let metrics = parse(&page.text);
        let found = !metrics.counters.is_empty() || !metrics.gauges.is_empty();
        ensure!(found, "{url} doesn't serve Prometheus metrics");
        Ok(metrics)
    }
}

/// Parses a metrics page into counters and gauges. Labels are kept as unparsed text.
fn parse(page: &str) -> Metrics {
    let mut kinds = BTreeMap::new();
    let mut metrics = Metrics::default();
    for line in page.lines() {
        if let Some(kind) = line.strip_prefix("# TYPE ") {
            kinds.extend(kind.split_once(' '));
        }
        let Some((series, value)) = sample(line) else { continue };
        let name = series.split('{').next().unwrap_or(series);
        let family = |suffix: &str| name.strip_suffix(suffix).and_then(|name| kinds.get(name));
        let summed = family("_sum").or_else(|| family("_count"));
        match (kinds.get(name), summed) {
            (Some(&"counter"), _) | (None, Some(&"histogram" | &"summary")) => {
                metrics.counters.insert(series.to_owned(), value);
            }
            (Some(&"gauge"), _) => {
                metrics.gauges.insert(series.to_owned(), value);
            }
            _ => {}
        }
    }
    metrics
}

/// Parses a `name{labels} value timestamp` line. Label values may contain spaces and braces.
fn sample(line: &str) -> Option<(&str, f64)> {
    let name_end = line.find(['{', ' '])?;
    let series_end = match line[name_end..].rfind("} ") {
        Some(labels) if line[name_end..].starts_with('{') => name_end + labels + 1,
        _ => name_end,
    };
    let (series, rest) = line.split_at(series_end);
    let value: f64 = rest.split_whitespace().next()?.parse().ok()?;
    (!series.starts_with('#') && value.is_finite()).then_some((series, value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_and_gauges_are_separated_and_keep_their_labels() {
        let page = r#"# HELP requests_total What was asked.
# TYPE requests_total counter
requests_total{api="Produce",path="a b} c"} 12
requests_total{api="Fetch"} 3 1700000000000
# TYPE open gauge
open 7.5
# TYPE unknown gauge
unknown NaN
# TYPE endless gauge
endless +Inf
# TYPE wait_seconds histogram
wait_seconds_bucket{le="0.1"} 4
wait_seconds_sum 0.25
wait_seconds_count 4
untyped 1
"#;
        let counters = [
            (r#"requests_total{api="Fetch"}"#, 3.0),
            (r#"requests_total{api="Produce",path="a b} c"}"#, 12.0),
            ("wait_seconds_count", 4.0),
            ("wait_seconds_sum", 0.25),
        ];
        let own =
            |pairs: &[(&str, f64)]| pairs.iter().map(|(n, v)| ((*n).to_owned(), *v)).collect();
        let expected = Metrics { counters: own(&counters), gauges: own(&[("open", 7.5)]) };
        assert_eq!(parse(page), expected);
    }
}
