//! Tests a node with two listeners: each client gets the advertised address of the listener that it
//! used.

use std::process::Command;

use kafka_protocol::messages::MetadataRequest;
use tidelog_tests::{
    external_programs::{finish, on_path, run},
    node::{Node, Options},
    ports,
    wire::Wire,
};

#[test]
fn a_client_reaches_the_leader_by_its_own_listener_and_not_by_the_others_address() {
    let [inside, outside, controllers, elsewhere] = [(); 4].map(|()| ports::free());
    let local = |name: &str, port: u16| format!("{name}://127.0.0.1:{port}");
    let listeners =
        [local("INSIDE", inside), local("OUTSIDE", outside), local("CONTROLLER", controllers)];
    // Nothing listens on this port. It stands for a container name that doesn't resolve outside the
    // container.
    let advertised = [local("INSIDE", elsewhere), local("OUTSIDE", outside)];
    let protocols = "INSIDE:PLAINTEXT,OUTSIDE:PLAINTEXT,CONTROLLER:PLAINTEXT";
    let options = Options::default()
        .set("listeners", &listeners.join(","))
        .set("advertised.listeners", &advertised.join(","))
        .set("listener.security.protocol.map", protocols)
        .set("controller.listener.names", "CONTROLLER");
    let node = Node::start(options);
    let text = |name: &str, advertised_port: u16, port: u16| {
        format!(" 127.0.0.1:{advertised_port} ({name}, listening on 127.0.0.1:{port})")
    };
    node.wait_for_log(&text("INSIDE", elsewhere, inside));
    node.wait_for_log(&text("OUTSIDE", outside, outside));
    let mut controller = Wire::connect(controllers).expect("it listens, to reject clients");
    assert!(controller.call(&MetadataRequest::default(), 9).is_err(), "it serves no client");

    run(kcat(outside, &["-P", "-t", "chat"]), "one\ntwo\n");
    let consume = ["-C", "-t", "chat", "-o", "beginning", "-e", "-q"];
    assert_eq!(run(kcat(outside, &consume), ""), "one\ntwo\n");

    for (port, advertised_port) in [(inside, elsewhere), (outside, outside)] {
        let listed = run(kcat(port, &["-L", "-J"]), "");
        let address = format!("\"name\":\"127.0.0.1:{advertised_port}\"");
        assert!(listed.contains(&address), "{listed}");
    }
    let stranded = kcat(inside, &["-P", "-t", "chat", "-X", "message.timeout.ms=1000"]);
    let stranded = finish(stranded, "three\n");
    let text = String::from_utf8_lossy(&stranded.stderr);
    assert!(
        !stranded.status.success() && text.contains(&format!("127.0.0.1:{elsewhere}")),
        "{text}"
    );
    assert_eq!(run(kcat(outside, &consume), ""), "one\ntwo\n");
}

fn kcat(port: u16, arguments: &[&str]) -> Command {
    let mut command = on_path("kcat");
    command.arg("-b").arg(format!("127.0.0.1:{port}")).args(arguments);
    command
}
