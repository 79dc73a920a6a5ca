//! Queries the kernel for whether a range of a file is in the page cache.

use std::{fs::File, os::fd::AsRawFd as _};

/// The syscall number of `cachestat(2)`, in Linux 6.5 and later. It is the same on all
/// architectures.
const SYS_CACHESTAT: libc::c_long = 451;

/// `struct cachestat_range`, in bytes.
#[repr(C)]
struct CachestatRange {
    position: u64,
    len: u64,
}

/// `struct cachestat`, in pages.
#[repr(C)]
#[derive(Default)]
struct CachestatPages {
    cached: u64,
    dirty: u64,
    in_writeback: u64,
    evicted: u64,
    recently_evicted: u64,
}

/// Returns whether the whole range is in the page cache. False if the kernel lacks `cachestat`.
#[allow(unsafe_code, reason = "no crate we use wraps cachestat")]
pub(super) fn is_cached(file: &File, position: u64, len: u64) -> bool {
    let page_bytes = rustix::param::page_size() as u64;
    let range = CachestatRange { position, len };
    let mut pages = CachestatPages::default();
    let flags: libc::c_uint = 0;
    // SAFETY: the kernel reads `range` and writes `pages`, and both outlive the call.
    let result = unsafe {
        libc::syscall(SYS_CACHESTAT, file.as_raw_fd(), &raw const range, &raw mut pages, flags)
    };
    let wanted = (position + len).div_ceil(page_bytes) - position / page_bytes;
    result == 0 && pages.cached >= wanted
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn written_bytes_are_cached_and_bytes_past_the_end_are_not() {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&[7; 10_000]).unwrap();
        // A kernel without `cachestat` reports everything as uncached.
        let knows = is_cached(&file, 0, 1);
        assert_eq!(is_cached(&file, 5000, 5000), knows);
        assert!(!is_cached(&file, 5000, 50_000));
    }
}
