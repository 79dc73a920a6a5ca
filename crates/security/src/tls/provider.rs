//! The cryptography behind TLS, and the versions and cipher suites that the settings allow.
//!
//! No other file names a rustls provider.

use std::sync::Arc;

use rustls::{
    SupportedCipherSuite, SupportedProtocolVersion,
    crypto::CryptoProvider,
    version::{TLS12, TLS13},
};

use super::{TlsError, TlsSettings};

/// Returns the provider with every supported cipher suite.
#[must_use]
#[expect(deprecated, reason = "decision 22 accepts that `ring` has no post-quantum algorithms")]
pub fn crypto_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// Returns a provider for a listener.
pub(super) fn for_server(settings: &TlsSettings) -> Result<Arc<CryptoProvider>, TlsError> {
    let mut provider = crypto_provider();
    let suites = &mut provider.cipher_suites;
    suites.retain(|suite| allows(&settings.enabled_protocols, version_name(suite)));
    if suites.is_empty() {
        let problem = "no supported version is listed; write TLSv1.2,TLSv1.3 or one of them";
        return Err(TlsError::invalid("ssl.enabled.protocols", problem));
    }
    let supported: Vec<String> = suites.iter().map(suite_name).collect();
    suites.retain(|suite| allows(&settings.cipher_suites, &suite_name(suite)));
    if suites.is_empty() {
        let supported = supported.join(", ");
        let problem = format!("no supported suite is listed; unset this or use one of {supported}");
        return Err(TlsError::invalid("ssl.cipher.suites", problem));
    }
    Ok(Arc::new(provider))
}

/// Returns a provider for a client, which `ssl.protocol` limits further.
pub(super) fn for_client(settings: &TlsSettings) -> Result<Arc<CryptoProvider>, TlsError> {
    let mut provider = Arc::unwrap_or_clone(for_server(settings)?);
    provider.cipher_suites.retain(|suite| match settings.protocol.to_ascii_uppercase().as_str() {
        "" | "TLS" | "SSL" | "TLSV1.3" => true,
        "TLSV1.2" => suite.version() == &TLS12,
        _ => false,
    });
    if provider.cipher_suites.is_empty() {
        let problem =
            "this value excludes every enabled TLS version or cipher suite; write TLSv1.3";
        return Err(TlsError::invalid("ssl.protocol", problem));
    }
    Ok(Arc::new(provider))
}

/// Returns a provider for connections between nodes. They always use TLS 1.3, so a list of suites
/// applies only if it has one of that version.
pub(super) fn for_nodes(settings: &TlsSettings) -> Arc<CryptoProvider> {
    let mut provider = crypto_provider();
    let is_allowed = |suite: &_| allows(&settings.cipher_suites, &suite_name(suite));
    provider.cipher_suites.retain(|suite| suite.version() == &TLS13);
    if provider.cipher_suites.iter().any(is_allowed) {
        provider.cipher_suites.retain(is_allowed);
    }
    Arc::new(provider)
}

/// Returns the TLS versions for which a provider has a cipher suite.
pub(super) fn versions(provider: &CryptoProvider) -> Vec<&'static SupportedProtocolVersion> {
    provider.cipher_suites.iter().map(SupportedCipherSuite::version).collect()
}

/// Returns whether a comma-separated list has the name. An empty list allows everything.
fn allows(list: &str, name: &str) -> bool {
    list.is_empty() || list.split(',').any(|item| item.trim().eq_ignore_ascii_case(name))
}

fn version_name(suite: &SupportedCipherSuite) -> &'static str {
    if suite.version() == &TLS13 { "TLSv1.3" } else { "TLSv1.2" }
}

/// Returns the name that IANA and Java use.
fn suite_name(suite: &SupportedCipherSuite) -> String {
    suite.suite().as_str().unwrap_or_default().replace("TLS13_", "TLS_")
}
