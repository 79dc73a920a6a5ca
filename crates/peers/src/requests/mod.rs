//! Requests between nodes: to the controller, to a given node, and follower fetches.

pub(crate) mod follower_connection;
pub(crate) mod questions;
pub(crate) mod request;
pub(crate) mod request_routing;
