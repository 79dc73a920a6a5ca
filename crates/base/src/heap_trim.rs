//! Makes the allocator return free memory to the operating system.

/// Releases the free pages in the middle of the heap, which glibc would otherwise keep forever.
#[allow(unsafe_code, reason = "no crate we use wraps malloc_trim")]
pub fn trim() {
    #[cfg(target_env = "gnu")]
    // SAFETY: `malloc_trim` takes the allocator's locks and touches no allocated memory.
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Makes the allocator release blocks of `bytes_min` or more as soon as they are freed. Otherwise
/// glibc keeps up to 64 MiB for each thread that has used a large block.
#[allow(unsafe_code, reason = "no crate we use wraps mallopt")]
#[cfg_attr(not(target_env = "gnu"), allow(unused_variables))]
pub fn release_large_blocks(bytes_min: i32) {
    #[cfg(target_env = "gnu")]
    // SAFETY: `mallopt` only sets two thresholds, and blocks of either kind stay valid.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, bytes_min);
        libc::mallopt(libc::M_TRIM_THRESHOLD, 2 * bytes_min);
    }
}
