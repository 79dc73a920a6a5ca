//! The list of topics, and a topic's partitions and settings.

use std::collections::BTreeMap;

use maud::{Markup, html};
use serde::Serialize;
use tidelog_admin::{
    activity::ClusterActivity,
    advice,
    advice::{Advice, suggest},
    config::requests::SettingRow,
    figure::Figure,
    figure_keys,
    group::lag::{self, GroupLag},
    mirror::{MirroredTopic, state_name},
    rights::{AclOperation, Rights},
    session::Session,
    text::count,
    topic::{
        Size, TopicRow,
        describe::{PartitionDescription, TopicDescription},
        last_write::LastWrite,
        retention::Retention,
    },
};
use tidelog_protocol::extensions::activity::ActivityQuery;

use super::{ROWS, THROUGHPUT, no_chart};
use crate::{
    cluster_activity::{self, Rates, TrafficPoint, topic_rates},
    html::{
        cell::{self, Cell, Unit},
        charts::{self, TimeChart},
        layout,
        table::{Column, Table},
        text::{self, name, sentence},
    },
    page::{PageResult, Refresh, show},
    urls,
    visit::Visit,
};

figure_keys!(groups);

#[derive(Serialize)]
struct TopicList {
    gaps: Vec<Advice>,
    topics: Vec<ListedTopic>,
}

#[derive(Serialize)]
struct ListedTopic {
    #[serde(flatten)]
    row: TopicRow,
    /// `None` if the user may not describe the settings.
    retention: Option<Retention>,
    #[serde(flatten)]
    rates: Rates,
    #[serde(flatten, serialize_with = "groups")]
    groups: Figure<usize>,
    /// The highest lag of a group.
    #[serde(flatten)]
    lag: GroupLag,
    #[serde(flatten)]
    usage: Option<Usage>,
}

/// What the list has with `usage=1`, which helps to find topics to delete.
#[derive(Serialize)]
struct Usage {
    #[serde(flatten)]
    write: LastWrite,
    last_write: String,
    last_write_order: Option<i64>,
    group_names: Vec<String>,
}

#[derive(Serialize)]
struct TopicPage {
    #[serde(flatten)]
    description: TopicDescription,
    #[serde(flatten)]
    rates: Rates,
    traffic: Vec<TrafficPoint>,
    groups: Vec<TopicGroup>,
    mirror: Option<MirroredTopic>,
    gaps: Vec<Advice>,
    #[serde(skip)]
    may_describe_cluster: bool,
    #[serde(skip)]
    rights: Rights,
}

#[derive(Serialize)]
struct TopicGroup {
    group: String,
    #[serde(flatten)]
    lag: GroupLag,
}

#[derive(Serialize)]
struct SettingsPage<'a> {
    topic: &'a str,
    settings: Vec<SettingRow>,
    #[serde(skip)]
    rights: Rights,
}

/// The columns with which both forms of the list begin.
const LIST_COLUMNS: &[Column<ListedTopic>] = &[
    ("topic", "Topic", |it| Cell::Topic(&it.row.topic)),
    ("state", "State", |it| Cell::State(it.row.state.name())),
    ("partitions", "Partitions", |it| Unit::Count.of(it.row.partitions)),
    ("replicas", "Replicas", |it| Unit::Count.of(it.row.replicas)),
    ("retention", "Retention", |it| retention(it.retention.as_ref())),
    ("bytes", "Size", |it| Unit::Bytes.of(it.row.size.bytes)),
];
const TRAFFIC_COLUMNS: &[Column<ListedTopic>] = &[
    ("produce_bytes", "Produced", |it| Unit::ByteRate.of(it.rates.produce_bytes)),
    ("produce_records", "Records/s", |it| Unit::Rate.of(it.rates.produce_records)),
    ("fetch_bytes", "Consumed", |it| Unit::ByteRate.of(it.rates.fetch_bytes)),
    ("groups", "Groups", |it| Unit::Count.of(it.groups)),
    ("lag", "Highest lag", |it| Unit::Count.of(it.lag.records)),
    ("lag_seconds", "Behind by", |it| Unit::Seconds.of(it.lag.seconds)),
];
const USAGE_COLUMNS: &[Column<ListedTopic>] = &[
    ("last_write_order", "Last write", |it| it.usage.as_ref().map_or(Cell::Missing, last_write)),
    ("group_names", "Groups", |it| {
        let names = it.usage.iter().flat_map(|usage| &usage.group_names);
        Cell::list(names.map(|name| Cell::Group(name)))
    }),
];
const CHARTS: [TimeChart<TrafficPoint>; 2] = [
    THROUGHPUT,
    TimeChart {
        title: "Records",
        units: &[("records/s", 1.0)],
        lines: &[("produced", |point| Some(point.produce_records))],
    },
];
const FIGURES: &[Column<TopicPage>] = &[
    ("records", "Records", |it| Unit::Count.of(it.description.records)),
    ("retention", "Retention", |it| retention(it.description.retention.as_ref())),
    ("bytes", "Size of one replica", |it| Unit::Bytes.of(it.description.size.bytes)),
    ("produce_bytes", "Produced", |it| Unit::ByteRate.of(it.rates.produce_bytes)),
    ("produce_records", "Records/s", |it| Unit::Rate.of(it.rates.produce_records)),
    ("fetch_bytes", "Consumed", |it| Unit::ByteRate.of(it.rates.fetch_bytes)),
];
const PARTITIONS: Table<PartitionDescription> = Table {
    id: "partitions",
    title: "Partitions",
    columns: &[
        ("partition", "Partition", |it| Cell::id(it.partition)),
        ("leader", "Leader", leader),
        ("in_sync", "Replicas", replicas),
        ("start", "Start offset", |it| Cell::Id(it.start)),
        ("end", "End offset", |it| Cell::Id(it.end)),
        ("bytes", "Size", |it| Unit::Bytes.of(it.size.bytes)),
    ],
    sort: "partition",
    rows_per_page: ROWS,
    empty: "the topic is still being created",
};
const GROUPS: Table<TopicGroup> = Table {
    id: "groups",
    title: "Groups",
    columns: &[
        ("group", "Group", |it| Cell::Group(&it.group)),
        ("lag", "Lag", |it| Unit::Count.of(it.lag.records)),
        ("lag_seconds", "Behind by", |it| Unit::Seconds.of(it.lag.seconds)),
    ],
    sort: "-lag",
    rows_per_page: 10,
    empty: "no group that you may see has committed an offset in this topic",
};
pub(super) const SETTINGS: Table<SettingRow> = Table {
    id: "settings",
    title: "Settings",
    columns: &[
        ("key", "Setting", |it| Cell::Name(&it.key)),
        ("value", "Value", setting_value),
        ("origin", "Set by", |it| Cell::Name(it.origin.name())),
        ("description", "Meaning", meaning),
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
    let rows = session.topics(visit.query.is_on("internal")).await?;
    let names = Vec::from_iter(rows.iter().map(|row| row.topic.clone()));
    let writes = match visit.query.is_on("usage") {
        true => Some(session.last_writes(&names).await),
        false => None,
    };
    let activity = session.activity(&rates_and_lags()).await?;
    let mut gaps = cluster_activity::gaps(&activity);
    let mut retentions = read_retentions(&session, &names, &activity, &mut gaps).await;
    let rates = topic_rates(&activity);
    let mut lags_by_topic: BTreeMap<&str, BTreeMap<&str, GroupLag>> = BTreeMap::new();
    for (group, topics) in lag::measured(&activity) {
        for (topic, lag) in topics {
            lags_by_topic.entry(topic).or_default().insert(group, lag);
        }
    }
    let topics = Vec::from_iter(rows.into_iter().map(|row| {
        let lags = lags_by_topic.remove(row.topic.as_str()).unwrap_or_default();
        let usage = writes.as_ref().map(|writes| writes.of(&row.topic)).map(|write| Usage {
            write,
            last_write: write.show(),
            last_write_order: write.order(),
            group_names: lags.keys().map(|group| (*group).to_owned()).collect(),
        });
        ListedTopic {
            retention: retentions.remove(&row.topic),
            rates: Rates::of(&activity, rates.get(row.topic.as_str()).copied()),
            // A node that is missing may coordinate further groups.
            groups: match activity.missing.is_empty() {
                true => Figure::Exact(lags.len()),
                false => Figure::AtLeast(lags.len()),
            },
            lag: lags.into_values().reduce(GroupLag::highest).unwrap_or_default(),
            usage,
            row,
        }
    }));
    // The search for the last writes reads from every partition, so it must not repeat by itself.
    let refresh = if writes.is_some() { Refresh::Never } else { Refresh::Live };
    if let Some(writes) = writes {
        gaps.extend(writes.gaps.into_iter().map(Advice::from));
        if !activity.may_describe_cluster() {
            gaps.push("the sizes are left out: you lack Describe on the cluster".into());
        }
    }
    show(visit, "Topics", refresh, &TopicList { gaps, topics }, list_view)
}

/// The list is still shown if this fails.
async fn read_retentions(
    session: &Session,
    topics: &[String],
    activity: &ClusterActivity,
    gaps: &mut Vec<Advice>,
) -> BTreeMap<String, Retention> {
    match session.retentions(topics, activity.may_describe_cluster()).await {
        Ok(retentions) => retentions,
        Err(_) => {
            gaps.push("the retention is left out: the node has not described the topics".into());
            BTreeMap::new()
        }
    }
}

fn list_view(visit: &Visit, list: &TopicList) -> Markup {
    let shows_usage = visit.query.is_on("usage");
    let (title, more) = match shows_usage {
        true => ("Size, last write and groups", USAGE_COLUMNS),
        false => ("Size, rate and lag", TRAFFIC_COLUMNS),
    };
    let mut columns = [LIST_COLUMNS, more].concat();
    if list.topics.iter().any(|it| it.row.size.is_tiered()) {
        split_size(&mut columns, |it| remote_size(it.row.size));
    }
    let empty = "no topic yet that you may see";
    let table =
        Table { id: "topics", title, columns: &columns, sort: "topic", rows_per_page: ROWS, empty };
    let may_create = visit.user.relay.may_create_topics();
    let changes = may_create.then(|| ("Create a topic", urls::page("new-topic")));
    let switch = |field: &str, what: &str| {
        let (verb, value) = if visit.query.is_on(field) { ("Hide", "") } else { ("Show", "1") };
        html! { a href=(visit.url_with(&[(field, value)])) { (verb) " " (what) } }
    };
    html! {
        (layout::heading(visit, "Topics", changes.as_slice()))
        (layout::warnings(visit, &list.gaps))
        (table.render(visit, &list.topics))
        @if list.topics.is_empty() && may_create {
            p { (text::advice(visit, &advice![suggest("topic create NAME"), " creates one"])) }
        }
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

pub(crate) async fn partitions(visit: &Visit, topic: &str) -> PageResult {
    let mut session = visit.session().await?;
    let mut description = session.topic(topic).await?;
    let window = cluster_activity::window(visit)?;
    let topic_traffic = Some((topic.to_owned(), window));
    let activity = session.activity(&ActivityQuery { topic_traffic, ..rates_and_lags() }).await?;
    let may_describe_cluster = activity.may_describe_cluster();
    let mirror = match may_describe_cluster {
        true => session.topic_mirror(topic).await.unwrap_or_default(),
        false => None,
    };
    if mirror.is_some() {
        description.retention = Some(Retention::mirrored());
    }
    let groups =
        Vec::from_iter(lag::measured(&activity).into_iter().filter_map(|(group, lags)| {
            Some(TopicGroup { group: group.to_owned(), lag: *lags.get(topic)? })
        }));
    let rights = session.topic_rights(topic).await?;
    let page = TopicPage {
        description,
        rates: Rates::of(&activity, topic_rates(&activity).get(topic).copied()),
        traffic: cluster_activity::traffic(&activity, window),
        groups,
        mirror,
        gaps: cluster_activity::gaps(&activity),
        may_describe_cluster,
        rights,
    };
    show(visit, topic, Refresh::Live, &page, topic_view)
}

fn topic_view(visit: &Visit, page: &TopicPage) -> Markup {
    let topic = &page.description;
    let mut figures = FIGURES.to_vec();
    let mut columns = PARTITIONS.columns.to_vec();
    if topic.size.is_tiered() {
        split_size(&mut figures, |it| remote_size(it.description.size));
        split_size(&mut columns, |it| remote_size(it.size));
        let end = columns.iter().position(|(key, ..)| *key == "end").expect("a column");
        columns.insert(end, ("local_start", "Local start", |it| Cell::Id(it.local_start)));
    }
    let no_chart = no_chart(visit, page.may_describe_cluster);
    html! {
        (header(visit, &topic.topic, page.rights))
        (layout::warnings(visit, &page.gaps))
        @if let Some(mirror) = &page.mirror { (mirror_note(mirror)) }
        (layout::figures(page, &figures))
        (charts::section(visit, "Traffic", &CHARTS, &page.traffic, no_chart))
        ((Table { columns: &columns, ..PARTITIONS }).render(visit, &topic.partitions))
        (GROUPS.render(visit, &page.groups))
    }
}

fn mirror_note(mirror: &MirroredTopic) -> Markup {
    html! {
        p.box.warning {
            (Cell::State(state_name(mirror.state)))
            " The mirror " strong { (name(&mirror.mirror)) }
            " copies this topic from another cluster. The topic is read-only until it is promoted."
            " Lag: " (count(mirror.lag_records, "record"))
            " and " (Unit::Seconds.of(mirror.lag_seconds)) "."
        }
    }
}

pub(crate) async fn settings(visit: &Visit, topic: &str) -> PageResult {
    let mut session = visit.session().await?;
    let settings = session.topic_settings(topic).await?;
    let page = SettingsPage { topic, settings, rights: session.topic_rights(topic).await? };
    show(visit, topic, Refresh::Never, &page, |visit, page| {
        html! { (header(visit, page.topic, page.rights)) (SETTINGS.render(visit, &page.settings)) }
    })
}

/// Renders the title that all pages about a topic share, with the changes and the tabs that the
/// user may use.
pub(super) fn header(visit: &Visit, topic: &str, rights: Rights) -> Markup {
    use AclOperation::{Alter, AlterConfigs, Delete, DescribeConfigs, Read, Write};
    let base = urls::topic(topic);
    let changes = [
        ("Produce", "produce", rights.allows(Write)),
        ("Alter", "alter", rights.allows(Alter) || rights.allows(AlterConfigs)),
        ("Delete", "delete", rights.allows(Delete)),
    ];
    let changes = changes.into_iter().filter(|(.., is_allowed)| *is_allowed);
    let changes = Vec::from_iter(changes.map(|(label, path, _)| (label, format!("{base}/{path}"))));
    let tabs = [
        ("Partitions", "", true),
        ("Records", "/records", rights.allows(Read)),
        ("Settings", "/settings", rights.allows(DescribeConfigs)),
        ("Schemas", "/schemas", visit.user.registry.is_some()),
    ];
    let tabs = tabs.into_iter().filter(|(.., is_allowed)| *is_allowed);
    let tabs = Vec::from_iter(tabs.map(|(label, path, _)| (label, path)));
    html! { (layout::heading(visit, topic, &changes)) (layout::tabs(visit, &base, &tabs)) }
}

/// Splits the size into a local and a remote one.
fn split_size<R>(columns: &mut Vec<Column<R>>, remote: for<'r> fn(&'r R) -> Cell<'r>) {
    let size = columns.iter().position(|(key, ..)| *key == "bytes").expect("a column of sizes");
    columns[size].1 = "Local size";
    columns.insert(size + 1, ("remote_bytes", "Remote size", remote));
}

fn remote_size(size: Size) -> Cell<'static> {
    Unit::Bytes.of(size.remote_bytes)
}

/// Sorts by the age at which records are deleted.
fn retention(retention: Option<&Retention>) -> Cell<'_> {
    match retention {
        Some(it) => Cell::custom(name(&it.words), Unit::Milliseconds.of(it.order_ms)),
        None => Cell::Number(Unit::Milliseconds, Figure::Hidden),
    }
}

fn last_write(usage: &Usage) -> Cell<'_> {
    Cell::custom(name(&usage.last_write), Cell::Time(usage.last_write_order))
}

/// Renders a value in words, and the stored number below.
pub(super) fn setting_value(setting: &SettingRow) -> Cell<'_> {
    let Some(value) = &setting.value else { return Cell::Missing };
    match &setting.readable {
        Some(words) => {
            Cell::custom(html! { (name(words)) small.stored { (value) } }, Cell::Name(value))
        }
        None => Cell::Name(value),
    }
}

fn meaning(setting: &SettingRow) -> Cell<'_> {
    let Some(text) = &setting.description else { return Cell::Missing };
    Cell::custom(html! { span.prose.soft { (sentence(text)) } }, Cell::Name(text))
}

fn leader(partition: &PartitionDescription) -> Cell<'_> {
    match partition.leader {
        Some(node) => Cell::Node(node),
        None => Cell::custom(html! { span.badge.problem { "none" } }, Cell::Missing),
    }
}

fn replicas(partition: &PartitionDescription) -> Cell<'_> {
    let shown = partition.replicas.iter().map(|node| match partition.in_sync.contains(node) {
        true => html! { (Cell::Node(*node)) },
        false => html! { span.badge.warning { (node) " not in sync" } },
    });
    Cell::custom(cell::list(shown), Cell::list(partition.in_sync.iter().copied().map(Cell::Node)))
}
