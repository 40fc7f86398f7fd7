"""Data that no node can restore: listing it, purging it, acknowledging its loss, and previewing `meta trust`."""

import datetime
import json
import pathlib
import shutil
import signal
import subprocess
import time

import pytest
import shares
from botocore.exceptions import ClientError
from conftest import BIN, Cluster, wait_for
from shares import CODED, Json, eventually, put

SIZE = 300_000


def command(cluster: Cluster, *args: str, code: int = 0) -> str:
    result = subprocess.run([BIN / "hayloft", "--cluster", cluster.file, *args], capture_output=True, text=True, check=False)
    assert result.returncode == code, result.stdout + result.stderr
    return result.stdout + result.stderr


def corrupt(node: Json, blocks: list[str]) -> None:
    """Flips a byte of each block."""
    for record in shares.records(node):
        if record.block.hex() in blocks:
            with record.path.open("r+b") as file:
                file.seek(record.payload_offset + 100)
                file.write(bytes([record.payload[100] ^ 1]))


def holders(cluster: Cluster, block: str) -> int:
    return sum("disk" in info for info in cluster.ctl("block", "info", block)["success"].values())


def wait_until_listed(cluster: Cluster, lost: list[str], acknowledged: list[str]) -> None:
    def check() -> None:
        report = json.loads(cluster.ctl("verify", check=False).stdout)
        keys = [sorted(entry["key"] for entry in report[name]) for name in ("lostObjects", "acknowledgedLosses")]
        assert keys == [lost, acknowledged] and report["isLostListComplete"], report

    eventually(check)


def wait_until_healthy(cluster: Cluster) -> None:
    def check() -> None:
        report = command(cluster, "verify")
        assert "purge" not in report and "acknowledged" in report and 'object "locked"' in report
        health = shares.health(cluster)
        assert health["status"] == "healthy" and "acknowledged as lost" in health["summary"], health
        assert not any(cluster.ctl("block", "errors")["success"].values())

    eventually(check)


@pytest.mark.parametrize("is_coded", [False, True], ids=["copies", "coded"])
def test_a_purge_deletes_only_lost_data_and_acknowledges_what_it_must_keep(own_cluster: Cluster, is_coded: bool) -> None:
    cluster = shares.start(own_cluster, gateways=1, **({"coding": True} if is_coded else {}))
    s3, nodes = cluster.client(), shares.members(cluster)
    for key in ("deleted", "null", "replaced"):
        put(s3, key, SIZE, **CODED)
    cluster.ctl("bucket", "versioning", "dev", "on")
    put(s3, "snapshot", SIZE, **CODED)
    cluster.ctl("bucket", "snapshot", "dev")
    put(s3, "unprotected", SIZE, **CODED)
    s3.create_bucket(Bucket="vault", ObjectLockEnabledForBucket=True)
    until = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=1)
    put(s3, "locked", SIZE, "vault", ObjectLockMode="COMPLIANCE", ObjectLockRetainUntilDate=until, **CODED)
    kept = ["deleted", "locked", "null", "replaced", "snapshot"]
    if is_coded:
        shares.wait_until_trimmed(cluster, 6 * SIZE)
    shares.wait_until_verified(cluster)
    blocks = sorted({record.block.hex() for record in shares.records(nodes[0]) if len(record.payload) >= SIZE // 4})
    assert len(blocks) == 6
    put(s3, "intact", SIZE, **CODED)
    purge = ["block", "purge", *blocks, "--yes"]
    assert "can be read" in command(cluster, *purge, code=1)
    assert "nothing is purged" in command(cluster, *purge[:-1], code=1)
    assert "check the hashes" in command(cluster, "block", "purge", "00" * 32, "--yes", code=0)
    assert "64 hexadecimal digits" in command(cluster, "block", "purge", blocks[0][:16], code=2)

    # The node with the lowest ID would check the shares.
    away, *others = sorted(nodes, key=lambda node: str(node["node_id"]))
    shares.stop(away, signal.SIGTERM)
    assert "can be read" in command(cluster, *purge, code=1)
    for node in others[: 1 if is_coded else 2]:
        corrupt(node, blocks)
    cluster.ctl("block", "retry", *blocks, check=False)
    wait_until_listed(cluster, [*kept, "unprotected"], [])
    assert "may still exist" in command(cluster, *purge, code=1)

    corrupt(away, blocks)
    shares.bring_back(cluster, away)
    cluster.ctl("block", "retry", *blocks)
    s3.delete_object(Bucket="dev", Key="deleted")
    put(s3, "replaced", SIZE).check(s3)
    wait_for(lambda: "are lost" in shares.health(cluster)["summary"])
    assert "block purge" in command(cluster, "verify", code=1)
    assert "`locked` in vault" in command(cluster, *purge[:-1], code=1)
    done = cluster.ctl(*purge)
    assert (done["objectsDeleted"], done["versionsKept"]) == (1, len(kept))
    wait_until_healthy(cluster)

    # The acknowledgement outlasts a crash, the scan that follows it, and the grace period of blocks.
    shares.stop(away)
    shares.bring_back(cluster, away)
    cluster.ctl("repair", "blocks")
    cluster.ctl("repair", "refs")
    time.sleep(3)
    wait_until_healthy(cluster)
    wait_until_listed(cluster, [], kept)
    assert s3.head_object(Bucket="vault", Key="locked")["ObjectLockMode"] == "COMPLIANCE"
    assert all(holders(cluster, loss["block"]) == int(is_coded) for loss in cluster.ctl("verify")["acknowledgedLosses"])


def restart_without_segments(cluster: Cluster, nodes: list[Json]) -> None:
    for node in nodes:
        shares.stop(node, signal.SIGTERM)
        for segment in pathlib.Path(node["dir"]).rglob("*.seg"):
            segment.unlink()
    for node in nodes:
        shares.bring_back(cluster, node)


def test_deleted_segments_are_noticed_at_startup_and_a_purge_covers_a_failed_copy(own_cluster: Cluster) -> None:
    cluster = shares.start(own_cluster, gateways=1)
    s3, nodes = cluster.client(), shares.members(cluster)
    put(s3, "key", SIZE)
    shares.wait_until_verified(cluster)

    def blocks() -> set[str]:
        return {record.block.hex() for record in shares.records(nodes[0]) if len(record.payload) >= SIZE}

    wait_for(blocks)
    [block] = blocks()
    assert "(dev)" in command(cluster, "block", "info", block)
    restart_without_segments(cluster, nodes[:1])
    wait_for(lambda: block in blocks())

    restart_without_segments(cluster, nodes)
    wait_until_listed(cluster, ["key"], [])
    wait_for(lambda: holders(cluster, block) == 0)
    with pytest.raises(ClientError):
        s3.copy_object(Bucket="dev", Key="copy", CopySource="dev/key")
    wait_until_listed(cluster, ["key"], [])
    assert cluster.ctl("block", "purge", block, "--yes")["objectsDeleted"] == 1
    wait_for(lambda: not any(cluster.ctl("block", "errors")["success"].values()))
    wait_until_listed(cluster, [], [])


def test_meta_trust_shows_the_loss_before_it_is_confirmed(own_cluster: Cluster) -> None:
    cluster = shares.start(own_cluster, gateways=1)
    node, *others = shares.members(cluster)
    trust = ["meta", "trust", node["node_id"]]
    assert "nothing is lost" in command(cluster, *trust, code=1)
    snapshot = pathlib.Path(cluster.ctl("meta", "snapshot")["success"][node["node_id"]]["path"])
    for member in (node, *others):
        shares.stop(member)
    assert "loss is unknown" in command(cluster, *trust, code=1)
    database = pathlib.Path(node["dir"]) / "meta/db"
    shutil.rmtree(database)
    shutil.copytree(snapshot / "db", database)
    shares.bring_back(cluster, node)
    preview = command(cluster, *trust, code=1)
    assert "lost in 256 of 256 partitions" in preview and "--yes" in preview, preview
    assert json.loads(cluster.ctl(*trust, check=False).stdout)["success"][node["node_id"]]["partitionsAtRisk"] == 256
    cluster.ctl(*trust, "--yes")
    wait_for(lambda: "nothing is lost" in command(cluster, *trust, code=1))


def test_a_verification_without_a_quorum_says_why_it_waits(own_cluster: Cluster, tmp_path: pathlib.Path) -> None:
    cluster = shares.start(own_cluster, gateways=1)
    put(cluster.client(), "key", SIZE)
    shares.wait_until_verified(cluster)
    # The node with the lowest ID reads from a quorum to check its rows.
    for node in sorted(shares.members(cluster), key=lambda node: str(node["node_id"]))[1:]:
        shares.stop(node)
    output = tmp_path / "verify.log"
    with output.open("w") as file:
        verify = subprocess.Popen([BIN / "hayloft", "--cluster", cluster.file, "verify"], stdout=file, stderr=file)
    try:
        wait_for(lambda: "cannot continue verifying" in output.read_text(), 60)
    finally:
        verify.kill()
        verify.wait()
