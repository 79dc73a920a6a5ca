//! Has the allocator give free memory back to the system.

/// Gives back the free pages in the middle of the heap, which glibc would keep for ever.
#[allow(unsafe_code, reason = "no crate we use wraps malloc_trim")]
pub fn trim() {
    #[cfg(target_env = "gnu")]
    // SAFETY: it takes the allocator's locks, and touches nothing that is allocated.
    unsafe {
        libc::malloc_trim(0);
    }
}
