//! Lists, describes, resets and deletes groups of every type.

mod batch;
pub mod by_topic;
pub mod delete;
mod first_unread;
pub mod holds;
pub mod lag;
pub mod list;
pub mod losses;
pub mod outline;
pub mod progress;
pub mod queries;
pub mod rebalances;
pub mod reset;
pub mod running_reset;
pub mod share;
pub mod streams;
pub mod way_back;

use crate::{
    command_error::{Exit, Failure},
    text::count,
};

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
