//! The list of topics, and a topic's partitions and settings.

use std::collections::BTreeMap;

use maud::{Markup, html};
use serde_json::{Value, json};
use tidelog_admin::session::{LastWrites, count};
use tidelog_protocol::extensions::activity::{ActivityQuery, Lag};

use super::{NEEDS_DESCRIBE, NO_SAMPLES, ROWS, THROUGHPUT};
use crate::{
    cluster_activity::{self, gaps, lags, set_lag, set_rate, topic_rates},
    html::{
        charts::{self, TimeChart},
        items, layout, string,
        table::{self, Cell, Column, Table},
        text::{hint, name},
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
/// The columns of the list with `usage=1`, which helps to find topics to delete.
const USAGE_COLUMNS: &[Column] = &[
    ("topic", "Topic", Cell::Topic),
    ("state", "State", Cell::State),
    ("partitions", "Partitions", Cell::Count),
    ("replicas", "Replicas", Cell::Count),
    ("bytes", "Size", Cell::Bytes),
    ("last_write_order", "Last write", Cell::Custom(last_write)),
    ("group_names", "Groups", Cell::Group),
];
const CHARTS: [TimeChart; 2] = [
    THROUGHPUT,
    TimeChart {
        title: "Records",
        units: &[("records/s", 1.0)],
        lines: &[("produce_records", "produced")],
    },
];
const FIGURES: [Column; 6] = [
    ("records", "Records", Cell::Count),
    ("retention", "Retention", Cell::Name),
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
pub(super) const SETTINGS: Table = Table {
    id: "settings",
    title: "Settings",
    columns: &[
        ("key", "Setting", Cell::Name),
        ("value", "Value", Cell::Custom(setting_value)),
        ("origin", "Set by", Cell::Name),
        ("description", "Meaning", Cell::Custom(meaning)),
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
    let shows_usage = visit.query.is_on("usage");
    let mut usage_gaps = Vec::new();
    if shows_usage {
        let names = Vec::from_iter(topics.iter().map(|row| string(&row["topic"]).to_owned()));
        let writes = session.last_writes(&names).await;
        topics.iter_mut().for_each(|row| set_last_write(row, &writes));
        usage_gaps = writes.gaps;
    }
    let activity = session.activity(&rates_and_lags()).await?;
    let (rates, has_rates) = (topic_rates(&activity), activity.may_describe_cluster());
    let mut by_topic: BTreeMap<&str, BTreeMap<&str, Lag>> = BTreeMap::new();
    for (group, topics) in lags(&activity) {
        for (topic, lag) in topics {
            by_topic.entry(topic).or_default().insert(group, *lag);
        }
    }
    for row in &mut topics {
        let name = string(&row["topic"]);
        let rate = rates.get(name).copied().unwrap_or_default();
        let lags = by_topic.remove(name).unwrap_or_default();
        set_rate(row, has_rates.then_some(rate));
        row["groups"] = lags.len().into();
        if shows_usage {
            row["group_names"] = lags.keys().copied().collect();
        }
        // An unknown lag may be the highest.
        set_lag(row, lags.into_values().max_by_key(|lag| lag.records.unwrap_or(i64::MAX)));
    }
    if shows_usage && !has_rates {
        usage_gaps.push("the sizes are left out: you lack Describe on the cluster".to_owned());
    }
    let mut data = json!({ "gaps": ([gaps(&activity), usage_gaps].concat()) });
    data["topics"] = topics.into();
    // The search for the last writes reads from every partition, so it must not repeat by itself.
    let refresh = if shows_usage { Refresh::Never } else { Refresh::Live };
    show(visit, "Topics", refresh, &data, list_view)
}

fn list_view(visit: &Visit, data: &Value) -> Markup {
    let shows_usage = visit.query.is_on("usage");
    let (title, columns) = match shows_usage {
        true => ("Size, last write and groups", USAGE_COLUMNS),
        false => (TOPICS.title, TOPICS.columns),
    };
    let columns = &with_tiers(columns, &data["topics"]);
    let switch = |field: &str, what: &str| {
        let (verb, value) = if visit.query.is_on(field) { ("Hide", "") } else { ("Show", "1") };
        html! { a href=(visit.url_with(&[(field, value)])) { (verb) " " (what) } }
    };
    html! {
        (layout::heading(visit, "Topics", &[("Create a topic", urls::page("new-topic"))]))
        (layout::warnings(&data["gaps"]))
        ((Table { title, columns, ..TOPICS }).render(visit, &data["topics"]))
        @if shows_usage {
            p.soft {
                "The last write is the newest timestamp of a topic's records. The groups are \
                 those that you may describe, and that have committed an offset in the topic."
            }
        }
        p {
            (switch("internal", "internal topics")) " · "
            (switch("usage", "last writes and groups"))
        }
    }
}

fn set_last_write(row: &mut Value, writes: &LastWrites) {
    let write = writes.of(string(&row["topic"]));
    write.add_to_json(row);
    row["last_write"] = write.show().into();
    row["last_write_order"] = write.order().into();
}

fn last_write(row: &Value) -> Markup {
    Cell::Name.show(&row["last_write"])
}

pub(crate) async fn partitions(visit: &Visit, topic: &str) -> PageResult {
    let mut session = visit.session().await?;
    let mut data = session.topic(topic).await?;
    let window = cluster_activity::window(visit)?;
    let topic_traffic = Some((topic.to_owned(), window));
    let query = ActivityQuery { topic_traffic, ..rates_and_lags() };
    let activity = session.activity(&query).await?;
    data["traffic"] = cluster_activity::traffic(&activity, window);
    let offsets = |it: &Value| Some((it["end"].as_i64()? - it["start"].as_i64()?).max(0));
    data["records"] = items(&data["partitions"]).iter().map(offsets).sum::<Option<i64>>().into();
    // The page is complete without the right to read the settings.
    data["retention"] = session.topic_settings(topic).await.ok().as_ref().map(retention).into();
    let rate = topic_rates(&activity).remove(topic).unwrap_or_default();
    set_rate(&mut data, activity.may_describe_cluster().then_some(rate));
    let groups = lags(&activity).into_iter().filter_map(|(group, topics)| {
        let Lag { records, seconds } = topics.get(topic)?;
        Some(json!({ "group": group, "lag": records, "lag_seconds": seconds }))
    });
    data["groups"] = groups.collect();
    if activity.may_describe_cluster() {
        data["mirror"] = session.topic_mirror(topic).await.unwrap_or_default();
    }
    if data["mirror"].is_object() {
        data["retention"] = "same as the source topic".into();
    }
    data["gaps"] = cluster_activity::gaps(&activity).into();
    show(visit, topic, Refresh::Live, &data, |visit, data| {
        let partitions = &data["partitions"];
        let columns = &with_tiers(PARTITIONS.columns, partitions);
        let no_chart = if data["produce_bytes"].is_null() { NEEDS_DESCRIBE } else { NO_SAMPLES };
        html! {
            (header(visit, data))
            (layout::warnings(&data["gaps"]))
            (mirror_note(&data["mirror"]))
            (layout::figures(data, &with_tiers(&FIGURES, partitions)))
            (charts::section(visit, "Traffic", &CHARTS, &data["traffic"], no_chart))
            ((Table { columns, ..PARTITIONS }).render(visit, partitions))
            (GROUPS.render(visit, &data["groups"]))
        }
    })
}

fn mirror_note(mirror: &Value) -> Markup {
    html! {
        @if mirror.is_object() {
            p.box.warning {
                (Cell::State.show(&mirror["state"]))
                " The mirror " strong { (Cell::Name.show(&mirror["mirror"])) }
                " copies this topic from another cluster. The topic is read-only until it is \
                 promoted."
                " Lag: " (count(mirror["lag_records"].as_u64().unwrap_or_default(), "record"))
                " and " (Cell::Seconds.show(&mirror["lag_seconds"])) "."
            }
        }
    }
}

/// Says how long a topic with these settings keeps its records.
fn retention(settings: &Value) -> String {
    let find =
        |key: &str| items(settings).iter().find(|it| it["key"] == key).unwrap_or(&Value::Null);
    let shown = |key| find(key)["readable"].as_str().unwrap_or(string(&find(key)["value"]));
    let policy = shown("cleanup.policy");
    let limits = [("retention.ms", ""), ("retention.bytes", " per partition")].into_iter();
    let limits = limits.filter(|(key, _)| policy.contains("delete") && shown(key) != "unlimited");
    let limits =
        Vec::from_iter(limits.map(|(key, scope)| format!("{}{scope}", shown(key)))).join(" or ");
    match (policy.contains("compact"), limits.as_str()) {
        (true, "") => "compacted".to_owned(),
        (true, _) => format!("compacted, {limits}"),
        (false, "") => "unlimited".to_owned(),
        (false, _) => limits,
    }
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
    let tabs = [
        ("Partitions", ""),
        ("Records", "/records"),
        ("Settings", "/settings"),
        ("Schemas", "/schemas"),
    ];
    let tabs = &tabs[..tabs.len() - usize::from(visit.user.registry.is_none())];
    html! { (layout::heading(visit, topic, &changes)) (layout::tabs(visit, &base, tabs)) }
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

/// Renders a value in words, and the stored number below.
fn setting_value(setting: &Value) -> Markup {
    match (setting["readable"].as_str(), &setting["value"]) {
        (Some(readable), value) => html! { (name(readable)) small.stored { (string(value)) } },
        (None, value) => Cell::Name.show(value),
    }
}

fn meaning(setting: &Value) -> Markup {
    let description = setting["description"].as_str();
    html! { span.prose.soft { @if let Some(text) = description { (hint(text)) } } }
}

fn leader(partition: &Value) -> Markup {
    match &partition["leader"] {
        Value::Null => html! { span.badge.problem { "none" } },
        node => Cell::Node.show(node),
    }
}

fn replicas(partition: &Value) -> Markup {
    let isr = items(&partition["in_sync"]);
    table::list(items(&partition["replicas"]).iter().map(|node| match isr.contains(node) {
        true => Cell::Node.show(node),
        false => html! { span.badge.warning { (node) " not in sync" } },
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_retention_names_only_the_limits_that_apply() {
        for (policy, time, size, expected) in [
            ("delete", "7 days", "unlimited", "7 days"),
            ("delete", "7 days", "1 GiB", "7 days or 1 GiB per partition"),
            ("delete", "unlimited", "unlimited", "unlimited"),
            ("compact", "7 days", "1 GiB", "compacted"),
            ("compact,delete", "1 hour", "unlimited", "compacted, 1 hour"),
        ] {
            let settings = json!([
                { "key": "cleanup.policy", "value": policy },
                { "key": "retention.ms", "readable": time },
                { "key": "retention.bytes", "readable": size },
            ]);
            assert_eq!(retention(&settings), expected);
        }
    }
}
