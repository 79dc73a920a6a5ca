//! Sets thread scheduling: short time slices for low wake-up latency, low priority for background
//! threads, and high priority for threads whose delay would make peers consider the node dead.

use std::thread;

/// The time slice for threads on the request path, in nanoseconds.
const SLICE_NS: u64 = 100_000;
/// The nice value of background threads, which gives about an eighth of the normal CPU weight.
const BACKGROUND_NICE: i32 = 10;

/// The nice value of high-priority threads, which gives about nine times the normal CPU weight.
const HIGH_PRIORITY_NICE: i32 = -10;
/// `SCHED_FLAG_RESET_ON_FORK`: threads spawned by a high-priority thread do not inherit its
/// priority.
const RESET_ON_FORK: u64 = 1;

/// `struct sched_attr` of `sched_setattr(2)`, its first version.
#[repr(C)]
#[derive(Default)]
struct SchedAttr {
    size: u32,
    policy: u32,
    flags: u64,
    nice: i32,
    priority: u32,
    runtime: u64,
    deadline: u64,
    period: u64,
}

/// Shortens the calling thread's time slice (kernel 6.12 and later, no privilege needed). Failure
/// is ignored, because it only costs latency on a busy machine.
pub fn shorten_slice() {
    let _ = set(&SchedAttr { runtime: SLICE_NS, ..SchedAttr::default() });
}

/// Lowers the calling thread's priority. Failure is ignored, because it only costs other threads
/// some latency.
pub fn lower_priority() {
    let _ = set(&SchedAttr { nice: BACKGROUND_NICE, ..SchedAttr::default() });
}

/// Raises the calling thread's priority and shortens its time slice. Returns whether the system
/// permits that, which requires `CAP_SYS_NICE` or a nice limit of at least 30 (`ulimit -e`).
///
/// This is not a real-time policy; docs/adr/0007 explains why.
#[must_use]
pub fn raise_priority() -> bool {
    let (nice, flags, runtime) = (HIGH_PRIORITY_NICE, RESET_ON_FORK, SLICE_NS);
    set(&SchedAttr { nice, flags, runtime, ..SchedAttr::default() })
}

/// Returns whether a thread of this process [may raise its priority](raise_priority).
#[must_use]
pub fn can_raise_priority() -> bool {
    // Probe on a temporary thread, so that the caller's priority does not change.
    thread::spawn(raise_priority).join().is_ok_and(|may| may)
}

#[allow(unsafe_code, reason = "no crate we use wraps sched_setattr")]
fn set(attr: &SchedAttr) -> bool {
    let attr = SchedAttr { size: size_of::<SchedAttr>() as u32, ..*attr };
    // SAFETY: the kernel reads `size` bytes of a struct that outlives the call. Thread id 0 means
    // the calling thread.
    unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attr, 0) == 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_raised_priority_is_not_inherited_by_child_threads() {
        let nice = || {
            let stat = std::fs::read_to_string("/proc/thread-self/stat").expect("Linux");
            let behind_name = stat.rsplit(')').next().expect("a name").trim().to_owned();
            // The nice value is field 19 in proc(5), and the first field after the name is field 3.
            behind_name.split(' ').nth(16).expect("a nice value").to_owned()
        };
        let (may, own, childs) = thread::spawn(move || {
            let may = raise_priority();
            (may, nice(), thread::spawn(nice).join().expect("a nice value"))
        })
        .join()
        .expect("no panic");
        assert_eq!(may, can_raise_priority());
        // The kernel resets a raised priority to 0, even if this test runs under `nice`.
        let inherited = nice();
        let expected = if may { ("-10", "0") } else { (&*inherited, &*inherited) };
        assert_eq!((&*own, &*childs), expected);
    }
}
