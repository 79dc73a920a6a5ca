//! Checks which crates may depend on which, across every dependency table of every manifest.

use std::path::Path;

use cargo_metadata::{DependencyKind, MetadataCommand, Package};

/// A crate, the workspace crates that it may use, and the external crates from `EFFECTS` that it
/// may use.
struct Layer {
    name: &'static str,
    ours: &'static [&'static str],
    effects: &'static [&'static str],
}

/// The allowed dependencies of each crate. Consider the whole project's layering before changing
/// this table.
const LAYERS: &[Layer] = &[
    Layer { name: "types", ours: &[], effects: &[] },
    Layer { name: "protocol", ours: &["types"], effects: &[] },
    Layer { name: "balancer", ours: &["types"], effects: &[] },
    Layer { name: "metadata", ours: &["types", "balancer"], effects: &[] },
    Layer { name: "replica", ours: &["types"], effects: &[] },
    Layer { name: "remote", ours: &["types"], effects: &[] },
    Layer { name: "mirror", ours: &["types", "metadata"], effects: &[] },
    Layer { name: "coordinator", ours: &["types", "metadata"], effects: &[] },
    Layer { name: "base", ours: &[], effects: &["rustix", "libc"] },
    Layer { name: "journal", ours: &["base", "types"], effects: &["rustix", "libc"] },
    Layer { name: "wal", ours: &["base", "types", "journal"], effects: &["crossbeam", "libc"] },
    Layer {
        name: "raft",
        ours: &["base", "types", "journal"],
        effects: &["crossbeam", "tokio", "raft"],
    },
    Layer { name: "security", ours: &["base", "types"], effects: &[] },
    Layer {
        name: "net",
        ours: &["base", "types", "protocol", "security"],
        effects: &["tokio", "rustix", "socket2"],
    },
    Layer {
        name: "client",
        ours: &["base", "types", "protocol", "security"],
        effects: &["tokio", "rustix"],
    },
    Layer {
        name: "peers",
        ours: &["base", "types", "raft", "security"],
        effects: &["crossbeam", "tokio"],
    },
    Layer {
        name: "broker",
        ours: &[
            "base",
            "types",
            "protocol",
            "metadata",
            "replica",
            "remote",
            "mirror",
            "coordinator",
            "journal",
            "wal",
            "raft",
            "peers",
            "net",
            "security",
        ],
        effects: &["crossbeam", "tokio"],
    },
    Layer {
        name: "server",
        ours: &[
            "base",
            "types",
            "protocol",
            "metadata",
            "journal",
            "wal",
            "raft",
            "peers",
            "net",
            "broker",
            "bench",
            "admin",
            "cli",
            "console",
            "security",
            "records",
            "client",
            "registry",
            "coordinator",
        ],
        effects: &["tokio", "axum", "hyper", "clap", "rustix", "crossbeam"],
    },
    Layer {
        name: "bench",
        ours: &["base", "types", "protocol", "client", "security", "chart"],
        effects: &["tokio", "clap", "rustix", "rdkafka", "indicatif"],
    },
    Layer {
        name: "cli",
        ours: &[
            "base", "types", "protocol", "balancer", "client", "security", "admin", "records",
            "way-back",
        ],
        effects: &["tokio", "clap", "dialoguer", "indicatif", "rustix"],
    },
    Layer {
        name: "way-back",
        ours: &["types", "protocol", "mirror", "client", "admin"],
        effects: &["tokio"],
    },
    Layer {
        name: "admin",
        ours: &["base", "types", "protocol", "balancer", "client", "security"],
        effects: &["tokio"],
    },
    Layer {
        name: "records",
        ours: &["types", "protocol", "security", "client"],
        effects: &["tokio", "rustix"],
    },
    Layer {
        name: "registry",
        ours: &["base", "types", "protocol", "client", "records"],
        effects: &["tokio"],
    },
    Layer { name: "chart", ours: &[], effects: &[] },
    Layer {
        name: "console",
        ours: &["base", "protocol", "client", "admin", "chart", "records"],
        effects: &["tokio", "axum"],
    },
    Layer {
        name: "sim",
        ours: &[
            "base",
            "types",
            "protocol",
            "metadata",
            "replica",
            "remote",
            "coordinator",
            "journal",
            "wal",
            "raft",
            "peers",
            "broker",
        ],
        effects: &["tokio", "clap", "crossbeam", "libc"],
    },
];

/// The workspace crates that only a crate's tests may use, besides `testkit`.
const ONLY_IN_TESTS: &[(&str, &str)] = &[("peers", "journal"), ("bench", "net")];

/// Test and benchmark packages, which may depend on any crate.
const EXEMPT_PACKAGES: &[&str] = &["tidelog-tests", "tidelog-testkit", "tidelog-benches"];

/// External crates that provide a runtime, threads, sockets, files or a command line. Each name
/// also matches its family: `crossbeam` covers `crossbeam-channel`.
const EFFECTS: &[&str] = &[
    "async-std",
    "axum",
    "clap",
    "crossbeam",
    "dialoguer",
    "figment",
    "hyper",
    "indicatif",
    "libc",
    "mio",
    "nix",
    "raft",
    "rayon",
    "rdkafka",
    "rustix",
    "smol",
    "socket2",
    "tokio",
];

/// Returns the packages of the workspace at `root`, without resolving their dependencies.
pub fn read(root: &Path) -> Vec<Package> {
    MetadataCommand::new()
        .manifest_path(root.join("Cargo.toml"))
        .no_deps()
        .other_options(["--offline".to_owned()])
        .exec()
        .expect("cargo reads the manifests")
        .workspace_packages()
        .into_iter()
        .cloned()
        .collect()
}

/// Returns one message for each dependency that `LAYERS` doesn't allow.
pub fn check(packages: &[Package]) -> Vec<String> {
    let checked =
        packages.iter().filter(|package| !EXEMPT_PACKAGES.contains(&package.name.as_str()));
    checked.flat_map(check_package).collect()
}

fn check_package(package: &Package) -> Vec<String> {
    let name = package.name.as_str();
    let Some(layer) = LAYERS.iter().find(|layer| name.strip_prefix("tidelog-") == Some(layer.name))
    else {
        return vec![format!("{name}: not in the table of layers")];
    };
    let mut problems = Vec::new();
    for dependency in &package.dependencies {
        if !layer.allows(&dependency.name, dependency.kind) {
            let table = format!("{:?}", dependency.kind).to_lowercase();
            let on = &dependency.name;
            problems.push(format!("{name}: may not depend on {on} (a {table} dependency)"));
        }
    }
    problems
}

impl Layer {
    fn allows(&self, dependency: &str, kind: DependencyKind) -> bool {
        if let Some(ours) = dependency.strip_prefix("tidelog-") {
            // A crate may depend on itself to enable test features in its own tests.
            let in_tests = [self.name, "testkit"].contains(&ours)
                || ONLY_IN_TESTS.contains(&(self.name, ours));
            return (in_tests && kind == DependencyKind::Development) || self.ours.contains(&ours);
        }
        let Some(family) = EFFECTS.iter().find(|effect| is_family(dependency, effect)) else {
            return true;
        };
        self.effects.contains(family)
    }
}

fn is_family(dependency: &str, effect: &str) -> bool {
    dependency.strip_prefix(effect).is_some_and(|rest| rest.is_empty() || rest.starts_with('-'))
}
