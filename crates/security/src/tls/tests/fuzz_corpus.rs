//! Replays the corpus of the `jks` fuzz target, without a fuzzer.

#[path = "../../../../../tests/fuzz/bodies/jks.rs"]
mod body;
#[path = "../../../../../tests/fuzz/bodies/corpus.rs"]
mod corpus;

use crate::tls::jks;

#[test]
fn every_input_of_the_corpus_passes() {
    corpus::replay("jks", body::run);
}

/// The seed is a keystore from `keytool`, with the password `secret`.
#[test]
fn no_truncation_or_changed_byte_of_a_keystore_goes_unnoticed() {
    let file = include_bytes!("../../../../../tests/fuzz/corpus/jks/key-and-trusted");
    let entries = jks::read(file, Some("secret")).unwrap();
    let keys = entries.iter().filter_map(|entry| match entry {
        jks::Entry::PrivateKey { encrypted_key, .. } => Some(encrypted_key),
        jks::Entry::TrustedCertificate(_) => None,
    });
    let decrypted: Vec<_> = keys.map(|key| jks::decrypt_key(key, "secret").is_ok()).collect();
    assert_eq!((entries.len(), decrypted), (2, vec![true]));
    for position in 0..file.len() {
        let mut changed = file.to_vec();
        changed[position] ^= 0xff;
        body::run(&changed);
        assert!(jks::read(&changed, Some("secret")).is_err(), "{position}");
        assert_eq!(jks::read(&file[..position], None).err(), Some(jks::JksError::Malformed));
    }
}
