"""Losing blocks, metadata or a whole cluster: the replica keeps its objects, and gives them back."""

import datetime
import hashlib
import os
import pathlib
import shutil
import subprocess
import time
from collections.abc import Iterator
from typing import Any

import manual_pages
import pytest
import shares
from conftest import BIN, ROOT, Cluster, wait_for
from feeds import add_store, secret_file, subscriber
from hostile_store import error
from old_stores import STORES, Minio
from shares import eventually, put, put_in_parts
from strict_store import StrictStore
from test_admin import call
from test_lost_blocks import command, corrupt
from test_replication import etags, wait_until_in_step
from test_rolling import programs_of

ONE_NODE = {"storage": 1, "zones": 1, "gateways": 1, "replication": 1}
SIZE = 300_000


@pytest.fixture
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    top = tmp_path_factory.mktemp("store")
    other = Minio(top / "minio") if STORES else Cluster(top, **ONE_NODE).start()
    other.client().create_bucket(Bucket="scans-copy")
    yield other
    other.stop()


def start_replicated(cluster: Cluster, store: Any, **options: Any) -> Any:
    shares.start(cluster, **options)
    add_store(cluster, "offsite", store, cluster.dir, "--all-buckets")
    cluster.ctl("bucket", "replicate", "dev", "--to", "offsite/scans-copy", "--deletes")
    wait_until_in_step(cluster, "dev")
    return cluster.client()


def lose_all_blocks(cluster: Cluster) -> list[str]:
    wait_until_in_step(cluster, "dev")
    # A copy that arrived after the others were corrupted would repair them.
    shares.wait_until_verified(cluster)
    nodes = shares.members(cluster)
    blocks = sorted({record.block.hex() for record in shares.records(nodes[0]) if len(record.payload) >= SIZE // 4})
    for node in nodes:
        corrupt(node, blocks)
    cluster.ctl("block", "retry", *blocks)
    wait_for(lambda: all(len(errors) == len(blocks) for errors in cluster.ctl("block", "errors")["success"].values()))
    return blocks


@pytest.mark.parametrize("is_encrypted", [True, False], ids=["encrypted", "plain"])
def test_one_command_repairs_lost_versions_in_place(own_cluster: Cluster, store: Any, is_encrypted: bool) -> None:
    cluster, own_cluster.encrypted = own_cluster, is_encrypted
    store.client().put_bucket_versioning(Bucket="scans-copy", VersioningConfiguration={"Status": "Enabled"})
    s3 = start_replicated(cluster, store, gateways=1)
    objects = [put_in_parts(s3, "parts"), put(s3, "replaced", SIZE)]
    objects[1].request["VersionId"] = "null"
    wait_until_in_step(cluster, "dev")
    cluster.ctl("bucket", "versioning", "dev", "on")
    s3.put_object_lock_configuration(Bucket="dev", ObjectLockConfiguration={"ObjectLockEnabled": "Enabled"})
    until = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=1)
    objects.append(put(s3, "replaced", SIZE, ObjectLockMode="COMPLIANCE", ObjectLockRetainUntilDate=until))
    versions = s3.list_object_versions(Bucket="dev")["Versions"]
    lose_all_blocks(cluster)

    def advises_repair_first() -> None:
        for text in (command(cluster, "verify", code=1), " ".join(shares.health(cluster)["advice"])):
            assert 0 <= text.find("bucket repair") < text.find("block purge"), text

    eventually(advises_repair_first)
    assert "3 objects fetched" in command(cluster, "bucket", "repair")
    shares.read_all(cluster, objects)
    assert s3.list_object_versions(Bucket="dev")["Versions"] == versions
    eventually(lambda: command(cluster, "verify"))
    wait_for(lambda: shares.health(cluster)["status"] == "healthy")


def test_only_the_owner_puts_unchecked_bytes_into_a_locked_version(own_cluster: Cluster, store: Any) -> None:
    cluster, theirs = shares.start(own_cluster, **ONE_NODE), store.client()
    s3, real, name = cluster.client(), os.urandom(SIZE), {"Bucket": "dev", "Key": "ledger"}
    # The ETag of a multipart object checks nothing after a migration.
    remote = {"Bucket": "scans-copy", "Key": "ledger"}
    upload = {**remote, "UploadId": theirs.create_multipart_upload(**remote)["UploadId"]}
    part = {"PartNumber": 1, "ETag": theirs.upload_part(**upload, PartNumber=1, Body=real)["ETag"]}
    etag = theirs.complete_multipart_upload(**upload, MultipartUpload={"Parts": [part]})["ETag"].strip('"')
    cluster.ctl("bucket", "versioning", "dev", "on")
    s3.put_object_lock_configuration(Bucket="dev", ObjectLockConfiguration={"ObjectLockEnabled": "Enabled"})
    address = ["--url", store.s3["endpoints"][0], "--key", store.s3["access_key"], "--remote-bucket", "scans-copy"]
    cluster.ctl(
        "bucket", "origin", "set", "dev", *address, "--secret-file", secret_file(cluster.dir, store.s3["secret_key"])
    )
    wait_for(lambda: cluster.ctl("bucket", "origin", "status", "dev")["filled"])
    cluster.ctl("bucket", "origin", "remove", "dev", "--yes")
    s3.put_object_legal_hold(**name, LegalHold={"Status": "ON"})
    add_store(cluster, "offsite", store, cluster.dir, "--all-buckets")
    cluster.ctl("bucket", "replicate", "dev", "--to", "offsite/scans-copy", "--prefix", "none/")

    def offer(body: bytes) -> None:
        theirs.put_object(**remote, Body=body, Metadata={"hayloft-source": f"{hashlib.md5(body).hexdigest()}:{etag}"})

    offer(os.urandom(SIZE))
    version = s3.head_object(**name)["VersionId"]
    request = {"bucketId": cluster.ctl("bucket", "info", "dev")["id"], "key": "ledger", "version": version}
    assert call(cluster, "RepairObject", request)[1]["code"] == "VersionIsReadable"
    assert s3.get_object(**name)["Body"].read() == real
    lose_all_blocks(cluster)
    for query in ("", f"?consent={'0' * 144}"):
        assert call(cluster, f"RepairObject{query}", request)[1]["code"] == "NeedsRecoveryKey"
    assert "--recovery-key-file" in command(cluster, "bucket", "repair", code=1)
    offer(real)
    assert cluster.ctl("bucket", "repair", "--recovery-key-file", str(cluster.recovery_key))["bytes"] == SIZE
    assert s3.get_object(**name, VersionId=version)["Body"].read() == real
    assert f"version {version}, signed by the owner" in command(cluster, "events")


@pytest.mark.parametrize("loss", ["purge", "rollback"])
def test_a_loss_never_reaches_the_replica(own_cluster: Cluster, store: Any, loss: str) -> None:
    cluster = own_cluster
    s3 = start_replicated(cluster, store, **ONE_NODE)
    cluster.ctl("bucket", "versioning", "dev", "on")
    put(s3, "film", 5)
    wait_for(lambda: etags(store.client(), "scans-copy"))
    (node,) = shares.members(cluster)
    shares.stop(node)
    shutil.copytree(node["dir"], cluster.dir / "image", ignore=shutil.ignore_patterns("*.sock"))
    shares.bring_back(cluster, node)
    # The store dates a copy to the second, and the lost write must be dated after the restored one.
    time.sleep(1)
    objects = [put(s3, key, SIZE) for key in ("film", "later")]
    wait_until_in_step(cluster, "dev")
    intact = etags(s3, "dev")
    if loss == "purge":
        purge = ["block", "purge", *lose_all_blocks(cluster)]
        assert "bucket repair" in command(cluster, *purge, code=1)
        assert cluster.ctl(*purge, "--yes")["objectsDeleted"] == 2
    else:
        cluster.stop()
        shutil.rmtree(node["dir"])
        shutil.copytree(cluster.dir / "image", node["dir"])
        s3 = cluster.start().client()
    wait_until_in_step(cluster, "dev")
    cluster.ctl("bucket", "replicate", "dev", "--off")
    cluster.ctl("bucket", "replicate", "dev", "--to", "offsite/scans-copy", "--deletes")
    wait_until_in_step(cluster, "dev")
    state = subscriber(cluster, "dev")["replication"]
    assert (etags(store.client(), "scans-copy"), state["failedObjects"], state["extraObjects"]) == (intact, 1, 1)
    assert "bucket repair dev --missing" in command(cluster, "bucket", "verify", "dev", code=1)
    assert "later" in command(cluster, "bucket", "repair", "dev", "--missing", code=1)
    assert cluster.ctl("bucket", "repair", "dev", "--missing", "--yes")["repaired"] == 2
    shares.read_all(cluster, objects)
    assert cluster.ctl("bucket", "verify", "dev", "--deep")["same"] == 2


@pytest.mark.parametrize("between", ["overwritten", "deleted"])
@pytest.mark.parametrize("change", ["sent", "never sent"])
def test_a_rollback_keeps_a_copy_that_returned_to_earlier_bytes(own_cluster: Cluster, between: str, change: str) -> None:
    cluster, store, name = shares.start(own_cluster, **ONE_NODE), StrictStore(), {"Bucket": "dev", "Key": "state"}
    s3, (node,) = cluster.client(), shares.members(cluster)
    s3.put_object(**name, Body=b"A")
    add_store(cluster, "offsite", store, cluster.dir, "--all-buckets")
    cluster.ctl("bucket", "replicate", "dev", "--to", "offsite/photos", "--deletes")
    wait_until_in_step(cluster, "dev")
    store.intercept = lambda _: error(503, "SlowDown")
    s3.delete_object(**name) if between == "deleted" else s3.put_object(**name, Body=b"B")
    cluster.stop()
    shutil.copytree(node["dir"], cluster.dir / "image", ignore=shutil.ignore_patterns("*.sock"))
    if change == "sent":
        store.intercept = lambda _: None
        wait_until_in_step(cluster.start(), "dev")
        cluster.stop()
    # A gateway that has just started knows nothing of the key's earlier contents.
    cluster.start().client().put_object(**name, Body=b"A")
    if change == "never sent":
        cluster.stop()
        store.intercept = lambda _: None
        cluster.start()
    wait_until_in_step(cluster, "dev")
    cluster.stop()
    shutil.rmtree(node["dir"])
    shutil.copytree(cluster.dir / "image", node["dir"])
    wait_until_in_step(cluster.start(), "dev")
    assert store.versions["state"][0].body == b"A"
    store.stop()


def test_a_destroyed_cluster_is_restored_by_the_manual(own_cluster: Cluster, store: Any, tmp_path: pathlib.Path) -> None:
    cluster = own_cluster
    s3 = start_replicated(cluster, store, gateways=1)
    objects = [put_in_parts(s3, "parts"), put(s3, "empty", 0), put(s3, "a b/é", SIZE, Tagging="t=1", Metadata={"m": "2"})]
    wait_until_in_step(cluster, "dev")
    before = etags(s3, "dev")
    cluster.stop()
    shutil.rmtree(cluster.dir / "data")
    s3 = cluster.start().client()

    (tmp_path / "offsite.secret").touch(0o600)
    (tmp_path / "offsite.secret").write_text(store.s3["secret_key"])
    section = (ROOT / "deploy/docs/replication.md").read_text().split("## Restore a bucket")[1].split("\n## ")[0]
    begin, finish = (block.text for block in manual_pages.blocks(section))

    def run(block: str) -> None:
        script = f'hayloft() {{ "{BIN}/hayloft" --cluster "{cluster.file}" "$@"; }}\n{block}'
        variables = {**os.environ, "URL": store.s3["endpoints"][0], "KEY_ID": store.s3["access_key"]}
        subprocess.run(["bash", "-euc", script], cwd=tmp_path, env=variables, check=True)

    run(begin)
    wait_for(lambda: cluster.ctl("bucket", "origin", "status", "scans")["filled"])
    run(finish)
    wait_until_in_step(cluster, "scans")
    assert cluster.ctl("bucket", "verify", "scans", "--deep")["same"] == len(objects)
    cluster.ctl("bucket", "allow", "scans", "--read", "--key", cluster.s3["access_key"])
    assert etags(s3, "scans") == before
    for stored in objects:
        stored.request["Bucket"] = "scans"
        stored.check(s3)
    assert s3.head_object(**objects[2].request)["Metadata"] == {"m": "2"}
    assert s3.get_object_tagging(**objects[2].request)["TagSet"] == [{"Key": "t", "Value": "1"}]


def test_a_key_that_the_store_hides_fails_verification_and_does_not_expire(own_cluster: Cluster, store: Any) -> None:
    s3 = start_replicated(own_cluster, store, **ONE_NODE)
    for key in ("a", "a/b/c", "c/d"):
        put(s3, key, 5)
        wait_until_in_step(own_cluster, "dev")
    hidden = {"a/b/c"} if isinstance(store, Minio) else set()
    assert ("a/b/c: a restore would miss it" in command(own_cluster, "bucket", "verify", "dev", code=len(hidden))) == bool(
        hidden
    )
    rules = [
        {"Status": "Enabled", "Filter": {"Prefix": prefix}, "Expiration": {"Date": "2020-01-01"}} for prefix in ("a/", "c/")
    ]
    s3.put_bucket_lifecycle_configuration(Bucket="dev", LifecycleConfiguration={"Rules": rules})
    wait_for(lambda: subscriber(own_cluster, "dev")["replication"]["deferredExpirations"] == len(hidden))
    wait_for(lambda: etags(s3, "dev").keys() == {"a"} | hidden)


def test_an_upgrade_keeps_replicating(own_cluster: Cluster, store: Any) -> None:
    cluster = own_cluster.start(programs=programs_of("0.5"))
    add_store(cluster, "offsite", store, cluster.dir, "--all-buckets")
    cluster.ctl("bucket", "replicate", "dev", "--to", "offsite/scans-copy", "--deletes")
    first, last = cluster.processes("gateway")
    for process in [first, *cluster.processes("storage"), last]:
        cluster.replace(process, BIN)
        for gateway in range(2):
            put(cluster.client(gateway), f"through {gateway}", SIZE)
        wait_for(lambda: etags(store.client(), "scans-copy") == etags(cluster.client(), "dev"))
