//! Finds transactions at their coordinators and in partitions.

pub mod open_in_partitions;
pub mod queries;

use std::time::Duration;

use crate::{
    advice::{SuggestedCommand, suggest},
    offset_lookup::Partition,
    text::{NONE, abbreviated_list},
};

/// Formats an age in whole seconds, such as `3m 20s`.
pub fn show_age(age: Duration) -> String {
    humantime::format_duration(Duration::from_secs(age.as_secs())).to_string()
}

/// Formats the first few partitions.
pub fn show_partitions(partitions: &[Partition]) -> String {
    match partitions {
        [] => NONE.to_owned(),
        _ => abbreviated_list(&partition_names(partitions)),
    }
}

/// Returns the partitions' names in Kafka's notation, such as `orders-0`.
pub fn partition_names(partitions: &[Partition]) -> Vec<String> {
    partitions.iter().map(|(topic, partition)| format!("{topic}-{partition}")).collect()
}

/// Returns the command that aborts the open transaction of an id.
pub fn abort_command(id: &str) -> SuggestedCommand {
    suggest("transaction abort").operand(id)
}
