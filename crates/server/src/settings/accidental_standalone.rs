//! Detects settings that suggest a standalone node was meant to be part of a cluster.
//!
//! Three such nodes would all become ready as three separate clusters, and a producer that has all
//! of their addresses would spread one topic's records over them.

use tidelog_broker::NodeSettings;

use super::{Diagnostic, LoadedSettings, Origin, RawSetting};

/// Parts of the names under which container images and charts list a cluster's controllers.
const CONTROLLER_LISTS: [&str; 3] = ["quorum.voter", "quorum.bootstrap", "initial.controllers"];
const OFFSETS_FACTOR: &str = "offsets.topic.replication.factor";
const FACTORS: [&str; 3] =
    [OFFSETS_FACTOR, "transaction.state.log.replication.factor", "default.replication.factor"];
const NO_MERGE: &str =
    "Nodes that have run alone don't merge: all but one then need an empty data directory";
const SET_SEEDS: &str = "set cluster.seeds on every node to the controller listeners of all \
                         nodes, as in KAFKA_CLUSTER_SEEDS=kafka-1:9093,kafka-2:9093,kafka-3:9093";

impl LoadedSettings {
    /// Warns about settings that may imply a cluster, and rejects those that certainly do.
    pub(super) fn check_cluster_signs(&mut self) {
        if !self.settings.broker.is_standalone() {
            return;
        }
        let own_ids = own_ids(&self.settings, &self.ignored);
        let second_sign = self.second_cluster_sign();
        for given in self.ignored.iter().filter(|given| !given.value.is_empty()) {
            let remark = |text: String| Diagnostic { origin: given.origin.clone(), text };
            if given.key == "zookeeper.connect"
                && let Some(sign) = &second_sign
            {
                self.problems.push(remark(format!(
                    "zookeeper.connect and {sign} describe a cluster, but Tidelog doesn't use \
                     ZooKeeper, so this node would run alone. To form a cluster, {SET_SEEDS}. \
                     {NO_MERGE}. To run alone, remove zookeeper.connect"
                )));
            }
            match controllers(given).as_slice() {
                [] => {}
                [(Some(id), _)]
                    if own_ids.is_empty() || own_ids.iter().any(|identity| identity == id) => {}
                // The address may be this node's own, unless another setting suggests a cluster.
                [(None, address)] if second_sign.is_none() => self.warnings.push(remark(format!(
                    "{} is ignored by Tidelog, so this node runs alone. If {address} is another \
                     node, {SET_SEEDS}",
                    name(given)
                ))),
                _ => self.problems.push(remark(format!(
                    "{} names other nodes, but Tidelog ignores it, so this node would run alone. \
                     To form a cluster, {SET_SEEDS}. {NO_MERGE}. To run alone, remove it",
                    name(given)
                ))),
            }
        }
        let factor = self.settings.broker.offsets_topic_replication_factor;
        // A file without seeds may only repeat the default, as `tidelog settings` does.
        let is_chosen = matches!(self.origin(OFFSETS_FACTOR), Origin::Variable(_))
            || self.settings.is_explicit(OFFSETS_FACTOR) && self.settings.broker.is_only_seed();
        if factor > 1 && is_chosen {
            let text = format!(
                "{OFFSETS_FACTOR} = {factor}, but this node runs alone and accepts no other \
                 nodes. To form a cluster, {SET_SEEDS}"
            );
            self.warnings.push(Diagnostic { origin: self.origin(OFFSETS_FACTOR).clone(), text });
        }
    }

    /// Describes a setting that a file for a single broker wouldn't have. Such files have
    /// `zookeeper.connect` or one controller too, so that alone is no sign of a cluster.
    fn second_cluster_sign(&self) -> Option<String> {
        let keys = FACTORS.into_iter().chain(["node.id"]);
        keys.filter(|key| self.settings.is_explicit(key)).find_map(|key| {
            let value: i32 = self.settings.get(key)?.parse().ok()?;
            (value > 1).then(|| format!("{key} = {value} ({})", self.origin(key)))
        })
    }
}

/// Parses a list of controllers into node ids and addresses. Returns nothing for any other setting.
fn controllers(given: &RawSetting) -> Vec<(Option<&str>, &str)> {
    // Other programs in the same environment, such as Cassandra, also have seed variables.
    let is_ours = match &given.origin {
        Origin::Variable(name) => name.starts_with("KAFKA_"),
        _ => true,
    };
    let is_list = CONTROLLER_LISTS.iter().any(|part| given.key.contains(part));
    if !(is_list || is_ours && given.key.contains("cluster.seed")) {
        return Vec::new();
    }
    let entries = given.value.trim_matches(['"', '\'']).split([',', ' ']);
    let entries = entries.filter(|entry| entry.contains(':'));
    entries.map(|it| it.split_once('@').map_or((None, it), |(id, at)| (Some(id), at))).collect()
}

/// Returns the node ids configured for this node, including those under ignored keys.
fn own_ids(settings: &NodeSettings, ignored: &[RawSetting]) -> Vec<String> {
    let is_id =
        |given: &&RawSetting| ["node.id", "broker.id"].iter().any(|id| given.key.ends_with(id));
    let unread = ignored.iter().filter(is_id).map(|given| given.value.clone());
    let read = settings.is_explicit("node.id").then(|| settings.broker.node_id.to_string());
    unread.chain(read).collect()
}

fn name(given: &RawSetting) -> &str {
    match &given.origin {
        Origin::Variable(_) => "this variable",
        _ => &given.key,
    }
}
