"""The use of keys and buckets: counted on every gateway, kept over restarts, and explained when requests are refused."""

import contextlib
import os
import pathlib
import signal
import time
from typing import Any

import pytest
from botocore.exceptions import ClientError
from conftest import Cluster, has_ended, wait_for
from console_http import fetch
from pools import Pool, client_at


def entry(cluster: Cluster, kind: str, name: str) -> dict[str, Any]:
    return next(iter(cluster.ctl(kind, "info", name)["activity"]["entries"]), {"requests": 0, "refusals": []})


def refusals(cluster: Cluster, kind: str, name: str) -> dict[str, int]:
    return {refusal["reason"]: refusal["count"] for refusal in entry(cluster, kind, name)["refusals"]}


def test_use_and_refusals_of_all_gateways_outlast_them_and_the_nodes(own_cluster: Cluster) -> None:
    cluster = own_cluster.start()
    key = cluster.ctl("key", "create", "reader")
    credentials = {"aws_access_key_id": key["accessKeyId"], "aws_secret_access_key": key["secretAccessKey"]}
    cluster.ctl("bucket", "create", "photos")
    cluster.ctl("bucket", "allow", "photos", "--read", "--key", "reader")
    cluster.ctl("bucket", "allow", "photos", "--write", "--key", cluster.s3["access_key"])
    assert entry(cluster, "key", "reader")["requests"] == 0
    cluster.client(1).put_object(Bucket="photos", Key="a", Body=b"x" * 5000)

    with Pool(cluster) as pool:
        gateway = pool.start()
        s3 = gateway.s3(**credentials)
        for _ in range(3):
            s3.get_object(Bucket="photos", Key="a")["Body"].read()
        for client in (s3, s3, gateway.s3(**credentials | {"aws_secret_access_key": "wrong"})):
            with contextlib.suppress(ClientError):
                client.put_object(Bucket="photos", Key="b")
        gateway.stop()
    url = cluster.s3["endpoints"][1]
    fetch(f"{url}/photos/a")
    scope = f"Credential={key['accessKeyId']}/20200101/hayloft/s3/aws4_request"
    old = {"x-amz-date": "20200101T000000Z", "x-amz-content-sha256": "UNSIGNED-PAYLOAD"}
    fetch(f"{url}/photos/a", authorization=f"AWS4-HMAC-SHA256 {scope}, SignedHeaders=host, Signature={'0' * 64}", **old)
    expected = {
        "no write right on photos": 2,
        "wrong signature: check the client's secret": 1,
        "the client's clock is wrong": 1,
    }
    wait_for(lambda: refusals(cluster, "key", "reader") == expected, 30)

    for node in cluster.processes("storage"):
        cluster.replace(node)
    used, bucket = entry(cluster, "key", "reader"), entry(cluster, "bucket", "photos")
    assert used["requests"] == 5 and 15_000 <= used["sentBytes"] < 17_000 and used["lastUsed"]
    assert (bucket["requests"], bucket["sentBytes"]) == (4, 15_000) and bucket["receivedBytes"] >= 5000
    assert refusals(cluster, "bucket", "photos") == {"no write right on photos": 2, "s3:GetObject on photos needs a key": 1}

    node = cluster.processes("storage")[0]
    os.kill(node["pid"], signal.SIGSTOP)
    try:
        assert entry(cluster, "key", "reader") == used
    finally:
        cluster.kill(node)
        wait_for(lambda: has_ended(node["pid"]))


def test_reads_are_counted_without_a_write_to_any_disk(home: Cluster) -> None:
    def files() -> dict[pathlib.Path, int]:
        return {path: path.stat().st_mtime_ns for path in pathlib.Path(node["dir"]).glob("*/**/*") if path.is_file()}

    def is_quiet_during_reads() -> bool:
        before, requests = files(), entry(home, "key", home.s3["access_key"])["requests"]
        s3.list_objects_v2(Bucket=home.s3["bucket"])
        assert entry(home, "key", home.s3["access_key"])["requests"] == requests + 1
        time.sleep(2)
        return files() == before

    (node,), s3 = home.processes("storage"), client_at(home, int(home.s3["endpoints"][0].rpartition(":")[2]))
    wait_for(is_quiet_during_reads)


def test_each_kind_of_refusal_has_one_reason(home: Cluster) -> None:
    key = home.ctl("bucket", "create", "kept", "--protect", "1d")["key"]
    credentials = {"aws_access_key_id": key["accessKeyId"], "aws_secret_access_key": key["secretAccessKey"]}
    s3 = client_at(home, int(home.s3["endpoints"][0].rpartition(":")[2]), **credentials)
    version = s3.put_object(Bucket="kept", Key="a")["VersionId"]
    home.client().put_object(Bucket=home.s3["bucket"], Key="private")
    assert s3.delete_objects(Bucket="kept", Delete={"Objects": [{"Key": "a", "VersionId": version}]})["Errors"]
    with pytest.raises(ClientError):
        s3.copy_object(Bucket="kept", Key="b", CopySource=f"{home.s3['bucket']}/private")
    home.ctl("bucket", "set-quotas", "kept", "--max-size", "10")
    for size in range(100, 112):
        with pytest.raises(ClientError):
            s3.put_object(Bucket="kept", Key="c", Body=bytes(size))
    assert refusals(home, "key", key["accessKeyId"]) == {
        "a policy does not allow s3:DeleteObjectVersion on kept": 1,
        f"no read right on {home.s3['bucket']}": 1,
        "the bucket's quota is reached": 12,
    }
