//! Requests between nodes: to the controller, to a given node, and follower fetches.

pub(crate) mod followers;
pub(crate) mod leader;
pub(crate) mod questions;
pub(crate) mod request;
