//! The fields of an X.509 certificate that keystores, verification and metrics need.

use rustls::{
    client::verify_server_name,
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::ParsedCertificate,
};
use x509_parser::{
    certificate::X509Certificate,
    extensions::{GeneralName, ParsedExtension},
    time::ASN1Time,
    x509::X509Version,
};

use super::distinguished_name;

/// The store that holds a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Store {
    /// This end presents the certificate.
    Keystore,
    /// This end trusts the certificate.
    Truststore,
}

/// A certificate in use, as logs and metrics describe it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateSummary {
    /// The store that holds it.
    pub store: Store,
    /// The subject, as Java prints it.
    pub subject: String,
    /// The start of its validity, in seconds since the Unix epoch.
    pub not_before_seconds: i64,
    /// The end of its validity, in seconds since the Unix epoch.
    pub not_after_seconds: i64,
}

/// A parsed certificate. Parsing checks no signature.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Certificate {
    pub der: CertificateDer<'static>,
    /// The subject, as Java prints it.
    pub subject: String,
    pub subject_der: Vec<u8>,
    pub issuer_der: Vec<u8>,
    /// The `SubjectPublicKeyInfo`.
    pub public_key_der: Vec<u8>,
    pub not_before_seconds: i64,
    pub not_after_seconds: i64,
    pub is_version_1: bool,
    /// Whether it may sign other certificates.
    pub is_authority: bool,
    pub has_name_constraints: bool,
    pub usage: Usage,
}

/// What a certificate's extensions allow its holder to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Usage {
    pub allows_server: bool,
    pub allows_client: bool,
    pub has_alternative_names: bool,
}

/// How a certificate names a host. More clients accept a later variant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum HostMatch {
    None,
    /// Java and librdkafka accept this, if the certificate has no alternative DNS name.
    CommonName,
    AlternativeName,
}

impl Usage {
    fn of(certificate: &X509Certificate<'_>) -> Usage {
        let (mut signs, mut server, mut client) = (true, true, true);
        let mut has_alternative_names = false;
        for extension in certificate.extensions() {
            match extension.parsed_extension() {
                ParsedExtension::KeyUsage(usage) => signs &= usage.digital_signature(),
                ParsedExtension::ExtendedKeyUsage(usage) => {
                    server &= usage.any || usage.server_auth;
                    client &= usage.any || usage.client_auth;
                }
                ParsedExtension::SubjectAlternativeName(_) => has_alternative_names = true,
                _ => {}
            }
        }
        Usage {
            allows_server: signs && server,
            allows_client: signs && client,
            has_alternative_names,
        }
    }
}

impl Certificate {
    pub fn parse(der: &[u8]) -> Option<Certificate> {
        let ([], parsed) = x509_parser::parse_x509_certificate(der).ok()? else { return None };
        let is_version_1 = parsed.version() == X509Version::V1;
        // Version 1 has no extension that could mark a CA, so only a root counts as one.
        let is_old_root = is_version_1 && parsed.subject().as_raw() == parsed.issuer().as_raw();
        let may_sign = parsed
            .key_usage()
            .is_ok_and(|usage| usage.is_none_or(|usage| usage.value.key_cert_sign()));
        Some(Certificate {
            der: der.to_vec().into(),
            subject: distinguished_name::format(parsed.subject()),
            subject_der: parsed.subject().as_raw().to_vec(),
            issuer_der: parsed.issuer().as_raw().to_vec(),
            public_key_der: parsed.public_key().raw.to_vec(),
            not_before_seconds: parsed.validity().not_before.timestamp(),
            not_after_seconds: parsed.validity().not_after.timestamp(),
            is_version_1,
            is_authority: is_old_root || (parsed.is_ca() && may_sign),
            has_name_constraints: !matches!(parsed.name_constraints(), Ok(None)),
            usage: Usage::of(&parsed),
        })
    }

    pub fn match_host(&self, host: &str) -> HostMatch {
        if let Ok(name) = ServerName::try_from(host)
            && let Ok(parsed) = ParsedCertificate::try_from(&self.der)
            && verify_server_name(&parsed, &name).is_ok()
        {
            return HostMatch::AlternativeName;
        }
        let (_, parsed) = x509_parser::parse_x509_certificate(&self.der)
            .expect("the certificate was parsed before");
        let is_dns_name = |name: &GeneralName<'_>| matches!(name, GeneralName::DNSName(_));
        if let Ok(Some(names)) = parsed.subject_alternative_name()
            && names.value.general_names.iter().any(is_dns_name)
        {
            return HostMatch::None;
        }
        let wildcard = host.split_once('.').map(|(_, domain)| format!("*.{domain}"));
        let matches = |name: &str| {
            name.eq_ignore_ascii_case(host)
                || wildcard.as_ref().is_some_and(|wildcard| name.eq_ignore_ascii_case(wildcard))
        };
        let mut common_names = parsed.subject().iter_common_name();
        match common_names.any(|name| name.as_str().is_ok_and(matches)) {
            true => HostMatch::CommonName,
            false => HostMatch::None,
        }
    }

    pub fn is_valid_at(&self, now: UnixTime) -> bool {
        (self.not_before_seconds..=self.not_after_seconds).contains(&now.as_secs().cast_signed())
    }

    pub fn is_expired_at(&self, now: UnixTime) -> bool {
        self.not_after_seconds < now.as_secs().cast_signed()
    }

    /// Fails with a message for the operator unless the certificate is valid at `now`.
    pub fn check_validity(&self, now: UnixTime) -> Result<(), String> {
        let subject = &self.subject;
        if self.is_valid_at(now) {
            Ok(())
        } else if self.is_expired_at(now) {
            let end = format_time(self.not_after_seconds);
            Err(format!("the certificate {subject:?} expired on {end}; renew it"))
        } else {
            let start = format_time(self.not_before_seconds);
            Err(format!("the certificate {subject:?} is not valid before {start}; check the clock"))
        }
    }

    pub fn summary(&self, store: Store) -> CertificateSummary {
        CertificateSummary {
            store,
            subject: self.subject.clone(),
            not_before_seconds: self.not_before_seconds,
            not_after_seconds: self.not_after_seconds,
        }
    }
}

/// Formats a time of a certificate's validity, as OpenSSL does.
pub(super) fn format_time(seconds: i64) -> String {
    ASN1Time::from_timestamp(seconds).map_or_else(|_| seconds.to_string(), |time| time.to_string())
}
