//! Command-line client for the topics, records, groups and transactions of any Kafka-compatible
//! broker.
//!
//! Architecture invariant: the crate speaks only Kafka's protocol, so every command also works
//! against Apache Kafka. Only `status` can also query Tidelog's admin port, but needs none.
//! `schema` speaks Confluent's REST API, so it works with any compatible registry.
//! Only `cluster finalize-upgrade` names a Tidelog feature.
//! `acl why`, `acl preview`, `backup`, `loss`, `mirror` and `top` use tagged fields that only
//! Tidelog knows. `status`, `cluster can-stop` and `cluster recover` use such fields where a broker
//! has them.
//!
//! Architecture invariant: results go to standard output; notes and errors for the user go to
//! standard error. Nothing is printed in colour.
//!
//! Architecture invariant: a name or a value from the cluster is printed as text. `output` and
//! `Failure` escape its control characters.
//!
//! The queries and changes that the web console shares are in `tidelog_admin`. This crate has the
//! arguments, prompts, tables and progress bars.
//!
//! Never in this crate: code that a broker needs, a data directory, a thread per connection.

mod acl;
mod backup;
mod client_file;
mod cluster;
mod cluster_connection;
mod common_args;
mod config;
mod connection_flags;
mod consume;
mod group;
mod ignored_inputs;
mod json_preview;
mod lazy_args;
mod loss;
mod mirror;
mod output;
mod produce;
mod profile;
mod progress_display;
mod prompt;
mod quota;
mod raft_status;
mod reassignment;
mod schema;
mod schema_registry;
mod security_level;
mod status;
mod top;
mod topic;
mod transaction;
mod user;
mod wait;
mod watch;

use std::{
    io::{self, Write as _},
    path::{self, Path},
    process::ExitCode,
};

use tidelog_admin::command_error::{Exit, Failure};
use tidelog_client::ClientConfig;
use tokio::{runtime::Builder, select, signal::ctrl_c};

pub use self::{
    common_args::{BrokerArgs, ClientCommand, Output},
    config::BrokerConfigCommand,
    consume::write_batch_json,
    ignored_inputs::Invocation,
    lazy_args::LazyArgs,
    mirror::CheckArgs as MirrorCheckArgs,
    profile::{NODE_FILE, ProfileFlags, profile_flags},
};

/// Runs a client command, prints any error, and returns the exit code.
///
/// # Panics
/// For `mirror check`, which the server runs: see [`ClientCommand::as_mirror_check`].
pub fn run(command: ClientCommand) -> ExitCode {
    run_to_exit_code(run_command(command))
}

/// Prints the metadata quorum of a running cluster, or an error, and returns the exit code.
pub fn show_quorum(brokers: &BrokerArgs, output: Output) -> ExitCode {
    run_to_exit_code(interruptible(raft_status::run(brokers, output)))
}

/// Shows or changes the settings of running brokers, prints any error, and returns the exit code.
pub fn run_config(command: &BrokerConfigCommand) -> ExitCode {
    run_to_exit_code(interruptible(config::run(command)))
}

/// Runs a command of the server's with the settings of a client that has reached `brokers`, prints
/// any error, and returns the exit code.
pub fn run_as_client(
    brokers: &BrokerArgs,
    command: impl AsyncFnOnce(ClientConfig) -> Result<(), Failure>,
) -> ExitCode {
    run_to_exit_code(interruptible(async {
        let config = cluster_connection::connect(brokers).await?.config;
        command(config).await
    }))
}

fn run_to_exit_code(command: impl Future<Output = Result<(), Failure>>) -> ExitCode {
    let runtime = Builder::new_current_thread().enable_all().build();
    let result = match runtime {
        Ok(runtime) => runtime.block_on(command),
        Err(error) => Err(error.into()),
    };
    match result.map_err(|failure| failure.with_flags(&connection_flags::current())) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            // If standard error is closed, the exit code still reports the failure.
            let _ = write!(io::stderr(), "{failure}");
            ExitCode::from(failure.exit_code())
        }
    }
}

/// Asks the user to confirm an irreversible change of a data directory. If the user declines or
/// there is no terminal, prints `unchanged` as the error message.
///
/// # Errors
/// Returns the exit code if the change was not confirmed.
pub fn confirm(dir: &Path, question: &str, unchanged: &str) -> Result<(), ExitCode> {
    let absolute = path::absolute(dir);
    prompt::set_target(&format!("Data directory {}", absolute.as_deref().unwrap_or(dir).display()));
    prompt::confirm(question, unchanged).map_err(|failure| {
        let _ = write!(io::stderr(), "{failure}");
        ExitCode::from(failure.exit_code())
    })
}

async fn run_command(command: ClientCommand) -> Result<(), Failure> {
    match command {
        ClientCommand::Produce(args) => produce::run(&args.0).await,
        ClientCommand::Consume(args) => consume::run(&args.0).await,
        ClientCommand::Topic(command) => interruptible(Box::pin(topic::run(&command.0))).await,
        ClientCommand::Group(command) => interruptible(group::run(&command.0)).await,
        ClientCommand::Schema(command) => schema::run(&command.0).await,
        ClientCommand::Transaction(command) => interruptible(transaction::run(&command.0)).await,
        ClientCommand::User(command) => user::run(&command.0).await,
        ClientCommand::Acl(command) => interruptible(acl::run(&command.0)).await,
        ClientCommand::Quota(command) => interruptible(quota::run(&command.0)).await,
        ClientCommand::Cluster(command) => interruptible(Box::pin(cluster::run(&command.0))).await,
        ClientCommand::Backup(command) => interruptible(backup::run(&command.0)).await,
        // The copier leaves its group when it is interrupted.
        ClientCommand::Mirror(command)
            if matches!(*command.0, mirror::MirrorCommand::CopyBack(_)) =>
        {
            Box::pin(mirror::run(&command.0)).await
        }
        ClientCommand::Mirror(command) => interruptible(Box::pin(mirror::run(&command.0))).await,
        ClientCommand::Loss(command) => interruptible(loss::run(&command.0)).await,
        ClientCommand::Top(args) => interruptible(top::run(&args.0)).await,
        ClientCommand::Profile(command) => profile::run(&command.0),
        ClientCommand::Status(args) => interruptible(status::run(&args.0)).await,
    }
}

/// Runs a command until it finishes or Ctrl-C is pressed. An open confirmation prompt receives
/// Ctrl-C as an error, because it blocks the runtime.
async fn interruptible(command: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    select! {
        biased;
        _ = ctrl_c() => Err(Failure::Silent(Exit::Interrupted)),
        done = command => done,
    }
}
