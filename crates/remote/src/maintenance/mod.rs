//! The state machines of the active controller's work in the store: claims, sweeps and forks.
//!
//! Start at [`tick`], which the controller runs periodically. It runs [`fork`] and [`sweep`] when
//! they are due. A fork runs one [`folder_copy`] for each remote log, and a sweep one
//! [`folder_sweep`]. [`deletion`] guards the sweep's requests to delete.
//!
//! No machine is stored. The durable facts are the [`PrefixState`] in the metadata, and the objects
//! in the store. Each commit replaces the state that it was based on, so a controller with an
//! outdated image changes nothing, and the next one continues where the last one stopped.
//!
//! A machine is always in one state, which names the one action that the shell has to perform. The
//! shell reports the result as an event. If an action fails and no event describes that failure,
//! the shell drops all machines, and begins a new tick after a backoff.

pub mod deletion;
pub mod folder_copy;
pub mod folder_sweep;
pub mod fork;
pub mod sweep;
pub mod tick;

use std::collections::VecDeque;

use tidelog_types::{
    Uuid,
    remote_log::{KeptPoint, SweepEpoch},
};

/// How many folders a sweep or a fork works on at once.
const FOLDERS_IN_FLIGHT: usize = 4;

/// The part of the metadata's `StoreState` that the maintenance reads and changes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PrefixState {
    /// The folder that has all objects of this cluster.
    pub prefix: String,
    /// The current epoch.
    pub epoch: SweepEpoch,
    /// The random contents of the claim of `epoch`.
    pub token: Uuid,
    /// Whether the claim of `epoch` is in the store. Leaders upload only then.
    pub is_claimed: bool,
    /// The token for the next epoch, which begins once its claim is in the store.
    pub next_token: Option<Uuid>,
    /// How long controllers have maintained the store, in total.
    pub running_ms: u64,
    /// The value of `running_ms` when `epoch` began.
    pub epoch_start_ms: u64,
    /// The kept sweep points, oldest first.
    pub points: Vec<KeptPoint>,
    /// Whether another cluster may use the prefix, so that this one must take a new one.
    pub is_fork_requested: bool,
    /// The earlier prefixes that reads fall back to until a fork has copied them, newest first.
    pub sources: Vec<String>,
    /// The keys of the holds that a finished fork has yet to delete.
    pub finished_holds: Vec<String>,
    /// Whether the claim was last seen in the default store, inside a node's data directory.
    pub is_in_data_dir: bool,
}

/// The reason why a sweep or a fork stops for now. The next tick tries again.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MaintenanceError {
    /// The hold with this name stops all deletions.
    #[error(
        "a restore from this cluster's backup, or a copy of this cluster, holds its prefix in the \
         remote store (a hold protects this cluster's objects from deletion), so this cluster \
         deletes no objects there; if that restore or copy has ended, run `tidelog backup release \
         {0}`"
    )]
    Held(String),
    /// The store has confirmed the copy with this key, but doesn't list it with the right size.
    #[error("the copy {0} in the remote store is incomplete")]
    IncompleteCopy(String),
}

/// Removes and returns the first `count_max` items, or all if there are fewer.
fn take_group<T>(items: &mut VecDeque<T>, count_max: usize) -> Vec<T> {
    items.drain(..count_max.min(items.len())).collect()
}
