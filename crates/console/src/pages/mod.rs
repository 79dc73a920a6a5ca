//! The pages. Each collects its data in one type, and has a view that renders it.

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

use tidelog_admin::{
    advice,
    advice::{Advice, suggest},
};

use crate::{cluster_activity::TrafficPoint, html::charts::TimeChart, visit::Visit};

/// The number of rows on a page of a page's main table.
const ROWS: usize = 50;
const THROUGHPUT: TimeChart<TrafficPoint> = TimeChart {
    title: "Throughput",
    units: &[("B/s", 1.0), ("KiB/s", 1024.0), ("MiB/s", 1024.0 * 1024.0)],
    lines: &[("produced", |it| Some(it.produce_bytes)), ("consumed", |it| Some(it.fetch_bytes))],
};

/// Says why a chart of traffic has no points.
fn no_chart(visit: &Visit, may_describe_cluster: bool) -> Advice {
    if !may_describe_cluster {
        return needs_describe(visit);
    }
    "no samples yet. The chart's first point appears within 10 seconds, or within 4 minutes in the \
     6-hour view"
        .into()
}

fn needs_describe(visit: &Visit) -> Advice {
    let principal = visit.user.name.as_deref().unwrap_or("User:ANONYMOUS");
    let grant = suggest("acl add").flag("principal", principal);
    advice![
        "you need Describe permission on the cluster to see this. An administrator can grant it \
         with ",
        grant.words("--operation describe --cluster").for_administrator()
    ]
}
