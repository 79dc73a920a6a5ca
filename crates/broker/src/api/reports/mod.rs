//! What a node reports about itself to `tidelog status`, the console and the metrics.

mod activity_report;
pub(crate) mod controller_reports;
mod disk_report;
pub(crate) mod early_clients;
pub(crate) mod expired_on_arrival;
pub(crate) mod loss_report;
pub(crate) mod node_limits;
pub(crate) mod node_report;
mod oversized_groups;
pub(crate) mod rack_risks;
mod remote_store_report;
pub(crate) mod retention_holds;
pub(crate) mod stalls;
