//! TLS configurations from Kafka's `ssl.*` settings.
//!
//! Start at [`ServerTls`] for a listener, [`NodeTls`] for connections between nodes, and
//! [`client_config`] for a client. [`CertificateReloader`] applies renewed certificates.

mod authority;
mod certificate;
mod configs;
mod der;
mod distinguished_name;
mod error;
mod https;
mod kept_keystore;
mod keystore;
mod principal_mapping;
mod provider;
mod reloader;
mod session;
mod settings;
mod verifier;

pub use authority::{CertificateAuthority, IssuedCertificate, certificate_hosts};
pub use certificate::{CertificateSummary, Store};
pub use configs::{NodeTls, ServerTls, client_config};
pub use error::{TlsError, remedy};
pub use https::http_agent;
pub use kept_keystore::KeystoreBytes;
pub use keystore::jks;
pub use provider::crypto_provider;
pub use reloader::{CertificateReloader, Reloadable, ReloadedListener};
pub use session::TlsSession;
pub use settings::TlsSettings;

#[cfg(test)]
mod tests;
