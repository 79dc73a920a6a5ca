//! Tiered storage: uploads, retention and new replicas, and the controller's care of the store.

pub(crate) mod controller_link;
pub(crate) mod maintenance;
