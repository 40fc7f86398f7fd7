"""A server's directory after a move, on a NAS, with other modes and owners, and under a platform's limits."""

import contextlib
import os
import pathlib
import re
import resource
import shlex
import shutil
import socket
import subprocess
from collections.abc import Iterator

import pytest
from conftest import contents, wait_for
from test_server import KEY, NewServer, Server, error_of, new_server

__all__ = ["new_server"]
DECLARED = {**KEY, "HAYLOFT_BUCKETS": "photos:public"}
BODY = os.urandom(1_500_000)


def filled(server: Server) -> Server:
    server.start(**DECLARED).ready().client().put_object(Bucket="photos", Key="a", Body=BODY)
    server.stop()
    return server


def serves(server: Server) -> bool:
    return server.start(**DECLARED).ready().get("/photos/a") == (200, BODY)


def is_healthy(server: Server) -> bool:
    command, variables = server.command("health", "--strict")
    return subprocess.run(command, env=variables, capture_output=True).returncode == 0


def advice(text: str, start: str) -> list[str]:
    """The words of the first printed command that begins with `start`."""
    return shlex.split(re.findall(f"`({start}[^`]*)`", " ".join(text.split()))[0])


def test_a_copy_never_touches_the_original_and_an_incomplete_one_is_refused(
    new_server: NewServer, tmp_path: pathlib.Path
) -> None:
    server = filled(new_server())
    old, server.dir = server.dir, tmp_path / "larger 'disk' é"
    subprocess.run(["cp", "-a", old, server.dir], check=True)
    before = contents(old)
    server.run("storage", "rebuild-index")
    data = server.dir / "var/lib/hayloft/data"
    data.rename(tmp_path / "forgotten")
    assert "is empty; nothing was changed" in server.fails()
    (tmp_path / "forgotten").rename(data)
    assert serves(server)
    server.client().put_object(Bucket="photos", Key="b", Body=BODY[::-1])
    server.stop()
    assert contents(old) == before and bytes(old) not in b"".join(contents(server.dir / "etc").values())
    shutil.rmtree(old)
    server.dir = server.dir.rename(tmp_path / "third")
    assert serves(server) and server.get("/photos/b") == (200, BODY[::-1])


@pytest.mark.parametrize(("directory", "disk", "later"), [("link", "old/d", "link"), ("old/../old", "link/d", "new")])
def test_a_disk_moves_along_however_its_path_was_spelled(
    new_server: NewServer, tmp_path: pathlib.Path, directory: str, disk: str, later: str
) -> None:
    old, link, server = tmp_path / "old", tmp_path / "link", new_server()
    old.mkdir()
    link.symlink_to(old)
    server.dir = tmp_path / directory
    server.options.append(f"--data={tmp_path / disk}")
    filled(server).options.pop()
    subprocess.run(["cp", "-a", old, tmp_path / "new"], check=True)
    if later == "link":
        link.unlink()
        link.symlink_to("new")
    server.dir, before = tmp_path / later, contents(old)
    filled(server)
    assert contents(old) == before
    link.unlink()
    server.dir = tmp_path / "new"
    assert serves(server)


def test_the_printed_command_brings_a_lost_gateway_back(new_server: NewServer) -> None:
    server = filled(new_server())
    unmounted = (server.dir / "var").rename(server.dir.with_name("unmounted"))
    assert "is missing" in server.fails()
    unmounted.rename(server.dir / "var")
    assert serves(server)
    server.stop()
    shutil.rmtree(server.dir / "var/lib/hayloft-gateway")
    (server.dir / "etc/hayloft/admin_token").unlink()
    status = server.start(**DECLARED).ready().run("status")
    ports = [f"--admin-port={server.admin_port}", f"--s3-port={server.url.rpartition(':')[2]}"]
    assert "restart the server" in server.run(*advice(status, "hayloft recover")[1:], *ports)
    server.stop()
    assert serves(server)


def litter(top: pathlib.Path) -> None:
    for directory in [top, *(path for path in top.rglob("*") if path.is_dir() and path.parent.name != "blocks")]:
        for name in ["@eaDir/1@SynoEAStream", "System Volume Information/x", "Thumbs.db", ".nfs0001", "._0.jnl"]:
            (directory / name).parent.mkdir(exist_ok=True)
            (directory / name).write_text("not ours")


def test_foreign_names_are_tolerated_at_any_depth(new_server: NewServer, tmp_path: pathlib.Path) -> None:
    server, disk = new_server(), tmp_path / "disk"
    server.options += ["--data", str(disk)]
    for top in (server.dir, disk):
        top.mkdir()
        litter(top)
    filled(server)
    for top in (server.dir, disk, disk / "blocks/00"):
        litter(top)
    assert "0 regions are corrupt" in server.run("storage", "rebuild-index")
    server.run("extract", str(disk), "--to", str(tmp_path / "out"))
    assert (tmp_path / "out/photos/a").read_bytes() == BODY and serves(server)
    wait_for(lambda: is_healthy(server))


def test_modes_are_corrected_and_owners_get_a_command(new_server: NewServer) -> None:
    server = filled(new_server())
    for mode in ("g+rwX", "777"):
        subprocess.run(["chmod", "-R", mode, server.dir], check=True)
        assert serves(server) and (server.dir / "recovery.key").stat().st_mode & 0o007 == 0
        server.stop()
    subprocess.run(["chmod", "-R", "go=", server.dir], check=True)
    subprocess.run(["chown", "-R", "4242", server.dir / "var/lib/hayloft/data/segments"], check=True)
    # Without its capabilities, root is refused like any user, but can still reach the test's directory.
    server.launcher = ["setpriv", "--bounding-set=-all", "--inh-caps=-all"]
    subprocess.run(advice(server.fails(), "chown"), check=True)
    (server.dir / "var/lib/hayloft/data/segments").chmod(0)
    subprocess.run(advice(server.fails(), "chmod"), check=True)
    assert serves(server)


def test_blocks_that_the_node_may_not_read_are_neither_healthy_nor_lost(
    new_server: NewServer, tmp_path: pathlib.Path
) -> None:
    server = new_server()
    server.options += ["--data", str(tmp_path / "disk")]
    filled(server)
    segments = list(tmp_path.glob("disk/segments/*"))
    for segment in segments:
        segment.chmod(0)
    server.launcher = ["setpriv", "--bounding-set=-all", "--inh-caps=-all"]
    server.start().ready()
    assert error_of(server.client().get_object, Bucket="photos", Key="a")["Code"] == "ServiceUnavailable"
    wait_for(lambda: "Permission denied" in server.run("block", "errors"), 60)
    wait_for(lambda: not is_healthy(server), 60)
    command, variables = server.command("verify")
    verified = subprocess.run(command, env=variables, capture_output=True, text=True)
    assert verified.returncode == 1 and "unreadable copy" in verified.stdout and "lost" not in verified.stdout, verified
    for segment in segments:
        segment.chmod(0o600)
    server.run("block", "retry", "--all")
    wait_for(lambda: server.run("block", "errors").count("Permission denied") == 0, 60)
    assert server.client().get_object(Bucket="photos", Key="a")["Body"].read() == BODY
    server.run("verify")


def test_a_shortage_of_descriptors_blames_no_disk_and_a_slow_upload_delays_no_stop(new_server: NewServer) -> None:
    server = filled(new_server())
    server.launcher = ["prlimit", "--nofile=256:1024"]
    server.start(**DECLARED, HAYLOFT_RPC_LOCAL_SOCKET="false").ready()
    assert [resource.prlimit(pid, resource.RLIMIT_NOFILE) for pid in server.daemons()] == [(1024, 1024)] * 2
    (node,) = (pid for pid in server.daemons() if b"hayloft-storage" in pathlib.Path(f"/proc/{pid}/cmdline").read_bytes())
    resource.prlimit(node, resource.RLIMIT_NOFILE, (3, 1024))
    assert [server.get("/photos/a")[0] for _ in range(12)] == [503] * 12
    resource.prlimit(node, resource.RLIMIT_NOFILE, (1024, 1024))
    wait_for(lambda: server.get("/photos/a") == (200, BODY) and is_healthy(server))
    with socket.create_connection(("127.0.0.1", int(server.url.rpartition(":")[2]))) as upload:
        upload.sendall(b"PUT /photos/slow HTTP/1.1\r\nHost: x\r\nContent-Length: 99\r\nExpect: 100-continue\r\n\r\n")
        assert b" 100 " in upload.recv(100) and server.process
        server.process.terminate()
        assert server.process.wait(29) == 0


@contextlib.contextmanager
def mounted(directory: pathlib.Path, kind: str) -> Iterator[pathlib.Path]:
    directory.mkdir()
    source = ["-t", "tmpfs", "-o", "size=4G", "none"]
    if kind == "ext4":
        source = ["-o", "loop", f"{directory}.img"]
        subprocess.run(["mkfs.ext4", "-q", source[-1], "1G"], check=True)
    subprocess.run(["mount", *source, directory], check=True)
    try:
        yield directory
    finally:
        subprocess.run(["umount", "--lazy", directory], check=True)


@pytest.mark.parametrize(("kind", "verdict"), [("ext4", "survives the loss of 1 disk"), ("tmpfs", "is unknown")])
def test_only_known_disks_are_promised(new_server: NewServer, tmp_path: pathlib.Path, kind: str, verdict: str) -> None:
    server = new_server()
    with mounted(tmp_path / "a", kind) as first, mounted(tmp_path / "b", kind) as second:
        server.options += ["--redundant", f"--data={first}", f"--data={second}"]
        assert ("If one fails" in server.start().ready().log.read_text()) == (kind == "ext4")
        wait_for(lambda: verdict in " ".join(server.run("status").split()))
        server.stop()


def test_the_printed_commands_replace_a_disk_and_raise_the_capacity(new_server: NewServer, tmp_path: pathlib.Path) -> None:
    server, disks = new_server(), [tmp_path / f"disk {n}" for n in range(3)]
    server.options += ["--redundant", *(f"--data={disk}" for disk in disks), "--capacity=3G"]
    assert "on the same disk" in filled(server).log.read_text() and "If one fails" not in server.log.read_text()
    shutil.rmtree(disks[1])
    disks[1].mkdir()
    server.options[-1] = "--capacity=5G"
    assert serves(server)
    wait_for(lambda: "accept-disk" in server.run("status"))
    status = server.run("status")
    assert "survives the loss" not in status
    server.run(*advice(server.run("status", "--details"), "hayloft capacity")[1:])
    wait_for(lambda: "no effect" not in server.run("--json", "status"))
    assert "new disk" in server.run(*advice(status, "hayloft storage accept-disk")[1:])
    assert "Stop the node" in server.run("storage", "accept-disk", str(disks[0]), code=1)
    wait_for(lambda: is_healthy(server), 120)
    server.run("verify")


def test_a_secret_that_the_owner_puts_into_the_directory_must_be_private(new_server: NewServer) -> None:
    server = filled(new_server())
    secret = server.dir / "password"
    secret.write_text("four words with spaces")
    secret.chmod(0o644)
    assert "mode 600" in server.fails(HAYLOFT_ACCESS_KEY="other", HAYLOFT_SECRET_KEY_FILE=str(secret))
