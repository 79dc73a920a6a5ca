//! A small certificate authority, for clusters that have no other.

use std::{
    fmt,
    net::IpAddr,
    time::{Duration, SystemTime},
};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PublicKeyData as _,
};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime, pem::PemObject as _};
use tidelog_types::Secret;
use time::OffsetDateTime;
use x509_parser::extensions::GeneralName;

use super::{TlsError, certificate::Certificate};

const AUTHORITY_VALIDITY: Duration = Duration::from_hours(10 * 365 * 24);
/// How far a new certificate is backdated, so that a peer with a slow clock accepts it.
const BACKDATING: Duration = Duration::from_hours(1);

/// A CA's certificate and private key.
pub struct CertificateAuthority {
    certificate: Certificate,
    certificate_pem: String,
    issuer: Issuer<'static, KeyPair>,
}

/// A certificate for a server or a client, with its P-256 key.
#[derive(Debug, Clone)]
pub struct IssuedCertificate {
    /// The certificate, without that of the CA.
    pub certificate_pem: String,
    /// The private key in PKCS #8, unencrypted.
    pub key_pem: Secret,
}

impl CertificateAuthority {
    /// Creates a CA with the subject `CN=name` that is valid for ten years.
    ///
    /// # Errors
    /// If the system has no source of randomness.
    pub fn generate(name: &str) -> Result<CertificateAuthority, TlsError> {
        let (now, mut params) = (SystemTime::now(), CertificateParams::default());
        params.distinguished_name = named(name);
        params.not_before = (now - BACKDATING).into();
        params.not_after = (now + AUTHORITY_VALIDITY).into();
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate().map_err(cannot_issue)?;
        let certificate = params.self_signed(&key).map_err(cannot_issue)?;
        CertificateAuthority::load(&certificate.pem(), &Secret::new(key.serialize_pem()))
    }

    /// Loads a CA from its certificate and its unencrypted PKCS #8 key.
    ///
    /// # Errors
    /// If the two don't match, or the certificate is not a valid CA.
    pub fn load(certificate_pem: &str, key_pem: &Secret) -> Result<CertificateAuthority, TlsError> {
        let invalid = |problem: &str| TlsError::invalid("the CA", problem);
        let der = CertificateDer::from_pem_slice(certificate_pem.as_bytes()).ok();
        let certificate = der.and_then(|der| Certificate::parse(&der));
        let certificate = certificate.ok_or_else(|| invalid("expected a certificate in PEM"))?;
        let key = KeyPair::from_pem(key_pem.expose())
            .map_err(|_| invalid("expected an unencrypted key in PEM (BEGIN PRIVATE KEY)"))?;
        if !certificate.is_authority {
            return Err(invalid("the certificate is not that of a CA"));
        }
        if key.subject_public_key_info() != certificate.public_key_der {
            return Err(invalid("the private key belongs to another certificate"));
        }
        certificate.check_validity(UnixTime::now()).map_err(|problem| invalid(&problem))?;
        let issuer = Issuer::from_ca_cert_der(&certificate.der, key).map_err(cannot_issue)?;
        Ok(CertificateAuthority { certificate, certificate_pem: certificate_pem.into(), issuer })
    }

    /// Returns the CA's certificate, which belongs in every truststore.
    #[must_use]
    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    /// Returns the CA's private key in PKCS #8, unencrypted.
    #[must_use]
    pub fn key_pem(&self) -> Secret {
        Secret::new(self.issuer.key().serialize_pem())
    }

    /// Issues a certificate with the subject `CN=common_name`, for use by servers and clients.
    /// `hosts` are DNS names and IP addresses. The certificate expires no later than the CA.
    ///
    /// # Errors
    /// If a host or the name is invalid.
    pub fn issue(
        &self,
        common_name: &str,
        hosts: &[&str],
        validity: Duration,
    ) -> Result<IssuedCertificate, TlsError> {
        let now = SystemTime::now();
        self.issue_between(
            common_name,
            hosts,
            now - BACKDATING,
            now + validity.min(AUTHORITY_VALIDITY),
        )
    }

    /// Like [`CertificateAuthority::issue`], with both ends of the validity period given.
    ///
    /// # Errors
    /// If a host or the name is invalid.
    pub fn issue_between(
        &self,
        common_name: &str,
        hosts: &[&str],
        not_before: SystemTime,
        not_after: SystemTime,
    ) -> Result<IssuedCertificate, TlsError> {
        let is_host = |host: &str| ServerName::try_from(host.trim_start_matches("*.")).is_ok();
        if let Some(host) = hosts.iter().find(|host| !is_host(host)) {
            return Err(cannot_issue(format!("{host:?} is not a host name or an IP address")));
        }
        let hosts: Vec<String> = hosts.iter().map(|&host| host.to_owned()).collect();
        let authority_end = OffsetDateTime::from_unix_timestamp(self.certificate.not_after_seconds);
        let mut params = CertificateParams::new(hosts).map_err(cannot_issue)?;
        params.distinguished_name = named(common_name);
        params.not_before = not_before.into();
        params.not_after = authority_end.map_err(cannot_issue)?.min(not_after.into());
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let key = KeyPair::generate().map_err(cannot_issue)?;
        let signed = params.signed_by(&key, &self.issuer).map_err(cannot_issue)?;

        let issued = Certificate::parse(signed.der())
            .expect("a newly issued certificate must be valid X.509");
        if common_name.is_empty() || issued.subject == self.certificate.subject {
            return Err(cannot_issue("the subject must not be empty or equal to the CA's subject"));
        }
        // rcgen can't reproduce a name that repeats an attribute, such as `DC`.
        if issued.issuer_der != self.certificate.subject_der {
            return Err(cannot_issue(
                "this CA's name is not supported (its subject may repeat an attribute such as \
                 DC); sign with the CA's tools",
            ));
        }
        let key_pem = Secret::new(key.serialize_pem());
        Ok(IssuedCertificate { certificate_pem: signed.pem(), key_pem })
    }
}

/// Returns the DNS names and IP addresses that the first certificate in a PEM text is valid for.
#[must_use]
pub fn certificate_hosts(pem: &str) -> Vec<String> {
    let Ok(der) = CertificateDer::from_pem_slice(pem.as_bytes()) else { return Vec::new() };
    let Ok((_, parsed)) = x509_parser::parse_x509_certificate(&der) else { return Vec::new() };
    let Ok(Some(names)) = parsed.subject_alternative_name() else { return Vec::new() };
    let host = |name: &GeneralName<'_>| match *name {
        GeneralName::DNSName(name) => Some(name.to_owned()),
        GeneralName::IPAddress(bytes) => {
            let ipv4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            let address = ipv4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
            address.ok().map(|address| address.to_string())
        }
        _ => None,
    };
    names.value.general_names.iter().filter_map(host).collect()
}

impl fmt::Debug for CertificateAuthority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("CertificateAuthority").field(&self.certificate.subject).finish()
    }
}

fn named(common_name: &str) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, common_name);
    name
}

fn cannot_issue(problem: impl fmt::Display) -> TlsError {
    TlsError::invalid("cannot issue the certificate", problem.to_string())
}
