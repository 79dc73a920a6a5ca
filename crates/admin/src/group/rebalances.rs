//! Describes the last rebalances of a group, which its coordinator reports with its last reset.

use serde_json::{Value, json};
pub use tidelog_protocol::extensions::group_reset::PastRebalance;

use crate::{offset_argument::local_time, text::printable};

/// Returns the time, the cause, the member and the client's own reason in one line.
pub fn describe(rebalance: &PastRebalance) -> String {
    let cause = rebalance.cause.replace('_', " ");
    let mut text = format!("{}: {cause}", local_time(rebalance.time_ms));
    if let Some(member) = &rebalance.member {
        text += &format!(", {} at {}", member.client_id, member.host);
    }
    if let Some(reason) = rebalance.reason.as_ref().filter(|reason| !reason.is_empty()) {
        text += &format!(" ({reason})");
    }
    printable(&text)
}

/// Returns the lines for `tidelog group describe`.
pub fn to_text(rebalances: &[PastRebalance]) -> String {
    if rebalances.is_empty() {
        return String::new();
    }
    let mut text = "last rebalances:\n".to_owned();
    for rebalance in rebalances {
        text += &format!("  {}\n", describe(rebalance));
    }
    text
}

/// Returns one flat object for each rebalance.
pub fn to_json(rebalances: &[PastRebalance]) -> Value {
    let row = |rebalance: &PastRebalance| {
        let member = rebalance.member.as_ref();
        json!({
            "time_ms": rebalance.time_ms,
            "cause": rebalance.cause,
            "member": member.map(|member| &member.id),
            "client_id": member.map(|member| &member.client_id),
            "host": member.map(|member| &member.host),
            "reason": rebalance.reason,
        })
    };
    rebalances.iter().map(row).collect()
}
