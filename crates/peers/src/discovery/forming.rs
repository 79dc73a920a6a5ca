//! Whether a new node founds a cluster, joins one, or waits, by what its seeds say.
//!
//! Pure. Only what was heard in one round counts, so that nobody decides by what was true once.

use std::collections::{BTreeMap, BTreeSet};

use tidelog_types::Uuid;

use crate::discovery::introduction::Introduction;

/// What came of asking one seed.
#[derive(Debug, Clone)]
pub(crate) struct SeedAnswer {
    /// As in `cluster.seeds`.
    pub(crate) seed: String,
    /// Who is there, or why that is unknown.
    pub(crate) said: Result<Introduction, Unknown>,
}

/// Why a seed didn't say who it is.
#[derive(Debug, Clone)]
pub(crate) enum Unknown {
    /// It was not reached, or did not answer.
    Missing(String),
    /// It wants nothing to do with this node.
    Refuses(String),
}

/// What a new node does next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Decision {
    Found,
    Join(Uuid),
    /// Ask again.
    Wait(Waiting),
    /// It would join a cluster by chance.
    TwoClusters([ClusterAt; 2]),
}

/// What keeps a new node from a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Waiting {
    /// For whom or for what it waits.
    pub(crate) whom: String,
    /// What came of asking those who are missing. Unlike the above it may change with every round.
    pub(crate) errors: Option<String>,
}

impl From<String> for Waiting {
    fn from(whom: String) -> Waiting {
        Waiting { whom, errors: None }
    }
}

/// A cluster, and the seed that belongs to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterAt {
    /// The cluster.
    pub cluster_id: Uuid,
    /// The seed, as in `cluster.seeds`.
    pub seed: String,
}

/// Decides for `me` when every seed was asked once.
pub(crate) fn decide(me: &Introduction, answers: &[SeedAnswer]) -> Decision {
    let clusters: BTreeMap<Uuid, &str> = answers
        .iter()
        .filter_map(|answer| Some((answer.said.as_ref().ok()?.cluster_id?, answer.seed.as_str())))
        .collect();
    let mut clusters = clusters
        .into_iter()
        .map(|(cluster_id, seed)| ClusterAt { cluster_id, seed: seed.to_owned() });
    match (clusters.next(), clusters.next()) {
        (Some(one), Some(other)) => return Decision::TwoClusters([one, other]),
        (Some(one), None) => return Decision::Join(one.cluster_id),
        (None, _) => {}
    }
    match founder(me, answers) {
        Ok(founder) if founder.directory_id == me.directory_id => Decision::Found,
        Ok(founder) => {
            let Introduction { node_id, address, .. } = founder;
            Decision::Wait(format!("node.id {node_id} at {address} to found the cluster").into())
        }
        Err(waiting) => Decision::Wait(waiting),
    }
}

/// Who of the seeds founds the cluster: the one with the lowest `node.id`, if all agree.
fn founder<'a>(
    me: &'a Introduction,
    answers: &'a [SeedAnswer],
) -> Result<&'a Introduction, Waiting> {
    let mut nodes: BTreeMap<Uuid, &Introduction> = BTreeMap::new();
    let (mut missing, mut errors) = (Vec::new(), Vec::new());
    let mut told = BTreeSet::new();
    for SeedAnswer { seed, said } in answers {
        match said {
            Ok(node) => drop(nodes.insert(node.directory_id, node)),
            // A node needn't reach itself by the name that others use.
            Err(_) if is_same_address(seed, &me.address) => drop(nodes.insert(me.directory_id, me)),
            Err(Unknown::Refuses(why)) => {
                let why = if told.insert(why) { why } else { "for the same reason" };
                missing.push(format!("{seed} ({why})"));
            }
            Err(Unknown::Missing(why)) => {
                missing.push(seed.clone());
                errors.push(format!("{seed}: {why}"));
            }
        }
    }
    if answers.is_empty() {
        return Ok(me);
    }
    if !missing.is_empty() {
        let errors = (!errors.is_empty()).then(|| errors.join("; "));
        return Err(Waiting { whom: format!("the seeds {}", missing.join(", ")), errors });
    }
    if !nodes.contains_key(&me.directory_id) {
        let whom =
            "the seeds to found a cluster: this node is not one of them, so it can only join";
        return Err(whom.to_owned().into());
    }
    let mut by_node_id: BTreeMap<_, &Introduction> = BTreeMap::new();
    for node in nodes.into_values() {
        if !node.is_new {
            let whom = format!(
                "{} to say to which cluster it belongs: its data directory is in use",
                node.address
            );
            return Err(whom.into());
        }
        if list(&node.seeds) != list(&me.seeds) {
            let whom = format!(
                "the same cluster.seeds everywhere: {} has [{}], this node [{}]",
                node.address,
                node.seeds.join(", "),
                me.seeds.join(", ")
            );
            return Err(whom.into());
        }
        if let Some(namesake) = by_node_id.insert(node.node_id, node) {
            let whom = format!(
                "different node.ids: {} and {} both have {}",
                namesake.address, node.address, node.node_id
            );
            return Err(whom.into());
        }
    }
    Ok(by_node_id.into_values().next().expect("this node is among them"))
}

fn list(seeds: &[String]) -> BTreeSet<String> {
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

    /// A new node at `host<number>:1` whose seeds are these numbers.
    fn new(number: u8, seeds: &[u8]) -> Introduction {
        Introduction {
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

    fn member(number: u8, cluster_id: Uuid) -> Introduction {
        Introduction { cluster_id: Some(cluster_id), is_new: false, ..new(number, &[]) }
    }

    fn decision(me: &Introduction, said: &[Option<Introduction>]) -> Decision {
        let answers = me.seeds.iter().zip(said).map(|(seed, said)| SeedAnswer {
            seed: seed.clone(),
            said: said.clone().ok_or_else(|| Unknown::Missing("refused".to_owned())),
        });
        decide(me, &answers.collect::<Vec<_>>())
    }

    #[test]
    fn every_row_of_the_table_is_decided_as_it_says() {
        let [alone, one, two, three] =
            [new(1, &[1]), new(1, &[1, 2, 3]), new(2, &[1, 2, 3]), new(3, &[1, 2, 3])];
        let all = [Some(one.clone()), Some(two.clone()), Some(three.clone())];
        let with_two = |node: Option<Introduction>| [all[0].clone(), node, all[2].clone()];
        let stranger = new(4, &[1, 2, 3]);
        let upper_case = Introduction {
            seeds: ["HOST3:1", "HOST2:1", "HOST1:1"].map(str::to_owned).to_vec(),
            ..two.clone()
        };
        let namesake = Introduction { node_id: BrokerId(3), ..two.clone() };
        let both = [(X, "host2:1"), (Y, "host3:1")]
            .map(|(cluster_id, seed)| ClusterAt { cluster_id, seed: seed.to_owned() });
        let wait = |whom: &str| Decision::Wait(whom.to_owned().into());
        let missing = |whom: &str, errors: &str| {
            let errors = Some(errors.to_owned());
            Decision::Wait(Waiting { whom: whom.to_owned(), errors })
        };
        for (what, me, said, expected) in [
            ("no seeds", &new(1, &[]), &[][..], Decision::Found),
            ("only itself", &alone, &[Some(alone.clone())], Decision::Found),
            ("only itself, out of its own reach", &alone, &[None], Decision::Found),
            ("all new, the lowest", &one, &all, Decision::Found),
            (
                "all new, not the lowest",
                &two,
                &all,
                wait("node.id 1 at host1:1 to found the cluster"),
            ),
            ("the same list in other words", &one, &with_two(Some(upper_case)), Decision::Found),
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
                &with_two(Some(Introduction { is_new: false, ..two.clone() })),
                wait("host2:1 to say to which cluster it belongs: its data directory is in use"),
            ),
            ("a cluster", &two, &[Some(member(1, X)), all[1].clone(), None], Decision::Join(X)),
            (
                "a wiped founder",
                &one,
                &[all[0].clone(), Some(member(2, X)), Some(member(3, X))],
                Decision::Join(X),
            ),
            (
                "two clusters",
                &one,
                &[None, Some(member(2, X)), Some(member(3, Y))],
                Decision::TwoClusters(both),
            ),
            (
                "not among the seeds",
                &stranger,
                &all,
                wait(
                    "the seeds to found a cluster: this node is not one of them, so it can only \
                     join",
                ),
            ),
            (
                "not among the seeds of a cluster",
                &stranger,
                &[Some(member(1, X)), None, None],
                Decision::Join(X),
            ),
            (
                "another list",
                &one,
                &with_two(Some(new(2, &[2]))),
                wait(
                    "the same cluster.seeds everywhere: host2:1 has [host2:1], this node [host1:1, \
                     host2:1, host3:1]",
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

    #[test]
    fn a_seed_that_refuses_is_named_with_its_reason() {
        let me = new(1, &[1, 2, 3, 4]);
        let said = [
            Ok(me.clone()),
            Err(Unknown::Refuses("node.id 1 is taken".to_owned())),
            Err(Unknown::Missing("silent".to_owned())),
            Err(Unknown::Refuses("node.id 1 is taken".to_owned())),
        ];
        let answers = me.seeds.iter().zip(said);
        let answers = answers.map(|(seed, said)| SeedAnswer { seed: seed.clone(), said });
        let expected = Waiting {
            whom: "the seeds host2:1 (node.id 1 is taken), host3:1, host4:1 (for the same reason)"
                .to_owned(),
            errors: Some("host3:1: silent".to_owned()),
        };
        assert_eq!(decide(&me, &answers.collect::<Vec<_>>()), Decision::Wait(expected));
    }
}
