//! Authorization, quotas and the audit of requests.

pub(crate) mod access_checks;
mod authorization;
pub(crate) mod change_audit;
pub(crate) mod cluster_refusals;
pub(crate) mod dead_letter_rights;
pub(crate) mod subscription_patterns;
pub(crate) mod throttling;
