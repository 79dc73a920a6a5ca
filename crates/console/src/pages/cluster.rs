//! The pages about the cluster: moves, the quorum, load, clients, transactions, users and ACLs.

use std::collections::BTreeMap;

use axum::http::StatusCode;
use maud::{Markup, html};
use serde::Serialize;
use tidelog_admin::{
    acl::AclRow,
    activity::{ClientLoad, ClusterActivity},
    advice,
    advice::{Advice, suggest},
    quorum::{Member, Quorum},
    reassignment::{MoveRow, Moves},
    rights::AclOperation,
    status::report::NodeRow,
    transaction::queries::Transaction,
    user::UserRow,
};
use tidelog_protocol::extensions::activity::{ActivityQuery, ClientIdentity};

use super::{ROWS, needs_describe, no_chart, overview::NODES};
use crate::{
    cluster_activity::{self, TrafficPoint, gaps},
    html::{
        cell::{Cell, Unit},
        charts::{self, TimeChart},
        layout,
        table::{Column, Table},
        text,
    },
    page::{PageError, PageResult, Refresh, Section, show},
    urls,
    visit::Visit,
};

const TABS: &[(&str, &str)] = &[
    ("Replication", ""),
    ("Load", "/load"),
    ("Clients", "/clients"),
    ("Transactions", "/transactions"),
    ("Access", "/access"),
];
/// The tabs of a user who may not describe the cluster.
const OWN_TABS: &[(&str, &str)] =
    &[("Nodes", ""), ("Load", "/load"), ("Transactions", "/transactions")];
const QUORUM_FIGURES: [Column<Quorum>; 3] = [
    ("leader", "Controller node", |row| Cell::id(row.leader)),
    ("term", "Term", |row| Cell::id(row.term)),
    ("high_watermark", "High watermark", |row| Cell::id(row.high_watermark)),
];
const QUORUM: Table<Member> = Table {
    id: "quorum",
    title: "Raft quorum",
    columns: &[
        ("node", "Node", |row| Cell::Node(row.node)),
        ("role", "Role", |row| Cell::Name(row.role.into())),
        ("lag", "Lag in entries", |row| Unit::Count.of(row.lag)),
        ("log_end", "Log end", |row| Cell::Id(row.log_end)),
        ("heard_ms_ago", "Since last contact", |row| Unit::Milliseconds.of(row.last_fetch_ms_ago)),
    ],
    sort: "node",
    rows_per_page: 15,
    empty: "the controller reports no nodes",
};
const CHARTS: [TimeChart<TrafficPoint>; 1] = [TimeChart {
    title: "Reads from memory and from disk",
    units: &[("reads/s", 1.0)],
    lines: &[
        ("memory", |it| Some(it.raft_memory_reads)),
        ("WAL, cached", |it| Some(it.raft_cache_reads)),
        ("WAL, from disk", |it| Some(it.raft_disk_reads)),
    ],
}];
const MOVES: Table<MoveRow> = Table {
    id: "moves",
    title: "Moves",
    columns: &[
        ("topic", "Topic", |row| Cell::Topic(&row.topic)),
        ("partition", "Partition", |row| Cell::id(row.partition)),
        ("copied_bytes", "Copied", copied),
        ("from", "From nodes", |row| nodes(&row.from)),
        ("to", "To nodes", |row| nodes(&row.to)),
        ("waits_for", "Waits for", |row| {
            row.waits_for.as_deref().map_or(Cell::Missing, Cell::Name)
        }),
    ],
    sort: "topic",
    rows_per_page: 20,
    empty: "no partition is moving",
};
const CLIENTS: Table<ConnectedClient> = Table {
    id: "clients",
    title: "Connected clients",
    columns: &[
        ("client_id", "Client id", |row| Cell::Name(&row.identity.client_id)),
        ("principal", "User", |row| Cell::Name(&row.identity.principal)),
        ("host", "Host", |row| Cell::Name(&row.identity.host)),
        ("software", "Software", |row| {
            row.identity.software.as_deref().map_or(Cell::Missing, Cell::Name)
        }),
        ("listener", "Listener", |row| Cell::Name(&row.identity.listener)),
        ("nodes", "Nodes", |row| nodes(&row.nodes)),
        ("connections", "Connections", |row| Unit::Count.of(row.connections)),
    ],
    sort: "client_id",
    rows_per_page: ROWS,
    empty: "no client is connected. The overview has the addresses for `bootstrap.servers`",
};
const LOAD_COLUMNS: [Column<ClientLoad>; 6] = [
    ("client_id", "Client id", |row| row.client_id.as_deref().map_or(Cell::Missing, Cell::Name)),
    ("principal", "User", user),
    ("produce_bytes", "Produced", |row| Unit::ByteRate.of(row.produce_bytes)),
    ("fetch_bytes", "Consumed", |row| Unit::ByteRate.of(row.fetch_bytes)),
    ("requests", "Requests/s", |row| Unit::Rate.of(row.requests)),
    ("throttled", "Time throttled", |row| Unit::Throttling.of(row.throttled)),
];
pub(super) const CLIENT_LOAD: Table<ClientLoad> = Table {
    id: "load",
    title: "Load by client",
    columns: &LOAD_COLUMNS,
    sort: "",
    rows_per_page: ROWS,
    empty: "no client that you may see has sent a request in the last few seconds",
};
const USER_LOAD: Table<ClientLoad> = Table {
    id: "users",
    title: "Load by user",
    columns: LOAD_COLUMNS.split_at(1).1,
    rows_per_page: 10,
    ..CLIENT_LOAD
};
const TRANSACTIONS: Table<Transaction> = Table {
    id: "transactions",
    title: "Open transactions",
    columns: &[
        ("id", "Transactional id", |row| Cell::Name(&row.id)),
        ("state", "State", |row| Cell::State(&row.state)),
        ("age_ms", "Open for", |row| {
            Unit::Milliseconds.of(row.age.map(|age| age.as_millis() as u64))
        }),
        ("timeout_ms", "Timeout", |row| Unit::Milliseconds.of(row.timeout.as_millis() as u64)),
        ("producer_id", "Producer id", |row| Cell::id(row.producer_id)),
        ("partitions", "Partitions", |row| {
            Cell::partitions(row.partitions.iter().map(|(topic, index)| (topic.as_str(), *index)))
        }),
    ],
    sort: "-age_ms",
    rows_per_page: ROWS,
    empty: "no open transaction that you may see",
};
const USERS: Table<UserRow> = Table {
    id: "users",
    title: "Users",
    columns: &[
        ("name", "Name", |row| Cell::Name(&row.name)),
        ("mechanisms", "Mechanisms", |row| {
            Cell::list(row.mechanisms.iter().map(|it| Cell::Name(it)))
        }),
        ("super_user", "Super user", |row| match row.super_user {
            Some(true) => Cell::Name("yes"),
            Some(false) => Cell::Name("no"),
            None => Cell::Missing,
        }),
    ],
    sort: "name",
    rows_per_page: 20,
    empty: "no user has a stored password",
};
const ACLS: Table<AclRow> = Table {
    id: "acls",
    title: "ACLs",
    columns: &[
        ("principal", "Principal", |row| Cell::Name(&row.principal)),
        ("permission", "Permission", |row| Cell::Name(row.permission)),
        ("operation", "Operation", |row| Cell::Name(row.operation)),
        ("resource_type", "Type", |row| Cell::Name(row.resource_type)),
        ("resource", "Name", |row| Cell::Name(&row.resource)),
        ("pattern", "Pattern", |row| Cell::Name(row.pattern)),
        ("host", "Host", |row| Cell::Name(&row.host)),
    ],
    sort: "principal",
    rows_per_page: ROWS,
    empty: "no ACL yet",
};
const NO_AUTHORIZER: Table<AclRow> = Table {
    empty: "every client may do everything. Set `authorizer.class.name` to use ACLs",
    ..ACLS
};

#[derive(Serialize)]
struct ReplicationPage {
    quorum: Section<Quorum>,
    reassignments: Section<Moves>,
    traffic: Vec<TrafficPoint>,
    gaps: Vec<Advice>,
}

#[derive(Serialize)]
struct NodesPage {
    nodes: Vec<NodeRow>,
}

#[derive(Serialize)]
struct LoadPage {
    may_describe_cluster: bool,
    users: Vec<ClientLoad>,
    clients: Vec<ClientLoad>,
    gaps: Vec<Advice>,
}

#[derive(Serialize)]
struct ClientsPage {
    clients: Vec<ConnectedClient>,
    gaps: Vec<Advice>,
}

#[derive(Serialize)]
struct ConnectedClient {
    #[serde(flatten)]
    identity: ClientIdentity,
    nodes: Vec<i32>,
    connections: u64,
}

#[derive(Serialize)]
struct TransactionsPage {
    may_describe_cluster: bool,
    transactions: Vec<Transaction>,
    gaps: Vec<Advice>,
}

#[derive(Serialize)]
struct AccessPage {
    users: Section<Vec<UserRow>>,
    /// The principals in `super.users`. `None` without DescribeConfigs on the cluster.
    super_users: Option<Vec<String>>,
    /// `None` if the cluster has no authorizer.
    acls: Option<Section<Vec<AclRow>>>,
}

/// Shows the quorum and the moves, or else the nodes, which every user may see.
pub(crate) async fn quorum_and_moves(visit: &Visit) -> PageResult {
    let window = cluster_activity::window(visit)?;
    let (mut session, mut other) = tokio::try_join!(visit.session(), visit.session())?;
    let query = ActivityQuery { traffic: Some(window), ..ActivityQuery::default() };
    let activity = session.activity(&query).await?;
    if !activity.may_describe_cluster() {
        let data = NodesPage { nodes: other.status(visit.connection_flags()).await?.brokers };
        return show(visit, "Cluster", Refresh::Live, &data, |visit, data| {
            html! {
                (header(visit, false, &[]))
                (NODES.render(visit, &data.nodes))
                p.soft {
                    "The metadata quorum, moves, clients and ACLs need Describe on the cluster."
                }
            }
        });
    }
    // Without a controller, each of them waits for its timeout.
    let (quorum, moves) = tokio::join!(session.quorum(), other.moves());
    let data = ReplicationPage {
        quorum: Section::of(visit, quorum),
        reassignments: Section::of(visit, moves),
        traffic: cluster_activity::traffic(&activity, window),
        gaps: gaps(&activity),
    };
    show(visit, "Cluster", Refresh::Live, &data, |visit, data| {
        html! {
            (header(visit, true, &data.gaps))
            @if let Some(quorum) = data.quorum.shown() {
                (layout::figures(quorum, &QUORUM_FIGURES))
            }
            div.columns {
                (data.quorum.render(visit, |quorum| QUORUM.render(visit, &quorum.members)))
                @let empty = no_chart(visit, true);
                (charts::section(visit, "Metadata reads", &CHARTS, &data.traffic, empty))
            }
            (data.reassignments.render(visit, |moves| moves_view(visit, moves)))
        }
    })
}

fn moves_view(visit: &Visit, moves: &Moves) -> Markup {
    let rebalance = advice![suggest("cluster rebalance"), " balances replicas across nodes"];
    html! {
        (MOVES.render(visit, &moves.moves))
        @if let Some(rate) = moves.throttle_bytes_per_second {
            p { "Moves are throttled to " (Unit::ByteRate.of(rate)) " on each node." }
        }
        @for it in &moves.removals {
            p { "Node " (it.node) " is being removed. Replicas left: " (it.replicas_left) }
        }
        @if let Some(cause) = &moves.removal_obstacle { p { (text::literal_sentence(cause)) } }
        @if moves.moves.is_empty() && moves.removals.is_empty() { (hint(visit, &rebalance)) }
    }
}

pub(crate) async fn load(visit: &Visit) -> PageResult {
    let query = ActivityQuery { client_rates: true, ..ActivityQuery::default() };
    let activity = visit.session().await?.activity(&query).await?;
    let may_describe_cluster = activity.may_describe_cluster();
    let mut gaps = gaps(&activity);
    if !may_describe_cluster {
        gaps.push("only your own clients are shown: you may not describe the cluster".into());
    }
    let [users, clients] = [true, false].map(|by_user| activity.client_rates(by_user));
    let data = LoadPage { may_describe_cluster, users, clients, gaps };
    show(visit, "Load", Refresh::Live, &data, |visit, data| {
        html! {
            (header(visit, data.may_describe_cluster, &data.gaps))
            (USER_LOAD.render(visit, &data.users))
            (CLIENT_LOAD.render(visit, &data.clients))
        }
    })
}

pub(crate) async fn clients(visit: &Visit) -> PageResult {
    let query = ActivityQuery { clients: true, ..ActivityQuery::default() };
    let activity = visit.session().await?.activity(&query).await?;
    if !activity.may_describe_cluster() {
        return Err(refusal(visit));
    }
    let mut gaps = gaps(&activity);
    for (node, report) in &activity.reports {
        if let omitted @ 1.. = report.clients_omitted {
            gaps.push(format!("node {node} has {omitted} more clients than are listed").into());
        }
    }
    let data = ClientsPage { clients: connected_clients(&activity), gaps };
    show(visit, "Clients", Refresh::Live, &data, |visit, data| {
        html! { (header(visit, true, &data.gaps)) (CLIENTS.render(visit, &data.clients)) }
    })
}

fn connected_clients(activity: &ClusterActivity) -> Vec<ConnectedClient> {
    let mut clients: BTreeMap<&ClientIdentity, BTreeMap<i32, u64>> = BTreeMap::new();
    for (node, report) in &activity.reports {
        for (client, connections) in &report.clients {
            clients.entry(client).or_default().insert(*node, *connections);
        }
    }
    let rows = clients.into_iter().map(|(identity, by_node)| ConnectedClient {
        identity: identity.clone(),
        connections: by_node.values().sum(),
        nodes: by_node.into_keys().collect(),
    });
    rows.collect()
}

pub(crate) async fn transactions(visit: &Visit) -> PageResult {
    let mut session = visit.session().await?;
    let may_describe_cluster = session.cluster_rights().await?.allows(AclOperation::Describe);
    let listing = session.transactions().await?;
    let gaps = listing.gaps.iter().map(|gap| advice!["some transactions may be missing: ", gap]);
    let data = TransactionsPage {
        may_describe_cluster,
        gaps: gaps.collect(),
        transactions: listing.transactions,
    };
    show(visit, "Transactions", Refresh::Live, &data, |visit, data| {
        let all = advice![suggest("transaction list --all"), " also lists idle transactional ids"];
        html! {
            (header(visit, data.may_describe_cluster, &data.gaps))
            (TRANSACTIONS.render(visit, &data.transactions))
            @if data.transactions.is_empty() { (hint(visit, &all)) }
        }
    })
}

pub(crate) async fn users_and_acls(visit: &Visit) -> PageResult {
    let mut session = visit.session().await?;
    if !session.cluster_rights().await?.allows(AclOperation::Describe) {
        return Err(refusal(visit));
    }
    let data = AccessPage {
        users: Section::of(visit, session.users().await),
        super_users: session.super_users().await,
        acls: session.acls().await.transpose().map(|acls| Section::of(visit, acls)),
    };
    show(visit, "Users and ACLs", Refresh::Never, &data, access_view)
}

fn access_view(visit: &Visit, data: &AccessPage) -> Markup {
    let add_user = advice![suggest("user create NAME"), " adds a user"];
    let add_acl = advice![suggest("acl add"), " creates an ACL"];
    html! {
        (header(visit, true, &[]))
        (USERS.section(visit, &data.users))
        @if data.users.shown().is_some_and(Vec::is_empty) { (hint(visit, &add_user)) }
        @if let Some(acls) = &data.acls {
            p #super-users {
                @match data.super_users.as_deref() {
                    None => "To see the super users, you need DescribeConfigs on the cluster.",
                    Some([]) => "There are no super users.",
                    Some(principals) => {
                        "Super users, to whom no ACL applies: "
                        @for (index, principal) in principals.iter().enumerate() {
                            @if index > 0 { "; " }
                            (text::name(principal))
                        }
                    }
                }
            }
            (ACLS.section(visit, acls))
            @if acls.shown().is_some_and(Vec::is_empty) { (hint(visit, &add_acl)) }
        } @else {
            (NO_AUTHORIZER.render(visit, &[]))
        }
    }
}

/// Returns the error in place of a page that the nodes would leave empty.
fn refusal(visit: &Visit) -> PageError {
    PageError::new(StatusCode::FORBIDDEN, "you may not see this page", needs_describe(visit))
}

fn header(visit: &Visit, may_describe_cluster: bool, gaps: &[Advice]) -> Markup {
    let tabs = if may_describe_cluster { TABS } else { OWN_TABS };
    html! {
        (layout::heading(visit, "Cluster", &[]))
        (layout::tabs(visit, &urls::page("cluster"), tabs))
        (layout::warnings(visit, gaps))
    }
}

fn hint(visit: &Visit, hint: &Advice) -> Markup {
    html! { p.soft { (text::advice(visit, hint)) } }
}

fn nodes(ids: &[i32]) -> Cell<'static> {
    Cell::list(ids.iter().copied().map(Cell::Node))
}

fn user(row: &ClientLoad) -> Cell<'_> {
    match &row.principal {
        None => Cell::custom(html! { span.soft { "all other clients" } }, Cell::Missing),
        Some(principal) => Cell::Name(principal),
    }
}

fn copied(MoveRow { copied, .. }: &MoveRow) -> Cell<'_> {
    let done = Unit::Bytes.of(copied.done_bytes);
    let shown = html! {
        progress value=(copied.done_bytes) max=(copied.total_bytes) aria-label="Copied" {}
        (done) " of " (Unit::Bytes.of(copied.total_bytes))
    };
    Cell::custom(shown, done)
}
