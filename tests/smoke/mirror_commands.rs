//! Moves a topic and its group from one single node to another with `tidelog mirror`.

use tidelog_tests::{
    mirror::{Commands, SourceFiles},
    node::{Node, Options},
};

#[test]
fn a_topic_moves_with_its_offsets_settings_and_group() {
    let options = Options::default().set("offsets.topic.num.partitions", "1");
    let source = Node::start(options.clone());
    let (files, options) = SourceFiles::new(options);
    let target = Node::start(options);
    let (old, new) = (Commands(source.bootstrap()), Commands(target.bootstrap()));
    old.succeed(&[
        "tidelog topic create t --config retention.ms=86400123 && seq 5 | tidelog produce t",
        "tidelog topic trim t --before 2 --yes && tidelog consume t --group g --max 1",
    ]);

    new.check("tidelog mirror create old --yes", 1, "old.properties on node 1: no such file");
    for (properties, text) in [
        ("group.id=g".to_owned(), "set bootstrap.servers"),
        ("bootstrap.servers=me:hunter2@localhost:1".to_owned(), "set bootstrap.servers"),
        ("sasl.password=hunter2".to_owned(), "needs security.protocol"),
        (format!("bootstrap.servers={}", new.0), "the source is this cluster"),
    ] {
        files.write("old", &properties);
        assert!(!new.check("tidelog mirror create old --yes", 1, text).contains("hunter2"));
    }
    files.write("old", &format!("bootstrap.servers={}", old.0));
    new.check("tidelog mirror create old --acls --yes", 1, "the source has no authorizer");
    new.succeed(&["tidelog mirror create old --yes"]);

    let report = new.wait_for_mirror("old", |it| it["round_age_ms"].is_u64());
    assert_eq!(report["topics"][0]["partitions"][0]["end_offset"], 5, "{report}");
    new.check("tidelog topic describe t -o json", 0, "86400123");
    new.check("tidelog mirror delete old --yes", 1, "promote");
    new.succeed(&[
        "tidelog mirror verify old",
        "tidelog mirror promote old --timeout 2m --yes",
        "echo 6 | tidelog produce t",
        "tidelog mirror delete old --yes",
    ]);
    new.check("echo [$(tidelog consume t --format '%o=%s\\n')]", 0, "[2=3 3=4 4=5 5=6]");
    new.check("echo [$(tidelog consume t --group g)]", 0, "[4 5 6]");
    old.check("echo [$(tidelog consume t --group g)]", 0, "[4 5]");
}
