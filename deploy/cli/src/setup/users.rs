//! The daemons' system users. They are separate, so that the storage node, whose port is public, cannot read the gateway's secrets.

use super::paths::{Kind, Paths};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The systemd drop-in that the package creates on upgrade, so that an existing gateway keeps running as the storage node's user.
const SHARED_USER_DROP_IN: &str = "00-shared-user.conf";

#[derive(Debug, thiserror::Error)]
pub(super) enum UserError {
    #[error("cannot read {}: {}", .0.display(), .1)]
    Read(PathBuf, io::Error),
    #[error(
        "systemd-sysusers did not create the instance's users: {reason}. Create them, then repeat this command:\n  \
         useradd --system --user-group {node}\n  useradd --system --user-group --groups {node} {gateway}"
    )]
    Create { node: String, gateway: String, reason: String },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct User {
    pub(super) name: String,
    pub(super) uid: u32,
    pub(super) gid: u32,
}

impl User {
    fn find(passwd: &str, name: &str) -> Option<Self> {
        passwd.lines().find_map(|line| match line.split(':').collect::<Vec<_>>()[..] {
            [found, _, uid, gid, ..] if found == name => {
                Some(Self { name: name.to_owned(), uid: uid.parse().ok()?, gid: gid.parse().ok()? })
            }
            _ => None,
        })
    }
}

pub(super) enum Users {
    /// The service users do not exist, or this process cannot change file ownership.
    Unmanaged,
    /// The users of a named instance have not been created yet.
    Missing,
    /// Both daemons of the default instance run as one user.
    Shared(User),
    Separate {
        node: User,
        gateway: User,
    },
}

impl Users {
    pub(super) fn read(paths: &Paths) -> Result<Self, UserError> {
        let file = paths.at("etc/passwd");
        if !rustix::process::geteuid().is_root() || !file.exists() {
            return Ok(Self::Unmanaged);
        }
        let passwd = std::fs::read(&file).map_err(|error| UserError::Read(file, error))?;
        let find = |kind| User::find(&String::from_utf8_lossy(&passwd), &paths.user(kind));
        let is_shared = paths.drop_in(Kind::Gateway, SHARED_USER_DROP_IN).exists();
        Ok(match (find(Kind::Storage), find(Kind::Gateway)) {
            (Some(node), Some(gateway)) if !is_shared => Self::Separate { node, gateway },
            _ if paths.instance.name().is_some() => Self::Missing,
            (Some(node), _) => Self::Shared(node),
            (None, _) => Self::Unmanaged,
        })
    }

    /// Creates the users of a named instance. The gateway is also in the node's group, which may enter the configuration directory.
    pub(super) fn create(paths: &Paths) -> Result<Self, UserError> {
        let (node, gateway) = (paths.user(Kind::Storage), paths.user(Kind::Gateway));
        let mut command = Command::new("systemd-sysusers");
        if paths.prefix() != Path::new("/") {
            command.arg("--root").arg(paths.prefix());
        }
        command.arg("--inline").args([
            format!("u {node} - \"Hayloft storage node\" /var/lib/{node}"),
            format!("u {gateway} - \"Hayloft gateway\" /var/lib/{gateway}"),
            format!("m {gateway} {node}"),
        ]);
        let reason = match (command.stdin(Stdio::null()).output(), Self::read(paths)?) {
            (Ok(output), users @ Self::Separate { .. }) if output.status.success() => return Ok(users),
            (Ok(output), _) => {
                format!("{} ({})", String::from_utf8_lossy(&output.stderr).trim(), output.status)
            }
            (Err(error), _) => error.to_string(),
        };
        Err(UserError::Create { node, gateway, reason })
    }

    pub(super) fn of(&self, kind: Kind) -> Option<&User> {
        match self {
            Self::Unmanaged | Self::Missing => None,
            Self::Shared(user) => Some(user),
            Self::Separate { node, gateway } => Some(if kind == Kind::Storage { node } else { gateway }),
        }
    }

    /// The storage node's user, for permission checks. A user that does not exist yet is treated as owning no files.
    pub(super) fn planned_node(&self, paths: &Paths) -> Option<User> {
        match self {
            Self::Missing => Some(User { name: paths.user(Kind::Storage), uid: u32::MAX, gid: u32::MAX }),
            _ => self.of(Kind::Storage).cloned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_service_user_is_found_by_its_whole_name() {
        let passwd = "hayloft2:x:1:1::/:/bin/sh\nbroken\nhayloft:x:990:991:Hayloft:/var/lib/hayloft:/usr/sbin/nologin\n";
        assert_eq!(User::find(passwd, "hayloft"), Some(User { name: "hayloft".into(), uid: 990, gid: 991 }));
        assert_eq!(User::find(passwd, "hay"), None);
    }
}
