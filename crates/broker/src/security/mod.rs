//! Logins, the authorizer, quotas and the audit log.
