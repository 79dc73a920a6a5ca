//! Tests initial users and changes of users in a cluster.

use std::{io::ErrorKind, process::Command};

use tidelog_tests::{
    cluster::Cluster,
    external_programs::{run, tidelog, wait_until},
    node::{NODE_TIMEOUT, Options},
    ports,
    wire::Wire,
};

fn with_initial_user(options: Options) -> Options {
    options.set("sasl.scram.initial.users", "SCRAM-SHA-512=[name=admin,password=secret]")
}

/// Returns `PermissionDenied` for a rejected login, and `UnexpectedEof` for one without a response.
fn log_in(port: u16, user: &str) -> Result<(), ErrorKind> {
    Wire::connect(port).and_then(|mut wire| wire.log_in(user, "secret")).map_err(|it| it.kind())
}

/// Java and kafkajs never retry after SASL_AUTHENTICATION_FAILED (tulios/kafkajs#1550).
#[test]
fn the_initial_user_is_created_once_and_not_rejected_before() {
    let options = Options::default().expect_node_failures().expect_log("PLAINTEXT");
    let mut cluster = Cluster::new(3, options.set("sasl.enabled.mechanisms", "PLAIN"));
    let sasl_ports = [(); 3].map(|()| ports::free());
    for (number, port) in cluster.numbers().zip(sasl_ports) {
        let controller = cluster.address(number);
        let more = format!("CONTROLLER://{controller},SASL_PLAINTEXT://127.0.0.1:{port}");
        let advertised = format!("PLAINTEXT://{},{more}", cluster[number].bootstrap());
        cluster[number].change(|it| it.listen(&more).set("advertised.listeners", &advertised));
    }
    cluster.restart();

    let follower = cluster.follower();
    cluster[follower].terminate();
    cluster[follower].change(with_initial_user);
    cluster[follower].restart();
    // The user exists already if this node has become the controller.
    assert_ne!(log_in(sasl_ports[follower - 1], "admin"), Err(ErrorKind::PermissionDenied));

    cluster.terminate();
    cluster.numbers().for_each(|number| cluster[number].change(with_initial_user));
    cluster.restart();
    let all_give = |user, outcome| sasl_ports.iter().all(|port| log_in(*port, user) == outcome);
    wait_until("every node admits the user", NODE_TIMEOUT, || all_give("admin", Ok(())));

    for arguments in [["create", "app", "--password-stdin"], ["delete", "admin", "--yes"]] {
        let mut command = Command::new(tidelog());
        command.arg("user").args(arguments).args(["-b", &cluster[cluster.follower()].bootstrap()]);
        run(command, "secret");
    }
    cluster.terminate();
    cluster.restart();
    wait_until("the changes have survived", NODE_TIMEOUT, || {
        all_give("app", Ok(())) && all_give("admin", Err(ErrorKind::PermissionDenied))
    });
}
