//! The `tidelog` binary: parses the command line and the settings, then runs the command.
//!
//! # Where to look
//!
//! * Whether a data directory is a copy: `data_dir/copy_marker.rs`.
//! * The remedy for a damaged data directory: `data_dir/damage.rs`.
//! * When a request to the remote store times out, and which responses count:
//!   `remote_store/stalls.rs` and `remote_store/responses.rs`.
//! * When a thread is stuck: `monitoring/watchdog.rs`.
//! * Who may enter the console: `monitoring/console_admission.rs`.

mod bootstrap;
mod cli;
mod data_dir;
mod dev;
mod mirror_check;
mod mirror_source;
mod monitoring;
mod remote_store;
mod runtime;
mod schema_registry;
mod settings;
mod tools;
mod usage;

use std::{
    io::{self, Write as _},
    panic,
    path::PathBuf,
    process::{self, ExitCode},
    thread,
};

use rustix::process::{Pid, Signal, getppid, set_parent_process_death_signal};
use tidelog_net::BindError;

use crate::{
    cli::{
        Cli, Command, ConfigCommand, LogCommand, MetadataCommand, NodeArgs, ServeArgs, SettingsArgs,
    },
    data_dir::{damage::Damage, owner::access_advice, permissions, security_files::SecurityFiles},
    monitoring::{
        log_queue::{self, FLUSH_TIMEOUT, QueuedStderr},
        logging::{self, Format},
    },
    runtime::run_server,
    settings::{Diagnostic, LoadedSettings, Origin, default_config, report},
    tools::{
        accept_loss,
        cert::{self, CertCommand},
        export, force_sole_voter, generate,
        inspect::{self, Output},
        segment_dump, truncated_records,
    },
};

/// Exit code for an invalid command line or setting.
const USAGE: u8 = 2;
/// Exit code of a verification that found damage.
const DAMAGED: u8 = 1;

fn main() -> ExitCode {
    abort_on_panic();
    if let Some(code) = tidelog_records::run_if_decoder().or_else(tidelog_registry::run_if_parser) {
        return code;
    }
    let Cli { command, node, .. } = Cli::read();
    match command {
        None => run(&node),
        Some(Command::Serve(node)) => run(&node),
        Some(Command::Client(command)) => match command.as_mirror_check() {
            Some(args) => mirror_check::run(args),
            None => tidelog_cli::run(command),
        },
        Some(Command::Settings(args)) => print_settings(&args),
        Some(Command::Config(command)) => match *command.0 {
            ConfigCommand::Brokers(command) => tidelog_cli::run_config(&command),
            ConfigCommand::Check { file, output } => check(file, output),
        },
        Some(Command::Wal(LogCommand::AcceptLoss(args))) => {
            accept_loss::run(&args).unwrap_or_else(|error| print_tool_error(&error))
        }
        Some(Command::Wal(LogCommand::Truncated(args))) => {
            truncated_records::run(&args).unwrap_or_else(|error| print_tool_error(&error))
        }
        Some(Command::Wal(LogCommand::Dump(args))) => {
            segment_dump::run(&args).unwrap_or_else(|error| print_tool_error(&error))
        }
        Some(Command::Wal(LogCommand::Export(args))) => {
            export::run(&args).unwrap_or_else(|error| print_tool_error(&error))
        }
        Some(Command::Wal(LogCommand::Look(command))) => match inspect::wal(&command) {
            Ok(true) => ExitCode::SUCCESS,
            Ok(false) => ExitCode::from(DAMAGED),
            Err(error) => print_tool_error(&error),
        },
        Some(Command::Raft(MetadataCommand::LeadAlone(args))) => {
            force_sole_voter::run(&args).unwrap_or_else(|error| print_tool_error(&error))
        }
        Some(Command::Raft(MetadataCommand::Look(command))) => match command.brokers() {
            Some((brokers, output)) => tidelog_cli::show_quorum(&brokers, output),
            None => match inspect::raft(&command) {
                Ok(()) => ExitCode::SUCCESS,
                Err(error) => print_tool_error(&error),
            },
        },
        Some(Command::Cert(CertCommand::New(args))) => match cert::run(&args) {
            Ok(text) => {
                let _ = io::stdout().write_all(text.as_bytes());
                ExitCode::SUCCESS
            }
            Err(error) => print_tool_error(&error),
        },
        Some(Command::Generate(command)) => match generate::run(command) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => print_error(&format!("cannot write to standard output: {error}"), 1),
        },
        Some(Command::Dev(args)) => match dev::run(&args) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => print_tool_error(&error),
        },
        Some(Command::Bench(bench)) => {
            tidelog_bench::run(*bench.0).unwrap_or_else(|error| print_tool_error(&error))
        }
    }
}

/// Makes any panic abort the process, in every build and on every thread. Otherwise requests to the
/// dead thread would wait forever while the node looks healthy.
fn abort_on_panic() {
    let default_hook = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        // The default hook blocks while nothing reads standard error, so it gets a deadline.
        let _ = thread::Builder::new().spawn(|| {
            thread::park_timeout(FLUSH_TIMEOUT * 2);
            process::abort();
        });
        log_queue::flush();
        default_hook(info);
        process::abort();
    }));
}

fn run(args: &NodeArgs) -> ExitCode {
    if let Some(parent) = args.ends_with_parent {
        // Only SIGKILL ends a paused process. If the system lacks a parent-death signal, the parent
        // has to stop this process itself.
        let _ = set_parent_process_death_signal(Some(Signal::KILL));
        if Pid::as_raw(getppid()) != parent {
            return print_error("the parent process has ended", 1);
        }
    }
    permissions::close_new_files();
    let mut loaded = read_and_secure(&args.serve);
    let tls = loaded.load_tls();
    let settings = &loaded.settings;
    let format = Format::of(Some(&settings.broker.logging_format));
    if let Some(refusal) = report::error_message(&loaded) {
        return fail(format, &refusal, USAGE);
    }
    let tls = tls.expect("valid settings must yield a TLS configuration");
    tidelog_base::heap_trim::limit_arenas(settings.heap_arenas(run_server::cores()));
    let level = match logging::start(format, &settings.broker.logging_level) {
        Ok(level) => level,
        Err(error) => return fail(format, &error, USAGE),
    };
    if let Err(error) = log_queue::start() {
        return fail(format, &format!("cannot start the logging thread: {error}"), 1);
    }
    report::warn(&loaded);
    match run_server::run(&loaded, &tls, level, args.output) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let is_standalone = settings.broker.is_standalone();
            let advice = Damage::of(&error).map(|damage| damage.node_advice(is_standalone));
            fail(format, &(with_advice(&error) + &advice.unwrap_or_default()), 1)
        }
    }
}

/// Reads the settings. A secure node's first start creates the files that some of them name.
fn read_and_secure(args: &ServeArgs) -> LoadedSettings {
    let mut loaded = LoadedSettings::read(args);
    loaded.check_setup();
    let is_needed = |files: &&SecurityFiles| loaded.problems.is_empty() && !files.exist();
    let Some(files) = loaded.security_files.as_ref().filter(is_needed) else { return loaded };
    let created = files.create_first_node(&loaded.advertised_hosts());
    let diagnostic = |text| Diagnostic { origin: Origin::Flag("--secure"), text };
    let mut loaded = LoadedSettings::read(args);
    match created {
        Err(error) => loaded.problems.push(diagnostic(with_advice(&error))),
        Ok(()) if loaded.settings.broker.is_standalone() => {}
        Ok(()) => loaded.warnings.push(diagnostic(
            "created a new CA. Start only one node with --secure, and create the other nodes' \
             directories with `tidelog cert new --node`"
                .to_owned(),
        )),
    }
    loaded
}

/// Formats a node's error, with what to do if it may not use a directory.
fn with_advice(error: &anyhow::Error) -> String {
    let text = with_causes(error);
    // A privileged port is denied with the same error number.
    let advice = if error.is::<BindError>() { String::new() } else { access_advice(&text) };
    text + &advice
}

/// Formats an error and its causes. Skips a cause that the message already ends with.
fn with_causes(error: &anyhow::Error) -> String {
    let mut text = error.to_string();
    for cause in error.chain().skip(1).map(ToString::to_string) {
        if !text.ends_with(&cause) {
            text = text + ": " + &cause;
        }
    }
    text
}

/// Reports a fatal error in the configured log format and returns the exit code.
fn fail(format: Format, message: &str, code: u8) -> ExitCode {
    match format {
        Format::Plain => print_error(message, code),
        Format::Json => {
            logging::log_fatal_json(message);
            ExitCode::from(code)
        }
    }
}

fn print_tool_error(error: &anyhow::Error) -> ExitCode {
    let advice = Damage::of(error).map(Damage::tool_advice);
    print_error(&(with_causes(error) + &advice.unwrap_or_default()), 1)
}

fn print_error(message: &str, code: u8) -> ExitCode {
    let _ = QueuedStderr.write_all(format!("tidelog: {message}\n").as_bytes());
    ExitCode::from(code)
}

fn print_settings(args: &SettingsArgs) -> ExitCode {
    let mut out = io::stdout().lock();
    if !args.effective {
        if args.serve != ServeArgs::default() {
            return print_error(
                "settings: add --effective to see the values that a node started with these \
                 options would use",
                USAGE,
            );
        }
        // A write error means that the reader closed the pipe.
        let _ = out.write_all(default_config::text().as_bytes());
        return ExitCode::SUCCESS;
    }
    let loaded = LoadedSettings::read(&args.serve);
    if let Some(refusal) = report::error_message(&loaded) {
        return print_error(&refusal, USAGE);
    }
    let _ = report::effective(&mut out, &loaded, args.output);
    ExitCode::SUCCESS
}

fn check(config: Option<PathBuf>, output: Output) -> ExitCode {
    let mut loaded = LoadedSettings::read(&ServeArgs { config, ..ServeArgs::default() });
    loaded.check_without_starting();
    let _ = report::check(&mut io::stdout().lock(), &loaded, output);
    if loaded.problems.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(USAGE) }
}

#[cfg(test)]
mod tests {
    use std::{env, os::unix::process::ExitStatusExt as _, process::Command};

    use tidelog_journal::error::DiskError;
    use tidelog_raft::RaftError;

    use super::*;

    /// The environment variable that makes the re-executed test process panic.
    const IS_TO_PANIC: &str = "TIDELOG_TEST_PANIC";
    const SIGABRT: i32 = 6;

    #[test]
    fn a_cause_is_printed_once_even_if_the_message_already_has_it() {
        let refused = || io::Error::other("refused");
        let path = PathBuf::from("/data");
        let in_text = DiskError::of("cannot open", &path, refused());
        let deep = RaftError::Files(DiskError::of("cannot open", &path, refused()));
        let beside = anyhow::Error::new(refused()).context("cannot open /data");
        for error in [in_text.into(), deep.into(), beside] {
            assert_eq!(with_causes(&error), "cannot open /data: refused");
            assert_eq!(
                with_causes(&error.context("no start")),
                "no start: cannot open /data: refused"
            );
        }
    }

    #[test]
    fn a_thread_that_panics_ends_the_process() {
        if env::var_os(IS_TO_PANIC).is_some() {
            abort_on_panic();
            let _ = thread::spawn(|| panic!("as it should")).join();
            return;
        }
        let mut again = Command::new(env::current_exe().expect("this test"));
        again.args(["--exact", "tests::a_thread_that_panics_ends_the_process"]);
        let ended = again.env(IS_TO_PANIC, "1").output().expect("it runs");
        assert_eq!(ended.status.signal(), Some(SIGABRT), "{ended:?}");
    }
}
