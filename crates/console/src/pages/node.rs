//! The page of one node: its state, its traffic, its clients, its replicas and its settings.

use axum::http::StatusCode;
use maud::html;
use serde_json::json;
use tidelog_protocol::extensions::activity::ActivityQuery;

use super::{NEEDS_DESCRIBE, NO_SAMPLES, cluster::CLIENT_LOAD, overview, topics::SETTINGS};
use crate::{
    cluster_activity,
    html::{
        charts, items, layout, string,
        table::{Cell, Column, Table},
        text::name,
    },
    page::{PageError, PageResult, Refresh, or_error, show},
    visit::Visit,
};

const FIGURES: [Column; 5] = [
    ("state", "State", Cell::State),
    ("role", "Role", Cell::Name),
    ("leaders", "Leaders", Cell::Count),
    ("replicas", "Replicas", Cell::Count),
    ("free_bytes", "Free disk space", Cell::Bytes),
];
const REPLICAS: Table = Table {
    id: "replicas",
    title: "Replicas",
    columns: &[
        ("topic", "Topic", Cell::Topic),
        ("partition", "Partition", Cell::Id),
        ("role", "Role", Cell::Name),
        ("state", "State", Cell::State),
        ("bytes", "Size", Cell::Bytes),
    ],
    sort: "-bytes",
    rows_per_page: 10,
    empty: "no replica that you may see. `tidelog cluster rebalance` moves replicas to this node",
};

pub(crate) async fn page(visit: &Visit, id: i32) -> PageResult {
    let window = cluster_activity::window(visit)?;
    let query =
        ActivityQuery { traffic: Some(window), client_rates: true, ..ActivityQuery::default() };
    let (mut session, status) = (visit.session().await?, visit.session().await?.status());
    let (mut activity, status) = tokio::try_join!(session.activity(&query), status)?;
    let mut nodes = items(&status["brokers"]).iter().chain(items(&status["controllers"]));
    let Some(node) = nodes.find(|node| node["id"] == id) else {
        let message = format!("the cluster has no node {id}");
        return Err(PageError::new(StatusCode::NOT_FOUND, message, "the overview lists the nodes"));
    };
    let may_describe_cluster = activity.may_describe_cluster();
    activity.reports.retain(|node, _| *node == id);
    activity.missing = Vec::from_iter(activity.reports.is_empty().then_some(id));
    let settings = match activity.reports.is_empty() {
        true => json!([]),
        false => or_error(session.node_settings(id).await),
    };
    let data = json!({
        "node": node,
        "may_describe_cluster": may_describe_cluster,
        "gaps": cluster_activity::gaps(&activity),
        "traffic": cluster_activity::traffic(&activity, window),
        "clients": activity.client_rates(false),
        "replicas": or_error(session.node_replicas(id).await),
        "settings": settings,
    });
    show(visit, &format!("Node {id}"), Refresh::Live, &data, |visit, data| {
        let node = &data["node"];
        let no_chart =
            if data["may_describe_cluster"] == true { NO_SAMPLES } else { NEEDS_DESCRIBE };
        html! {
            (layout::heading(visit, &format!("Node {}", node["id"]), &[]))
            p.soft {
                (name(string(&node["address"])))
                @for key in ["rack", "version"] {
                    @if let Some(text) = node[key].as_str() { " · " (key) " " (name(text)) }
                }
            }
            (layout::warnings(&data["gaps"]))
            (layout::figures(node, &FIGURES))
            (charts::section(visit, "Traffic", &overview::CHARTS, &data["traffic"], no_chart))
            ((Table { rows_per_page: 5, ..CLIENT_LOAD }).render(visit, &data["clients"]))
            (REPLICAS.render(visit, &data["replicas"]))
            ((Table { rows_per_page: 10, ..SETTINGS }).render(visit, &data["settings"]))
        }
    })
}
