//! `tidelog config set` and `unset`: validates a change of broker settings, previews and stores it.

use std::slice;

use kafka_protocol::messages::BrokerId;
use tidelog_admin::{
    advice,
    advice::suggest,
    command_error::{Exit, Failure},
    config::{
        preview::Preview,
        requests::{self, Mode, Resource},
        settings::{Change, MIN_INSYNC, Origin, Setting, Settings, check_distinct},
    },
    reassignment::snapshot::registered_brokers,
    text::{abbreviated_list, count, printable},
};
use tidelog_client::Cluster;
use tidelog_types::no_effect_settings;

use super::{
    NodeSettings, TargetArgs,
    preview::{print_preview, stale_preview},
};
use crate::{
    cluster_connection::connect,
    connection_flags::{self, for_this_cluster},
    output,
};

/// A key that Apache Kafka lacks.
const TIDELOG_KEY: &str = "admin.listener";

pub(super) async fn run(
    args: &TargetArgs,
    mut changes: Vec<Change>,
    shown: &mut Preview,
) -> Result<(), Failure> {
    check_distinct(&changes)?;
    let mut cluster = connect(&args.brokers).await?;
    cluster.refresh(Some(&[])).await?;
    let resource = args.node.map_or(Resource::Cluster, Resource::Node);
    let nodes = NodeSettings::fetch(&mut cluster, None).await?;
    if let Some(id) = args.node.filter(|id| !nodes.by_id.contains_key(id)) {
        check_registered(&cluster, id).await?;
    }
    for change in &mut changes {
        if let Err(failure) = check_key(&nodes, &change.key) {
            if !has_no_effect(&nodes, change) {
                return Err(failure);
            }
            alter(&mut cluster, &resource, slice::from_ref(change), Mode::ValidateOnly).await?;
            output::note(&printable(&format!("{} has no effect in Tidelog", change.key)));
        }
        change.is_secret = is_secret(&nodes, &change.key);
    }
    let unknown = Settings::new();
    let affected = affected_nodes(&nodes, args.node, &unknown);
    changes.retain(|change| change.value.is_some() || is_stored(&affected, &resource, &change.key));
    if changes.is_empty() {
        return output::text("nothing to change\n");
    }
    let resets_minimum = resource == Resource::Cluster
        && affected.len() > 1
        && nodes.has_key(TIDELOG_KEY)
        && changes.iter().any(|change| change.key == MIN_INSYNC && change.value.is_none());
    if resets_minimum {
        check_minimum_changes(&affected)?;
    }
    alter(&mut cluster, &resource, &changes, Mode::ValidateOnly).await?;
    *shown = preview(&affected, &resource, &changes).with_flags(&connection_flags::current());
    print_preview(shown)?;
    if resets_minimum {
        output::note(&for_this_cluster(advice![
            format!(
                "all nodes share one {MIN_INSYNC}, which is reset to the value in the active \
                 controller's static configuration, or else to the default. "
            ),
            suggest("config get").operand(MIN_INSYNC),
            " shows the result"
        ]));
    }
    let what = format!("{} of {resource}", count(changes.len() as u64, "setting"));
    if args.change.should_apply(&format!("Change {what}?"))? {
        if !args.change.yes {
            cluster.refresh(Some(&[])).await?;
            let nodes = NodeSettings::fetch(&mut cluster, None).await?;
            let now = preview(&affected_nodes(&nodes, args.node, &unknown), &resource, &changes);
            if now.promise() != shown.promise() {
                return Err(stale_preview(&what));
            }
        }
        alter(&mut cluster, &resource, &changes, Mode::Apply).await?;
        output::text(&format!("changed {what}\n"))?;
    }
    Ok(())
}

fn affected_nodes<'a>(
    nodes: &'a NodeSettings,
    only: Option<i32>,
    unknown: &'a Settings,
) -> Vec<(i32, &'a Settings)> {
    match only {
        Some(id) => vec![(id, nodes.by_id.get(&id).unwrap_or(unknown))],
        None => nodes.by_id.iter().map(|(id, settings)| (*id, settings)).collect(),
    }
}

async fn check_registered(cluster: &Cluster, id: i32) -> Result<(), Failure> {
    let ids = Vec::from_iter(registered_brokers(cluster).await?.iter().map(|broker| broker.id.0));
    if ids.contains(&id) {
        return Ok(());
    }
    Err(Failure::new(Exit::NotFound, format!("the cluster has no node {id}"))
        .tip(format!("its nodes are {}", abbreviated_list(&ids))))
}

/// Rejects a static or unknown key. Apache Kafka would store a misspelt key without an error.
fn check_key(nodes: &NodeSettings, key: &str) -> Result<(), Failure> {
    let mut known = nodes.by_id.values().filter_map(|settings| settings.get(key)).peekable();
    if known.peek().is_none() {
        // Brokers describe a listener's keys only once they are set.
        let may_exist = key.starts_with("listener.name.");
        return if may_exist { Ok(()) } else { Err(nodes.unknown_key(key)) };
    }
    if known.all(|setting| setting.is_static) {
        let failure = Failure::new(Exit::Failed, format!("{key} can't change while a node runs"));
        return Err(failure.tip(
            "change it in each node's file, environment or flags, and restart the nodes one at a \
             time",
        ));
    }
    Ok(())
}

/// Returns whether the change sets one of Kafka's keys that Tidelog only stores. Nodes describe
/// such a key only once it is set.
fn has_no_effect(nodes: &NodeSettings, change: &Change) -> bool {
    change.value.is_some()
        && !nodes.has_key(&change.key)
        && nodes.has_key(TIDELOG_KEY)
        && no_effect_settings::property(&change.key).is_some()
}

/// Rejects the removal of the cluster's `min.insync.replicas` if it would have no effect. Tidelog's
/// controller stores its own static value instead, because all nodes must agree on one.
fn check_minimum_changes(nodes: &[(i32, &Settings)]) -> Result<(), Failure> {
    let returns = |it: &Setting| {
        it.stored_at(Origin::Static).is_some_and(|own| own.value == it.current.value)
    };
    if !nodes.iter().all(|(_, settings)| settings.get(MIN_INSYNC).is_some_and(returns)) {
        return Ok(());
    }
    let message = format!(
        "{MIN_INSYNC} would keep its value: every node has the same one in its file, environment \
         or flags"
    );
    let tip =
        advice!["set another value with ", suggest("config set").words(format!("{MIN_INSYNC}=N"))];
    Err(Failure::new(Exit::Failed, message).tip(tip))
}

/// Also recognizes a listener's own key, which ends with the general one.
fn is_secret(nodes: &NodeSettings, key: &str) -> bool {
    let mut settings = nodes.by_id.values().flatten();
    settings.any(|(known, setting)| setting.is_secret && key.ends_with(known.as_str()))
}

/// Returns whether the resource may have a value of its own. If not, notes where the key is set.
fn is_stored(affected: &[(i32, &Settings)], resource: &Resource, key: &str) -> bool {
    let lacks_value = |it: &Setting| it.stored_at(resource.origin()).is_none();
    if !affected.iter().all(|(_, settings)| settings.get(key).is_some_and(lacks_value)) {
        return true;
    }
    let current = affected.iter().map(|(id, settings)| (settings[key].current.origin, *id));
    let elsewhere = match current.min() {
        Some((Origin::Node, id)) => format!("; node {id} has one: add --node {id}"),
        Some((Origin::Cluster, _)) => "; the cluster has one: leave out --node".to_owned(),
        Some((Origin::Static, id)) => {
            format!("; node {id} sets it in its file, environment or flags")
        }
        _ => String::new(),
    };
    output::note(&format!("{resource} has no dynamic value for {key}{elsewhere}"));
    false
}

fn preview(affected: &[(i32, &Settings)], resource: &Resource, changes: &[Change]) -> Preview {
    let mut preview = Preview::new("node");
    for (id, settings) in affected {
        let name = id.to_string();
        preview.add_changes(&name, settings, changes, resource.origin());
        for change @ Change { key, .. } in changes {
            if let Some(warning) = min_insync_warning(change, affected.len()) {
                preview.warn(&name, warning);
            }
            if settings.get(key).is_some_and(|it| it.current.origin < resource.origin()) {
                let unset = suggest("config unset").operand(key).flag("node", id);
                preview.warn(
                    &name,
                    advice!["the node's own value still applies; ", unset, " removes it"],
                );
            }
        }
    }
    preview
}

/// Warns about a minimum that no partition can exceed.
fn min_insync_warning(change: &Change, nodes: usize) -> Option<String> {
    let value = change.value.as_ref().filter(|_| change.key == MIN_INSYNC)?;
    let minimum: usize = value.trim().parse().ok()?;
    (nodes > 1 && minimum >= nodes).then(|| {
        format!(
            "{MIN_INSYNC} is {minimum} with {nodes} running nodes, so writes with acks=all fail \
             while any replica of their partition is down"
        )
    })
}

/// Apache Kafka accepts a broker's settings only from a request to that broker. Tidelog accepts
/// them anywhere, so that the settings of a node that is down can be changed.
async fn alter(
    cluster: &mut Cluster,
    resource: &Resource,
    changes: &[Change],
    mode: Mode,
) -> Result<(), Failure> {
    cluster.refresh(Some(&[])).await?;
    let own = match resource {
        Resource::Node(id) => cluster.broker(BrokerId(*id)).await.ok(),
        Resource::Cluster | Resource::Topic(_) | Resource::Group(_) => None,
    };
    let client = own.as_ref().unwrap_or(&cluster.bootstrap);
    requests::alter(cluster, client, &[(resource.clone(), changes.to_vec())], mode).await
}

#[cfg(test)]
mod tests {
    use tidelog_admin::config::settings::setting;

    use super::*;

    #[test]
    fn a_minimum_that_needs_every_node_has_a_warning() {
        for (minimum, nodes, warns) in
            [("2", 3, false), ("3", 3, true), ("4", 3, true), ("1", 1, false)]
        {
            let warning = min_insync_warning(&Change::set(MIN_INSYNC, minimum), nodes);
            assert_eq!(warning.is_some(), warns, "{minimum} of {nodes}");
        }
    }

    #[test]
    fn the_minimum_is_not_unset_if_the_controller_would_store_it_again() {
        for (inherited, is_accepted) in [
            ((Origin::Static, "2"), false),
            ((Origin::Static, "1"), true),
            ((Origin::Default, "1"), true),
        ] {
            let minimum = setting(&[(Origin::Cluster, "2"), inherited]);
            let settings = [(MIN_INSYNC.to_owned(), minimum)].into();
            assert_eq!(check_minimum_changes(&[(1, &settings)]).is_ok(), is_accepted);
        }
    }
}
