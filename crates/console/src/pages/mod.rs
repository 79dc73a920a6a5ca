//! The pages. Each collects its data as JSON, and has a view that renders it.

pub(crate) mod cluster;
pub(crate) mod group_delete;
pub(crate) mod group_reset;
pub(crate) mod groups;
pub(crate) mod node;
pub(crate) mod overview;
pub(crate) mod produce;
mod record_rows;
mod record_schemas;
pub(crate) mod records;
mod schema_difference;
pub(crate) mod schema_form;
pub(crate) mod schemas;
pub(crate) mod topic_changes;
pub(crate) mod topics;

use crate::html::charts::TimeChart;

/// The number of rows on a page of a page's main table.
const ROWS: usize = 50;
const NO_SAMPLES: &str = "no samples yet. The chart's first point appears within 10 seconds, \
     or within 4 minutes in the 6-hour view";
const NEEDS_DESCRIBE: &str = "you need Describe permission on the cluster to see this. An \
    administrator can grant it with `tidelog acl add`";
const THROUGHPUT: TimeChart = TimeChart {
    title: "Throughput",
    units: &[("B/s", 1.0), ("KiB/s", 1024.0), ("MiB/s", 1024.0 * 1024.0)],
    lines: &[("produce_bytes", "produced"), ("fetch_bytes", "consumed")],
};
