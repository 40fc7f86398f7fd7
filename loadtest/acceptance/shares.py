"""Helpers for clusters with erasure coding or a witness: failures, replacement, and what the disks hold."""

import contextlib
import dataclasses
import os
import pathlib
import shutil
import signal
import time
from collections.abc import Callable
from typing import Any
from urllib.error import URLError

from conftest import Cluster, has_ended
from machines import parsed
from metrics import scrape

Json = dict[str, Any]
MIB = 1 << 20
CODED = {"StorageClass": "STANDARD_IA"}
# Generous, because other tests share the machine.
TIMEOUT = 240
SHORT_DELAYS = """[workers]
block_grace = "1s"
drop_delay = "1s"
down_after = "5s"
anti_entropy_interval = "10s"
takeover_delay = "5s"
tombstone_delay = "2s"
tombstone_settle = "2s"
"""
# See storage/src/blocks/format.rs.
RECORD_MAGIC, RECORD_HEADER = b"HBLK", 64


def start(cluster: Cluster, **options: Any) -> Cluster:
    """Starts three zones of one node each, which trim within seconds."""
    settings = cluster.dir / "workers.toml"
    settings.write_text(SHORT_DELAYS)
    cluster.options |= {"storage-toml": settings, **options}
    return cluster.start()


def eventually(check: Callable[[], object]) -> None:
    """Repeats `check` until its assertions hold. After the timeout, the last failure is the test's."""
    end = time.monotonic() + TIMEOUT
    while True:
        try:
            check()
            return
        except AssertionError:
            if time.monotonic() > end:
                raise
        time.sleep(1)


def health(cluster: Cluster) -> Json:
    status: Json = cluster.ctl("status")["health"]
    return status


def members(cluster: Cluster) -> list[Json]:
    """The processes that have a role in the layout."""
    roles = {role["id"] for role in cluster.ctl("layout", "show")["roles"]}
    return [node for node in cluster.processes("storage") if node["node_id"] in roles]


def apply_layout(cluster: Cluster) -> None:
    cluster.ctl("layout", "apply", "--version", str(cluster.ctl("layout", "show")["version"] + 1))
    cluster.ctl("layout", "wait", "--timeout", f"{TIMEOUT}s")


def verified(cluster: Cluster, node: Json) -> Json:
    """The node's report of `hayloft verify`, which must find nothing wrong and nothing missing."""
    report: Json = parsed(cluster.ctl("verify", "--node", node["node_id"], check=False))["success"][node["node_id"]]
    assert not report["wrong"] and "missing block" not in report["pending"], report
    return report


def wait_until_verified(cluster: Cluster) -> None:
    for node in members(cluster):
        eventually(lambda node=node: verified(cluster, node))


def wait_until_trimmed(cluster: Cluster, coded_bytes: int) -> None:
    """Waits until the nodes hold three fragments of exactly that much incompressible data."""

    def check() -> None:
        shares = health(cluster).get("shares", {})
        assert shares.get("trimBlocks") == 0, shares
        assert 1.5 * coded_bytes <= shares["fragmentBytes"] <= 1.55 * coded_bytes, shares

    eventually(check)


def stop(node: Json, how: signal.Signals = signal.SIGKILL) -> None:
    os.kill(node["pid"], how)

    def check() -> None:
        assert has_ended(node["pid"])

    eventually(check)


def bring_back(cluster: Cluster, node: Json) -> None:
    """Restarts a node, and waits until the first gateway has reached the new process."""
    cluster.restart(node)
    eventually(lambda: parsed(cluster.ctl("worker", "get", "--node", node["node_id"], check=False)))


def destroy(node: Json) -> None:
    stop(node)
    for name in ("meta", "data"):
        shutil.rmtree(pathlib.Path(node["dir"]) / name)


def replace(cluster: Cluster, lost: Json) -> None:
    """Gives the role of a lost node to a spare, as deploy/docs/disaster-recovery.md describes."""
    used = members(cluster)
    spare = next(node for node in cluster.processes("storage") if node not in used and not has_ended(node["pid"]))
    cluster.ctl("node", "replace", lost["node_id"], spare["node_id"], "--apply")
    cluster.ctl("layout", "wait", "--timeout", f"{TIMEOUT}s")
    cluster.ctl("remove", lost["name"], "--yes")
    wait_until_verified(cluster)


@dataclasses.dataclass
class Stored:
    """An object, and the arguments with which a client reads it."""

    request: Json
    body: bytes

    def check(self, s3: Any) -> None:
        """Reads it whole, and in ranges within each half of a block, across the halves and across blocks."""
        is_equal = s3.get_object(**self.request)["Body"].read() == self.body
        assert is_equal, self.request
        for first, length in [(7, 100), (MIB // 2 - 50, 100), (700_000, 40_000), (MIB - 50, 100), (len(self.body) - 9, 9)]:
            if 0 <= first < len(self.body):
                part = s3.get_object(**self.request, Range=f"bytes={first}-{first + length - 1}")["Body"].read()
                assert part == self.body[first : first + length], (self.request, first)


def put(s3: Any, key: str, size: int, bucket: str = "dev", **options: Any) -> Stored:
    """Uploads incompressible bytes."""
    stored = Stored({"Bucket": bucket, "Key": key}, os.urandom(size))
    s3.put_object(**stored.request, Body=stored.body, **options)
    return stored


def put_in_parts(s3: Any, key: str, **options: Any) -> Stored:
    target, bodies = {"Bucket": "dev", "Key": key}, [os.urandom(5 * MIB), os.urandom(300_001)]
    upload = {**target, "UploadId": s3.create_multipart_upload(**target, **options)["UploadId"]}
    parts = [
        {"PartNumber": number, "ETag": s3.upload_part(**upload, PartNumber=number, Body=body)["ETag"]}
        for number, body in enumerate(bodies, 1)
    ]
    s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})
    return Stored(target, b"".join(bodies))


def read_all(cluster: Cluster, objects: list[Stored]) -> None:
    """Through every gateway, because each prefers the node of its own zone."""
    for gateway in range(len(cluster.s3["endpoints"])):
        s3 = cluster.client(gateway)
        for stored in objects:
            stored.check(s3)


def size_of(objects: list[Stored]) -> int:
    return sum(len(stored.body) for stored in objects)


@dataclasses.dataclass
class Record:
    """A block or fragment in a file of a data directory."""

    path: pathlib.Path
    payload_offset: int
    format_and_flags: bytes
    block: bytes
    payload: bytes


def records(node: Json) -> list[Record]:
    found = []
    for path in (pathlib.Path(node["dir"]) / "data").rglob("*"):
        try:
            data = path.read_bytes() if path.suffix in (".seg", ".blk") else b""
        except FileNotFoundError:  # Compacted meanwhile.
            continue
        for at in range(0, len(data), RECORD_HEADER):
            if data.startswith(RECORD_MAGIC, at):
                header, offset = data[at : at + RECORD_HEADER], at + RECORD_HEADER
                length = int.from_bytes(header[8:12], "little")
                found.append(Record(path, offset, header[4:8], header[24:56], data[offset : offset + length]))
    return found


def disk_usage(node: Json) -> int:
    """The bytes allocated to its blocks and metadata. Holes in files do not count, nor does the reserve file."""
    total = 0
    for name in ("meta", "data"):
        for path in (pathlib.Path(node["dir"]) / name).rglob("*"):
            try:
                total += path.stat().st_blocks * 512 * (path.name != "reserve")
            except FileNotFoundError:  # Compacted meanwhile.
                continue
    return total


def wait_for_metrics(cluster: Cluster, *names: str) -> None:
    """Waits until each of these metrics is above zero on some member that runs."""

    def check() -> None:
        moved: set[str] = set()
        for process in cluster.info["processes"]:
            with contextlib.suppress(URLError):
                moved |= {name for name, value in scrape(f"http://{process['admin_addr']}").items() if value > 0}
        assert set(names) - moved == set()

    eventually(check)
