//! The certificates and credentials that `--secure` keeps in a data directory.
//!
//! A marker is written first, and then the folder `security/` appears with one rename. Either makes
//! the directory secure for good, so an interrupted start or a lost folder never opens the node.

use std::{
    collections::BTreeSet,
    fs::{self, DirBuilder, File},
    io::{self, Write as _},
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _},
    path::{self, Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, bail};
use tidelog_journal::env::os_file_system::StdFileSystem;
use tidelog_security::{
    sasl::generate_password,
    tls::{CertificateAuthority, IssuedCertificate, certificate_hosts},
};
use tidelog_types::Secret;

use crate::{data_dir::identity::Identity, runtime::acquire_dir_and_ports::lock};

/// The first user, who is a super user.
pub const ADMIN: &str = "admin";
/// The common name of all nodes' certificates, so that a new node changes no setting of the others.
pub const NODE_NAME: &str = "tidelog-node";
/// How many days a certificate is valid by default.
pub const VALIDITY_DAYS: u16 = 730;

/// The file beside the folder that marks a data directory as secure.
pub const SECURED_FILE: &str = "secured";
const SECURED_TEXT: &str = "This node starts only with TLS, logins and ACLs. To configure security \
                           yourself,\ndelete this file and rename the folder security.\n";
const FOLDER: &str = "security";
/// The CA's certificate.
pub const CA_CERTIFICATE: &str = "ca.pem";
const CA_KEY: &str = "ca.key";
/// The node's key and certificate. They share a file, so that one rename renews both.
pub const NODE_KEYSTORE: &str = "node.pem";
/// The value of `sasl.scram.initial.users`.
pub const INITIAL_USERS: &str = "initial-users";
/// The admin's settings for Java clients and for Tidelog's commands.
pub const CLIENT_PROPERTIES: &str = "client.properties";
/// The admin's settings for librdkafka and kcat.
pub const LIBRDKAFKA_PROPERTIES: &str = "librdkafka.properties";
const LOOPBACK: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// The security files of one data directory, which may not exist yet.
#[derive(Debug, Clone)]
pub struct SecurityFiles {
    data_dir: PathBuf,
}

/// The name and the text of a file.
type NewFile = (&'static str, Secret);

impl SecurityFiles {
    /// Returns the files of a data directory.
    pub fn of(data_dir: impl Into<PathBuf>) -> SecurityFiles {
        SecurityFiles { data_dir: data_dir.into() }
    }

    /// Returns the path of a file in the folder.
    pub fn path(&self, name: &str) -> PathBuf {
        self.data_dir.join(FOLDER).join(name)
    }

    /// Returns whether the directory was ever set up as secure.
    pub fn is_secure(&self) -> bool {
        self.data_dir.join(SECURED_FILE).exists() || self.path(NODE_KEYSTORE).exists()
    }

    /// Returns whether the folder exists.
    pub fn exist(&self) -> bool {
        self.data_dir.join(FOLDER).exists()
    }

    /// Creates a CA, a certificate for `hosts` and the first user.
    ///
    /// # Errors
    /// If the directory has been used or is in use, or a file can't be written.
    pub fn create_first_node(&self, hosts: &[String]) -> anyhow::Result<()> {
        let (authority, password) =
            (CertificateAuthority::generate("Tidelog CA")?, generate_password());
        let password = password.expose();
        let users = ["SCRAM-SHA-256", "SCRAM-SHA-512"]
            .map(|mechanism| format!("{mechanism}=[name={ADMIN},password={password}]\n"));
        let java = format!(
            "security.protocol=SASL_SSL\nsasl.mechanism=SCRAM-SHA-512\n\
             sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required \
             username=\"{ADMIN}\" password=\"{password}\";\n{}",
            truststore_properties(&authority)
        );
        let librdkafka = format!(
            "security.protocol=SASL_SSL\nsasl.mechanism=SCRAM-SHA-512\nsasl.username={ADMIN}\n\
             sasl.password={password}\nssl.ca.location={}\n",
            path::absolute(self.path(CA_CERTIFICATE))?.display()
        );
        self.create(&[
            (CA_CERTIFICATE, Secret::new(authority.certificate_pem())),
            (CA_KEY, authority.key_pem()),
            (NODE_KEYSTORE, node_keystore(&authority, hosts, VALIDITY_DAYS)?),
            (INITIAL_USERS, Secret::new(users.concat())),
            (CLIENT_PROPERTIES, Secret::new(java)),
            (LIBRDKAFKA_PROPERTIES, Secret::new(librdkafka)),
        ])
    }

    /// Gives this directory a certificate from the CA in `issuer`. If it has one, the new one
    /// replaces it and keeps its hosts.
    ///
    /// # Errors
    /// If the directory belongs to an open node or to another CA, or a file can't be written.
    pub fn issue_node(
        &self,
        issuer: &SecurityFiles,
        hosts: &[String],
        days: u16,
    ) -> anyhow::Result<()> {
        let authority = issuer.authority()?;
        if !self.exist() {
            let mut files = vec![
                (CA_CERTIFICATE, Secret::new(authority.certificate_pem())),
                (NODE_KEYSTORE, node_keystore(&authority, hosts, days)?),
            ];
            // Any node may be the controller that creates the first user.
            files.extend(issuer.read(INITIAL_USERS).ok().map(|users| (INITIAL_USERS, users)));
            return self.create(&files);
        }
        if !self.read(CA_CERTIFICATE)?.expose().contains(authority.certificate_pem().trim()) {
            let path = self.path(CA_CERTIFICATE);
            bail!("{}: belongs to another CA; a new node needs an empty directory", path.display());
        }
        let keystore = node_keystore(&authority, &[hosts, &self.hosts()].concat(), days)?;
        write_private(&self.path(NODE_KEYSTORE), &keystore)
    }

    /// Returns the hosts that the node's certificate names.
    pub fn hosts(&self) -> Vec<String> {
        self.read(NODE_KEYSTORE).map(|pem| certificate_hosts(pem.expose())).unwrap_or_default()
    }

    /// Loads the CA, whose key only the first node's directory has.
    ///
    /// # Errors
    /// If its files are missing or unusable.
    pub fn authority(&self) -> anyhow::Result<CertificateAuthority> {
        let key = self.read(CA_KEY).context(
            "no CA; --data-dir must name the directory that `tidelog serve --secure` created",
        )?;
        let loaded = CertificateAuthority::load(self.read(CA_CERTIFICATE)?.expose(), &key);
        loaded.with_context(|| self.path(CA_KEY).display().to_string())
    }

    fn read(&self, name: &str) -> anyhow::Result<Secret> {
        let path = self.path(name);
        fs::read_to_string(&path).map(Secret::new).with_context(|| path.display().to_string())
    }

    fn create(&self, files: &[NewFile]) -> anyhow::Result<()> {
        let (dir, folder) = (&self.data_dir, self.data_dir.join(FOLDER));
        match (Identity::exists(&StdFileSystem, dir), self.is_secure()) {
            (true, true) => bail!(
                "{} is missing, and this node doesn't start without security; restore it from a \
                 backup",
                folder.display()
            ),
            (true, false) => bail!(
                "{}: this node was not created with --secure; choose an empty directory, or see \
                 docs/operations/security.md for how to secure a running cluster",
                dir.display()
            ),
            (false, _) => {}
        }
        let _lock = lock(&StdFileSystem, dir)?;
        write_private(&dir.join(SECURED_FILE), &Secret::new(SECURED_TEXT))?;
        let unfinished = temporary(&folder);
        let cannot_create = || format!("cannot create {}", folder.display());
        ignore_missing(fs::remove_dir_all(&unfinished)).with_context(cannot_create)?;
        DirBuilder::new().mode(0o700).create(&unfinished).with_context(cannot_create)?;
        for (name, text) in files {
            write_private(&unfinished.join(name), text)?;
        }
        rename_durably(&unfinished, &folder).with_context(cannot_create)
    }
}

/// Returns the properties with which a Java client trusts the CA. They name no file, so they work
/// on any machine.
pub fn truststore_properties(authority: &CertificateAuthority) -> String {
    let lines: Vec<&str> = authority.certificate_pem().lines().collect();
    format!("ssl.truststore.type=PEM\nssl.truststore.certificates={}\n", lines.join("\\n\\\n  "))
}

/// Returns a PEM keystore: a new key, followed by its certificate.
///
/// # Errors
/// If the name or a host is invalid.
pub fn keystore(
    authority: &CertificateAuthority,
    name: &str,
    hosts: &[&str],
    days: u16,
) -> anyhow::Result<Secret> {
    let validity = Duration::from_hours(24 * u64::from(days));
    let IssuedCertificate { certificate_pem, key_pem } = authority.issue(name, hosts, validity)?;
    Ok(Secret::new(format!("{}{certificate_pem}", key_pem.expose())))
}

fn node_keystore(
    authority: &CertificateAuthority,
    hosts: &[String],
    days: u16,
) -> anyhow::Result<Secret> {
    let hosts: BTreeSet<&str> = hosts.iter().map(String::as_str).chain(LOOPBACK).collect();
    keystore(authority, NODE_NAME, &Vec::from_iter(hosts), days)
}

/// Replaces a file, atomically and durably, with one that only its owner can read.
///
/// # Errors
/// If a file system operation fails.
pub fn write_private(path: &Path, text: &Secret) -> anyhow::Result<()> {
    let write = || {
        let unfinished = temporary(path);
        // An existing file would keep its mode.
        ignore_missing(fs::remove_file(&unfinished))?;
        let mut file =
            File::options().write(true).create_new(true).mode(0o600).open(&unfinished)?;
        file.write_all(text.expose().as_bytes())?;
        file.sync_all()?;
        rename_durably(&unfinished, path)
    };
    write().with_context(|| format!("cannot write {}", path.display()))
}

fn temporary(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".new");
    name.into()
}

fn rename_durably(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    File::open(
        path::absolute(to)?.parent().expect("a security file's path must have a parent directory"),
    )?
    .sync_all()
}

fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    result
        .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}
