"""Data disks that outlive their system: reinstalled machines, adopted disks, and one machine with several disks."""

import json
import os
import pathlib
import shlex
import shutil
from typing import Any

import machines
import pytest
from botocore.exceptions import BotoCoreError, ClientError
from conftest import wait_for
from machines import Machine, Word, hayloft, parsed
from shares import eventually
from test_rolling import programs_of
from test_server import KEY, NewServer, new_server  # noqa: F401
from test_setup import NewMachine, needs_root, refused

CAPACITY = ("--capacity", "4G")


@pytest.fixture(autouse=True)
def short_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ["DROP_DELAY", "BLOCK_GRACE", "TOMBSTONE_DELAY", "TOMBSTONE_SETTLE"]:
        monkeypatch.setitem(machines.ENVIRONMENT, f"HAYLOFT_WORKERS_{name}", "1s")


def data(*disks: pathlib.Path) -> list[Word]:
    return [*CAPACITY, *(f"--data={disk}" for disk in disks)]


class Photos:
    """A bucket, and the objects that it must hold."""

    def __init__(self, machine: Machine, count: int = 12) -> None:
        self.key = machine.ctl("key", "create", "test", "--allow-create-bucket")
        self.s3 = machine.s3(self.key)
        self.objects: dict[str, bytes] = {}
        self.s3.create_bucket(Bucket="photos")
        for number in range(count):
            self.put(str(number))

    def put(self, name: str, size: int = 1_200_000, **more: str) -> None:
        self.objects[name] = os.urandom(size)
        self.s3.put_object(Bucket="photos", Key=name, Body=self.objects[name], **more)

    def delete(self, name: str) -> None:
        self.s3.delete_object(Bucket="photos", Key=name)
        del self.objects[name]

    def check(self) -> None:
        try:
            assert {item["Key"] for item in self.s3.list_objects_v2(Bucket="photos").get("Contents", [])} == set(
                self.objects
            )
            assert all(
                self.s3.get_object(Bucket="photos", Key=name)["Body"].read() == body for name, body in self.objects.items()
            )
        except (BotoCoreError, ClientError) as error:
            raise AssertionError(error) from error


def settle(machine: Machine) -> None:
    def check() -> None:
        assert machine.run("health", "--strict").returncode == 0, machine.run("status").stdout

    eventually(check)


def await_refill(machine: Machine) -> None:
    """An operator removes the next disk once the cluster is healthy, so no copy may be missing by then."""
    settle(machine)
    for findings in json.loads(machine.run("--json", "verify").stdout)["success"].values():
        assert "missing block" not in findings["pending"] | findings["wrong"], findings
    eventually(lambda: machine.ctl("verify"))
    settle(machine)


def shut_down(machine: Machine) -> None:
    """A clean stop brings the metadata mirror up to date."""
    machine.daemons["storage"].terminate()
    assert machine.daemons["storage"].wait(60) == 0
    machine.stop()


def reinstall(machine: Machine) -> None:
    shut_down(machine)
    shutil.rmtree(machine.dir)


def recover(machine: Machine, *words: Word) -> Any:
    given: list[Word] = ["--recovery-key-file", machine.recovery_key, "--address", machine.address]
    outcome = parsed(hayloft("recover", *given, *machine.options(), "--json", *words))
    machine.start()
    return outcome


def end_review(machine: Machine) -> None:
    """The cluster is not healthy until the review of the lost gateway is confirmed."""
    wait_for(lambda: "The review has ended" in machine.run("review", "confirm", "--all").stdout)


def grow(paris: Machine, nodes: int) -> None:
    wait_for(lambda: paris.nodes_up() == nodes)
    paris.ctl("layout", "apply", "--copies", 3)
    paris.ctl("layout", "wait")
    settle(paris)


def fetched(gateway: Machine, node: str) -> int:
    """The bytes of blocks and rows that a node has fetched since its start."""
    (workers,) = gateway.ctl("worker", "list", "--node", node)["success"].values()
    names = ["block resync", "table sync", "layout sync", "partition drop"]
    return sum(worker["bytes"] for worker in workers if worker["name"] in names)


def test_a_single_machine_returns_and_its_disks_are_never_mistaken(new: NewMachine, tmp_path: pathlib.Path) -> None:
    paris, other, disks, meta = new("paris"), new("other"), [tmp_path / "a", tmp_path / "b"], tmp_path / "ssd"
    created = parsed(hayloft(*paris.init_command(), *data(*disks), "--meta", meta, "--json"))
    assert "destroys nearly all" in created["warnings"][-1]
    paris.init()
    assert (meta / "db").is_dir() and "recovery_points = true" in paris.config("storage").read_text()
    photos = Photos(paris)
    refused(hayloft("join", paris.invite("other"), *other.options(), *data(*disks)), "in use", "Keep its files")
    reinstall(paris)

    refused(hayloft(*other.init_command(), *data(*disks)), "hayloft recover", "Keep its files")
    other.init(*CAPACITY)
    refused(hayloft("join", other.invite("paris"), *paris.options(), *data(*disks)), "another cluster", "Keep its files")
    recovery: list[Word] = ["recover", *paris.options(), "--recovery-key-file"]
    refused(hayloft(*recovery, other.recovery_key, *data(*disks)), "another cluster")
    assert "only 1 of the 2 data disks" in hayloft(*recovery, paris.recovery_key, *data(disks[0])).stderr
    shutil.rmtree(paris.dir)

    for surviving in [[f"--meta={meta}"], []]:
        assert recover(paris, *data(*disks), *surviving)["nodeId"] == created["nodeId"]
        eventually(photos.check)
        end_review(paris)
        settle(paris)
        photos.put("later")
        assert [machine["name"] for machine in paris.ctl("machines")["machines"]] == ["paris"]
        reinstall(paris)


def test_copied_and_reinstalled_disks_fetch_only_the_difference(new: NewMachine, tmp_path: pathlib.Path) -> None:
    paris, lyon, nantes, lille = map(new, ["paris", "lyon", "nantes", "lille"])
    home, carried = tmp_path / "home", tmp_path / "carried"
    paris.init(*data(home))
    photos = Photos(paris, 30)
    limit = sum(map(len, photos.objects.values())) / 50
    shut_down(paris)
    shutil.copytree(home, carried)
    paris.start()
    eventually(photos.check)
    photos.delete("0")
    photos.put("new", 100_000)

    lyon.join(paris.invite("lyon"), *data(carried))
    wait_for(lambda: paris.nodes_up() == 2)
    # Without a role, the node finds no reference to any of its blocks.
    wait_for(lambda: "block scan finished" in lyon.log("storage").read_text())
    nantes.join(paris.invite("nantes"), *CAPACITY)
    grow(paris, 3)
    assert fetched(paris, "lyon") < limit < fetched(paris, "nantes") / 40

    reinstall(lyon)
    photos.delete("1")
    commands = lille.join(paris.invite("lille", "--zone", "lyon"), *data(carried))["nextCommands"]
    wait_for(lambda: any(node["isUp"] and node.get("machine") == "lille" for node in paris.ctl("status")["nodes"]))
    assert commands[0] == "hayloft node replace lyon lille --apply"
    for command in commands:
        paris.ctl(*shlex.split(command)[1:])
    settle(paris)
    assert fetched(paris, "lille") < limit

    # The disk that returns is older than a deletion, and no other node answers at first.
    shut_down(paris)
    shutil.copytree(home, tmp_path / "older")
    paris.start()
    eventually(photos.check)
    photos.delete("2")
    settle(paris)
    reinstall(paris)
    shut_down(nantes)
    shut_down(lille)
    assert "recover" in recover(paris, *data(tmp_path / "older"))["nextCommands"][0]
    nantes.start()
    lille.start()
    settle(paris)
    assert "removed the lost gateway" in recover(paris)["changes"]
    assert fetched(paris, "paris") < limit
    nantes.stop()
    eventually(photos.check)


def test_a_disk_of_release_0_3_is_adopted(new: NewMachine, tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> None:
    paris, lyon, nantes = map(new, ["paris", "lyon", "nantes"])
    with monkeypatch.context() as patch:
        patch.setattr(machines, "BIN", programs_of("0.3"))
        paris.init(*data(tmp_path / "home"))
        photos = Photos(paris)
        shut_down(paris)
    shutil.copytree(tmp_path / "home", tmp_path / "carried")
    paris.start()
    settle(paris)
    lyon.join(paris.invite("lyon"), *data(tmp_path / "carried"))
    nantes.join(paris.invite("nantes"), *CAPACITY)
    grow(paris, 3)
    assert fetched(paris, "lyon") < fetched(paris, "nantes") / 50
    photos.check()


@pytest.mark.parametrize("count", [2, 4])
def test_a_redundant_machine_survives_each_disk_and_grows(new: NewMachine, tmp_path: pathlib.Path, count: int) -> None:
    paris, disks = new("paris"), [tmp_path / f"disk{number}" for number in range(count)]
    paris.init(*data(*disks), "--redundant")
    settle(paris)
    photos = Photos(paris)
    if count > 2:
        paris.ctl("layout", "config", "--coding", "on")
        paris.ctl("layout", "apply", "--version", 2)
        paris.ctl("layout", "wait")
        photos.put("coded", 5_000_000, StorageClass="STANDARD_IA")
    settle(paris)
    assert {role["zone"] for role in paris.ctl("layout", "show")["roles"]} == {"paris"}

    disks[0].rename(tmp_path / "emptied")
    eventually(photos.check)
    wait_for((disks[0] / "hayloft-disk").exists)
    await_refill(paris)

    shut_down(paris)
    shutil.rmtree(disks[1])
    paris.start()
    eventually(photos.check)
    if count > 2:
        wait_for(lambda: paris.nodes_up() == count)
        photos.put("degraded")
    shut_down(paris)
    accept: list[Word] = ["storage", "--config", paris.config("storage"), "accept-disk"]
    refused(hayloft(*accept, disks[0]), "already uses")
    assert hayloft(*accept, disks[1]).returncode == 0
    paris.start()
    await_refill(paris)

    reinstall(paris)
    shutil.rmtree(disks[0])
    recover(paris, *data(*reversed(disks)))
    eventually(photos.check)
    end_review(paris)
    await_refill(paris)

    lyon, nantes = new("lyon"), new("nantes")
    lyon.join(paris.invite("lyon", "--gateway"), *CAPACITY)
    nantes.join(paris.invite("nantes"), *CAPACITY)
    grow(paris, count + 2)
    roles = paris.ctl("layout", "show")["roles"]
    zones = ["paris", "lyon", "nantes"]
    assert len({sum(role["storedPartitions"] for role in roles if role["zone"] == zone) for zone in zones}) == 1
    assert "hayloft remove paris-disk2" in paris.run("remove", "paris").stderr
    photos.s3 = lyon.s3(photos.key)
    eventually(photos.check)
    paris.stop()
    eventually(photos.check)


def test_a_lost_disk_counts_neither_as_a_copy_nor_for_its_points(
    new: NewMachine, tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    paris, disks = new("paris"), [tmp_path / "a", tmp_path / "b"]
    paris.init(*data(*disks), "--redundant")
    settle(paris)
    Photos(paris)
    paris.ctl("recovery-points", "take")
    shut_down(paris)
    shutil.rmtree(disks[1])
    paris.start()

    def point_counts() -> set[int]:
        nodes = json.loads(paris.run("--json", "health").stdout)["health"]["nodes"]
        return {node["recovery"]["pointCount"] for node in nodes if node.get("recovery")}

    wait_for(lambda: point_counts() == {0, 1})
    shut_down(paris)
    assert hayloft("storage", "--config", paris.config("storage"), "accept-disk", disks[1]).returncode == 0
    # The refill stalls after its first blocks.
    monkeypatch.setitem(machines.ENVIRONMENT, "HAYLOFT_WORKERS_RESYNC_BANDWIDTH", "1KiB")
    monkeypatch.setitem(machines.ENVIRONMENT, "HAYLOFT_WORKERS_RESYNC_PARALLEL", "1")
    paris.start()
    wait_for(lambda: "Blocks left to fetch" in paris.run("status").stdout)
    assert paris.run("health", "--strict").returncode != 0
    wait_for(lambda: "INCOMPLETE: some rows or blocks" in paris.run("verify").stdout)


def test_a_server_returns_from_its_disks(new_server: NewServer, tmp_path: pathlib.Path) -> None:  # noqa: F811
    server, body = new_server(), os.urandom(500_000)
    server.options += [*map(str, data(*(tmp_path / name for name in "abc"))), "--redundant"]
    server.start(**KEY, HAYLOFT_BUCKETS="photos").ready().client().put_object(Bucket="photos", Key="cat", Body=body)
    key = (server.dir / "recovery.key").read_text()
    server.stop()
    shutil.rmtree(server.dir)
    assert "HAYLOFT_RECOVERY_KEY" in server.fails(**KEY)
    server.start(**KEY, HAYLOFT_RECOVERY_KEY=key).ready()
    assert server.client().get_object(Bucket="photos", Key="cat")["Body"].read() == body
    assert "The review has ended" in server.run("review", "confirm", "--all")
    eventually(lambda: server.run("health", "--strict"))
    server.stop()
    (tmp_path / "unused").mkdir()
    shutil.copy(tmp_path / "a/hayloft-disk", tmp_path / "unused")
    server.options += [f"--data={tmp_path / name}" for name in ["empty", "unused"]]
    (tmp_path / "empty").mkdir()
    log = server.fails(**KEY)
    assert "empty is ignored" in log and "unused holds Hayloft data" in log


@needs_root
def test_the_service_user_gets_the_disks_and_the_unit_waits_for_meta(new: NewMachine, tmp_path: pathlib.Path) -> None:
    paris = new("paris")
    paris.init(*data(tmp_path / "disk"))
    Photos(paris, 1)
    reinstall(paris)
    for directory in ["etc", "home", "run/systemd/system"]:
        (paris.dir / directory).mkdir(parents=True)
    (paris.dir / "etc/passwd").write_text("hayloft:x:990:991::/:/bin/false\n")
    words: list[Word] = ["recover", *paris.options(), *data(tmp_path / "disk"), "--recovery-key-file", paris.recovery_key]
    refused(hayloft(*words, "--meta", paris.dir / "home/meta"), "below /home")
    parsed(hayloft(*words, "--meta", tmp_path / "ssd", "--no-start", "--json"))
    assert {path.stat().st_uid for name in ["disk", "ssd"] for path in (tmp_path / name).rglob("*")} == {990}
    assert str(tmp_path / "ssd") in (paris.dir / "etc/systemd/system/hayloft-storage.service.d/metadata.conf").read_text()


def test_the_host_releases_points_of_a_stopped_node(new: NewMachine) -> None:
    paris = new("paris")
    paris.init(*CAPACITY)
    Photos(paris, 1)
    paris.ctl("recovery-points", "take")
    release: list[Word] = ["storage", "--config", paris.config("storage"), "release-points"]
    refused(hayloft(*release, "--yes"), "is the node stopped")
    shut_down(paris)
    refused(hayloft(*release), "--yes")
    assert "no recovery points" in hayloft(*release, "--before", "2020-01-01", "--yes").stdout
    assert "are released" in hayloft(*release, "--yes").stdout
    paris.start()
    shut_down(paris)
    assert "no recovery points" in hayloft(*release).stdout
