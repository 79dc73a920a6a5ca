//! Assigns client loops to connections, connections to brokers, and partitions to consumers.

use tidelog_client::Leader;

/// The broker, client loops and partitions assigned to one connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ConnectionAssignment {
    pub address: String,
    /// The ids of the connection's client loops, unique within the run.
    pub clients: Vec<usize>,
    /// The partitions that the connection's broker leads.
    pub partitions: Vec<i32>,
}

/// Assigns connections round-robin to the partition leaders, and client loops to the connections.
/// Every leader gets a connection: if too few were requested, more are added, and a loop may then
/// use several.
pub(crate) fn assign_connections(
    leaders: &[Leader],
    concurrency: usize,
    connections: usize,
) -> Vec<ConnectionAssignment> {
    let mut brokers: Vec<&str> = leaders.iter().map(|leader| leader.address.as_str()).collect();
    brokers.sort();
    brokers.dedup();
    let connections = connections.max(brokers.len());
    let assign = |connection: usize| {
        let address = brokers[connection % brokers.len()];
        let led = leaders.iter().filter(|leader| leader.address == address);
        let first = connection % concurrency;
        ConnectionAssignment {
            address: address.to_owned(),
            clients: (first..concurrency).step_by(connections).collect(),
            partitions: led.map(|leader| leader.partition).collect(),
        }
    };
    (0..connections).map(assign).collect()
}

/// Returns the partitions that a client loop reads on one of its connections. If the broker leads
/// fewer partitions than it has loops, the extra loops read nothing, or reread another loop's
/// partition if `allow_overlap` is set.
pub(crate) fn assign_partitions(
    assignments: &[ConnectionAssignment],
    assignment: &ConnectionAssignment,
    client: usize,
    allow_overlap: bool,
) -> Vec<i32> {
    let of_broker = assignments.iter().filter(|other| other.address == assignment.address);
    let readers: Vec<usize> = of_broker.flat_map(|other| &other.clients).copied().collect();
    let rank = readers.iter().position(|reader| *reader == client);
    let rank = rank.expect("a connection must be assigned to its broker");
    let partitions = &assignment.partitions;
    match partitions.get(rank) {
        Some(_) => partitions.iter().skip(rank).step_by(readers.len()).copied().collect(),
        None if allow_overlap => vec![partitions[rank % partitions.len()]],
        None => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Partition 0 is led by the first broker, 1 by the second, 2 by the first.
    fn leaders() -> Vec<Leader> {
        let address = |port| format!("broker:{port}");
        [1, 2, 1]
            .into_iter()
            .zip(0..)
            .map(|(b, partition)| Leader { partition, address: address(b), replicas: 1 })
            .collect()
    }

    #[test]
    fn every_loop_has_one_connection_and_every_broker_some() {
        let assignments = assign_connections(&leaders(), 5, 2);
        let facts: Vec<_> = assignments
            .iter()
            .map(|assignment| {
                (
                    assignment.address.as_str(),
                    assignment.clients.clone(),
                    assignment.partitions.clone(),
                )
            })
            .collect();
        assert_eq!(
            facts,
            [("broker:1", vec![0, 2, 4], vec![0, 2]), ("broker:2", vec![1, 3], vec![1])]
        );
    }

    #[test]
    fn a_loop_alone_has_a_connection_to_each_leader_and_reads_everything() {
        for (concurrency, clients) in [(1, [vec![0], vec![0]]), (5, [vec![0, 2, 4], vec![1, 3]])] {
            let assignments = assign_connections(&leaders(), concurrency, 1);
            let dealt: Vec<_> =
                assignments.iter().map(|assignment| assignment.clients.clone()).collect();
            assert_eq!(dealt, clients);
        }
        let assignments = assign_connections(&leaders(), 1, 1);
        assert_eq!(
            [0, 1].map(|of| assign_partitions(&assignments, &assignments[of], 0, false)),
            [vec![0, 2], vec![1]]
        );
    }

    #[test]
    fn every_partition_is_read_and_none_twice_unless_there_are_more_loops() {
        let shares_of = |leaders: &[Leader], concurrency| {
            let assignments = assign_connections(leaders, concurrency, concurrency);
            let again = concurrency > leaders.len();
            let mut shares = vec![Vec::new(); concurrency];
            for assignment in &assignments {
                for client in &assignment.clients {
                    shares[*client] = assign_partitions(&assignments, assignment, *client, again);
                }
            }
            shares
        };
        assert_eq!(shares_of(&leaders(), 2), [vec![0, 2], vec![1]]);
        assert_eq!(shares_of(&leaders(), 3), [vec![0], vec![1], vec![2]]);
        assert_eq!(shares_of(&leaders(), 5), [vec![0], vec![1], vec![2], vec![1], vec![0]]);
        // The first broker leads three partitions, the second broker leads one.
        let uneven = [leaders(), vec![Leader { partition: 3, ..leaders().remove(0) }]].concat();
        assert_eq!(shares_of(&uneven, 4), [vec![0, 3], vec![1], vec![2], vec![]]);
    }
}
