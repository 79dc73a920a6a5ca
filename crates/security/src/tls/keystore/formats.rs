//! Decodes PEM, PKCS12 and JKS into keys and certificates.
//!
//! The first bytes decide the format, because `keytool` writes PKCS12 into files named `.jks`.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use p12_keystore::{Pkcs12Archive, error::Error as Pkcs12Error};
use rustls::pki_types::PrivateKeyDer;

use super::jks::{self, Entry, JksError};
use crate::tls::der::{self, EXPLICIT_0, INTEGER, OBJECT_IDENTIFIER, OCTET_STRING, SEQUENCE};

pub const PEM_BEGIN: &str = "-----BEGIN ";
const JCEKS_MAGIC: [u8; 4] = [0xce; 4];

/// The contents of one store. Certificates are in DER.
#[derive(Default)]
pub struct Contents {
    pub keys: Vec<StoredKey>,
    /// The certificates that count if the store is used as a truststore. As in Java, they include
    /// the certificate of a private key, but not the rest of its chain.
    pub trusted: Vec<Vec<u8>>,
    /// All other certificates.
    pub issuers: Vec<Vec<u8>>,
}

/// A private key that may need a password of its own.
pub enum StoredKey {
    Plain(PrivateKeyDer<'static>),
    Jks(Vec<u8>),
    EncryptedPkcs8(Vec<u8>),
    /// OpenSSL's encryption from before PKCS #8, which Kafka doesn't read either.
    EncryptedTraditional,
}

/// A password, and the key of the setting that it comes from.
#[derive(Clone, Copy)]
pub struct Password<'a> {
    pub key: &'static str,
    pub text: &'a str,
}

impl Password<'_> {
    fn rejected(self) -> String {
        match self.text {
            "" => format!("a password is needed; set {}", self.key),
            _ => format!("{} is wrong, or the data is corrupt", self.key),
        }
    }
}

/// Decodes a store. An error is a message for the operator.
pub fn decode(bytes: &[u8], password: Password<'_>) -> Result<Contents, String> {
    match bytes {
        [] => Err("the file is empty".to_owned()),
        _ if bytes.starts_with(&jks::MAGIC) => decode_jks(bytes, password),
        _ if bytes.starts_with(&JCEKS_MAGIC) => Err(convert("JCEKS is not supported")),
        [SEQUENCE, 0x80..=0x84, ..] => decode_pkcs12(bytes, password),
        _ => decode_pem(&String::from_utf8_lossy(bytes)),
    }
}

fn convert(problem: &str) -> String {
    format!("{problem}; convert the file with `keytool -importkeystore -deststoretype PKCS12`")
}

fn decode_jks(bytes: &[u8], password: Password<'_>) -> Result<Contents, String> {
    let entries = jks::read(bytes, Some(password.text).filter(|text| !text.is_empty()));
    let mut contents = Contents::default();
    for entry in entries.map_err(|error| describe_jks_error(error, password))? {
        match entry {
            Entry::PrivateKey { encrypted_key, chain } => {
                contents.keys.push(StoredKey::Jks(encrypted_key.to_vec()));
                let mut chain = chain.into_iter().map(<[u8]>::to_vec);
                contents.trusted.extend(chain.next());
                contents.issuers.extend(chain);
            }
            Entry::TrustedCertificate(certificate) => contents.trusted.push(certificate.to_vec()),
        }
    }
    Ok(contents)
}

fn describe_jks_error(error: JksError, password: Password<'_>) -> String {
    match error {
        JksError::Malformed => "the JKS file is truncated or corrupt; copy it again".to_owned(),
        JksError::WrongPassword => password.rejected(),
    }
}

fn decode_pkcs12(bytes: &[u8], password: Password<'_>) -> Result<Contents, String> {
    let archive =
        Pkcs12Archive::from_pkcs12(bytes, password.text).map_err(|error| match error {
            Pkcs12Error::MacError(_) | Pkcs12Error::UnpadError | Pkcs12Error::Pkcs5Error(_) => {
                password.rejected()
            }
            Pkcs12Error::UnsupportedEncryptionScheme | Pkcs12Error::UnsupportedMacAlgorithm => {
                convert("the PKCS12 file uses an unsupported algorithm")
            }
            _ => convert(&format!("the file is truncated, or is not PKCS12 in DER ({error})")),
        })?;
    let mut contents = Contents::default();
    // OpenSSL doesn't mark certificates as trusted, but a file without a key has no other purpose.
    for bag in &archive.certs {
        let is_trusted = bag.trusted || bag.local_key_id.is_some() || archive.keys.is_empty();
        let list = if is_trusted { &mut contents.trusted } else { &mut contents.issuers };
        list.push(bag.cert.as_der().to_vec());
    }
    let keys =
        archive.keys.iter().map(|bag| PrivateKeyDer::Pkcs8(bag.key.as_der().to_vec().into()));
    contents.keys.extend(keys.map(StoredKey::Plain));
    Ok(contents)
}

/// Decodes PEM with any line breaks or none, because a properties file joins continued lines.
fn decode_pem(text: &str) -> Result<Contents, String> {
    if !text.contains(PEM_BEGIN) {
        return Err("expected PEM (-----BEGIN ...), PKCS12 or JKS".to_owned());
    }
    let mut contents = Contents::default();
    for (number, section) in text.split(PEM_BEGIN).enumerate().skip(1) {
        let corrupt = || format!("PEM section {number} is truncated or corrupt; copy it again");
        let (label, rest) = section.split_once("-----").ok_or_else(corrupt)?;
        let (body, _) = rest.split_once("-----END ").ok_or_else(corrupt)?;
        // An environment variable often has `\n` in place of a line break.
        let base64: String = body.replace("\\n", " ").split_whitespace().collect();
        let der = || BASE64_STANDARD.decode(&base64).map_err(|_| corrupt());
        let key = match label {
            "CERTIFICATE" | "X509 CERTIFICATE" => {
                contents.trusted.push(der()?);
                continue;
            }
            _ if body.contains("Proc-Type:") => StoredKey::EncryptedTraditional,
            "PRIVATE KEY" => StoredKey::Plain(PrivateKeyDer::Pkcs8(der()?.into())),
            "RSA PRIVATE KEY" => StoredKey::Plain(PrivateKeyDer::Pkcs1(der()?.into())),
            "EC PRIVATE KEY" => StoredKey::Plain(PrivateKeyDer::Sec1(der()?.into())),
            "ENCRYPTED PRIVATE KEY" => StoredKey::EncryptedPkcs8(der()?),
            _ => continue,
        };
        contents.keys.push(key);
    }
    Ok(contents)
}

impl StoredKey {
    /// Returns the plain key. An error is a message for the operator.
    pub fn decrypt(self, password: Password<'_>) -> Result<PrivateKeyDer<'static>, String> {
        const UNSUPPORTED: &str = "the private key's encryption is not supported; convert the key \
            with `openssl pkcs8 -topk8 -v2 aes-256-cbc`";
        let pkcs8 = match self {
            StoredKey::Plain(key) => return Ok(key),
            StoredKey::EncryptedTraditional => return Err(UNSUPPORTED.to_owned()),
            StoredKey::Jks(key) => jks::decrypt_key(&key, password.text)
                .map_err(|error| describe_jks_error(error, password))?,
            StoredKey::EncryptedPkcs8(key) => {
                match Pkcs12Archive::from_pkcs12(&wrap_in_pkcs12(&key), password.text) {
                    Ok(archive) => archive.keys.first().ok_or(UNSUPPORTED)?.key.as_der().to_vec(),
                    Err(Pkcs12Error::UnsupportedEncryptionScheme) => return Err(UNSUPPORTED.into()),
                    Err(_) => return Err(password.rejected()),
                }
            }
        };
        Ok(PrivateKeyDer::Pkcs8(pkcs8.into()))
    }
}

/// Wraps an encrypted PKCS #8 key in a PKCS12 file without a MAC (RFC 7292).
///
/// PEM keys for Kafka are often encrypted with `PBE-SHA1-3DES`, because older Java versions read
/// nothing newer. Only the PKCS12 library has that scheme, and it has the newer ones too.
fn wrap_in_pkcs12(encrypted_key: &[u8]) -> Vec<u8> {
    /// 1.2.840.113549.1.7.1
    const DATA: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 7, 1];
    /// 1.2.840.113549.1.12.10.1.2
    const SHROUDED_KEY_BAG: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 12, 10, 1, 2];
    let typed = |oid: &[u8], value: &[u8]| {
        let oid = der::encode(OBJECT_IDENTIFIER, &[oid]);
        der::encode(SEQUENCE, &[&oid, &der::encode(EXPLICIT_0, &[value])])
    };
    let data_with =
        |item: &[u8]| typed(DATA, &der::encode(OCTET_STRING, &[&der::encode(SEQUENCE, &[item])]));
    let safe = data_with(&typed(SHROUDED_KEY_BAG, encrypted_key));
    der::encode(SEQUENCE, &[&der::encode(INTEGER, &[&[3]]), &data_with(&safe)])
}
