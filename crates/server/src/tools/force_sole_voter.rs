//! `tidelog raft lead-alone`: makes a stopped node the sole voter after the other voters are
//! permanently lost.
//!
//! The command takes two crash-atomic steps. First it increments the generation in the node's
//! identity, so that the node rejects peers of an older generation from its next start on. Then it
//! rewrites the metadata log with the node as the only voter. After a crash between the steps the
//! node waits for its peers as before, and the command can be run again.

use std::{
    io::{self, Write},
    path::Path,
    process::ExitCode,
    sync::Arc,
};

use anyhow::{Context as _, bail};
use clap::Args;
use rustix::process::geteuid;
use serde::Serialize;
use tidelog_broker::random_uuid;
use tidelog_journal::{
    env::{FileSystem, os_file_system::StdFileSystem},
    error::DiskError,
};
use tidelog_metadata::{MetadataImage, record::PartitionRegistration, snapshot};
use tidelog_raft::{RaftConfig, StoppedNode};
use tidelog_types::BrokerId;

use crate::{
    data_dir::{copy_marker, identity::Identity, owner::check_owner},
    monitoring::logging::{self, Format},
    tools::{
        accept_loss::image,
        inspect::{DataDirArgs, Output, ignore_broken_pipe, print_json, table},
    },
};

/// Arguments of `tidelog raft lead-alone`.
#[derive(Debug, Args)]
pub struct LeadAlone {
    /// The data directory and output format.
    #[command(flatten)]
    place: DataDirArgs,
    /// Don't ask for confirmation
    #[arg(long, short)]
    yes: bool,
}

/// What the command would do.
#[derive(Serialize)]
struct Preview {
    node_id: i32,
    metadata_index: u64,
    left_out: Vec<ExcludedNode>,
}

/// A node that the command excludes from the cluster.
#[derive(Serialize)]
struct ExcludedNode {
    node_id: i32,
    /// The node's first registered endpoint.
    address: String,
    /// The number of partitions that are complete on the excluded node but not on this one.
    partitions: usize,
}

/// Runs the command.
///
/// # Errors
/// If there is no metadata, or the directory belongs to another user, is in use by a running node,
/// or cannot be read or written.
pub fn run(args: &LeadAlone) -> anyhow::Result<ExitCode> {
    let (dir, fs) = (&args.place.data_dir, Arc::new(StdFileSystem));
    check_owner(dir, geteuid().as_raw())?;
    // Print the same warnings about the log as a node's startup would.
    logging::start(Format::Plain, "warn").map_err(anyhow::Error::msg)?;
    if !dir.join("raft").is_dir() {
        bail!(
            "{}: no metadata log here; name a node's data directory with --data-dir",
            dir.display()
        );
    }
    let own = Identity::read(&*fs, dir)?;
    let _lock = lock(&*fs, dir)?;
    let image = image(dir)?;
    if image.index() == 0 {
        bail!(
            "{}: this node has no metadata yet, so it can't become the active controller",
            dir.display()
        );
    }
    let left_out = excluded_nodes(&image, own.node_id);
    if left_out.is_empty() {
        bail!("{}: this node is alone in its cluster: start it normally", dir.display());
    }
    let preview = Preview { node_id: own.node_id.0, metadata_index: image.index(), left_out };
    let mut out = io::stdout().lock();
    ignore_broken_pipe(match args.place.output {
        Output::Table => print_table(&mut out, &preview),
        Output::Json => print_json(&mut out, &preview),
    })?;
    if !args.yes
        && let Err(code) =
            tidelog_cli::confirm(dir, "Continue without these nodes?", "nothing was changed")
    {
        return Ok(code);
    }
    let goes_on =
        become_sole_voter(fs, dir, own, &image.without_others(own.node_id, random_uuid()));
    goes_on.context(
        "the recovery may be incomplete; run the command again before you start the node",
    )?;
    if args.place.output == Output::Table {
        ignore_broken_pipe(writeln!(
            out,
            "done: start this node, then start new nodes to replace the others\n\
             Until min.insync.replicas replicas are in sync, writes with acks=all fail and\n\
             consumers may miss the newest records. To serve clients before then, run\n\
             `tidelog config set min.insync.replicas=1`."
        ))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Makes a node the sole voter of the next generation, with `image` as its metadata. Returns its
/// new identity.
///
/// # Errors
/// If the metadata log is damaged, or I/O fails.
pub fn become_sole_voter(
    fs: Arc<dyn FileSystem>,
    dir: &Path,
    own: Identity,
    image: &MetadataImage,
) -> anyhow::Result<Identity> {
    let config = RaftConfig::sole_voter(own.raft_id, dir.join("raft").join("group-0"));
    // Open the log first, to report damage before anything is changed.
    let node = StoppedNode::open(config, Arc::clone(&fs))?;
    let generation =
        own.generation.checked_add(1).context("the cluster generation counter has overflowed")?;
    let own = Identity { generation, ..own };
    own.create(&*fs, dir)?;
    node.become_sole_voter(snapshot::encode(image))?;
    // Mark the directory last: a restored copy may vote only as the sole voter.
    copy_marker::mark(&*fs, dir)?;
    Ok(own)
}

/// Takes the same directory lock as a node's startup.
fn lock(fs: &dyn FileSystem, dir: &Path) -> anyhow::Result<Box<dyn Send + Sync>> {
    fs.lock(&dir.join("raft")).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => DiskError::Locked { path: dir.to_owned() }.into(),
        _ => anyhow::Error::new(error).context(format!("cannot lock {}", dir.display())),
    })
}

/// Returns all registered brokers except this node.
fn excluded_nodes(image: &MetadataImage, me: BrokerId) -> Vec<ExcludedNode> {
    let others = image.cluster().brokers().filter(|broker| broker.broker_id != me);
    let others = others.map(|broker| {
        let (node_id, endpoint) = (broker.broker_id, broker.endpoints.first());
        let partitions = image.topics().iter().flat_map(|topic| topic.partitions());
        let partitions = partitions.map(|(_, partition)| partition);
        let only_there =
            partitions.filter(|it| is_complete_on(it, node_id) && !is_complete_on(it, me));
        ExcludedNode {
            node_id: node_id.0,
            address: endpoint.map(|at| format!("{}:{}", at.host, at.port)).unwrap_or_default(),
            partitions: only_there.count(),
        }
    });
    others.collect()
}

/// Returns whether a broker has every acknowledged record of a partition (it is in the ISR or ELR).
fn is_complete_on(partition: &PartitionRegistration, broker: BrokerId) -> bool {
    partition.isr.contains(&broker) || partition.elr.contains(&broker)
}

fn print_table(out: &mut impl Write, preview: &Preview) -> io::Result<()> {
    let Preview { node_id: me, metadata_index: index, left_out } = preview;
    let missing = format!("partitions that node {me} may lose records of");
    let mut rows = table(&["node.id", "address", &missing]);
    for node in left_out {
        let (node_id, partitions) = (node.node_id.to_string(), node.partitions.to_string());
        rows.add_row([node_id, node.address.clone(), partitions]);
    }
    writeln!(
        out,
        "The cluster will continue with node {me} alone, and without these \
         nodes:\n\n{rows}\n\nYou lose records that only they have, and changes of topics and \
         settings that did not\nreach node {me}, which has the metadata log up to index {index}. \
         If a removed node still runs,\nit stops serving as soon as it has contact with node \
         {me}."
    )
}
