//! Tests that the commands and the console protect the registry's topic.

use tidelog_tests::{
    console::Console,
    mirror::Commands,
    node::Options,
    registry::{Registry, numbered_schema},
};

#[test]
fn only_an_explicit_step_endangers_the_topic() {
    let options = Options::default().set("registry.topic", "own").set("console.write", "true");
    let (node, registry) = Registry::start(options.expect_log("topic was deleted or replaced"));
    assert_eq!(registry.register("a", &numbered_schema(1))["id"], 1);
    let (commands, console) = (Commands(node.bootstrap()), Console::of(&node, &[]));
    commands.succeed(&[
        "tidelog topic create t _schemas",
        "tidelog topic alter --all -c cleanup.policy=delete --partitions 2 --yes",
        "tidelog topic delete --regex '.*' --yes",
        "tidelog topic alter own -c max.message.bytes=2000000 --yes",
    ]);
    for change in [
        "delete own",
        "delete _schemas",
        "trim own --before end",
        "alter own -c cleanup.policy=compact,delete",
        "alter own --unset cleanup.policy",
        "alter own --partitions 2",
    ] {
        commands.check(&format!("tidelog topic {change} --yes"), 1, "--force");
    }
    let forms =
        [("topics/own/alter", "unset=cleanup.policy&confirm=1"), ("topics/own/delete", "name=own")];
    for (page, form) in forms {
        let (status, body) = console.post(page, form);
        assert!(status == 400 && body.contains("may lose their schemas"), "{status}: {body}");
    }
    assert_eq!(registry.register("a", &numbered_schema(2))["id"], 2);

    for (_, page) in [console.post(forms[0].0, "unset=cleanup.policy"), console.get(forms[1].0)] {
        assert!(page.contains(r#"type="checkbox" name="force""#), "{page}");
    }
    for (page, form) in forms {
        assert_eq!(console.post(page, &format!("{form}&force=1")).0, 303);
    }
}
