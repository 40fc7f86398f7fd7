"""The erasure-coded storage class on three encrypted zones: ways to choose it, its space, and the loss of each zone."""

import os
import pathlib
import shutil
import signal
import subprocess
from typing import Any

import pytest
import shares
from botocore.exceptions import ClientError
from conftest import BIN, Cluster, has_ended, run
from metrics import scrape
from shares import CODED, MIB, Stored, eventually, put, read_all, size_of, wait_until_trimmed

# Two blocks. The second has an odd length, so its halves differ.
SIZE = MIB + 200_001


@pytest.fixture
def coded(own_cluster: Cluster) -> Cluster:
    return shares.start(own_cluster, coding=True)


def class_of(s3: Any, stored: Stored) -> str:
    return str(s3.head_object(**stored.request).get("StorageClass", "STANDARD"))


def wait_until_coded(s3: Any, stored: Stored) -> None:
    def check() -> None:
        assert class_of(s3, stored) == "STANDARD_IA", stored.request

    eventually(check)


def by_request(s3: Any) -> list[Stored]:
    """A plain upload, a multipart upload, and one with the client's own key."""
    customer_key = {"SSECustomerAlgorithm": "AES256", "SSECustomerKey": os.urandom(16).hex()}
    secret = put(s3, "sse-c", SIZE, **customer_key, **CODED)
    secret.request |= customer_key
    return [put(s3, "plain", SIZE, **CODED), shares.put_in_parts(s3, "parts", **CODED), secret]


def by_bucket(cluster: Cluster, s3: Any) -> list[Stored]:
    """An object from before the bucket's default was set, and one from after."""
    s3.create_bucket(Bucket="photos")
    existing = put(s3, "existing", SIZE, "photos")
    cluster.ctl("bucket", "set-class", "photos", "coded", "--existing")
    new = put(s3, "new", SIZE, "photos")
    assert class_of(s3, new) == "STANDARD_IA"
    wait_until_coded(s3, existing)
    return [existing, new]


def by_lifecycle(s3: Any) -> list[Stored]:
    """A noncurrent and a current version, which keep their ids, ETags and dates."""
    s3.create_bucket(Bucket="archive")
    s3.put_bucket_versioning(Bucket="archive", VersioningConfiguration={"Status": "Enabled"})
    versions = []
    for _ in range(2):
        stored = put(s3, "old/report", SIZE, "archive")
        stored.request["VersionId"] = s3.head_object(**stored.request)["VersionId"]
        versions.append(stored)
    before = s3.list_object_versions(Bucket="archive")["Versions"]
    rule = {
        "Status": "Enabled",
        "Filter": {"Prefix": "old/"},
        "Transitions": [{"Days": 0, **CODED}],
        "NoncurrentVersionTransitions": [{"NoncurrentDays": 0, **CODED}],
    }
    s3.put_bucket_lifecycle_configuration(Bucket="archive", LifecycleConfiguration={"Rules": [rule]})
    for stored in versions:
        wait_until_coded(s3, stored)
    assert s3.list_object_versions(Bucket="archive")["Versions"] == [{**version, **CODED} for version in before]
    return versions


def test_objects_coded_in_every_way_survive_the_loss_of_each_zone(own_cluster: Cluster) -> None:
    cluster = shares.start(own_cluster, coding=True, spares=3)
    s3 = cluster.client()
    assert cluster.ctl("encryption")["state"] == "on"
    fragmented = by_request(s3) + by_bucket(cluster, s3) + by_lifecycle(s3)
    standard, inline = put(s3, "standard", SIZE), put(s3, "inline", 100, **CODED)
    objects = [*fragmented, standard, inline]
    assert [stored.request for stored in objects if class_of(s3, stored) != "STANDARD_IA"] == [standard.request]
    wait_until_trimmed(cluster, size_of(fragmented))
    read_all(cluster, objects)

    for node in shares.members(cluster):
        shares.destroy(node)
        read_all(cluster, objects)
        fragmented.append(put(s3, f"without {node['name']}", SIZE, **CODED))
        objects.append(fragmented[-1])
        shares.replace(cluster, node)
        wait_until_trimmed(cluster, size_of(fragmented))
    read_all(cluster, objects)
    cluster.ctl("verify")


def test_objects_of_4_mib_take_at_most_1_55_bytes_per_byte(coded: Cluster) -> None:
    s3, nodes = coded.client(), shares.members(coded)
    empty = sum(map(shares.disk_usage, nodes))
    stored = sum(len(put(s3, str(n), 4 * MIB, **CODED).body) for n in range(24))
    wait_until_trimmed(coded, stored)

    def check() -> None:
        assert 1.45 <= (sum(map(shares.disk_usage, nodes)) - empty) / stored <= 1.55

    eventually(check)


def test_scrub_heals_corrupt_fragments(coded: Cluster) -> None:
    stored = put(coded.client(), "rotting", 8 * MIB, **CODED)
    wait_until_trimmed(coded, len(stored.body))
    victim, other, _ = shares.members(coded)
    shares.stop(victim, signal.SIGTERM)
    fragments = [record for record in shares.records(victim) if len(record.payload) < 0.6 * MIB]
    assert len({record.block for record in fragments}) >= 8
    for record in fragments:
        with record.path.open("r+b") as file:
            file.seek(record.payload_offset + 1000)
            file.write(bytes([record.payload[1000] ^ 1]))
    shares.bring_back(coded, victim)
    coded.ctl("repair", "scrub", "start", "--node", victim["node_id"])

    def check() -> None:
        payloads = {record.payload for record in shares.records(victim)}
        assert [record.block.hex() for record in fragments if record.payload not in payloads] == []

    eventually(check)
    assert scrape(f"http://{victim['admin_addr']}")["block_corruption_counter"] > 0
    shares.wait_until_verified(coded)
    shares.stop(other)
    read_all(coded, [stored])


def test_a_copy_made_while_a_zone_is_down_outlives_its_source_and_another_zone(coded: Cluster) -> None:
    s3 = coded.client()
    source = put(s3, "source", 3 * MIB, **CODED)
    wait_until_trimmed(coded, len(source.body))
    lost, _, away = shares.members(coded)
    kept = put(s3, "kept", MIB, **CODED)
    wait_until_trimmed(coded, size_of([source, kept]))
    shares.stop(away)
    copy = Stored({"Bucket": "dev", "Key": "copy"}, source.body)
    s3.copy_object(**copy.request, CopySource=source.request, **CODED)
    s3.delete_object(**source.request)
    read_all(coded, [copy])
    shares.wait_for_metrics(
        coded,
        *(f"hayloft_block_{name}" for name in ["fragments", "fragment_bytes", "trim_bytes"]),
        *(f"hayloft_cluster_{name}" for name in ["fragment_bytes", "trim_bytes", "partitions_without_spare"]),
        *(f"hayloft_cluster_coded_{name}" for name in ["capacity_bytes", "free_bytes"]),
    )
    shares.bring_back(coded, away)
    shares.wait_until_verified(coded)
    wait_until_trimmed(coded, size_of([copy, kept]))
    shares.destroy(lost)
    read_all(coded, [copy, kept])


def status_of_get(cluster: Cluster, stored: Stored) -> int:
    try:
        return int(cluster.client().get_object(**stored.request)["ResponseMetadata"]["HTTPStatusCode"])
    except ClientError as error:
        return int(error.response["ResponseMetadata"]["HTTPStatusCode"])


def empty_disk(cluster: Cluster, node: shares.Json) -> None:
    """Replaces the node's data disk, as deploy/docs/disaster-recovery.md describes."""
    if not has_ended(node["pid"]):
        shares.stop(node, signal.SIGTERM)
    data = pathlib.Path(node["dir"]) / "data"
    shutil.rmtree(data)
    data.mkdir()
    run([BIN / "hayloft-storage", "--config", cluster.info["config"][node["name"]], "accept-disk", data], os.environ)
    shares.bring_back(cluster, node)


@pytest.mark.parametrize("options", [{"coding": True}, {"witness": "16MiB"}], ids=["coding", "witness"])
def test_a_failed_disk_while_a_zone_is_down_is_reported_until_the_zone_returns(
    own_cluster: Cluster, options: dict[str, Any]
) -> None:
    cluster = shares.start(own_cluster, **options)
    stored = put(cluster.client(), "exposed", SIZE, **(CODED if "coding" in options else {}))
    shares.wait_until_verified(cluster)
    if "coding" in options:
        wait_until_trimmed(cluster, SIZE)

    def is_trimmed() -> None:
        assert shares.health(cluster).get("witness", {}).get("spoolUsedBytes", 0) == 0

    eventually(is_trimmed)
    emptied, away, third = shares.members(cluster)
    shares.stop(away)
    assert "INCOMPLETE" in verify_text(cluster)
    empty_disk(cluster, emptied)

    def check() -> None:
        health = shares.health(cluster)
        assert f"cannot be read until {away['name']}" in health["summary"], health
        assert "hayloft remove" not in str(health["advice"])
        states = {node["id"]: node["state"] for node in health["nodes"]}
        assert (states[emptied["node_id"]], states[third["node_id"]]) == ("refilling", "up")

    eventually(check)
    assert status_of_get(cluster, stored) == 503
    assert "cannot rebuild" in cluster.ctl("remove", away["name"], "--yes", check=False).stdout

    shares.bring_back(cluster, away)
    cluster.ctl("block", "retry", "--all")
    shares.wait_until_verified(cluster)
    read_all(cluster, [stored])


def verify_text(cluster: Cluster) -> str:
    command = [BIN / "hayloft", "--cluster", cluster.file, "verify"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=shares.TIMEOUT, check=False)
    assert result.returncode == 1, result.stdout
    return result.stdout


def test_a_lost_object_answers_with_an_error_and_verify_names_it_once(coded: Cluster) -> None:
    s3 = coded.client()
    s3.put_bucket_versioning(Bucket="dev", VersioningConfiguration={"Status": "Enabled"})
    stored = put(s3, "lost", SIZE, **CODED)
    version = s3.head_object(**stored.request)["VersionId"]
    wait_until_trimmed(coded, SIZE)
    first, second, _ = shares.members(coded)
    shares.stop(second)
    empty_disk(coded, first)
    empty_disk(coded, second)

    def check() -> None:
        assert status_of_get(coded, stored) == 500
        assert verify_text(coded).count(f'object "lost" in bucket dev, version {version}') == 1

    eventually(check)


def test_turning_coding_off_restores_three_copies(coded: Cluster) -> None:
    s3 = coded.client()
    stored = put(s3, "coded", 4 * MIB, **CODED)
    wait_until_trimmed(coded, len(stored.body))
    coded.ctl("layout", "config", "--coding", "off")
    shares.apply_layout(coded)

    def check() -> None:
        assert shares.health(coded).get("shares", {}).get("fragmentBytes", 0) == 0
        for node in shares.members(coded):
            assert shares.verified(coded, node)["block_bytes"] >= len(stored.body)

    eventually(check)
    read_all(coded, [stored])
    assert "StorageClass" not in s3.head_object(**put(s3, "whole", SIZE, **CODED).request)


def test_the_benchmark_compares_the_classes(tmp_path: pathlib.Path) -> None:
    options = "--only requests,space --rounds 1 --seconds 0.2 --mib 8"
    output = run([BIN / "hayloft-loadtest", "coding-bench", "--dir", tmp_path, *options.split()], os.environ)
    for row in ["coded / standard", "upload/4MiB", "put/1KiB", "bytes on disk per byte"]:
        assert row in output, output
