//! Failures of TLS and of the SASL login, each with what the user can do about it.

use std::io;

use tidelog_security::tls;
use tidelog_types::ErrorCode;

/// A TLS handshake or a login failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{server}: {problem}; {remedy}")]
pub struct SecurityError {
    /// The broker's address.
    pub server: String,
    /// What went wrong. Text from the broker is escaped.
    pub problem: String,
    /// What the user can do.
    pub remedy: &'static str,
    /// Whether a broker that is restarting or overloaded causes the same failure.
    pub is_retriable: bool,
}

impl SecurityError {
    /// A failure that recurs until the client's or the broker's settings change.
    pub(crate) fn permanent(server: &str, problem: String, remedy: &'static str) -> SecurityError {
        SecurityError { server: server.to_owned(), problem, remedy, is_retriable: false }
    }

    /// The broker closed the connection during `phase`.
    pub(crate) fn closed(server: &str, phase: &str, remedy: &'static str) -> SecurityError {
        let problem = format!("the broker closed the connection during {phase}");
        SecurityError { is_retriable: true, ..SecurityError::permanent(server, problem, remedy) }
    }

    pub(crate) fn from_tls(server: &str, error: &rustls::Error) -> SecurityError {
        use rustls::{
            AlertDescription as Alert, CertificateError as Certificate,
            Error::{AlertReceived, InvalidCertificate, InvalidMessage},
        };
        let (problem, remedy) = match error {
            InvalidCertificate(Certificate::UnknownIssuer | Certificate::BadSignature) => (
                "the broker's certificate is signed by an unknown CA".to_owned(),
                "set ssl.truststore.location in --command-config to the cluster's CA certificate",
            ),
            InvalidCertificate(name @ Certificate::NotValidForNameContext { .. }) => (
                format!("wrong host name: {}", escaped(&name.to_string())),
                "connect by a name in the certificate's subjectAltName, or give the broker a \
                 certificate that lists the name you used",
            ),
            AlertReceived(Alert::CertificateRequired) => (
                "the broker requires a client certificate".to_owned(),
                "set ssl.keystore.location in --command-config to a key and a certificate that \
                 the broker trusts",
            ),
            AlertReceived(
                alert @ (Alert::UnknownCA
                | Alert::BadCertificate
                | Alert::CertificateUnknown
                | Alert::CertificateExpired
                | Alert::UnsupportedCertificate
                | Alert::DecryptError),
            ) => (
                format!("the broker rejects the client certificate ({alert:?})"),
                "ssl.keystore.location in --command-config needs a valid certificate from a CA in \
                 the broker's truststore",
            ),
            InvalidMessage(_) => ("this port does not speak TLS".to_owned(), NO_TLS_REMEDY),
            _ => (
                format!("TLS failed: {error}"),
                tls::remedy(error).unwrap_or("the broker's log may say why"),
            ),
        };
        SecurityError::permanent(server, problem, remedy)
    }
}

/// The remedy for a port that does not complete a TLS handshake.
pub(crate) const NO_TLS_REMEDY: &str = "if this port has no TLS, connect to a TLS port, or set \
                                        security.protocol to PLAINTEXT or SASL_PLAINTEXT";

/// What to do about an error code for which [`is_authorization_code`] holds.
pub const MISSING_RIGHT_REMEDY: &str =
    "an administrator can run `tidelog acl why` to see the rule and how to grant access";

impl From<SecurityError> for io::Error {
    fn from(error: SecurityError) -> io::Error {
        io::Error::other(error)
    }
}

/// Returns whether an error code says that the client lacks a right.
#[must_use]
pub fn is_authorization_code(code: i16) -> bool {
    use ErrorCode::{
        ClusterAuthorizationFailed, GroupAuthorizationFailed, TopicAuthorizationFailed,
        TransactionalIdAuthorizationFailed,
    };
    matches!(
        ErrorCode::from_wire(code),
        Some(
            TopicAuthorizationFailed
                | GroupAuthorizationFailed
                | ClusterAuthorizationFailed
                | TransactionalIdAuthorizationFailed
        )
    )
}

/// Returns Kafka's name for an error code, and for a missing right also what to do.
#[must_use]
pub fn explain_code(code: i16) -> String {
    let name = ErrorCode::from_wire(code).map_or(format!("error code {code}"), ErrorCode::name);
    if is_authorization_code(code) { format!("{name}; {MISSING_RIGHT_REMEDY}") } else { name }
}

/// Escapes the control characters in a broker's text, which could otherwise control a terminal.
pub(crate) fn escaped(text: &str) -> String {
    let escape = |letter: char| match letter.is_control() {
        true => letter.escape_default().to_string(),
        false => letter.to_string(),
    };
    text.chars().map(escape).collect()
}
