//! Decides whether a peer's certificate is trusted, by Java's rules where rustls's differ.
//!
//! rustls verifies every chain, with these differences that existing Kafka setups depend on:
//! * A certificate that is itself in the truststore is trusted.
//! * Such a certificate can sign others only if it is a CA. rustls would let every entry sign.
//! * A version 1 certificate is trusted if a CA in the truststore signed it directly. OpenSSL
//!   before 3.2 issues these by default.
//! * A client's key usage must allow signatures, and `anyExtendedKeyUsage` includes `clientAuth`.

use std::sync::Arc;

use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor, verify_server_name,
    },
    crypto::{self, WebPkiSupportedAlgorithms},
    pki_types::{CertificateDer, ServerName, SignatureVerificationAlgorithm, UnixTime},
    server::{
        ParsedCertificate, WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
};
use webpki::{EndEntityCert, ExtendedKeyUsageValidator, KeyPurposeIdIter};

use super::{certificate::Certificate, crypto_provider, der};

/// The most bytes of CA names that a server sends. Java rejects handshake messages over 32 KiB.
const HINT_BYTES_MAX: usize = 16 << 10;

/// Verifies the certificates of clients and servers against one truststore.
#[derive(Debug)]
pub struct Verifier {
    trusted: Vec<Certificate>,
    authorities: Arc<RootCertStore>,
    /// Verifies clients' chains. `None` if the truststore has no CA.
    client_chains: Option<Arc<dyn ClientCertVerifier>>,
    /// The names from which a client chooses its certificate. Empty means any.
    hints: Vec<DistinguishedName>,
    algorithms: WebPkiSupportedAlgorithms,
    /// Whether a client without a certificate is rejected.
    pub requires_certificate: bool,
    /// Whether a server's certificate must name the host.
    pub checks_host_name: bool,
}

impl Verifier {
    /// Creates a verifier that requires a client's certificate and checks a server's host name.
    pub fn new(trusted: Vec<Certificate>) -> Verifier {
        let provider = Arc::new(crypto_provider());
        let mut authorities = RootCertStore::empty();
        let signers = trusted.iter().filter(|certificate| certificate.is_authority);
        authorities.add_parsable_certificates(signers.map(|signer| signer.der.clone()));
        let authorities = Arc::new(authorities);
        let mut hints: Vec<DistinguishedName> =
            trusted.iter().map(|certificate| certificate.subject_der.clone().into()).collect();
        if hints.iter().map(|name| name.as_ref().len()).sum::<usize>() > HINT_BYTES_MAX {
            hints.clear();
        }
        Verifier {
            algorithms: provider.signature_verification_algorithms,
            client_chains: WebPkiClientVerifier::builder_with_provider(
                Arc::clone(&authorities),
                provider,
            )
            .build()
            .ok(),
            trusted,
            authorities,
            hints,
            requires_certificate: true,
            checks_host_name: true,
        }
    }

    /// Verifies a certificate that is in the truststore or has version 1. Returns `None` for any
    /// other, whose chain rustls must verify.
    fn verify_directly(
        &self,
        leaf: &CertificateDer<'_>,
        now: UnixTime,
    ) -> Option<Result<(), Error>> {
        if let Some(trusted) = self.trusted.iter().find(|trusted| trusted.der == *leaf) {
            return Some(check_validity(trusted, now));
        }
        let leaf = rejected_by_rustls(leaf).filter(|leaf| leaf.is_version_1)?;
        Some(match self.has_trusted_issuer(&leaf) {
            true => check_validity(&leaf, now),
            false => Err(CertificateError::UnknownIssuer.into()),
        })
    }

    fn has_trusted_issuer(&self, leaf: &Certificate) -> bool {
        // Only rustls evaluates name constraints, so a CA that has them doesn't count here.
        self.trusted.iter().any(|issuer| {
            issuer.is_authority
                && !issuer.has_name_constraints
                && issuer.subject_der == leaf.issuer_der
                && self.has_signed(issuer, leaf)
        })
    }

    /// Verifies a client's chain as rustls does, but also accepts `anyExtendedKeyUsage`.
    fn is_valid_for_any_usage(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> bool {
        let (algorithms, roots) = (self.algorithms.all, &self.authorities.roots);
        EndEntityCert::try_from(leaf).is_ok_and(|leaf| {
            leaf.verify_for_usage(
                algorithms,
                roots,
                intermediates,
                now,
                ClientOrAnyUsage,
                None,
                None,
            )
            .is_ok()
        })
    }

    fn has_signed(&self, issuer: &Certificate, leaf: &Certificate) -> bool {
        let Some([body, algorithm, [0, signature @ ..]]) = der::fields(&leaf.der) else {
            return false;
        };
        let body = der::encode(der::SEQUENCE, &[body]);
        let mut named =
            self.algorithms.all.iter().filter(|known| *known.signature_alg_id() == *algorithm);
        named.any(|algorithm| is_signature_valid(*algorithm, issuer, &body, signature))
    }

    fn verify_tls12(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let Some(leaf) = rejected_by_rustls(leaf) else {
            return crypto::verify_tls12_signature(message, leaf, signed, &self.algorithms);
        };
        let named = self.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
        let mut algorithms = named.flat_map(|(_, algorithms)| *algorithms);
        algorithms
            .any(|algorithm| is_signature_valid(*algorithm, &leaf, message, signed.signature()))
            .then(HandshakeSignatureValid::assertion)
            .ok_or(CertificateError::BadSignature.into())
    }

    fn verify_tls13(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let Some(leaf) = rejected_by_rustls(leaf) else {
            return crypto::verify_tls13_signature(message, leaf, signed, &self.algorithms);
        };
        let key = leaf.public_key_der.into();
        crypto::verify_tls13_signature_with_raw_key(message, &key, signed, &self.algorithms)
    }
}

/// Accepts a certificate whose extended key usage is absent or includes clients.
struct ClientOrAnyUsage;

impl ExtendedKeyUsageValidator for ClientOrAnyUsage {
    fn validate(&self, usages: KeyPurposeIdIter<'_, '_>) -> Result<(), webpki::Error> {
        const CLIENT_AUTH: &[usize] = &[1, 3, 6, 1, 5, 5, 7, 3, 2];
        const ANY: &[usize] = &[2, 5, 29, 37, 0];
        let mut verdict = Ok(());
        // The library expects all of them to be read.
        for usage in usages.collect::<Result<Vec<_>, _>>()? {
            if matches!(&usage.to_decoded_oid()[..], CLIENT_AUTH | ANY) {
                return Ok(());
            }
            verdict = Err(webpki::Error::ExtensionValueInvalid);
        }
        verdict
    }
}

/// Parses a certificate that rustls can't parse, such as one of version 1.
fn rejected_by_rustls(der: &CertificateDer<'_>) -> Option<Certificate> {
    if ParsedCertificate::try_from(der).is_ok() {
        return None;
    }
    Certificate::parse(der)
}

fn check_validity(certificate: &Certificate, now: UnixTime) -> Result<(), Error> {
    match (certificate.is_valid_at(now), certificate.is_expired_at(now)) {
        (true, _) => Ok(()),
        (false, true) => Err(CertificateError::Expired.into()),
        (false, false) => Err(CertificateError::NotValidYet.into()),
    }
}

fn is_signature_valid(
    algorithm: &dyn SignatureVerificationAlgorithm,
    signer: &Certificate,
    message: &[u8],
    signature: &[u8],
) -> bool {
    let Some([key_algorithm, [0, key @ ..]]) = der::fields(&signer.public_key_der) else {
        return false;
    };
    *algorithm.public_key_alg_id() == *key_algorithm
        && algorithm.verify_signature(key, message, signature).is_ok()
}

impl ClientCertVerifier for Verifier {
    fn client_auth_mandatory(&self) -> bool {
        self.requires_certificate
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if let Some(verdict) = self.verify_directly(leaf, now) {
            return verdict.map(|()| ClientCertVerified::assertion());
        }
        let parsed = Certificate::parse(leaf).ok_or(CertificateError::BadEncoding)?;
        if !parsed.usage.allows_client {
            return Err(CertificateError::InvalidPurpose.into());
        }
        let chains = self.client_chains.as_ref().ok_or(CertificateError::UnknownIssuer)?;
        match chains.verify_client_cert(leaf, intermediates, now) {
            Err(Error::InvalidCertificate(CertificateError::InvalidPurposeContext { .. }))
                if self.is_valid_for_any_usage(leaf, intermediates, now) =>
            {
                Ok(ClientCertVerified::assertion())
            }
            verdict => verdict,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify_tls12(message, leaf, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify_tls13(message, leaf, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify_directly(leaf, now).unwrap_or_else(|| {
            verify_server_cert_signed_by_trust_anchor(
                &ParsedCertificate::try_from(leaf)?,
                &self.authorities,
                intermediates,
                now,
                self.algorithms.all,
            )
        })?;
        if self.checks_host_name {
            // Only version 1 fails to parse here, and it has no alternative names.
            let parsed = ParsedCertificate::try_from(leaf);
            verify_server_name(&parsed.map_err(|_| CertificateError::NotValidForName)?, host)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify_tls12(message, leaf, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify_tls13(message, leaf, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
