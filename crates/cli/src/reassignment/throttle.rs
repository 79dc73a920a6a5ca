//! Parses `--throttle`, and applies it for as long as the moves run.

use tidelog_admin::{
    command_error::Failure,
    config::units::parse_bytes,
    reassignment::{
        requests::{self, with_failover},
        throttle_settings::{remove, set},
    },
};
use tidelog_client::Cluster;

use super::proposal::Proposal;
use crate::output;

/// Parses bytes per second, such as `50MB`.
pub(crate) fn parse_rate(text: &str) -> Result<u64, String> {
    let expected = |_| "expected bytes per second, such as 500000, 50MB or 1GiB".to_owned();
    // The settings are signed 64-bit numbers.
    parse_bytes(text).map(|rate| (rate as i64).unsigned_abs()).map_err(expected)
}

/// Calls `start` to start the moves of a proposal, under a throttle if there is a `rate`.
pub(crate) async fn start_with<T>(
    cluster: &mut Cluster,
    proposal: &Proposal,
    rate: Option<u64>,
    start: impl AsyncFnOnce(&mut Cluster) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let Proposal { snapshot, plan, .. } = proposal;
    let has_decommission = snapshot.configs.has_decommission();
    let Some(rate) = rate else {
        if snapshot.is_idle() {
            // The throttle of earlier moves may still be set.
            remove(cluster, has_decommission).await?;
        }
        return start(cluster).await;
    };
    set(cluster, snapshot, &plan.moves, rate).await?;
    let started = start(cluster).await;
    if started.is_err() {
        // The caller reports the first error.
        let _ = remove_if_idle(cluster, has_decommission).await;
    } else if has_decommission {
        // If the start took long, the controller has deleted the throttle as unused.
        set(cluster, snapshot, &[], rate).await?;
    }
    started
}

/// Removes the commands' throttle from Apache Kafka, if no move is left that it could limit.
pub(crate) async fn remove_if_idle(
    cluster: &mut Cluster,
    has_decommission: bool,
) -> Result<(), Failure> {
    if has_decommission {
        return Ok(());
    }
    let running = with_failover(cluster, async |cluster| requests::list(cluster).await);
    if running.await?.is_empty() && remove(cluster, false).await? {
        output::note("removed the throttle");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_is_a_positive_number_of_bytes() {
        for (text, expected) in [
            ("50MB", Some(50_000_000)),
            ("1.5KiB/s", Some(1536)),
            ("99999999999999999999", Some(i64::MAX.unsigned_abs())),
            ("0", None),
            ("-1", None),
            ("fast", None),
        ] {
            assert_eq!(parse_rate(text).ok(), expected, "{text}");
        }
    }
}
