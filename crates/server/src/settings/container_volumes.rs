//! Finds the volume that a container has at the path of one of Kafka's images.
//!
//! A user who swaps only the image keeps that mount. The node must use it, or its records would
//! vanish with the container.

use std::{
    fs,
    path::{Path, PathBuf},
};

use tidelog_journal::env::os_file_system::StdFileSystem;

use super::{Diagnostic, LoadedSettings, Origin, RawSetting, memory_detection::unescape_path};
use crate::data_dir::{identity::Identity, security_files::SecurityFiles};

/// The variable in which the image lists the data directories of Kafka's images.
pub const KAFKA_DIRS: &str = "TIDELOG_IMAGE_KAFKA_DIRS";

/// The writable mounts of a container.
pub struct Volumes {
    mounts: Vec<Mount>,
    kafka_dirs: Vec<PathBuf>,
}

struct Mount {
    path: PathBuf,
    /// Whether the engine has created it for the image's `VOLUME`. A new container gets a new one.
    is_anonymous: bool,
}

impl Volumes {
    /// Reads this process's mounts. `kafka_dirs` is the value of [`KAFKA_DIRS`].
    pub fn read(kafka_dirs: &str) -> Option<Volumes> {
        Some(Volumes::parse(&fs::read_to_string("/proc/self/mountinfo").ok()?, kafka_dirs))
    }

    fn parse(mounts: &str, kafka_dirs: &str) -> Volumes {
        let is_id = |name: &str| name.len() == 64 && name.bytes().all(|it| it.is_ascii_hexdigit());
        let mount = |line: &str| match Vec::from_iter(line.split(' '))[..] {
            [_, _, _, source, path, options, ..] if path != "/" && options.starts_with("rw") => {
                Some(Mount {
                    path: unescape_path(path),
                    is_anonymous: source.split('/').any(is_id),
                })
            }
            _ => None,
        };
        Volumes {
            mounts: mounts.lines().filter_map(mount).collect(),
            kafka_dirs: kafka_dirs.split_whitespace().map(PathBuf::from).collect(),
        }
    }

    /// Replaces the image's default directory, unless it has data. A directory with Tidelog's data
    /// comes first, then the user's volume for the default, and then one for Kafka's data.
    pub fn redirect(&self, fallbacks: &mut [RawSetting]) {
        let Some(default) = fallbacks.iter_mut().rfind(|it| it.key == "log.dirs") else { return };
        let own = Path::new(&default.value);
        let used = self.kafka_dirs_with_data().next();
        let chosen = used.map(|dir| (dir, dir)).or_else(|| self.kafka_volume_instead_of(own));
        if let Some((volume, dir)) = chosen.filter(|_| !has_data(own)) {
            default.value = dir.display().to_string();
            default.origin = Origin::Volume(volume.to_owned());
        }
    }

    fn kafka_dirs_with_data(&self) -> impl Iterator<Item = &Path> {
        // The user may have moved Tidelog's volume to a directory above.
        let candidates = self.kafka_dirs.iter().flat_map(|dir| dir.ancestors());
        candidates.filter(|dir| !is_general(dir) && has_data(dir))
    }

    /// Returns the mount point and the data directory of the first volume for Kafka's data, unless
    /// the user has mounted one for `own`.
    fn kafka_volume_instead_of(&self, own: &Path) -> Option<(&Path, &Path)> {
        let above =
            |dir: &Path| Vec::from_iter(self.mounts.iter().filter(|it| dir.starts_with(&it.path)));
        if above(own).iter().any(|it| !it.is_anonymous && !is_general(&it.path)) {
            return None;
        }
        self.kafka_dirs.iter().find_map(|dir| {
            let volume = above(dir).into_iter().find(|it| !is_general(&it.path))?;
            Some((volume.path.as_path(), dir.as_path()))
        })
    }

    /// Describes how the data in `dir` could vanish with the container.
    fn risk(&self, dir: &Path, is_default: bool) -> Option<String> {
        let shown = dir.display();
        if !self.mounts.iter().any(|it| dir.starts_with(&it.path)) {
            return Some(format!(
                "{shown} is on no volume, so the records vanish with the container; mount one there"
            ));
        }
        if let Some(other) = self.kafka_dirs_with_data().find(|it| is_default && *it != dir) {
            let other = other.display();
            return Some(format!("{other} has a node's data too; set log.dirs to choose one"));
        }
        let (unused, there) =
            self.kafka_volume_instead_of(dir).filter(|it| is_default && !dir.starts_with(it.0))?;
        Some(format!(
            "the volume at {} is not used, because {shown} already has this node's data. A new \
             container may lack that anonymous volume, so stop the node and move the data to {}",
            unused.display(),
            there.display()
        ))
    }
}

fn has_data(dir: &Path) -> bool {
    Identity::exists(&StdFileSystem, dir) || SecurityFiles::of(dir).is_secure()
}

/// Returns whether a directory may be mounted for other reasons than a broker's data.
fn is_general(path: &Path) -> bool {
    path == "/tmp" || Path::new("/var/lib").starts_with(path)
}

impl LoadedSettings {
    /// Warns if the records may vanish with the container.
    pub(super) fn warn_about_volumes(&mut self, volumes: &Volumes) {
        let Ok(dir) = self.settings.broker.data_dir() else { return };
        let origin = self.origin("log.dirs").clone();
        let is_default = matches!(&origin, Origin::Variable(name) if name.contains("_FALLBACK_"))
            || matches!(origin, Origin::Volume(_));
        let dir = dir.canonicalize().or_else(|_| std::path::absolute(&dir)).unwrap_or(dir);
        self.warnings
            .extend(volumes.risk(&dir, is_default).map(|text| Diagnostic { origin, text }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_with_data_comes_first_then_the_users_volume_and_then_kafkas() {
        const UNUSED: Option<&str> = Some("is not used");
        for (mounted, with_data, expected, risk) in [
            ("kafka/data rw", &[][..], "kafka/data", None),
            ("kafka rw,relatime", &[], "kafka/data", None),
            ("kafka/data ro", &[], "own", None),
            ("kafka/database rw", &[], "own", None),
            ("kafka rw;own rw", &[], "own", None),
            ("kafka rw", &["own"], "own", UNUSED),
            ("kafka rw", &["own", "kafka/data"], "own", Some("data too")),
            ("kafka rw;second rw", &["kafka", "second"], "kafka", Some("data too")),
            ("kafka rw;own rw", &["kafka/data"], "kafka/data", None),
            ("kafka rw;second rw", &["second"], "second", None),
            ("kafka rw", &["kafka"], "kafka", None),
            ("second ro", &["second"], "second", Some("is on no volume")),
        ] {
            let root = tempfile::tempdir().unwrap();
            let at = |name: &str| root.path().join(name).display().to_string();
            for dir in with_data {
                fs::create_dir_all(at(dir)).unwrap();
                fs::write(at(&format!("{dir}/identity")), "").unwrap();
            }
            let mut mounts = format!("1 0 8:1 /volumes/{:064}/_data {} rw\n", 1, at("own"));
            mounts.extend(mounted.split(';').map(|it| format!("1 0 8:1 /named {}\n", at(it))));
            let volumes =
                Volumes::parse(&mounts, &format!("{} {}", at("kafka/data"), at("second")));
            let (key, value) = ("log.dirs".to_owned(), at("own"));
            let mut fallbacks = [RawSetting { key, value, origin: Origin::Default }];
            volumes.redirect(&mut fallbacks);
            assert_eq!(fallbacks[0].value, at(expected), "{mounted}, {with_data:?}");
            let found = volumes.risk(Path::new(&at(expected)), true);
            let is_right = found.as_ref().zip(risk).map(|(found, part)| found.contains(part));
            assert!(is_right.unwrap_or(found.as_deref() == risk), "{mounted}: {found:?}");
        }
    }

    #[test]
    fn a_mount_for_all_temporary_files_is_no_volume_for_kafkas_data() {
        let volumes = Volumes::parse("1 0 0:1 / /tmp rw\n1 0 8:1 / /var rw", "/tmp/a /var/lib/a");
        assert_eq!(volumes.kafka_volume_instead_of(Path::new("/own")), None);
    }
}
