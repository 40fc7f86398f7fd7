//! Starts this program again in network and mount namespaces of its own. There it needs no root, and reaches no real cluster.

use anyhow::{Context as _, Result, ensure};
use std::os::unix::process::CommandExt as _;
use std::process::Command;

/// Set for the program inside the namespaces.
pub(super) const MARKER: &str = "HLW_ISOLATED";
const SETUP: &str = r#"mount -n -t tmpfs none /run && ip link set lo up && exec "$@""#;
const TOOLS: [(&str, &str); 4] =
    [("ip", "iproute2"), ("unshare", "util-linux"), ("setpriv", "util-linux"), ("mount", "mount")];

pub(super) fn is_isolated() -> bool {
    std::env::var_os(MARKER).is_some()
}

/// Succeeds only inside the namespaces. Outside, it replaces this process, or says what the machine lacks.
pub fn isolate() -> Result<()> {
    if is_isolated() {
        return Ok(());
    }
    let search_path = format!("{}:/usr/sbin:/sbin", std::env::var("PATH").unwrap_or("/usr/bin".into()));
    for (tool, package) in TOOLS {
        let is_found = std::env::split_paths(&search_path).any(|dir| dir.join(tool).exists());
        ensure!(is_found, "the emulated network needs the program `{tool}`: install the package {package}");
    }
    let tun = std::fs::File::options().read(true).write(true).open("/dev/net/tun");
    tun.context("the emulated network needs /dev/net/tun: load the module `tun` and make the device writable, or use sudo. A container needs `--device /dev/net/tun`")?;
    let is_hidden =
        |path: std::ffi::OsString| path.to_string_lossy().split('=').any(|part| part.starts_with("/run/"));
    ensure!(
        !std::env::args_os().chain([std::env::temp_dir().into()]).any(is_hidden),
        "the emulated network hides /run: use paths and a TMPDIR elsewhere"
    );
    let inside = || {
        let mut command = Command::new("unshare");
        command.args((!rustix::process::geteuid().is_root()).then_some("--map-root-user"));
        command
            .args(["--net", "--mount", "sh", "-c", SETUP, "sh"])
            .env(MARKER, "1")
            .env("PATH", &search_path);
        // These would point the daemons at the directories of a real cluster.
        for (name, _) in
            std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"HAYLOFT_"))
        {
            command.env_remove(name);
        }
        command
    };
    let trial = inside()
        .args(["sh", "-c", "ip netns add trial && ip -n trial link"])
        .output()
        .context("cannot start `unshare`")?;
    ensure!(
        trial.status.success(),
        "the emulated network needs namespaces ({}): use sudo, or allow unprivileged user namespaces. A container needs `--cap-add SYS_ADMIN \
         --cap-add NET_ADMIN --cap-add NET_RAW --security-opt apparmor=unconfined`",
        String::from_utf8_lossy(&trial.stderr).trim()
    );
    Err(inside().arg(std::env::current_exe()?).args(std::env::args_os().skip(1)).exec())
        .context("cannot start `unshare`")
}
