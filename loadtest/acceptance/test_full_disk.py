"""Nodes whose data and metadata share a small file system: new data is refused, deletions work, and uploads resume."""

import contextlib
import os
import pathlib
import shutil
import subprocess
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from botocore.exceptions import ClientError
from conftest import wait_for
from machines import ENVIRONMENT, Machine, hayloft

MIB = 1 << 20
NewMachine = Callable[[str], Machine]


@pytest.fixture
def small(new: NewMachine, monkeypatch: pytest.MonkeyPatch) -> Iterator[NewMachine]:
    """Makes a machine on a file system of its own, with fast garbage collection."""
    for name in ("DROP_DELAY", "BLOCK_GRACE", "TAKEOVER_DELAY"):
        monkeypatch.setitem(ENVIRONMENT, f"HAYLOFT_WORKERS_{name}", "1s")
    with contextlib.ExitStack() as mounts:

        def make(name: str) -> Machine:
            machine = new(name)
            machine.dir.mkdir()
            options = "size=48m,nr_inodes=2k,mode=755"
            if subprocess.run(["mount", "-t", "tmpfs", "-o", options, name, machine.dir]).returncode:
                pytest.skip("needs the right to mount a tmpfs")
            mounts.callback(subprocess.run, ["umount", "-l", machine.dir])
            return machine

        yield make


def client(machine: Machine) -> Any:
    s3 = machine.s3(machine.ctl("key", "create", "laptop", "--allow-create-bucket"))
    s3.create_bucket(Bucket="photos")
    return s3


def is_accepted(operation: Callable[..., Any], key: str, **arguments: Any) -> bool:
    try:
        operation(Bucket="photos", Key=key, **arguments)
    except ClientError as error:
        assert error.response["Error"]["Code"] == "InsufficientStorage", error
        return False
    return True


def fill(s3: Any, size: int) -> dict[str, bytes]:
    stored: dict[str, bytes] = {}
    while is_accepted(s3.put_object, key := f"{size}/{len(stored)}", Body=(body := os.urandom(size))):
        stored[key] = body
    return stored


def free(machine: Machine) -> int:
    return shutil.disk_usage(machine.dir).free


def occupy(machine: Machine, leaving: int) -> pathlib.Path:
    """Fills the disk as another program would."""
    other = machine.dir / "other"
    other.write_bytes(bytes(free(machine) - leaving))
    wait_for(lambda: "full" in hayloft("status", "--prefix", machine.dir).stdout.replace(str(machine.dir), ""))
    return other


def three_homes(small: NewMachine) -> list[Machine]:
    paris, *others = (small(name) for name in ("paris", "lyon", "nantes"))
    paris.init("--capacity", "1G")
    for other in others:
        other.join(paris.invite(other.name), "--address", other.address, "--capacity", "1G")
    wait_for(lambda: paris.nodes_up() == 3)
    paris.ctl("layout", "apply", "--copies", 3)
    paris.ctl("layout", "wait")
    return [paris, *others]


@pytest.mark.parametrize("size", [MIB, 200_000], ids=["freed by holes", "freed by compaction"])
def test_deleting_makes_a_full_disk_writable(small: NewMachine, size: int) -> None:
    paris = small("paris")
    paris.init()
    s3 = client(paris)
    large = fill(s3, size)
    stored = large | fill(s3, 15_000)
    assert free(paris) > 4 * MIB
    for key in list(large)[::3]:
        assert is_accepted(s3.delete_object, key)
        del stored[key]
    wait_for(lambda: free(paris) > 12 * MIB)
    wait_for(lambda: is_accepted(s3.put_object, "new", Body=os.urandom(3 * MIB)))
    for key, body in stored.items():
        assert s3.get_object(Bucket="photos", Key=key)["Body"].read() == body


def test_only_what_frees_space_works_to_the_end(small: NewMachine) -> None:
    paris = small("paris")
    paris.init()
    s3 = client(paris)
    for key in ("plain", "null"):
        s3.put_object(Bucket="photos", Key=key, Body=b"old")
    s3.put_bucket_versioning(Bucket="photos", VersioningConfiguration={"Status": "Enabled"})
    versions = [s3.put_object(Bucket="photos", Key="versioned", Body=b"new")["VersionId"] for _ in range(3)]
    upload = s3.create_multipart_upload(Bucket="photos", Key="parts")["UploadId"]
    s3.upload_part(Bucket="photos", Key="parts", UploadId=upload, PartNumber=1, Body=b"part")
    occupy(paris, leaving=2 * MIB)
    wait_for(lambda: not is_accepted(s3.create_multipart_upload, "more"))

    assert not is_accepted(s3.put_object, "empty")
    assert not is_accepted(s3.delete_object, "missing")
    assert is_accepted(s3.delete_object, "null")
    assert not is_accepted(s3.delete_object, "null"), "a second marker hides nothing"
    assert is_accepted(s3.delete_object, "versioned", VersionId=versions[-1])
    assert is_accepted(s3.delete_object, "versioned")
    assert is_accepted(s3.abort_multipart_upload, "parts", UploadId=upload)
    listed = s3.list_object_versions(Bucket="photos")
    for version in listed["DeleteMarkers"] + listed["Versions"]:
        assert is_accepted(s3.delete_object, version["Key"], VersionId=version["VersionId"]), version
    assert not {"DeleteMarkers", "Versions"} & s3.list_object_versions(Bucket="photos").keys()


def test_a_disk_that_refuses_writes_is_full_whatever_it_reports(small: NewMachine, new: NewMachine) -> None:
    paris, disk = new("paris"), small("disk").dir
    paris.init("--data", disk / "data")
    s3 = client(paris)
    (disk / "inodes").mkdir()
    for number in range(os.statvfs(disk).f_favail):
        (disk / "inodes" / str(number)).touch()
    assert len(fill(s3, MIB)) < 10
    wait_for(lambda: "is full" in paris.run("status").stdout)
    shutil.rmtree(disk / "inodes")
    wait_for(lambda: "is full" not in paris.run("status").stdout)
    assert is_accepted(s3.put_object, "new", Body=os.urandom(3 * MIB))


def test_a_node_catches_up_as_soon_as_its_disk_has_space(small: NewMachine) -> None:
    paris, _, nantes = three_homes(small)
    s3, before = client(paris), free(nantes)
    other = occupy(nantes, leaving=6 * MIB)
    for number in range(20):
        assert is_accepted(s3.put_object, str(number), Body=os.urandom(MIB // 2))
    other.unlink()
    wait_for(lambda: free(nantes) <= before - 10 * MIB)


def test_coding_waits_for_the_recovery_points_of_a_full_disk(small: NewMachine) -> None:
    paris, *_ = homes = three_homes(small)
    s3, body = client(paris), os.urandom(34 * MIB)
    s3.put_object(Bucket="photos", Key="film", Body=body)
    wait_for(lambda: max(map(free, homes)) < 14 * MIB)
    paris.ctl("recovery-points", "take")
    paris.ctl("layout", "config", "--coding", "on")
    paris.ctl("layout", "apply", "--version", paris.ctl("layout", "show")["version"] + 1)
    paris.ctl("layout", "wait")
    paris.ctl("bucket", "set-class", "photos", "coded", "--existing")
    wait_for(lambda: max(map(free, homes)) < 9 * MIB)
    assert s3.get_object(Bucket="photos", Key="film")["Body"].read() == body
    assert min(map(free, homes)) > 4 * MIB
    paris.ctl("recovery-points", "release", "--all", "--yes", "--recovery-key-file", paris.recovery_key)
    wait_for(lambda: min(map(free, homes)) > 26 * MIB, 120)
    assert s3.get_object(Bucket="photos", Key="film")["Body"].read() == body
