//! The overview: health, traffic, nodes, the busiest topics, lagging groups and recent events.

use std::collections::BTreeMap;

use maud::{Markup, html};
use serde::Serialize;
use tidelog_admin::{
    activity::ClusterActivity,
    group::list::{self, GroupRow},
    status::{
        diagnosis::{Finding, Severity},
        report::{MirrorRow, NodeRow, StatusReport},
    },
    text::count,
};
use tidelog_protocol::extensions::activity::{ActivityQuery, Event, TopicRate};

use super::{THROUGHPUT, no_chart};
use crate::{
    cluster_activity::{self, TrafficPoint, topic_rates},
    html::{
        cell::{Cell, Unit},
        charts::{self, TimeChart},
        table::Table,
        text::{advice, block, headline, sentence},
    },
    page::{PageError, PageResult, Refresh, show},
    visit::Visit,
};

/// The number of topics and of groups that are named.
const TOP: usize = 5;

pub(super) const CHARTS: [TimeChart<TrafficPoint>; 3] = [
    THROUGHPUT,
    TimeChart {
        title: "Produce latency",
        units: &[("ms", 1.0)],
        lines: &[("median", |it| it.produce_p50_ms), ("p99", |it| it.produce_p99_ms)],
    },
    TimeChart {
        title: "Sync time",
        units: &[("ms", 1.0)],
        lines: &[("median", |it| it.sync_p50_ms), ("p99", |it| it.sync_p99_ms)],
    },
];
pub(super) const NODES: Table<NodeRow> = Table {
    id: "nodes",
    title: "Nodes",
    columns: &[
        ("id", "Node", |row| Cell::Node(row.id)),
        ("state", "State", |row| Cell::State(row.state.into())),
        ("address", "Address", |row| row.address.as_deref().map_or(Cell::Missing, Cell::Name)),
        ("role", "Role", |row| row.role.map_or(Cell::Missing, Cell::Name)),
        ("rack", "Rack", |row| row.rack.as_deref().map_or(Cell::Missing, Cell::Name)),
        ("version", "Version", |row| row.version.as_deref().map_or(Cell::Missing, Cell::Name)),
        ("free_bytes", "Disk", disk),
        ("leaders", "Leaders", |row| Unit::Count.of(row.leaders)),
        ("replicas", "Replicas", |row| Unit::Count.of(row.replicas)),
    ],
    sort: "id",
    rows_per_page: 15,
    empty: "no node advertises an address. Set `advertised.listeners`",
};
const MIRRORS: Table<MirrorRow> = Table {
    id: "mirrors",
    title: "Mirrors",
    columns: &[
        ("mirror", "Mirror", |row| Cell::Name(&row.mirror)),
        ("state", "State", |row| Cell::State(row.state)),
        ("topics", "Topics", |row| Unit::Count.of(row.topics)),
        ("lag_records", "Lag", |row| Unit::Count.of(row.lag_records)),
        ("lag_seconds", "Behind by", |row| Unit::Seconds.of(row.lag_seconds)),
        ("round_age_seconds", "Age of copied group offsets", |row| {
            Unit::Seconds.of(row.round_age_seconds)
        }),
    ],
    sort: "mirror",
    rows_per_page: 10,
    empty: "no mirror copies topics into this cluster",
};
const WAYS_BACK: Table<MirrorRow> = Table {
    id: "ways_back",
    title: "Ways back to the mirrors' sources",
    empty: "no mirror has a way back",
    ..MIRRORS
};
const BUSIEST: Table<BusyTopic> = Table {
    id: "busiest",
    title: "Busiest topics",
    columns: &[
        ("topic", "Topic", |row| Cell::Topic(&row.topic)),
        ("produce_bytes", "Produced", |row| Unit::ByteRate.of(row.rate.produce_bytes)),
        ("produce_records", "Records/s", |row| Unit::Rate.of(row.rate.produce_records)),
        ("fetch_bytes", "Consumed", |row| Unit::ByteRate.of(row.rate.fetch_bytes)),
    ],
    sort: "",
    rows_per_page: TOP,
    empty: "no traffic in the last few seconds. A topic appears here while clients use it",
};
const LAGGING: Table<GroupRow> = Table {
    id: "lagging",
    title: "Groups that lag most",
    columns: &[
        ("group", "Group", |row| Cell::Group(&row.group)),
        ("state", "State", |row| Cell::State(&row.state)),
        ("lag", "Lag", |row| Unit::Count.of(row.lag)),
        ("lag_seconds", "Behind by", |row| Unit::Seconds.of(row.lag_seconds())),
    ],
    sort: "-lag",
    rows_per_page: TOP,
    empty: "no group is known to be behind",
};
const EVENTS: Table<Event> = Table {
    id: "events",
    title: "Recent events",
    columns: &[
        ("time_ms", "Time", |row| Cell::Time(Some(row.time_ms))),
        ("topic", "Topic", |row| row.topic.as_deref().map_or(Cell::Missing, Cell::Topic)),
        ("text", "Event", |row| Cell::Sentence(&row.text)),
    ],
    sort: "-time_ms",
    rows_per_page: 10,
    empty: "nothing has changed since this node started",
};

#[derive(Serialize)]
struct Overview {
    may_describe_cluster: bool,
    status: StatusReport,
    traffic: Vec<TrafficPoint>,
    nodes_without_figures: Vec<i32>,
    busiest_topics: Vec<BusyTopic>,
    lagging_groups: Vec<GroupRow>,
    events: Vec<Event>,
    /// The addresses of the other nodes' consoles, by node id.
    other_consoles: BTreeMap<i32, String>,
}

#[derive(Serialize)]
struct BusyTopic {
    topic: String,
    #[serde(flatten)]
    rate: TopicRate,
}

pub(crate) async fn page(visit: &Visit) -> PageResult {
    let window = cluster_activity::window(visit)?;
    let query = ActivityQuery {
        traffic: Some(window),
        topic_rates: true,
        lags: true,
        events: true,
        ..ActivityQuery::default()
    };
    let (activity, mut status) = activity_and_status(visit, &query).await?;
    list::add_measured(&mut status.groups, &activity);
    list::sort_by_lag(&mut status.groups);
    let lagging = status.groups.iter().filter(|group| group.is_behind()).take(TOP);
    let mut nodes_without_figures = Vec::new();
    let mut other_consoles = BTreeMap::new();
    for node in &status.brokers {
        match activity.reports.get(&node.id) {
            None => nodes_without_figures.push(node.id),
            Some(_) if node.address.as_ref() == Some(&visit.user.server) => {}
            Some(report) => {
                other_consoles.extend(report.console_url.clone().map(|url| (node.id, url)))
            }
        }
    }
    let data = Overview {
        may_describe_cluster: activity.may_describe_cluster(),
        traffic: cluster_activity::traffic(&activity, window),
        nodes_without_figures,
        busiest_topics: busiest_topics(&activity),
        lagging_groups: lagging.cloned().collect(),
        events: activity.reports.into_values().flat_map(|report| report.events).collect(),
        other_consoles,
        status,
    };
    show(visit, "Overview", Refresh::Live, &data, view)
}

/// Queries both concurrently, because each waits for the nodes that don't respond.
pub(super) async fn activity_and_status(
    visit: &Visit,
    query: &ActivityQuery,
) -> Result<(ClusterActivity, StatusReport), PageError> {
    let (mut session, other) = tokio::try_join!(visit.session(), visit.session())?;
    Ok(tokio::try_join!(session.activity(query), other.status(visit.connection_flags()))?)
}

fn busiest_topics(activity: &ClusterActivity) -> Vec<BusyTopic> {
    let mut rates = Vec::from_iter(topic_rates(activity));
    rates.sort_by(|(_, a), (_, b)| TopicRate::by_load(a, b));
    let busiest = rates.into_iter().take(TOP);
    busiest.map(|(topic, rate)| BusyTopic { topic: topic.to_owned(), rate }).collect()
}

fn view(visit: &Visit, data: &Overview) -> Markup {
    let Overview { status, may_describe_cluster, .. } = data;
    let title = match &data.nodes_without_figures[..] {
        [] => "Traffic".to_owned(),
        [node] => format!("Traffic, without node {node}"),
        nodes => format!("Traffic, without {} nodes", nodes.len()),
    };
    let (busiest, lagging) = match status.hides_topics {
        false => (BUSIEST, LAGGING),
        true => (
            Table { empty: "you may not describe the topics that have traffic, if any", ..BUSIEST },
            Table { empty: "no group that you may describe is known to be behind", ..LAGGING },
        ),
    };
    html! {
        (health(visit, data))
        @let empty = no_chart(visit, *may_describe_cluster);
        (charts::section(visit, &title, &CHARTS, &data.traffic, empty))
        (NODES.render(visit, &status.brokers))
        @if !data.other_consoles.is_empty() {
            p.soft {
                "Other consoles:"
                @for (id, url) in &data.other_consoles {
                    " " a.other-console href=(url) { "node\u{a0}" (id) }
                }
            }
        }
        @if !status.mirrors.is_empty() { (MIRRORS.render(visit, &status.mirrors)) }
        @if !status.ways_back.is_empty() { (WAYS_BACK.render(visit, &status.ways_back)) }
        div.columns {
            @if *may_describe_cluster { (busiest.render(visit, &data.busiest_topics)) }
            (lagging.render(visit, &data.lagging_groups))
        }
        @if *may_describe_cluster { (EVENTS.render(visit, &data.events)) }
    }
}

fn health(visit: &Visit, Overview { status, may_describe_cluster, .. }: &Overview) -> Markup {
    let problems = status.problems.len() as u64;
    let nodes = status.nodes();
    let responding = nodes.iter().filter(|node| node.responds).count();
    html! {
        section #health {
            h1.good[problems == 0].problem[problems > 0] aria-live="polite" {
                @if problems > 0 { "The cluster is not healthy: " (count(problems, "problem")) }
                @else if *may_describe_cluster { "The cluster is healthy" }
                @else { "No problem is visible with your rights" }
            }
            p.soft {
                (responding) " of " (count(nodes.len() as u64, "node")) " responding · "
                (count(status.topics as u64, "topic")) " with " (status.partitions_text())
                @if !status.groups.is_empty() {
                    " · " (count(status.groups.len() as u64, "group"))
                }
                @match status.backups.map(|backups| backups.age_seconds) {
                    None => {}
                    Some(None) => " · no complete restore point yet",
                    Some(age) => {
                        " · last complete restore point " (Unit::Seconds.of(age)) " ago"
                    }
                }
                @if visit.user.name.is_some() || status.hides_topics {
                    " · counting only what you may describe"
                }
            }
            @for finding in &status.findings { (finding_box(visit, finding)) }
            @for what in &status.unchecked { p.soft { "Not checked: " (sentence(what)) } }
        }
    }
}

pub(super) fn finding_box(visit: &Visit, finding: &Finding) -> Markup {
    html! {
        div class={ "box " (<&str>::from(finding.severity)) } {
            @if finding.severity == Severity::Warning { small { "Warning" } }
            p { (headline(&finding.text)) }
            p { strong { "Fix: " } (advice(visit, &finding.remedy)) }
            @if let Some(command) = &finding.command { pre { (block(&command.to_string(), "")) } }
        }
    }
}

fn disk(node: &NodeRow) -> Cell<'_> {
    let free = Unit::Bytes.of(node.free_bytes);
    let Some((used, total)) = node.used_bytes.zip(node.total_bytes) else { return free };
    let shown = html! {
        progress value=(used) max=(total) aria-label="Used disk space" {}
        (Unit::Bytes.of(used)) " used, " (free) " free"
    };
    Cell::custom(shown, free)
}
