//! Keystores, TLS settings, SASL mechanisms and config providers, for both ends of a connection.
//!
//! Architecture invariant: no task and no Kafka request. Callers move the bytes of a handshake or a
//! login. Only reading a file and fetching token keys block, so callers do those on threads.
//!
//! Architecture invariant: no error, log line or `Debug` output contains a secret.
//!
//! # Where to look
//!
//! * The user and the groups of a token: `sasl/claims.rs`.
//! * The options of Strimzi's handlers: `sasl/strimzi.rs`.

pub mod config_providers;
pub mod sasl;
pub mod text_file;
pub mod tls;
