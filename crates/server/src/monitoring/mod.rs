//! Logging, and the admin port: metrics, health and the web console.

pub mod admin_access;
pub mod audit_files;
pub mod console_admission;
pub mod console_routes;
pub mod disk_io;
pub mod log_queue;
pub mod log_throttle;
pub mod logging;
pub mod metrics_health_http;
pub mod readiness;
pub mod systemd_notify;
pub mod watchdog;
