//! `tidelog mirror promote`.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use serde::Serialize;
use tidelog_admin::{
    advice,
    advice::suggest,
    command_error::{Exit, Failure},
    mirror::show_ms,
    text::{abbreviated_list, count, shell_flag},
};
use tidelog_client::Cluster;
use tidelog_protocol::extensions::mirror::{
    MirrorReport, MirrorRequest, Promotion, TopicReport, TopicState, WayBack,
};
use tokio::time::sleep;

use super::{
    POLL_DELAY, PromoteArgs, call, connect,
    definition::groups_text,
    describe::{cut_over_table, round_text},
    describe_one, is_transient, line, node_line, required, suggestion,
};
use crate::{common_args::BrokerArgs, output, progress_display::ProgressDisplay};

/// The controller may take 25 s. A request that was given up earlier could still take effect.
const RESPONSE_TIMEOUT_MIN: Duration = Duration::from_secs(30);

const FENCE_WARNING: &str = "\
warning   If the source has allow.everyone.if.no.acl.found=true, a topic's first ACL
          locks out all other users, including the mirror's user. Before you add
          this ACL, allow those users to read the topic.
";

const CONSUMER_NOTE: &str = "\
note      This command can't see a consumer without a group, such as Spark's or Flink's.
          Stop those at the source yourself.
";

const REGISTRY_WARNING: &str = "\
warning   _schemas lacks a compatibility level that is set in the schema registry's
          properties file; Tidelog's registry then uses BACKWARD. Before you move
";

const FORCE_WARNING: &str = "\
warning   Records that are not copied yet will be missing.
          A transaction may survive in some of its partitions only.
          Consumers may process records twice, because group offsets are older.
          Offsets that are stored elsewhere, as by Flink, must be lowered to the
          end of the copy (the cut-over offsets), or their consumers skip new records.
          Copied records that are older than retention.ms are deleted in a day, or
          when a new record expires, even if unread. Raise it to keep them longer.
          retention.bytes and compaction delete records at once.
";

/// What the promotion would do, and later what it has done.
#[derive(Serialize)]
pub(super) struct PromotionPreview {
    topics: Vec<TopicReport>,
    waits_for: Option<String>,
    groups: Vec<String>,
    moved_groups: Vec<String>,
    round_age_ms: Option<u64>,
    fence_command: Option<String>,
}

pub(super) async fn run(
    args: &PromoteArgs,
    shown: &mut Option<PromotionPreview>,
) -> Result<(), Failure> {
    let timeout = args.brokers.timeout.max(RESPONSE_TIMEOUT_MIN);
    let mut cluster = connect(&BrokerArgs { timeout, ..args.brokers.clone() }).await?;
    let planned = required(call(&mut cluster, &request(args, true)).await?.promotion)?;
    let mirror = describe_selected(&mut cluster, &args.name, &planned).await?;
    let shown = shown.insert(PromotionPreview {
        topics: mirror.topics.clone(),
        waits_for: planned.waits_for.clone(),
        groups: planned.groups.clone(),
        moved_groups: planned.moved_groups.clone(),
        round_age_ms: mirror.round_age_ms,
        fence_command: fence_command(&planned.topics),
    });
    output::text(&preview(args, &planned, &mirror))?;
    if !args.change.should_apply("Promote? That can't be undone.")? {
        return Ok(());
    }
    let begun = begin(&mut cluster, args).await?;
    shown.waits_for = None;
    shown.moved_groups.clone_from(&begun.moved_groups);
    let mirror = follow(&mut cluster, &args.name, &begun, timeout).await.map_err(|failure| {
        failure.append_tip("The promotion finishes by itself; run the command again to follow it")
    })?;
    shown.topics.clone_from(&mirror.topics);
    output::text(&result_text(args, &begun, &mirror))
}

fn request(args: &PromoteArgs, validate_only: bool) -> MirrorRequest {
    let (name, topics) = (args.name.clone(), args.topics.clone());
    let (force, keep_own_offsets) = (args.force, args.keep_own_offsets);
    MirrorRequest::Promote { name, topics, force, keep_own_offsets, validate_only }
}

/// Describes the mirror with only the selected topics, as far as the user may describe them.
async fn describe_selected(
    cluster: &mut Cluster,
    name: &str,
    promotion: &Promotion,
) -> Result<MirrorReport, Failure> {
    let mut mirror = describe_one(cluster, name).await?;
    let selected = BTreeSet::from_iter(&promotion.topics);
    mirror.topics.retain(|topic| selected.contains(&topic.name));
    Ok(mirror)
}

/// Repeats the request until the controller has begun the promotion.
async fn begin(cluster: &mut Cluster, args: &PromoteArgs) -> Result<Promotion, Failure> {
    let (mut display, began_at) = (ProgressDisplay::new(None), Instant::now());
    loop {
        let response = call(cluster, &request(args, false)).await.map_err(|failure| {
            match is_transient(&failure) {
                true => failure.tip("the promotion may have begun; run the command again"),
                false => failure,
            }
        })?;
        let promotion = required(response.promotion)?;
        let Some(reason) = &promotion.waits_for else { return Ok(promotion) };
        if began_at.elapsed() >= args.brokers.timeout {
            let timeout = humantime::format_duration(args.brokers.timeout);
            let text =
                format!("nothing was changed: after {timeout}, the mirror is still not ready");
            return Err(Failure::new(Exit::Failed, text + ":").detail(reason).tip(
                "remove the cause, or raise --timeout. If the source is lost, --force promotes \
                 what has been copied",
            ));
        }
        display.show("waiting", (0, 1), Some(reason.clone()));
        sleep(POLL_DELAY).await;
    }
}

/// Waits until each selected topic has all its cut-over offsets.
async fn follow(
    cluster: &mut Cluster,
    name: &str,
    promotion: &Promotion,
    timeout: Duration,
) -> Result<MirrorReport, Failure> {
    let (mut display, began_at) =
        (ProgressDisplay::new(Some("the promotion continues")), Instant::now());
    loop {
        let mirror = describe_selected(cluster, name, promotion).await?;
        let left = mirror.topics.iter().filter(|topic| topic.state != TopicState::Promoted);
        let left = Vec::from_iter(left.map(|topic| &topic.name));
        if left.is_empty() {
            return Ok(mirror);
        }
        if began_at.elapsed() >= timeout {
            let text = format!("these topics are not writable yet: {}", abbreviated_list(&left));
            return Err(Failure::new(Exit::Unavailable, text).tip(advice![
                "each partition needs a leader and enough in-sync replicas; see ",
                suggest("status"),
                "."
            ]));
        }
        let total = mirror.topics.len() as u64;
        let done = total - left.len() as u64;
        display.show(&format!("{done} of {} writable", count(total, "topic")), (done, total), None);
        sleep(POLL_DELAY).await;
    }
}

fn preview(args: &PromoteArgs, promotion: &Promotion, mirror: &MirrorReport) -> String {
    let topics = count(promotion.topics.len() as u64, "topic");
    let mut text = line("mirror", &args.name);
    text += &line("promotes", format!("{topics}: {}", abbreviated_list(&promotion.topics)));
    text.extend(mirror.groups_age_ms.map(|_| line("with", groups_text(&promotion.groups))));
    text += &line(
        "note",
        match (&args.topics, mirror.definition.copies_acls) {
            (Some(_), _) => "The mirror will copy no new topics that match --topics.",
            (None, true) => "The mirror will copy no new topics, ACLs or quotas.",
            (None, false) => "The mirror will copy no new topics.",
        },
    );
    text += CONSUMER_NOTE;
    text.extend(mirror.differences.iter().map(|it| node_line("differs", it)));
    if !promotion.moved_groups.is_empty() {
        let groups = abbreviated_list(&promotion.moved_groups);
        text += &line(
            "note",
            format!(
                "These groups already consume in this cluster, and keep their offsets: {groups}"
            ),
        );
    }
    if promotion.topics.iter().any(|it| it == "_schemas") {
        let compare = suggest("schema compare URL");
        text += REGISTRY_WARNING;
        text += &line("", advice!["to it, run ", compare, " with the old registry's URL."]);
    }
    text.extend(promotion.waits_for.iter().map(|reason| node_line("not ready", reason)));
    if args.force {
        text += &losses(mirror);
        text += FORCE_WARNING;
    }
    if let Some(command) = fence_command(&promotion.topics) {
        text += &line("fence", "A promotion doesn't stop the source's producers. This ACL does:");
        text += &(line("", &command) + FENCE_WARNING);
        let copy_back = suggest("mirror copy-back").without_flags();
        let denies = advice!["This ACL also denies ", copy_back, ". To keep a way back, make its"];
        text += &line("warning", denies);
        text +=
            &line("", "user a super user at the source, or deny each producer by name instead.");
    }
    text
}

/// Formats what a forced promotion gives up.
fn losses(mirror: &MirrorReport) -> String {
    let records = mirror.topics.iter().fold(0, |sum, it| it.lag_records.saturating_add(sum));
    let time = show_ms(mirror.topics.iter().map(|topic| topic.lag_ms).max().unwrap_or(0));
    let mut text =
        line("lag", format!("at least {}; last caught up {time} ago", count(records, "record")));
    text += &line("offsets", round_text(mirror));
    let open = Vec::from_iter(mirror.topics.iter().flat_map(open_transactions));
    text + &match open.is_empty() {
        true => line("aborts", "no open transaction"),
        false => line("aborts", format!("the open transactions: {}", abbreviated_list(&open))),
    }
}

fn open_transactions(topic: &TopicReport) -> impl Iterator<Item = String> {
    let partitions = topic.partitions.iter().filter(|it| it.open_transactions > 0);
    partitions.map(|it| format!("{} in {}-{}", it.open_transactions, topic.name, it.partition))
}

/// Returns the command that denies all writes to these topics. No mirror copies such an ACL.
fn fence_command(topics: &[String]) -> Option<String> {
    let flags = Vec::from_iter(topics.iter().map(|topic| shell_flag("topic", topic))).join(" ");
    let command = "kafka-acls.sh --bootstrap-server SOURCE --add --deny-principal 'User:*'";
    (!topics.is_empty()).then(|| format!("{command} --operation Write {flags}"))
}

fn result_text(args: &PromoteArgs, promotion: &Promotion, mirror: &MirrorReport) -> String {
    let mut text = cut_over_table(&mirror.topics).map_or(String::new(), |it| format!("\n{it}\n"));
    text += &format!("promoted {}\n", count(promotion.topics.len() as u64, "topic"));
    if mirror.topics.len() < promotion.topics.len() {
        text += &line("note", "Topics that you may not describe may become writable a bit later.");
    }
    text += &line("next", "restart the topics' producers and consumers against this cluster");
    if mirror.way_back.as_ref().and_then(WayBack::current_report).is_none() {
        let copy_back = suggestion("copy-back", &args.name);
        text +=
            &line("", advice!["to keep a way back to the source, keep ", copy_back, " running"]);
    }
    if mirror.is_promoted {
        let [verify, delete] = ["verify", "delete"].map(|it| suggestion(it, &args.name));
        text += &line(
            "then",
            advice!["to stay here, run ", verify, " once no producer can write to the source"],
        );
        text += &line("", advice!["if that succeeds, or the source is lost, run ", delete]);
    }
    text
}
