//! The copy of a listener's keystore that lets it outlast a restart while its renewal is refused.
//!
//! The copy has a private key, so it exists only for that time. Its bytes are those of the
//! operator's files, and an encrypted keystore stays encrypted.

use std::{
    fs::{self, DirBuilder, File, OpenOptions},
    io::{self, ErrorKind, Write as _},
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _},
    path::Path,
};

/// The contents of a keystore, or of a certificate chain and a key.
pub struct KeystoreBytes(pub(super) Vec<Vec<u8>>);

/// Returns the copy in `dir`, if there is one.
pub(super) fn read(dir: &Path) -> Option<KeystoreBytes> {
    let parts = (0..2).map_while(|index: usize| fs::read(dir.join(index.to_string())).ok());
    Some(KeystoreBytes(parts.collect())).filter(|keystore| !keystore.0.is_empty())
}

/// Makes `dir` a durable copy, unless it is one already.
pub(super) fn write(dir: &Path, keystore: &KeystoreBytes) -> io::Result<()> {
    if read(dir).is_some_and(|kept| kept.0 == keystore.0) {
        return Ok(());
    }
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    for (index, bytes) in keystore.0.iter().enumerate() {
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(true).mode(0o600);
        let mut file = options.open(dir.join(index.to_string()))?;
        file.write_all(bytes)?;
        file.sync_all()?;
    }
    // The two innermost directories may be new.
    dir.ancestors().take(3).try_for_each(|dir| File::open(dir)?.sync_all())
}

/// Removes the copy, if there is one.
pub(super) fn remove(dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}
