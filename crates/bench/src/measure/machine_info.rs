//! Reads this machine's CPU, memory and kernel details for the report.

use std::{fs, thread};

use crate::report::Machine;

/// The frequency governor of the first CPU. The other CPUs usually have the same one.
const GOVERNOR: &str = "/sys/devices/system/cpu/cpu0/cpufreq/scaling_governor";

/// Describes this machine. Details that the kernel does not expose are left empty.
pub(crate) fn describe() -> Machine {
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    let system = rustix::system::uname();
    let text = |text: &std::ffi::CStr| text.to_string_lossy().into_owned();
    Machine {
        cpu: value_of(&read("/proc/cpuinfo"), "model name").unwrap_or_default(),
        cores: thread::available_parallelism().map_or(0, |cores| cores.get() as u32),
        memory_bytes: memory_bytes(&read("/proc/meminfo")),
        governor: read(GOVERNOR).trim().to_owned(),
        kernel: format!("{} {}", text(system.sysname()), text(system.release())),
    }
}

fn memory_bytes(meminfo: &str) -> u64 {
    let total = value_of(meminfo, "MemTotal").unwrap_or_default();
    let kilobytes = total.split_whitespace().next().and_then(|number| number.parse().ok());
    kilobytes.unwrap_or(0_u64) * 1024
}

/// Returns the value of the first line of the form `name : value`.
fn value_of(text: &str, name: &str) -> Option<String> {
    let line = text.lines().find(|line| line.starts_with(name))?;
    line.split_once(':').map(|(_, value)| value.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_machine_has_cores_memory_and_a_kernel() {
        let machine = describe();
        assert!(machine.cores > 0 && machine.memory_bytes > 1 << 20, "{machine:?}");
        assert!(machine.kernel.starts_with("Linux "), "{machine:?}");
    }
}
