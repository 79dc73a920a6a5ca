//! The pages about the cluster: moves, the quorum, load, clients, transactions, users and ACLs.

use std::collections::BTreeMap;

use axum::http::StatusCode;
use maud::{Markup, html};
use serde_json::{Value, json};
use tidelog_protocol::extensions::activity::{ActivityQuery, ClientIdentity};

use super::{NEEDS_DESCRIBE, NO_SAMPLES, ROWS};
use crate::{
    cluster_activity::{self, gaps},
    html::{
        charts::{self, TimeChart},
        items, layout,
        table::{Cell, Column, Table, partition_list},
    },
    page::{PageError, PageResult, Refresh, error_box, or_error, show},
    urls,
    visit::Visit,
};

const TABS: [(&str, &str); 5] = [
    ("Replication", ""),
    ("Load", "/load"),
    ("Clients", "/clients"),
    ("Transactions", "/transactions"),
    ("Access", "/access"),
];
const QUORUM_FIGURES: [Column; 3] = [
    ("leader", "Controller node", Cell::Id),
    ("term", "Term", Cell::Id),
    ("high_watermark", "High watermark", Cell::Id),
];
const QUORUM: Table = Table {
    id: "quorum",
    title: "Raft quorum",
    columns: &[
        ("node", "Node", Cell::Node),
        ("role", "Role", Cell::Name),
        ("lag", "Lag in entries", Cell::Count),
        ("log_end", "Log end", Cell::Id),
        ("heard_ms_ago", "Since last contact", Cell::Milliseconds),
    ],
    sort: "node",
    rows_per_page: 15,
    empty: "the controller reports no nodes",
};
const CHARTS: [TimeChart; 1] = [TimeChart {
    title: "Reads from memory and from disk",
    units: &[("reads/s", 1.0)],
    lines: &[
        ("raft_memory_reads", "memory"),
        ("raft_cache_reads", "WAL, cached"),
        ("raft_disk_reads", "WAL, from disk"),
    ],
}];
const MOVES: Table = Table {
    id: "moves",
    title: "Moves",
    columns: &[
        ("topic", "Topic", Cell::Topic),
        ("partition", "Partition", Cell::Id),
        ("copied_bytes", "Copied", Cell::Custom(copied)),
        ("from", "From nodes", Cell::Name),
        ("to", "To nodes", Cell::Name),
        ("waits_for", "Waits for", Cell::Name),
    ],
    sort: "topic",
    rows_per_page: 20,
    empty: "no partition is moving. `tidelog cluster rebalance` balances replicas across nodes",
};
const CLIENTS: Table = Table {
    id: "clients",
    title: "Connected clients",
    columns: &[
        ("client_id", "Client id", Cell::Name),
        ("principal", "User", Cell::Name),
        ("host", "Host", Cell::Name),
        ("software", "Software", Cell::Name),
        ("listener", "Listener", Cell::Name),
        ("nodes", "Nodes", Cell::Node),
        ("connections", "Connections", Cell::Count),
    ],
    sort: "client_id",
    rows_per_page: ROWS,
    empty: "no client is connected. The overview has the addresses for `bootstrap.servers`",
};
const LOAD_COLUMNS: [Column; 6] = [
    ("client_id", "Client id", Cell::Name),
    ("principal", "User", Cell::Custom(user)),
    ("produce_bytes", "Produced", Cell::ByteRate),
    ("fetch_bytes", "Consumed", Cell::ByteRate),
    ("requests", "Requests/s", Cell::Rate),
    ("throttled", "Time throttled", Cell::Throttling),
];
pub(super) const CLIENT_LOAD: Table = Table {
    id: "load",
    title: "Load by client",
    columns: &LOAD_COLUMNS,
    sort: "",
    rows_per_page: ROWS,
    empty: "no client that you may see has sent a request in the last few seconds",
};
const USER_LOAD: Table = Table {
    id: "users",
    title: "Load by user",
    columns: LOAD_COLUMNS.split_at(1).1,
    rows_per_page: 10,
    ..CLIENT_LOAD
};
const TRANSACTIONS: Table = Table {
    id: "transactions",
    title: "Open transactions",
    columns: &[
        ("id", "Transactional id", Cell::Name),
        ("state", "State", Cell::State),
        ("age_ms", "Open for", Cell::Milliseconds),
        ("timeout_ms", "Timeout", Cell::Milliseconds),
        ("producer_id", "Producer id", Cell::Id),
        ("partitions", "Partitions", Cell::Custom(partition_list)),
    ],
    sort: "-age_ms",
    rows_per_page: ROWS,
    empty: "no open transaction that you may see. `tidelog transaction list --all` also lists idle \
         transactional ids",
};
const USERS: Table = Table {
    id: "users",
    title: "Users",
    columns: &[("name", "Name", Cell::Name), ("mechanisms", "Mechanisms", Cell::Name)],
    sort: "name",
    rows_per_page: 20,
    empty: "no user has a stored password. `tidelog user create NAME` adds one",
};
const ACLS: Table = Table {
    id: "acls",
    title: "ACLs",
    columns: &[
        ("principal", "Principal", Cell::Name),
        ("permission", "Permission", Cell::Name),
        ("operation", "Operation", Cell::Name),
        ("resource_type", "Type", Cell::Name),
        ("resource", "Name", Cell::Name),
        ("pattern", "Pattern", Cell::Name),
        ("host", "Host", Cell::Name),
    ],
    sort: "principal",
    rows_per_page: ROWS,
    empty: "no ACL yet. `tidelog acl add` creates one",
};
const NO_AUTHORIZER: Table = Table {
    empty: "every client may do everything. Set `authorizer.class.name` to use ACLs",
    ..ACLS
};

pub(crate) async fn quorum_and_moves(visit: &Visit) -> PageResult {
    let window = cluster_activity::window(visit)?;
    let (mut session, mut other) = (visit.session().await?, visit.session().await?);
    let query = ActivityQuery { traffic: Some(window), ..ActivityQuery::default() };
    let activity = session.activity(&query).await?;
    if !activity.may_describe_cluster() {
        return refusal(visit);
    }
    // Without a controller, each of them waits for its timeout.
    let (quorum, moves) = tokio::join!(session.quorum(), other.moves());
    let data = json!({
        "quorum": or_error(quorum),
        "reassignments": or_error(moves),
        "traffic": cluster_activity::traffic(&activity, window),
        "gaps": gaps(&activity),
    });
    show(visit, "Cluster", Refresh::Live, &data, |visit, data| {
        let (quorum, moves) = (&data["quorum"], &data["reassignments"]);
        let throttle = &moves["throttle_bytes_per_second"];
        html! {
            (header(visit, data))
            (layout::figures(quorum, &QUORUM_FIGURES))
            div.columns {
                (QUORUM.render(visit, quorum.get("members").unwrap_or(quorum)))
                (charts::section(visit, "Metadata reads", &CHARTS, &data["traffic"], NO_SAMPLES))
            }
            (MOVES.render(visit, moves.get("moves").unwrap_or(moves)))
            @if !throttle.is_null() {
                p { "Moves are throttled to " (Cell::ByteRate.show(throttle)) " on each node." }
            }
            @for it in items(&moves["removals"]) {
                p {
                    "Node " (it["node"]) " is being removed. Replicas left: " (it["replicas_left"])
                }
            }
        }
    })
}

pub(crate) async fn load(visit: &Visit) -> PageResult {
    let query = ActivityQuery { client_rates: true, ..ActivityQuery::default() };
    let activity = visit.session().await?.activity(&query).await?;
    let mut gaps = cluster_activity::gaps(&activity);
    if !activity.may_describe_cluster() {
        gaps.push("only your own clients are shown: you may not describe the cluster".to_owned());
    }
    let [users, clients] = [true, false].map(|by_user| activity.client_rates(by_user));
    let data = json!({ "users": users, "clients": clients, "gaps": gaps });
    show(visit, "Load", Refresh::Live, &data, |visit, data| {
        html! {
            (header(visit, data))
            (USER_LOAD.render(visit, &data["users"]))
            (CLIENT_LOAD.render(visit, &data["clients"]))
        }
    })
}

pub(crate) async fn clients(visit: &Visit) -> PageResult {
    let query = ActivityQuery { clients: true, ..ActivityQuery::default() };
    let activity = visit.session().await?.activity(&query).await?;
    if !activity.may_describe_cluster() {
        return refusal(visit);
    }
    let mut clients: BTreeMap<&ClientIdentity, BTreeMap<i32, u64>> = BTreeMap::new();
    let mut gaps = gaps(&activity);
    for (node, report) in &activity.reports {
        for (client, connections) in &report.clients {
            clients.entry(client).or_default().insert(*node, *connections);
        }
        if let omitted @ 1.. = report.clients_omitted {
            gaps.push(format!("node {node} has {omitted} more clients than are listed"));
        }
    }
    let rows = clients.into_iter().map(|(client, connections)| {
        let mut row = json!(client);
        row["connections"] = connections.values().sum::<u64>().into();
        row["nodes"] = connections.into_keys().collect();
        row
    });
    let data = json!({ "clients": Value::from_iter(rows), "gaps": gaps });
    show(visit, "Clients", Refresh::Live, &data, |visit, data| {
        html! { (header(visit, data)) (CLIENTS.render(visit, &data["clients"])) }
    })
}

pub(crate) async fn transactions(visit: &Visit) -> PageResult {
    let (transactions, gaps) = visit.session().await?.transactions().await?;
    let gaps = gaps.iter().map(|gap| format!("some transactions may be missing: {gap}"));
    let data = json!({ "transactions": transactions, "gaps": Value::from_iter(gaps) });
    show(visit, "Transactions", Refresh::Live, &data, |visit, data| {
        html! { (header(visit, data)) (TRANSACTIONS.render(visit, &data["transactions"])) }
    })
}

pub(crate) async fn users_and_acls(visit: &Visit) -> PageResult {
    let mut session = visit.session().await?;
    let activity = session.activity(&ActivityQuery::default()).await?;
    if !activity.may_describe_cluster() {
        return refusal(visit);
    }
    let data =
        json!({ "users": or_error(session.users().await), "acls": or_error(session.acls().await) });
    show(visit, "Users and ACLs", Refresh::Never, &data, |visit, data| {
        let acls = if data["acls"].is_null() { NO_AUTHORIZER } else { ACLS };
        html! {
            (header(visit, data))
            (USERS.render(visit, &data["users"]))
            (acls.render(visit, &data["acls"]))
        }
    })
}

/// Replaces a page that the nodes would leave empty by the reason.
fn refusal(visit: &Visit) -> PageResult {
    let error = PageError::new(StatusCode::FORBIDDEN, "you may not see this page", NEEDS_DESCRIBE);
    error.within(
        visit,
        "Cluster",
        json!({}),
        |visit, data| html! { (header(visit, data)) (error_box(&data["error"])) },
    )
}

fn header(visit: &Visit, data: &Value) -> Markup {
    html! {
        (layout::heading(visit, "Cluster", &[]))
        (layout::tabs(visit, &urls::page("cluster"), &TABS))
        (layout::warnings(&data["gaps"]))
    }
}

fn user(row: &Value) -> Markup {
    match &row["principal"] {
        Value::Null => html! { span.soft { "all other clients" } },
        principal => Cell::Name.show(principal),
    }
}

fn copied(row: &Value) -> Markup {
    let (copied, total) = (&row["copied_bytes"], &row["total_bytes"]);
    html! {
        progress value=(copied) max=(total) aria-label="Copied" {}
        (Cell::Bytes.show(copied)) " of " (Cell::Bytes.show(total))
    }
}
