//! Acquires the resources that a node needs exclusively: its data directory and its ports.

use std::{fs::File, io, path::Path, sync::Arc};

use anyhow::{Context as _, bail};
use prometheus::Registry;
use tidelog_broker::NodeSettings;
use tidelog_journal::env::{FileSystem, os_file_system::StdFileSystem};
use tidelog_net::limits::DescriptorLimits;
use tidelog_types::{BrokerId, OPERATOR_SOCKET};
use tracing::warn;

use crate::{
    bootstrap::host_name_check,
    data_dir::{
        identity::{self, Identity},
        owner::reject_root,
        permissions::close_directory,
        security_files::SECURED_FILE,
        wal_dir,
    },
    runtime::{listener_tls::ListenerTls, sockets::Sockets},
};

/// The subdirectory that is locked. The WAL locks the data directory itself, but the identity is
/// accessed before the WAL opens.
const LOCKED: &str = "raft";
/// Entries that mark a directory as a Tidelog data directory.
const DATA_DIR_ENTRIES: [&str; 5] = ["identity", LOCKED, SECURED_FILE, "wal", "topics"];
/// What an interrupted first start may leave without any of those entries.
const FIRST_START_FILES: [&str; 3] = [identity::NEXT_FILE, "secured.new", OPERATOR_SOCKET];
/// The maximum number of foreign files that an error message lists.
const NAMED_MAX: usize = 3;

/// A locked data directory and bound ports.
pub struct ExclusiveResources {
    /// Keeps a second process out of the directory until the lock is dropped.
    pub lock: Box<dyn Send + Sync>,
    /// The identity stored in the directory; `None` for a new directory.
    pub known: Option<Identity>,
    /// The bound sockets.
    pub sockets: Sockets,
}

impl ExclusiveResources {
    /// Binds the ports and locks the directory. Ports are bound before anything is created or
    /// recovered, so a port conflict fails at once and leaves no directory behind, and clients wait
    /// in the listen backlog.
    ///
    /// # Errors
    /// If another process holds a port or the directory, or the directory belongs to another node.
    pub fn acquire(
        settings: &NodeSettings,
        tls: &ListenerTls,
        fs: &dyn FileSystem,
        dir: &Path,
        registry: &Registry,
        connection_slots: DescriptorLimits,
    ) -> anyhow::Result<ExclusiveResources> {
        let lock = || lock(fs, dir).context("log.dirs (--data-dir)");
        // If the node was started twice, both the ports and the directory are taken. The
        // directory's error is clearer, so check it first.
        let locked = if dir.join(LOCKED).exists() { Some(lock()?) } else { None };
        let mut sockets = Sockets::bind(settings, tls, registry, connection_slots)?;
        let lock = locked.map_or_else(lock, Ok)?;
        let known = Identity::find(fs, dir, BrokerId(settings.broker.node_id))?;
        wal_dir::check(fs, &settings.broker, dir)?;
        let listening = sockets.nodes.as_ref().map(|nodes| nodes.addresses.listening);
        host_name_check::check(&settings.broker, listening, known.is_none())?;
        close_to_other_users(settings, dir);
        if settings.has_security() && !settings.broker.is_only_controller() {
            sockets.bind_operator(dir);
        }
        Ok(ExclusiveResources { lock, known, sockets })
    }
}

/// Closes the data directory and `wal.dir`. The metadata has the SCRAM keys, so it is closed even
/// in a data directory that users share.
fn close_to_other_users(settings: &NodeSettings, dir: &Path) {
    for dir in [dir.to_owned(), dir.join(LOCKED)].into_iter().chain(settings.broker.wal_dir()) {
        // Without security settings, local users can read everything through a listener anyway.
        if let Err(error) = close_directory(&dir)
            && settings.has_security()
        {
            warn!(
                dir = %dir.display(), %error,
                "all local users can read the node's files: run `chmod o=` on this directory"
            );
        }
    }
}

/// Rejects a data directory path that must be a mistake: a regular file, an Apache Kafka directory,
/// or a directory with foreign files and no Tidelog data.
///
/// # Errors
/// Describes what the path holds.
pub fn reject_foreign_dir(fs: &dyn FileSystem, dir: &Path) -> anyhow::Result<()> {
    let there = dir.ancestors().find(|path| path.exists());
    if let Some(file) = there.filter(|path| !path.is_dir()) {
        bail!("{}: not a directory", file.display());
    }
    identity::reject_kafka_dir(fs, dir)?;
    // An unreadable directory fails later, when it is opened.
    let files = fs.list(dir).unwrap_or_default();
    let names = files.iter().filter_map(|path| path.file_name());
    let names: Vec<_> = names.map(|name| name.to_string_lossy()).collect();
    if names.iter().any(|name| DATA_DIR_ENTRIES.contains(&&**name)) {
        return Ok(());
    }
    // Ignore hidden files and `lost+found`, which desktops and file systems create.
    let is_ignored = |name: &str| {
        name.starts_with('.') || name == "lost+found" || FIRST_START_FILES.contains(&name)
    };
    let others = names.iter().filter(|name| !is_ignored(name));
    let mut others: Vec<&str> = others.map(|name| &**name).collect();
    if others.len() > NAMED_MAX {
        others.truncate(NAMED_MAX);
        others.push("...");
    }
    if !others.is_empty() {
        bail!(
            "{}: holds other files ({}) and no Tidelog data; name a new or an empty directory",
            dir.display(),
            others.join(", ")
        );
    }
    Ok(())
}

/// Returns whether a process holds the lock of a data directory.
pub fn is_in_use(fs: &dyn FileSystem, dir: &Path) -> bool {
    fs.lock(&dir.join(LOCKED)).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
}

/// Blocks until no process holds the lock of a data directory.
///
/// # Errors
/// If the lock exists, but can't be taken.
pub fn wait_until_unused(dir: &Path) -> io::Result<()> {
    match File::open(dir.join(LOCKED)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        opened => opened?.lock(),
    }
}

/// Creates a data directory if it is missing, and locks it until the result is dropped.
///
/// # Errors
/// If another process holds the lock, or this user can't or shouldn't write to the directory.
pub fn lock(fs: &dyn FileSystem, dir: &Path) -> anyhow::Result<Box<dyn Send + Sync>> {
    reject_root(dir)?;
    let locked = dir.join(LOCKED);
    let verb = if dir.exists() { "write to" } else { "create" };
    fs.create_dir_all(&locked).with_context(|| format!("cannot {verb} {}", dir.display()))?;
    fs.lock(&locked).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => {
            anyhow::anyhow!(
                "{}: in use by another tidelog process; stop it, or choose another directory",
                dir.display()
            )
        }
        _ => anyhow::Error::new(error).context(format!("cannot lock {}", dir.display())),
    })
}

/// Returns the file system for the node's files.
///
/// # Errors
/// Only in test builds, if `TIDELOG_TEST_FILE_SYSTEM` has an unknown value.
#[cfg(not(feature = "power-loss"))]
pub fn file_system() -> anyhow::Result<Arc<dyn FileSystem>> {
    Ok(Arc::new(StdFileSystem))
}

/// Returns the file system for the node's files. Test builds may hold writes back until they are
/// synced, so that killing the process simulates a power loss.
///
/// # Errors
/// If `TIDELOG_TEST_FILE_SYSTEM` has an unknown value.
#[cfg(feature = "power-loss")]
pub fn file_system() -> anyhow::Result<Arc<dyn FileSystem>> {
    use tidelog_journal::env::power_loss_fs::HeldFileSystem;

    match std::env::var("TIDELOG_TEST_FILE_SYSTEM").as_deref() {
        Ok("power-loss") => {
            tracing::info!(
                "the file system holds writes back until they are synced: for tests only"
            );
            let held = match std::env::var_os("TIDELOG_TEST_HANGS_WHILE_LOCKED") {
                Some(file) => HeldFileSystem::hanging_while_locked(file.into()),
                None => HeldFileSystem::new(),
            };
            Ok(Arc::new(held))
        }
        Ok(other) => bail!("TIDELOG_TEST_FILE_SYSTEM={other:?}: expected power-loss"),
        Err(_) => Ok(Arc::new(StdFileSystem)),
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener as StdListener;

    use super::*;

    fn settings(dir: &Path, listener: &str, admin: &str) -> NodeSettings {
        let mut settings = NodeSettings::default();
        let dir = dir.display().to_string();
        for (key, value) in
            [("log.dirs", &*dir), ("listeners", listener), ("admin.listener", admin)]
        {
            settings.set(key, value).expect("valid");
        }
        settings
    }

    #[test]
    fn a_port_or_directory_in_use_is_reported_by_setting_and_flag_and_nothing_is_created() {
        let above = tempfile::tempdir().expect("a directory");
        let [first, second] = ["first", "second"].map(|name| above.path().join(name));
        let taken = StdListener::bind("127.0.0.1:0").expect("a port");
        let taken = taken.local_addr().expect("an address").to_string();
        let free = "127.0.0.1:0";
        let claim = |dir: &Path, listeners: &str, admin: &str| {
            let mut settings = settings(dir, listeners, admin);
            if listeners.contains("CONTROLLER") {
                settings.set("cluster.seeds", "127.0.0.1:1,127.0.0.1:2").expect("valid");
            }
            let registry = Registry::new();
            let connection_slots = DescriptorLimits::default();
            let claimed = ExclusiveResources::acquire(
                &settings,
                &ListenerTls::default(),
                &StdFileSystem,
                dir,
                &registry,
                connection_slots,
            );
            claimed.map_err(|error| format!("{error:#}"))
        };
        let [client, taken_client] = [free, &taken].map(|at| format!("PLAINTEXT://{at}"));
        let taken_node = format!("{client},CONTROLLER://{taken}");
        let _first = claim(&first, &client, free).expect("all of it is free");
        let in_use = format!("{}: in use by another tidelog process", first.display());
        assert!(is_in_use(&StdFileSystem, &first) && !is_in_use(&StdFileSystem, &second));
        for (dir, listeners, admin, named, said) in [
            (&second, &taken_client, free, "listeners (--listen): ", "cannot listen on 127.0.0.1:"),
            (&second, &client, &*taken, "admin.listener (--admin): ", "cannot listen on 127.0."),
            (&second, &taken_node, free, "CONTROLLER for other nodes (to use ", "another address"),
            (&first, &taken_client, free, "log.dirs (--data-dir): ", &*in_use),
        ] {
            let refused = claim(dir, listeners, admin).err().expect(named);
            assert!(refused.starts_with(&format!("{named}{said}")), "{refused}");
            let remedy = named.split(['(', ')']).nth(1).expect("a flag, or how to set it");
            let remedy = format!("has that port; choose another with {remedy} HOST:PORT");
            let has_flag = named.contains("--listen") || named.contains("--admin");
            assert_eq!(refused.ends_with(&remedy), has_flag, "{refused}");
            assert!(!second.exists(), "{refused}");
        }
        claim(&second, &client, free).expect("the next start finds nothing in its way");
    }

    #[test]
    fn a_data_directory_must_be_empty_or_hold_tidelog_data() {
        let above = tempfile::tempdir().expect("a directory");
        let dir = above.path().join("data");
        let refused = |dir: &Path| {
            let refused = reject_foreign_dir(&StdFileSystem, dir).err()?;
            Some(refused.to_string().replace(&above.path().display().to_string(), "ABOVE"))
        };
        assert_eq!(refused(&dir), None, "it is made");
        for (name, expected) in [
            (".hidden", None),
            ("lost+found", None),
            ("operator.sock", None),
            ("b", Some("(b)")),
            ("a", Some("(a, b)")),
            ("c", Some("(a, b, c)")),
            ("d", Some("(a, b, c, ...)")),
            ("identity", None),
        ] {
            std::fs::create_dir_all(dir.join(name)).expect("a directory");
            let expected = expected.map(|names| {
                format!(
                    "ABOVE/data: holds other files {names} and no Tidelog data; name a new or \
                     an empty directory"
                )
            });
            assert_eq!(refused(&dir), expected, "{name}");
        }
        let file = above.path().join("orders.txt");
        std::fs::write(&file, "").expect("a file");
        for path in [&file, &file.join("below")] {
            assert_eq!(refused(path).as_deref(), Some("ABOVE/orders.txt: not a directory"));
        }
    }
}
