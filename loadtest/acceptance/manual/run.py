"""Runs a Bash script in a sandbox (`sandbox.py`), with Hayloft's programs and the functions of fixtures.sh and homes.sh."""

import os
import pathlib
import shutil
import subprocess
import sys

from manual.sandbox import UNSHARE

SUPPORT = pathlib.Path(__file__).resolve().parent
ROOT = SUPPORT.parents[2]
TOOLS = ["rclone", "restic", "nginx", "caddy"]


def obstacle() -> str | None:
    """Why this machine cannot run a sandbox, if it cannot."""
    probe = subprocess.run([*UNSHARE, "true"], capture_output=True, text=True)
    return f"the sandbox needs user namespaces: {probe.stderr}" if probe.returncode else None


def can_create_users() -> bool:
    has_all_ids = int(pathlib.Path("/proc/self/uid_map").read_text().split()[2]) >= 1000
    return os.geteuid() == 0 and has_all_ids and shutil.which("systemd-sysusers") is not None


def run(
    script: str, programs: pathlib.Path, scratch: pathlib.Path, seconds: int = 300, *, real_users: bool = False
) -> subprocess.CompletedProcess[str]:
    """`programs` is the directory of Hayloft's programs. The result's `stdout` includes the errors."""
    tools = [path for tool in TOOLS if (path := shutil.which(tool))]
    directories = [str(programs.resolve()), "/usr/bin", "/bin", "/usr/sbin", "/sbin", *map(os.path.dirname, tools)]
    environment = {
        "HAYLOFT_SHUTDOWN_DELAY": "0s",
        "PATH": ":".join(directories),
        "HOME": "/root",
        "PYTHON": sys.executable,
        "REPOSITORY": str(ROOT),
        "REAL_USERS": "yes" if real_users else "",
        "AWS_EC2_METADATA_DISABLED": "true",
    }
    (scratch / "root").mkdir(exist_ok=True)
    (scratch / "page.sh").write_text((SUPPORT / "fixtures.sh").read_text() + (SUPPORT / "homes.sh").read_text() + script)
    shared = [ROOT, sys.prefix, sys.base_prefix, *directories]
    # `timeout` rather than Python's, so that a script that hangs still shows how far it got.
    command = ["timeout", "-s", "KILL", str(seconds), sys.executable, SUPPORT / "sandbox.py", scratch / "root"]
    return subprocess.run(
        [*command, scratch / "page.sh", *shared],
        env=environment,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
    )
