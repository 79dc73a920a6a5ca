//! The line of JSON that `tidelog serve -o json` prints in place of the banner.

use std::{
    path::{self, Path},
    process,
};

use serde::Serialize;

use crate::{
    data_dir::security_files::{CLIENT_PROPERTIES, SecurityFiles},
    runtime::{banner::StartedNode, sockets::ListenerAddresses},
};

#[derive(Serialize)]
struct NodeAddresses<'a> {
    ready: bool,
    problem: Option<&'a str>,
    bootstrap_servers: Option<String>,
    command_config: Option<String>,
    console_url: Option<&'a str>,
    admin_url: Option<&'a str>,
    schema_registry_url: Option<&'a str>,
    data_dir: String,
    cluster_id: String,
    node_id: i32,
    pid: u32,
    listeners: Vec<Listener<'a>>,
}

#[derive(Serialize)]
struct Listener<'a> {
    name: &'a str,
    security_protocol: &'a str,
    advertised: Option<String>,
    listening: String,
}

/// Returns the node's addresses as one line.
pub fn line(node: &StartedNode<'_>) -> Vec<u8> {
    let advertised = |it: &ListenerAddresses| it.advertised.as_ref().map(ToString::to_string);
    let listeners = node.listeners.iter().map(|listener| Listener {
        name: &listener.config.name,
        security_protocol: listener.config.security_protocol.name(),
        advertised: advertised(listener),
        listening: listener.listening.to_string(),
    });
    let addresses = NodeAddresses {
        ready: node.problem.is_none(),
        problem: node.problem.as_deref(),
        bootstrap_servers: node.listeners.iter().find_map(advertised),
        command_config: command_config(&SecurityFiles::of(node.dir)),
        console_url: node.admin.as_ref().and_then(|admin| admin.console.as_deref()),
        admin_url: node.admin.as_ref().map(|admin| admin.base.as_str()),
        schema_registry_url: node.registry_url,
        data_dir: absolute(node.dir),
        cluster_id: node.identity.cluster_id.to_string(),
        node_id: node.identity.node_id.0,
        pid: process::id(),
        listeners: listeners.collect(),
    };
    one_line(&addresses).into_bytes()
}

/// Formats addresses as JSON, with a line break only at the end.
pub fn one_line(addresses: &impl Serialize) -> String {
    serde_json::to_string(addresses).expect("a struct's keys are strings") + "\n"
}

/// Returns the path of the first user's client settings, if a secure node has them.
pub fn command_config(files: &SecurityFiles) -> Option<String> {
    Some(files.path(CLIENT_PROPERTIES)).filter(|path| path.exists()).as_deref().map(absolute)
}

/// Formats a path for a reader with another working directory.
pub fn absolute(path: &Path) -> String {
    path::absolute(path).as_deref().unwrap_or(path).display().to_string()
}
