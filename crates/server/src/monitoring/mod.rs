//! Logging, metrics and health endpoints.

pub mod admin_http;
pub mod log_throttle;
pub mod logging;
pub mod readiness;
