//! Requests between nodes: to the controller, to a given node, and follower fetches.

pub(crate) mod follower_connection;
pub(crate) mod request;
pub(crate) mod request_routing;
pub(crate) mod rpc_client;
