//! Keystores, TLS settings and SASL mechanisms, for both ends of a connection.
//!
//! Architecture invariant: no task and no Kafka request. Callers move the bytes of a handshake or a
//! login. Only reading a keystore and fetching token keys block, so callers do those on threads.
//!
//! Architecture invariant: no error, log line or `Debug` output contains a secret.

pub mod sasl;
pub mod tls;
