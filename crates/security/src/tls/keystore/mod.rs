//! Reads the keystore and the truststore that the settings name.

mod formats;
mod identity;
pub mod jks;

use std::{fs::File, io::Read as _};

use rustls::pki_types::UnixTime;
use tidelog_types::{Secret, secret::redact};

use self::formats::{Contents, PEM_BEGIN, Password};
pub(super) use self::identity::{Identity, Role};
use super::{KeystoreBytes, TlsError, TlsSettings, certificate::Certificate};
use crate::text_file::as_utf8;

/// The size limit of a store. A bundle of all public CAs has about 250 KB.
const STORE_BYTES_MAX: u64 = 16 << 20;

/// The undecoded stores. A reload compares them, because timestamps miss a swapped link.
#[derive(PartialEq, Eq)]
pub(super) struct Stores {
    /// A keystore, or a chain and a key, or nothing.
    keystore: Vec<Source>,
    truststore: Option<Source>,
}

/// The content of one file or inline setting.
#[derive(PartialEq, Eq)]
struct Source {
    /// The setting's key, followed by the path if it names a file.
    origin: String,
    bytes: Vec<u8>,
}

impl Stores {
    pub fn read(settings: &TlsSettings) -> Result<Stores, TlsError> {
        check_type("ssl.keystore.type", &settings.keystore_type)?;
        check_type("ssl.truststore.type", &settings.truststore_type)?;
        let truststore = either(
            Source::file("ssl.truststore.location", &settings.truststore_location)?,
            Source::inline("ssl.truststore.certificates", &settings.truststore_certificates),
        )?;
        Ok(Stores { keystore: read_keystore(settings)?, truststore })
    }

    pub fn keystore_bytes(&self) -> KeystoreBytes {
        KeystoreBytes(self.keystore.iter().map(|source| source.bytes.clone()).collect())
    }

    /// Replaces the keystore's contents with earlier ones. The truststore stays.
    pub fn with_keystore(mut self, KeystoreBytes(parts): KeystoreBytes) -> Stores {
        for (source, bytes) in self.keystore.iter_mut().zip(parts) {
            source.bytes = bytes;
        }
        self
    }

    /// Returns the key and chain, or `None` if no keystore is set.
    pub fn identity(
        &self,
        settings: &TlsSettings,
        role: Role,
        now: UnixTime,
    ) -> Result<Option<Identity>, TlsError> {
        if self.keystore.is_empty() {
            return Ok(None);
        }
        let (store_password, key_password) = keystore_passwords(settings);
        let (mut keys, mut certificates) = (Vec::new(), Vec::new());
        for source in &self.keystore {
            let contents = source.decode(store_password)?;
            certificates.extend(source.parse(contents.trusted.iter().chain(&contents.issuers))?);
            for key in contents.keys {
                keys.push(key.decrypt(key_password).map_err(|problem| source.error(problem))?);
            }
        }
        let identity = Identity::select(&keys, &certificates, role, now);
        identity.map(Some).map_err(|problem| TlsError::invalid(self.keystore_origin(), problem))
    }

    /// Returns the trusted certificates, or `None` if no truststore is set.
    pub fn trusted(&self, settings: &TlsSettings) -> Result<Option<Vec<Certificate>>, TlsError> {
        let Some(source) = &self.truststore else { return Ok(None) };
        let text = settings.truststore_password.expose();
        let contents = source.decode(Password { key: "ssl.truststore.password", text })?;
        if contents.trusted.is_empty() {
            return Err(source.error("there is no certificate; add the CA's certificate"));
        }
        source.parse(contents.trusted.iter()).map(Some)
    }

    /// Names the settings and files of the key and its chain.
    pub fn keystore_origin(&self) -> String {
        let origins: Vec<&str> = self.keystore.iter().map(|source| &*source.origin).collect();
        origins.join(" and ")
    }
}

/// Returns the passwords of the keystore and of its key. If only one is set, it serves as both.
fn keystore_passwords(settings: &TlsSettings) -> (Password<'_>, Password<'_>) {
    let of_store =
        Password { key: "ssl.keystore.password", text: settings.keystore_password.expose() };
    let of_key = Password { key: "ssl.key.password", text: settings.key_password.expose() };
    match (of_store.text, of_key.text) {
        ("", "") => (of_store, of_key),
        ("", _) => (of_key, of_key),
        (_, "") => {
            (of_store, Password { key: "ssl.key.password (by default the keystore's)", ..of_store })
        }
        _ => (of_store, of_key),
    }
}

fn check_type(key: &str, value: &str) -> Result<(), TlsError> {
    if ["", "JKS", "PKCS12", "PEM"].iter().any(|known| known.eq_ignore_ascii_case(value)) {
        return Ok(());
    }
    let problem = "this type is not supported; convert the store to PKCS12, JKS or PEM";
    Err(TlsError::invalid(key, problem))
}

fn read_keystore(settings: &TlsSettings) -> Result<Vec<Source>, TlsError> {
    let keystore = Source::file("ssl.keystore.location", &settings.keystore_location)?;
    let chain = either(
        Source::file("ssl.certificate.location", &settings.certificate_location)?,
        Source::inline("ssl.keystore.certificate.chain", &settings.keystore_certificate_chain),
    )?;
    let key = either(
        Source::file("ssl.key.location", &settings.key_location)?,
        Source::inline("ssl.keystore.key", &settings.keystore_key),
    )?;
    match (keystore, chain, key) {
        (keystore, None, None) => Ok(keystore.into_iter().collect()),
        (None, Some(chain), Some(key)) => Ok(vec![chain, key]),
        (Some(keystore), Some(part), _) | (Some(keystore), _, Some(part)) => {
            Err(keystore.conflict(&part))
        }
        (None, Some(chain), None) => {
            Err(chain.error("the private key is missing; set ssl.key.location or ssl.keystore.key"))
        }
        (None, None, Some(key)) => Err(key.error(
            "the key's certificate is missing; set ssl.certificate.location or \
             ssl.keystore.certificate.chain",
        )),
    }
}

/// Returns the one of two alternatives that is set.
fn either(file: Option<Source>, inline: Option<Source>) -> Result<Option<Source>, TlsError> {
    match (file, inline) {
        (Some(file), Some(inline)) => Err(file.conflict(&inline)),
        (file, inline) => Ok(file.or(inline)),
    }
}

impl Source {
    fn file(key: &str, path: &str) -> Result<Option<Source>, TlsError> {
        if path.is_empty() {
            return Ok(None);
        }
        if path.contains(PEM_BEGIN) {
            // The text may be a private key, so the error must not quote it.
            return Err(TlsError::invalid(key, "expected the path of a file, not PEM text"));
        }
        let mut source = Source { origin: format!("{key} ({})", redact(path)), bytes: Vec::new() };
        // No binary store begins with a byte order mark.
        let file = File::open(path).map(|file| as_utf8(file).take(STORE_BYTES_MAX));
        match file.and_then(|mut file| file.read_to_end(&mut source.bytes)) {
            Ok(length) if (length as u64) < STORE_BYTES_MAX => Ok(Some(source)),
            Ok(_) => Err(source.error("the file is too large to hold keys or certificates")),
            Err(error) => Err(source.error(format!("cannot read the file: {error}"))),
        }
    }

    fn inline(key: &str, text: &Secret) -> Option<Source> {
        (!text.is_empty()).then(|| Source { origin: key.to_owned(), bytes: text.expose().into() })
    }

    fn decode(&self, password: Password<'_>) -> Result<Contents, TlsError> {
        formats::decode(&self.bytes, password).map_err(|problem| self.error(problem))
    }

    fn parse<'a>(
        &self,
        certificates: impl Iterator<Item = &'a Vec<u8>>,
    ) -> Result<Vec<Certificate>, TlsError> {
        let parsed: Option<_> = certificates.map(|der| Certificate::parse(der)).collect();
        parsed.ok_or_else(|| self.error("a certificate is not valid X.509; copy it again"))
    }

    fn conflict(&self, other: &Source) -> TlsError {
        self.error(format!("{} is set too; remove one of them", other.origin))
    }

    fn error(&self, problem: impl Into<String>) -> TlsError {
        TlsError::invalid(&self.origin, problem)
    }
}
