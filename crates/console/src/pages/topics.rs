//! The list of topics, and a topic's partitions and settings.

use std::collections::BTreeMap;

use maud::{Markup, html};
use serde_json::{Value, json};
use tidelog_protocol::activity_tagged_field::{ActivityQuery, Lag};

use super::ROWS;
use crate::{
    cluster_activity::{gaps, lags, may_describe_cluster, set_lag, set_rate, topic_rates},
    html::{
        items, layout, string,
        table::{self, Cell, Column, Table},
    },
    page::{PageResult, Refresh, show},
    urls,
    visit::Visit,
};

const TOPICS: Table = Table {
    id: "topics",
    title: "Size, rate and lag",
    columns: &[
        ("topic", "Topic", Cell::Topic),
        ("state", "State", Cell::State),
        ("partitions", "Partitions", Cell::Count),
        ("replicas", "Replicas", Cell::Count),
        ("bytes", "Size", Cell::Bytes),
        ("produce_bytes", "Produced", Cell::ByteRate),
        ("produce_records", "Records/s", Cell::Rate),
        ("fetch_bytes", "Consumed", Cell::ByteRate),
        ("groups", "Groups", Cell::Count),
        ("lag", "Highest lag", Cell::Count),
        ("lag_seconds", "Behind by", Cell::Seconds),
    ],
    sort: "topic",
    rows_per_page: ROWS,
    empty: "no topic yet that you may see. `tidelog topic create NAME` creates one",
};
const FIGURES: [Column; 4] = [
    ("bytes", "Size of one replica", Cell::Bytes),
    ("produce_bytes", "Produced", Cell::ByteRate),
    ("produce_records", "Records/s", Cell::Rate),
    ("fetch_bytes", "Consumed", Cell::ByteRate),
];
const PARTITIONS: Table = Table {
    id: "partitions",
    title: "Partitions",
    columns: &[
        ("partition", "Partition", Cell::Name),
        ("leader", "Leader", Cell::Custom(leader)),
        ("in_sync", "Replicas", Cell::Custom(replicas)),
        ("start", "Start offset", Cell::Id),
        ("end", "End offset", Cell::Id),
        ("bytes", "Size", Cell::Bytes),
    ],
    sort: "partition",
    rows_per_page: ROWS,
    empty: "the topic is still being created",
};
const GROUPS: Table = Table {
    id: "groups",
    title: "Groups",
    columns: &[
        ("group", "Group", Cell::Group),
        ("lag", "Lag", Cell::Count),
        ("lag_seconds", "Behind by", Cell::Seconds),
    ],
    sort: "-lag",
    rows_per_page: 10,
    empty: "no group that you may see has committed an offset in this topic",
};
const SETTINGS: Table = Table {
    id: "settings",
    title: "Settings",
    columns: &[
        ("key", "Setting", Cell::Name),
        ("value", "Value", Cell::Name),
        ("origin", "Set by", Cell::Name),
    ],
    sort: "-origin",
    rows_per_page: ROWS,
    empty: "the node reports no settings",
};

fn rates_and_lags() -> ActivityQuery {
    ActivityQuery { topic_rates: true, lags: true, ..ActivityQuery::default() }
}

pub(crate) async fn list(visit: &Visit) -> PageResult {
    let mut session = visit.session().await?;
    let mut topics = session.topics().await?;
    topics.retain(|topic| topic["internal"] == false || visit.query.is_on("internal"));
    let activity = session.activity(&rates_and_lags()).await?;
    let (rates, has_rates) = (topic_rates(&activity), may_describe_cluster(&activity));
    let mut by_topic: BTreeMap<&str, Vec<Lag>> = BTreeMap::new();
    for (topic, lag) in lags(&activity).into_values().flatten() {
        by_topic.entry(topic).or_default().push(*lag);
    }
    for row in &mut topics {
        let name = string(&row["topic"]);
        let rate = rates.get(name).copied().unwrap_or_default();
        let lags = by_topic.remove(name).unwrap_or_default();
        set_rate(row, has_rates.then_some(rate));
        row["groups"] = lags.len().into();
        // An unknown lag may be the highest.
        set_lag(row, lags.into_iter().max_by_key(|lag| lag.records.unwrap_or(i64::MAX)));
    }
    let mut data = json!({ "gaps": gaps(&activity) });
    data["topics"] = topics.into();
    show(visit, "Topics", Refresh::Live, &data, |visit, data| {
        let (verb, switch) =
            if visit.query.is_on("internal") { ("Hide", "") } else { ("Show", "1") };
        let columns = &with_tiers(TOPICS.columns, &data["topics"]);
        html! {
            (layout::heading(visit, "Topics", &[("Create a topic", urls::page("new-topic"))]))
            (layout::warnings(&data["gaps"]))
            ((Table { columns, ..TOPICS }).render(visit, &data["topics"]))
            p { a href=(visit.url_with(&[("internal", switch)])) { (verb) " internal topics" } }
        }
    })
}

pub(crate) async fn partitions(visit: &Visit, topic: &str) -> PageResult {
    let mut session = visit.session().await?;
    let mut data = session.topic(topic).await?;
    let activity = session.activity(&rates_and_lags()).await?;
    let rate = topic_rates(&activity).remove(topic).unwrap_or_default();
    set_rate(&mut data, may_describe_cluster(&activity).then_some(rate));
    let groups = lags(&activity).into_iter().filter_map(|(group, topics)| {
        let Lag { records, seconds } = topics.get(topic)?;
        Some(json!({ "group": group, "lag": records, "lag_seconds": seconds }))
    });
    data["groups"] = groups.collect();
    data["gaps"] = gaps(&activity).into();
    show(visit, topic, Refresh::Live, &data, |visit, data| {
        let partitions = &data["partitions"];
        let columns = &with_tiers(PARTITIONS.columns, partitions);
        html! {
            (header(visit, data))
            (layout::warnings(&data["gaps"]))
            (layout::figures(data, &with_tiers(&FIGURES, partitions)))
            ((Table { columns, ..PARTITIONS }).render(visit, partitions))
            (GROUPS.render(visit, &data["groups"]))
        }
    })
}

pub(crate) async fn settings(visit: &Visit, topic: &str) -> PageResult {
    let settings = visit.session().await?.topic_settings(topic).await?;
    let data = json!({ "topic": topic, "settings": settings });
    show(visit, topic, Refresh::Never, &data, |visit, data| {
        html! { (header(visit, data)) (SETTINGS.render(visit, &data["settings"])) }
    })
}

/// Renders the title, the changes and the tabs that all pages about the data's `topic` share.
pub(super) fn header(visit: &Visit, data: &Value) -> Markup {
    let topic = string(&data["topic"]);
    let base = urls::topic(topic);
    let changes = [("Produce", "produce"), ("Alter", "alter"), ("Delete", "delete")];
    let changes = changes.map(|(label, path)| (label, format!("{base}/{path}")));
    let tabs = [("Partitions", ""), ("Records", "/records"), ("Settings", "/settings")];
    html! { (layout::heading(visit, topic, &changes)) (layout::tabs(visit, &base, &tabs)) }
}

/// Splits the size into a local and a remote one, and adds the local start, if a row is tiered.
fn with_tiers(columns: &[Column], rows: &Value) -> Vec<Column> {
    let is_tiered = items(rows).iter().any(|row| !row["remote_bytes"].is_null());
    let expand = |column: &Column| match column.0 {
        "start" if is_tiered => vec![*column, ("local_start", "Local start", Cell::Id)],
        "bytes" if is_tiered => {
            vec![("bytes", "Local size", Cell::Bytes), ("remote_bytes", "Remote size", Cell::Bytes)]
        }
        _ => vec![*column],
    };
    columns.iter().flat_map(expand).collect()
}

fn leader(partition: &Value) -> Markup {
    match &partition["leader"] {
        Value::Null => html! { span.badge.problem { "none" } },
        node => html! { (node) },
    }
}

fn replicas(partition: &Value) -> Markup {
    let isr = items(&partition["in_sync"]);
    table::list(items(&partition["replicas"]).iter().map(|node| match isr.contains(node) {
        true => html! { (node) },
        false => html! { span.badge.warning { (node) " not in sync" } },
    }))
}
