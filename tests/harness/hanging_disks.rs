//! Simulates disks that hang without an error. Requires nodes with the `held` file system.

use std::fs::File;

use crate::cluster::Cluster;

/// Returns one file per node, in node order. From its next start on, a node's disk hangs while its
/// file is locked.
pub fn hanging_disks(cluster: &mut Cluster) -> Vec<File> {
    let nodes = cluster.numbers();
    let disk_of = |node: usize| {
        let path = cluster.scratch_path(&format!("disk-{node}"));
        let file = File::create(&path).expect("a place of the test's own");
        let path = path.to_str().expect("a name of ours").to_owned();
        cluster[node].change(|options| options.env("TIDELOG_TEST_HANGS_WHILE_LOCKED", &path));
        file
    };
    nodes.map(disk_of).collect()
}
