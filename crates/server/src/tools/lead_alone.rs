//! `tidelog raft lead-alone`: lets a stopped node lead the metadata without the voters that are
//! lost for good.
//!
//! Two things change, each in one step that a power loss can't halve. First the generation in the
//! node's identity: from its next start on, nodes of an older one are refused. Only then its
//! metadata log, in which it is the only voter. In between it waits for the others as before, and
//! the command can be run again.

use std::{
    io::{self, Write},
    path::Path,
    process::ExitCode,
    sync::Arc,
};

use anyhow::{Context as _, bail};
use clap::Args;
use rustix::process::geteuid;
use serde_json::{Value, json};
use tidelog_journal::{
    env::{FileSystem, std::StdFileSystem},
    error::DiskError,
};
use tidelog_metadata::{MetadataImage, record::PartitionRegistration, snapshot};
use tidelog_raft::{RaftConfig, StoppedNode};
use tidelog_types::BrokerId;

use crate::{
    data_dir::{identity::Identity, original},
    monitoring::logging::{self, Format},
    tools::{
        accept_loss::{image, refuse_other_user},
        look::{Output, Where, done, print_json, table},
    },
};

/// Which node goes on.
#[derive(Debug, Args)]
pub struct LeadAlone {
    /// Which directory, and how to print.
    #[command(flatten)]
    place: Where,
    /// Don't ask for confirmation
    #[arg(long, short)]
    yes: bool,
}

/// A node without which the cluster goes on.
#[derive(Debug, PartialEq, Eq)]
struct LeftOut {
    node_id: BrokerId,
    /// Where clients or nodes found it.
    address: String,
    /// Partitions that it has in full and this node hasn't.
    partitions: usize,
}

/// Runs the command.
///
/// # Errors
/// When there is no metadata, the directory is another user's, a node runs over it, or it cannot be
/// read or written.
pub fn run(args: &LeadAlone) -> anyhow::Result<ExitCode> {
    let (dir, fs) = (&args.place.data_dir, Arc::new(StdFileSystem));
    refuse_other_user(dir, geteuid().as_raw())?;
    // What a start would say of the log, this one says too.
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
        bail!("{}: this node has no metadata yet, so it can't lead others", dir.display());
    }
    let left_out = left_out(&image, own.node_id);
    if left_out.is_empty() {
        bail!("{}: this node is alone in its cluster: start it as it is", dir.display());
    }
    let mut out = io::stdout().lock();
    done(match args.place.output {
        Output::Table => print_table(&mut out, own.node_id, image.index(), &left_out),
        Output::Json => print_json(&mut out, &to_json(own.node_id, image.index(), &left_out)),
    })?;
    if !args.yes
        && let Err(code) = tidelog_cli::ask("Go on without them?", "nothing was changed")
    {
        return Ok(code);
    }
    let goes_on = become_sole_voter(fs, dir, own, &image.without_others(own.node_id));
    goes_on.context("this may be half done; run the command again before you start the node")?;
    if args.place.output == Output::Table {
        done(writeln!(out, "done: start this node, then new ones in the place of the others"))?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Makes a node the sole voter of the next generation, with `image` as its metadata. Returns its
/// new identity.
///
/// # Errors
/// If its metadata log is damaged, or the file system refuses.
pub fn become_sole_voter(
    fs: Arc<dyn FileSystem>,
    dir: &Path,
    own: Identity,
    image: &MetadataImage,
) -> anyhow::Result<Identity> {
    let config = RaftConfig::sole_voter(own.raft_id, dir.join("raft").join("group-0"));
    // Damage is told before anything is changed.
    let node = StoppedNode::open(config, Arc::clone(&fs))?;
    let generation = own.generation.checked_add(1).context("no generation is left")?;
    let own = Identity { generation, ..own };
    own.create(&*fs, dir)?;
    node.become_sole_voter(snapshot::encode(image))?;
    // Last: a directory that was put back from a copy may vote only as the sole voter.
    original::mark(&*fs, dir)?;
    Ok(own)
}

/// As a start does it.
fn lock(fs: &dyn FileSystem, dir: &Path) -> anyhow::Result<Box<dyn Send + Sync>> {
    fs.lock(&dir.join("raft")).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => DiskError::Locked { path: dir.to_owned() }.into(),
        _ => anyhow::Error::new(error).context(format!("cannot lock {}", dir.display())),
    })
}

/// Everybody but this node.
fn left_out(image: &MetadataImage, me: BrokerId) -> Vec<LeftOut> {
    let others = image.cluster().brokers().filter(|broker| broker.broker_id != me);
    let others = others.map(|broker| {
        let (node_id, endpoint) = (broker.broker_id, broker.endpoints.first());
        let partitions = image.topics().iter().flat_map(|topic| topic.partitions());
        let partitions = partitions.map(|(_, partition)| partition);
        let only_there = partitions.filter(|it| is_whole(it, node_id) && !is_whole(it, me));
        LeftOut {
            node_id,
            address: endpoint.map(|at| format!("{}:{}", at.host, at.port)).unwrap_or_default(),
            partitions: only_there.count(),
        }
    });
    others.collect()
}

/// Whether a broker has every acknowledged record of a partition.
fn is_whole(partition: &PartitionRegistration, broker: BrokerId) -> bool {
    partition.isr.contains(&broker) || partition.elr.contains(&broker)
}

fn print_table(
    out: &mut impl Write,
    me: BrokerId,
    index: u64,
    left_out: &[LeftOut],
) -> io::Result<()> {
    let missing = format!("partitions that node {me} lacks");
    let mut rows = table(&["node.id", "address", &missing]);
    for node in left_out {
        let (node_id, partitions) = (node.node_id.to_string(), node.partitions.to_string());
        rows.add_row([node_id, node.address.clone(), partitions]);
    }
    writeln!(
        out,
        "The cluster will go on with node {me} alone, and without these nodes:\n\n{rows}\n\n\
         Lost are records that only they have, and changes of topics and settings that did not\n\
         reach node {me}, which has everything up to index {index}. If one of them still runs, it\n\
         stops serving when it meets node {me}."
    )
}

fn to_json(me: BrokerId, index: u64, left_out: &[LeftOut]) -> Value {
    let node = |node: &LeftOut| {
        json!({
            "node_id": node.node_id.0,
            "address": node.address,
            "partitions": node.partitions,
        })
    };
    json!({
        "node_id": me.0,
        "metadata_index": index,
        "left_out": left_out.iter().map(node).collect::<Vec<_>>(),
    })
}
