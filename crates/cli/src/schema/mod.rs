//! `tidelog schema`: the subjects of the built-in schema registry, or of any compatible one.

mod api;
mod changes;
mod compare;
mod views;

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use tidelog_admin::command_error::Failure;
use tidelog_records::{COMPATIBILITY_LEVELS, REGISTRY_MODES, SchemaReference, parse_reference};

use self::api::Api;
use crate::{
    common_args::{BrokerArgs, Output},
    json_preview,
    prompt::ChangeArgs,
    schema_registry::RegistryArgs,
};

/// The subcommands of `tidelog schema`.
#[derive(Debug, Subcommand)]
pub enum SchemaCommand {
    /// Lists the subjects.
    List {
        /// Include soft-deleted subjects
        #[arg(long)]
        deleted: bool,
        /// The registry and the output format.
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Shows a subject's versions, its compatibility level and its mode.
    Describe {
        /// The subject, such as orders-value
        subject: String,
        /// The registry and the output format.
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Prints a schema.
    Get {
        /// The subject, such as orders-value
        #[arg(required_unless_present = "id")]
        subject: Option<String>,
        /// The subject's version [default: the latest]
        #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(i32).range(1..))]
        version: Option<i32>,
        /// The schema's id, in place of a subject
        #[arg(long, value_name = "NUMBER", conflicts_with_all = ["subject", "version"])]
        id: Option<i32>,
        /// The registry and the output format.
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Adds a schema to a subject, unless the subject has it.
    Register(SubmissionArgs),
    /// Says whether a subject would take a schema, and exits with 1 if not.
    Check(SubmissionArgs),
    /// Compares another registry with this one before a move, and exits with 1 if they differ.
    Compare(compare::CompareArgs),
    /// Deletes a subject or one of its versions.
    Delete(DeleteArgs),
    /// Shows or sets the compatibility level.
    Config {
        /// The new level
        #[arg(long, value_name = "LEVEL", value_parser = COMPATIBILITY_LEVELS, ignore_case = true)]
        #[arg(conflicts_with = "reset")]
        set: Option<String>,
        /// Whose level it is.
        #[command(flatten)]
        scope: ScopeArgs,
    },
    /// Shows or sets the mode.
    Mode {
        /// The new mode
        #[arg(long, value_name = "MODE", value_parser = REGISTRY_MODES, ignore_case = true)]
        #[arg(conflicts_with = "reset")]
        set: Option<String>,
        /// Set IMPORT although there are schemas
        #[arg(long, requires = "set")]
        force: bool,
        /// Whose mode it is.
        #[command(flatten)]
        scope: ScopeArgs,
    },
}

/// The flags of all subcommands.
#[derive(Debug, Args)]
pub struct CommonArgs {
    #[command(flatten)]
    brokers: BrokerArgs,
    #[command(flatten)]
    registry: RegistryArgs,
    /// Output format
    #[arg(long, short, value_enum, default_value_t)]
    output: Output,
}

/// A schema for a subject.
#[derive(Debug, Args)]
pub struct SubmissionArgs {
    /// The subject, such as orders-value
    subject: String,
    /// The file with the schema; - is standard input
    file: PathBuf,
    /// The schema's type [default: by the file's extension, .avsc, .proto or .json]
    #[arg(long = "type", value_name = "TYPE", value_enum, ignore_case = true)]
    schema_type: Option<SchemaType>,
    /// A schema that this one imports or names; may be repeated
    #[arg(long, value_name = "NAME=SUBJECT:VERSION", value_parser = parse_reference)]
    reference: Vec<SchemaReference>,
    /// Sort the parts whose order has no meaning
    #[arg(long)]
    normalize: bool,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum SchemaType {
    Avro,
    Protobuf,
    Json,
}

/// What to delete.
#[derive(Debug, Args)]
pub struct DeleteArgs {
    /// The subject, such as orders-value
    subject: String,
    /// Delete only this version
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(i32).range(1..))]
    version: Option<i32>,
    /// Remove the schemas too, so that their records can't be decoded any more
    #[arg(long)]
    permanent: bool,
    #[command(flatten)]
    change: ChangeArgs,
    #[command(flatten)]
    common: CommonArgs,
}

/// A subject or the whole registry.
#[derive(Debug, Args)]
pub struct ScopeArgs {
    /// The subject [default: the whole registry]
    subject: Option<String>,
    /// Remove the value, so that the default applies
    #[arg(long)]
    reset: bool,
    #[command(flatten)]
    common: CommonArgs,
}

/// Requests block the runtime, so Ctrl-C keeps its default action.
pub(crate) async fn run(command: &SchemaCommand) -> Result<(), Failure> {
    match command {
        SchemaCommand::List { deleted, common } => views::list(&Api::open(common).await?, *deleted),
        SchemaCommand::Describe { subject, common } => {
            views::describe(&Api::open(common).await?, subject)
        }
        SchemaCommand::Get { subject, version, id, common } => views::get(
            &Api::open(common).await?,
            subject.as_deref().unwrap_or_default(),
            *version,
            *id,
        ),
        SchemaCommand::Register(args) => {
            changes::register(&Api::open(&args.common).await?, args).await
        }
        SchemaCommand::Check(args) => changes::check(&Api::open(&args.common).await?, args).await,
        SchemaCommand::Compare(args) => compare::run(args).await,
        SchemaCommand::Delete(args) => {
            json_preview::run((args.common.output, args.change), async |preview| {
                changes::delete(&Api::open(&args.common).await?, args, preview)
            })
            .await
        }
        SchemaCommand::Config { set, scope } => {
            let api = Api::open(&scope.common).await?;
            changes::setting(&api, views::LEVEL, scope, set.as_deref(), false)
        }
        SchemaCommand::Mode { set, force, scope } => {
            let api = Api::open(&scope.common).await?;
            changes::setting(&api, views::MODE, scope, set.as_deref(), *force)
        }
    }
}
