//! `tidelog user`: lists, creates, imports and deletes SCRAM users, and changes their passwords.

mod import;
mod source;

use std::{collections::BTreeSet, io, path::PathBuf};

use clap::{Args, Subcommand, value_parser};
use dialoguer::console::Term;
use kafka_protocol::{
    messages::{
        AlterUserScramCredentialsRequest,
        alter_user_scram_credentials_request::{ScramCredentialDeletion, ScramCredentialUpsertion},
    },
    protocol::StrBytes,
};
use tidelog_admin::{
    advice,
    advice::suggest,
    command_error::{Exit, Failure},
    text::printable,
    user::{UserRow, VERSION, describe, listed, mechanisms},
};
use tidelog_client::Cluster;
use tidelog_security::{
    sasl::{generate_password, scram},
    text_file,
};
use tidelog_types::{
    Secret,
    scram_credential::{ITERATIONS, ScramMechanism},
};

use crate::{
    cluster_connection::connect,
    common_args::{BrokerArgs, Output},
    interruptible,
    output::{self, Align},
    prompt::{self, ChangeArgs},
};

const CREATE_EXAMPLES: &str = "\
No flag takes the password itself, because other programs can read a command line.

Examples:
  tidelog user create alice                  asks for the password
  tidelog user create orders --generate > orders.password
  tidelog user create orders --password-file orders.password";

/// The subcommands of `tidelog user`.
#[derive(Debug, Subcommand)]
pub enum UserCommand {
    /// Lists the users and their mechanisms, and marks the super users
    List(ListArgs),
    /// Creates a user
    #[command(after_help = CREATE_EXAMPLES)]
    Create(PasswordArgs),
    /// Changes a user's password; open connections stay open
    ChangePassword(PasswordArgs),
    /// Deletes a user; its ACLs and quotas stay
    Delete(DeleteArgs),
    /// Copies users from Apache Kafka's files, so that they keep their passwords
    #[command(after_help = import::EXAMPLES)]
    Import(import::ImportArgs),
}

/// Arguments of `tidelog user list`.
#[derive(Debug, Args)]
pub struct ListArgs {
    /// The output format
    #[arg(long, short, value_enum, default_value_t)]
    pub output: Output,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// Arguments of `tidelog user create` and `tidelog user change-password`.
#[derive(Debug, Args)]
pub struct PasswordArgs {
    /// The user's name, without "User:"
    #[arg(value_name = "NAME", value_parser = parse_name)]
    pub name: String,
    /// Reads the password from standard input
    #[arg(long, group = "source")]
    pub password_stdin: bool,
    /// Reads the password from a file
    #[arg(long, value_name = "FILE", group = "source")]
    pub password_file: Option<PathBuf>,
    /// Generates a password and prints it
    #[arg(long, group = "source")]
    pub generate: bool,
    /// SCRAM-SHA-256 or SCRAM-SHA-512. A new user gets both by default; an existing user keeps its
    /// current mechanisms and gains this one
    #[arg(long, value_parser = parse_mechanism)]
    pub mechanism: Option<ScramMechanism>,
    /// The number of SCRAM iterations, from 4096 to 16384
    #[arg(long, value_name = "COUNT", default_value_t = *ITERATIONS.start())]
    #[arg(value_parser = value_parser!(u32).range(4096..=16384))]
    pub iterations: u32,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// Arguments of `tidelog user delete`.
#[derive(Debug, Args)]
pub struct DeleteArgs {
    /// The user's name, without "User:"
    #[arg(value_name = "NAME")]
    pub name: String,
    /// Whether to ask.
    #[command(flatten)]
    pub change: ChangeArgs,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// Reads the password before Ctrl-C is handled, because that read can't be cancelled.
pub(crate) async fn run(command: &UserCommand) -> Result<(), Failure> {
    match command {
        UserCommand::List(args) => interruptible(list(args)).await,
        UserCommand::Create(args) => interruptible(create(args, password(args)?)).await,
        UserCommand::ChangePassword(args) => interruptible(change(args, password(args)?)).await,
        UserCommand::Delete(args) => interruptible(delete(args)).await,
        UserCommand::Import(args) => import::run(args).await,
    }
}

async fn list(args: &ListArgs) -> Result<(), Failure> {
    let users = listed(&mut connect(&args.brokers).await?).await?;
    if args.output == Output::Json {
        return output::json(&users);
    }
    let has_super_user = users.iter().any(|user| user.super_user == Some(true));
    let mut columns = vec![("name", Align::Left), ("mechanisms", Align::Left)];
    columns.extend(has_super_user.then_some(("super-user", Align::Left)));
    let cells = |UserRow { name, mechanisms, super_user }| {
        let mut cells = vec![name, mechanisms.join(",")];
        let answer = if super_user == Some(true) { "yes" } else { "no" };
        cells.extend(has_super_user.then(|| answer.to_owned()));
        cells
    };
    output::table(&columns, users.into_iter().map(cells))
}

async fn create(args: &PasswordArgs, password: Secret) -> Result<(), Failure> {
    let cluster = connect(&args.brokers).await?;
    let name = printable(&args.name);
    if describe(&cluster, Some(&args.name)).await?.iter().any(|it| !mechanisms(it).is_empty()) {
        return Err(Failure::new(Exit::Failed, format!("the user {name} already exists")).tip(
            advice![suggest("user change-password").operand(&args.name), " changes its password"],
        ));
    }
    let wanted = args.mechanism.map_or(ScramMechanism::ALL.into(), |only| BTreeSet::from([only]));
    set_password(&cluster, args, &password, wanted, &format!("created the user {name}")).await
}

async fn change(args: &PasswordArgs, password: Secret) -> Result<(), Failure> {
    let cluster = connect(&args.brokers).await?;
    let mut wanted = mechanisms_of_existing(&cluster, &args.name).await?;
    wanted.extend(args.mechanism);
    let done = format!("changed the password of {}", printable(&args.name));
    set_password(&cluster, args, &password, wanted, &done).await
}

async fn delete(args: &DeleteArgs) -> Result<(), Failure> {
    let (cluster, name) = (connect(&args.brokers).await?, printable(&args.name));
    let existing = mechanisms_of_existing(&cluster, &args.name).await?;
    if args.change.dry_run {
        return output::text(&format!("would delete the user {name}\n"));
    }
    if !args.change.yes {
        prompt::confirm(&format!("Delete the user {name}?"), "the user was not deleted")?;
    }
    let request = |mechanism: ScramMechanism| {
        let deletion = ScramCredentialDeletion::default()
            .with_name(StrBytes::from_string(args.name.clone()))
            .with_mechanism(mechanism.code());
        AlterUserScramCredentialsRequest::default().with_deletions(vec![deletion])
    };
    alter_each(&cluster, existing, request, &format!("cannot delete the user {name}")).await?;
    output::text(&format!("deleted the user {name}\n"))
}

/// Sends only salted passwords. A generated password is the command's only output.
async fn set_password(
    cluster: &Cluster,
    args: &PasswordArgs,
    password: &Secret,
    mechanisms: BTreeSet<ScramMechanism>,
    done: &str,
) -> Result<(), Failure> {
    let request = |mechanism: ScramMechanism| {
        let salt = scram::generate_salt();
        let salted_password = scram::salt_password(mechanism, password, &salt, args.iterations);
        let upsertion = ScramCredentialUpsertion::default()
            .with_name(StrBytes::from_string(args.name.clone()))
            .with_mechanism(mechanism.code())
            .with_iterations(args.iterations.cast_signed())
            .with_salt(salt.into())
            .with_salted_password(salted_password.into());
        AlterUserScramCredentialsRequest::default().with_upsertions(vec![upsertion])
    };
    let failed = format!("cannot set the password of {}", printable(&args.name));
    alter_each(cluster, mechanisms, request, &failed).await?;
    if !args.generate {
        return output::text(&format!("{done}\n"));
    }
    output::note(&format!("{done}; the password can't be shown again"));
    output::text(&format!("{}\n", password.expose()))
}

/// Sends one request for each mechanism, because a request may name a user only once.
async fn alter_each(
    cluster: &Cluster,
    mechanisms: BTreeSet<ScramMechanism>,
    request: impl Fn(ScramMechanism) -> AlterUserScramCredentialsRequest,
    failed: &str,
) -> Result<(), Failure> {
    let mut changed: Option<ScramMechanism> = None;
    for mechanism in mechanisms {
        alter(cluster, &request(mechanism), failed).await.map_err(|failure| match changed {
            Some(it) => {
                failure.append_tip(format!("Only the user's {} credential was changed.", it.name()))
            }
            None => failure,
        })?;
        changed = Some(mechanism);
    }
    Ok(())
}

async fn alter(
    cluster: &Cluster,
    request: &AlterUserScramCredentialsRequest,
    failed: &str,
) -> Result<(), Failure> {
    let response = cluster.send(request, VERSION).await?;
    match response.results.iter().find(|result| result.error_code != 0) {
        Some(it) => Err(Failure::from_code(it.error_code, failed, it.error_message.as_deref())),
        None => Ok(()),
    }
}

async fn mechanisms_of_existing(
    cluster: &Cluster,
    name: &str,
) -> Result<BTreeSet<ScramMechanism>, Failure> {
    let found: BTreeSet<_> =
        describe(cluster, Some(name)).await?.iter().flat_map(mechanisms).collect();
    if found.is_empty() {
        return Err(Failure::new(Exit::NotFound, format!("there is no user {}", printable(name)))
            .tip(advice![
                suggest("user list"),
                " shows the users, except those in JAAS settings"
            ]));
    }
    Ok(found)
}

fn password(args: &PasswordArgs) -> Result<Secret, Failure> {
    let (text, source) = match &args.password_file {
        Some(path) => (text_file::read(path).map_err(io::Error::other), path.display().to_string()),
        None if args.generate => return Ok(generate_password()),
        None if args.password_stdin => {
            (io::read_to_string(text_file::as_utf8(io::stdin())), "standard input".into())
        }
        None if prompt::has_terminal() => (ask_twice(), "the terminal".into()),
        None => {
            return Err(Failure::new(Exit::Usage, "there is no terminal for the password prompt")
                .tip("add --password-stdin, --password-file FILE or --generate"));
        }
    };
    let failed =
        |problem| Failure::new(Exit::Usage, format!("no password from {source}: {problem}"));
    let text = text.map_err(|error| failed(error.to_string()))?;
    match text.trim_end_matches(['\r', '\n']).lines().collect::<Vec<_>>()[..] {
        [line] if !line.is_empty() && !line.contains('\0') => {
            if line.trim() != line {
                output::note("warning: the space at the start or end is part of the password");
            }
            Ok(Secret::new(line))
        }
        _ => Err(failed("expected one line of text".to_owned())),
    }
}

fn ask_twice() -> io::Result<String> {
    let terminal = Term::stderr();
    let ask = |question| terminal.write_str(question).and_then(|()| terminal.read_secure_line());
    let password = ask("Password: ")?;
    match ask("Repeat the password: ")? == password {
        true => Ok(password),
        false => Err(io::Error::other("the two passwords differ")),
    }
}

fn parse_name(text: &str) -> Result<String, &'static str> {
    match text.is_empty() || text.starts_with("User:") {
        true => Err("expected a name without the prefix User:"),
        false => Ok(text.to_owned()),
    }
}

fn parse_mechanism(text: &str) -> Result<ScramMechanism, &'static str> {
    let found = ScramMechanism::ALL.into_iter().find(|it| it.name().eq_ignore_ascii_case(text));
    found.ok_or("expected SCRAM-SHA-256 or SCRAM-SHA-512")
}
