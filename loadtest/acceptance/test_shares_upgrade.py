"""An unencrypted cluster without erasure coding stores the same bytes as the previous release."""

import pathlib
import random

import shares
from conftest import Cluster
from shares import MIB, Json, Stored, eventually, read_all
from test_rolling import programs_of, replace_all


def fill(cluster: Cluster) -> list[Stored]:
    """Writes the same objects each time."""
    s3, generator = cluster.client(), random.Random(1)
    bodies = [generator.randbytes(100), generator.randbytes(40_000), generator.randbytes(2 * MIB + 5), b"hay " * 100_000]
    objects = [Stored({"Bucket": "dev", "Key": str(n)}, body) for n, body in enumerate(bodies)]
    for stored in objects:
        s3.put_object(**stored.request, Body=stored.body, StorageClass="STANDARD")
    s3.copy_object(Bucket="dev", Key="copy", CopySource=objects[2].request)
    return [*objects, Stored({"Bucket": "dev", "Key": "copy"}, bodies[2])]


def blocks(node: Json) -> set[tuple[bytes, bytes, bytes]]:
    return {(record.format_and_flags, record.block, record.payload) for record in shares.records(node)}


def test_an_upgrade_stores_the_same_bytes(own_cluster: Cluster, tmp_path: pathlib.Path) -> None:
    released = programs_of("0.5")
    (tmp_path / "old").mkdir()
    old = Cluster(tmp_path / "old", storage=1, zones=1, gateways=1, replication=1)
    old.encrypted = False
    old.start(programs=released)
    try:
        fill(old)
    finally:
        old.stop()
    expected = blocks(old.processes("storage")[0])
    assert len(expected) == 5

    own_cluster.encrypted = False
    own_cluster.options["gateways"] = 1
    cluster = own_cluster.start()
    objects = fill(cluster)

    def check() -> None:
        assert [node["name"] for node in cluster.processes("storage") if blocks(node) != expected] == []

    eventually(check)
    # The layout and every row were written by this version.
    replace_all(cluster, released)
    read_all(cluster, objects)
    cluster.ctl("verify")
