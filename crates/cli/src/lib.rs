//! Commands for people: topics, records and groups of any Kafka-compatible broker.
//!
//! Architecture invariant: it speaks only Kafka's protocol, so that every command works against
//! Apache Kafka too. Only `status` also asks Tidelog's admin port, and does without it. Only
//! `cluster finalize-upgrade` names a feature of Tidelog.
//!
//! Architecture invariant: what programs read goes to standard output, what people are told beside
//! it to standard error. Nothing is printed in colour.
//!
//! Never in it: anything that a broker needs, a data directory, a thread per connection.

mod args;
mod cluster;
mod consume;
mod failure;
mod group;
mod later;
mod names;
mod offsets;
mod output;
mod position;
mod produce;
mod prompt;
mod quorum;
#[cfg(test)]
mod scripted;
mod status;
mod topic;
mod upgrade;

use std::{
    io::{self, Write as _},
    process::ExitCode,
};

use tokio::{runtime::Builder, select, signal::ctrl_c};

pub use args::{BrokerArgs, ClientCommand, Output};
pub use consume::write_batch_json;
use failure::{Exit, Failure};
pub use later::Later;
pub use position::local_time;

/// Does what the command line asks, and says what went wrong.
pub fn run(command: ClientCommand) -> ExitCode {
    end(run_command(command))
}

/// Shows who keeps the metadata of a running cluster, and says what went wrong.
pub fn show_quorum(brokers: &BrokerArgs, output: Output) -> ExitCode {
    end(interruptible(quorum::run(brokers, output)))
}

fn end(command: impl Future<Output = Result<(), Failure>>) -> ExitCode {
    let runtime = Builder::new_current_thread().enable_all().build();
    let done = match runtime {
        Ok(runtime) => runtime.block_on(command),
        Err(error) => Err(error.into()),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            // Whoever does not read standard error still gets the exit code.
            let _ = write!(io::stderr(), "{failure}");
            failure.exit_code()
        }
    }
}

/// Asks a person before something is changed that cannot be taken back. Where the answer is no, or
/// nobody is there to answer, says what that means for `unchanged` and gives the exit code.
///
/// # Errors
/// The exit code.
pub fn ask(question: &str, unchanged: &str) -> Result<(), ExitCode> {
    prompt::confirm(question, unchanged).map_err(|failure| {
        let _ = write!(io::stderr(), "{failure}");
        failure.exit_code()
    })
}

async fn run_command(command: ClientCommand) -> Result<(), Failure> {
    match command {
        ClientCommand::Produce(args) => produce::run(&args.0).await,
        ClientCommand::Consume(args) => consume::run(&args.0).await,
        ClientCommand::Topic(command) => interruptible(topic::run(&command.0)).await,
        ClientCommand::Group(command) => interruptible(group::run(&command.0)).await,
        ClientCommand::Cluster(command) => interruptible(upgrade::run(&command.0)).await,
        ClientCommand::Status(args) => interruptible(status::run(&args.0)).await,
    }
}

/// Ends at Ctrl-C. A question to a person is told of it as an error, so that it can tidy up.
async fn interruptible(command: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    select! {
        biased;
        _ = ctrl_c() => Err(Failure::Silent(Exit::Interrupted)),
        done = command => done,
    }
}
