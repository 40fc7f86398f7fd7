"""Runs a shell script on a throwaway "machine": `sandbox.py EMPTY_DIRECTORY SCRIPT [HOST_PATH]...`.

The script gets its own user, mount, network, process and host name namespaces. Its root directory is in memory, and its
only network interface is loopback. It sees the host's programs and each HOST_PATH read-only. So it can write to /etc, use
the default ports and kill processes without touching the host, and everything it started ends with it.
Needs Linux 5.12 or newer.
"""

import ctypes
import fcntl
import os
import pathlib
import socket
import struct
import subprocess
import sys

NAMESPACES = ["--mount", "--net", "--uts", "--ipc", "--pid", "--fork", "--kill-child"]
UNSHARE = ["unshare", "--user", "--map-root-user", *NAMESPACES]
SYSTEM = ["/usr", "/bin", "/sbin", "/lib", "/lib64", "/sys", "/etc/alternatives", "/etc/ld.so.cache", "/etc/ssl"]
DEVICES = ["/dev/null", "/dev/tty", "/dev/urandom", "/dev/zero"]
DIRECTORIES = ["dev/pts", "etc/hayloft", "mnt", "proc", "root", "run", "tmp", "var/lib", "var/log"]
FILES = {
    # Only root can map several users, so these are other names for root. `instance_users` in homes.sh has real ones.
    "etc/passwd": "root:x:0:0::/root:/bin/bash\nhayloft:x:0:0::/:/bin/false\nhayloft-gateway:x:0:0::/:/bin/false\n",
    "etc/group": "root:x:0:\nhayloft:x:0:\nhayloft-gateway:x:0:\n",
    "etc/hosts": "127.0.0.1 localhost paris paris.example.org s3.example.org\n",
    "etc/nsswitch.conf": "passwd: files\ngroup: files\nhosts: files\n",
}

SYS_MOUNT_SETATTR, AT_FDCWD, AT_RECURSIVE, MOUNT_ATTR_RDONLY = 442, -100, 0x8000, 1
SIOCSIFFLAGS, IFF_UP = 0x8914, 1
CLONE_NEWUSER = 0x10000000


def mount(*arguments: str | pathlib.Path) -> None:
    subprocess.run(["mount", *arguments], check=True)


def share(root: pathlib.Path, source: pathlib.Path) -> None:
    """Makes a path of the host visible in the sandbox, read-only, including the mounts below it."""
    target = root / source.relative_to("/")
    if source.is_dir():
        target.mkdir(parents=True, exist_ok=True)
    else:
        target.parent.mkdir(parents=True, exist_ok=True)
        target.touch()
    mount("--rbind", source, target)
    attributes = struct.pack("4Q", MOUNT_ATTR_RDONLY, 0, 0, 0)
    size = ctypes.c_size_t(len(attributes))
    if ctypes.CDLL(None, use_errno=True).syscall(SYS_MOUNT_SETATTR, AT_FDCWD, bytes(target), AT_RECURSIVE, attributes, size):
        raise OSError(ctypes.get_errno(), f"cannot make {source} read-only")


def enter(root: pathlib.Path, shared: list[str]) -> None:
    # The size is only a limit. It is as large as the disks in the manual's examples.
    mount("-t", "tmpfs", "-o", "size=8T,mode=755", "sandbox", root)
    for directory in DIRECTORIES:
        (root / directory).mkdir(parents=True)
    for name, content in FILES.items():
        (root / name).write_text(content)
    for path in sorted(map(pathlib.Path, {*SYSTEM, *DEVICES, *shared})):
        if path.exists():
            share(root, path)
    mount("-t", "devpts", "-o", "newinstance,ptmxmode=666", "terminals", root / "dev/pts")
    (root / "dev/ptmx").symlink_to("pts/ptmx")
    (root / "dev/fd").symlink_to("/proc/self/fd")
    for number, name in enumerate(["stdin", "stdout", "stderr"]):
        (root / "dev" / name).symlink_to(f"/proc/self/fd/{number}")
    # Read-only, because most of /proc/sys belongs to the host's kernel and not to a namespace.
    mount("-t", "proc", "-o", "ro", "proc", root / "proc")
    with socket.socket() as any_socket:
        fcntl.ioctl(any_socket, SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", IFF_UP))
    socket.sethostname("paris")
    os.chroot(root)
    os.chdir("/root")


def unshare_with_system_users() -> None:
    """Enters a user namespace with the IDs below 1000. Only a process outside it may map them, so a child does."""
    script = "read -r go && echo 0 0 1000 >/proc/$PPID/uid_map && echo 0 0 1000 >/proc/$PPID/gid_map"
    mapper = subprocess.Popen(["sh", "-c", script], stdin=subprocess.PIPE)
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWUSER):
        raise OSError(ctypes.get_errno(), "cannot create a user namespace")
    mapper.communicate(b"\n")
    if mapper.returncode:
        sys.exit("cannot map the system's users into the sandbox")


def main() -> None:
    if sys.argv[1] != "--inside":
        command = UNSHARE
        if os.environ.get("REAL_USERS"):
            unshare_with_system_users()
            command = ["unshare", *NAMESPACES]
        os.execvp("unshare", [*command, sys.executable, __file__, "--inside", *sys.argv[1:]])
    if os.getpid() != 1:
        sys.exit("--inside is only for the first process of new namespaces")
    root, script, *shared = sys.argv[2:]
    text = pathlib.Path(script).read_text()
    enter(pathlib.Path(root), shared)
    pathlib.Path("/run/page.sh").write_text(text)
    os.execvp("bash", ["bash", "/run/page.sh"])


if __name__ == "__main__":
    main()
