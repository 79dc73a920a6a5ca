//! Reads, previews and changes the settings of topics, groups and nodes.

pub mod preview;
pub mod requests;
pub mod settings;
pub mod units;
