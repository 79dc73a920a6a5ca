//! Describes the last rebalances of a group, which its coordinator reports with its last reset.

use std::fmt::{self, Display};

use serde::Serialize;
pub use tidelog_protocol::extensions::group_reset::PastRebalance;

use crate::{offset_argument::local_time, text::printable};

/// One rebalance, and the member that caused it if one did.
#[derive(Debug, Serialize)]
pub struct Rebalance {
    pub time_ms: i64,
    pub cause: String,
    pub member: Option<String>,
    pub client_id: Option<String>,
    pub host: Option<String>,
    /// The reason that the client gave.
    pub reason: Option<String>,
}

/// Returns the time, the cause, the member and the client's own reason in one line.
pub fn describe(rebalance: &PastRebalance) -> String {
    Rebalance::from(rebalance).to_string()
}

impl From<&PastRebalance> for Rebalance {
    fn from(past: &PastRebalance) -> Rebalance {
        let member = past.member.as_ref();
        Rebalance {
            time_ms: past.time_ms,
            cause: past.cause.clone(),
            member: member.map(|member| member.id.clone()),
            client_id: member.map(|member| member.client_id.clone()),
            host: member.map(|member| member.host.clone()),
            reason: past.reason.clone(),
        }
    }
}

impl Display for Rebalance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut text = format!("{}: {}", local_time(self.time_ms), self.cause.replace('_', " "));
        if let (Some(client_id), Some(host)) = (&self.client_id, &self.host) {
            text += &format!(", {client_id} at {host}");
        }
        if let Some(reason) = self.reason.as_ref().filter(|reason| !reason.is_empty()) {
            text += &format!(" ({reason})");
        }
        f.write_str(&printable(&text))
    }
}
