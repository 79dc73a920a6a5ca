//! Follows `docs/operations/splitting.md` with its own file and commands.

use std::fs;

use tidelog_tests::{
    external_programs::root,
    mirror::{Commands, SourceFiles},
    node::{Node, Options},
};

#[test]
fn one_application_moves_to_a_second_cluster_and_the_other_stays() {
    let options = Options::default().set("offsets.topic.num.partitions", "1");
    let old_node = Node::start(options.clone());
    let (files, options) = SourceFiles::new(options);
    let new_node = Node::start(options);
    let (old, new) = (Commands(old_node.bootstrap()), Commands(new_node.bootstrap()));
    let page = fs::read_to_string(root().join("docs/operations/splitting.md")).expect("the page");
    let page = page.replace("old-1:9092", &old.0).replace("new-1:9092", &new.0);
    let variables = blocks(&page, "Choose the topics", "sh").concat();
    let script = |block: &str| {
        let confirm = |line: &str| match line.contains(" describe ") || line.contains(" verify ") {
            true => line.to_owned(),
            false => line.replace(" -b ", " --yes -b "),
        };
        format!("{variables}{}", String::from_iter(block.split_inclusive('\n').map(confirm)))
    };
    let follow = |block: &str| drop(old.check(&format!("set -e; {}", script(block)), 0, ""));
    old.succeed(&[
        "seq 3 | tidelog produce billing-in --create",
        "seq 3 | tidelog produce orders --create",
        "tidelog consume billing-in --group billing --max 1",
        "tidelog consume orders --group shop --max 2",
    ]);

    files.write("split", &blocks(&page, "Copy them", "properties").concat());
    let [create, compare] = blocks(&page, "Copy them", "sh")[..] else { panic!("two blocks") };
    follow(create);
    old.succeed(&["echo 4 | tidelog produce billing-in"]);
    new.wait_for_mirror("split", |it| it["topics"][0]["partitions"][0]["end_offset"] == 4);
    follow(compare);
    follow(&blocks(&page, "Switch the clients", "sh").concat());
    new.succeed(&["echo 5 | tidelog produce billing-in"]);
    new.check("echo [$(tidelog consume billing-in --group billing)]", 0, "[2 3 4 5]");
    let clean_up = blocks(&page, "Clean up", "sh").concat();
    for (topic, kept, expected, remedy) in [
        ("billing-in", "[1 2 3 4 late]", "from offset 4 on only at the source", "trim --before 5"),
        ("billing-new", "[late]", "billing-new, of which this cluster has no copy", "delete"),
    ] {
        old.succeed(&[&format!("echo late | tidelog produce {topic} --create")]);
        old.check(&script(&clean_up), 1, expected);
        old.check(&format!("echo [$(tidelog consume {topic})]"), 0, kept);
        old.succeed(&[&format!("tidelog topic {remedy} {topic} --yes")]);
    }
    follow(&clean_up);

    new.check(
        "echo [$(tidelog consume billing-in --format '%o=%s\\n')]",
        0,
        "[0=1 1=2 2=3 3=4 4=5]",
    );
    old.check("echo [$(tidelog consume orders --group shop)]", 0, "[3]");
    old.check("tidelog topic describe billing-in", 3, "");
    new.check("tidelog topic describe orders", 3, "");
}

/// Returns the code blocks of one language below a heading.
fn blocks<'a>(page: &'a str, heading: &str, language: &str) -> Vec<&'a str> {
    let section = page.split("\n## ").find(|it| it.starts_with(heading)).expect("the heading");
    let code = section.split("```").skip(1).step_by(2);
    let found = Vec::from_iter(code.filter_map(|it| it.strip_prefix(language)?.strip_prefix('\n')));
    assert!(!found.is_empty(), "{heading:?} has no {language} block");
    found
}
