//! The list of groups, and a group's lag, members and partitions.

use std::collections::{BTreeMap, BTreeSet};

use maud::{Markup, html};
use serde::Serialize;
use tidelog_admin::{
    advice,
    advice::{Advice, suggest},
    group::{
        lag::GroupLag,
        list::{GroupList, GroupRow, add_measured},
        progress::{GroupProgress, MemberRow, PartitionRow},
        rebalances::Rebalance,
    },
    rights::AclOperation,
    session::Session,
};
use tidelog_protocol::extensions::activity::ActivityQuery;

use super::ROWS;
use crate::{
    cluster_activity::{gaps, window},
    html::{
        cell::{Cell, Unit},
        charts::{self, Point, TimeChart},
        layout,
        table::{Column, Table},
        text::advice,
    },
    page::{PageError, PageResult, Refresh, show},
    urls,
    visit::Visit,
};

/// The most topics in which a page looks for the right to reset a group.
const CHECKED_TOPICS_MAX: usize = 10;

const GROUPS: Table<GroupRow> = Table {
    id: "groups",
    title: "State and lag",
    columns: &[
        ("group", "Group", |it| Cell::Group(&it.group)),
        ("state", "State", |it| Cell::State(&it.state)),
        ("lag", "Lag", |it| Unit::Count.of(it.lag)),
        ("lag_seconds", "Behind by", |it| Unit::Seconds.of(it.lag_seconds())),
        ("type", "Type", |it| Cell::Name(&it.kind)),
        ("loss", "Loss", |it| it.loss.map_or(Cell::Missing, |loss| Cell::Name(loss.name()))),
        ("topics", "Topics", |it| Cell::list(it.topics().iter().map(|topic| Cell::Topic(topic)))),
    ],
    sort: "group",
    rows_per_page: ROWS,
    empty: "found no group that you may see",
};
const FIGURES: &[Column<GroupProgress>] = &[
    ("state", "State", |it| Cell::State(&it.state)),
    ("type", "Type", |it| Cell::Name(it.kind)),
    ("lag", "Lag", |it| Unit::Count.of(it.lag.records)),
    ("lag_seconds", "Behind by", |it| Unit::Seconds.of(it.lag.seconds)),
];
const CHARTS: [TimeChart<LagPoint>; 2] = [
    TimeChart {
        title: "Unread records",
        units: &[("records", 1.0)],
        lines: &[("lag", |it| it.lag.records.lower_bound().map(|records| records as f64))],
    },
    TimeChart {
        title: "Age of the oldest unread record",
        units: &[("seconds", 1.0), ("hours", 3_600.0)],
        lines: &[("age", |it| it.lag.seconds.lower_bound().map(|seconds| seconds as f64))],
    },
];
const NO_HISTORY: &str = "no history yet. Lag is recorded from a few seconds after the group's \
     first commit. Each node tracks up to 1,000 group-topic pairs";
const MEMBERS: Table<MemberRow> = Table {
    id: "members",
    title: "Members",
    columns: &[
        ("client_id", "Client id", |it| Cell::Name(&it.member.client_id)),
        ("host", "Host", |it| Cell::Name(&it.member.host)),
        ("partitions", "Partitions", |it| {
            Cell::partitions(it.member.partitions.iter().map(|(topic, index)| (&**topic, *index)))
        }),
        ("id", "Member id", |it| Cell::Name(&it.member.id)),
    ],
    sort: "client_id",
    rows_per_page: 20,
    empty: "no members. A consumer that joins continues at the committed offsets",
};
const TASKS: Table<MemberRow> = Table {
    id: "tasks",
    title: "Tasks",
    columns: &[
        ("client_id", "Client id", |it| Cell::Name(&it.member.client_id)),
        ("process_id", "Process id", |it| name_cell(it.tasks.as_ref().map(|it| &it.process_id))),
        ("active_tasks", "Active", |it| task_cell(it.tasks.iter().flat_map(|it| &it.active_tasks))),
        ("standby_tasks", "Standby", |it| {
            task_cell(it.tasks.iter().flat_map(|it| &it.standby_tasks))
        }),
    ],
    empty: "no instance of the application is running",
    ..MEMBERS
};
const REBALANCES: Table<Rebalance> = Table {
    id: "rebalances",
    title: "Last rebalances",
    columns: &[
        ("time_ms", "Time", |it| Cell::Time(Some(it.time_ms))),
        ("cause", "Cause", |it| Cell::Name(&it.cause)),
        ("client_id", "Client id", |it| name_cell(it.client_id.as_ref())),
        ("host", "Host", |it| name_cell(it.host.as_ref())),
        ("member", "Member id", |it| name_cell(it.member.as_ref())),
        ("reason", "Client's reason", |it| name_cell(it.reason.as_ref())),
    ],
    sort: "-time_ms",
    rows_per_page: 20,
    empty: "the group's coordinator remembers no rebalance",
};
const PARTITIONS: Table<PartitionRow> = Table {
    id: "partitions",
    title: "Partitions",
    columns: &[
        ("topic", "Topic", |it| Cell::Topic(&it.topic)),
        ("partition", "Partition", |it| Cell::id(it.partition)),
        ("lag", "Lag", |it| Unit::Count.of(it.lag.records)),
        ("lag_seconds", "Behind by", |it| Unit::Seconds.of(it.lag.seconds)),
        ("committed", "Committed", |it| Cell::Id(it.committed)),
        ("end", "End offset", |it| Cell::Id(it.end)),
        ("member", "Owner", |it| it.owner().map_or(Cell::Missing, Cell::Text)),
    ],
    sort: "topic",
    rows_per_page: ROWS,
    empty: "the group has committed no offset in a topic that you may see",
};

#[derive(Serialize)]
struct GroupsPage {
    groups: Vec<GroupRow>,
    gaps: Vec<Advice>,
}

#[derive(Serialize)]
struct GroupPage {
    #[serde(flatten)]
    progress: GroupProgress,
    gaps: Vec<Advice>,
    history: Vec<LagPoint>,
    /// The label and the URL of each change that the user may make.
    #[serde(skip)]
    changes: Vec<(&'static str, String)>,
}

#[derive(Serialize)]
struct LagPoint {
    time_ms: i64,
    #[serde(flatten)]
    lag: GroupLag,
}

impl Point for LagPoint {
    fn time_ms(&self) -> i64 {
        self.time_ms
    }
}

pub(crate) async fn list(visit: &Visit) -> PageResult {
    let mut session = visit.session().await?;
    let GroupList { mut groups, gaps: unlisted } = session.groups().await?;
    let query = ActivityQuery { lags: true, ..ActivityQuery::default() };
    let activity = session.activity(&query).await?;
    add_measured(&mut groups, &activity);
    let gaps = gaps(&activity).into_iter().chain(unlisted.into_iter().map(Advice::from)).collect();
    show(visit, "Groups", Refresh::Live, &GroupsPage { groups, gaps }, |visit, page| {
        html! {
            (layout::heading(visit, "Groups", &[]))
            (layout::warnings(visit, &page.gaps))
            (GROUPS.render(visit, &page.groups))
            @if page.groups.is_empty() {
                @let consume = suggest("consume TOPIC --group NAME");
                p.soft { (advice(visit, &advice![consume, " creates one"])) }
            }
        }
    })
}

pub(crate) async fn group(visit: &Visit, group: &str) -> PageResult {
    let lag_history = Some((group.to_owned(), window(visit)?));
    let mut session = visit.session().await?;
    let progress = session.group(group).await?.with_flags(&visit.connection_flags());
    let activity =
        session.activity(&ActivityQuery { lag_history, ..ActivityQuery::default() }).await?;
    let mut gaps = gaps(&activity);
    gaps.extend(progress.lag_notes.iter().map(Advice::from));
    gaps.extend(progress.last_reset.iter().filter_map(|it| it.problem.as_ref()).map(Advice::from));
    let not_ready = progress.streams.iter().filter_map(|streams| streams.not_ready.as_ref());
    gaps.extend(not_ready.map(|why| advice!["no tasks are assigned: ", why]));
    let history = BTreeMap::from_iter(activity.reports.into_values().flat_map(|it| it.lag_history));
    let history = history
        .into_iter()
        .map(|(time_s, lag)| LagPoint { time_ms: time_s * 1000, lag: lag.into() });
    let changes = match visit.may_write {
        true => allowed_changes(&mut session, &progress).await?,
        false => Vec::new(),
    };
    let page = GroupPage { progress, gaps, history: history.collect(), changes };
    show(visit, group, Refresh::Live, &page, group_view)
}

/// A reset needs Read on the group and on a topic.
async fn allowed_changes(
    session: &mut Session,
    progress: &GroupProgress,
) -> Result<Vec<(&'static str, String)>, PageError> {
    let rights = session.group_rights(&progress.group).await?;
    let topics = BTreeSet::from_iter(progress.partitions.iter().map(|row| &row.topic));
    let mut may_read_topic = topics.is_empty() || topics.len() > CHECKED_TOPICS_MAX;
    for topic in topics {
        may_read_topic =
            may_read_topic || session.topic_rights(topic).await?.allows(AclOperation::Read);
    }
    let (url, mut changes) = (urls::group(&progress.group), Vec::new());
    if rights.allows(AclOperation::Read) && may_read_topic {
        changes.push(("Reset offsets", format!("{url}/reset")));
    }
    if rights.allows(AclOperation::Delete) {
        changes.push(("Delete", format!("{url}/delete")));
    }
    Ok(changes)
}

fn group_view(visit: &Visit, page: &GroupPage) -> Markup {
    let progress = &page.progress;
    let is_bound = |point: &LagPoint| point.lag.records.exact() != point.lag.records.lower_bound();
    let title = if page.history.iter().any(is_bound) { "Lag, or its lower bound" } else { "Lag" };
    let members = match progress.members_rejoining {
        true => Table {
            empty: "the group is running: its members are rejoining after a reset",
            ..MEMBERS
        },
        false => MEMBERS,
    };
    html! {
        (layout::heading(visit, &progress.group, &page.changes))
        (layout::warnings(visit, &page.gaps))
        @if let Some(undo) = progress.last_reset.as_ref().and_then(|reset| reset.undo.as_ref()) {
            p.box { "The group was reset. To go back: " code { (undo) } }
        }
        (layout::warnings(visit, &progress.warnings))
        @for reset in &progress.resets {
            p.box { "To read what it may have skipped: " code { (reset) } }
        }
        (layout::figures(progress, FIGURES))
        (charts::section(visit, title, &CHARTS, &page.history, NO_HISTORY))
        (members.render(visit, &progress.members))
        @if progress.streams.is_some() { (TASKS.render(visit, &progress.members)) }
        (PARTITIONS.render(visit, &progress.partitions))
        (REBALANCES.render(visit, &progress.rebalances))
    }
}

fn name_cell(name: Option<&String>) -> Cell<'_> {
    name.map_or(Cell::Missing, |name| Cell::Name(name))
}

fn task_cell<'a>(tasks: impl Iterator<Item = &'a String>) -> Cell<'a> {
    Cell::list(tasks.map(|task| Cell::Name(task)))
}
