//! Lists, describes, resets and deletes groups of every type.

pub mod by_topic;
mod caught_up;
pub mod delete;
pub mod holds;
pub mod lag;
pub mod losses;
pub mod oldest_unread;
pub mod progress;
pub mod queries;
pub mod rebalances;
pub mod reset;
pub mod running_reset;
pub mod share;
pub mod streams;
pub mod way_back;

use std::collections::BTreeMap;

use serde_json::{Value, json};
use tidelog_protocol::extensions::loss::ListedLoss;

use crate::{
    command_error::{Exit, Failure},
    text::count,
};

pub fn to_json(
    groups: &[queries::ListedGroupInfo],
    lags: &BTreeMap<String, lag::GroupLag>,
    recorded: &[ListedLoss],
) -> Value {
    let group = |group: &queries::ListedGroupInfo| {
        let lag = lags.get(&group.name);
        let total = lag.and_then(|lag| lag.total);
        let mut row =
            json!({"group": group.name, "state": group.state, "type": group.kind, "lag": total});
        if let Some(lag) = lag {
            row["lag_at_least"] = lag.at_least.into();
        }
        if let Some(mark) = losses::mark(recorded, &group.name) {
            row["loss"] = mark.into();
        }
        row
    };
    groups.iter().map(group).collect()
}

/// Fails if the group has members, because brokers only alter empty groups.
pub fn require_empty(group: &queries::Group, action: &str) -> Result<(), Failure> {
    const NAMED_MAX: usize = 5;
    if group.members.is_empty() {
        return Ok(());
    }
    let mut members: Vec<String> =
        group.members.iter().take(NAMED_MAX).map(queries::Member::show).collect();
    if group.members.len() > NAMED_MAX {
        members.push(format!("{} more", group.members.len() - NAMED_MAX));
    }
    let count = count(group.members.len() as u64, "member");
    let what = format!("group {} has {count}: {}", group.name, members.join(", "));
    Err(Failure::new(Exit::Failed, what)
        .tip(format!("stop the group's members before you {action}")))
}
