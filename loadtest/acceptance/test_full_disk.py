"""Nodes whose data and metadata share a small file system: new data is refused, deletions work, and uploads resume."""

import contextlib
import os
import pathlib
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from botocore.exceptions import ClientError
from conftest import wait_for
from k2v_http import K2V
from machines import ENVIRONMENT, Gateways, Machine, hayloft, parsed
from metrics import scrape

MIB = 1 << 20
RESERVE_FILE = 2 * MIB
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
        assert "disk is full" in error.response["Error"]["Message"]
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


def test_deleting_frees_a_disk_that_holds_only_metadata(small: NewMachine) -> None:
    paris = small("paris")
    paris.init()
    gateways = Gateways(paris)
    s3, k2v = gateways.client(), K2V(gateways, "photos")
    s3.create_bucket(Bucket="photos")
    for number in range(30):
        assert k2v.put("p", str(number), os.urandom(100_000)).status == 204
    stored = fill(s3, 16_000)
    wait_for(lambda: k2v.put("p", os.urandom(8).hex(), os.urandom(500_000)).status == 507)
    assert "MB K2V" in paris.run("bucket", "list").stdout
    assert k2v.delete_batch([{"partitionKey": "p"}]).status == 200
    for key in list(stored)[::2]:
        assert is_accepted(s3.delete_object, key)
        del stored[key]
    wait_for(lambda: paris.ctl("status")["health"]["capacity"]["freeBytes"] > 12 * MIB - RESERVE_FILE, 90)
    wait_for(lambda: is_accepted(s3.put_object, "new", Body=os.urandom(8 * MIB)))
    for key, body in stored.items():
        assert s3.get_object(Bucket="photos", Key=key)["Body"].read() == body


def test_the_account_agrees_with_du_and_df_and_its_advice_frees_space(small: NewMachine) -> None:
    paris = small("paris")
    paris.init()
    s3 = client(paris)
    s3.create_bucket(Bucket="vault", ObjectLockEnabledForBucket=True)
    for hold in ("ON", "OFF"):
        s3.put_object(Bucket="vault", Key="deed", Body=os.urandom(2_000_000), ObjectLockLegalHoldStatus=hold)
    upload = s3.create_multipart_upload(Bucket="photos", Key="film")["UploadId"]
    s3.upload_part(Bucket="photos", Key="film", UploadId=upload, PartNumber=1, Body=os.urandom(12_000_000))
    other = occupy(paris, leaving=7 * MIB).stat().st_size
    wait_for(lambda: "2.0 MB is locked" in paris.run("status").stdout)
    assert "uploads hold 12.0 MB: `hayloft bucket abort-uploads --all`" in paris.run("status").stdout
    buckets = paris.run("bucket", "list").stdout
    assert "4.0 MB (2.0 MB locked)" in buckets and "12.0 MB unfinished uploads" in buckets
    metrics = scrape(paris.admin_url)
    assert (metrics["hayloft_cluster_locked_bytes"], metrics["hayloft_cluster_upload_bytes"]) == (2e6, 12e6)

    of_host = parsed(hayloft("capacity", "--prefix", paris.dir, "--json"))["account"]
    for account in (of_host, paris.ctl("status")["health"]["nodes"][0]["space"]):
        used = sum(account[f"{part}Bytes"] for part in ("live", "retained", "metadata", "reclaimable"))
        disk = shutil.disk_usage(paris.dir)
        assert used == pytest.approx(disk.used - other, abs=MIB)
        assert account["freeBytes"] + account["reservedBytes"] == pytest.approx(disk.free, abs=MIB)
        assert sum(account.values()) == disk.total

    assert paris.run("bucket", "abort-uploads", "--all", "--older-than", "1M").returncode == 2
    assert paris.ctl("bucket", "abort-uploads", "--all") == {"uploadsDeleted": 0, "uploadsLeft": 1}
    assert paris.ctl("bucket", "abort-uploads", "photos", "--older-than", "0s")["uploadsDeleted"] == 1
    wait_for(lambda: free(paris) > 16 * MIB)
    wait_for(lambda: is_accepted(s3.put_object, "new", Body=os.urandom(3 * MIB)))


def test_the_status_warns_before_nightly_dumps_fill_a_disk(small: NewMachine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(ENVIRONMENT, "HAYLOFT_WORKERS_RECOVERY_POINT_INTERVAL", "4s")
    monkeypatch.setitem(ENVIRONMENT, "HAYLOFT_WORKERS_RECOVERY_POINT_RETENTION", "200s")
    paris = small("paris")
    paris.init()
    s3 = client(paris)
    # The forecast follows the last three days, of 4 seconds each, and on a busy machine days can pass between two readings.
    # So the dumps keep their schedule, and go on until both the status and the metric have warned.
    status, full_in, night = "", 0.0, time.monotonic()
    while "recovery_point_retention" not in status or not full_in:
        time.sleep(max(0, night - time.monotonic()))
        night += 4
        assert is_accepted(s3.put_object, "dump", Body=os.urandom(3 * MIB)), f"too late: {full_in=}, {status}"
        full_in = full_in or scrape(f"http://127.0.0.1:{paris.metrics_port}").get("hayloft_space_full_in_seconds", 0)
        if "recovery_point_retention" not in status:
            status = paris.run("status").stdout
    assert "will be full in about" in status
    assert full_in > 0
    assert paris.run("health", "--strict").returncode == 0


def test_a_refused_upload_gives_its_space_back(small: NewMachine) -> None:
    paris = small("paris")
    paris.init()
    s3 = client(paris)
    assert not is_accepted(s3.put_object, "film", Body=os.urandom(50 * MIB))
    wait_for(lambda: free(paris) > 40 * MIB)


def test_a_disk_without_a_free_byte_keeps_its_points_and_names_the_remedy(small: NewMachine) -> None:
    paris = small("paris")
    paris.init()
    s3 = client(paris)
    s3.put_object(Bucket="photos", Key="cat", Body=b"cat")
    s3.put_object(Bucket="photos", Key="dog", Body=b"dog")
    paris.ctl("recovery-points", "take")
    occupy(paris, leaving=100_000)
    wait_for(lambda: free(paris) > MIB)
    assert is_accepted(s3.delete_object, "dog"), "the reserve file has made space"
    (paris.dir / "more").write_bytes(bytes(free(paris) - 100_000))
    wait_for(lambda: "of other files off it" in paris.run("status").stdout)
    release = paris.run("recovery-points", "release", "--all", "--yes", "--recovery-key-file", paris.recovery_key)
    assert release.returncode == 1 and "move other files" in release.stdout + release.stderr
    assert paris.ctl("status")["health"]["nodes"][0]["recovery"]["pointCount"] == 1
    assert s3.get_object(Bucket="photos", Key="cat")["Body"].read() == b"cat"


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
    wait_for(lambda: paris.run("health", "--strict").returncode == 0)
    assert free(nantes) <= before - 10 * MIB


def test_coding_waits_for_the_recovery_points_of_a_full_disk(small: NewMachine) -> None:
    paris, *_ = homes = three_homes(small)
    s3, body = client(paris), os.urandom(34 * MIB)
    s3.put_object(Bucket="photos", Key="film", Body=body)
    wait_for(lambda: max(map(free, homes)) < 14 * MIB)
    paris.ctl("recovery-points", "take")
    paris.ctl("layout", "config", "--coding", "on")
    paris.ctl("layout", "apply", "--version", paris.ctl("layout", "show")["version"] + 1)
    paris.ctl("layout", "wait")
    assert "first needs up to 17.8 MB" in paris.run("bucket", "set-class", "photos", "coded").stderr
    paris.ctl("bucket", "set-class", "photos", "coded", "--existing")
    wait_for(lambda: max(map(free, homes)) < 9 * MIB)
    assert s3.get_object(Bucket="photos", Key="film")["Body"].read() == body
    assert min(map(free, homes)) > 4 * MIB
    paris.ctl("recovery-points", "release", "--all", "--yes", "--recovery-key-file", paris.recovery_key)
    wait_for(lambda: min(map(free, homes)) > 26 * MIB, 120)
    assert s3.get_object(Bucket="photos", Key="film")["Body"].read() == body


def test_a_read_decides_a_conditional_write_on_a_full_disk(small: NewMachine, new: NewMachine) -> None:
    paris, lyon, nantes = three_homes(lambda name: small(name) if name == "lyon" else new(name))
    s3 = client(paris)
    s3.put_bucket_versioning(Bucket="photos", VersioningConfiguration={"Status": "Enabled"})
    occupy(lyon, 4 * MIB)
    assert parsed(hayloft("status", "--json", "--prefix", lyon.dir))["state"] == "full"
    wait_for(lambda: 0 in [node["metadataPartition"]["available"] for node in paris.ctl("status")["nodes"]])
    # The gateway counts on nantes, so it sends the write. Only paris stores it, and its outcome is unknown.
    nantes.daemons["storage"].send_signal(signal.SIGSTOP)
    with pytest.raises(ClientError, match=r"ServiceUnavailable.*ran out of space\. It is not known whether"):
        s3.put_object(Bucket="photos", Key="log", Body=b"entry", IfNoneMatch="*")
    assert not is_accepted(s3.put_object, "next", Body=b"entry")
    nantes.stop()
    assert s3.get_object(Bucket="photos", Key="log")["Body"].read() == b"entry"
