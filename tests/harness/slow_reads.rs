//! Simulates disks whose reads are slow.

use std::{fs::File, path::PathBuf, process::Command, time::Duration};

use crate::{cluster::Cluster, external_programs::run};

/// From each node's next start on, delays the reads of its threads with this name. Removing the
/// returned file ends all delays.
pub fn slow_reads(cluster: &mut Cluster, thread: &str, delay: Duration) -> PathBuf {
    let [library, switch] = ["slow-reads.so", "slow-reads"].map(|it| cluster.scratch_path(it));
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-fPIC", "-xc", "-", "-o"]).arg(&library).args([
        format!("-DTHREAD=\"{thread}\""),
        format!("-DSWITCH=\"{}\"", switch.display()),
        format!("-DDELAY_MS={}", delay.as_millis()),
    ]);
    run(compiler, include_str!("slow_reads.c"));
    File::create(&switch).expect("the test's folder is writable");
    for node in cluster.numbers() {
        cluster[node].change(|options| options.env("LD_PRELOAD", &library.to_string_lossy()));
    }
    switch
}
