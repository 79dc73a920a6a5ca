//! A reader for Java's JKS keystores.
//!
//! All numbers are big-endian. A file has a magic number, a version, a count, the entries, and a
//! SHA-1 digest over the password and everything before the digest. The reader borrows from the
//! file and never allocates by a length or count that the file states.

use ring::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY};

use crate::tls::der;

/// The first bytes of every JKS file.
pub const MAGIC: [u8; 4] = [0xfe, 0xed, 0xfe, 0xed];

const DIGEST_BYTES: usize = 20;
/// The text that Java hashes between the password and the file.
const DIGEST_SALT: &[u8] = b"Mighty Aphrodite";
const PRIVATE_KEY_ENTRY: u32 = 1;
const TRUSTED_CERTIFICATE_ENTRY: u32 = 2;

/// One entry of a keystore. Certificates are in DER.
#[derive(PartialEq, Eq)]
pub enum Entry<'a> {
    /// A private key and its certificates.
    PrivateKey {
        /// The input for [`decrypt_key`].
        encrypted_key: &'a [u8],
        /// The key's certificate, followed by its issuers.
        chain: Vec<&'a [u8]>,
    },
    /// A certificate that was imported as trusted.
    TrustedCertificate(&'a [u8]),
}

/// The reason why a keystore or a key can't be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JksError {
    /// The bytes are truncated or don't follow the format.
    Malformed,
    /// The digest differs. Corruption within a certificate or key has the same effect.
    WrongPassword,
}

/// Reads all entries. Without a password the file's digest is not checked, as in Java.
///
/// # Errors
/// If the file is malformed or the password is wrong.
pub fn read<'a>(file: &'a [u8], password: Option<&str>) -> Result<Vec<Entry<'a>>, JksError> {
    let mut reader = Reader(file);
    let entries = reader.entries().ok_or(JksError::Malformed)?;
    let signed = &file[..file.len() - reader.0.len()];
    let digest = reader.take(DIGEST_BYTES).ok_or(JksError::Malformed)?;
    if password.is_some_and(|password| hash(password, &[DIGEST_SALT, signed]) != digest) {
        return Err(JksError::WrongPassword);
    }
    Ok(entries)
}

/// Decrypts a private key to PKCS #8.
///
/// The ciphertext is a salt, the key XORed with a chain of digests that starts at the salt, and a
/// digest of the key.
///
/// # Errors
/// If the key is malformed or the password is wrong.
pub fn decrypt_key(encrypted_key: &[u8], password: &str) -> Result<Vec<u8>, JksError> {
    let [_algorithm, ciphertext] = der::fields(encrypted_key).ok_or(JksError::Malformed)?;
    let (salt, rest) = ciphertext.split_first_chunk::<DIGEST_BYTES>().ok_or(JksError::Malformed)?;
    let (masked, digest) = rest.split_last_chunk::<DIGEST_BYTES>().ok_or(JksError::Malformed)?;
    let (mut key, mut mask) = (Vec::with_capacity(masked.len()), *salt);
    for block in masked.chunks(DIGEST_BYTES) {
        mask = hash(password, &[&mask]);
        key.extend(block.iter().zip(mask).map(|(byte, mask)| byte ^ mask));
    }
    if hash(password, &[&key]) == *digest { Ok(key) } else { Err(JksError::WrongPassword) }
}

/// Hashes the password in UTF-16, followed by `parts`.
fn hash(password: &str, parts: &[&[u8]]) -> [u8; DIGEST_BYTES] {
    let mut context = Context::new(&SHA1_FOR_LEGACY_USE_ONLY);
    password.encode_utf16().for_each(|unit| context.update(&unit.to_be_bytes()));
    parts.iter().for_each(|part| context.update(part));
    context.finish().as_ref().try_into().expect("a SHA-1 digest has 20 bytes")
}

/// The unread part of a file.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn entries(&mut self) -> Option<Vec<Entry<'a>>> {
        let (magic, version) = (self.take(MAGIC.len())?, self.number()?);
        if magic != MAGIC || !matches!(version, 1 | 2) {
            return None;
        }
        self.list(|reader| reader.entry(version))
    }

    fn entry(&mut self, version: u32) -> Option<Entry<'a>> {
        let (kind, _alias, _created_ms) = (self.number()?, self.text()?, self.take(8)?);
        match kind {
            PRIVATE_KEY_ENTRY => Some(Entry::PrivateKey {
                encrypted_key: self.bytes()?,
                chain: self.list(|reader| reader.certificate(version))?,
            }),
            TRUSTED_CERTIFICATE_ENTRY => self.certificate(version).map(Entry::TrustedCertificate),
            _ => None,
        }
    }

    fn certificate(&mut self, version: u32) -> Option<&'a [u8]> {
        if version == 2 {
            let _certificate_type = self.text()?;
        }
        self.bytes()
    }

    fn list<T>(&mut self, item: impl Fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        let mut items = Vec::new();
        for _ in 0..self.number()? {
            items.push(item(self)?);
        }
        Some(items)
    }

    fn text(&mut self) -> Option<&'a [u8]> {
        let length = u16::from_be_bytes(self.take(2)?.try_into().ok()?);
        self.take(length.into())
    }

    fn bytes(&mut self) -> Option<&'a [u8]> {
        let length = self.number()?;
        self.take(length.try_into().ok()?)
    }

    fn number(&mut self) -> Option<u32> {
        Some(u32::from_be_bytes(self.take(4)?.try_into().ok()?))
    }

    fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        self.0.split_off(..length)
    }
}
