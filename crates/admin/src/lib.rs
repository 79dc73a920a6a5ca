//! Queries and changes a cluster through Kafka's protocol, for the command line and the console.
//!
//! Start at [`session::Session`], which has everything that the console uses.
//!
//! Architecture invariant: this crate runs inside a node, which any panic ends. It must bound what
//! it allocates for bytes that a client chose.
//!
//! Never in this crate: argument parsing, prompts, tables, progress bars, printing, ending the
//! process, reading environment variables, mutable statics. `tidelog_cli` has those.

#![allow(missing_docs, reason = "the command line reads many fields whose names describe them")]

pub mod acl;
pub mod activity;
pub mod advice;
pub mod cluster_facts;
pub mod command_error;
pub mod config;
pub mod connection_errors;
pub mod consume;
pub mod figure;
pub mod group;
pub mod log_dirs;
pub mod metadata_level;
pub mod mirror;
pub mod name_suggestions;
pub mod offset_argument;
pub mod offset_lookup;
pub mod produce;
pub mod quorum;
pub mod reassignment;
pub mod rights;
#[cfg(any(test, feature = "test-fixtures"))]
pub mod scripted_broker;
pub mod session;
pub mod status;
pub mod text;
pub mod topic;
pub mod transaction;
pub mod user;
