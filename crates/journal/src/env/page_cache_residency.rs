//! Queries the kernel for whether a range of a file is in the page cache.

use std::{fs::File, os::fd::AsRawFd as _};

use memmap2::MmapOptions;
use rustix::fs::{FsWord, fstatfs};

/// The syscall number of `cachestat(2)`, in Linux 6.5 and later. It is the same on all
/// architectures.
const SYS_CACHESTAT: libc::c_long = 451;
/// The type of overlayfs in `statfs(2)`.
const OVERLAYFS_SUPER_MAGIC: FsWord = 0x794c_7630;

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

/// Returns whether the whole range is in the page cache.
pub(super) fn is_cached(file: &File, position: u64, len: u64) -> bool {
    by_cachestat(file, position, len).or_else(|| by_mincore(file, position, len)) == Some(true)
}

/// Returns `None` if the kernel lacks the call, a container refuses it, or it can't see the pages.
#[allow(unsafe_code, reason = "no crate we use wraps cachestat")]
fn by_cachestat(file: &File, position: u64, len: u64) -> Option<bool> {
    let page_bytes = rustix::param::page_size() as u64;
    let range = CachestatRange { position, len };
    let mut pages = CachestatPages::default();
    let flags: libc::c_uint = 0;
    // SAFETY: the kernel reads `range` and writes `pages`, and both outlive the call.
    let result = unsafe {
        libc::syscall(SYS_CACHESTAT, file.as_raw_fd(), &raw const range, &raw mut pages, flags)
    };
    // On overlayfs the pages belong to the file below, which only a mapping reaches.
    if result != 0 || (pages.cached == 0 && is_on_overlayfs(file)) {
        return None;
    }
    let wanted = (position + len).div_ceil(page_bytes) - position / page_bytes;
    Some(pages.cached >= wanted)
}

fn is_on_overlayfs(file: &File) -> bool {
    fstatfs(file).is_ok_and(|file_system| file_system.f_type == OVERLAYFS_SUPER_MAGIC)
}

/// Works on all kernels, but must map the range.
#[allow(unsafe_code, reason = "no crate we use wraps mincore")]
fn by_mincore(file: &File, position: u64, len: u64) -> Option<bool> {
    let page_bytes = rustix::param::page_size();
    let within = position % page_bytes as u64;
    let len = usize::try_from(within + len).ok()?;
    let map = MmapOptions::new().offset(position - within).len(len).map_raw_read_only(file).ok()?;
    let mut pages = vec![0_u8; len.div_ceil(page_bytes)];
    // SAFETY: the kernel writes one byte to `pages` for each page, and touches none of the mapping.
    let result = unsafe { libc::mincore(map.as_mut_ptr().cast(), len, pages.as_mut_ptr()) };
    (result == 0).then(|| pages.iter().all(|page| page & 1 == 1))
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn written_bytes_are_cached_and_bytes_past_the_end_are_not() {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&[7; 10_000]).unwrap();
        for (len, expected) in [(5000, true), (500_000, false)] {
            assert_eq!(is_cached(&file, 5000, len), expected);
            assert_eq!(by_mincore(&file, 5000, len), Some(expected));
        }
    }
}
