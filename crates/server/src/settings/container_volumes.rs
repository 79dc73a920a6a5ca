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
    mount_points: Vec<PathBuf>,
    kafka_dirs: Vec<PathBuf>,
}

impl Volumes {
    /// Reads this process's mounts. `kafka_dirs` is the value of [`KAFKA_DIRS`].
    pub fn read(kafka_dirs: &str) -> Option<Volumes> {
        Some(Volumes::parse(&fs::read_to_string("/proc/self/mountinfo").ok()?, kafka_dirs))
    }

    fn parse(mounts: &str, kafka_dirs: &str) -> Volumes {
        let mount_point = |line: &str| match line.split(' ').nth(4).zip(line.split(' ').nth(5)) {
            Some((path, options)) if path != "/" && options.starts_with("rw") => {
                Some(unescape_path(path))
            }
            _ => None,
        };
        Volumes {
            mount_points: mounts.lines().filter_map(mount_point).collect(),
            kafka_dirs: kafka_dirs.split_whitespace().map(PathBuf::from).collect(),
        }
    }

    /// Moves the image's default directory onto such a volume, unless the default has data.
    pub fn redirect(&self, fallbacks: &mut [RawSetting]) {
        let Some(default) = fallbacks.iter_mut().rfind(|it| it.key == "log.dirs") else { return };
        let own = Path::new(&default.value);
        let has_data = Identity::exists(&StdFileSystem, own) || SecurityFiles::of(own).is_secure();
        if let Some((mount_point, dir)) = self.kafka_volume().filter(|_| !has_data) {
            default.value = dir.display().to_string();
            default.origin = Origin::Volume(mount_point.to_owned());
        }
    }

    /// Returns the mount point and the data directory of the first such volume.
    fn kafka_volume(&self) -> Option<(&Path, &Path)> {
        // These are mounted for other reasons.
        let is_general = |path: &Path| path == "/tmp" || Path::new("/var/lib").starts_with(path);
        self.kafka_dirs.iter().find_map(|dir| {
            let mut above = self.mount_points.iter().filter(|it| dir.starts_with(it));
            Some((above.find(|it| !is_general(it))?.as_path(), dir.as_path()))
        })
    }

    /// Describes how the data in `dir` could vanish with the container.
    fn risk(&self, dir: &Path, is_default: bool) -> Option<String> {
        let shown = dir.display();
        if !self.mount_points.iter().any(|it| dir.starts_with(it)) {
            return Some(format!(
                "{shown} is on no volume, so the records vanish with the container; mount one there"
            ));
        }
        let (unused, there) = self.kafka_volume().filter(|(_, it)| is_default && *it != dir)?;
        Some(format!(
            "the volume at {} is not used, because {shown} already has this node's data. Unless \
             that is a named volume too, stop the node, copy the data to {}, and set log.dirs",
            unused.display(),
            there.display()
        ))
    }
}

impl LoadedSettings {
    /// Warns if the records may vanish with the container.
    pub(super) fn warn_about_volumes(&mut self, volumes: &Volumes) {
        let Ok(dir) = self.settings.broker.data_dir() else { return };
        let origin = self.origin("log.dirs").clone();
        let is_default = matches!(&origin, Origin::Variable(name) if name.contains("_FALLBACK_"));
        let dir = dir.canonicalize().or_else(|_| std::path::absolute(&dir)).unwrap_or(dir);
        self.warnings
            .extend(volumes.risk(&dir, is_default).map(|text| Diagnostic { origin, text }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_at_kafkas_path_is_used_unless_the_default_directory_has_data() {
        let (above, kafka) = (tempfile::tempdir().unwrap(), "/var/lib/kafka/data");
        let own = above.path().canonicalize().unwrap().display().to_string();
        for (mount, has_data, expected, risk) in [
            ("/var/lib/kafka/data rw", false, kafka, None),
            ("/var/lib/kafka rw,relatime", false, kafka, None),
            ("/bitnami rw", false, "/bitnami/kafka/data", None),
            ("/var/lib/kafka/data ro", false, &own, None),
            ("/var/lib/kafka/database rw", false, &own, None),
            ("/var rw", false, &own, None),
            ("/tmp rw", false, &own, None),
            ("/bitnami/kafka rw", true, &own, Some("the volume at /bitnami/kafka is not used")),
        ] {
            if has_data {
                fs::write(above.path().join("identity"), "").unwrap();
            }
            let line = |mount: &str| format!("1 0 8:1 / {mount} - ext4 /dev/sda1 rw\n");
            let mounts = ["/ rw", &format!("{own} rw"), mount].map(line).concat();
            let volumes =
                Volumes::parse(&mounts, &format!("{kafka} /bitnami/kafka/data /tmp/logs"));
            let (key, value) = ("log.dirs".to_owned(), own.clone());
            let mut fallbacks = [RawSetting { key, value, origin: Origin::Default }];
            volumes.redirect(&mut fallbacks);
            assert_eq!(fallbacks[0].value, expected, "{mount}");
            let found = volumes.risk(Path::new(expected), true);
            assert_eq!(found.as_deref().and_then(|it| it.split(',').next()), risk, "{mount}");
            assert!(volumes.risk(Path::new("/data"), false).unwrap().contains("is on no volume"));
        }
    }
}
