//! The overview: health, traffic, nodes, the busiest topics, lagging groups and recent events.

use std::cmp::Reverse;

use maud::{Markup, html};
use serde_json::{Value, json};
use tidelog_admin::session::{ClusterActivity, count};
use tidelog_protocol::extensions::activity::ActivityQuery;

use super::{NEEDS_DESCRIBE, NO_SAMPLES, THROUGHPUT};
use crate::{
    cluster_activity::{self, add_group_lags, set_rate, topic_rates},
    html::{
        charts::{self, TimeChart},
        items, string,
        table::{Cell, Table},
        text::{block, headline, sentence},
    },
    page::{PageResult, Refresh, show},
    visit::Visit,
};

/// The number of topics and of groups that are named.
const TOP: usize = 5;

pub(super) const CHARTS: [TimeChart; 3] = [
    THROUGHPUT,
    TimeChart {
        title: "Produce latency",
        units: &[("ms", 1.0)],
        lines: &[("produce_p50_ms", "median"), ("produce_p99_ms", "p99")],
    },
    TimeChart {
        title: "Sync time",
        units: &[("ms", 1.0)],
        lines: &[("sync_p50_ms", "median"), ("sync_p99_ms", "p99")],
    },
];
const NODES: Table = Table {
    id: "nodes",
    title: "Nodes",
    columns: &[
        ("id", "Node", Cell::Node),
        ("state", "State", Cell::State),
        ("address", "Address", Cell::Name),
        ("role", "Role", Cell::Name),
        ("rack", "Rack", Cell::Name),
        ("version", "Version", Cell::Name),
        ("free_bytes", "Disk", Cell::Custom(disk)),
        ("leaders", "Leaders", Cell::Count),
        ("replicas", "Replicas", Cell::Count),
    ],
    sort: "id",
    rows_per_page: 15,
    empty: "no node advertises an address. Set `advertised.listeners`",
};
const MIRRORS: Table = Table {
    id: "mirrors",
    title: "Mirrors",
    columns: &[
        ("mirror", "Mirror", Cell::Name),
        ("state", "State", Cell::State),
        ("topics", "Topics", Cell::Count),
        ("lag_records", "Lag", Cell::Count),
        ("lag_seconds", "Behind by", Cell::Seconds),
        ("round_age_seconds", "Age of copied group offsets", Cell::Seconds),
    ],
    sort: "mirror",
    rows_per_page: 10,
    empty: "no mirror copies topics into this cluster",
};
const WAYS_BACK: Table = Table {
    id: "ways_back",
    title: "Ways back to the mirrors' sources",
    empty: "no mirror has a way back",
    ..MIRRORS
};
const BUSIEST: Table = Table {
    id: "busiest",
    title: "Busiest topics",
    columns: &[
        ("topic", "Topic", Cell::Topic),
        ("produce_bytes", "Produced", Cell::ByteRate),
        ("produce_records", "Records/s", Cell::Rate),
        ("fetch_bytes", "Consumed", Cell::ByteRate),
    ],
    sort: "",
    rows_per_page: TOP,
    empty: "no traffic in the last few seconds. A topic appears here while clients use it",
};
const LAGGING: Table = Table {
    id: "lagging",
    title: "Groups that lag most",
    columns: &[
        ("group", "Group", Cell::Group),
        ("state", "State", Cell::State),
        ("lag", "Lag", Cell::Count),
        ("lag_seconds", "Behind by", Cell::Seconds),
    ],
    sort: "-lag",
    rows_per_page: TOP,
    empty: "no group is known to be behind",
};
const EVENTS: Table = Table {
    id: "events",
    title: "Recent events",
    columns: &[
        ("time_ms", "Time", Cell::Time),
        ("topic", "Topic", Cell::Topic),
        ("text", "Event", Cell::Sentence),
    ],
    sort: "-time_ms",
    rows_per_page: 10,
    empty: "nothing has changed since this node started",
};

pub(crate) async fn page(visit: &Visit) -> PageResult {
    let window = cluster_activity::window(visit)?;
    let query = ActivityQuery {
        traffic: Some(window),
        topic_rates: true,
        lags: true,
        events: true,
        ..ActivityQuery::default()
    };
    let (mut session, status) = (visit.session().await?, visit.session().await?.status());
    let (activity, mut status) = tokio::try_join!(session.activity(&query), status)?;
    add_group_lags(&mut status["groups"], &activity);
    let mut lagging =
        Vec::from_iter(items(&status["groups"]).iter().filter(|it| it["lag"].as_i64() > Some(0)));
    lagging.sort_by_key(|group| Reverse(group["lag"].as_i64()));
    lagging.truncate(TOP);
    let nodes = items(&status["brokers"]).iter().filter_map(|node| node["id"].as_i64());
    let missing = nodes.filter(|id| !activity.reports.contains_key(&(*id as i32)));
    let mut data = json!({
        "may_describe_cluster": activity.may_describe_cluster(),
        "traffic": cluster_activity::traffic(&activity, window),
        "nodes_without_figures": Value::from_iter(missing),
        "busiest_topics": busiest_topics(&activity),
        "lagging_groups": lagging,
        "events": Vec::from_iter(activity.reports.values().flat_map(|report| &report.events)),
    });
    data["status"] = status;
    show(visit, "Overview", Refresh::Live, &data, view)
}

fn busiest_topics(activity: &ClusterActivity) -> Value {
    let mut rates = Vec::from_iter(topic_rates(activity));
    rates.sort_by_key(|(_, rate)| Reverse((rate.produce_bytes + rate.fetch_bytes) as u64));
    let rows = rates.into_iter().take(TOP).map(|(topic, rate)| {
        let mut row = json!({ "topic": topic });
        set_rate(&mut row, Some(rate));
        row
    });
    rows.collect()
}

fn view(visit: &Visit, data: &Value) -> Markup {
    let sees_all = data["may_describe_cluster"] == true;
    let title = match items(&data["nodes_without_figures"]) {
        [] => "Traffic".to_owned(),
        [node] => format!("Traffic, without node {node}"),
        nodes => format!("Traffic, without {} nodes", nodes.len()),
    };
    let mirrors = &data["status"]["mirrors"];
    let ways_back = &data["status"]["ways_back"];
    let no_chart = if sees_all { NO_SAMPLES } else { NEEDS_DESCRIBE };
    html! {
        (health(visit, &data["status"], sees_all))
        (charts::section(visit, &title, &CHARTS, &data["traffic"], no_chart))
        (NODES.render(visit, &data["status"]["brokers"]))
        @if !items(mirrors).is_empty() { (MIRRORS.render(visit, mirrors)) }
        @if !items(ways_back).is_empty() { (WAYS_BACK.render(visit, ways_back)) }
        div.columns {
            @if sees_all { (BUSIEST.render(visit, &data["busiest_topics"])) }
            (LAGGING.render(visit, &data["lagging_groups"]))
        }
        @if sees_all { (EVENTS.render(visit, &data["events"])) }
    }
}

fn health(visit: &Visit, status: &Value, sees_all: bool) -> Markup {
    let (problems, nodes) = (items(&status["problems"]).len() as u64, items(&status["brokers"]));
    let responding = nodes.iter().filter(|node| node["answers"] == true).count();
    let number = |key: &str| status[key].as_u64().unwrap_or_default();
    html! {
        section #health {
            h1.good[problems == 0].problem[problems > 0] aria-live="polite" {
                @if problems > 0 { "The cluster is not healthy: " (count(problems, "problem")) }
                @else if sees_all { "The cluster is healthy" }
                @else { "No problem is visible with your rights" }
            }
            p.soft {
                (responding) " of " (count(nodes.len() as u64, "node")) " responding · "
                (count(number("topics"), "topic")) " with "
                (count(number("partitions"), "partition"))
                @if let groups @ 1.. = items(&status["groups"]).len() {
                    " · " (count(groups as u64, "group"))
                }
                @match &status["backups"]["age_seconds"] {
                    _ if status["backups"].is_null() => {}
                    Value::Null => " · no complete restore point yet",
                    age => { " · last complete restore point " (Cell::Seconds.show(age)) " ago" }
                }
                @if visit.user.name.is_some() { " · counting only what you may describe" }
            }
            @for finding in items(&status["findings"]) {
                div class={ "box " (string(&finding["severity"])) } {
                    @if finding["severity"] == "warning" { small { "Warning" } }
                    p { (headline(&finding["text"])) }
                    p { strong { "Fix: " } (sentence(&finding["remedy"])) }
                    @if let Some(command) = finding["command"].as_str() {
                        pre { (block(command, "")) }
                    }
                }
            }
            @for what in items(&status["unchecked"]) { p.soft { "Not checked: " (sentence(what)) } }
        }
    }
}

fn disk(node: &Value) -> Markup {
    let (Some(free), Some(total)) = (node["free_bytes"].as_f64(), node["total_bytes"].as_f64())
    else {
        return Cell::Bytes.show(&Value::Null);
    };
    html! {
        progress value=(total - free) max=(total) aria-label="Used disk space" {}
        (Cell::Bytes.show(&node["free_bytes"])) " free"
    }
}
