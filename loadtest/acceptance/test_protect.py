"""Protected buckets: whatever their key does can be undone."""

import datetime
import http.client
import http.server
import secrets
import threading
import time
import urllib.parse
from collections.abc import Iterator
from typing import Any

import boto3
import pytest
from botocore.exceptions import ClientError
from conftest import Cluster, wait_for
from test_admin import done


@pytest.fixture
def protected(cluster: Cluster) -> Iterator[tuple[str, Any]]:
    """A protected bucket, and a client with its key."""
    name = f"protected-{secrets.token_hex(4)}"
    key = cluster.ctl("bucket", "create", name, "--protect", "30d")["key"]
    credentials = {"aws_access_key_id": key["accessKeyId"], "aws_secret_access_key": key["secretAccessKey"]}
    yield name, boto3.client("s3", endpoint_url=cluster.s3["endpoints"][0], region_name=cluster.s3["region"], **credentials)
    cluster.ctl("key", "delete", key["accessKeyId"], "--yes")


def moment() -> str:
    """A time after all earlier writes and before all later ones."""
    time.sleep(1.05)
    now = datetime.datetime.now(datetime.UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    time.sleep(0.05)
    return now


def bucket_id(cluster: Cluster, name: str) -> str:
    return done(cluster, f"GetBucketInfo?globalAlias={name}")["id"]


def test_versions_cannot_be_changed_in_place_or_published(protected: tuple[str, Any]) -> None:
    name, s3 = protected
    target = {"Bucket": name, "Key": "dump"}
    upload = s3.create_multipart_upload(**target, Tagging="a=b", ACL="private")
    s3.abort_multipart_upload(**target, UploadId=upload["UploadId"])
    version = s3.put_object(**target, Body=b"data", Tagging="host=db", ACL="private")["VersionId"]
    for which in (target, target | {"VersionId": version}):
        for change, arguments in [
            (s3.delete_object_tagging, {}),
            (s3.put_object_tagging, {"Tagging": {"TagSet": []}}),
            (s3.put_object_acl, {"ACL": "private"}),
        ]:
            with pytest.raises(ClientError, match="AccessDenied"):
                change(**which, **arguments)
    with pytest.raises(ClientError, match="AccessDenied"):
        s3.put_object(**target, Body=b"data", ACL="public-read")


def test_restore_brings_back_metadata_even_when_the_quota_is_full(cluster: Cluster, protected: tuple[str, Any]) -> None:
    name, s3 = protected
    for key in ("metadata", "tags", "same", "bytes"):
        s3.put_object(Bucket=name, Key=key, Body=b"data", Metadata={"wrapped": "key"}, Tagging="a=b")
    before = moment()
    s3.copy_object(Bucket=name, Key="metadata", CopySource=f"{name}/metadata", MetadataDirective="REPLACE")
    s3.put_object(Bucket=name, Key="tags", Body=b"data", Metadata={"wrapped": "key"})
    s3.put_object(Bucket=name, Key="same", Body=b"data", Metadata={"wrapped": "key"}, Tagging="a=b")
    s3.put_object(Bucket=name, Key="bytes", Body=b"junk")
    done(cluster, f"UpdateBucket?id={bucket_id(cluster, name)}", {"quotas": {"maxSize": 1, "maxObjects": 1}})
    restore = ("bucket", "restore", name, "--at", before)
    assert [cluster.ctl(*restore, *more)["restored"] for more in ([], ["--yes"], ["--yes"])] == [3, 3, 0]
    for key in ("metadata", "tags", "same", "bytes"):
        found = s3.get_object(Bucket=name, Key=key)
        assert (found["Body"].read(), found["Metadata"], found["TagCount"]) == (b"data", {"wrapped": "key"}, 1)


class Gate(http.server.ThreadingHTTPServer):
    """Passes requests on to a store, but holds back reads of objects until it is opened."""

    def __init__(self, store: str) -> None:
        super().__init__(("127.0.0.1", 0), GateHandler)
        self.store, self.opened = urllib.parse.urlsplit(store).netloc, threading.Event()
        threading.Thread(target=self.serve_forever, daemon=True).start()


class GateHandler(http.server.BaseHTTPRequestHandler):
    server: Gate

    def do_GET(self) -> None:
        if self.command == "GET" and "?" not in self.path:
            self.server.opened.wait(30)
        connection = http.client.HTTPConnection(self.server.store)
        connection.request(self.command, self.path, headers=dict(self.headers))
        response = connection.getresponse()
        self.send_response_only(response.status)
        for header, value in response.getheaders():
            if header.lower() != "transfer-encoding":
                self.send_header(header, value)
        self.end_headers()
        self.wfile.write(response.read())

    do_HEAD = do_GET


def test_what_is_replaced_during_a_migration_still_arrives(
    cluster: Cluster, s3: Any, bucket: str, protected: tuple[str, Any]
) -> None:
    name, client = protected
    keys = ["deleted", "overwritten", "untouched"]
    for key in keys:
        s3.put_object(Bucket=bucket, Key=key, Body=b"backup", Metadata={"of": key})
    before, gate, target = moment(), Gate(cluster.s3["endpoints"][0]), bucket_id(cluster, name)
    origin = {"endpoint": f"http://127.0.0.1:{gate.server_port}", "region": cluster.s3["region"], "bucket": bucket}
    origin |= {"accessKeyId": cluster.s3["access_key"], "secretAccessKey": cluster.s3["secret_key"]}
    done(cluster, "SetBucketOrigin", {"bucketId": target, "origin": origin})
    client.delete_object(Bucket=name, Key="deleted")
    client.put_object(Bucket=name, Key="overwritten", Body=b"junk")
    assert done(cluster, "VerifyBucketOrigin", {"bucketId": target})["missing"] == keys
    gate.opened.set()
    wait_for(lambda: done(cluster, f"GetBucketOrigin?id={target}")["filled"])
    assert done(cluster, "VerifyBucketOrigin", {"bucketId": target})["missing"] == []
    done(cluster, "RemoveBucketOrigin", {"bucketId": target})
    gate.shutdown()
    assert [(entry["Key"], entry["Size"]) for entry in client.list_objects_v2(Bucket=name)["Contents"]] == [
        ("overwritten", 4),
        ("untouched", 6),
    ]
    assert len(client.list_object_versions(Bucket=name)["Versions"]) == 4
    cluster.ctl("bucket", "restore", name, "--at", before, "--yes")
    for key in keys:
        found = client.get_object(Bucket=name, Key=key)
        assert (found["Body"].read(), found["Metadata"]) == (b"backup", {"of": key})
