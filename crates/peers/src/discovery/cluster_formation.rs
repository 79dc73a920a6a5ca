//! Decides from the seeds' responses whether a new node founds a cluster, joins one, or waits.
//!
//! Pure. Only the responses of a single round count, so that no decision rests on outdated
//! information.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use tidelog_types::Uuid;

use crate::discovery::node_info::NodeInfo;

/// How many nodes must share the only seed's name before one of them founds a cluster. At first,
/// a name server may give each node only its own address.
const SHARED_SEED_NODES_MIN: usize = 3;

/// The result of greeting one address of a seed.
#[derive(Debug, Clone)]
pub(crate) struct SeedResponse {
    /// The seed's address, as written in `cluster.seeds`.
    pub(crate) seed: String,
    /// The seed's identity, or the reason why it is unknown.
    pub(crate) result: Result<NodeInfo, SeedError>,
}

/// The reason why a seed did not identify itself.
#[derive(Debug, Clone)]
pub(crate) enum SeedError {
    /// The seed could not be reached, or did not respond.
    Unreachable(String),
    /// The seed rejected this node's hello.
    Rejected(String),
}

/// The next step of a new node that has no cluster yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum FormationDecision {
    Found,
    Join(Uuid),
    /// Greet the seeds again in another round.
    Wait(WaitReason),
    /// The seeds belong to different clusters, so the choice of cluster would be arbitrary.
    TwoClusters([SeedCluster; 2]),
}

/// The reason why a new node can neither found nor join a cluster yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct WaitReason {
    /// The nodes or the condition that the new node waits for.
    pub(crate) whom: String,
    /// The errors from the unreachable seeds. Unlike `whom`, this text may change in every round.
    pub(crate) errors: Option<String>,
}

impl From<String> for WaitReason {
    fn from(whom: String) -> WaitReason {
        WaitReason { whom, errors: None }
    }
}

/// A cluster id, together with a seed that belongs to that cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SeedCluster {
    /// The id of the seed's cluster.
    pub cluster_id: Uuid,
    /// The seed, as in `cluster.seeds`.
    pub seed: String,
}

/// Decides the next step of the local node `me`, after every seed was greeted once.
pub(crate) fn decide(me: &NodeInfo, responses: &[SeedResponse]) -> FormationDecision {
    let clusters: BTreeMap<Uuid, &str> = responses
        .iter()
        .filter_map(|response| {
            Some((response.result.as_ref().ok()?.cluster_id?, response.seed.as_str()))
        })
        .collect();
    let mut clusters = clusters
        .into_iter()
        .map(|(cluster_id, seed)| SeedCluster { cluster_id, seed: seed.to_owned() });
    match (clusters.next(), clusters.next()) {
        (Some(one), Some(other)) => return FormationDecision::TwoClusters([one, other]),
        (Some(one), None) => return FormationDecision::Join(one.cluster_id),
        (None, _) => {}
    }
    match founder(me, responses) {
        Ok(founder) if founder.directory_id == me.directory_id => FormationDecision::Found,
        Ok(founder) => {
            let NodeInfo { node_id, address, .. } = founder;
            FormationDecision::Wait(
                format!(
                    "node.id {node_id} at {address}, which has the lowest id and must create \
                    the cluster"
                )
                .into(),
            )
        }
        Err(waiting) => FormationDecision::Wait(waiting),
    }
}

/// Returns the seeds that a new node advertises after a round: the configured ones and, if one
/// names several nodes, the address of each node that responded. A founder requires equal lists, so
/// nodes that got different addresses from their name servers don't found two clusters.
pub(crate) fn advertised_seeds(configured: &[String], responses: &[SeedResponse]) -> Vec<String> {
    let mut seeds = configured.to_vec();
    if configured.iter().any(|seed| node_count(seed, responses) > 1) {
        let nodes = responses.iter().flat_map(|response| &response.result);
        let nodes: BTreeSet<_> = nodes.map(|node| (&node.address, node.directory_id)).collect();
        seeds.extend(nodes.into_iter().map(|(address, _)| address.clone()));
    }
    seeds
}

/// Returns the seed that founds the cluster: the one with the lowest `node.id`, provided that all
/// seeds are new and configured consistently.
fn founder<'a>(
    me: &'a NodeInfo,
    responses: &'a [SeedResponse],
) -> Result<&'a NodeInfo, WaitReason> {
    let mut nodes: BTreeMap<Uuid, &NodeInfo> = BTreeMap::new();
    let (mut missing, mut errors) = (Vec::new(), Vec::new());
    let mut seen_reasons = BTreeSet::new();
    for SeedResponse { seed, result } in responses {
        match result {
            Ok(node) => drop(nodes.insert(node.directory_id, node)),
            // A name may have addresses at which its node doesn't listen.
            Err(SeedError::Unreachable(_)) if node_count(seed, responses) == 1 => {}
            // A node need not be able to reach itself at the address that its peers use.
            Err(_) if is_same_address(seed, &me.address) => drop(nodes.insert(me.directory_id, me)),
            Err(SeedError::Rejected(why)) => {
                let why = if seen_reasons.insert(why) { why } else { "for the same reason" };
                missing.push(format!("{seed} ({why})"));
            }
            Err(SeedError::Unreachable(why)) => {
                missing.push(seed.clone());
                errors.push(format!("{seed}: {why}"));
            }
        }
    }
    if responses.is_empty() {
        return Ok(me);
    }
    if !missing.is_empty() {
        missing.dedup();
        let errors = (!errors.is_empty()).then(|| errors.join("; "));
        return Err(WaitReason { whom: format!("the seeds {}", missing.join(", ")), errors });
    }
    if !nodes.contains_key(&me.directory_id) {
        let whom = "the seeds to create a cluster: this node is not listed in cluster.seeds, so \
                    it can only join";
        return Err(whom.to_owned().into());
    }
    if let Some(seed) = shared_only_seed(me, responses)
        && nodes.len() < SHARED_SEED_NODES_MIN
    {
        let whom = format!(
            "{SHARED_SEED_NODES_MIN} nodes at the addresses of {seed}, the only seed; found {}. \
             For a smaller cluster, list each node in cluster.seeds; this node's address is {}",
            nodes.len(),
            me.address
        );
        return Err(whom.into());
    }
    let mut by_node_id: BTreeMap<_, &NodeInfo> = BTreeMap::new();
    for node in nodes.into_values() {
        if !node.is_new {
            let whom = format!(
                "{} to report its cluster id: its data directory is not new, so that node \
                 may already belong to a cluster",
                node.address
            );
            return Err(whom.into());
        }
        if normalize(&node.seeds) != normalize(&me.seeds) {
            let whom = format!(
                "the same cluster.seeds everywhere: {} has [{}], but this node has [{}]",
                node.address,
                node.seeds.join(", "),
                me.seeds.join(", ")
            );
            return Err(whom.into());
        }
        if let Some(duplicate) = by_node_id.insert(node.node_id, node) {
            let whom = format!(
                "different node.ids: {} and {} both have {}",
                duplicate.address, node.address, node.node_id
            );
            return Err(whom.into());
        }
    }
    Ok(by_node_id.into_values().next().expect("cluster.seeds must include this node"))
}

/// Returns the only seed if it is a name that other nodes may have too.
fn shared_only_seed<'a>(me: &NodeInfo, responses: &'a [SeedResponse]) -> Option<&'a str> {
    let seed = responses.first()?.seed.as_str();
    let is_own = is_same_address(seed, &me.address) || seed.parse::<SocketAddr>().is_ok();
    (!is_own && responses.iter().all(|response| response.seed == seed)).then_some(seed)
}

/// Returns how many nodes responded at the addresses of a seed.
fn node_count(seed: &str, responses: &[SeedResponse]) -> usize {
    let nodes = responses.iter().filter(|it| it.seed == seed).flat_map(|it| &it.result);
    nodes.map(|node| node.directory_id).collect::<BTreeSet<_>>().len()
}

fn normalize(seeds: &[String]) -> BTreeSet<String> {
    seeds.iter().map(|seed| seed.to_ascii_lowercase()).collect()
}

fn is_same_address(one: &str, other: &str) -> bool {
    one.eq_ignore_ascii_case(other)
}

#[cfg(test)]
mod tests {
    use tidelog_types::BrokerId;

    use super::*;

    const X: Uuid = Uuid([7; 16]);
    const Y: Uuid = Uuid([8; 16]);

    /// Returns a new node at `host<number>:1`, whose seeds are the hosts with the given numbers.
    fn new(number: u8, seeds: &[u8]) -> NodeInfo {
        NodeInfo {
            cluster_id: None,
            node_id: BrokerId(i32::from(number)),
            raft_id: u64::from(number),
            directory_id: Uuid([number; 16]),
            incarnation_id: Uuid([number; 16]),
            address: format!("host{number}:1"),
            seeds: seeds.iter().map(|seed| format!("host{seed}:1")).collect(),
            is_new: true,
            generation: 0,
            version_max: crate::PROTOCOL_VERSION,
        }
    }

    fn member(number: u8, cluster_id: Uuid) -> NodeInfo {
        NodeInfo { cluster_id: Some(cluster_id), is_new: false, ..new(number, &[]) }
    }

    fn decision(me: &NodeInfo, said: &[Option<NodeInfo>]) -> FormationDecision {
        let answers = me.seeds.iter().zip(said).map(|(seed, said)| SeedResponse {
            seed: seed.clone(),
            result: said.clone().ok_or_else(|| SeedError::Unreachable("refused".to_owned())),
        });
        decide(me, &answers.collect::<Vec<_>>())
    }

    #[test]
    fn each_combination_of_seed_responses_gives_the_expected_decision() {
        let [alone, one, two, three] =
            [new(1, &[1]), new(1, &[1, 2, 3]), new(2, &[1, 2, 3]), new(3, &[1, 2, 3])];
        let all = [Some(one.clone()), Some(two.clone()), Some(three.clone())];
        let with_two = |node: Option<NodeInfo>| [all[0].clone(), node, all[2].clone()];
        let stranger = new(4, &[1, 2, 3]);
        let upper_case = NodeInfo {
            seeds: ["HOST3:1", "HOST2:1", "HOST1:1"].map(str::to_owned).to_vec(),
            ..two.clone()
        };
        let namesake = NodeInfo { node_id: BrokerId(3), ..two.clone() };
        let both = [(X, "host2:1"), (Y, "host3:1")]
            .map(|(cluster_id, seed)| SeedCluster { cluster_id, seed: seed.to_owned() });
        let wait = |whom: &str| FormationDecision::Wait(whom.to_owned().into());
        let missing = |whom: &str, errors: &str| {
            let errors = Some(errors.to_owned());
            FormationDecision::Wait(WaitReason { whom: whom.to_owned(), errors })
        };
        for (what, me, said, expected) in [
            ("no seeds", &new(1, &[]), &[][..], FormationDecision::Found),
            ("only itself", &alone, &[Some(alone.clone())], FormationDecision::Found),
            ("only itself, out of its own reach", &alone, &[None], FormationDecision::Found),
            ("all new, the lowest", &one, &all, FormationDecision::Found),
            (
                "all new, not the lowest",
                &two,
                &all,
                wait("node.id 1 at host1:1, which has the lowest id and must create the cluster"),
            ),
            (
                "the same list in other words",
                &one,
                &with_two(Some(upper_case)),
                FormationDecision::Found,
            ),
            (
                "one is missing",
                &one,
                &with_two(None),
                missing("the seeds host2:1", "host2:1: refused"),
            ),
            (
                "two are missing",
                &one,
                &[all[0].clone(), None, None],
                missing("the seeds host2:1, host3:1", "host2:1: refused; host3:1: refused"),
            ),
            (
                "in use and without a cluster",
                &one,
                &with_two(Some(NodeInfo { is_new: false, ..two.clone() })),
                wait(
                    "host2:1 to report its cluster id: its data directory is not new, so that \
                     node may already belong to a cluster",
                ),
            ),
            (
                "a cluster",
                &two,
                &[Some(member(1, X)), all[1].clone(), None],
                FormationDecision::Join(X),
            ),
            (
                "a wiped founder",
                &one,
                &[all[0].clone(), Some(member(2, X)), Some(member(3, X))],
                FormationDecision::Join(X),
            ),
            (
                "two clusters",
                &one,
                &[None, Some(member(2, X)), Some(member(3, Y))],
                FormationDecision::TwoClusters(both),
            ),
            (
                "not among the seeds",
                &stranger,
                &all,
                wait(
                    "the seeds to create a cluster: this node is not listed in cluster.seeds, so \
                     it can only join",
                ),
            ),
            (
                "not among the seeds of a cluster",
                &stranger,
                &[Some(member(1, X)), None, None],
                FormationDecision::Join(X),
            ),
            (
                "another list",
                &one,
                &with_two(Some(new(2, &[2]))),
                wait(
                    "the same cluster.seeds everywhere: host2:1 has [host2:1], but this node has \
                     [host1:1, host2:1, host3:1]",
                ),
            ),
            (
                "one node.id twice",
                &one,
                &with_two(Some(namesake)),
                wait("different node.ids: host2:1 and host3:1 both have 3"),
            ),
        ] {
            assert_eq!(decision(me, said), expected, "{what}");
        }
    }

    /// Returns node `number` after a round in which its only seed led to the nodes `found`.
    fn pod(number: u8, found: &[u8]) -> NodeInfo {
        let found = behind_one_name(found.iter().map(|number| Some(new(*number, &[]))));
        NodeInfo { seeds: advertised_seeds(&["pods:1".to_owned()], &found), ..new(number, &[]) }
    }

    fn behind_one_name(nodes: impl Iterator<Item = Option<NodeInfo>>) -> Vec<SeedResponse> {
        let results = nodes.map(|node| node.ok_or(SeedError::Unreachable("refused".to_owned())));
        results.map(|result| SeedResponse { seed: "pods:1".to_owned(), result }).collect()
    }

    #[test]
    fn nodes_behind_one_name_found_a_cluster_only_if_three_or_more_agree_on_who_they_are() {
        let agreed = |number| Some(pod(number, &[1, 2, 3]));
        for (nodes, expected) in [
            (vec![agreed(1), agreed(2), agreed(3)], "Found"),
            (vec![Some(pod(1, &[1]))], "the only seed; found 1"),
            (vec![Some(pod(1, &[1])), None, None], "the only seed; found 1"),
            (vec![Some(pod(1, &[1, 2])), Some(pod(2, &[1, 2]))], "the only seed; found 2"),
            (vec![agreed(1), agreed(2), agreed(3), None], "the seeds pods:1"),
            (vec![agreed(1), Some(pod(2, &[2, 3, 4])), agreed(3)], "the same cluster.seeds"),
            (vec![agreed(1), None, Some(member(3, X))], "Join"),
        ] {
            let me = nodes[0].clone().expect("the first node is the local one");
            let decision = format!("{:?}", decide(&me, &behind_one_name(nodes.into_iter())));
            assert!(decision.contains(expected), "{decision}, expected {expected}");
        }
    }

    #[test]
    fn a_seed_that_rejects_the_node_is_reported_with_its_reason() {
        let me = new(1, &[1, 2, 3, 4]);
        let result = [
            Ok(me.clone()),
            Err(SeedError::Rejected("node.id 1 is taken".to_owned())),
            Err(SeedError::Unreachable("silent".to_owned())),
            Err(SeedError::Rejected("node.id 1 is taken".to_owned())),
        ];
        let answers = me.seeds.iter().zip(result);
        let answers = answers.map(|(seed, result)| SeedResponse { seed: seed.clone(), result });
        let expected = WaitReason {
            whom: "the seeds host2:1 (node.id 1 is taken), host3:1, host4:1 (for the same reason)"
                .to_owned(),
            errors: Some("host3:1: silent".to_owned()),
        };
        assert_eq!(decide(&me, &answers.collect::<Vec<_>>()), FormationDecision::Wait(expected));
    }
}
