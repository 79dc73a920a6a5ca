//! Checks whether a file has any other open handle, using a Linux file lease.

use std::{fs::File, os::fd::AsRawFd as _};

/// The `fcntl` command that sets the lease-break signal. It is the same on all Linux targets, but
/// the `libc` crate lacks it.
const F_SETSIG: libc::c_int = 10;

/// Returns whether no other handle to the file is open in any process. Only then does the kernel
/// grant a write lease, which is released immediately. Returns false if leases are unsupported.
#[allow(unsafe_code, reason = "no crate we use wraps F_SETLEASE")]
pub(super) fn is_only_opener(file: &File) -> bool {
    let fcntl = |command: libc::c_int, argument: libc::c_int| {
        // SAFETY: the descriptor is open, and each of these commands takes an integer argument.
        unsafe { libc::fcntl(file.as_raw_fd(), command, argument) == 0 }
    };
    // An open during the lease signals this process, so use SIGURG, which is ignored by default.
    fcntl(F_SETSIG, libc::SIGURG)
        && fcntl(libc::F_SETLEASE, libc::F_WRLCK)
        && fcntl(libc::F_SETLEASE, libc::F_UNLCK)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_open_handle_is_detected() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let writer = File::options().write(true).read(true).open(file.path()).unwrap();
        let reader = File::open(file.path()).unwrap();
        drop(file.reopen());
        assert!(!is_only_opener(&writer), "two more have it open");
        let path = file.into_temp_path();
        assert!(!is_only_opener(&writer));
        let sending = reader.try_clone().unwrap();
        drop(reader);
        assert!(!is_only_opener(&writer), "a copy of a descriptor counts");
        drop(sending);
        assert!(is_only_opener(&writer));
        drop(path);
    }
}
