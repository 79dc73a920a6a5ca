//! The controller's planning logic, with one module for each kind of request. The modules have no
//! state of their own; all state is in the image.

pub mod acls;
mod backups;
pub mod broker_registration;
pub mod client_quotas;
pub mod configs;
pub mod decommission;
pub mod features;
pub mod fencing;
pub mod leadership_handoff;
pub mod limits;
pub mod mirrors;
mod placement_settings;
mod process_roles;
pub mod producer_ids;
pub mod quorum_settings;
pub mod reassignment_throttle;
pub mod replication;
pub mod scram_credentials;
mod tiered_storage;
pub(crate) mod topic_policy;
