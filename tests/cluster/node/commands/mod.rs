//! Tests of the `tidelog` commands and the console.

mod bench_command;
mod bench_verify;
mod command_line;
mod confirmation_prompt;
mod console;
mod console_forms;
mod consume_with_a_group;
mod dev_for_tests;
pub(crate) mod everyday_commands;
mod generate_command;
mod group_pages;
mod inspect_commands;
pub(crate) mod mirror_commands;
pub(crate) mod names_stay_text;
mod record_decoding;
mod record_encoding;
mod topic_pages;
mod topic_usage;
mod verify_guards_deletions;
mod way_back;
