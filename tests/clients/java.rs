//! Kafka's own Java client in three versions, and the command line tools that come with Kafka.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use tidelog_tests::{
    batch::Batch,
    external_programs::{files_below, java, kafka_tools, wait_until},
    groups::{await_coordinator, commit},
    machine::expect_jvms,
    node::{Node, Options},
};

use crate::{assert_passes, grouping_node, spilling_node};

#[test]
fn java_client_3_passes_the_basic_checks() {
    assert_passes(java("java-3", "clients.Stock"), &spilling_node());
}

#[test]
fn java_client_passes_the_basic_checks() {
    assert_passes(java("java", "clients.Stock"), &spilling_node());
}

#[test]
fn java_client_3_consumes_in_a_group() {
    assert_passes(java("java-3", "clients.Groups"), &grouping_node());
}

#[test]
fn java_client_consumes_in_a_group() {
    assert_passes(java("java", "clients.Groups"), &grouping_node());
}

#[test]
fn admin_calls_of_consoles_behave_as_on_apache_kafka_without_security() {
    for client in ["java-3", "java"] {
        assert_passes(java(client, "clients.AdminCalls"), &Node::start(Options::default()));
    }
}

#[test]
fn kafkas_own_tools_list_describe_reset_and_delete_groups() {
    expect_jvms(1);
    let node = grouping_node();
    let at = format!("--bootstrap-server\t{}", node.bootstrap());
    let groups = |rest: &str| format!("kafka-consumer-groups\t{at}\t{rest}");
    let offsets = "--from-beginning\t--topic\t\
                   __consumer_offsets\t--timeout-ms\t6000\t--formatter\t";
    // Each step: a command, its expected exit status, and strings that its output must contain.
    let steps: [(String, i32, &[&str]); 15] = [
        (format!("kafka-topics\t{at}\t--create\t--topic\tt\t--partitions\t2"), 0, &[]),
        (format!("kafka-console-producer\t{at}\t--topic\tt\t<one\\ntwo\\nthree\\n"), 0, &[]),
        (
            format!(
                "kafka-console-consumer\t{at}\t--topic\tt\t--group\tconsole\t--from-beginning\
                 \t--max-messages\t3\t--timeout-ms\t20000"
            ),
            0,
            &["one", "two", "three"],
        ),
        (groups("--list"), 0, &["console"]),
        (groups("--describe\t--group\tconsole"), 0, &["console", "CURRENT-OFFSET"]),
        (groups("--describe\t--group\tconsole\t--state"), 0, &["Empty"]),
        (
            groups("--reset-offsets\t--group\tconsole\t--topic\tt\t--to-offset\t0\t--execute"),
            0,
            &["console"],
        ),
        (
            format!(
                "kafka-console-consumer\t{at}\t--topic\tt\t--group\tconsole\t--max-messages\t3\
                 \t--timeout-ms\t20000"
            ),
            0,
            &["one", "two", "three"],
        ),
        (groups("--delete-offsets\t--group\tconsole\t--topic\tt:0"), 0, &["Successful"]),
        (
            format!(
                "kafka-console-consumer\t{at}\t{offsets}\
                 org.apache.kafka.tools.consumer.OffsetsMessageFormatter"
            ),
            0,
            &["\"group\":\"console\"", "\"topic\":\"t\""],
        ),
        (
            format!(
                "kafka-console-consumer\t{at}\t{offsets}\
                 org.apache.kafka.tools.consumer.GroupMetadataMessageFormatter"
            ),
            0,
            &["\"group\":\"console\"", "\"protocolType\":\"consumer\""],
        ),
        (groups("--delete\t--group\tconsole"), 0, &["successful"]),
        (
            format!(
                "kafka-consumer-perf-test\t{at}\t--topic\tt\t--messages\t3\t--group\tperf\
                 \t--timeout\t20000"
            ),
            0,
            &["data.consumed.in.MB"],
        ),
        (
            format!(
                "kafka-verifiable-consumer\t{at}\t--topic\tt\t--group-id\tverified\
                 \t--max-messages\t3\t--reset-policy\tearliest"
            ),
            0,
            &["\"name\":\"records_consumed\"", "\"name\":\"offsets_committed\""],
        ),
        (groups("--list\t--state"), 0, &["verified", "perf"]),
    ];
    let commands: Vec<_> =
        steps.iter().map(|(command, status, _)| (command.clone(), *status)).collect();
    for ((command, _, expected), output) in steps.iter().zip(run_tools(&commands)) {
        for text in *expected {
            assert!(output.contains(text), "{command}: expected {text}, saw {output}");
        }
    }
}

#[test]
fn kafkas_own_tools_create_produce_measure_consume_and_delete() {
    expect_jvms(1);
    let node = Node::start(Options::default());
    let at = format!("--bootstrap-server\t{}", node.bootstrap());
    let topics = |rest: &str| format!("kafka-topics\t{at}\t{rest}");
    let consume = |partition: u32, rest: &str| {
        let from = format!("--topic\ttools\t--partition\t{partition}\t{rest}");
        format!("kafka-console-consumer\t{at}\t{from}\t--timeout-ms\t20000")
    };
    let outputs = run_tools(&[
        (topics("--create\t--topic\ttools\t--partitions\t1"), 0),
        (topics("--list"), 0),
        (topics("--create\t--topic\ttools\t--partitions\t1"), 1),
        (format!("kafka-console-producer\t{at}\t--topic\ttools\t<one\\ntwo\\nthree\\n"), 0),
        (consume(0, "--offset\tearliest\t--max-messages\t3"), 0),
        (consume(0, "--offset\t1\t--max-messages\t1"), 0),
        (
            format!(
                "kafka-producer-perf-test\t{at}\t--topic\ttools\t--num-records\t50000\
                 \t--record-size\t100\t--throughput\t-1"
            ),
            0,
        ),
        (format!("kafka-get-offsets\t{at}\t--topic\ttools"), 0),
        (format!("kafka-get-offsets\t{at}\t--topic\ttools\t--time\tearliest"), 0),
        (format!("kafka-broker-api-versions\t{at}"), 0),
        (topics("--describe\t--topic\ttools"), 0),
        (topics("--delete\t--topic\ttools"), 0),
        (topics("--describe\t--topic\ttools"), 1),
    ]);
    assert!(outputs[0].contains("Created topic tools."), "{}", outputs[0]);
    assert_eq!(outputs[1].trim(), "tools");
    assert!(outputs[2].contains("already exists"), "{}", outputs[2]);
    assert!(outputs[4].starts_with("one\ntwo\nthree\n"), "{}", outputs[4]);
    assert!(outputs[5].starts_with("two\n"), "{}", outputs[5]);
    assert!(outputs[6].contains("50000 records sent"), "{}", outputs[6]);
    assert_eq!(outputs[7].trim(), "tools:0:50003");
    assert_eq!(outputs[8].trim(), "tools:0:0");
    assert!(outputs[9].contains("Produce(0): "), "{}", outputs[9]);
    assert!(outputs[10].contains("PartitionCount: 1"), "{}", outputs[10]);
    assert!(outputs[12].contains("does not exist"), "{}", outputs[12]);
}

#[test]
fn kafkas_admin_tools_change_a_topic_and_describe_the_cluster() {
    expect_jvms(1);
    let node = Node::start(Options::default());
    let at = format!("--bootstrap-server\t{}", node.bootstrap());
    let configs = |rest: &str| {
        format!("kafka-configs\t{at}\t--entity-type\ttopics\t--entity-name\tt\t{rest}")
    };
    let topics = |rest: &str| format!("kafka-topics\t{at}\t--topic\tt\t{rest}");
    let quorum = |rest: &str| format!("kafka-metadata-quorum\t{at}\tdescribe\t{rest}");
    let before = node.dir().with_file_name("before.json");
    let json = r#"{"version": 1, "partitions": [{"topic": "t", "partition": 0, "offset": 2}]}"#;
    fs::write(&before, json).expect("a file beside the data");
    let delete = format!("kafka-delete-records\t{at}\t--offset-json-file\t{}", before.display());
    // Each step: a command, its expected exit status, and strings that its output must contain.
    let steps: [(String, i32, &[&str]); 16] = [
        (topics("--create\t--partitions\t1\t--config\tsegment.bytes=1048576"), 0, &[]),
        (format!("kafka-console-producer\t{at}\t--topic\tt\t<one\\ntwo\\nthree\\n"), 0, &[]),
        (
            configs("--alter\t--add-config\tmax.message.bytes=2000000,min.insync.replicas=1"),
            0,
            &["Completed updating config for topic t."],
        ),
        (
            configs("--describe"),
            0,
            &["segment.bytes=1048576 ", "max.message.bytes=2000000 ", "min.insync.replicas=1 "],
        ),
        (configs("--alter\t--delete-config\tmin.insync.replicas,max.message.bytes"), 0, &[]),
        (configs("--describe"), 0, &["topic t are:\n  segment.bytes=1048576 "]),
        (configs("--alter\t--add-config\tno.such.setting=1"), 1, &[]),
        (delete, 0, &["partition: t-0\tlow_watermark: 2"]),
        (format!("kafka-get-offsets\t{at}\t--topic\tt\t--time\tearliest"), 0, &["t:0:2"]),
        (topics("--alter\t--partitions\t3"), 0, &[]),
        (topics("--describe"), 0, &["PartitionCount: 3"]),
        (topics("--alter\t--partitions\t2"), 1, &["would not be an increase"]),
        (
            format!("kafka-log-dirs\t{at}\t--describe\t--topic-list\tt"),
            0,
            &["\"partition\":\"t-0\"", "\"partition\":\"t-2\"", "\"error\":null"],
        ),
        (quorum("--status"), 0, &["LeaderId:               1", "MaxFollowerLag:         0"]),
        (quorum("--replication"), 0, &["Leader"]),
        (format!("kafka-features\t{at}\tdescribe"), 0, &["metadata.version"]),
    ];
    let commands: Vec<_> =
        steps.iter().map(|(command, status, _)| (command.clone(), *status)).collect();
    for ((command, _, expected), output) in steps.iter().zip(run_tools(&commands)) {
        for text in *expected {
            assert!(output.contains(text), "{command}: expected {text}, saw {output}");
        }
    }
}

#[test]
fn kafka_dump_log_finds_every_batch_of_our_segments_valid() {
    expect_jvms(1);
    let node = Node::start(Options::default().small_bounds());
    let at = format!("--bootstrap-server\t{}", node.bootstrap());
    let codecs = ["none", "gzip", "snappy", "lz4", "zstd"];
    let mut commands =
        vec![(format!("kafka-topics\t{at}\t--create\t--topic\tdumped\t--partitions\t1"), 0)];
    for codec in codecs {
        // More than the WAL may hold, so that most of it has been spilled to segments.
        commands.push((
            format!(
                "kafka-producer-perf-test\t{at}\t--topic\tdumped\t--num-records\t10000\
                 \t--record-size\t1000\t--throughput\t-1\t--producer-props\
                 \tcompression.type={codec}"
            ),
            0,
        ));
    }
    run_tools(&commands);
    let segments = segments(&node);
    assert!(segments.len() >= 10, "only {} segments", segments.len());
    let files = segments.iter().map(|path| path.display().to_string()).collect::<Vec<_>>();
    let dump = format!("kafka-dump-log\t--deep-iteration\t--files\t{}", files.join(","));
    let outputs = run_tools(&[(dump, 0)]).remove(0);
    let mut next_offset = 0;
    let mut seen = BTreeMap::new();
    for line in outputs.lines().filter(|line| line.starts_with("baseOffset: ")) {
        let field = |name: &str| {
            let rest = line.split(&format!("{name}: ")).nth(1).expect("the tool's own format");
            rest.split(' ').next().expect("a value").to_owned()
        };
        assert_eq!(field("isvalid"), "true", "{line}");
        assert_eq!(field("baseOffset"), next_offset.to_string(), "{line}");
        next_offset = field("lastOffset").parse::<i64>().expect("an offset") + 1;
        *seen.entry(field("compresscodec").to_lowercase()).or_insert(0) += 1;
    }
    assert!(next_offset > 20_000, "only {next_offset} records in segments");
    for codec in &codecs[..3] {
        assert!(seen.contains_key(*codec), "no {codec} batch in {seen:?}");
    }
}

#[test]
fn kafka_dump_log_reads_compacted_segments_and_the_offsets_in_them() {
    const ROUNDS: i64 = 400;
    const RECORDS: usize = 100;
    expect_jvms(1);
    let options = Options::default()
        .small_bounds()
        .set("log.cleaner.backoff.ms", "20")
        .set("log.cleaner.min.cleanable.ratio", "0.01")
        .set("log.segment.delete.delay.ms", "0")
        .set("offsets.topic.num.partitions", "1")
        .set("offsets.topic.segment.bytes", "16384");
    let mut node = Node::start(options);
    let mut wire = node.wire();
    let settings = [("cleanup.policy", "compact"), ("segment.bytes", "65536")];
    assert_eq!(wire.create_topic("compacted", &settings).expect("a response"), 0);
    await_coordinator(&mut wire, "compacted");
    for round in 0..ROUNDS {
        let key = |number| ((number as i64 + round) % 170).to_be_bytes().to_vec();
        let batch = Batch {
            keys: (0..RECORDS).map(key).collect(),
            ..Batch::new(vec![vec![7; 100]; RECORDS])
        };
        assert_eq!(wire.produce("compacted", batch.encode().freeze()).expect("a response").0, 0);
        assert_eq!(commit(&mut wire, "dumped", "compacted", round).expect("a response"), 0);
    }
    let logs =
        ["compacted", "__consumer_offsets"].map(|topic| node.dir().join(node.topic_folder(topic)));
    // The number of records, each of 100 bytes or more, written to each log. Half of a log takes
    // less than half of those bytes only if it was compacted; the rest may still be in the WAL.
    let records = [ROUNDS as usize * RECORDS, ROUNDS as usize];
    wait_until("both logs to be compacted", Duration::from_secs(60), || {
        logs.iter().zip(records).all(|(log, records)| {
            let files = log_files(log);
            let held: u64 = files.iter().map(|path| bytes_of(path)).sum();
            let newest = files.iter().filter_map(|path| path.file_stem()?.to_str()?.parse().ok());
            newest.max() >= Some(records / 2) && held < records as u64 * 100 / 2
        })
    });
    assert!(node.terminate().success(), "everything is in segments then");
    let dumps = logs.map(|log| {
        let files = log_files(&log).into_iter().map(|path| path.display().to_string());
        let files = files.collect::<Vec<_>>().join(",");
        (format!("kafka-dump-log\t--offsets-decoder\t--deep-iteration\t--files\t{files}"), 0)
    });
    let outputs = run_tools(&dumps);
    for output in &outputs {
        let batches = output.lines().filter(|line| line.starts_with("baseOffset: "));
        let count = batches.inspect(|line| assert!(line.contains("isvalid: true"), "{line}"));
        assert!(count.count() > 0, "{output}");
    }
    let kept = outputs[0].lines().filter(|line| line.starts_with("| offset: ")).count();
    assert!((170..records[0]).contains(&kept), "{kept} records");
    let key = r#"key: {"type":"1","data":{"group":"dumped","topic":"compacted","partition":0}}"#;
    let commits: Vec<&str> = outputs[1].lines().filter(|line| line.contains(key)).collect();
    assert!((1..records[1]).contains(&commits.len()), "{} commits", commits.len());
    let last = commits.last().expect("the newest stays");
    assert!(last.contains(&format!(r#""offset":{},"#, ROUNDS - 1)), "{last}");
}

/// Runs Kafka's command line tools, asserts each expected exit status, and returns their outputs.
pub fn run_tools(commands: &[(String, i32)]) -> Vec<String> {
    let lines: Vec<String> = commands.iter().map(|(command, _)| command.clone()).collect();
    let results = kafka_tools(&lines).into_iter().zip(commands);
    let outputs = results.map(|((status, output), (command, expected))| {
        assert_eq!(status, *expected, "{command}:\n{output}");
        output
    });
    outputs.collect()
}

/// The segment files of the one partition that has been spilled, in order of their offsets.
fn segments(node: &Node) -> Vec<PathBuf> {
    log_files(&node.dir().join("topics"))
}

/// Returns a file's size, or 0 if compaction has just replaced the file.
fn bytes_of(path: &Path) -> u64 {
    fs::metadata(path).map_or(0, |metadata| metadata.len())
}

fn log_files(dir: &Path) -> Vec<PathBuf> {
    let files = files_below(dir);
    files.into_iter().filter(|path| path.extension().is_some_and(|end| end == "log")).collect()
}
