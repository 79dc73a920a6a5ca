//! What a released version stored on a node alone is a cluster's as soon as others join.

use tidelog_tests::{
    cluster::Cluster,
    node::Options,
    programs::{python, root, run, unpack},
};

use crate::image::common_image;

const RELEASED: &str = "tests/formats/00eec95";

#[test]
fn a_released_directory_becomes_the_first_of_three_nodes_with_everything_in_it() {
    // Its groups committed long ago.
    let options = Options::default().set("offsets.retention.minutes", "2147483647");
    let mut cluster = Cluster::new(3, options.expect_torn_tails().expect_absences());
    let unpacked = cluster.beside("released");
    std::fs::create_dir(&unpacked).expect("a directory of ours");
    unpack(&root().join(RELEASED).join("killed.tar.zst"), &unpacked);
    std::fs::rename(unpacked.join("data"), cluster[1].dir()).expect("one file system");
    cluster.restart();
    for _ in 0..2 {
        // Whoever is asked, the node that was alone has the records.
        for node in cluster.numbers() {
            let mut check = python("tests/formats/check.py");
            check.arg(cluster[node].bootstrap());
            check.arg(root().join(RELEASED).join("expected.json"));
            run(check, "");
        }
        common_image(&cluster);
        cluster.terminate();
        cluster.restart();
    }
}
