//! The page of one node: its state, its traffic, its clients, its replicas and its settings.

use axum::http::StatusCode;
use maud::{Markup, html};
use serde::Serialize;
use tidelog_admin::{
    activity::ClientLoad,
    advice,
    advice::{Advice, suggest},
    cluster_facts::NodeReplica,
    config::requests::SettingRow,
    figure::Figure,
    status::{
        diagnosis::Finding,
        report::{NodeCondition, NodeRow},
    },
};
use tidelog_protocol::extensions::activity::ActivityQuery;

use super::{cluster::CLIENT_LOAD, no_chart, overview, topics::SETTINGS};
use crate::{
    cluster_activity::{self, TrafficPoint},
    html::{
        cell::{Cell, Unit},
        charts, layout,
        table::{Column, Table},
        text::{self, name},
    },
    page::{PageError, PageResult, Refresh, Section, show},
    visit::Visit,
};

const FIGURES: [Column<NodeRow>; 6] = [
    ("state", "State", |row| Cell::State(row.state.into())),
    ("role", "Role", |row| row.role.map_or(Cell::Missing, Cell::Name)),
    ("leaders", "Leaders", |row| Unit::Count.of(row.leaders)),
    ("replicas", "Replicas", |row| Unit::Count.of(row.replicas)),
    ("used_bytes", "Used disk space", |row| Unit::Bytes.of(row.used_bytes)),
    ("free_bytes", "Free disk space", |row| Unit::Bytes.of(row.free_bytes)),
];
const REPLICAS: Table<NodeReplica> = Table {
    id: "replicas",
    title: "Replicas",
    columns: &[
        ("topic", "Topic", |row| Cell::Topic(&row.topic)),
        ("partition", "Partition", |row| Cell::id(row.partition)),
        ("role", "Role", |row| row.role.map_or(Cell::Missing, Cell::Name)),
        ("state", "State", |row| Cell::State(row.state)),
        ("bytes", "Size", |row| Unit::Bytes.of(row.bytes)),
    ],
    sort: "-bytes",
    rows_per_page: 10,
    empty: "no replica that you may see",
};

#[derive(Serialize)]
struct NodePage {
    node: NodeRow,
    /// What `tidelog status` finds wrong with this node.
    findings: Vec<Finding>,
    may_describe_cluster: bool,
    gaps: Vec<Advice>,
    traffic: Vec<TrafficPoint>,
    clients: Vec<ClientLoad>,
    replicas: Section<Vec<NodeReplica>>,
    settings: Section<Vec<SettingRow>>,
    /// Whether the node has sent its figures.
    #[serde(skip)]
    has_reported: bool,
}

pub(crate) async fn page(visit: &Visit, id: i32) -> PageResult {
    let window = cluster_activity::window(visit)?;
    let query =
        ActivityQuery { traffic: Some(window), client_rates: true, ..ActivityQuery::default() };
    let (mut activity, status) = overview::activity_and_status(visit, &query).await?;
    let Some(node) = status.nodes().into_iter().find(|node| node.id == id).cloned() else {
        let message = format!("the cluster has no node {id}");
        return Err(PageError::new(StatusCode::NOT_FOUND, message, "the overview lists the nodes"));
    };
    let may_describe_cluster = activity.may_describe_cluster();
    activity.reports.retain(|node, _| *node == id);
    let has_reported = !activity.reports.is_empty();
    let is_down = node.state == NodeCondition::Down;
    activity.missing = Vec::from_iter((!has_reported && !is_down).then_some(id));
    activity.fenced.clear();
    let (mut session, other) = tokio::try_join!(visit.session(), visit.session())?;
    let settings =
        async { if has_reported { session.node_settings(id).await } else { Ok(Vec::new()) } };
    let (settings, replicas) = tokio::join!(settings, other.node_replicas(id, is_down));
    let data = NodePage {
        node,
        findings: status.findings.into_iter().filter(|it| it.node == Some(id)).collect(),
        may_describe_cluster,
        gaps: cluster_activity::gaps(&activity),
        traffic: cluster_activity::traffic(&activity, window),
        clients: activity.client_rates(false),
        replicas: Section::of(visit, replicas),
        settings: Section::of(visit, settings),
        has_reported,
    };
    show(visit, &format!("Node {id}"), Refresh::Live, &data, view)
}

fn view(visit: &Visit, data: &NodePage) -> Markup {
    let node = &data.node;
    let hides_settings = match &data.settings {
        Section::Failed { error } => error.status == StatusCode::FORBIDDEN,
        Section::Shown(_) => false,
    };
    let no_chart = no_chart(visit, data.may_describe_cluster);
    let is_unused = node.state == NodeCondition::Up && node.replicas == Figure::Exact(0);
    let rebalance = advice![suggest("cluster rebalance"), " moves replicas to this node"];
    html! {
        (layout::heading(visit, &format!("Node {}", node.id), &[]))
        p.soft {
            @if let Some(address) = &node.address { (name(address)) }
            @if let Some(rack) = &node.rack { " · rack " (name(rack)) }
            @if let Some(version) = &node.version { " · version " (name(version)) }
        }
        @for finding in &data.findings { (overview::finding_box(visit, finding)) }
        (layout::warnings(visit, &data.gaps))
        (layout::figures(node, &FIGURES))
        @if data.has_reported {
            (charts::section(visit, "Traffic", &overview::CHARTS, &data.traffic, no_chart))
            ((Table { rows_per_page: 5, ..CLIENT_LOAD }).render(visit, &data.clients))
        }
        (REPLICAS.section(visit, &data.replicas))
        @if is_unused && data.has_reported {
            p.soft { (text::advice(visit, &rebalance)) }
        }
        @if data.has_reported && !hides_settings {
            ((Table { rows_per_page: 10, ..SETTINGS }).section(visit, &data.settings))
        }
    }
}
