//! `tidelog cert new`: signs certificates with the CA that `--secure` created.

use std::{
    fs,
    path::{self, Path, PathBuf},
};

use anyhow::{Context as _, bail};
use clap::{ArgGroup, Args, Subcommand, value_parser};
use tidelog_journal::env::os_file_system::StdFileSystem;
use tidelog_types::{Principal, Secret};

use crate::{
    data_dir::{
        owner::reject_root,
        security_files::{
            INITIAL_USERS, NODE_KEYSTORE, NODE_NAME, SecurityFiles, VALIDITY_DAYS, keystore,
            truststore_properties, write_private,
        },
    },
    runtime::acquire_dir_and_ports::reject_foreign_dir,
};

/// The subcommands of `tidelog cert`.
#[derive(Debug, Subcommand)]
pub enum CertCommand {
    /// Signs a certificate for a node or a client, or renews one.
    New(NewCertificate),
}

/// Arguments of `tidelog cert new`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("holder").required(true))]
pub struct NewCertificate {
    /// Issue a node certificate; --out is the node's data directory. A running node applies a
    /// renewed certificate within seconds
    #[arg(long, group = "holder")]
    node: bool,
    /// Issue a client certificate, which authenticates as User:NAME on an SSL listener
    #[arg(long, value_name = "NAME", group = "holder")]
    client: Option<String>,
    /// A name or address at which clients reach the node; may be repeated. A renewed certificate
    /// keeps its hosts
    #[arg(long, value_name = "HOST", value_delimiter = ',', conflicts_with = "client")]
    host: Vec<String>,
    /// The directory that `tidelog serve --secure` created, which has the CA
    #[arg(long, value_name = "DIRECTORY", default_value = "./tidelog-data")]
    data_dir: PathBuf,
    /// Where to write; by default --data-dir for a node, and the current directory for a client
    #[arg(long, value_name = "DIRECTORY")]
    out: Option<PathBuf>,
    /// How many days the certificate is valid
    #[arg(
        long,
        value_name = "NUMBER",
        default_value_t = VALIDITY_DAYS,
        value_parser = value_parser!(u16).range(1..=3650)
    )]
    days: u16,
}

/// Writes the certificate, and returns what to tell the user.
///
/// # Errors
/// If there is no CA, a name is invalid, or a file can't be written.
pub fn run(args: &NewCertificate) -> anyhow::Result<String> {
    let issuer = SecurityFiles::of(&args.data_dir);
    match &args.client {
        Some(name) => {
            issue_client(&issuer, name, args.out.as_deref().unwrap_or(Path::new(".")), args.days)
        }
        None => issue_node(&issuer, args.out.as_ref().unwrap_or(&args.data_dir), args),
    }
}

fn issue_node(issuer: &SecurityFiles, dir: &Path, args: &NewCertificate) -> anyhow::Result<String> {
    reject_root(dir)?;
    let files = SecurityFiles::of(dir);
    let is_renewal = files.exist();
    if !files.is_secure() {
        reject_foreign_dir(&StdFileSystem, dir)?;
    }
    files.issue_node(issuer, &args.host, args.days)?;
    let mut next = match is_renewal {
        true => "a running node applies the new certificate without a restart".to_owned(),
        false => format!(
            "copy {0} to the node's machine, and start it with `tidelog serve --data-dir {0}`, its \
             --node-id, --advertise and cluster.seeds",
            dir.display()
        ),
    };
    if !is_renewal && files.path(INITIAL_USERS).exists() {
        let path = files.path(INITIAL_USERS);
        next += &format!("\n{} has the admin user's initial password", path.display());
    }
    let (path, hosts) = (files.path(NODE_KEYSTORE), files.hosts().join(", "));
    Ok(format!("wrote {} for {hosts}\n{next}\n", path.display()))
}

fn issue_client(
    issuer: &SecurityFiles,
    name: &str,
    dir: &Path,
    days: u16,
) -> anyhow::Result<String> {
    // The name becomes part of a file name, and of a subject that the mapping rule must match.
    if name.is_empty() || !name.chars().all(|c| c.is_ascii_alphanumeric() || "._-@".contains(c)) {
        bail!("--client {name:?}: expected letters, digits and . _ - @");
    }
    if name == NODE_NAME || Principal::user(name).is_anonymous() {
        bail!("--client {name}: this name is reserved; choose another");
    }
    let authority = issuer.authority()?;
    fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    let [pem, properties] =
        ["pem", "properties"].map(|end| dir.join(format!("client-{name}.{end}")));
    write_private(&pem, &keystore(&authority, name, &[], days)?)?;
    let text = format!(
        "security.protocol=SSL\nssl.keystore.type=PEM\nssl.keystore.location={}\n{}",
        path::absolute(&pem)?.display().to_string().replace('\\', "\\\\"),
        truststore_properties(&authority)
    );
    write_private(&properties, &Secret::new(text))?;
    Ok(format!(
        "wrote {} and {} for User:{name}\nthe client needs ACLs, and an SSL listener, as with \
         --listen SASL_SSL://:9092,SSL://:9094\n",
        pem.display(),
        properties.display()
    ))
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    /// Returns a directory as `serve --secure` leaves it before the node starts.
    fn secure_dir() -> TempDir {
        let dir = tempfile::tempdir().expect("a directory");
        SecurityFiles::of(dir.path()).create_first_node(&[]).expect("an empty directory");
        dir
    }

    fn arguments(issuer: &Path, out: &Path, client: Option<&str>, host: &[&str]) -> NewCertificate {
        NewCertificate {
            node: client.is_none(),
            client: client.map(str::to_owned),
            host: host.iter().map(|&host| host.to_owned()).collect(),
            data_dir: issuer.to_owned(),
            out: Some(out.to_owned()),
            days: 1,
        }
    }

    #[test]
    fn a_further_node_gets_no_ca_key_and_keeps_its_hosts_when_renewed() {
        let (first, second) = (secure_dir(), tempfile::tempdir().unwrap());
        for hosts in [&["kafka-2"][..], &["10.0.0.2"], &[]] {
            run(&arguments(first.path(), second.path(), None, hosts)).unwrap();
        }
        let files = SecurityFiles::of(second.path());
        assert_eq!(files.hosts(), ["10.0.0.2", "127.0.0.1", "::1", "kafka-2", "localhost"]);
        assert!(files.is_secure() && files.authority().is_err());
    }

    #[test]
    fn a_bad_request_says_what_to_do() {
        let (first, other, empty) = (secure_dir(), secure_dir(), tempfile::tempdir().unwrap());
        let [first, other, empty] = [first.path(), other.path(), empty.path()];
        for (args, expected) in [
            (arguments(first, empty, Some(NODE_NAME), &[]), "this name is reserved"),
            (arguments(first, empty, Some("../a"), &[]), "expected letters"),
            (arguments(first, empty, None, &["a b"]), "not a host name"),
            (arguments(first, other, None, &[]), "another CA"),
            (arguments(empty, empty, Some("alice"), &[]), "no CA; --data-dir must name"),
        ] {
            let error = format!("{:#}", run(&args).unwrap_err());
            assert!(error.contains(expected), "{error}");
        }
        assert_eq!(fs::read_dir(empty).unwrap().count(), 0);
    }
}
