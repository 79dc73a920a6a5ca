//! `tidelog dev --faults`: kills, pauses and restarts one node at a time.

use std::{
    convert::Infallible,
    iter,
    os::unix::process::ExitStatusExt as _,
    path::Path,
    process::ExitStatus,
    time::{Duration, SystemTime},
};

use anyhow::{anyhow, bail, ensure};
use rand::{Rng as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};
use rustix::process::Signal;
use tidelog_admin::{command_error::Failure, topic::listed};
use tidelog_client::{ClientConfig, ClientSecurity, Cluster, RetryPolicy};
use tokio::time::{Instant, sleep};

use super::{
    node_layout::{self, Ports},
    supervisor::{Supervisor, print_note},
};
use crate::{runtime::ready_json::command_config, tools::inspect::Output};

/// The interval between two checks whether the cluster has recovered.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How long a recovery may take before the user is told what it lacks.
const SLOW_RECOVERY_AFTER: Duration = Duration::from_secs(15);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FaultKind {
    /// A crash, which clients notice at once.
    Kill,
    /// A node that falls silent, and keeps its connections open.
    Pause,
    /// A controlled shutdown, as in a rolling restart.
    Stop,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Fault {
    kind: FaultKind,
    /// The node's index.
    node: usize,
    /// How long the node stays away.
    duration: Duration,
}

/// Injects the faults of `seed`, with `interval` between them. Returns only with an error.
pub async fn inject(
    supervisor: &mut Supervisor<'_>,
    (dir, ports): (&Path, &[Ports]),
    seed: u64,
    interval: Duration,
) -> anyhow::Result<Infallible> {
    let mut config = ClientConfig { client_id: "tidelog-dev".to_owned(), ..Default::default() };
    if let Some(path) = command_config(&node_layout::security_files(dir, 0)) {
        config.security = ClientSecurity::load(Path::new(&path))?;
    }
    let output = supervisor.output;
    for (number, fault) in (1_u64..).zip(plan(seed, ports.len(), interval)) {
        supervisor.during(sleep(interval)).await?;
        supervisor.during(wait_for_recovery(ports, &config, output)).await?;
        apply(supervisor, fault, |text| {
            let now = humantime::format_rfc3339_millis(SystemTime::now());
            print_note(output, &format!("{now} fault {number} of seed {seed}: {text}"));
        })
        .await?;
    }
    unreachable!("the plan must be endless")
}

/// Returns an endless sequence of faults, in rounds that have each kind once.
fn plan(seed: u64, nodes: usize, interval: Duration) -> impl Iterator<Item = Fault> {
    let mut random = StdRng::seed_from_u64(seed);
    let round = move || {
        let mut kinds = [FaultKind::Kill, FaultKind::Pause, FaultKind::Stop];
        kinds.shuffle(&mut random);
        kinds.map(|kind| Fault {
            kind,
            node: random.random_range(0..nodes),
            duration: interval.mul_f64(random.random_range(0.5..1.0)),
        })
    };
    iter::repeat_with(round).flatten()
}

/// Applies a fault, and ends it after its duration.
async fn apply(
    supervisor: &mut Supervisor<'_>,
    Fault { kind, node, duration }: Fault,
    report: impl Fn(String),
) -> anyhow::Result<()> {
    let (signal, action, name) = match kind {
        FaultKind::Kill => (Signal::KILL, "killing", "SIGKILL"),
        FaultKind::Pause => (Signal::STOP, "pausing", "SIGSTOP"),
        FaultKind::Stop => (Signal::TERM, "stopping", "SIGTERM"),
    };
    let number = node + 1;
    if supervisor.nodes.process_id(node).is_none() {
        report(format!("skipped, because node {number} was restarted by hand"));
        return Ok(());
    }
    supervisor.nodes.signal(node, signal);
    report(format!("{action} node {number} ({name}) for {:.1} s", duration.as_secs_f64()));
    if kind == FaultKind::Pause {
        supervisor.during(sleep(duration)).await?;
        supervisor.nodes.signal(node, Signal::CONT);
        report(format!("resuming node {number}"));
        return Ok(());
    }
    let is_expected = |status: &ExitStatus| match kind {
        FaultKind::Kill => status.signal() == Some(signal.as_raw()),
        FaultKind::Pause | FaultKind::Stop => status.success(),
    };
    let status = supervisor.nodes.wait_for_exit(node).await;
    if let Some(status) = status.filter(|it| !is_expected(it)) {
        bail!("node {number} has failed ({status})\n{}", supervisor.nodes.last_lines(node));
    }
    supervisor.during(sleep(duration)).await?;
    report(format!("starting node {number} again"));
    supervisor.nodes.start_if_missing(node)
}

/// Waits until the cluster can lose a node again. Otherwise two faults could take a partition
/// offline, which no application is expected to survive.
async fn wait_for_recovery(ports: &[Ports], config: &ClientConfig, output: Output) {
    let mut report_at = Some(Instant::now() + SLOW_RECOVERY_AFTER);
    while let Err(why) = check_recovery(ports, config).await {
        if report_at.take_if(|time| *time <= Instant::now()).is_some() {
            print_note(output, &format!("delaying the next fault until recovery: {why:#}"));
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Fails unless each node's metadata has all nodes, and all replicas in sync.
async fn check_recovery(ports: &[Ports], config: &ClientConfig) -> anyhow::Result<()> {
    for (number, node) in (1..).zip(ports) {
        let unreachable = |error| match Failure::from(error) {
            Failure::Message { message, .. } => anyhow!("node {number}: {message}"),
            Failure::BrokenPipe | Failure::Silent(_) => anyhow!("node {number} doesn't respond"),
        };
        let servers = vec![node.client_address()];
        let connected = Cluster::connect(servers, config.clone(), RetryPolicy::NEVER).await;
        let mut cluster = connected.map_err(unreachable)?;
        cluster.refresh(None).await.map_err(unreachable)?;
        ensure!(cluster.metadata.brokers.len() >= ports.len(), "a node is fenced");
        for topic in listed(&cluster, true) {
            let is_in_sync = (topic.partitions.iter())
                .all(|it| it.leader_id.0 >= 0 && it.isr_nodes.len() == it.replica_nodes.len());
            ensure!(is_in_sync, "a replica of {} is not in sync", topic.name);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_seed_decides_the_faults_and_each_round_has_every_kind() {
        let interval = Duration::from_secs(4);
        let faults = |seed| Vec::from_iter(plan(seed, 3, interval).take(60));
        let first = faults(1);
        assert_eq!((first == faults(1), first == faults(2)), (true, false));
        for round in first.chunks(3) {
            assert_eq!(BTreeSet::from_iter(round.iter().map(|it| it.kind as u8)).len(), 3);
        }
        assert_eq!(BTreeSet::from_iter(first.iter().map(|it| it.node)), [0, 1, 2].into());
        assert!(first.iter().all(|it| (interval / 2..=interval).contains(&it.duration)));
    }
}
