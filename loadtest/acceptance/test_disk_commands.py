"""`hayloft disk` on running servers: adding, retiring and replacing disks, and disks that are missing or have errors."""

import json
import os
import pathlib
import re
import shlex
import shutil
import subprocess
import urllib.request
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from conftest import wait_for
from console_browser import check_page, opened, signed_in
from machines import Machine, hayloft
from playwright.sync_api import Browser, expect
from test_disks import CAPACITY, Photos, settle
from test_server import KEY, NewServer, Server, new_server
from test_setup import NewMachine
from test_volumes import advice, is_healthy

__all__ = ["new_server"]
DECLARED = {**KEY, "HAYLOFT_BUCKETS": "photos", "HAYLOFT_WORKERS_BLOCK_GRACE": "1s", "HAYLOFT_WORKERS_DROP_DELAY": "1s"}
Mount = Callable[[str, int], pathlib.Path]


@pytest.fixture
def mount(tmp_path: pathlib.Path) -> Iterator[Mount]:
    """Mounts a file system of so many MiB. List it before `new_server`, so that the servers stop first."""
    mounted: list[pathlib.Path] = []

    def make(name: str, mib: int) -> pathlib.Path:
        disk = tmp_path / name
        disk.mkdir(exist_ok=True)
        if subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={mib}m", "tmpfs", disk], capture_output=True).returncode:
            pytest.skip("needs the right to mount a tmpfs")
        mounted.append(disk)
        return disk

    yield make
    for disk in mounted:
        subprocess.run(["umount", "--lazy", disk], capture_output=True)


def upload(server: Server, count: int) -> dict[str, bytes]:
    photos = {str(number): os.urandom(1_000_000) for number in range(count)}
    for name, body in photos.items():
        server.client().put_object(Bucket="photos", Key=name, Body=body)
    return photos


def has(server: Server, photos: dict[str, bytes]) -> bool:
    s3 = server.client()
    return all(s3.get_object(Bucket="photos", Key=name)["Body"].read() == body for name, body in photos.items())


def disks(server: Server) -> dict[str, Any]:
    return {disk["path"]: disk["detail"] for disk in json.loads(server.run("--json", "disk", "list"))["disks"]}


def usable(server: Server) -> int:
    return int(json.loads(server.run("--json", "status"))["health"]["capacity"]["totalBytes"])


def await_retired(server: Server, disk: pathlib.Path) -> None:
    wait_for(lambda: re.search(f"{re.escape(str(disk))} .*safe to remove", server.run("disk", "list")))


def test_a_swap_for_a_larger_disk_keeps_deleted_photos_and_adds_space(mount: Mount, new_server: NewServer) -> None:
    server, old, tiny, new = new_server(), mount("old 'disk'", 120), mount("tiny", 10), mount("new é", 600)
    server.options += [f"--data={old}"]
    photos = upload(server.start(**DECLARED).ready(), 20)
    server.run("recovery-points", "take")
    for name in "012":
        server.client().delete_object(Bucket="photos", Key=name)
    config, daemons, before = (server.dir / "etc/hayloft/storage.toml").read_text(), server.daemons(), usable(server)

    assert "only writable disk" in server.run("disk", "retire", str(old), code=1)
    assert re.search(r"2\d\.\d MB would have to move", server.run("disk", "replace", str(old), str(tiny), code=1))
    assert "can still be read" in server.run("disk", "replace", str(old), str(new), "--lost", code=1)
    assert "overlap" in server.run("disk", "add", str(old / "inside"), code=1)
    assert "does not exist" in server.run("disk", "add", str(new / "typo/hayloft"), code=1)
    assert (server.dir / "etc/hayloft/storage.toml").read_text() == config and not any(tiny.iterdir())

    server.run("disk", "replace", str(old), str(new))
    await_retired(server, old)
    wait_for(lambda: subprocess.run(["umount", old], capture_output=True).returncode == 0, 10)
    wait_for(lambda: usable(server) > 4 * before)
    assert server.daemons() == daemons
    server.stop()
    server.start(**DECLARED).ready().run("bucket", "restore", "photos", "--yes")
    assert has(server, photos) and list(disks(server)) == [str(new)]
    wait_for(lambda: is_healthy(server))


def swap_mounts(first: pathlib.Path, second: pathlib.Path) -> None:
    spare = first.with_name("spare")
    spare.mkdir(exist_ok=True)
    for source, target in (first, spare), (second, first), (spare, second):
        subprocess.run(["mount", "--bind", source, target], check=True)
        subprocess.run(["umount", source], check=True)


def test_a_retirement_follows_its_disk_to_another_mount_point(mount: Mount, new_server: NewServer) -> None:
    server, old, new = new_server(), mount("old", 200), mount("new", 200)
    server.options += [f"--data={old}"]
    photos = upload(server.start(**DECLARED).ready(), 6)
    server.run("disk", "replace", str(old), str(new))
    server.stop()
    swap_mounts(old, new)
    for command in ("list",), ("add", str(old)), ("list",):
        server.start(**DECLARED).ready().run("disk", *command)
        await_retired(server, new)
        assert list(disks(server)) == [str(old)] and has(server, photos)
        server.stop()


def test_a_forgotten_disk_is_named_and_blocks_a_purge_until_it_is_given_up(
    new_server: NewServer, tmp_path: pathlib.Path
) -> None:
    server, first, second = new_server(), tmp_path / "first", tmp_path / "second"
    server.options += [*CAPACITY, f"--data={first}"]
    server.start(**DECLARED).ready().run("disk", "add", str(second))
    photos, config = upload(server, 16), server.dir / "etc/hayloft/storage.toml"

    def restart_without_second(**variables: str) -> None:
        server.stop()
        config.write_text(re.sub(r"(?m)^data_dir = .*", f'data_dir = "{first}"', config.read_text()))
        server.start(**DECLARED, **variables).ready()

    restart_without_second(HAYLOFT_DATA_DIR=f"{first}, {second}")
    assert has(server, photos)
    restart_without_second()
    wait_for(lambda: "no good copy" in server.run("status"))
    status, blocks = server.run("status"), re.findall(r'"blockHash":\s*"(\w+)"', server.run("--json", "block", "errors"))
    assert "purge" not in status and "is lost" not in status
    assert str(second) in server.run("block", "purge", *blocks, "--yes", code=1)
    assert "--lost" in server.run("disk", "retire", str(second), code=1)
    server.run(*advice(status, "hayloft disk add")[1:])
    assert has(server, photos)

    restart_without_second()
    server.run(*advice(status, "hayloft disk retire")[1:])
    wait_for(lambda: "block purge" in server.run("status"))
    assert list(disks(server)) == [str(first)]


def test_a_redundant_server_grows_shrinks_and_finds_swapped_disks(mount: Mount, new_server: NewServer) -> None:
    server, paths = new_server(), [mount(f"disk{number}", 200) for number in range(1, 5)]
    server.options += ["--redundant", *(f"--data={disk}" for disk in paths[:3])]
    photos = upload(server.start(**DECLARED).ready(), 12)
    wait_for(lambda: is_healthy(server))
    daemons, before = server.daemons(), usable(server)
    server.run("disk", "add", str(paths[3]))
    server.run("layout", "wait")
    wait_for(lambda: usable(server) > 1.15 * before and is_healthy(server))
    assert server.daemons() == daemons and disks(server)[str(paths[3])]["usedBytes"] > 0

    server.stop()
    swap_mounts(paths[0], paths[3])
    server.start(**DECLARED).ready()
    wait_for(lambda: is_healthy(server))
    assert has(server, photos)

    refusal = server.run("disk", "retire", str(paths[1]), code=1)
    for command in re.findall("`hayloft ((?:layout|remove) [^`]*)`", refusal):
        server.run(*shlex.split(command))
    server.options.remove(f"--data={paths[1]}")
    wait_for(lambda: json.loads(server.run("--json", "disk", "list"))["nodes"][1]["isRemoved"])
    assert "safe to remove" in server.run("disk", "retire", str(paths[1]))
    assert "Name an empty directory" in server.run("disk", "add", str(paths[1]), code=1)
    subprocess.run(["umount", paths[1]], check=True)
    wait_for(lambda: is_healthy(server))
    assert has(server, photos)


def test_a_host_replaces_a_disk_with_errors_and_then_a_dead_one(
    new: NewMachine, tmp_path: pathlib.Path, browser: Browser
) -> None:
    paris, lyon, worn, fresh = new("paris"), new("lyon"), tmp_path / "worn", tmp_path / "fresh"
    paris.init(*CAPACITY)
    lyon.join(paris.invite("lyon"), "--data", worn)
    paris.ctl("layout", "assign", "lyon", "--capacity", "1G")
    paris.ctl("layout", "apply", "--copies", "2")
    settle(paris)
    photos = Photos(paris, 4)

    def disk(machine: Machine, *words: str | pathlib.Path) -> str:
        done = hayloft("disk", *words, "--dir", machine.dir)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def damage() -> None:
        (segment,) = (worn / "segments").iterdir()
        content = bytearray(segment.read_bytes())
        content[-5000] ^= 1
        segment.write_bytes(content)
        paris.ctl("repair", "scrub")

    def warnings() -> list[Any]:
        details = paris.ctl("status")["health"]["warningDetails"]
        return [each for each in details if each["kind"] == "DiskErrors" and not each["isAccepted"]]

    for count in 1, 2:
        damage()
        wait_for(warnings)
        (warning,) = warnings()
        assert f"{worn} on lyon" in warning["what"] and warning["measure"]["value"] == count
        assert paris.run("health", "--strict").returncode != 0
        paris.ctl("accept", warning["id"])
        lyon.stop()
        lyon.start()
        settle(paris)
        wait_for(lambda: paris.run("verify").returncode == 0)
    with urllib.request.urlopen(f"http://127.0.0.1:{lyon.metrics_port}/metrics") as metrics:
        assert f'hayloft_disk_errors{{path="{worn}"}} 2' in metrics.read().decode()
    context = signed_in(paris, browser, paris.admin_token.strip())
    page = opened(paris, context, "cluster")
    expect(page.locator(".disks li").filter(has_text=str(worn))).to_contain_text(re.compile("used · 2 errors .* scrubbed"))

    (command,) = re.findall("hayloft (layout assign .*)", disk(lyon, "replace", worn, fresh))
    paris.ctl(*shlex.split(command))
    assert max(role["capacity"] for role in paris.ctl("layout", "show")["roles"] if role["zone"] == "lyon") > 10**9
    expect(page.locator(".disks li").filter(has_text=str(worn))).to_contain_text("safe to remove", timeout=60_000)
    check_page(page)
    context.close()

    lyon.stop()
    shutil.rmtree(fresh)
    lyon.start()
    assert re.search(f"{fresh} .* missing", disk(lyon, "list"))
    assert "--lost" in hayloft("disk", "replace", fresh, "--dir", lyon.dir).stderr
    disk(lyon, "replace", fresh, "--lost")
    wait_for(lambda: json.loads(disk(lyon, "list", "--json"))["disks"][0]["detail"]["usedBytes"] > 4_800_000)
    photos.check()
