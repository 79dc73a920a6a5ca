//! `tidelog mirror create`, `alter` and `delete`.

use serde::Serialize;
use tidelog_admin::{
    advice,
    advice::{Advice, suggest},
    command_error::{Exit, Failure},
    config::settings::check_one_value_each,
    group::{queries, way_back},
    text::{abbreviated_list, count, printable},
    topic::listed,
};
use tidelog_client::Cluster;
use tidelog_protocol::extensions::mirror::{
    CreatePreview, MirrorDefinition, MirrorRequest, way_back_group,
};

use super::{
    AlterArgs, CreateArgs, DeleteArgs, call, connect,
    describe::{definition_text, way_back_text},
    describe_one, excluded_topics, line, node_line, required, suggestion,
};
use crate::{
    connection_flags::for_this_cluster,
    output::{self, Align, format_table},
    schema_registry::foreign_ids_warning,
};

/// What `mirror alter` would do.
#[derive(Serialize)]
pub(super) struct AlterPreview {
    #[serde(flatten)]
    source: CreatePreview,
    /// The excluded topics that the way back would copy again.
    way_back_resumes: Vec<String>,
    /// The topics that it would no longer copy.
    way_back_ends: Vec<String>,
}

pub(super) async fn create(
    args: &CreateArgs,
    shown: &mut Option<CreatePreview>,
) -> Result<(), Failure> {
    check_one_value_each(&args.config)?;
    let mut cluster = connect(&args.brokers).await?;
    let definition = MirrorDefinition {
        name: args.name.clone(),
        pattern: args.topics.clone(),
        exclude: args.exclude.clone(),
        copies_acls: args.acls,
        configs: args.config.iter().cloned().collect(),
    };
    let request =
        |validate_only| MirrorRequest::Create { definition: definition.clone(), validate_only };
    let mut preview = required(call(&mut cluster, &request(true)).await?.preview)?;
    let warning = foreign_ids_warning(&mut cluster, &args.brokers, preview.topics.keys()).await?;
    add_flags(&mut preview);
    preview.warnings.extend(warning.map(for_this_cluster));
    output::text(&preview_text(&definition, shown.insert(preview)))?;
    if !args.change.should_apply("Create the mirror?")? {
        return Ok(());
    }
    call(&mut cluster, &request(false)).await?;
    let [describe, promote] = ["describe", "promote"].map(|it| suggestion(it, &args.name));
    output::text(&format!(
        "created the mirror {}; clients can read its topics in this cluster, but not write to \
         them\n{}{}",
        printable(&args.name),
        line("next", advice![describe, " shows the lag"]),
        line("then", advice!["stop the source's clients, and run ", promote]),
    ))
}

pub(super) async fn alter(
    args: &AlterArgs,
    shown: &mut Option<AlterPreview>,
) -> Result<(), Failure> {
    check_one_value_each(&args.config)?;
    let mut cluster = connect(&args.brokers).await?;
    let mirror = describe_one(&mut cluster, &args.name).await?;
    let mut definition = mirror.definition.clone();
    if let Some(key) = args.unset.iter().find(|key| definition.configs.remove(*key).is_none()) {
        let text = format!("the mirror doesn't set {}", printable(key));
        return Err(Failure::new(Exit::Failed, text)
            .tip(advice![suggest("mirror describe"), " shows its settings"]));
    }
    definition.configs.extend(args.config.iter().cloned());
    definition.pattern = args.topics.clone().unwrap_or(definition.pattern);
    definition.exclude = args.exclude.clone().or(definition.exclude).filter(|it| !it.is_empty());
    definition.copies_acls = (definition.copies_acls || args.acls) && !args.no_acls;
    let request =
        |validate_only| MirrorRequest::Alter { definition: definition.clone(), validate_only };
    let mut source = required(call(&mut cluster, &request(true)).await?.preview)?;
    add_flags(&mut source);
    let [way_back_resumes, way_back_ends] = if mirror.way_back.is_some() && args.exclude.is_some() {
        cluster.refresh(None).await?;
        let topics = listed(&cluster, false).into_iter().map(|topic| topic.name);
        excluded_topics::changes(&mirror, &definition, topics)
    } else {
        Default::default()
    };
    let preview = shown.insert(AlterPreview { source, way_back_resumes, way_back_ends });
    if mirror.is_promoted {
        output::text(&definition_text(&definition, &preview.source.source_cluster_id))?;
    } else {
        output::text(&preview_text(&definition, &preview.source))?;
    }
    output::text(&way_back_warnings(preview))?;
    if !args.change.should_apply("Alter the mirror?")? {
        return Ok(());
    }
    call(&mut cluster, &request(false)).await?;
    output::text(&format!("altered the mirror {}\n", printable(&args.name)))
}

pub(super) async fn delete(args: &DeleteArgs) -> Result<(), Failure> {
    let (mut cluster, name) = (connect(&args.brokers).await?, printable(&args.name));
    let request = |validate_only| MirrorRequest::Delete { name: args.name.clone(), validate_only };
    let group = way_back_group(&args.name);
    match call(&mut cluster, &request(true)).await {
        Ok(_) => {}
        Err(failure @ Failure::Message { exit: Exit::NotFound, .. }) => {
            if !matches!(queries::describe(&mut cluster, &group).await, Ok(Some(_))) {
                return Err(failure);
            }
            output::text(&format!(
                "The mirror {name} is deleted, but its way back has a group.\n"
            ))?;
            if !args.change.should_apply("Delete that group?")? {
                return Ok(());
            }
            return remove_way_back(&mut cluster, &group).await;
        }
        Err(failure) => return Err(failure),
    }
    output::text(&for_this_cluster(advice![
        format!(
            "The promoted topics of the mirror {name} stay. This cluster stops reading the source, \
             so it no longer reports writes that still arrive there, and "
        ),
        suggestion("verify", &args.name),
        " can't compare them. Run that first if you will delete the source's topics.\n"
    ]))?;
    let mirror = describe_one(&mut cluster, &args.name).await?;
    if mirror.way_back.is_some() {
        output::text(
            &advice![
                "This also ends the way back for good: ",
                suggest("mirror copy-back").without_flags(),
                format!(
                    " exits, the source gets no more records, and the group {group} is deleted.\n"
                )
            ]
            .to_string(),
        )?;
    }
    let problems = mirror.problems.iter().map(|it| node_line("problem", &it.detail));
    let differences = mirror.differences.iter().map(|it| node_line("differs", it));
    output::text(&(String::from_iter(problems.chain(differences)) + &way_back_text(&mirror)))?;
    if !args.change.should_apply("Delete the mirror?")? {
        return Ok(());
    }
    match call(&mut cluster, &request(false)).await {
        // A repeated request doesn't find the mirror if the first one took effect.
        Ok(_) | Err(Failure::Message { exit: Exit::NotFound, .. }) => output::text(&format!(
            "deleted the mirror {name}; remove {name}.properties from mirror.sources.dir\n"
        ))?,
        Err(failure) => return Err(failure),
    }
    if mirror.way_back.is_some() {
        remove_way_back(&mut cluster, &group).await?;
    }
    Ok(())
}

async fn remove_way_back(cluster: &mut Cluster, group: &str) -> Result<(), Failure> {
    let unread = way_back::remove(cluster, group).await.map_err(|failure| {
        failure.append_tip("Retention may still wait for the way back, so run the command again")
    })?;
    let group = printable(group);
    let mut text = format!("removed the group {group} from retention.groups, and deleted it\n");
    if !unread.is_empty() {
        let topics = abbreviated_list(&unread);
        text +=
            &line("warning", format!("cannot check retention.groups of these topics: {topics}"));
    }
    output::text(&text)
}

/// Makes the commands in the controller's warnings reach this cluster.
fn add_flags(preview: &mut CreatePreview) {
    for warning in &mut preview.warnings {
        *warning = for_this_cluster(Advice::of_node(warning));
    }
}

fn way_back_warnings(preview: &AlterPreview) -> String {
    let mut text = String::new();
    if !preview.way_back_resumes.is_empty() {
        let topics = abbreviated_list(&preview.way_back_resumes);
        text += &line("warning", format!("The way back copies these topics again: {topics}"));
        text += &line("", "Keep those that have gone back in --exclude: it replaces the old one.");
    }
    if !preview.way_back_ends.is_empty() {
        let topics = abbreviated_list(&preview.way_back_ends);
        text += &line("warning", format!("The way back stops copying these topics: {topics}"));
    }
    text
}

fn preview_text(definition: &MirrorDefinition, preview: &CreatePreview) -> String {
    let mut text = String::new();
    if !preview.topics.is_empty() {
        let rows = preview.topics.iter().map(|(name, it)| vec![name.clone(), it.to_string()]);
        text += &format_table(&[("topic", Align::Left), ("partitions", Align::Right)], rows);
        text.push('\n');
    }
    text += &definition_text(definition, &preview.source_cluster_id);
    let topics = count(preview.topics.len() as u64, "topic");
    let partitions = count(preview.topics.values().sum::<usize>() as u64, "partition");
    text += &line("finds", format!("{topics} with {partitions}"));
    text += &line("", groups_text(&preview.groups));
    text += &if definition.copies_acls {
        let (acls, quotas) = (preview.acls as u64, preview.quotas as u64);
        line("", format!("{} and {}", count(acls, "ACL"), count(quotas, "quota")))
    } else {
        line("note", "ACLs, quotas and users are not copied; --acls copies the ACLs and quotas")
    };
    text.extend(preview.warnings.iter().map(|warning| line("warning", warning)));
    text + &line("warning", "The source silently omits the topics and groups that the mirror's")
        + &line("", "user may not describe. Check that none is missing above.")
}

/// Counts and names groups.
pub(super) fn groups_text(groups: &[String]) -> String {
    match groups {
        [] => "no group".to_owned(),
        _ => format!("{}: {}", count(groups.len() as u64, "group"), abbreviated_list(groups)),
    }
}
