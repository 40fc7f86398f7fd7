//! How commands reach this machine's daemons without a gateway: through the files that they watch, and their own HTTP ports.

use crate::ctl::ConfigLocation;
use crate::http::{HttpClient, Limits};
use crate::instance::Instance;
use anyhow::{Context as _, anyhow};
use bytes::Bytes;
use hayloft_common::config::Secret;
use hayloft_common::env::Env;
use hayloft_common::file::replace_with;
use hyper::StatusCode;
use hyper::header::AUTHORIZATION;
use std::fmt::Display;
use std::fs::{File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

const LIMITS: Limits = Limits { timeout: Duration::from_secs(15), max_response_bytes: 64 << 20 };

#[derive(Debug, thiserror::Error)]
pub(super) enum FetchError {
    #[error("not running (nothing answers at {0})")]
    NotRunning(String),
    #[error("{0} answered {1}")]
    Refused(String, StatusCode),
}

/// The configuration files of the storage node and of the gateway.
pub(crate) fn config_files(location: &ConfigLocation, instance: &Instance) -> anyhow::Result<[PathBuf; 2]> {
    if let Some(path) = &location.config {
        return Ok([path.clone(), path.clone()]);
    }
    Ok(crate::local::config_files(location.prefix.as_deref(), instance)?)
}

/// Reads `path` from a daemon's admin port, with its metrics token.
pub(crate) async fn fetch(env: &Env, url: &str, path: &str, token: Option<&Secret>) -> anyhow::Result<Bytes> {
    let http = HttpClient::new(env.clone(), url, None)?;
    let mut request = http.request("GET", path, &[]);
    if let Some(token) = token {
        request = request.header(AUTHORIZATION, format!("Bearer {}", token.expose()));
    }
    match http.send(request.body(Bytes::new())?, LIMITS).await {
        Ok(response) if response.status().is_success() => Ok(response.into_body()),
        Ok(response) => Err(FetchError::Refused(format!("{url}{path}"), response.status()).into()),
        Err(error) if !error.may_have_been_sent() => Err(FetchError::NotRunning(url.to_owned()).into()),
        Err(error) => Err(error.into()),
    }
}

/// Replaces a file with the result of `updated`. `key` is the configuration key that names the file.
pub(crate) fn edit_file<T: Display>(
    file: &Path,
    key: &str,
    updated: impl FnOnce() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let failed = |error: io::Error| {
        let advice = match error.kind() {
            ErrorKind::PermissionDenied => ". Run this command with sudo, or as the owner of the directory",
            ErrorKind::ReadOnlyFilesystem | ErrorKind::ResourceBusy => {
                &format!(". In a container, set `{key}` to a path in a writable directory")
            }
            _ => "",
        };
        anyhow!("cannot write {}: {error}{advice}", file.display())
    };
    // Symbolic links are preserved, so that several daemons can share one file.
    let target = file.canonicalize().or_else(|_| std::path::absolute(file)).map_err(failed)?;
    let dir = target.parent().with_context(|| format!("{} is not a file", file.display()))?;
    // Held until the file is replaced, so that concurrent commands lose no change.
    let lock = File::options().read(true).open(dir).map_err(failed)?;
    lock.lock().map_err(failed)?;
    let content = updated()?;
    // The file is world-readable: it holds no secret, and the daemons may run as any user that can enter its directory.
    let readable = |file: &File| file.set_permissions(Permissions::from_mode(0o644));
    replace_with(&target, content.to_string().as_bytes(), readable).map_err(failed)?;
    Ok(content)
}
