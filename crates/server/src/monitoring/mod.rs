//! Logging, metrics and health endpoints.

pub mod admin_access;
pub mod audit_files;
pub mod log_throttle;
pub mod logging;
pub mod metrics_health_http;
pub mod readiness;
pub mod systemd_notify;
