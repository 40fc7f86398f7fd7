//! Reloads the configuration on SIGHUP.
//!
//! Subscribers apply the keys that can change at run time. Every other changed key is logged as needing a restart. An invalid
//! file changes nothing.

use super::file::{File, load};
use super::keys::Keys;
use super::log::LogConfig;
use super::problem::ConfigError;
use super::secret::process_env;
use crate::env::Env;
use crate::{process, warnings};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

/// A configuration, and where it came from.
pub struct Loaded<T> {
    pub config: T,
    path: PathBuf,
    keys: Keys,
}

/// The keys whose values differ, excluding the `reloadable` keys, which need no restart.
fn keys_needing_restart<'a>(old: &'a Keys, new: &'a Keys, reloadable: &[&str]) -> Vec<&'a str> {
    let mut names: Vec<&str> = old.keys().chain(new.keys()).map(String::as_str).collect();
    names.sort_unstable();
    names.dedup();
    names.retain(|name| !reloadable.contains(name) && old.get(*name) != new.get(*name));
    names
}

#[expect(private_bounds, reason = "only the files of the two daemons are loaded")]
impl<T: File> Loaded<T> {
    pub(super) fn read(path: &Path) -> Result<Self, ConfigError> {
        let (mut config, keys): (T, _) = load(path, &process_env)?;
        config.fit_memory(process::memory_limit(), &keys);
        Ok(Self { config, path: path.into(), keys })
    }

    /// Whether the file or a variable sets `key`.
    pub fn is_set(&self, key: &str) -> bool {
        self.keys.contains_key(key)
    }

    /// Reloads the file at each SIGHUP, and publishes the latest configuration and its warnings. `log` applies the new log settings.
    pub fn follow<E: std::error::Error + Send>(
        self,
        env: &Env,
        log: impl Fn(&LogConfig) -> Result<(), E> + Send + Sync + 'static,
    ) -> watch::Receiver<Arc<T>> {
        warnings::set("configuration", self.config.warnings());
        let (sender, receiver) = watch::channel(Arc::new(self.config));
        let mut hangups = match signal(SignalKind::hangup()) {
            Ok(hangups) => hangups,
            Err(error) => {
                tracing::warn!(%error, "cannot install the SIGHUP handler; configuration changes need a restart");
                return receiver;
            }
        };
        let (path, mut keys) = (self.path, self.keys);
        env.spawn("configuration", async move {
            while hangups.recv().await.is_some() {
                let reloaded = match Self::read(&path) {
                    Ok(reloaded) => reloaded,
                    Err(error) => {
                        tracing::error!(%error, "cannot reload the configuration; keeping the current one");
                        continue;
                    }
                };
                for key in keys_needing_restart(&keys, &reloaded.keys, T::RELOADABLE) {
                    tracing::warn!(
                        key,
                        "this configuration key has changed and needs a restart to take effect"
                    );
                }
                keys = reloaded.keys;
                warnings::set("configuration", reloaded.config.warnings());
                if let Err(error) = log(reloaded.config.log()) {
                    tracing::error!(%error, "cannot change the log level; keeping the current one");
                }
                sender.send_replace(Arc::new(reloaded.config));
                tracing::info!(path = %path.display(), "configuration reloaded");
            }
        });
        receiver
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Secret;

    #[test]
    fn only_changed_keys_that_cannot_be_reloaded_need_a_restart() {
        let keys = |pairs: &[(&str, &str)]| -> Keys {
            pairs.iter().map(|(key, value)| ((*key).to_owned(), Secret::new(*value))).collect()
        };
        let old = keys(&[("a", "1"), ("gone", "1"), ("log.level", "info"), ("same", "x")]);
        let new = keys(&[("a", "2"), ("log.level", "debug"), ("new", "1"), ("same", "x")]);
        assert_eq!(keys_needing_restart(&old, &new, &["log.level"]), ["a", "gone", "new"]);
    }
}
