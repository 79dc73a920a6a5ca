//! Reports the mistakes in the settings of the remote store.

use std::ffi::OsString;

use super::{Diagnostic, LoadedSettings};
use crate::remote_store::location::{CLOUDS, StoreLocation, URL};

impl LoadedSettings {
    /// Finds the store. It sends no request, because a node must start during the store's outage.
    pub(super) fn check_remote_store(&mut self, variables: &[(OsString, OsString)]) {
        match StoreLocation::read(&self.settings.broker, variables) {
            Ok(location) => self.remote_store = location,
            Err(problems) => {
                for (key, text) in problems {
                    self.problems.push(Diagnostic { origin: self.origin(key).clone(), text });
                }
                return;
            }
        }
        let url = self.settings.broker.remote_storage_url.trim();
        let is_set =
            |key: &str| self.settings.get(key).is_some_and(|it| !["", "false"].contains(&&*it));
        for cloud in CLOUDS.iter().filter(|cloud| !url.starts_with(cloud.scheme)) {
            let mut unused = self.origins.iter().filter(|(key, _)| key.starts_with(cloud.prefix));
            if let Some((key, origin)) = unused.find(|(key, _)| is_set(key)) {
                let scheme = cloud.scheme;
                let text =
                    format!("{key} has no effect, because {URL} doesn't start with {scheme}");
                self.warnings.push(Diagnostic { origin: origin.clone(), text });
            }
        }
    }

    /// Warns about a directory that doesn't exist. A node's startup doesn't check that, because a
    /// network volume may hang.
    pub(super) fn warn_about_missing_store_directory(&mut self) {
        if let Some(StoreLocation::Directory { path, .. }) = &self.remote_store
            && !path.is_dir()
        {
            let text = format!("{URL}: {} is not a directory; create or mount it", path.display());
            self.warnings.push(Diagnostic { origin: self.origin(URL).clone(), text });
        }
    }
}
