//! `tidelog config get`: the nodes' settings, with one row for the nodes that agree.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use tidelog_admin::{
    command_error::{Exit, Failure},
    config::settings::{Level, Origin},
    text::abbreviated_list,
};

use super::{GetArgs, NodeSettings};
use crate::{
    cluster_connection::connect,
    common_args::Output,
    output::{self, Align},
};

/// A setting, and the nodes on which it has this value and origin.
#[derive(Serialize)]
struct Row<'a> {
    key: &'a str,
    #[serde(flatten)]
    current: &'a Level,
    secret: bool,
    dynamic: bool,
    nodes: Vec<i32>,
}

pub(super) async fn run(args: &GetArgs) -> Result<(), Failure> {
    let mut cluster = connect(&args.brokers).await?;
    cluster.refresh(Some(&[])).await?;
    let running: Vec<i32> = cluster.metadata.brokers.iter().map(|it| it.node_id.0).collect();
    if let Some(id) = args.node.filter(|id| !running.contains(id)) {
        let tip = format!("the running nodes are {}", abbreviated_list(&running));
        return Err(Failure::new(Exit::NotFound, format!("no node {id} is running")).tip(tip));
    }
    let nodes = NodeSettings::fetch(&mut cluster, args.node).await?;
    if let Some(key) = args.keys.iter().find(|key| !nodes.has_key(key)) {
        return Err(nodes.unknown_key(key));
    }
    let rows = rows(&nodes, &selected_keys(&nodes, args));
    match args.output {
        Output::Json => output::json(&rows)?,
        Output::Table => {
            let columns = ["setting", "value", "origin", "changes", "nodes"];
            output::table(&columns.map(|name| (name, Align::Left)), rows.iter().map(Row::cells))?;
        }
    }
    if nodes.is_complete { Ok(()) } else { Err(Failure::Silent(Exit::Unavailable)) }
}

fn selected_keys<'a>(nodes: &'a NodeSettings, args: &'a GetArgs) -> BTreeSet<&'a str> {
    if !args.keys.is_empty() {
        return args.keys.iter().map(String::as_str).collect();
    }
    let settings = nodes.by_id.values().flatten();
    let shown = settings.filter(|(_, it)| args.all || it.current.origin != Origin::Default);
    shown.map(|(key, _)| key.as_str()).collect()
}

fn rows<'a>(nodes: &'a NodeSettings, keys: &BTreeSet<&str>) -> Vec<Row<'a>> {
    let mut rows = BTreeMap::new();
    for (id, settings) in &nodes.by_id {
        for (key, setting) in settings.iter().filter(|(key, _)| keys.contains(key.as_str())) {
            let row = rows.entry((key, setting.current.origin, &setting.current.value));
            let row = row.or_insert_with(|| Row {
                key,
                current: &setting.current,
                secret: setting.is_secret,
                dynamic: !setting.is_static,
                nodes: Vec::new(),
            });
            row.nodes.push(*id);
        }
    }
    let mut rows: Vec<Row<'_>> = rows.into_values().collect();
    rows.sort_by_key(|row| (row.key, row.nodes[0]));
    rows
}

impl Row<'_> {
    fn cells(&self) -> Vec<String> {
        vec![
            self.key.to_owned(),
            self.current.show(self.secret),
            self.current.origin.name().to_owned(),
            if self.dynamic { "any time" } else { "on restart" }.to_owned(),
            abbreviated_list(&self.nodes),
        ]
    }
}
