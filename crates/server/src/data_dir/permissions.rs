//! Closes the node's files to other users. The group keeps its rights, because backup agents and
//! Kubernetes' volumes rely on them.

use std::{
    fs::{self, Metadata, Permissions},
    io,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _},
    path::Path,
};

use rustix::{
    fs::Mode,
    process::{geteuid, umask},
};

const OTHERS: u32 = 0o007;
const STICKY: u32 = 0o1000;

/// Closes every file and directory that this process creates from now on. Call it before other
/// threads start.
pub fn close_new_files() {
    let inherited = umask(Mode::RWXO);
    umask(inherited | Mode::RWXO);
}

/// Closes an existing directory, and so all below it. In another user's directory, such as the
/// root of a volume, it closes this user's entries instead.
///
/// # Errors
/// If the directory can't be read, or the file system rejects the change.
pub fn close_directory(dir: &Path) -> io::Result<()> {
    close_as(dir, geteuid().as_raw())
}

fn close_as(dir: &Path, user: u32) -> io::Result<()> {
    let metadata = match fs::metadata(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        found => found?,
    };
    // Users share a sticky directory, such as `/tmp`, and other programs have entries there.
    if metadata.mode() & OTHERS == 0 || metadata.mode() & STICKY != 0 {
        return Ok(());
    }
    if metadata.uid() == user {
        return close(dir, &metadata);
    }
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        if metadata.uid() == user && !metadata.is_symlink() {
            close(&entry.path(), &metadata)?;
        }
    }
    Ok(())
}

fn close(path: &Path, metadata: &Metadata) -> io::Result<()> {
    fs::set_permissions(path, Permissions::from_mode(metadata.mode() & !OTHERS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_users_own_unshared_directory_is_closed_and_its_group_keeps_its_rights() {
        let own = geteuid().as_raw();
        for (mode, user, expected) in [
            (0o775, own, 0o770),
            (0o705, own, 0o700),
            (0o1777, own, 0o1777),
            (0o777, own + 1, 0o777),
        ] {
            let dir = tempfile::tempdir().unwrap();
            fs::set_permissions(&dir, Permissions::from_mode(mode)).unwrap();
            close_as(dir.path(), user).unwrap();
            assert_eq!(fs::metadata(&dir).unwrap().mode() & 0o7777, expected, "{mode:o}");
            close_as(&dir.path().join("missing"), user).unwrap();
        }
    }
}
