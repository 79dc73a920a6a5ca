//! The entry point of the standalone load generator binary.

use std::process::ExitCode;

use clap::Parser;
use tidelog_bench::{BenchArgs, run};

/// Benchmarks a Kafka-compatible broker and reports its throughput and latency.
#[derive(Debug, Parser)]
#[command(version)]
struct Cli {
    #[command(flatten)]
    bench: BenchArgs,
}

fn main() -> anyhow::Result<ExitCode> {
    run(Cli::parse().bench)
}
