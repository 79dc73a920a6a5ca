//! Stops single threads of a broker, as a debugger does, while its other threads keep running.

#![allow(unsafe_code, reason = "no crate we use wraps ptrace")]

use std::{fs, io, ptr::null_mut};

use crate::node::Node;

/// Stopped threads, which continue when this is dropped.
pub struct FrozenThreads(Vec<libc::pid_t>);

impl FrozenThreads {
    /// Stops all threads of this name.
    pub fn of(node: &Node, name: &str) -> FrozenThreads {
        let threads = fs::read_dir(format!("/proc/{}/task", node.pid())).expect("the broker runs");
        let freeze = |thread: fs::DirEntry| {
            let comm = fs::read_to_string(thread.path().join("comm")).ok()?;
            let id: libc::pid_t = thread.file_name().to_str()?.parse().ok()?;
            // SAFETY: none of these calls reads or writes memory of this process.
            let is_frozen = comm.trim_end() == name
                && unsafe {
                    libc::ptrace(libc::PTRACE_SEIZE, id, 0_usize, 0_usize) == 0
                        && libc::ptrace(libc::PTRACE_INTERRUPT, id, 0_usize, 0_usize) == 0
                        && libc::waitpid(id, null_mut(), libc::__WALL) == id
                };
            is_frozen.then_some(id)
        };
        let frozen = Vec::from_iter(threads.flatten().filter_map(freeze));
        assert!(!frozen.is_empty(), "cannot stop {name}: {}", io::Error::last_os_error());
        FrozenThreads(frozen)
    }
}

impl Drop for FrozenThreads {
    fn drop(&mut self) {
        for id in &self.0 {
            // SAFETY: the call reads and writes no memory of this process.
            unsafe { libc::ptrace(libc::PTRACE_DETACH, *id, 0_usize, 0_usize) };
        }
    }
}
