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
