//! Keeps other users, above all root, from creating files that the node's user can't open.

use std::{
    fs::{self, File},
    os::unix::fs::MetadataExt as _,
    path::Path,
};

use anyhow::{anyhow, bail};
use rustix::{
    io::Errno,
    process::{getegid, geteuid},
};

const ROOT: u32 = 0;

/// Rejects root in another user's data directory. Other users need permissions to write there, as
/// a volume's group gives them.
///
/// # Errors
/// If root's files would lock the owner out.
pub fn reject_root(dir: &Path) -> anyhow::Result<()> {
    if !geteuid().is_root() {
        return Ok(());
    }
    match check_owner(dir, ROOT) {
        Err(error) if !remaps_root(dir) => {
            Err(anyhow!("{error}. To run the node as root from now on, use chown -R root"))
        }
        _ => Ok(()),
    }
}

/// Checks that `user` owns the data directory: the node could not open files that another user
/// creates.
///
/// # Errors
/// If this process runs as another user.
pub fn check_owner(dir: &Path, user: u32) -> anyhow::Result<()> {
    // The node created the identity file itself, while the directory may have another owner.
    let found = fs::metadata(dir.join("identity")).or_else(|_| fs::metadata(dir));
    match found.map(|found| found.uid()) {
        Ok(owner) if owner != user => {
            let owner = user_name(owner);
            bail!(
                "{}: belongs to the user {owner}; run this command as that user (sudo -u \
                 '{owner}'), or the node cannot open its files afterwards",
                dir.display()
            );
        }
        // The caller reports a missing directory.
        _ => Ok(()),
    }
}

/// Returns what to append to the message of a file operation that this process was not allowed.
/// Many errors arrive as text, so it reads the error number there.
pub fn access_advice(message: &str) -> String {
    let has = |errno: Errno| message.contains(&format!("(os error {})", errno.raw_os_error()));
    let (user, group) = (geteuid().as_raw(), getegid().as_raw());
    if has(Errno::ACCESS) {
        format!("; Tidelog runs as user {user}, so run `chown -R {user}:{group}` on the directory")
    } else if has(Errno::ROFS) {
        "; under systemd, add the directory to ReadWritePaths= with `systemctl edit tidelog`; in \
         a container, mount a writable volume there"
            .to_owned()
    } else {
        String::new()
    }
}

/// Formats a user for `sudo -u`: by name, or as `#uid` if `/etc/passwd` doesn't list the user.
fn user_name(id: u32) -> String {
    let id = id.to_string();
    let users = fs::read_to_string("/etc/passwd").unwrap_or_default();
    let name = users.lines().find_map(|line| match line.split(':').collect::<Vec<_>>()[..] {
        [name, _, found, ..] if found == id => Some(name.to_owned()),
        _ => None,
    });
    name.unwrap_or_else(|| format!("#{id}"))
}

/// Returns whether the file system gives root's new files to another user, as NFS can.
fn remaps_root(dir: &Path) -> bool {
    let probe = dir.join(".owner");
    let created = File::create_new(&probe).and_then(|file| file.metadata());
    let _ = fs::remove_file(&probe);
    created.is_ok_and(|file| file.uid() != ROOT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_denied_write_names_the_user_and_a_read_only_one_the_sandbox() {
        let advice = |errno| access_advice(&format!("/data: {}", std::io::Error::from(errno)));
        assert!(advice(Errno::ACCESS).contains(&format!("chown -R {}:", geteuid().as_raw())));
        assert!(advice(Errno::ROFS).contains("ReadWritePaths="));
        assert_eq!(advice(Errno::NOSPC), "");
    }

    #[test]
    fn only_the_nodes_own_user_may_write_to_its_directory() {
        let dir = tempfile::tempdir().expect("a directory");
        let own = geteuid().as_raw();
        for has_identity in [false, true] {
            if has_identity {
                fs::write(dir.path().join("identity"), "").expect("a file");
            }
            assert!(check_owner(dir.path(), own).is_ok(), "be it root");
            let refused = check_owner(dir.path(), own + 1).expect_err("not the owner");
            let (at, owner) = (dir.path().display(), user_name(own));
            let said = format!("{at}: belongs to the user {owner}; run this command as that user");
            assert!(refused.to_string().starts_with(&said), "{refused}");
        }
        assert!(check_owner(&dir.path().join("none"), own).is_ok());
        assert_eq!((user_name(0), user_name(u32::MAX - 7)), ("root".into(), "#4294967288".into()));
    }
}
