//! Logins, the authorizer, quotas and the audit log.
pub(crate) mod audit_log;
pub(crate) mod authorizer;
mod recent_events;
