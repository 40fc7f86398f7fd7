"""Full servers on btrfs and mergerfs, and under restic: the status's advice helps, and no daemon exits."""

import contextlib
import json
import os
import pathlib
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from botocore.exceptions import BotoCoreError, ClientError
from conftest import wait_for
from test_server import KEY, PASSWORD, USER, Server

MB = 1_000_000
SETTINGS = {f"HAYLOFT_WORKERS_{name}": "1s" for name in ("DROP_DELAY", "BLOCK_GRACE", "TAKEOVER_DELAY")}


def run(*words: object) -> None:
    path = {"PATH": os.environ["PATH"] + ":/usr/sbin:/sbin"}
    subprocess.run([str(word) for word in words], env=path, check=True, stdout=subprocess.DEVNULL)


class Store:
    """A server with the bucket `photos`, and the objects that it has acknowledged."""

    def __init__(self, server: Server, variables: dict[str, str]) -> None:
        self.server, self.s3, self.objects = server, server.client(), dict[str, bytes]()
        self.variables = {**KEY, **SETTINGS, "HAYLOFT_BUCKETS": "photos", **variables}
        self.start()

    def start(self) -> None:
        self.daemons = self.server.start(**self.variables).ready().daemons()

    def call(self, operation: Callable[..., Any], key: str, **arguments: Any) -> bool:
        """Returns whether there was space. Like any client, it repeats a request that meets a restarting node."""
        for _ in range(60):
            try:
                return bool(operation(Bucket="photos", Key=key, **arguments))
            except ClientError as error:
                if error.response["ResponseMetadata"]["HTTPStatusCode"] != 503:
                    assert error.response["Error"]["Code"] == "InsufficientStorage", error
                    return False
            except BotoCoreError:
                pass
            time.sleep(1)
        pytest.fail(f"the server does not answer: {self.server.log.read_text()[-3000:]}")

    def put(self, size: int) -> bool:
        key, body = os.urandom(8).hex(), os.urandom(size)
        is_stored = self.call(self.s3.put_object, key, Body=body)
        if is_stored:
            self.objects[key] = body
        return is_stored

    def fill(self, *sizes: int) -> None:
        for size in sizes:
            while self.put(size):
                pass

    def delete_every(self, step: int) -> None:
        for key in list(self.objects)[::step]:
            wait_for(lambda key=key: self.call(self.s3.delete_object, key), 20)
            del self.objects[key]

    def wait_for_advice(self, text: str) -> None:
        wait_for(lambda: text in " ".join(self.server.run("status").split()), 90)

    def check_recovery(self) -> None:
        try:
            wait_for(lambda: self.put(5 * MB), 120)
        except AssertionError:
            pytest.fail(f"uploads are still refused:\n{self.server.run('status')}")
        for key, body in self.objects.items():
            assert self.s3.get_object(Bucket="photos", Key=key)["Body"].read() == body
        assert self.server.daemons() == self.daemons, self.server.log.read_text()


class Lab:
    def __init__(self, top: pathlib.Path, cleanup: contextlib.ExitStack) -> None:
        self.top, self.cleanup = top, cleanup

    def mount(self, name: str, *command: object) -> pathlib.Path:
        point = self.top / name
        point.mkdir()
        run(*command, point)
        self.cleanup.callback(run, "umount", "-l", point)
        return point

    def disk(self, kind: str, megabytes: int, name: str = "disk") -> pathlib.Path:
        image = self.top / f"{name}.img"
        run("truncate", "-s", f"{megabytes}M", image)
        self.cleanup.callback(image.unlink)
        run(f"mkfs.{kind}", "-q", image)
        return self.mount(name, "mount", "-o", "loop", image)

    def subvolume(self, path: pathlib.Path, quota: str = "") -> pathlib.Path:
        run("btrfs", "subvolume", "create", path)
        if quota:
            run("btrfs", "quota", "enable", path)
            run("btrfs", "qgroup", "limit", quota, path)
        return path

    def store(self, parent: pathlib.Path, *options: object, **variables: str) -> Store:
        server = Server(parent / "paris")
        server.log = self.top / "paris.log"
        server.options += map(str, options)
        self.cleanup.callback(server.stop)
        return Store(server, variables)


@pytest.fixture
def lab(tmp_path: pathlib.Path) -> Iterator[Lab]:
    if os.geteuid() != 0 or not os.path.exists("/dev/loop-control") or not shutil.which("mergerfs"):
        pytest.skip("needs root, loop devices, and the tools that deploy/scripts/test.sh installs")
    with contextlib.ExitStack() as cleanup:
        yield Lab(tmp_path, cleanup)


def free(path: pathlib.Path) -> int:
    run("sync", "-f", path)
    return shutil.disk_usage(path).free


@pytest.mark.parametrize("sizes", [(2 * MB, 12_000), (15_000,)], ids=["blocks", "only metadata"])
def test_deleting_helps_at_a_quota_also_after_a_restart(lab: Lab, sizes: tuple[int, ...]) -> None:
    store = lab.store(lab.subvolume(lab.disk("btrfs", 2000) / "share", quota="80M"))
    store.fill(*sizes)
    store.wait_for_advice("Raise the quota")
    assert store.server.daemons() == store.daemons
    store.server.stop()
    store.start()
    store.delete_every(2)
    store.check_recovery()


def test_raising_the_quota_of_a_data_disk_helps(lab: Lab) -> None:
    share = lab.subvolume(lab.disk("btrfs", 2000) / "share", quota="60M")
    store = lab.store(lab.top, "--data", share / "data")
    store.fill(2 * MB, 50_000)
    store.delete_every(2)
    store.check_recovery()
    store.fill(2 * MB)
    store.wait_for_advice("Raise the quota")
    run("btrfs", "qgroup", "limit", "200M", share)
    store.check_recovery()


def take_quota(file: pathlib.Path) -> None:
    with file.open("ab", buffering=0) as other:
        for size in (MB, 4096):
            with pytest.raises(OSError, match="quota"):
                while other.write(os.urandom(size)):
                    os.fsync(other.fileno())


@pytest.mark.parametrize("is_running", [True, False], ids=["running", "stopped"])
def test_deleting_helps_after_other_files_have_taken_the_quota(lab: Lab, is_running: bool) -> None:
    share = lab.subvolume(lab.disk("btrfs", 2000) / "share", quota="80M")
    store = lab.store(share)
    assert all(store.put(2 * MB) for _ in range(25))
    if not is_running:
        store.server.stop()
    take_quota(share / "other")
    if is_running:
        # Only the journal's write meets the quota.
        store.fill(15_000)
        wait_for(lambda: "restarting to accept deletions" in store.server.log.read_text())
    else:
        store.start()
    store.delete_every(2)
    store.check_recovery()


def test_holes_that_could_not_be_punched_are_punched_later(lab: Lab) -> None:
    share = lab.subvolume(lab.disk("btrfs", 2000) / "share", quota="80M")
    store = lab.store(share)
    assert all(store.put(2 * MB) for _ in range(25))
    take_quota(share / "other")
    store.fill(15_000)
    wait_for(lambda: "restarting to accept deletions" in store.server.log.read_text())
    # A quota refuses a hole only now and then. This refuses all of them.
    segments = list(share.rglob("*.seg"))
    run("chattr", "+i", *segments)
    store.delete_every(2)
    wait_for(lambda: json.loads(store.server.run("--json", "disk", "list"))["disks"][0]["detail"]["usedBytes"] < 25 * MB)
    run("chattr", "-i", *segments)
    store.check_recovery()


def test_a_node_that_cannot_start_waits_for_space(lab: Lab) -> None:
    share = lab.subvolume(lab.disk("btrfs", 2000) / "share", quota="40M")
    store = lab.store(share)
    assert store.put(2 * MB)
    store.server.stop()
    run("btrfs", "qgroup", "limit", "1M", share)
    store.server.start(**store.variables)
    wait_for(lambda: store.server.log.read_text().count("cannot start while the disk") > 1)
    store.daemons = store.server.daemons()
    run("btrfs", "qgroup", "limit", "40M", share)
    store.server.ready()
    store.check_recovery()


def test_deleting_beside_a_snapshot_takes_no_space_and_the_status_names_it(lab: Lab) -> None:
    disk = lab.disk("btrfs", 500)
    store = lab.store(lab.subvolume(disk / "share"))
    while free(disk) > 60 * MB:
        assert all(store.put(MB) for _ in range(10))
    run("btrfs", "subvolume", "snapshot", "-r", disk / "share", disk / "snapshot")
    before = free(disk)
    store.delete_every(4)
    store.wait_for_advice("Delete the ZFS or btrfs snapshots")
    time.sleep(45)
    assert free(disk) > before - 12 * MB
    store.fill(2 * MB)
    store.wait_for_advice("Delete the ZFS or btrfs snapshots")
    run("btrfs", "subvolume", "delete", disk / "snapshot")
    store.check_recovery()
    wait_for(lambda: "has freed no space" not in " ".join(store.server.run("status").split()), 90)


def test_subvolumes_of_one_file_system_count_once(lab: Lab) -> None:
    disk = lab.disk("btrfs", 600)
    store = lab.store(lab.subvolume(disk / "metadata"), "--data", lab.subvolume(disk / "blocks") / "data")
    assert store.put(20 * MB)
    account = json.loads(store.server.run("capacity", "--json"))["account"]
    assert sum(account.values()) == shutil.disk_usage(disk).total


def test_deleting_helps_on_a_pool_whose_usable_branch_is_full(lab: Lab) -> None:
    small, large = lab.disk("ext4", 100, "small"), lab.disk("ext4", 1000, "large")
    (small / "share").mkdir()
    pool = lab.mount("pool", "mergerfs", "-o", "category.create=epmfs,minfreespace=1M", f"{small}:{large}")
    store = lab.store(pool / "share")
    store.fill(2 * MB, 12_000)
    store.wait_for_advice("a pool's full branch")
    store.delete_every(2)
    store.check_recovery()


@pytest.mark.parametrize("limit", ["host", "disk", "quota"])
def test_restic_restores_and_prunes_on_a_full_server(lab: Lab, limit: str) -> None:
    if limit == "host":
        store = lab.store(lab.top, HAYLOFT_CAPACITY="120M")
    elif limit == "disk":
        store = lab.store(lab.disk("ext4", 140))
    else:
        store = lab.store(lab.subvolume(lab.disk("btrfs", 2000) / "share", quota="120M"))
    keys = {"RESTIC_PASSWORD": "x", "AWS_ACCESS_KEY_ID": USER, "AWS_SECRET_ACCESS_KEY": PASSWORD}
    folder = lab.top / "folder"
    folder.mkdir()

    def restic(*words: object) -> None:
        command = ["restic", "--no-cache", "-r", f"s3:{store.server.url}/photos", *map(str, words)]
        subprocess.run(command, env={**os.environ, **keys}, check=True, timeout=120)

    restic("init")
    # So many files make an index that is too large for a metadata row.
    for size in (40_000, 5_000):
        for number in range(1000):
            (folder / str(number)).write_bytes(os.urandom(size))
        restic("backup", folder)
    store.fill(3 * MB, 3 * MB)
    if limit == "host":
        files = [path for path in store.server.dir.rglob("*") if path.is_file()]
        assert sum(path.stat().st_blocks * 512 for path in files) <= 120 * MB
    restic("restore", "latest", "--target", lab.top / "restored")
    assert next((lab.top / "restored").rglob("999")).read_bytes() == (folder / "999").read_bytes()
    restic("forget", "--keep-last", 1, "--prune")
    store.check_recovery()


def test_blocks_on_a_device_that_fails_below_btrfs_do_not_count_as_damaged(lab: Lab) -> None:
    disk = lab.disk("btrfs", 600)
    store = lab.store(lab.top, "--data", disk / "data")
    assert store.put(MB // 2)
    free(disk)
    device = subprocess.check_output(["findmnt", "-no", "SOURCE", disk], text=True).strip()
    run("truncate", "-s", "1M", lab.top / "disk.img")
    run("losetup", "-c", device)
    for file in disk.glob("data/[bs]*/**/*.*"):
        run("dd", f"if={file}", "iflag=nocache", "count=0", "status=none")
    for _ in range(20):
        with pytest.raises(ClientError) as failure:
            store.s3.get_object(Bucket="photos", Key=next(iter(store.objects)))
        # A purge needs what 500 would mean: that every node has found its copy damaged.
        assert failure.value.response["ResponseMetadata"]["HTTPStatusCode"] == 503
    wait_for(lambda: "consecutive read errors" in " ".join(store.server.run("disk", "list").split()), 60)
