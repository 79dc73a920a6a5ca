//! Tests the command line and a page of the console.

use tidelog_tests::{
    http,
    node::{Node, Options},
    status::run_line,
};

#[test]
fn the_console_shows_a_produced_record() {
    let node = Node::start(Options::default());
    let produce = format!("echo spring-tide | tidelog produce t --create -b {}", node.bootstrap());
    let (exit, output) = run_line(&produce);
    assert_eq!(exit, 0, "{output}");
    let (status, page) = http::get(node.admin_port(), "/console/topics/t/records/0/0").unwrap();
    assert!(status == 200 && page.contains("spring-tide"), "{status}: {page}");
}

#[test]
fn a_duration_that_overflows_is_a_usage_error() {
    let (exit, output) =
        run_line("tidelog topic list --timeout '18446744073709551615s 1000000000ns'");
    assert!(exit == 2 && output.contains("expected a duration"), "{exit}: {output}");
}
