//! `tidelog mirror copy-back` and `go-back`.

use std::{
    collections::BTreeMap,
    path::{self, Path, PathBuf},
};

use clap::Args;
use serde::Serialize;
use tidelog_admin::{
    advice,
    advice::suggest,
    command_error::{Exit, Failure},
    text::{abbreviated_list, count, printable},
};
use tidelog_client::{ClientConfig, ClientSecurity, bootstrap_servers, shutdown_signal};
use tidelog_security::text_file;
use tidelog_way_back::{Endpoint, Preview, Returned, WayBack};
use tokio::task::LocalSet;

use super::{connect, definition::groups_text, line, node_line, parse_pattern, suggestion};
use crate::{
    common_args::{BrokerArgs, Output},
    connection_flags, json_preview,
    output::{self, Align, format_table},
    progress_display::ProgressDisplay,
    prompt::ChangeArgs,
};

/// The default of `mirror.sources.dir`.
const SOURCES_DIR: &str = "/etc/tidelog/mirrors";

pub(super) const COPY_BACK_EXAMPLES: &str = "\
-b names Tidelog. The command appends its committed records to the source's partitions, at the same
offsets, and copies the groups' offsets. A second copier waits until the first one stops.

Examples:
  tidelog mirror copy-back old --source-config writer.properties --dry-run
  tidelog mirror copy-back old --source-config writer.properties --yes";

pub(super) const GO_BACK_EXAMPLES: &str = "\
Stop the topics' producers and consumers first. The command waits until nothing has changed for 5 s
and the source has everything. If --timeout passes, the way back continues.

Examples:
  tidelog mirror go-back old --source-config writer.properties
  tidelog mirror go-back old --topics 'orders.*' --timeout 5m";

/// Arguments of `tidelog mirror copy-back`.
#[derive(Debug, Args)]
pub struct CopyBackArgs {
    /// The mirror
    pub name: String,
    /// A client's file with the source's bootstrap.servers, and a user who may write there
    /// [default: /etc/tidelog/mirrors/NAME.properties]
    #[arg(long, value_name = "FILE")]
    pub source_config: Option<PathBuf>,
    /// Preview and confirmation.
    #[command(flatten)]
    pub change: ChangeArgs,
    /// The output format
    #[arg(long, short, value_enum, default_value_t)]
    pub output: Output,
    /// The brokers.
    #[command(flatten)]
    pub brokers: BrokerArgs,
}

/// Arguments of `tidelog mirror go-back`.
#[derive(Debug, Args)]
#[command(mut_arg("timeout", |timeout| {
    timeout.default_value("1m").help("How long to wait for the topics to be idle and fully copied")
}))]
pub struct GoBackArgs {
    /// The mirror and both clusters.
    #[command(flatten)]
    pub copy: CopyBackArgs,
    /// Go back only with the topics whose whole name matches, and keep copying the others
    #[arg(long, value_parser = parse_pattern, value_name = "REGEX")]
    pub topics: Option<String>,
}

/// The preview, and the result of `go-back`.
#[derive(Serialize)]
struct Shown {
    #[serde(flatten)]
    preview: Preview,
    #[serde(flatten)]
    result: Option<GoneBack>,
}

#[derive(Serialize)]
struct GoneBack {
    returned_topics: Vec<String>,
    staying_groups: Vec<String>,
    /// The settings that differ at the source, by topic, with this cluster's values.
    settings: BTreeMap<String, BTreeMap<&'static str, String>>,
}

pub(super) async fn copy_back(args: &CopyBackArgs) -> Result<(), Failure> {
    let command = async |shown: &mut Option<Shown>| {
        let way_back = open(args).await?;
        let preview = way_back.preview(None).await?;
        let preview = &show_preview(args, preview, shown)?.preview;
        if args.change.dry_run && !preview.refusals.is_empty() {
            let text = "the way back can't copy everything yet; nothing was changed";
            return Err(Failure::new(Exit::Failed, text).tip("follow the `refused` lines above"));
        }
        if !args.change.should_apply("Write to the source?")? {
            return Ok(());
        }
        shutdown_signal::listen(|| ())?;
        match way_back.copy_until(shutdown_signal::requested()).await? {
            Some(()) => output::text(&line("stopped", "the next copier continues from here")),
            None => output::text(&line("stopped", "the mirror was deleted")),
        }
    };
    run(args, command).await
}

pub(super) async fn go_back(GoBackArgs { copy: args, topics }: &GoBackArgs) -> Result<(), Failure> {
    let command = async |shown: &mut Option<Shown>| {
        let way_back = open(args).await?;
        let mut preview = way_back.preview(topics.as_deref()).await?;
        preview.topics.retain(|topic| topic.is_promoted);
        if preview.topics.is_empty() {
            let text = "the way back has no such topic: none is promoted, or all have gone back";
            let tip = advice![
                suggest("mirror describe"),
                " shows the promoted topics, and the excluded ones"
            ];
            return Err(Failure::new(Exit::NotFound, text).tip(tip));
        }
        let shown = show_preview(args, preview, shown)?;
        output::text(&line(
            "warning",
            "This can't see a consumer without a group. Stop those too.",
        ))?;
        if !args.change.should_apply("Go back? These topics are then no longer copied.")? {
            return Ok(());
        }
        let mut display = ProgressDisplay::new(None);
        let on_wait = |reason: &str| display.show("waiting", (0, 1), Some(printable(reason)));
        let returned = way_back.go_back(topics.as_deref(), args.brokers.timeout, on_wait).await?;
        drop(display);
        show_result(args, &returned, shown)
    };
    run(args, command).await
}

async fn run(
    args: &CopyBackArgs,
    command: impl AsyncFnOnce(&mut Option<Shown>) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let command = Box::pin(json_preview::run((args.output, args.change), command));
    LocalSet::new().run_until(command).await
}

async fn open(args: &CopyBackArgs) -> Result<WayBack, Failure> {
    let default_path = || PathBuf::from(SOURCES_DIR).join(format!("{}.properties", args.name));
    let path = args.source_config.clone().unwrap_or_else(default_path);
    let kafka = read_source(&path).map_err(|problem| {
        Failure::new(Exit::Usage, format!("--source-config {}: {problem}", path.display())).tip(
            "name a client's file with the source's bootstrap.servers, and its settings for TLS \
             and SASL",
        )
    })?;
    let config = connect(&args.brokers).await?.config;
    let servers = args.brokers.bootstrap_servers.clone();
    let tidelog = Endpoint { servers, config, command_config: None };
    // The copy matters more than its log, so a closed output doesn't end it.
    let log = |label: &str, text: &str| _ = output::text(&node_line(label, text));
    Ok(WayBack::new(&args.name, tidelog, kafka, log))
}

fn read_source(path: &Path) -> Result<Endpoint, String> {
    let text = text_file::read_lossy(path).map_err(|error| format!("cannot read it: {error}"))?;
    let config =
        ClientConfig { security: ClientSecurity::parse(&text)?, ..ClientConfig::default() };
    let absolute = path::absolute(path);
    let command_config = Some(absolute.as_deref().unwrap_or(path).display().to_string());
    Ok(Endpoint { servers: bootstrap_servers(&text)?, config, command_config })
}

fn show_preview<'a>(
    args: &CopyBackArgs,
    mut preview: Preview,
    shown: &'a mut Option<Shown>,
) -> Result<&'a mut Shown, Failure> {
    let flags = connection_flags::current();
    preview.refusals = preview.refusals.into_iter().map(|it| it.with_flags(&flags)).collect();
    let shown = shown.insert(Shown { preview, result: None });
    output::text(&preview_text(args, &shown.preview))?;
    Ok(shown)
}

fn preview_text(args: &CopyBackArgs, preview: &Preview) -> String {
    let mut text = String::new();
    if !preview.topics.is_empty() {
        let columns =
            [("topic", Align::Left), ("partitions", Align::Right), ("to create", Align::Right)];
        let rows = preview.topics.iter().map(|topic| {
            vec![topic.name.clone(), topic.partitions.to_string(), topic.new_partitions.to_string()]
        });
        text += &(format_table(&columns, rows) + "\n");
    }
    text += &line("mirror", &args.name);
    text += &line("writes", format!("to the cluster {}", preview.source_cluster_id));
    text += &line("copies", count(preview.topics.len() as u64, "topic"));
    text += &line("", groups_text(&preview.groups));
    if preview.topics.iter().any(|topic| !topic.is_promoted) {
        text += &line("note", "The copy of a mirrored topic begins when it is promoted.");
    }
    if !preview.other_topics.is_empty() {
        let topics = abbreviated_list(&preview.other_topics);
        text += &line("omits", format!("the topics that are not selected: {topics}"));
    }
    text +=
        &line("omits", "users, ACLs, quotas, changed settings, deletions of topics and groups,");
    text += &line("", "and the groups that this user may not describe");
    text.extend(preview.differences.iter().map(|it| node_line("differs", it)));
    text.extend(preview.refusals.iter().map(|refusal| line("refused", refusal.clone())));
    text
}

fn show_result(args: &CopyBackArgs, returned: &Returned, shown: &mut Shown) -> Result<(), Failure> {
    let settings = returned.settings.iter();
    let settings = settings.map(|it| (it.topic.clone(), it.settings.iter().cloned().collect()));
    shown.preview.groups.clone_from(&returned.groups);
    shown.result = Some(GoneBack {
        returned_topics: returned.topics.clone(),
        staying_groups: returned.staying_groups.clone(),
        settings: settings.collect(),
    });
    let topics = count(returned.topics.len() as u64, "topic");
    let partitions = count(returned.partitions as u64, "partition");
    let mut text = line("verified", format!("Kafka has all of {topics} with {partitions},"));
    text += &line("", format!("and the offsets of {}", groups_text(&returned.groups)));
    if !returned.staying_groups.is_empty() {
        let groups = abbreviated_list(&returned.staying_groups);
        let text_of = "These groups still read mirrored topics here, and are behind in Kafka";
        text += &line("warning", format!("{text_of}: {groups}"));
    }
    for change in &returned.settings {
        text += &line(
            "differs",
            advice!["to keep Tidelog's settings, change them ", change.advice.clone()],
        );
    }
    text += &line("next", "start the topics' producers and consumers against Kafka");
    text += &line("warning", "Records that still reach these topics in Tidelog are not copied.");
    let delete = suggestion("delete", &args.name);
    output::text(&(text + &line("then", advice!["once no topic needs the mirror, run ", delete])))
}
