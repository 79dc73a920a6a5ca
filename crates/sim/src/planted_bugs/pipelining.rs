//! The planted bug of followers that have several fetches in flight.

use std::{collections::BTreeMap, mem, sync::Mutex};

use tidelog_base::lock;
use tidelog_peers::Response;
use tidelog_types::replication_messages::FetchedPartition;

use super::{PlantedBug, is_enabled};

/// The records that each link holds back, by the Raft ids of follower and leader.
static HELD_BACK: Mutex<BTreeMap<(u64, u64), Vec<FetchedPartition>>> = Mutex::new(BTreeMap::new());

/// Makes a follower apply every second response with records after the next one, under
/// [`PlantedBug::ResponsesOutOfOrder`].
pub fn swap_responses(link: (u64, u64), response: &mut Response) {
    let Response::Fetched(fetched) = response else { return };
    let has_records = fetched.iter().any(|partition| partition.bytes() > 0);
    if !is_enabled(PlantedBug::ResponsesOutOfOrder) || !has_records {
        return;
    }
    let mut held_back = lock(&HELD_BACK);
    match held_back.remove(&link) {
        Some(earlier) => fetched.extend(earlier),
        None => drop(held_back.insert(link, mem::take(fetched))),
    }
}
