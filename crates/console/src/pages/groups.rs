//! The list of groups, and a group's lag, members and partitions.

use std::collections::BTreeMap;

use maud::html;
use serde_json::json;
use tidelog_protocol::extensions::activity::{ActivityQuery, Lag};

use super::ROWS;
use crate::{
    cluster_activity::{add_group_lags, gaps, window},
    html::{
        charts::{self, TimeChart},
        items, layout, string,
        table::{Cell, Column, Table, partition_list},
        text::{block, literal_sentence},
    },
    page::{PageResult, Refresh, show},
    urls,
    visit::Visit,
};

const GROUPS: Table = Table {
    id: "groups",
    title: "State and lag",
    columns: &[
        ("group", "Group", Cell::Group),
        ("state", "State", Cell::State),
        ("lag", "Lag", Cell::Count),
        ("lag_seconds", "Behind by", Cell::Seconds),
        ("type", "Type", Cell::Name),
        ("loss", "Loss", Cell::Name),
        ("topics", "Topics", Cell::Topic),
    ],
    sort: "group",
    rows_per_page: ROWS,
    empty: "found no group that you may see. `tidelog consume TOPIC --group NAME` creates one",
};
const FIGURES: [Column; 4] = [
    ("state", "State", Cell::State),
    ("type", "Type", Cell::Name),
    ("lag", "Lag", Cell::Count),
    ("lag_seconds", "Behind by", Cell::Seconds),
];
const CHARTS: [TimeChart; 2] = [
    TimeChart { title: "Unread records", units: &[("records", 1.0)], lines: &[("lag", "lag")] },
    TimeChart {
        title: "Age of the oldest unread record",
        units: &[("seconds", 1.0), ("hours", 3_600.0)],
        lines: &[("lag_seconds", "age")],
    },
];
const NO_HISTORY: &str = "no history yet. Lag is recorded from a few seconds after the group's \
     first commit. Each node tracks up to 1,000 group-topic pairs";
const MEMBERS: Table = Table {
    id: "members",
    title: "Members",
    columns: &[
        ("client_id", "Client id", Cell::Name),
        ("host", "Host", Cell::Name),
        ("partitions", "Partitions", Cell::Custom(partition_list)),
        ("id", "Member id", Cell::Name),
    ],
    sort: "client_id",
    rows_per_page: 20,
    empty: "no members. A consumer that joins continues at the committed offsets",
};
const TASKS: Table = Table {
    id: "tasks",
    title: "Tasks",
    columns: &[
        ("client_id", "Client id", Cell::Name),
        ("process_id", "Process id", Cell::Name),
        ("active_tasks", "Active", Cell::Name),
        ("standby_tasks", "Standby", Cell::Name),
    ],
    empty: "no instance of the application is running",
    ..MEMBERS
};
const REBALANCES: Table = Table {
    id: "rebalances",
    title: "Last rebalances",
    columns: &[
        ("time_ms", "Time", Cell::Time),
        ("cause", "Cause", Cell::Name),
        ("client_id", "Client id", Cell::Name),
        ("host", "Host", Cell::Name),
        ("member", "Member id", Cell::Name),
        ("reason", "Client's reason", Cell::Name),
    ],
    sort: "-time_ms",
    empty: "the group's coordinator remembers no rebalance",
    ..MEMBERS
};
const PARTITIONS: Table = Table {
    id: "partitions",
    title: "Partitions",
    columns: &[
        ("topic", "Topic", Cell::Topic),
        ("partition", "Partition", Cell::Id),
        ("lag", "Lag", Cell::Count),
        ("lag_seconds", "Behind by", Cell::Seconds),
        ("committed", "Committed", Cell::Id),
        ("end", "End offset", Cell::Id),
        ("member", "Member id", Cell::Name),
    ],
    sort: "topic",
    rows_per_page: ROWS,
    empty: "the group has committed no offset in a topic that you may see",
};

pub(crate) async fn list(visit: &Visit) -> PageResult {
    let mut session = visit.session().await?;
    let (mut groups, unlisted) = session.groups().await?;
    let query = ActivityQuery { lags: true, ..ActivityQuery::default() };
    let activity = session.activity(&query).await?;
    add_group_lags(&mut groups, &activity);
    let mut gaps = gaps(&activity);
    gaps.extend(unlisted.iter().map(|gap| format!("some groups may be missing: {gap}")));
    let data = json!({ "groups": groups, "gaps": gaps });
    show(visit, "Groups", Refresh::Live, &data, |visit, data| {
        html! {
            (layout::heading(visit, "Groups", &[]))
            (layout::warnings(&data["gaps"]))
            (GROUPS.render(visit, &data["groups"]))
        }
    })
}

pub(crate) async fn group(visit: &Visit, group: &str) -> PageResult {
    let lag_history = Some((group.to_owned(), window(visit)?));
    let mut session = visit.session().await?;
    let mut data = session.group(group).await?;
    let activity =
        session.activity(&ActivityQuery { lag_history, ..ActivityQuery::default() }).await?;
    let mut gaps = gaps(&activity);
    if data["lag"].is_null() {
        gaps.push(format!(
            "the lag is at least {}. The total is unknown, because a partition is unreachable, or \
             has records but no committed offset",
            data["lag_at_least"]
        ));
    }
    gaps.extend(data["last_reset"]["problem"].as_str().map(str::to_owned));
    gaps.extend(data["not_ready"].as_str().map(|why| format!("no tasks are assigned: {why}")));
    data["gaps"] = gaps.into();
    let history = BTreeMap::from_iter(activity.reports.into_values().flat_map(|it| it.lag_history));
    let points = history.into_iter().map(|(time_s, Lag { records, seconds })| {
        json!({ "time_ms": time_s * 1000, "lag": records, "lag_seconds": seconds })
    });
    data["history"] = points.collect();
    show(visit, group, Refresh::Live, &data, |visit, data| {
        let group = string(&data["group"]);
        let url = urls::group(group);
        let changes = [("Reset offsets", format!("{url}/reset")), ("Delete", url + "/delete")];
        html! {
            (layout::heading(visit, group, &changes))
            (layout::warnings(&data["gaps"]))
            @if let Some(undo) = data["last_reset"]["undo"].as_str() {
                p.box { "The group was reset while it ran. To go back: " code { (undo) } }
            }
            @for text in items(&data["warnings"]) { p.box.warning { (literal_sentence(text)) } }
            @for reset in items(&data["resets"]) {
                p.box { "To read what it may have skipped: " code { (block(string(reset), "")) } }
            }
            (layout::figures(data, &FIGURES))
            (charts::section(visit, "Lag", &CHARTS, &data["history"], NO_HISTORY))
            (MEMBERS.render(visit, &data["members"]))
            @if data["type"] == "streams" { (TASKS.render(visit, &data["members"])) }
            (PARTITIONS.render(visit, &data["partitions"]))
            (REBALANCES.render(visit, &data["rebalances"]))
        }
    })
}
