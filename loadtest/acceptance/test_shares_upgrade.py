"""Erasure coding and witnesses are refused beside release 0.2, and a cluster without them stores the same bytes."""

import pathlib
import random

import shares
from conftest import BIN, Cluster
from shares import CODED, MIB, Json, Stored, eventually, put, read_all
from test_capabilities import OLD_GATEWAY
from test_rolling import programs_of, replace_all


def refusal(cluster: Cluster, *staging: str) -> str:
    """The error with which a layout change is refused, when it is staged or applied."""
    version = cluster.ctl("layout", "show")["version"]
    result = cluster.ctl("layout", *staging, check=False)
    if result.returncode == 0:
        result = cluster.ctl("layout", "apply", "--version", str(version + 1), check=False)
        cluster.ctl("layout", "revert", "--yes")
    assert result.returncode == 1 and cluster.ctl("layout", "show")["version"] == version, result.stdout
    return str(result.stderr)


def test_an_upgrade_refuses_coding_and_witnesses_until_the_last_member(own_cluster: Cluster) -> None:
    settings = own_cluster.dir / "workers.toml"
    settings.write_text(shares.SHORT_DELAYS)
    own_cluster.options["storage-toml"] = settings
    cluster = own_cluster.start(programs=programs_of("0.2"))
    s3 = cluster.client()
    stored = put(s3, "from 0.2", 3 * MIB)
    (*nodes, last_node), (gateway, last_gateway) = cluster.processes("storage"), cluster.processes("gateway")
    for process in [*nodes, gateway]:
        cluster.replace(process, BIN)

    witness = ("assign", nodes[0]["node_id"], "-z", nodes[0]["zone"], "--witness", "1G")
    for old, words in [(last_node, [last_node["node_id"][:8], "runs 0.2."]), (last_gateway, [OLD_GATEWAY])]:
        for staging in [("config", "--coding", "on"), witness]:
            error = refusal(cluster, *staging)
            assert all(word in error for word in ["erasure coding and witnesses", *words]), error
        uncoded = put(s3, "uncoded", MIB, **CODED).request
        assert "StorageClass" not in s3.head_object(**uncoded)
        s3.delete_object(**uncoded)
        assert cluster.ctl("bucket", "set-class", "dev", "coded", check=False).returncode == 1
        read_all(cluster, [stored])
        cluster.replace(old, BIN)

    # The gateway hears of the last member's version a little later.
    eventually(lambda: cluster.ctl("layout", "config", "--coding", "on"))
    eventually(lambda: shares.apply_layout(cluster))
    cluster.ctl("bucket", "set-class", "dev", "coded", "--existing")
    shares.wait_until_trimmed(cluster, len(stored.body))
    shares.stop(last_node)
    read_all(cluster, [stored])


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


def test_an_upgrade_that_uses_neither_stores_the_same_bytes(own_cluster: Cluster, tmp_path: pathlib.Path) -> None:
    released = programs_of("0.2")
    (tmp_path / "old").mkdir()
    old = Cluster(tmp_path / "old", storage=1, zones=1, gateways=1, replication=1).start(programs=released)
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
