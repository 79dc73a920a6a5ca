//! Tests that every client can decompress batches that the broker recompressed for a topic's
//! `compression.type`. Each client has its own decoder, and codecs have several framings.

use std::process::Command;

use tidelog_tests::{
    external_programs::{java, python, tool},
    node::{Node, Options},
};

use crate::assert_passes;

#[test]
fn batches_that_the_broker_decompressed_are_read() {
    recompressed("uncompressed", vec![go("franz"), java("java", "clients.Stock")]);
}

#[test]
fn batches_in_the_brokers_gzip_are_read() {
    recompressed("gzip", vec![go("segmentio"), aiokafka()]);
}

#[test]
fn batches_in_the_brokers_snappy_are_read() {
    recompressed("snappy", vec![java("java-3", "clients.Stock"), kafka_python(), go("sarama")]);
}

#[test]
fn batches_in_the_brokers_lz4_are_read() {
    recompressed("lz4", vec![java("java", "clients.Stock"), go("franz"), rdkafka()]);
}

#[test]
fn batches_in_the_brokers_zstd_are_read() {
    recompressed("zstd", vec![go("segmentio"), go("sarama"), aiokafka()]);
}

/// Runs each program against a broker that stores all batches in `codec`. The programs produce with
/// every codec that they support.
fn recompressed(codec: &str, programs: Vec<Command>) {
    for program in programs {
        let options = Options::default().small_bounds().set("compression.type", codec);
        assert_passes(program, &Node::start(options));
    }
}

fn go(name: &str) -> Command {
    Command::new(tool(&format!("go/{name}")))
}

fn rdkafka() -> Command {
    Command::new(tool("rust/debug/stock-client"))
}

fn aiokafka() -> Command {
    python("tests/clients/python/aiokafka_program.py")
}

fn kafka_python() -> Command {
    python("tests/clients/python/kafka_python_program.py")
}
