//! Fuzzes the reader of JKS keystores.

use super::jks::{self, Entry};

/// Runs one input, which is a whole file. It is also read without a password, because the fuzzer
/// can't compute the digest.
pub fn run(file: &[u8]) {
    let checked = jks::read(file, Some("secret"));
    let Ok(entries) = jks::read(file, None) else {
        return assert!(checked.is_err(), "a password made a malformed file readable");
    };
    let mut used_bytes = 0;
    for entry in &entries {
        match entry {
            Entry::PrivateKey { encrypted_key, chain } => {
                let key = jks::decrypt_key(encrypted_key, "secret").unwrap_or_default();
                assert!(key.len() <= encrypted_key.len());
                used_bytes += encrypted_key.len();
                used_bytes += chain.iter().map(|certificate| 4 + certificate.len()).sum::<usize>();
            }
            Entry::TrustedCertificate(certificate) => used_bytes += 4 + certificate.len(),
        }
    }
    assert!(used_bytes < file.len(), "the entries are larger than the file");
}
