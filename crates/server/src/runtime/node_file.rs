//! Writes the file in which a container's health check and its commands find the running node.
//!
//! They don't get the node's flags, so they can't derive its addresses from the settings.

use std::{
    env, fs,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::Path,
};

use tidelog_cli::NODE_FILE;
use tracing::warn;

use crate::{
    data_dir::security_files::SecurityFiles,
    runtime::{
        ready_json::{absolute, command_config},
        sockets::Sockets,
    },
};

/// Where commands connect by default.
const DEFAULT_SERVER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 9092);

/// Writes lines of `KEY=VALUE`, if the image has named a file.
pub fn write(sockets: &Sockets, dir: &Path, is_standalone: bool) {
    let Some(path) = env::var_os(NODE_FILE).filter(|it| !it.is_empty()) else { return };
    let admin = sockets.admin.as_ref().and_then(|it| it.local_addr().ok()).map(reachable);
    // Bash's /dev/tcp takes the address in this form.
    let admin = admin.map(|it| format!("{}/{}", it.ip(), it.port())).unwrap_or_default();
    let mut text = format!("admin={admin}\n");
    let advertised = sockets.addresses.iter().find_map(|it| it.advertised.as_ref());
    // The operator socket needs no login, but reaches only this node.
    let login = command_config(&SecurityFiles::of(dir)).filter(|_| !is_standalone);
    if let Some((server, login)) = advertised.zip(login) {
        text += &format!("bootstrap-servers={server}\ncommand-config={login}\n");
    } else if sockets.operator.is_some() {
        text += &format!("bootstrap-servers=unix:{}\n", absolute(dir));
    } else if let Some(first) = sockets.addresses.first()
        && !sockets.addresses.iter().any(|it| reachable(it.listening) == DEFAULT_SERVER)
    {
        text += &format!("bootstrap-servers={}\n", reachable(first.listening));
    }
    if let Err(error) = fs::write(&path, text) {
        let path = path.display();
        warn!(%path, %error, "cannot write the node's addresses; the health check uses port 9644");
    }
}

fn reachable(address: SocketAddr) -> SocketAddr {
    match address.ip().is_unspecified() {
        // A container may have no IPv6 loopback, and IPv6's wildcard covers IPv4 too.
        true => (Ipv4Addr::LOCALHOST, address.port()).into(),
        false => address,
    }
}
