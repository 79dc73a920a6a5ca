//! Who does what: client loops dealt to connections, connections to brokers, partitions to readers.

use std::net::SocketAddr;

use tidelog_client::Leader;

/// What one connection is for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Place {
    pub address: SocketAddr,
    /// Its client loops, each with a number of its own among all.
    pub clients: Vec<usize>,
    /// What its broker leads.
    pub partitions: Vec<i32>,
}

/// Deals connections to the brokers that lead the partitions in turn, and client loops to them.
/// Each leader gets a connection: where there are too few, there will be more, and loops have
/// several.
pub(crate) fn deal(leaders: &[Leader], concurrency: usize, connections: usize) -> Vec<Place> {
    let mut brokers: Vec<SocketAddr> = leaders.iter().map(|leader| leader.address).collect();
    brokers.sort();
    brokers.dedup();
    let connections = connections.max(brokers.len());
    let place = |connection: usize| {
        let address = brokers[connection % brokers.len()];
        let led = leaders.iter().filter(|leader| leader.address == address);
        let first = connection % concurrency;
        Place {
            address,
            clients: (first..concurrency).step_by(connections).collect(),
            partitions: led.map(|leader| leader.partition).collect(),
        }
    };
    (0..connections).map(place).collect()
}

/// What a client loop reads at one of its places: its share of the broker's partitions. Where there
/// are fewer than loops, some read nothing, or one that another reads too if `again` is set.
pub(crate) fn share(places: &[Place], place: &Place, client: usize, again: bool) -> Vec<i32> {
    let of_broker = places.iter().filter(|other| other.address == place.address);
    let readers: Vec<usize> = of_broker.flat_map(|other| &other.clients).copied().collect();
    let rank = readers.iter().position(|reader| *reader == client);
    let rank = rank.expect("a place is one of its broker's");
    let partitions = &place.partitions;
    match partitions.get(rank) {
        Some(_) => partitions.iter().skip(rank).step_by(readers.len()).copied().collect(),
        None if again => vec![partitions[rank % partitions.len()]],
        None => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Partition 0 is led by the first broker, 1 by the second, 2 by the first.
    fn leaders() -> Vec<Leader> {
        let address = |port| SocketAddr::from(([127, 0, 0, 1], port));
        [1, 2, 1]
            .into_iter()
            .zip(0..)
            .map(|(b, partition)| Leader { partition, address: address(b), replicas: 1 })
            .collect()
    }

    #[test]
    fn every_loop_has_one_connection_and_every_broker_some() {
        let places = deal(&leaders(), 5, 2);
        let facts: Vec<_> = places
            .iter()
            .map(|place| (place.address.port(), place.clients.clone(), place.partitions.clone()))
            .collect();
        assert_eq!(facts, [(1, vec![0, 2, 4], vec![0, 2]), (2, vec![1, 3], vec![1])]);
    }

    #[test]
    fn a_loop_alone_has_a_connection_to_each_leader_and_reads_everything() {
        for (concurrency, clients) in [(1, [vec![0], vec![0]]), (5, [vec![0, 2, 4], vec![1, 3]])] {
            let places = deal(&leaders(), concurrency, 1);
            let dealt: Vec<_> = places.iter().map(|place| place.clients.clone()).collect();
            assert_eq!(dealt, clients);
        }
        let places = deal(&leaders(), 1, 1);
        assert_eq!([0, 1].map(|of| share(&places, &places[of], 0, false)), [vec![0, 2], vec![1]]);
    }

    #[test]
    fn every_partition_is_read_and_none_twice_unless_there_are_more_loops() {
        let shares_of = |leaders: &[Leader], concurrency| {
            let places = deal(leaders, concurrency, concurrency);
            let again = concurrency > leaders.len();
            let mut shares = vec![Vec::new(); concurrency];
            for place in &places {
                for client in &place.clients {
                    shares[*client] = share(&places, place, *client, again);
                }
            }
            shares
        };
        assert_eq!(shares_of(&leaders(), 2), [vec![0, 2], vec![1]]);
        assert_eq!(shares_of(&leaders(), 3), [vec![0], vec![1], vec![2]]);
        assert_eq!(shares_of(&leaders(), 5), [vec![0], vec![1], vec![2], vec![1], vec![0]]);
        // The first broker leads three, the second one.
        let uneven = [leaders(), vec![Leader { partition: 3, ..leaders()[0] }]].concat();
        assert_eq!(shares_of(&uneven, 4), [vec![0, 3], vec![1], vec![2], vec![]]);
    }
}
