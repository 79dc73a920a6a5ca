//! Logins, the authorizer, quotas and the audit log.

pub(crate) mod audit_log;
pub(crate) mod authorizer;
pub(crate) mod connection_login;
pub(crate) mod grant_cache;
mod login_threads;
pub(crate) mod logins;
pub(crate) mod quotas;
mod recent_events;
mod token_bucket;
