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

/// Limits the allocator's arenas, unless `MALLOC_ARENA_MAX` is lower. Call it before the process
/// starts a thread, because glibc reads its limit only once.
#[allow(unsafe_code, reason = "no crate we use wraps mallopt")]
#[cfg_attr(not(target_env = "gnu"), allow(unused_variables))]
pub fn limit_arenas(arenas_max: usize) {
    let configured = std::env::var("MALLOC_ARENA_MAX").ok().and_then(|it| it.parse().ok());
    let arenas = configured.filter(|it| (1..arenas_max).contains(it)).unwrap_or(arenas_max);
    #[cfg(target_env = "gnu")]
    // SAFETY: `mallopt` only sets a limit, and existing arenas stay valid.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, i32::try_from(arenas).unwrap_or(i32::MAX));
    }
}
