//! A session's settings from `NAME.properties`, and its connections to the source's brokers.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{BuildHasher as _, RandomState},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use kafka_protocol::messages::MetadataResponse;
use tidelog_broker::mirror::SourceError;
use tidelog_cli::BrokerArgs;
use tidelog_client::{
    ClientConfig, ClientSecurity, bootstrap_servers, operator_socket, request_builders::metadata_of,
};
use tidelog_metadata::control::mirrors::check_mirror_name;
use tidelog_security::text_file;
use tidelog_types::BrokerId;
use tokio::task::spawn_blocking;

use super::{
    FileSources, Result,
    connection::{Connection, error, malformed, try_join_requests},
};

/// The most brokers of a source. Each needs a connection.
const BROKERS_MAX: usize = 1000;
const HOST_BYTES_MAX: usize = 255;

/// A session with a source.
pub struct Session {
    settings: SessionSettings,
    /// The connection for the requests that any broker can serve.
    bootstrap: Option<Connection>,
    /// The advertised addresses in the last metadata.
    pub addresses: BTreeMap<BrokerId, String>,
    brokers: BTreeMap<BrokerId, Connection>,
    /// Once set, no closed connection is replaced, because a fetch must notice it.
    has_fetched: bool,
    /// Whether the last listing of all topics had the offsets topic.
    pub sees_offsets_topic: bool,
    /// Each topic's leaders in that listing. `None` stands for partitions without one.
    pub leaders: BTreeMap<Arc<str>, BTreeSet<Option<BrokerId>>>,
    /// The groups whose settings the user may not read. Each attempt would enter the audit log.
    pub denied_settings: BTreeSet<String>,
}

enum SessionSettings {
    /// A node reads the mirror's file at the first call.
    Unread {
        sources: FileSources,
        mirror: String,
    },
    Read(Arc<SourceFile>),
}

/// What a session's connections share.
pub(super) struct SourceFile {
    pub path: PathBuf,
    servers: Vec<String>,
    pub config: ClientConfig,
    /// The size of the responses in the current call.
    pub received_bytes: AtomicUsize,
}

impl Session {
    pub(super) fn new(sources: FileSources, mirror: &str) -> Session {
        Session::with(SessionSettings::Unread { sources, mirror: mirror.to_owned() })
    }

    /// Returns a session with the cluster that a command's flags name.
    pub fn of_command(args: &BrokerArgs, config: ClientConfig) -> Session {
        let path = args.command_config.clone().unwrap_or_else(|| "--command-config".into());
        let servers = args.bootstrap_servers.clone();
        let file = SourceFile { path, servers, config, received_bytes: 0.into() };
        Session::with(SessionSettings::Read(Arc::new(file)))
    }

    fn with(settings: SessionSettings) -> Session {
        Session {
            settings,
            bootstrap: None,
            addresses: BTreeMap::new(),
            brokers: BTreeMap::new(),
            has_fetched: false,
            sees_offsets_topic: false,
            leaders: BTreeMap::new(),
            denied_settings: BTreeSet::new(),
        }
    }

    /// Forgets the connections that have closed since the last call, as idle ones do.
    pub(super) fn begin_call(&mut self) -> &mut Session {
        if let SessionSettings::Read(file) = &self.settings {
            file.received_bytes.store(0, Ordering::Relaxed);
        }
        self.bootstrap.take_if(|connection| connection.is_closed());
        self.brokers.retain(|id, connection| {
            let is_current = self.addresses.get(id) == Some(&connection.server);
            self.has_fetched || (is_current && !connection.is_closed())
        });
        self
    }

    pub(super) async fn any_broker(&mut self) -> Result<Connection> {
        if let Some(connection) = &self.bootstrap {
            return Ok(connection.clone());
        }
        let file = self.file().await?;
        let connection = Connection::open(&file, file.servers.clone(), None).await?;
        Ok(self.bootstrap.insert(connection).clone())
    }

    /// Requests the metadata of these topics, or of all, and stores the brokers' addresses.
    pub(super) async fn metadata(&mut self, topics: Option<&[String]>) -> Result<MetadataResponse> {
        let metadata = self.any_broker().await?.call(&metadata_of(topics)).await?;
        if !(1..=BROKERS_MAX).contains(&metadata.brokers.len()) {
            return Err(malformed(format!("a list of {} brokers", metadata.brokers.len())));
        }
        self.addresses.clear();
        for broker in &metadata.brokers {
            let address = format!("{}:{}", broker.host, broker.port);
            // An operator socket needs no login, so the source must not lead a node to one.
            if operator_socket(&address).is_some() || broker.host.len() > HOST_BYTES_MAX {
                return Err(malformed(format!("the broker address {address}")));
            }
            self.addresses.insert(BrokerId(broker.node_id.0), address);
        }
        Ok(metadata)
    }

    /// Returns a connection to each of these distinct brokers, in their order.
    pub(super) async fn brokers(&mut self, ids: &[BrokerId]) -> Result<Vec<Connection>> {
        if ids.iter().any(|id| !self.addresses.contains_key(id)) {
            self.metadata(Some(&[])).await?;
        }
        let (file, mut opening) = (self.file().await?, Vec::new());
        let missing = Vec::from_iter(ids.iter().filter(|id| !self.brokers.contains_key(id)));
        for id in &missing {
            let unknown = || error(format!("the source's broker {id} is offline; start it"));
            let address = self.addresses.get(id).ok_or_else(unknown)?;
            opening.push(Connection::open(&file, vec![address.clone()], Some(**id)));
        }
        self.brokers.extend(missing.into_iter().copied().zip(try_join_requests(opening).await?));
        Ok(ids.iter().map(|id| self.brokers[id].clone()).collect())
    }

    /// Returns the connection for fetches from this leader, which is the same in each call.
    pub(super) async fn leader(&mut self, id: BrokerId) -> Result<Connection> {
        let connection = self.brokers(&[id]).await?.remove(0);
        (self.has_fetched, self.bootstrap) = (true, None);
        Ok(connection)
    }

    async fn file(&mut self) -> Result<Arc<SourceFile>> {
        let (sources, mirror) = match &self.settings {
            SessionSettings::Read(file) => return Ok(Arc::clone(file)),
            SessionSettings::Unread { sources, mirror } => (sources, mirror),
        };
        check_mirror_name(mirror).map_err(error)?;
        let FileSources { dir, node_id, config } = sources.clone();
        let path = dir.join(format!("{mirror}.properties"));
        let read = spawn_blocking(move || {
            SourceFile::read(&path, config).map_err(|problem| {
                error(format!("{} on node {node_id}: {problem}", path.display()))
            })
        });
        let file = Arc::new(read.await.map_err(|cause| SourceError(cause.to_string()))??);
        self.settings = SessionSettings::Read(Arc::clone(&file));
        Ok(file)
    }
}

impl SourceFile {
    /// Blocks. An error never quotes a value.
    fn read(path: &Path, config: ClientConfig) -> std::result::Result<SourceFile, String> {
        let text = text_file::read_lossy(path).map_err(|cause| {
            format!(
                "{cause}; every node needs this file in its mirror.sources.dir, with the source's \
                 bootstrap.servers and a client's security settings"
            )
        })?;
        let config = ClientConfig { security: ClientSecurity::parse(&text)?, ..config };
        let mut servers = bootstrap_servers(&text)?;
        // A broker that is cut off from its cluster has outdated metadata, so sessions take turns.
        let first = RandomState::new().hash_one(()) as usize % servers.len();
        servers.rotate_left(first);
        Ok(SourceFile { path: path.to_owned(), servers, config, received_bytes: 0.into() })
    }
}
