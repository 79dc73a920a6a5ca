//! Errors of TLS settings, and advice for failed handshakes.

use rustls::{AlertDescription, CertificateError};

/// The reason why TLS settings or a peer's certificate can't be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TlsError {
    /// The operator must change a setting or the file that it names.
    #[error("{origin}: {problem}")]
    Invalid {
        /// The setting's key, followed by the path if it names a file.
        origin: String,
        /// What is wrong and what to do.
        problem: String,
    },
    /// Clients that check the host name would reject a renewed certificate.
    #[error(
        "{origin}: the new certificate lacks the advertised host {host}, which the one in use has; \
         reissue it with that subject alternative name, or advertise another host"
    )]
    HostDropped {
        /// The settings and files of the certificate.
        origin: String,
        /// The listener's advertised host.
        host: String,
    },
    /// The peer's certificate yields no principal, so its connection must be closed.
    #[error(
        "no rule in ssl.principal.mapping.rules matches the subject {subject:?}; add a rule for \
         it, or DEFAULT as the last rule"
    )]
    UnmappedSubject {
        /// The subject of the certificate, as the rules see it.
        subject: String,
    },
}

impl TlsError {
    pub(super) fn invalid(origin: impl Into<String>, problem: impl Into<String>) -> TlsError {
        TlsError::Invalid { origin: origin.into(), problem: problem.into() }
    }
}

/// Returns what the operator can do about a failed handshake, at either end.
#[must_use]
pub fn remedy(error: &rustls::Error) -> Option<&'static str> {
    match error {
        rustls::Error::InvalidCertificate(error) => certificate_remedy(error),
        rustls::Error::AlertReceived(alert) => alert_remedy(*alert),
        rustls::Error::NoCertificatesPresented => {
            Some("the peer sent no certificate; give it a keystore that the truststore accepts")
        }
        rustls::Error::PeerIncompatible(_) => Some(NOTHING_IN_COMMON),
        _ => None,
    }
}

const NOTHING_IN_COMMON: &str = "both ends need TLS 1.2 or 1.3 and a common cipher suite with \
    ECDHE and AES-GCM or ChaCha20; compare their ssl.enabled.protocols and ssl.cipher.suites";

/// Returns the remedy for a certificate that this end rejected.
fn certificate_remedy(error: &CertificateError) -> Option<&'static str> {
    use CertificateError as E;
    Some(match error {
        E::UnknownIssuer => {
            "add the CA that signed the certificate to the truststore, or the missing intermediate \
             CA to the keystore; for an X.509 version 1 certificate, the truststore must hold the \
             direct issuer"
        }
        E::BadSignature => {
            "the truststore has a CA with the issuer's name but another key; add the CA that \
             signed the certificate"
        }
        E::Expired | E::ExpiredContext { .. } => "renew the certificate, or correct the clock",
        E::NotValidYet | E::NotValidYetContext { .. } => "compare the clocks of both ends",
        E::NotValidForName | E::NotValidForNameContext { .. } => {
            "the certificate must list the host as a subject alternative name, because the CN \
             doesn't count; reissue it, or connect to a name that it lists"
        }
        E::InvalidPurpose | E::InvalidPurposeContext { .. } => {
            "reissue the certificate with the extended key usage clientAuth for a client, or both \
             serverAuth and clientAuth for a node; a key usage must include digitalSignature"
        }
        E::UnsupportedSignatureAlgorithmContext { .. }
        | E::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            "P-521, ECDSA with SHA-512, and SHA-1 are not supported; reissue the certificate with \
             SHA-256 or SHA-384, from a CA with RSA of at least 2048 bits, P-256, P-384 or \
             Ed25519, or add this very certificate to the truststore"
        }
        // rustls has no variants for these errors of its certificate library.
        E::Other(other) if format!("{other:?}").contains("CaUsedAsEndEntity") => {
            "the certificate is marked as a CA; add this very certificate to the truststore, or \
             reissue it with basicConstraints=CA:FALSE"
        }
        E::Other(other) if format!("{other:?}").contains("UnsupportedCriticalExtension") => {
            "the chain has an unsupported critical extension, such as certificatePolicies; reissue \
             the certificate without the critical flag, or add it to the truststore"
        }
        _ => return None,
    })
}

/// Returns the remedy for a handshake that the peer rejected.
fn alert_remedy(alert: AlertDescription) -> Option<&'static str> {
    use AlertDescription as A;
    Some(match alert {
        A::UnknownCA | A::BadCertificate | A::CertificateUnknown | A::DecryptError => {
            "the peer rejected this end's certificate; its truststore must hold the CA, and a \
             server's certificate must list the host that the client connects to"
        }
        A::UnsupportedCertificate => {
            "the peer rejected this end's certificate; check its extended key usage"
        }
        A::CertificateExpired => "renew this end's certificate, or correct the peer's clock",
        A::CertificateRequired => "the server requires a certificate; set ssl.keystore.location",
        A::ProtocolVersion | A::HandshakeFailure | A::InsufficientSecurity => NOTHING_IN_COMMON,
        _ => return None,
    })
}
