//! `tidelog mirror check`: reports what a move from a running Kafka would meet, without a node.
//!
//! `survey` reads Kafka. `findings`, `load`, `machines` and `bench_command` are pure, and `text`
//! formats their result.
//!
//! Architecture invariants:
//! * It reads only through `mirror_source`, so it can't change Kafka.
//! * The rules for settings are those of `config check` and of the mirror's preview.
//! * What it can't read is `None` and has a finding. It is never zero.

mod bench_command;
mod findings;
mod load;
mod machines;
mod survey;
mod text;

use std::{
    io::{self, Write as _},
    process::ExitCode,
};

use serde::Serialize;
use tidelog_admin::{
    command_error::{Exit, Failure},
    text::format_json,
};
use tidelog_broker::mirror::TopicSelection;
use tidelog_cli::{MirrorCheckArgs, Output};
use tidelog_client::ClientConfig;

use self::{
    findings::{Finding, FindingKind},
    load::Load,
    machines::Machines,
    survey::Survey,
};
use crate::mirror_source::Session;

/// The result of the command, of which the text and the JSON are views.
#[derive(Debug, Serialize)]
struct CheckReport {
    cluster_id: String,
    findings: Vec<Finding>,
    load: Load,
    /// An estimate. `None` if the load is unknown.
    machines: Option<Machines>,
    /// `None` if the writes are unknown, or if there were none.
    bench_command: Option<String>,
}

/// Runs the command, prints any error, and returns the exit code.
pub fn run(args: &MirrorCheckArgs) -> ExitCode {
    tidelog_cli::run_as_client(&args.brokers, async |config| Box::pin(check(args, config)).await)
}

async fn check(args: &MirrorCheckArgs, config: ClientConfig) -> Result<(), Failure> {
    let selection = TopicSelection::matching(&args.topics)
        .map_err(|problem| Failure::new(Exit::Usage, format!("--topics: {problem}")))?;
    let session = Session::of_command(&args.brokers, config);
    let surveyed = Survey::run(session, &selection, args.duration).await;
    let Survey { cluster_id, findings, load } =
        surveyed.map_err(|error| Failure::new(Exit::Failed, findings::without_mirror(&error.0)))?;
    let report = CheckReport {
        cluster_id,
        findings: findings.into_vec(),
        machines: Machines::estimate(&load),
        bench_command: bench_command::imitate(&load),
        load,
    };
    let output = match args.output {
        Output::Table => text::format(&report),
        Output::Json => format_json(&report),
    };
    let written = io::stdout().write_all(output.as_bytes());
    // The verdict also counts for a reader that has closed the pipe.
    if report.count(FindingKind::Refused) > 0 {
        return Err(Failure::Silent(Exit::Failed));
    }
    Ok(written?)
}

impl CheckReport {
    fn count(&self, kind: FindingKind) -> usize {
        self.findings.iter().filter(|finding| finding.kind == kind).count()
    }
}
