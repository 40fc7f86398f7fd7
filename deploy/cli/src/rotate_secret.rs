//! `hayloft rotate-secret`: rotates the cluster secret in three steps (see `common::config::RpcSecret`). Each run advances the secret's
//! file by one step, and prints instructions for distributing it.

use crate::cluster_file::write_private;
use anyhow::Context as _;
use hayloft_common::config::{RpcSecret, read_secret_file};
use hayloft_common::env::Env;
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::Path;

/// Advances the file at `path` by one step, and returns instructions for the operator.
pub fn run(path: &Path) -> anyhow::Result<String> {
    let before = read_secret_file(path, false)?.parse::<RpcSecret>()?;
    let (after, step) = before.step(Env::real().random_bytes());
    let file = std::fs::metadata(path).with_context(|| format!("cannot access {}", path.display()))?;
    write_private(path, after.to_text().as_bytes())?;
    // Restore the file's owner and mode, because the daemons may run as a different user than this command.
    chown(path, Some(file.uid()), Some(file.gid()))
        .and_then(|()| std::fs::set_permissions(path, file.permissions()))
        .with_context(|| {
            format!("cannot restore the owner and mode of {}: set them manually", path.display())
        })?;
    let path = path.display();
    let mut instructions = format!(
        "Step {step} of 3 written to {path}.\n\
         Copy it to every storage node and gateway of the cluster, and restart them one at a time.\n"
    );
    instructions += match step {
        1 | 2 => "When `hayloft status` shows that all are up, run this command again.\n",
        _ => {
            "Once all have restarted, the old secret is no longer accepted. If it was leaked, it also exposed all other\n\
             secrets: replace the admin tokens and the S3 keys.\n"
        }
    };
    Ok(instructions)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn three_runs_replace_the_secret_and_keep_the_cluster_id() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("rpc_secret");
        let first = RpcSecret::new([1; 32]);
        write_private(&path, first.to_text().as_bytes()).unwrap();
        for step in 1..=3 {
            let instructions = run(&path).unwrap();
            assert!(instructions.starts_with(&format!("Step {step} of 3")), "{instructions}");
        }
        let last: RpcSecret = read_secret_file(&path, false).unwrap().parse().unwrap();
        assert_eq!(last.cluster_id(), first.cluster_id());
        assert!(last.accepted().all(|secret| secret != first.own()));
        std::fs::write(&path, "no secret").unwrap();
        assert!(run(&path).is_err());
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "no secret");
    }
}
