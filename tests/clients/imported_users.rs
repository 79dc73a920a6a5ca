//! Imports the users of a running Apache Kafka, and logs in with Java and librdkafka.

use std::fs;

use tidelog_tests::{
    apache_kafka::ApacheKafka,
    external_programs::{finish, kafka_tools, on_path},
    mirror::Commands,
    node::{Node, Options},
    ports,
};

/// Each password, which begins with its user's name, and whether it is current.
const PASSWORDS: [(&str, bool); 5] = [
    ("kept-1", true),
    ("changed-1", false),
    ("changed-2", true),
    ("deleted-1", false),
    ("late-1", true),
];

#[test]
#[ignore = "needs Apache Kafka"]
fn users_from_apache_kafka_log_in_with_their_current_passwords_only() {
    let kafka = kafka_with_users();
    let address = format!("127.0.0.1:{}", ports::free());
    let options = Options::default().listen(&format!("SASL_PLAINTEXT://{address}"));
    let node = Node::start(options.expect_log("login failed"));
    let import = format!("tidelog user import {:?} --yes", kafka.data_dir());
    Commands(node.bootstrap()).check(&import, 0, "of 3 users");
    Commands(kafka.bootstrap()).check(&import, 1, "doesn't support importing users");
    drop(kafka);

    for mechanism in ["SCRAM-SHA-256", "SCRAM-SHA-512"] {
        let file = |password: &str, login: String| {
            let path = node.dir().with_file_name(password);
            let protocol = format!("security.protocol=SASL_PLAINTEXT\nsasl.mechanism={mechanism}");
            fs::write(&path, format!("{protocol}\n{login}\n")).unwrap();
            path.display().to_string()
        };
        let mut tools = Vec::new();
        for (password, is_current) in PASSWORDS {
            let (user, mut kcat) = (&password[..password.len() - 2], on_path("kcat"));
            let path = file(password, format!("sasl.username={user}\nsasl.password={password}"));
            kcat.args(["-L", "-b", &address, "-F", &path]);
            let output = finish(kcat, "");
            assert_eq!(output.status.success(), is_current, "{mechanism} {password}: {output:?}");

            let module = "org.apache.kafka.common.security.scram.ScramLoginModule required";
            let login = format!("sasl.jaas.config={module} username={user} password={password:?};");
            let flags = format!("{address}\t--command-config\t{}", file(password, login));
            tools.push(format!("kafka-topics\t--list\t--bootstrap-server\t{flags}"));
        }
        let accepted = Vec::from_iter(kafka_tools(&tools).iter().map(|(status, _)| *status == 0));
        assert_eq!(accepted, PASSWORDS.map(|(_, is_current)| is_current), "{mechanism}");
    }
}

fn kafka_with_users() -> ApacheKafka {
    let settings = [("metadata.log.max.record.bytes.between.snapshots", "100000".to_owned())];
    let kafka = ApacheKafka::start("", &settings);
    let commands = Commands(kafka.bootstrap());
    let create = |user| format!("echo {user}-1 | tidelog user create {user} --password-stdin");
    commands.succeed(&[&create("kept"), &create("changed"), &create("deleted")]);
    // These records fill the log, so Kafka takes one snapshot.
    let long_list = "leader.replication.throttled.replicas=$(seq -s :1, 4000):1";
    commands.succeed(&[&format!("tidelog topic create a b c d -c {long_list}")]);
    let search = format!("grep -l deleted {:?}/*/*.checkpoint", kafka.data_dir());
    commands.wait_for(&search, |files| files.starts_with('/'));
    commands.succeed(&[
        "echo changed-2 | tidelog user change-password changed --password-stdin",
        "tidelog user delete deleted --yes",
        &create("late"),
    ]);
    kafka
}
